//! Lets the simulation run operators' commands and API requests inside its own process, over its simulated network.

use std::sync::Arc;

use bytes::Bytes;
use clap::{FromArgMatches as _, Subcommand as _};
use quartermaster_common::cli::out::Out;
use quartermaster_common::exit::Exit;

use crate::api::{ApiContext, ApiError, Operation, RequestFields, run_for_cluster};
use crate::cli::control::{OperationCommand, run_over};
use crate::daemon::NetworkAccess;
use crate::environment::SystemContext;

/// Runs a command that talks to instances, such as `pause`.
pub async fn run_command(
    network: &NetworkAccess,
    arguments: &[String],
    system: &SystemContext<'_>,
    out: &mut Out,
) -> Result<Exit, clap::Error> {
    let definition =
        OperationCommand::augment_subcommands(clap::Command::new("quartermaster").no_binary_name(true));
    let command = OperationCommand::from_arg_matches(&definition.try_get_matches_from(arguments)?)?;
    Ok(run_over(network, &command, system, out).await)
}

/// What the HTTP API of an instance answers.
pub async fn ask_api(
    api: &Arc<ApiContext>,
    operation: &'static Operation,
    fields: RequestFields,
) -> Result<Bytes, ApiError> {
    run_for_cluster(api, operation, fields).await
}
