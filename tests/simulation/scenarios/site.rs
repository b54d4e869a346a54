//! Sets up the site of a scenario, runs commands there, and reads what its instances report.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use quartermaster_emulator::emulate::EmulatorSettings;
use rustix::stdio::dup2_stderr;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::client::Client;
use super::fleet::Fleet;
use super::wait::{SOON, until, until_equal};
use crate::model::launch::FOLDER;
use crate::model::{SimulatedStage, trace};
use crate::month::deck::Layout;
use crate::month::files::{Files, merge};
use crate::stage::{Dialler, Stage as _, identity};

/// One instance whose helper gives out tokens.
pub const PLAIN: Layout = Layout {
    mode: "off",
    brokers: 1,
    has_certificates: false,
    has_rules: false,
    has_admission: false,
    rolls_back: false,
    has_dry_runs: false,
    has_steps: false,
    has_second_network: false,
};

const HELPER: &str = r#"IFS= read -r request
identity=${request#*\"identity\":\"}
identity=${identity%%\"*}
echo "$identity" >> "${0%/*}/runs"
. "${0%/*}/mood"
printf '{"configuration": {"identity": "%s", "plugin.security.provider": "file", ' "$identity"
echo '"plugin.choria.middleware_hosts": "broker.example.net:4222", "plugin.choria.server.provision": "false"}}'
"#;

pub struct Site {
    pub stage: SimulatedStage,
    pub files: Files,
}

#[derive(Debug)]
pub struct CommandOutput {
    pub code: i32,
    pub out: String,
    pub err: String,
}

impl Site {
    /// Has the configuration of a month. No instance runs yet.
    pub fn of(layout: Layout) -> Self {
        Self { stage: SimulatedStage::new(layout.brokers), files: Files::new(Path::new(FOLDER), layout) }
    }

    /// A site with the login `fleet`, no journals, and otherwise the defaults. Null in `settings` removes one.
    pub fn new(settings: Value) -> Self {
        let mut site = Self::of(PLAIN);
        site.files.write("helper", HELPER);

        let defaults = json!({
            "duplicates": null, "renewal": null, "server_jwt_validity": null, "jwt_signing_token": null
        });
        merge(&mut site.files.settings, defaults);
        merge(&mut site.files.settings, settings);
        site.files.settings["state_dir"] = Value::Null;
        site
    }

    /// The same for instances that share the work.
    pub fn shared(mut settings: Value) -> Self {
        settings["cluster"]["mode"] = json!("shared");
        Self::new(settings)
    }

    pub fn with_journals(mut self) -> Self {
        self.files.settings.as_object_mut().unwrap().remove("state_dir");
        self
    }

    /// One instance with a journal, which has confirmed so many web servers.
    pub async fn running(
        settings: Value,
        count: usize,
        change: impl FnOnce(&mut EmulatorSettings),
    ) -> (Self, Fleet) {
        let mut site = Self::new(settings).with_journals();
        site.start(0).await;

        let fleet = site.servers_with("web", count, change).await;
        site.counts(0, "serving", count).await;
        (site, fleet)
    }

    /// Starts one instance of this site, and waits until it has confirmed so many web servers.
    pub async fn serve(&mut self, count: usize) -> Fleet {
        self.start(0).await;

        let attestation = self.files.settings.get("admission").map(|_| Duration::ZERO);
        let fleet = self.servers_with("web", count, |settings| settings.attestation = attestation).await;
        self.counts(0, "serving", count).await;
        fleet
    }

    /// Makes the helper run this shell line, without beginning a revision. `$identity` is the server.
    pub fn set_helper_line(&self, line: &str) {
        self.files.write("mood", line);
    }

    /// The server of each run of the helper.
    pub fn helper_runs(&self) -> Vec<String> {
        let runs = fs::read_to_string(self.files.path("runs")).unwrap_or_default();
        runs.lines().map(str::to_owned).collect()
    }

    /// Starts an instance, and doesn't wait for it.
    pub fn launch(&mut self, instance: usize) {
        let files = self.files.of_instance(instance, &self.stage);
        self.stage.start(instance, files);
    }

    pub async fn start(&mut self, instance: usize) {
        self.launch(instance);
        self.shows(SOON, instance, "/ready/ready", true).await;
    }

    /// Starts so many instances, and waits until each knows all. Before that, one would take the others' share.
    pub async fn share(&mut self, count: usize) {
        for instance in 0..count {
            self.launch(instance);
        }
        self.all_know(count).await;
    }

    /// Waits until each of so many instances shares the work with all others.
    pub async fn all_know(&self, count: usize) {
        for instance in 0..count {
            self.becomes(instance, "sharing").await;
            let known = async || self.status(instance).await["claims"]["members"].as_array().map(Vec::len);
            until_equal(SOON, "known instances", Some(count), known).await;
        }
    }

    pub fn kill(&mut self, instance: usize) {
        self.stage.kill(instance);
    }

    pub async fn restart(&mut self, instance: usize) {
        self.kill(instance);
        self.start(instance).await;
    }

    pub fn lose_disk(&mut self, instance: usize) {
        self.kill(instance);
        fs::remove_dir_all(self.files.state_of(instance)).unwrap();
    }

    /// Sends SIGTERM, and waits for an exit with 0.
    pub async fn stop(&mut self, instance: usize) {
        self.stage.instances[&instance].terminate.notify_one();
        until_equal(SOON, "successful exit", Some(true), async || self.stage.exited(instance)).await;
        self.kill(instance);
    }

    /// Starts servers named `<prefix>1.example.net` and so on.
    pub async fn servers(&mut self, prefix: &str, count: usize) -> Fleet {
        self.servers_with(prefix, count, |_| ()).await
    }

    pub async fn servers_with(
        &mut self,
        prefix: &str,
        count: usize,
        change: impl FnOnce(&mut EmulatorSettings),
    ) -> Fleet {
        let urls = self.stage.urls(Dialler::Anybody);
        let mut settings = EmulatorSettings::new(self.files.network(&urls), &urls[0], count);
        settings.tls = false;
        settings.identity_format = format!("{prefix}{{}}.example.net");
        change(&mut settings);
        let has_power = !settings.powered_off;

        let names = (1..=count).map(|number| format!("{prefix}{number}.example.net")).collect();
        let fleet = Fleet { names, servers: self.stage.add_servers(settings).await };
        if has_power {
            for name in &fleet.names {
                fleet.power_on(name);
            }
        }
        fleet
    }

    pub fn client(&self) -> Client {
        let urls = self.stage.urls(Dialler::Anybody);
        let port = urls[0].rsplit(':').next().unwrap().parse().unwrap();
        Client(self.stage.brokers.dial("test", port, "_INBOX".to_owned(), Duration::ZERO).unwrap())
    }

    /// Runs an operator's command with the files of the first instance.
    pub async fn command(&self, line: &str) -> CommandOutput {
        let files = self.files.of_instance(0, &self.stage);
        let line =
            format!("{line} --config {} --choria-config {}", files.yaml.display(), files.choria.display());

        let errors = CapturedStderr::begin();
        let (code, out) = self.stage.command(shell_words::split(&line).unwrap()).await;
        CommandOutput { code, out, err: errors.text() }
    }

    /// Runs a command that needs a reason and must succeed. Returns its standard output.
    pub async fn order(&self, line: &str) -> String {
        let output = self.command(&format!("{line} --reason 'a test'")).await;
        assert_eq!(output.code, 0, "{line}: {output:?}");
        output.out
    }

    /// What the HTTP API answers; null for an error.
    pub async fn ask(&self, instance: usize, operation: &'static str, fields: Value) -> Value {
        self.stage.ask(instance, operation, fields).await.unwrap_or_default()
    }

    pub async fn status(&self, instance: usize) -> Value {
        self.ask(instance, "status", json!({})).await
    }

    pub async fn host(&self, instance: usize, name: &str) -> Value {
        self.ask(instance, "host", json!({"name": name})).await
    }

    /// The sum of the series of a metric whose labels contain this text.
    pub async fn metric(&self, instance: usize, name: &str, label: &str) -> u64 {
        let text = self.stage.metrics(instance).await.unwrap();
        let series = text.lines().filter_map(|line| line.strip_prefix(name));
        let chosen = series.filter(|rest| rest.starts_with(['{', ' ']) && rest.contains(label));
        chosen.map(|rest| rest.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
    }

    /// The same over all running instances.
    pub async fn total(&self, name: &str, label: &str) -> u64 {
        let mut total = 0;
        for instance in self.stage.instances.keys() {
            total += self.metric(*instance, name, label).await;
        }
        total
    }

    /// Waits until the status has this value at this JSON pointer.
    pub async fn shows(&self, timeout: Duration, instance: usize, pointer: &str, value: impl Into<Value>) {
        let what = format!("{pointer} of {}", identity(instance));
        let look = async || self.status(instance).await.pointer(pointer).cloned();
        until_equal(timeout, &what, Some(value.into()), look).await;
    }

    pub async fn counts(&self, instance: usize, state: &str, count: usize) {
        self.shows(SOON, instance, &format!("/fleet/{state}"), count).await;
    }

    pub async fn becomes(&self, instance: usize, role: &str) {
        self.shows(SOON, instance, "/ready/role", role).await;
    }

    pub async fn warns(&self, timeout: Duration, instance: usize, text: &str) {
        until(timeout, text, async || self.status(instance).await["warnings"].to_string().contains(text))
            .await;
    }
}

/// The log of an instance, including its earlier processes.
pub fn log(instance: usize) -> String {
    let name = identity(instance);
    let trace = trace::text();
    trace.split_inclusive('\n').filter(|line| line.split_whitespace().nth(1) == Some(&name)).collect()
}

/// Commands write to the real standard error. This copies it, and passes it on when dropped.
struct CapturedStderr {
    original: OwnedFd,
    file: NamedTempFile,
}

impl CapturedStderr {
    fn begin() -> Self {
        let original = rustix::io::dup(io::stderr()).unwrap();
        let file = NamedTempFile::new_in(FOLDER).unwrap();
        dup2_stderr(&file).unwrap();
        Self { original, file }
    }

    fn text(&self) -> String {
        fs::read_to_string(&self.file).unwrap()
    }
}

impl Drop for CapturedStderr {
    fn drop(&mut self) {
        dup2_stderr(&self.original).unwrap();
        eprint!("{}", self.text());
    }
}
