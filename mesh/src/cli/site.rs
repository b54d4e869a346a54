//! Options and helpers shared by the operator commands: the directory with the mesh's keys, the NATS server, and
//! output.

use std::path::PathBuf;

use futures::FutureExt as _;
use quartermaster_common::cli::out::{Out, say};
use quartermaster_common::exit::Exit;
use quartermaster_common::telemetry::plain_text;
use quartermaster_mesh_proto::accounts::Account;
use serde_json::Value;

use crate::broker::auth::require_supported_broker;
use crate::broker::{BrokerConnection, BrokerError};
use crate::cli::daemon::print_error;
use crate::error::MeshError;
use crate::operator::{Intent, Operator, Site};

/// Default of `--site`.
pub(super) const SITE: &str = "/etc/quartermaster/mesh";

#[derive(Debug, Clone, clap::Args)]
pub struct SiteArgs {
    /// The site directory, which has the mesh's keys
    #[arg(long, global = true, value_name = "DIR", env = "QM_MESH_SITE", default_value = SITE)]
    pub site: PathBuf,
    /// Addresses of the NATS brokers [default: those given to `init --server`]
    #[arg(long = "server", global = true, value_name = "HOST:PORT,...", env = "QM_MESH_SERVER")]
    pub servers: Option<String>,
}

#[derive(Debug, Clone, clap::Args)]
pub struct WithSite<A: clap::Args> {
    #[command(flatten)]
    pub site: SiteArgs,
    #[command(flatten)]
    pub args: A,
}

#[derive(Debug, Clone, clap::Args)]
pub struct Subcommands<C: clap::Subcommand> {
    #[command(flatten)]
    pub site: SiteArgs,
    #[command(subcommand)]
    pub command: C,
}

impl SiteArgs {
    /// Opens the directory and connects with the account's credentials, without retries.
    pub(super) async fn connect(&self, account: &Account) -> Result<(Site, BrokerConnection), MeshError> {
        let site = Site::open(&self.site)?;
        let servers = match &self.servers {
            Some(servers) => servers.clone(),
            None => site.settings()?.servers.ok_or(MeshError::NoServers)?,
        };

        let settings = site.connection_settings(account, &servers)?;
        let connection = BrokerConnection::connect_once(settings)
            .await
            .map_err(|source| BrokerError::connect(&servers, account, source))?;
        Ok((site, require_supported_broker(connection)?))
    }

    /// Connects to the mesh's own broker, which may have just been started for the first time. Fails for the
    /// other kind of mesh, whose broker has a fixed list of users. With `Intent::Read`, nothing that is
    /// stored is converted or repaired on the way.
    pub(super) async fn connect_operator(&self, intent: Intent) -> Result<Operator, MeshError> {
        Box::pin(Operator::connect(self.own_broker()?, intent)).await
    }

    pub(super) async fn connect_to_change(&self) -> Result<Operator, MeshError> {
        self.connect_operator(Intent::Change).await
    }

    pub(super) async fn connect_to_read(&self) -> Result<Operator, MeshError> {
        self.connect_operator(Intent::Read).await
    }
}

pub(super) type CommandResult = Result<Exit, MeshError>;

/// Runs a command to completion on a new tokio runtime.
pub(super) fn block_on(command: impl Future<Output = CommandResult>) -> Exit {
    match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => exit_code(runtime.block_on(command.boxed_local())),
        Err(error) => fail(&format!("could not start the runtime: {error}")),
    }
}

/// Returns the exit code of a command, and prints its error.
pub(super) fn exit_code(result: CommandResult) -> Exit {
    match result {
        Ok(exit) => exit,
        Err(MeshError::Refused(faults)) => {
            for fault in faults {
                say(&format!("refused: {}\n", escaped(&fault)));
            }
            Exit::Failure
        }
        Err(error) => print_error(&error),
    }
}

pub(super) fn warn(warnings: impl IntoIterator<Item = impl AsRef<str>>) {
    for warning in warnings {
        say(&format!("warning: {}\n", escaped(warning.as_ref())));
    }
}

/// Prints an error message, which must already be escaped.
pub(super) fn fail(message: &str) -> Exit {
    say(&format!("error: {message}\n"));
    Exit::Failure
}

/// Escapes control characters, so that received text can't send control sequences to the terminal.
pub(super) fn escaped(text: &str) -> String {
    plain_text(text, false)
}

/// Prints a value as one line of JSON.
pub(super) fn print_json(out: &mut Out, value: &Value) {
    out.escaped(&format!("{value}\n"));
}

/// Prints the value as one line of JSON, or the text.
pub(super) fn print(out: &mut Out, is_json: bool, value: &Value, text: &str) {
    if is_json { print_json(out, value) } else { out.text(text) }
}
