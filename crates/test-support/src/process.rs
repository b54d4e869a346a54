//! Helpers for the processes that a test runs: assertions on their exit code and output, and a guard that kills a
//! process so that it doesn't outlive a failed test.

use std::process::{Child, Command, Output};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use serde_json::Value;

/// The exit code, standard output and standard error of a command that has ended.
#[derive(Debug)]
pub struct Ran {
    /// `None` if a signal ended the command.
    pub code: Option<i32>,
    pub out: String,
    pub err: String,
}

impl From<Output> for Ran {
    fn from(output: Output) -> Self {
        Self {
            code: output.status.code(),
            out: String::from_utf8(output.stdout).unwrap(),
            err: String::from_utf8(output.stderr).unwrap(),
        }
    }
}

impl Ran {
    #[track_caller]
    pub fn of(command: &mut Command) -> Self {
        command.output().unwrap().into()
    }

    #[track_caller]
    #[expect(clippy::return_self_not_must_use, reason = "the exit code is often all that a test checks")]
    pub fn ended(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "{self:#?}");
        self
    }

    /// Asserts that each text is in one of the two streams.
    #[track_caller]
    pub fn says(&self, texts: &[&str]) {
        for text in texts {
            assert!(self.out.contains(text) || self.err.contains(text), "{text}: {self:#?}");
        }
    }

    /// Asserts that the text is in neither stream.
    #[track_caller]
    pub fn omits(&self, text: &str) {
        assert!(!self.out.contains(text) && !self.err.contains(text), "{text}: {self:#?}");
    }

    /// Parses standard output.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.out).unwrap_or_else(|_| panic!("{self:?}"))
    }
}

/// A child process that doesn't outlive a failed test.
pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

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
