//! The list of builtin providers, and how one runs in place of a process.

use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;

use quartermaster_proto::named_enum;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;

use super::exec::Exec;
use super::file::Files;
use super::serve::{AsyncProvider, ServeError, serve};
use crate::child::Orphans;

/// Maximum number of queued log lines. Further ones are dropped.
const MAX_LOG_LINES: usize = 256;

named_enum! {
    /// A provider that is part of this program.
    pub enum Builtin {
        /// Runs programs.
        Exec = "exec",
        /// Writes files below one folder.
        File = "file",
    }
}

/// What the process of a builtin would inherit.
#[derive(Debug, Clone)]
pub struct Surroundings {
    /// The environment of processes that it starts.
    pub environment: Vec<(OsString, OsString)>,
    /// Their working directory. `None` uses our own.
    pub directory: Option<PathBuf>,
    /// Cleans up what they leave behind.
    pub orphans: Orphans,
}

impl Builtin {
    /// Its schema in JSON, as the `schema` subcommand of a program would print it.
    pub const fn schema_text(self) -> &'static str {
        match self {
            Self::Exec => super::exec::SCHEMA,
            Self::File => super::file::SCHEMA,
        }
    }

    /// Whether it starts programs that are named in the configuration, which the policy for provider programs may forbid.
    pub const fn starts_programs(self) -> bool {
        matches!(self, Self::Exec)
    }

    /// Answers requests like a process with these streams, until a `shutdown` request or the end of the input.
    ///
    /// # Errors
    /// A stream failed.
    pub async fn run(
        self,
        surroundings: Surroundings,
        stdin: impl AsyncRead + Unpin,
        stdout: impl AsyncWrite + Unpin,
        mut stderr: impl AsyncWrite + Unpin,
    ) -> Result<(), ServeError> {
        let (log, mut lines) = mpsc::channel::<String>(MAX_LOG_LINES);
        let provider: Box<dyn AsyncProvider> = match self {
            Self::Exec => Box::new(Exec::new(surroundings, log)),
            Self::File => {
                drop(log);
                Box::new(Files::default())
            }
        };
        let logged = async {
            while let Some(line) = lines.recv().await {
                // Nobody may read the log any more.
                let _ = stderr.write_all(format!("{line}\n").as_bytes()).await;
                let _ = stderr.flush().await;
            }
        };
        // The log ends with the provider, which owns its sender.
        let (served, ()) = tokio::join!(serve(self.schema_text(), provider, stdin, stdout), logged);
        served
    }
}

impl fmt::Display for Builtin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "builtin/{}", self.name())
    }
}
