//! Terminal handling for the lab's commands: prints an error with its causes, and waits for a stop signal or a key
//! press. The terminal's mode is restored after that wait, even on Ctrl-C.

use std::error::Error;
use std::io::{self, IsTerminal as _, Write as _};

use quartermaster_common::exit::Exit;
use quartermaster_common::text::causes;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::signal::unix::{SignalKind, signal};

/// Writes the error with its causes to stderr.
pub(crate) fn report_error(error: &dyn Error) -> Exit {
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

/// If a person is at the terminal, shows `prompt` and waits for a key.
pub(crate) async fn wait_for_key(prompt: &str) {
    /// Restores the terminal's mode, also after Ctrl-C.
    struct Restore(Termios);
    impl Drop for Restore {
        fn drop(&mut self) {
            let _ = tcsetattr(std::io::stdin(), OptionalActions::Flush, &self.0);
        }
    }
    let Some(mut mode) = tcgetattr(std::io::stdin()).ok().filter(|_| std::io::stdout().is_terminal()) else {
        return;
    };
    let _restore = Restore(mode.clone());
    mode.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO);
    let _ = tcsetattr(std::io::stdin(), OptionalActions::Flush, &mode);
    let _ = writeln!(std::io::stdout(), "{prompt}");
    // A blocking read could not be interrupted.
    while rustix::io::ioctl_fionread(std::io::stdin()) == Ok(0) {
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
}
