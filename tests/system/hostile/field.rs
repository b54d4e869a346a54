//! Runs a provisioner with normal and hostile servers in one network, and checks the result of each server.

use std::collections::BTreeMap;
use std::time::Duration;

use quartermaster_emulator::emulate::{
    EmulatorSettings, FaultPlan, Fleet, Network, NetworkFiles, PrepareSettings, ServerPhase, prepare,
};
use serde_json::Value;

use crate::support::{Authority, Broker, BrokerOptions, Daemon, append, replace};

/// Number of normal servers.
const GOOD: usize = 10;

/// The expected result of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// Provisioned normally: its fault does no harm.
    Provisioned,
    /// Its cycle fails with this cause and this log message. It is not configured and the helper is not called.
    Refused(&'static str, &'static str),
    /// Like [`Fate::Refused`], but the helper has already been called.
    Decided(&'static str, &'static str),
    /// Like [`Fate::Decided`], but the server has stored its configuration although its reply is wrong.
    Misreported(&'static str, &'static str),
    /// Another client holds its lock.
    Busy,
    /// Configured and restarted, but back in provisioning mode.
    CameBack,
    /// It never replies. The test doesn't wait for the last attempt, but may see it fail on a slow machine.
    Quiet,
}

/// One kind of hostile server: the emulator's fault and the expected result.
pub type Row = (&'static str, Fate);

/// The kind of network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Protocol 1 without TLS and signatures, with tokens and Ed25519 keys.
    Plain,
    /// Protocol 1 without TLS and signatures, with tokens and certificate requests.
    PlainPki,
    /// Protocol 2 over TLS with an organisation issuer.
    Issuer,
}

/// A running network.
pub struct Field {
    /// Must be dropped last.
    broker: Broker,
    pub daemon: Daemon,
    /// The servers `node1.example.net` and so on.
    pub fleet: Fleet,
    /// Servers with other names.
    pub strangers: Vec<(String, Fleet)>,
    dir: tempfile::TempDir,
}

/// The name of a server in the fleet; numbers start at 1.
pub fn node(number: usize) -> String {
    format!("node{number}.example.net")
}

impl Field {
    /// Starts one server for each row, then the normal ones, then one for each of `names`.
    pub async fn start(kind: Kind, rows: &[Row], names: &[&str], change: impl FnOnce(&NetworkFiles)) -> Self {
        let authority = Authority::new("field");
        let broker = match kind {
            Kind::Issuer => BrokerOptions::new().tls(&authority).start(),
            Kind::Plain | Kind::PlainPki => BrokerOptions::new().start(),
        };
        let dir = tempfile::tempdir().unwrap();
        let broker_address = format!("127.0.0.1:{}", broker.port());
        let settings = PrepareSettings { broker: broker_address, ..PrepareSettings::default() };
        let prepared = prepare(dir.path(), &settings).unwrap();
        let files = if kind == Kind::Issuer { prepared.issuer } else { prepared.plain };
        // Only one attempt per server: the next one would start long after the test.
        append(&files.config, "listen: 127.0.0.1:0\nweb: {anonymous_read: true}\nretry:\n  first: 10m\n");
        if kind == Kind::PlainPki {
            replace(&files.config, "  ed25519: true", "  pki: true");
        }
        // The helper records the servers it was called for.
        let runs = dir.path().join("runs");
        std::fs::write(&runs, "").unwrap();
        let noted = format!("printf '%s\\n' \"$identity\" >> {}\nprintf '%s\\n' \"{{", runs.display());
        replace(&files.helper, "printf '%s\\n' \"{", &noted);
        change(&files);

        let network = Network::load(&files.dir).unwrap();
        let fleet = |servers: usize| {
            let mut settings = EmulatorSettings::new(network.clone(), broker.url(), servers);
            settings.tls = kind == Kind::Issuer;
            settings
        };
        let mut settings = fleet(rows.len() + GOOD);
        let faults =
            rows.iter().enumerate().map(|(index, (fault, _))| format!("{fault}=@{}", node(index + 1)));
        settings.faults = FaultPlan::parse(&faults.collect::<Vec<_>>().join(",")).unwrap();
        // Some replies are expensive to create. Spread them, so that other servers don't time out on a busy machine.
        settings.ramp = Duration::from_secs(10);
        let daemon = Daemon::start(&files);
        let fleet_handle = Fleet::start(settings).await.unwrap();
        let mut strangers = Vec::new();
        for name in names {
            let mut settings = fleet(1);
            (*name).clone_into(&mut settings.identity_format);
            strangers.push(((*name).to_owned(), Fleet::start(settings).await.unwrap()));
        }
        Self { broker, daemon, fleet: fleet_handle, strangers, dir }
    }

    /// Publishes a startup event with this name, which may be invalid.
    pub async fn announce(&self, name: &str) {
        let client = async_nats::connect(self.broker.url()).await.unwrap();
        let event = serde_json::json!({
            "protocol": "io.choria.lifecycle.v1.startup", "id": name, "identity": name,
            "component": "provision_mode_server", "timestamp": 1_795_976_868, "version": "0.30.0",
        });
        let subject = "choria.lifecycle.event.startup.provision_mode_server";
        client.publish(subject, event.to_string().into()).await.unwrap();
        client.flush().await.unwrap();
    }

    /// Waits until all expected results have occurred, and checks them.
    pub async fn check(mut self, rows: &[Row], fate_of_names: Fate) {
        self.daemon.listens().await;
        let mut fates: Vec<(String, &str, Fate)> =
            rows.iter().enumerate().map(|(index, (fault, fate))| (node(index + 1), *fault, *fate)).collect();
        fates.extend(
            (rows.len() + 1..=rows.len() + GOOD).map(|number| (node(number), "none", Fate::Provisioned)),
        );
        fates.extend(self.strangers.iter().map(|(name, _)| (name.clone(), "its name", fate_of_names)));

        let end = std::time::Instant::now() + Duration::from_mins(2);
        loop {
            self.daemon.assert_alive();
            let lines = self.daemon.lines();
            let left: Vec<_> =
                fates.iter().filter(|(name, _, fate)| !self.is_over(name, *fate, &lines)).cloned().collect();
            if left.is_empty() {
                break;
            }
            assert!(std::time::Instant::now() < end, "still unfinished: {left:#?}\n{}", self.story(&left));
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let lines = self.daemon.lines();
        note_timeouts(&mut fates, &lines);
        let runs = std::fs::read_to_string(self.dir.path().join("runs")).unwrap();
        let wrong: Vec<String> = fates
            .iter()
            .filter_map(|(name, fault, fate)| self.judge(name, fault, *fate, &lines, &runs))
            .collect();
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));

        // The counters are updated after the log, so they may lag a moment.
        let mut counted = BTreeMap::new();
        for _ in 0..50 {
            counted = self.daemon.metric("quartermaster_cycle_ends_total", "cause");
            counted.retain(|_, count| *count > 0);
            note_timeouts(&mut fates, &self.daemon.lines());
            if counted == Self::expected_ends(&fates) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(counted, Self::expected_ends(&fates), "endings by cause");

        let log = self.daemon.stderr();
        let raw: Vec<_> = log.lines().filter(|line| line.contains(|c: char| c.is_control())).collect();
        assert!(raw.is_empty(), "control characters in the log: {raw:?}");
        self.daemon.assert_alive();
        assert_eq!(self.daemon.get("/healthz").0, 200);
        assert_eq!(self.daemon.get("/readyz").0, 200);
        let panics = self.daemon.metric("quartermaster_actor_endings_total", "cause");
        assert_eq!(panics["panicked"], 0, "an actor panicked");
    }

    fn record(&self, name: &str) -> quartermaster_emulator::emulate::EmulatedHistory {
        let stranger = self.strangers.iter().find(|(known, _)| known == name).map(|(_, fleet)| fleet);
        stranger.unwrap_or(&self.fleet).server(name).unwrap().record
    }

    fn is_over(&self, name: &str, fate: Fate, lines: &[Value]) -> bool {
        let failed = || lines.iter().any(|line| line["host"] == name && is_ending(line));
        match fate {
            Fate::Provisioned => self.record(name).phase == ServerPhase::Provisioned,
            Fate::Quiet => true,
            _ => failed(),
        }
    }

    fn expected_ends(fates: &[(String, &str, Fate)]) -> BTreeMap<String, u64> {
        let mut ends = BTreeMap::new();
        for (_, _, fate) in fates {
            let causes: &[&str] = match fate {
                Fate::Provisioned => &["provisioned"],
                Fate::Refused(cause, _) | Fate::Decided(cause, _) | Fate::Misreported(cause, _) => &[cause],
                Fate::Busy => &["busy"],
                Fate::CameBack => &["provisioned", "came_back"],
                Fate::Quiet => &[],
            };
            for cause in causes {
                *ends.entry((*cause).to_owned()).or_default() += 1;
            }
        }
        ends
    }

    /// What is wrong with the result of one server, if anything.
    fn judge(&self, name: &str, fault: &str, fate: Fate, lines: &[Value], runs: &str) -> Option<String> {
        let record = self.record(name);
        let endings: Vec<_> = lines.iter().filter(|line| line["host"] == name && is_ending(line)).collect();
        let ran = runs.lines().filter(|line| *line == name).count();
        let mut wrong = Vec::new();
        let mut must = |holds: bool, what: String| {
            if !holds {
                wrong.push(what);
            }
        };
        let (configures, helper, cause, reason) = match fate {
            Fate::Provisioned => (1, 1, None, ""),
            Fate::Refused(cause, reason) => (0, 0, Some(cause), reason),
            Fate::Decided(cause, reason) => (0, 1, Some(cause), reason),
            Fate::Misreported(cause, reason) => (record.configures.max(1), 1, Some(cause), reason),
            Fate::Busy => (0, 0, Some("busy"), "Another provisioner holds the lock of"),
            Fate::CameBack => {
                (1, 1, Some("came_back"), "the server is still in provisioning mode after its restart")
            }
            Fate::Quiet => (0, 0, None, ""),
        };
        must(record.configures == configures, format!("configured {} times", record.configures));
        must(ran == helper, format!("the helper ran {ran} times"));
        match (cause, endings.as_slice()) {
            (None, []) => {}
            (Some(cause), [line]) => {
                must(line["cause"] == cause, format!("the cause is {}", line["cause"]));
                let message = line["msg"].as_str().unwrap_or_default();
                must(message.contains(reason), format!("the log says: {message}"));
            }
            (_, found) => must(false, format!("{} endings are logged: {found:?}", found.len())),
        }
        if fate == Fate::Provisioned {
            must(record.complaints == 0, format!("it complains: {:?}", record.last_error));
        }
        (!wrong.is_empty()).then(|| format!("{name} ({fault}): {}", wrong.join("; ")))
    }

    fn story(&self, left: &[(String, &str, Fate)]) -> String {
        let of_them = |line: &&Value| left.iter().any(|(name, ..)| line["host"] == name.as_str());
        let lines = self.daemon.lines();
        let told: Vec<String> = lines.iter().filter(of_them).map(Value::to_string).collect();
        told.join("\n")
    }
}

/// Whether this is the log line of a failed cycle.
fn is_ending(line: &Value) -> bool {
    line.get("retry_in").is_some()
}

/// Expects a timeout for each quiet server whose cycle has ended.
fn note_timeouts(fates: &mut [(String, &str, Fate)], lines: &[Value]) {
    for (name, _, fate) in fates {
        if *fate == Fate::Quiet && lines.iter().any(|line| line["host"] == *name && is_ending(line)) {
            *fate = Fate::Refused("jwt", "failed after 3 attempts: no reply within");
        }
    }
}
