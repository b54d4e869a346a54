//! Differential tests: go-choria, Go's resolver and the Choria Provisioner's libraries get the same set-ups and files as
//! Quartermaster. Each difference is listed in the test and in docs/reference/differences.md.

mod names;
mod patterns;
mod tls;
mod yaml;

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use quartermaster_test_support::require;
use serde_json::Value;

use crate::support::lab::lab;

/// The name of the broker that a client has reached, or its error.
type Reached = Result<String, String>;

/// A folder with `choria.cfg`, and the files `hosts` and `resolv.conf` that its clients see instead of the system's.
struct Machine<'a>(&'a Path);

impl Machine<'_> {
    fn require() {
        lab();
        require::success("a mount namespace", Command::new("unshare").args(["-rm", "true"]));
    }

    fn run(&self, program: &Path, arguments: &[&str]) -> (bool, String) {
        let script =
            r#"mount --bind hosts /etc/hosts && mount --bind resolv.conf /etc/resolv.conf && exec "$@""#;
        let mut command = Command::new("unshare");
        command
            .args(["-rm", "sh", "-c", script, "sh"])
            .arg(program)
            .args(arguments)
            .current_dir(self.0)
            .env_clear();
        command.env("PATH", "/usr/bin:/bin").env("HOME", "/nonexistent").env("USER", "root");
        // The releases of the Choria Provisioner are static, so they use Go's own resolver.
        command.env("MCOLLECTIVE_CERTNAME", "client").env("GODEBUG", "netdns=go");
        let output = command.stdin(Stdio::null()).output().unwrap();
        (
            output.status.success(),
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned(),
        )
    }

    /// `arguments` end with the number of tries.
    fn go(&self, arguments: &[&str]) -> Reached {
        let (is_connected, text) =
            self.run(lab().program(), &[&["connect", "choria.cfg"], arguments].concat());
        if is_connected { Ok(text.lines().next().unwrap().to_owned()) } else { Err(text) }
    }

    /// `more` is added to the YAML file.
    fn ours(&self, more: &str) -> Reached {
        std::fs::write(self.0.join("p.yaml"), format!("helper: /bin/cat\n{more}")).unwrap();
        let arguments =
            ["check", "--config", "p.yaml", "--choria-config", "choria.cfg", "--connect", "--json"];
        let (is_connected, text) = self.run(Path::new(env!("CARGO_BIN_EXE_quartermaster")), &arguments);
        let report: Value = serde_json::from_str(&text).unwrap_or_else(|_| panic!("{text}"));
        let errors = report["faults"].as_array().unwrap().iter().filter(|fault| fault["severity"] == "error");
        let errors: Vec<String> =
            errors.map(|fault| format!("{}; {}", fault["what"], fault["help"])).collect();
        if is_connected {
            Ok(report["broker"]["name"].as_str().unwrap().to_owned())
        } else {
            Err(errors.join("\n"))
        }
    }
}

/// Go's answer to each input: `{"value":…}` or `{"error":…}`.
pub fn ask_go(what: &str, inputs: &Value) -> Vec<Value> {
    let mut command = lab().command(Path::new("/"));
    let mut child =
        command.args(["read", what]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(inputs.to_string().as_bytes()).unwrap();
    let answers: Vec<Value> = serde_json::from_slice(&child.wait_with_output().unwrap().stdout).unwrap();
    assert_eq!(answers.len(), inputs.as_array().unwrap().len());
    answers
}

#[track_caller]
fn assert_none(problems: &[String]) {
    assert!(
        problems.is_empty(),
        "{} problems:\n{}",
        problems.len(),
        problems[..problems.len().min(60)].join("\n")
    );
}
