//! Runs code of a test in a process of its own: the test starts itself again, with an environment variable
//! that selects the code.

use std::{env, process::Command, thread};

/// The name of the running test, which the test harness gives to its thread.
pub fn test_name() -> String {
    thread::current().name().filter(|name| name.contains("::")).expect("called on a test's thread").to_owned()
}

/// A command that runs the current test again.
pub fn this_test() -> Command {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", &test_name(), "--nocapture"]);
    command
}
