//! Where the log is written, and how much.

use std::path::PathBuf;

/// Log target (`logfile`) and level (`loglevel`, `--debug`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogConfig {
    pub target: LogTarget,
    /// Less important messages are not logged.
    pub level: LogLevel,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogTarget {
    Stdout,
    Stderr,
    Discard,
    /// JSON lines, appended to this file. It is created with mode 0640 and reopened on SIGHUP.
    File(PathBuf),
}

/// The Choria Provisioner's log levels. Its `fatal` is `Error` here, because nothing is logged above that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogLevel {
    /// Details for troubleshooting.
    Debug,
    /// One line per event (default).
    Info,
    /// Something an operator should check.
    Warn,
    /// A failure.
    Error,
}
