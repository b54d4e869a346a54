//! The command line and the output of every program.

pub(crate) mod columns;
mod help;
pub mod out;
mod program;
pub mod screen;
mod suggestions;

pub use self::out::{list, list_with_lines, table};
pub use self::program::{
    AnyCommand, CommandLine, LogArgs, Program, definition, log_to_stderr, parse, skip_global_flags, start,
};
