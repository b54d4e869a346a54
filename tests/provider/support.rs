//! Finds or builds the sample providers, and runs the program to test.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use quartermaster_test_support::files::write_program;

pub fn sample(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/providers").join(name)
}

/// The Rust sample.
pub fn rust_sample() -> PathBuf {
    let beside = PathBuf::from(env!("CARGO_BIN_EXE_quartermaster"));
    let binary = beside.with_file_name("examples").join("counter-provider");
    assert!(binary.is_file(), "the examples are not built: cargo build --examples");
    binary
}

/// Builds a Go program of the repository.
pub fn go_program(source: &str, into: &Path) -> PathBuf {
    let binary = into.join("program");
    // With the compiler flags of tests/choria/lab, Go compiles its standard library only once.
    let built = Command::new("go")
        .args(["build", "-gcflags=all=-dwarf=false", "-ldflags=-s -w", "-o", binary.to_str().unwrap(), "."])
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(source))
        .env("GOFLAGS", "-mod=mod")
        .env("GOTOOLCHAIN", "local")
        .output()
        .unwrap();
    assert!(built.status.success(), "{}", text(&built.stderr));
    binary
}

pub fn quartermaster(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_quartermaster")).arg("provider").args(arguments).output().unwrap()
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

pub fn program(folder: &Path, name: &str, content: &str) -> PathBuf {
    let path = folder.join(name);
    write_program(&path, content);
    path
}
