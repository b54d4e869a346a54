//! How demos and measurements run: their errors, their directory, and what happens when they are interrupted.

use std::error::Error;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use quartermaster_actors::text::causes;
#[cfg(feature = "mesh")]
use quartermaster_mesh::{client::service::NodeError, mesh::MeshError};
use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};

use crate::emulate::PrepareError;
use quartermaster::exit::Exit;

/// Why a demo or measurement failed.
#[derive(Debug, thiserror::Error)]
pub enum StageError {
    #[error("nats-server not found: install it in the PATH, use --nats-server, or run tools/get-nats-server")]
    NoBroker,
    #[error("could not find a Quartermaster program")]
    Program(#[source] io::Error),
    /// Something on this machine could not be prepared.
    #[error("could not prepare {what}")]
    Setup {
        what: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("could not prepare the network")]
    Prepare(#[from] PrepareError),
    #[cfg(feature = "mesh")]
    #[error("could not prepare the mesh")]
    Mesh(#[from] MeshError),
    #[cfg(feature = "mesh")]
    #[error("could not prepare the machine")]
    Node(#[from] NodeError),
    #[error("could not start {name}")]
    Start {
        name: String,
        #[source]
        source: io::Error,
    },
    #[error("{what} within {} s\n{}", limit.as_secs(), log.join("\n"))]
    TooLate {
        what: &'static str,
        limit: Duration,
        /// The last lines of its log.
        log: Vec<String>,
    },
    /// A child process ended too early.
    #[error("{how}\n{}", log.join("\n"))]
    Ended {
        how: String,
        /// The last lines of its log.
        log: Vec<String>,
    },
}

impl StageError {
    /// For `map_err`; `what` could not be prepared.
    pub(crate) fn setup(what: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Setup { what, source }
    }
}

/// Writes the error with its causes to stderr.
pub(crate) fn complain(error: &dyn Error) -> Exit {
    // A closed stderr must not turn an error into a panic.
    let _ = writeln!(io::stderr(), "error: {}", causes(error));
    Exit::Failure
}

/// Runs a command and prints its error.
pub(crate) fn block_on(command: impl Future<Output = Result<Exit, StageError>>) -> Exit {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let outcome =
        runtime.map_err(StageError::setup("the runtime")).and_then(|runtime| runtime.block_on(command));
    outcome.unwrap_or_else(|error| complain(&error))
}

/// Completes when the process is asked to end.
pub(crate) fn interrupted() -> io::Result<impl Future<Output = ()>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    })
}

/// Drops `work` when the process is asked to end, and returns `None`. The caller stops the processes it started in any case.
pub(crate) async fn until_interrupted<T>(
    work: impl Future<Output = Result<T, StageError>>,
) -> Result<Option<T>, StageError> {
    let interrupted = interrupted().map_err(StageError::setup("signals"))?;
    tokio::select! {
        outcome = work => outcome.map(Some),
        () = interrupted => {
            let _ = writeln!(io::stderr(), "interrupted: stopping all processes");
            Ok(None)
        }
    }
}

/// The directory for keys, configuration and logs: the one to keep, or a temporary one that is deleted when the second value is
/// dropped.
pub(crate) fn work_dir(keep: Option<&Path>) -> Result<(PathBuf, Option<TempDir>), StageError> {
    if let Some(keep) = keep {
        let created = std::fs::create_dir_all(keep).and_then(|()| std::path::absolute(keep));
        return Ok((created.map_err(StageError::setup("the directory to keep"))?, None));
    }
    let temporary = tempfile::Builder::new().prefix("quartermaster-lab-").tempdir();
    let temporary = temporary.map_err(StageError::setup("a temporary directory"))?;
    Ok((temporary.path().to_owned(), Some(temporary)))
}
