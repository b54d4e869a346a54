//! The command line and the output of every program.

pub mod out;
mod program;

pub use self::out::{list, table};
pub use self::program::{
    AnyCommand, CommandLine, LogArgs, Program, definition, log_to_stderr, parse, skip_global_flags, start,
};
