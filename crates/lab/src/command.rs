//! The command line of `quartermaster-lab`. `main` parses it with these definitions, and each command dispatches to
//! its module.

use std::ffi::OsString;

use clap::error::{ContextKind, ErrorKind};
use quartermaster_common::cli::{CommandLine, LogArgs, Program, log_to_stderr, parse, skip_global_flags};
use quartermaster_common::exit::Exit;

use quartermaster_emulator::{bench, demo, emulate};

use crate::mesh;

/// A command, its removed flag, and the fix.
const REMOVED_FLAGS: [(&str, &str, &str); 6] = [
    ("emulate", "--broker", "use `--server`"),
    ("emulate", "--time-limit", "use `--timeout`"),
    ("emulate", "--rsa-keys", "leave it out"),
    ("demo", "--time-limit", "use `--timeout`"),
    ("bench", "--time-limit", "use `--timeout`"),
    ("bench", "--state", "use `--on-disk`"),
];

/// The commands of `quartermaster-lab`.
#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Run a demo that provisions 200 emulated servers
    Demo(Box<demo::DemoArgs>),
    /// Run a fleet of emulated Choria servers
    Emulate(Box<emulate::EmulateArgs>),
    /// Benchmark the provisioner on this machine
    Bench(Box<bench::BenchArgs>),
    /// Run the manual's provisioner benchmarks (about an hour)
    Figures(bench::table::FiguresArgs),
    /// Run a demo of a two-machine mesh on this machine
    DemoNode(mesh::demo::NodeDemoArgs),
    /// Benchmark one mesh machine that has many modules
    BenchNode(mesh::bench::NodeBenchArgs),
    /// Benchmark a mesh with many emulated machines
    BenchMesh(mesh::bench::MeshBenchArgs),
}

impl Program for Command {
    const NAME: &'static str = "quartermaster-lab";
    const ABOUT: &'static str = "Emulated servers, demos and benchmarks for Quartermaster";
    const NOTES: &'static str = "Exit codes: 0 success, 1 failure, 2 wrong command line.";
    const EXAMPLES: &'static str = include_str!("examples.txt");

    fn run(&self, log: &LogArgs) -> Exit {
        log_to_stderr(log);
        match self {
            Self::Demo(args) => demo::run(args),
            Self::Emulate(args) => emulate::run(args),
            Self::Bench(args) => bench::run(args),
            Self::Figures(args) => bench::table::run(args),
            Self::DemoNode(args) => mesh::demo::demo(args),
            Self::BenchNode(args) => mesh::bench::bench(args),
            Self::BenchMesh(args) => mesh::bench::bench_mesh(args),
        }
    }

    fn parse(arguments: &[OsString]) -> Result<CommandLine<Self>, clap::Error> {
        parse(arguments).map_err(|error| removed_flag(arguments, &error).unwrap_or(error))
    }
}

/// An error that names the fix, if `error` is about a removed flag.
fn removed_flag(arguments: &[OsString], error: &clap::Error) -> Option<clap::Error> {
    let command = arguments.get(skip_global_flags(arguments, 1)?)?.to_str()?;
    let flag = error.get(ContextKind::InvalidArg)?.to_string();
    let (.., fix) = REMOVED_FLAGS.into_iter().find(|(of, removed, _)| *of == command && *removed == flag)?;

    Some(clap::Error::raw(ErrorKind::UnknownArgument, format!("`{command} {flag}` was removed: {fix}\n")))
}
