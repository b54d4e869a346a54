//! A temporary folder with a helper and its configuration, `c.yaml`, for `helper test` and `check`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use quartermaster_test_support::files::{set_mode, write_script};
use quartermaster_test_support::process::Ran;
use serde_json::Value;
use tempfile::TempDir;

const CFG: &str = "identity = prov.example.net\nplugin.choria.middleware_hosts = 127.0.0.1:1\n";

pub struct HelperFolder {
    pub dir: TempDir,
}

impl HelperFolder {
    /// `FOLDER` in the configuration stands for the folder.
    fn with_config(yaml: &str) -> Self {
        let folder = Self { dir: TempDir::new().unwrap() };
        let yaml = yaml.replace("FOLDER", folder.dir.path().to_str().unwrap());

        fs::write(folder.path("c.yaml"), yaml).unwrap();
        fs::write(folder.path("choria.cfg"), CFG).unwrap();
        folder
    }

    /// A shell script that runs once for each server. `more` is added to the configuration.
    pub fn script(script: &str, more: &str) -> Self {
        let yaml = format!("helper: \"'FOLDER/my helper' --site 'a b'\"\ntoken: t0ken-of-the-site\n{more}");
        let folder = Self::with_config(&yaml);
        folder.program("my helper", script);
        folder
    }

    /// A long-running helper with this command line.
    pub fn provider(helper: &str, more: &str) -> Self {
        Self::with_config(&format!(
            "helper: {helper}\nhelper_protocol: provider\ntoken: t0ken-of-the-site\nchoria_insecure: true\n{more}\n"
        ))
    }

    /// A sample, configured like in the guide.
    pub fn sample(program: &Path) -> Self {
        let yaml = format!(
            "helper_protocol: provider\ntoken: t0ken-of-the-site\nproviders:\n  helper:\n    source: exec:{}\n    \
             config: {{ brokers: \"nats://broker.example.net:4222\" }}\n",
            program.display()
        );
        Self::with_config(&yaml)
    }

    /// A provider that only prints this schema.
    pub fn declaring(schema: &str, more: &str) -> Self {
        let folder = Self::provider("FOLDER/provider", more);
        folder.program("provider", &format!("[ \"$1\" = schema ] && echo '{schema}'"));
        folder
    }

    pub fn program(&self, name: &str, script: &str) -> PathBuf {
        let path = self.path(name);
        write_script(&path, script);
        path
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Makes the files readable for other users.
    pub fn open_to_all(&self) {
        set_mode(self.dir.path(), 0o755);
    }

    /// A copy of the program that every user can run, wherever it was built.
    pub fn program_for_all(&self) -> PathBuf {
        let copy = self.path("quartermaster");
        fs::copy(env!("CARGO_BIN_EXE_quartermaster"), &copy).unwrap();
        set_mode(&copy, 0o755);
        copy
    }

    pub fn test(&self, arguments: &[&str]) -> Output {
        self.test_command(arguments).output().unwrap()
    }

    pub fn test_command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quartermaster"));
        command
            .args(["helper", "test", "--config"])
            .arg(self.path("c.yaml"))
            .args(arguments)
            .env("HELPER_SITE", "london")
            .stdin(Stdio::null());
        command
    }

    /// The report of `helper test --json`, and its exit code.
    pub fn json(&self, arguments: &[&str]) -> (Value, Option<i32>) {
        let ran = Ran::from(self.test(&[arguments, &["--json"]].concat()));
        (ran.json(), ran.code)
    }

    /// The errors that `check` finds.
    pub fn check(&self) -> Vec<String> {
        self.faults("error")
    }

    pub fn faults(&self, severity: &str) -> Vec<String> {
        let output = Command::new(env!("CARGO_BIN_EXE_quartermaster"))
            .args(["check", "--json", "--config"])
            .arg(self.path("c.yaml"))
            .args(["--choria-config"])
            .arg(self.path("choria.cfg"))
            .stdin(Stdio::null())
            .output()
            .unwrap();
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        let faults = report["faults"].as_array().unwrap().iter();
        faults
            .filter(|fault| fault["severity"] == severity)
            .map(|fault| format!("{} {}", fault["key"].as_str().unwrap_or_default(), fault["what"]))
            .collect()
    }
}
