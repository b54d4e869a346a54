//! Signals for the programs that a test has started.

use std::process::Child;

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

/// Sends a signal. After SIGSTOP, it waits until all threads have stopped, because they go on for a moment.
///
/// # Panics
/// If the program has ended and was waited for.
pub fn send_signal(child: &Child, signal: Signal) {
    let pid = Pid::from_child(child);
    kill_process(pid, signal).unwrap();

    if signal == Signal::STOP {
        let stopped_or_ended = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(pid), stopped_or_ended).unwrap();
    }
}
