//! Ends the helpers of a command when Ctrl-C or SIGTERM ends the command, for `helper test` and `diff --helper`.
//!
//! Helpers run without a terminal, so its signals don't reach them. Providers need nothing like this, because they
//! exit at the end of their input.

use std::io;
use std::sync::mpsc;

use quartermaster_common::child::Orphans;
use quartermaster_common::signals::Signals;
use rustix::process::Signal;

/// From now on, a signal kills the programs of `orphans`, and ends this process.
pub(super) fn kill_on_interrupt(orphans: &Orphans) -> io::Result<()> {
    let orphans = orphans.clone();
    let (report, reported) = mpsc::channel();

    std::thread::Builder::new().name("interrupt".to_owned()).spawn(move || {
        let listen = || -> io::Result<()> {
            tokio::runtime::Builder::new_current_thread().enable_io().build()?.block_on(async {
                let mut signals = Signals::listen()?;
                let _ = report.send(Ok(()));
                let signal = if signals.next().await == "SIGINT" { Signal::INT } else { Signal::TERM };

                orphans.kill_all();
                // The status that a shell reports for a process that this signal has ended.
                std::process::exit(128 + signal.as_raw())
            })
        };
        let _ = report.send(listen());
    })?;

    // No helper may start before the signals are handled.
    reported.recv().map_err(io::Error::other)?
}
