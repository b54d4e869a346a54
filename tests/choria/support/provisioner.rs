//! The provisioner to test, as a child process.
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use super::network::Network;
use super::process::Process;
use super::{PATIENCE, eventually_blocking_within};

/// A running `quartermaster run`.
pub struct Provisioner {
    process: Process,
    monitor_port: u16,
}

impl Provisioner {
    /// Starts it with the network's configuration files.
    pub fn start(network: &Network) -> Self {
        Self::start_with(network, "provisioner.yaml")
    }

    /// Starts it with another YAML file of the network.
    pub fn start_with(network: &Network, yaml: &str) -> Self {
        Self::start_with_both(network, yaml, "choria.cfg")
    }

    /// Starts it with other configuration files of the network.
    pub fn start_with_both(network: &Network, yaml: &str, choria: &str) -> Self {
        Self::start_with_variables(network, yaml, choria, &[])
    }

    /// Starts it with a clock that stands still in the past. The clocks of Choria's programs are not affected.
    pub fn start_with_wrong_clock(network: &Network) -> Self {
        let library = quartermaster_test_support::date::clock_of_samples(network.path());
        Self::start_with_variables(network, "provisioner.yaml", "choria.cfg", &[("LD_PRELOAD", library)])
    }

    fn start_with_variables(
        network: &Network,
        yaml: &str,
        choria: &str,
        variables: &[(&str, PathBuf)],
    ) -> Self {
        Self::start_program(env!("CARGO_BIN_EXE_quartermaster"), network, yaml, choria, variables)
    }

    /// Starts Quartermaster 0.6.0, which sends an unusable configuration unless `strict` is set.
    pub fn start_without_checks(network: &Network, yaml: &str) -> Self {
        let tool = quartermaster_test_support::repository().join("tools/get-release");
        let program =
            quartermaster_test_support::require::success("b3269a25", Command::new(tool).arg("b3269a25"));
        Self::start_program(&program, network, yaml, "choria.cfg", &[])
    }

    fn start_program(
        program: &str,
        network: &Network,
        yaml: &str,
        choria: &str,
        variables: &[(&str, PathBuf)],
    ) -> Self {
        let mut command = Command::new(program);
        command
            .args(["run", "--config"])
            .arg(network.file(yaml))
            .arg("--choria-config")
            .arg(network.file(choria))
            .current_dir(network.path())
            .env_clear()
            .envs(variables.iter().cloned())
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .env("HOME", network.path())
            // Otherwise every connection loads the system's root certificates, which is slow.
            .env("SSL_CERT_FILE", "/dev/null")
            .env("USER", "root");
        let log = network.file(&format!("{yaml}.log"));
        Self { process: Process::start(&mut command, &log), monitor_port: network.monitor_port() }
    }

    /// Writes a changed copy of the network's `provisioner.yaml` to `name`.
    pub fn configure(network: &Network, name: &str, change: impl FnOnce(String) -> String) {
        let yaml = fs::read_to_string(network.file("provisioner.yaml")).expect("the provisioner's file");
        fs::copy(network.file("provisioner.yaml"), network.file(name)).expect("a file with the same mode");
        fs::write(network.file(name), change(yaml)).expect("a changed file");
    }

    /// Waits for a log line that contains all of `words`.
    pub fn says(&mut self, words: &[&str]) -> String {
        eventually_blocking_within(PATIENCE, &format!("a line of the provisioner with {words:?}"), || {
            self.assert_alive();
            self.process
                .output()
                .lines()
                .find(|line| words.iter().all(|word| line.contains(word)))
                .map(str::to_owned)
        })
    }

    /// Waits until a metric has reached `value`.
    pub fn shows(&mut self, metric: &str, value: f64) {
        eventually_blocking_within(PATIENCE, &format!("{metric} to reach {value}"), || {
            self.assert_alive();
            self.metric(metric).filter(|shown| *shown >= value)
        });
    }

    /// The current value of a metric.
    pub fn metric(&self, name: &str) -> Option<f64> {
        self.scrape()?
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.trim().parse().ok())
    }

    fn scrape(&self) -> Option<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.monitor_port)).ok()?;
        stream.set_read_timeout(Some(Duration::from_secs(5))).ok()?;
        stream.write_all(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n").ok()?;
        let mut page = String::new();
        stream.read_to_string(&mut page).ok()?;
        Some(page)
    }

    /// Checks that it is still running.
    ///
    /// # Panics
    /// If it has ended.
    pub fn assert_alive(&mut self) {
        if let Some(status) = self.process.ended() {
            panic!("the provisioner ended with {status}");
        }
    }

    /// Stops it with SIGTERM.
    ///
    /// # Panics
    /// If it doesn't end or fails.
    pub fn stop(mut self) {
        self.assert_alive();
        self.process.terminate();
        let status = self.process.wait("the provisioner to end after SIGTERM", PATIENCE);
        assert!(status.success(), "the provisioner ended with {status} after SIGTERM");
    }

    /// Waits for its end, which must have been requested before.
    ///
    /// # Panics
    /// If it doesn't end or fails.
    pub fn ends(&mut self) {
        let status = self.process.wait("the provisioner to end", PATIENCE);
        assert!(status.success(), "the provisioner ended with {status}");
    }

    /// Its output so far.
    pub fn output(&self) -> String {
        self.process.output()
    }
}
