//! The providers that are built into the binary, such as `exec` and `file`. Each runs as a future instead of a
//! child process.
//!
//! [`Builtin`] lists them. [`serve()`] speaks the provider protocol over two streams for them and for every other
//! [`AsyncProvider`]. So the provider runner treats built-in providers like processes, and
//! `quartermaster provider builtin` can offer them to other programs.

mod exec;
mod file;

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::{fmt, io};

use futures::stream::{FuturesUnordered, StreamExt as _};
use quartermaster_common::child::Orphans;
use quartermaster_kit::named_enum;
use quartermaster_kit::provider::kit::{HostMessage, Responder};
use quartermaster_kit::provider::{
    CallId, Execute, Executed, FrameError, Limits, Lines, Members, Overlong, ProviderError, SchemaError,
    UndoRequest,
};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use self::exec::Exec;
use self::file::Files;

/// Maximum number of queued log lines. Further ones are dropped.
const MAX_LOG_LINES: usize = 256;

named_enum! {
    pub enum Builtin {
        /// Runs programs.
        Exec = "exec",
        /// Writes files below one directory.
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
            Self::Exec => exec::SCHEMA,
            Self::File => file::SCHEMA,
        }
    }

    /// Whether it starts programs that are named in the configuration, which the policy for provider programs
    /// may forbid.
    pub const fn starts_programs(self) -> bool {
        matches!(self, Self::Exec)
    }

    /// Answers requests like a process with these streams, until a `shutdown` request or the end of the
    /// input.
    ///
    /// # Errors
    /// A stream failed.
    pub async fn run(
        self,
        surroundings: Surroundings,
        stdin: impl AsyncRead + Unpin,
        stdout: impl AsyncWrite + Unpin,
        stderr: impl AsyncWrite + Unpin,
    ) -> Result<(), ServeError> {
        self.run_with(surroundings, false, stdin, stdout, stderr).await
    }

    /// With `logs_stdout`, the end of a failed program's standard output goes to `stderr` too.
    pub(crate) async fn run_with(
        self,
        surroundings: Surroundings,
        logs_stdout: bool,
        stdin: impl AsyncRead + Unpin,
        stdout: impl AsyncWrite + Unpin,
        mut stderr: impl AsyncWrite + Unpin,
    ) -> Result<(), ServeError> {
        let (log, mut lines) = mpsc::channel::<String>(MAX_LOG_LINES);

        let served = async move {
            match self {
                Self::Exec => {
                    serve(exec::SCHEMA, Exec { surroundings, log, logs_stdout }, stdin, stdout).await
                }
                Self::File => serve(file::SCHEMA, Files::default(), stdin, stdout).await,
            }
        };

        let logged = async {
            while let Some(line) = lines.recv().await {
                // This fails if nobody reads the log any more.
                let _ = stderr.write_all(format!("{line}\n").as_bytes()).await;
                let _ = stderr.flush().await;
            }
        };

        // The log ends with `served`, which owns its sender.
        let (served, ()) = tokio::join!(served, logged);
        served
    }
}

impl fmt::Display for Builtin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "builtin/{}", self.name())
    }
}

/// Maximum number of bytes read at once.
const CHUNK: usize = 64 * 1024;

/// A provider that can run several actions at once. Configuration and attributes were already checked against
/// its schema.
pub trait AsyncProvider {
    fn configure(&self, _config: &Members) -> Result<(), ProviderError> {
        Ok(())
    }

    /// Runs an action. After `stop` is cancelled, it has to end soon and report how much was done.
    fn execute(
        &self,
        call: Execute,
        stop: CancellationToken,
    ) -> impl Future<Output = Result<Executed, ProviderError>>;
}

type FinishedCall = (CallId, String, UndoRequest, Result<Executed, ProviderError>);

#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("the provider cannot use its standard input or output")]
    Stream(#[from] io::Error),
    #[error("the provider could not read a request")]
    Line(#[from] FrameError),
    #[error("the provider has an invalid schema")]
    Schema(#[from] SchemaError),
}

/// Answers requests until a `shutdown` request or the end of the input. The futures of actions that are still
/// running are dropped then.
///
/// # Errors
/// A stream failed, or a line was too long.
pub async fn serve(
    schema: &str,
    provider: impl AsyncProvider,
    mut input: impl AsyncRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
) -> Result<(), ServeError> {
    let mut responder = Responder::new(schema)?;
    let mut lines = Lines::new(Limits::PROVIDER.max_bytes, Overlong::Refuse);
    let mut chunk = vec![0; CHUNK];
    let mut running = FuturesUnordered::new();
    let mut cancel_tokens: HashMap<_, CancellationToken> = HashMap::new();

    loop {
        tokio::select! {
            // A host that ignores the limit of open calls has to wait. At the limit itself we still read,
            // because the next line may cancel a call.
            read = input.read(&mut chunk), if running.len() <= responder.max_in_flight() => {
                let read = read?;
                if read == 0 {
                    return Ok(());
                }
                lines.push(chunk.get(..read).unwrap_or_default());
            }
            Some(ended) = running.next() => {
                cancel_tokens.remove(&reply(&mut output, &responder, ended).await?);
            }
        }

        while let Some(line) = lines.next_line() {
            match responder.receive(&line?) {
                HostMessage::Nothing => {}
                HostMessage::Answered(frame) => send(&mut output, &frame).await?,
                HostMessage::Shutdown(frame) => {
                    // Cancelled actions must still be answered, and end soon.
                    while cancel_tokens.values().any(CancellationToken::is_cancelled)
                        && let Some(ended) = running.next().await
                    {
                        cancel_tokens.remove(&reply(&mut output, &responder, ended).await?);
                    }
                    return Ok(send(&mut output, &frame).await?);
                }
                HostMessage::Configure(id, config) => {
                    let result = provider.configure(&config);
                    send(&mut output, &responder.configured(id, result)).await?;
                }
                HostMessage::Execute(id, call) => {
                    let stop = CancellationToken::new();
                    cancel_tokens.insert(id, stop.clone());
                    let (action, undo) = (call.action.clone(), call.undo);
                    let result = provider.execute(call, stop);
                    running.push(async move { (id, action, undo, result.await) });
                }
                HostMessage::Cancel(id) => {
                    if let Some(stop) = cancel_tokens.get(&id) {
                        stop.cancel();
                    }
                }
            }
        }
    }
}

/// Answers a call that has ended. Returns its id.
async fn reply(
    output: &mut (impl AsyncWrite + Unpin),
    responder: &Responder,
    (id, action, undo, result): FinishedCall,
) -> io::Result<CallId> {
    send(output, &responder.executed(id, &action, undo, result)).await?;
    Ok(id)
}

async fn send(output: &mut (impl AsyncWrite + Unpin), frame: &[u8]) -> io::Result<()> {
    output.write_all(frame).await?;
    output.flush().await
}
