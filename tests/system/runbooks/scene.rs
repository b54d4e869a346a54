//! The site of a drill, as its operator sees it.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ed25519_dalek::{Signer as _, SigningKey};
use quartermaster_emulator::emulate::EmulatorSettings;
use quartermaster_test_support::wait::eventually_blocking;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::advice::{self, Advice};
use super::alerts::AlertMetric;
use super::machine::Machine;
use crate::control::site::{BINARY, Ran, client, heard};
use crate::support::BrokerOptions;
use crate::support::proxy::now_ms;
use crate::support::site::{PATIENCE, Process, Site};

pub const DAY: i64 = 86_400;
pub const GOOD_RULES: &str = "rules: [{names: ['*.example.net']}]";

/// Longer than the time between two discoveries, and than the shortest life of a certificate.
const TIMEOUT: Duration = Duration::from_mins(2);

pub struct Scene {
    process: Option<Process>,
    pub site: Site,
    /// The number of machines so far.
    machines: usize,
    /// The topics that the drill has met since its last recovery, and the gauges of its alerts.
    open: Vec<&'static str>,
    gauges: Vec<AlertMetric>,
    cured: BTreeSet<&'static str>,
}

/// Unix time after this many seconds.
pub fn after(seconds: i64) -> i64 {
    now_ms() / 1000 + seconds
}

impl Scene {
    /// A network without TLS, whose helper first runs the file `mood`.
    pub fn plain() -> Self {
        let scene = Self::of("plain", "ed25519");
        scene.write("mood", "");
        scene.site.helper_also(r#". "${0%/*}/mood""#);
        scene
    }

    /// An issuer network with rules.
    pub fn tokens() -> Self {
        let scene = Self::of("issuer", "ed25519").with_tls();
        scene.write("signing.jwt", &scene.read("signer.jwt"));
        scene.set("jwt_signing_token: DIR/signing.jwt");
        scene.use_rules(GOOD_RULES);
        scene
    }

    /// An x509 network with rules.
    pub fn certificates() -> Self {
        let scene = Self::of("x509", "pki").with_tls();
        scene.certify("*.example.net", "90d");
        scene.use_rules(GOOD_RULES);
        scene
    }

    fn of(network: &str, feature: &str) -> Self {
        // Commands find the configuration where `init` writes it, so they need no options.
        let mut site = Site::new();
        fs::create_dir(site.path("provisioner")).unwrap();
        site.files.config = site.path("provisioner/provisioner.yaml");
        site.files.dir = site.path(network);
        let scene = Self {
            process: None,
            site,
            machines: 0,
            open: Vec::new(),
            gauges: Vec::new(),
            cured: BTreeSet::new(),
        };

        let prepared = scene.read("provisioner.yaml");
        scene.write("../provisioner/provisioner.yaml", prepared.split("features:").next().unwrap());
        scene.set(&scene.read("fleet.yaml"));
        scene.set(&format!(
            "features: {{jwt: true, {feature}: true}}\nweb: {{anonymous_read: true}}\nlisten: 127.0.0.1:{}",
            scene.site.monitor
        ));
        scene.set(
            "choria_cfg: DIR/choria.cfg\nstate_dir: DIR/state\nretry: {first: 1h, cap: 1h}\n\
             staging: {confirm_within: 8s}\nrenewal: {enabled: true, rate: 600}",
        );
        scene
    }

    fn with_tls(mut self) -> Self {
        let [certificate, key] =
            ["x509/broker.pem", "x509/broker.key"].map(|name| json!(self.site.path(name)));
        let tls =
            format!("allow_non_tls: true\ntls {{ cert_file: {certificate}, key_file: {key}, timeout: 30 }}");
        self.site.broker.restart_with(BrokerOptions::new().extra(&tls));
        self
    }

    pub fn use_rules(&self, rules: &str) {
        self.write("rules.yaml", rules);
        self.set("helper: null\nrules: DIR/rules.yaml");
    }

    pub fn certify(&self, names: &str, validity: &str) {
        let ca = "{certificate: DIR/ca.pem, key: DIR/ca.key}";
        self.set(&format!("certificates: {{names: ['{names}'], validity: {validity}, ca: {ca}}}"));
    }

    /// Changes settings for the next start. `DIR` is the folder of the network's files.
    pub fn set(&self, yaml: &str) {
        self.site.yaml(&yaml.replace("DIR/", &format!("{}/", self.site.files.dir.display())));
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.site.files.dir.join(name)
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    pub fn write(&self, name: &str, text: &str) {
        let new = tempfile::NamedTempFile::new_in(&self.site.files.dir).unwrap();
        fs::write(&new, text).unwrap();
        new.persist(self.path(name)).unwrap();
    }

    /// The token in a file with other claims, signed with the key in the file `seed`.
    pub fn reissue(&self, file: &str, changes: &Value, seed: &str) -> String {
        let token = self.read(file);
        let parts: Vec<_> = token.split('.').collect();
        let mut claims: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(parts[1]).unwrap()).unwrap();
        claims.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());

        let text = format!("{}.{}", parts[0], URL_SAFE_NO_PAD.encode(claims.to_string()));
        let key = SigningKey::from_bytes(&hex::decode(self.read(seed)).unwrap().try_into().unwrap());
        format!("{text}.{}", URL_SAFE_NO_PAD.encode(key.sign(text.as_bytes()).to_bytes()))
    }

    /// Gives an issuer network a signing token that ends after this many seconds.
    pub fn replace_signer(&self, life: i64) {
        self.write("signing.jwt", &self.reissue("signer.jwt", &json!({"exp": after(life)}), "issuer.seed"));
    }

    pub fn process(&self) -> &Process {
        self.process.as_ref().unwrap()
    }

    pub fn spawn(&mut self) -> &mut Process {
        let line =
            format!("trap '' XFSZ; exec '{BINARY}' run --config '{}'", self.site.files.config.display());
        self.process.insert(self.site.run_shell(&line))
    }

    /// Starts the instance unless it runs.
    pub async fn start(&mut self) {
        if self.process.is_none() {
            self.spawn().ready().await;
            heard(&client(&self.site).await).await;
        }
    }

    pub async fn stop(&mut self) {
        if let Some(mut process) = self.process.take()
            && process.exited().is_none()
        {
            process.signal(Signal::TERM);
            process.wait(PATIENCE).await;
        }
    }

    pub async fn restart(&mut self, yaml: &str) {
        self.stop().await;
        self.set(yaml);
        self.start().await;
    }

    pub async fn lose_state(&mut self) {
        self.stop().await;
        fs::remove_dir_all(self.path("state")).unwrap();
        self.start().await;
    }

    /// Starts a machine with a new name.
    pub async fn boot(&mut self, change: impl FnOnce(&mut EmulatorSettings)) -> Machine {
        self.start().await;
        self.machines += 1;
        self.boot_as(&format!("web{}.example.net", self.machines), change).await
    }

    pub async fn boot_as(&self, name: &str, change: impl FnOnce(&mut EmulatorSettings)) -> Machine {
        let named = |settings: &mut EmulatorSettings| {
            name.clone_into(&mut settings.identity_format);
            change(settings);
        };
        Machine { name: name.to_owned(), fleet: self.site.servers("", 1, named).await }
    }

    /// A new machine in service.
    pub async fn serving(&mut self) -> Machine {
        let machine = self.boot(|_| ()).await;
        self.serves(&machine, 1).await;
        machine
    }

    pub async fn try_run(&self, line: &str) -> Ran {
        let arguments = shell_words::split(line.strip_prefix("quartermaster ").unwrap()).unwrap();
        let mut command = tokio::process::Command::new(BINARY);
        command.args(arguments).current_dir(self.site.path("")).stdin(Stdio::null());
        command.env_remove("QUARTERMASTER_SERVER").env_remove("QUARTERMASTER_CREDS");

        let ran = Ran::from(command.output().await.unwrap());
        println!("$ {line}\n{}{}", ran.out, ran.err);
        ran
    }

    /// Runs a command that must succeed, and returns what it prints.
    pub async fn run(&self, line: &str) -> Advice {
        self.exits_with(0, line).await
    }

    /// Runs a `status` command until it has the overview, which a busy instance leaves out.
    pub async fn run_status(&self, line: &str) -> Advice {
        let began = Instant::now();
        loop {
            let shown = self.run(line).await;
            if !shown.has("did not respond") {
                return shown;
            }
            assert!(began.elapsed() < TIMEOUT, "not within {TIMEOUT:?}: `{line}` has the overview");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    pub async fn exits_with(&self, code: i32, line: &str) -> Advice {
        let ran = self.try_run(line).await;
        assert_eq!(ran.code, Some(code), "{line}");
        Advice::new(&[ran.out, ran.err].concat())
    }

    pub async fn retry(&self, reason: &str) {
        self.run(&advice::retry(reason)).await;
    }

    pub fn host(&self, machine: &Machine) -> Value {
        let (_, body) = self.process().get(&format!("/api/v1/hosts/{}", machine.name)).unwrap();
        serde_json::from_str::<Value>(&body).unwrap()["now"].take()
    }

    /// Waits for a condition. Each look costs the instance a report, so long waits have few of them.
    pub async fn until(&self, what: &str, mut holds: impl FnMut() -> bool) {
        let began = Instant::now();
        while !holds() {
            if began.elapsed() > TIMEOUT {
                self.try_run("quartermaster status").await;
                panic!("not within {TIMEOUT:?}: {what}\n{}", self.process().log());
            }
            let pause = (began.elapsed() / 4).clamp(Duration::from_millis(50), Duration::from_secs(1));
            tokio::time::sleep(pause).await;
        }
    }

    /// The remedy that the status has for this reason, if a server has the reason.
    fn fix(&self, reason: &str) -> Option<Advice> {
        let status = eventually_blocking("the status has the overview", || {
            Some(self.process().status()).filter(|status| status["overview"].is_object())
        });
        let lists = [&status["overview"]["problems"], &status["outlook"]["reasons"]];

        let group = lists
            .into_iter()
            .filter_map(Value::as_array)
            .flatten()
            .find(|group| group["reason"] == reason)?;
        Some(Advice::new(group["remedy"].as_str().unwrap()))
    }

    /// Waits until the status has this reason, and returns its remedy.
    pub async fn reports(&mut self, reason: &'static str) -> Advice {
        let mut fix = None;
        self.until(&format!("{reason} is reported"), || {
            fix = self.fix(reason);
            fix.is_some()
        })
        .await;

        self.open.push(reason);
        fix.unwrap()
    }

    /// Waits until the metric of an alert shows the fault, and returns its runbook.
    pub async fn alerts(&mut self, alert: &'static str) -> Advice {
        let metric = AlertMetric::of(alert);
        self.until(&format!("{alert} shows"), || metric.shows_fault(self.process())).await;

        if !metric.is_counter() {
            self.gauges.push(metric);
        }
        self.consult(alert)
    }

    /// The runbook of an alert whose condition the drill checks by itself.
    pub fn consult(&mut self, alert: &'static str) -> Advice {
        self.open.push(alert);
        Advice::runbook(alert)
    }

    /// Waits until a machine serves with at least its `configures`th configuration, and the instance knows it.
    pub async fn serves(&self, machine: &Machine, configures: u64) {
        self.until(&format!("{} serves with configuration {configures}", machine.name), || {
            machine.configures() >= configures
                && machine.is_serving()
                && self.host(machine)["state"] == "serving"
        })
        .await;
    }

    /// Like [`Self::serves`], and all reasons and alerts that the drill has met must end.
    pub async fn recovers(&mut self, machine: &Machine, configures: u64) {
        self.serves(machine, configures).await;
        self.until(&format!("{:?} have ended", self.open), || {
            let is_reported = self.open.iter().any(|topic| self.fix(topic).is_some());
            !is_reported && !self.gauges.iter().any(|gauge| gauge.shows_fault(self.process()))
        })
        .await;

        self.gauges.clear();
        self.cured.extend(self.open.drain(..));
    }

    /// Checks what the drill has cured, and forgets its machines.
    pub async fn end_drill(&mut self, topics: &[&'static str]) {
        assert!(self.open.is_empty(), "the drill requires no recovery from {:?}", self.open);
        assert_eq!(std::mem::take(&mut self.cured), topics.iter().copied().collect());

        self.run("quartermaster forget 'web*' --reason 'the drill is over'").await;
    }
}
