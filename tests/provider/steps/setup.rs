//! Sets up a `StepsFolder` with `steps.yaml` and the simulated provider.

use std::fs;
use std::process::{Child, Command, Stdio};

use quartermaster_test_support::process::Ran;
use quartermaster_test_support::require;

use super::folder::StepsFolder;
use super::observed::lines;
use crate::provider::support::{program, text};

/// The providers of every file.
const HEAD: &str = "providers:\n  things: {source: \"exec:./bin/things\"}\n";

/// A step of the simulated provider with these attributes and other settings.
pub fn step(name: &str, action: &str, attrs: &str, more: &str) -> String {
    format!("    - {{name: {name}, provider: things, action: {action}, attrs: {{{attrs}}}{more}}}\n")
}

/// A step that makes a thing with the name of the step.
pub fn make(name: &str, attrs: &str) -> String {
    step(name, "make", &format!("name: {name}{attrs}"), "")
}

impl StepsFolder {
    /// A folder with these steps, as made by [`make`] or [`step`].
    pub fn with_steps(steps: &[String]) -> Self {
        require::programs(&["python3"]);

        let folder = Self::empty();
        fs::create_dir(folder.path("bin")).unwrap();
        folder.provider("things");
        folder.steps(steps);
        folder
    }

    /// Adds another copy of the provider.
    pub fn provider(&self, name: &str) {
        let python =
            Command::new("python3").args(["-c", "import sys; print(sys.executable)"]).output().unwrap();
        let content = format!("#!{} -Ss\n{}", text(&python.stdout).trim(), include_str!("fake.py"));
        program(&self.path("bin"), name, &content);
    }

    /// Replaces the steps.
    pub fn steps(&self, steps: &[String]) {
        self.write("steps.yaml", &format!("{HEAD}steps:\n  before:\n{}", steps.concat()));
    }

    pub fn start(&self, arguments: &[&str]) -> Running {
        let mut command = self.command(arguments);
        let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        Running(Some(child))
    }

    /// How often the provider received this request.
    pub fn asked(&self, what: &str) -> usize {
        self.calls_of(what).len()
    }

    /// The types of the lines in the only record.
    pub fn words(&self) -> Vec<String> {
        lines(&self.record()).iter().map(|line| line["t"].as_str().unwrap().to_owned()).collect()
    }

    pub fn undo(&self) -> Ran {
        self.run(&["steps", "undo", self.record().to_str().unwrap()])
    }
}

/// A running program. It is killed on drop.
pub struct Running(Option<Child>);

impl Running {
    pub fn signal(&self, signal: rustix::process::Signal) {
        let pid = i32::try_from(self.0.as_ref().unwrap().id()).unwrap();
        rustix::process::kill_process(rustix::process::Pid::from_raw(pid).unwrap(), signal).unwrap();
    }

    pub fn has_ended(&mut self) -> bool {
        self.0.as_mut().unwrap().try_wait().unwrap().is_some()
    }

    pub fn end(mut self) -> Ran {
        Ran::from(self.0.take().unwrap().wait_with_output().unwrap())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(child) = &mut self.0 {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
