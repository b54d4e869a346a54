//! What the Quartermaster packages share only with each other and with their tests. It is public for technical
//! reasons, and is not part of the API: any release may change or remove it.

use std::sync::Arc;

use bytes::Bytes;
use clap::{FromArgMatches as _, Subcommand as _};
use quartermaster_runtime::cli::out::Out;
use quartermaster_runtime::exit::Exit;

pub use crate::app::daemon::Daemon;
pub use crate::app::network::NetworkAccess;
pub use crate::app::shutdown::SignalSource;
use crate::commands::control::{VerbCommand, run_over};
pub use crate::commands::site::fuzzing::fuzz_site;
pub use crate::config::loading::{Loaded, load};
pub use crate::config::settings::Config;
use crate::machine::SystemContext;
use crate::operate::{OperateError, Operator, RequestFields, Verb, run_for_cluster};

/// Runs a command that talks to instances, such as `pause`.
pub async fn run_command(
    network: &NetworkAccess,
    arguments: &[String],
    system: &SystemContext<'_>,
    out: &mut Out,
) -> Result<Exit, clap::Error> {
    let definition =
        VerbCommand::augment_subcommands(clap::Command::new("quartermaster").no_binary_name(true));
    let command = VerbCommand::from_arg_matches(&definition.try_get_matches_from(arguments)?)?;
    Ok(run_over(network, &command, system, out).await)
}

/// What the HTTP API of an instance answers.
pub async fn ask_api(
    operator: &Arc<Operator>,
    verb: &'static Verb,
    fields: RequestFields,
) -> Result<Bytes, OperateError> {
    run_for_cluster(operator, verb, fields).await
}
