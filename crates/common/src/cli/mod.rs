//! Command line parsing, help and terminal output, shared by all three binaries so that they behave alike. Each
//! binary implements [`Program`], and its `main` calls [`start`].

pub(crate) mod columns;
mod help;
pub mod out;
mod program;
pub mod screen;
mod suggestions;

pub use self::columns::{fit_to_terminal, wrap};
pub use self::out::{list, table};
pub use self::program::{
    AnyCommand, CommandLine, LogArgs, Program, definition, log_to_stderr, parse, skip_global_flags, start,
};
