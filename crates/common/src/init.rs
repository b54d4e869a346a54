//! Acts as a minimal init process when a binary runs as process 1, for example in a container. `cli::start` calls
//! it.
//!
//! The kernel makes process 1 the parent of every orphaned process, and only delivers the signals that it handles.
//! A provisioner should not have to deal with either. As process 1, the binary therefore starts itself again as a
//! child, and only forwards signals, reaps exited processes and returns the child's exit code.

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait};
use tokio::signal::unix::{Signal as SignalStream, SignalKind, signal};

use crate::exit::Exit;

/// Added to the number of the signal that ended a process to get its exit code, as shells do.
const SIGNAL_BASE: i32 = 128;

const FORWARDED_SIGNALS: [(SignalKind, Signal); 6] = [
    (SignalKind::hangup(), Signal::HUP),
    (SignalKind::interrupt(), Signal::INT),
    (SignalKind::quit(), Signal::QUIT),
    (SignalKind::terminate(), Signal::TERM),
    (SignalKind::user_defined1(), Signal::USR1),
    (SignalKind::user_defined2(), Signal::USR2),
];

/// If this is process 1, does the work of an init program and returns the exit code; otherwise returns `None`
/// immediately. Call it first in `main`, before any thread or child exists.
pub(crate) fn run_as_init_if_pid_1() -> Option<ExitCode> {
    if std::process::id() != 1 {
        return None;
    }

    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_else(|| "quartermaster".into());
    let status = run_as_init(&name, arguments.collect()).unwrap_or_else(|error| {
        // This process has no log, so write to standard error.
        let _ = writeln!(std::io::stderr(), "cannot run as the init process (PID 1): {error}");
        Exit::Failure.code()
    });
    Some(ExitCode::from(status))
}

fn run_as_init(name: &OsString, arguments: Vec<OsString>) -> io::Result<u8> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    runtime.block_on(async {
        // Register the handlers before the child exists, so that neither its exit nor a signal is missed.
        let mut ended = signal(SignalKind::child())?;
        let mut signal_streams = FORWARDED_SIGNALS
            .into_iter()
            .map(|(kind, number)| Ok((signal(kind)?, number)))
            .collect::<io::Result<Vec<_>>>()?;

        let child = start_child(name, arguments)?;
        loop {
            if let Some(status) = reap_all(child)? {
                return Ok(status);
            }
            tokio::select! {
                _ = ended.recv() => {}
                number = next_signal(&mut signal_streams) => {
                    // The child may have just exited; the next iteration gets its status.
                    let _ = kill_process(child, number);
                }
            }
        }
    })
}

/// Starts this program again with the same name and arguments, in its own process group. A terminal sends its
/// signals to the whole foreground group: in a shared group the child would get each signal twice, and a
/// second interrupt means an immediate stop.
fn start_child(name: &OsString, arguments: Vec<OsString>) -> io::Result<Pid> {
    // Start it by path, so that process lists show its usual name. If the file was replaced or removed, use
    // the link in /proc.
    let path = std::env::current_exe().ok().filter(|path| path.is_file());
    let program = path.unwrap_or_else(|| "/proc/self/exe".into());
    let child = Command::new(program).arg0(name).args(arguments).process_group(0).spawn()?;
    let pid = Pid::from_child(&child);

    let terminal = io::stdin();
    if rustix::termios::isatty(&terminal) {
        // Without this, the child would be stopped when it reads from the terminal. It fails if this isn't
        // our terminal; then there is nothing to hand over.
        let _ = rustix::termios::tcsetpgrp(&terminal, pid);
    }
    Ok(pid)
}

/// Reaps all processes that have exited. Returns the child's exit code if it was among them.
fn reap_all(child: Pid) -> io::Result<Option<u8>> {
    let mut code_of_child = None;
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some((pid, status))) if pid == child => {
                let by_signal = status.terminating_signal().map(|number| SIGNAL_BASE + number);
                let code = status.exit_status().or(by_signal).unwrap_or(SIGNAL_BASE);
                code_of_child = Some(u8::try_from(code).unwrap_or(u8::MAX));
            }
            Ok(Some(_)) => {}
            Ok(None) | Err(rustix::io::Errno::CHILD) => return Ok(code_of_child),
            Err(error) => return Err(error.into()),
        }
    }
}

async fn next_signal(signal_streams: &mut [(SignalStream, Signal)]) -> Signal {
    std::future::poll_fn(|context| {
        for (stream, number) in signal_streams.iter_mut() {
            if stream.poll_recv(context).is_ready() {
                return std::task::Poll::Ready(*number);
            }
        }
        std::task::Poll::Pending
    })
    .await
}
