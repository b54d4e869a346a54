//! The exit codes that all three binaries share. Scripts and the packaged systemd units depend on the numbers, so
//! they must not change. See docs/production.md#change-the-configuration.

use std::process::ExitCode;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Exit {
    /// 0: success.
    Success,
    /// 1: the operation failed.
    Failure,
    /// 2: invalid command line.
    Usage,
    /// 78: the configuration prevents a service from starting, so a restart would not help. This is
    /// `EX_CONFIG` of sysexits.h; the packaged systemd units list it in `RestartPreventExitStatus`.
    Config,
}

impl Exit {
    pub const fn code(self) -> u8 {
        match self {
            Self::Success => 0,
            Self::Failure => 1,
            Self::Usage => 2,
            Self::Config => 78,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit.code())
    }
}
