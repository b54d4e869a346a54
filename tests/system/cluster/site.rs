//! Runs several instances of the provisioner at one site, each with its own identity, files and port.

use std::fs;
use std::path::PathBuf;

use serde_json::Value;
use tempfile::TempDir;

use crate::control::site::{Ran, operation};
use crate::support::site::{PATIENCE, Process, Site};
use crate::support::{eventually_within, free_port};

/// One instance: its files, and its process while it runs.
pub struct Member {
    pub identity: String,
    config: PathBuf,
    choria: PathBuf,
    log: PathBuf,
    pub monitor: u16,
    pub process: Option<Process>,
}

/// Writes the files of `count` instances named `p1.example.net` and so on. `yaml` is added to the site's settings; `OWN` in it is
/// replaced by a path prefix of the instance.
pub fn members(site: &Site, dir: &TempDir, count: usize, yaml: &str) -> Vec<Member> {
    (1..=count).map(|number| Member::prepare(site, dir, number, yaml)).collect()
}

impl Member {
    fn prepare(site: &Site, dir: &TempDir, number: usize, lines: &str) -> Self {
        let identity = format!("p{number}.example.net");
        let file = |name: &str| dir.path().join(format!("p{number}.{name}"));
        let monitor = free_port();
        let listen = format!("listen: 127.0.0.1:{monitor}");
        let lines = lines.replace("OWN", file("own").to_str().unwrap());
        let new: Vec<&str> = lines.lines().chain([listen.as_str()]).collect();
        let key = |line: &str| line.split_once(':').map(|(key, _)| key.to_owned());
        let keys: Vec<_> = new.iter().filter_map(|line| key(line)).collect();
        let text = fs::read_to_string(&site.files.config).unwrap();
        let mut kept: Vec<&str> =
            text.lines().filter(|line| key(line).is_none_or(|old| !keys.contains(&old))).collect();
        kept.extend(new);
        fs::write(file("yaml"), kept.join("\n") + "\n").unwrap();
        let choria = fs::read_to_string(&site.files.choria_config).unwrap();
        let own = choria.replace("identity = provisioner.example.net", &format!("identity = {identity}"));
        assert_ne!(own, choria);
        fs::write(file("cfg"), own).unwrap();
        Self { identity, config: file("yaml"), choria: file("cfg"), log: file("log"), monitor, process: None }
    }

    /// Sets the instance's broker URLs.
    pub fn connect_to(&self, urls: &[String]) {
        let text = fs::read_to_string(&self.choria).unwrap();
        let other = |line: &&str| !line.starts_with("plugin.choria.middleware_hosts");
        let mut lines: Vec<_> = text.lines().filter(other).map(str::to_owned).collect();
        lines.push(format!("plugin.choria.middleware_hosts = {}", urls.join(",")));
        fs::write(&self.choria, lines.join("\n") + "\n").unwrap();
    }

    /// Starts or restarts it.
    pub fn start(&mut self) {
        let process =
            Process::start(&self.config, &self.choria, self.log.clone(), self.monitor, &["--debug"]);
        self.process = Some(process);
    }

    /// Starts another build of the program, without debug messages.
    pub fn start_program(&mut self, program: &str) {
        let (config, choria) = (self.config.display(), self.choria.display());
        let line = format!("exec '{program}' run --config '{config}' --choria-config '{choria}'");
        self.process = Some(Process::in_shell(&line, self.log.clone(), self.monitor));
    }

    /// Runs an operator's command with its files.
    pub async fn command(&self, arguments: &[&str]) -> Ran {
        let [config, choria] = [&self.config, &self.choria].map(|file| file.to_str().unwrap());
        // With this timeout, it waits for instances that are up to 1.5 s slower than the others.
        let timeout: &[&str] =
            if ["check", "helper"].contains(&arguments[0]) { &[] } else { &["--timeout", "30s"] };
        operation(&[arguments, &["--config", config, "--choria-config", choria], timeout].concat()).await
    }

    /// Kills it with SIGKILL.
    pub fn kill(&mut self) {
        self.process = None;
    }

    pub fn process(&mut self) -> &mut Process {
        self.process.as_mut().expect("it was started")
    }

    /// Its log, including earlier processes.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// The status and body of `/readyz`; `None` while it doesn't listen.
    pub fn readiness(&self) -> Option<(bool, Value)> {
        let (code, body) = self.process.as_ref()?.get("/readyz")?;
        Some((code == 200, serde_json::from_str(&body).unwrap()))
    }

    /// The role it reports.
    pub fn role(&self) -> String {
        self.readiness().and_then(|(_, ready)| ready["role"].as_str().map(str::to_owned)).unwrap_or_default()
    }

    /// Waits until it reports this role.
    pub async fn becomes(&self, role: &str) {
        eventually_within(PATIENCE, &format!("{} is {role}", self.identity), || self.role() == role).await;
    }
}
