//! The command line of `quartermaster-lab`. `main` parses it with these definitions, after `compat` has translated
//! old forms, and each command dispatches to its module.

use std::ffi::OsString;

use quartermaster_runtime::cli::out::say;
use quartermaster_runtime::cli::{CommandLine, LogArgs, Program, log_to_stderr, parse};
use quartermaster_runtime::exit::Exit;

use crate::mesh;
use crate::{bench, compat, demo, emulate};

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
        let translated = compat::translate(arguments);
        if let Some(notice) = &translated.notice {
            say(notice);
        }
        parse(&translated.arguments)
    }
}
