//! Child processes: each starts in its own process group and is ended together with everything it started.
//!
//! [`GroupLeader`] is a process that leads such a group. [`execute()`] runs a process that reads its input, answers and exits.
//! [`Orphans`] handles processes that leave their group.
mod account;
mod execute;
mod interpreter;
mod launch;
mod leader;
mod orphans;
mod procfs;
mod setpriv;
mod stderr;

#[cfg(test)]
mod tests;

pub use account::{AccountError, UnixAccount};
pub use execute::{Execution, KILL_WAIT, RunEnding, RunError, RunLimits, execute, read_some};
pub use interpreter::{find_program, missing_interpreter};
pub use launch::{Launch, OWN_VARIABLES, allowed_environment, is_listed};
pub use leader::{GroupLeader, Pipes};
pub use orphans::{Orphans, OwnChild, RunMark};
pub use setpriv::SETPRIV;
pub use stderr::printable;
