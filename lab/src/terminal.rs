//! Errors and stop signals of the commands.

use std::error::Error;
use std::io::{self, Write as _};

use quartermaster_runtime::exit::Exit;
use quartermaster_runtime::text::causes;
use tokio::signal::unix::{SignalKind, signal};

/// Writes the error with its causes to stderr.
pub(crate) fn complain(error: &dyn Error) -> Exit {
    // A closed stderr must not turn an error into a panic.
    let _ = writeln!(io::stderr(), "error: {}", causes(error));
    Exit::Failure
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
