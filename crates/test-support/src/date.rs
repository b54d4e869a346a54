//! Gives programs the date of the stored samples, whose certificates and tokens expire some day.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{repository, require};

/// 2027-01-05 at 16:00 UTC, just after the newest sample was made, in Unix seconds.
const DATE: i64 = 1_799_164_800;

/// Builds a library for `LD_PRELOAD` in this directory. It stops the wall clock, except in programs written in Go.
pub fn clock_of_samples(folder: &Path) -> PathBuf {
    clock_at(folder, DATE)
}

/// Like [`clock_of_samples`], for a sample with data that expires sooner. `date` is in Unix seconds.
pub fn clock_at(folder: &Path, date: i64) -> PathBuf {
    require::programs(&["cc"]);
    let library = folder.join("date.so");

    let mut build = Command::new("cc");
    build.args(["-shared", "-fPIC", "-Wall", &format!("-DDATE={date}"), "-o"]).arg(&library);
    build.arg(repository().join("crates/test-support/src/date.c"));
    assert!(build.status().unwrap().success());
    library
}
