//! The commands of `quartermaster-lab` that `make demo` needs. Unlike the whole program, they build without the mesh.

use std::process::ExitCode;

use clap::Parser;
use quartermaster_emulator::{bench, demo, emulate};

#[derive(Parser)]
enum Command {
    /// Run a demo that provisions 200 emulated servers
    Demo(Box<demo::DemoArgs>),
    // The demo starts these for its servers and its helper.
    #[command(hide = true)]
    Emulate(Box<emulate::EmulateArgs>),
    #[command(hide = true)]
    Bench(Box<bench::BenchArgs>),
}

fn main() -> ExitCode {
    let exit = match Command::parse() {
        Command::Demo(args) => demo::run(&args),
        Command::Emulate(args) => emulate::run(&args),
        Command::Bench(args) => bench::run(&args),
    };
    exit.code().into()
}
