//! What one instance says: its status, hosts, metrics and verdict.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use serde_json::{Value, json};

use super::world::World;
use crate::stage::Stage;

pub const STATES: [&str; 10] = [
    "waiting",
    "provisioning",
    "restarting",
    "serving",
    "unconfirmed",
    "retrying",
    "deferred",
    "pending",
    "failed",
    "absent",
];

/// A condition of monitoring/alerts.yaml that one scrape shows.
#[derive(Debug, Clone, Copy)]
pub enum Alert {
    Zero(&'static str),
    /// A metric, and a part of its labels.
    Positive(&'static str, &'static str),
}

pub const NOT_CONNECTED: Alert = Alert::Zero("quartermaster_link_connected");
pub const NOT_DURABLE: Alert = Alert::Zero("quartermaster_journal_durable");
pub const PAUSED: Alert = Alert::Positive("quartermaster_provisioning_paused", "operator");
pub const AUTO_PAUSED: Alert = Alert::Positive("quartermaster_provisioning_paused", "staging");
pub const BLOCKED: Alert = Alert::Positive("quartermaster_provisioning_blocked", "");
pub const OVERDUE: Alert = Alert::Positive("quartermaster_credentials_overdue", "");
pub const DRAINING: Alert = Alert::Positive("quartermaster_draining", "");
pub const HELD: Alert = Alert::Positive("quartermaster_renewal_held", "");
const STOPPED: Alert = Alert::Positive("quartermaster_renewal_stopped", "");
const UNKNOWN: Alert = Alert::Positive("quartermaster_credentials_unknown", "");

/// By the number of the instance.
pub type Accounts = BTreeMap<usize, Account>;

pub async fn ask_all(world: &World) -> Accounts {
    let visit = async |instance| Some((instance, Account::of(world.stage.as_ref(), instance).await?));
    join_all(world.awake().map(visit)).await.into_iter().flatten().collect()
}

pub struct Account {
    pub status: Value,
    pub hosts: BTreeMap<String, Value>,
    /// Its headline in lower case, which begins with ✓, with ✗, or with ? if it lacks evidence.
    pub health_summary: String,
    /// The lines of its own gauges and counters.
    metrics: Vec<String>,
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn joined<'a>(texts: impl Iterator<Item = &'a Value>) -> String {
    texts.filter_map(Value::as_str).collect::<Vec<_>>().join("; ")
}

/// Whether the health summary in this status is bad, and one of its problems has the name of this network as a word.
pub fn names_network(status: &Value, name: &str) -> bool {
    let problems = joined(items(&status["verdict"]["findings"]).map(|finding| &finding["text"]));
    status["verdict"]["is_bad"] == true
        && problems.split(|c: char| !c.is_alphanumeric()).any(|word| word == name)
}

impl Account {
    async fn of(stage: &dyn Stage, instance: usize) -> Option<Self> {
        let status = stage.ask(instance, "status", json!({})).await?;
        let metrics = stage.metrics(instance).await?;
        let mut list = stage.ask(instance, "hosts", json!({"most": 1000})).await?;

        let health_summary = &status["verdict"];
        let sign =
            [("is_good", '✓'), ("is_bad", '✗')].into_iter().find(|(key, _)| health_summary[key] == true);
        let in_json =
            format!("{} {}", sign.map_or('?', |(_, sign)| sign), health_summary["headline"].as_str()?);
        let health_summary = stage.headline(instance).unwrap_or(in_json).to_lowercase();

        let mut hosts = BTreeMap::new();
        for host in list["hosts"].as_array_mut()?.drain(..) {
            let twice = hosts.insert(host["identity"].as_str().unwrap().to_owned(), host);
            assert_eq!(twice, None, "a server is listed twice");
        }
        let lines =
            metrics.lines().filter(|line| line.starts_with("quartermaster") && !line.contains("_bucket{"));
        Some(Self { status, hosts, health_summary, metrics: lines.map(str::to_owned).collect() })
    }

    /// The names that `hosts --outdated` gets from this instance.
    pub async fn outdated(stage: &dyn Stage, instance: usize) -> BTreeSet<String> {
        let list =
            stage.ask(instance, "hosts", json!({"most": 1000, "outdated": true})).await.unwrap_or_default();
        items(&list["hosts"]).map(|host| host["identity"].as_str().unwrap().to_owned()).collect()
    }

    /// Whether status and metrics count at least so many outdated servers.
    pub fn counts_outdated(&self, least: usize) -> bool {
        let least = f64::from(u32::try_from(least).unwrap());
        self.status["outlook"]["outdated"].as_f64() >= Some(least)
            && self.metric("quartermaster_hosts_outdated", "") >= least
    }

    /// Whether status and metrics say that calls would fail for this reason, and the status says what to do.
    pub fn foresees(&self, reason: &str) -> bool {
        let has_fix = |group: &Value| group["remedy"].as_str().is_some_and(|text| !text.is_empty());
        items(&self.status["outlook"]["reasons"]).any(|group| group["reason"] == reason && has_fix(group))
            && self.metric("quartermaster_hosts_would_fail", reason) > 0.0
    }

    pub fn is_retired(&self, name: &str) -> bool {
        self.host(name)
            .is_some_and(|host| host["state"] == "absent" && host["credential"]["stranded"] != true)
    }

    fn metric(&self, name: &str, label: &str) -> f64 {
        let is_it = |line: &&str| {
            line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' ']) && rest.contains(label))
        };
        let line = self
            .metrics
            .iter()
            .map(String::as_str)
            .find(is_it)
            .unwrap_or_else(|| panic!("{name} is missing"));
        line.rsplit(' ').next().unwrap().parse().unwrap()
    }

    pub fn fires(&self, alert: Alert) -> bool {
        match alert {
            Alert::Zero(name) => self.metric(name, "") <= 0.0,
            Alert::Positive(name, label) => self.metric(name, label) > 0.0,
        }
    }

    /// Whether the verdict is good on the page, and in JSON.
    pub fn praise(&self) -> [bool; 2] {
        [self.health_summary.starts_with('✓'), self.status["verdict"]["is_good"] == true]
    }

    pub fn is_good(&self) -> bool {
        self.praise() == [true; 2]
    }

    pub fn is_bad(&self) -> bool {
        self.health_summary.starts_with('✗') && self.status["verdict"]["is_bad"] == true
    }

    pub fn names_network(&self, name: &str) -> bool {
        names_network(&self.status, name)
    }

    pub fn is_ready(&self) -> bool {
        self.status["ready"]["ready"] == true
    }

    pub fn advice(&self) -> String {
        joined(items(&self.status["advice"]))
    }

    /// Its warnings other than advice, why it is not ready, and why it has paused.
    fn troubles(&self) -> String {
        let status = &self.status;
        let is_fault = |warning: &&Value| items(&status["advice"]).all(|advice| advice != *warning);
        let warnings = items(&status["warnings"]).filter(is_fault);
        joined(
            warnings.chain(items(&status["ready"]["reasons"])).chain([&status["run_state"]["paused"]["why"]]),
        )
    }

    /// Its troubles, and why servers fail.
    pub fn reasons(&self) -> String {
        let problems = items(&self.status["overview"]["problems"]);
        let problems = problems.flat_map(|problem| ["example", "reason", "detail"].map(|key| &problem[key]));
        format!("{}; {}", self.troubles(), joined(problems))
    }

    /// Whether it says why this machine, or every machine, has to wait.
    pub fn explains_wait(&self, name: &str) -> bool {
        let has_own_reason = self.host(name).is_some_and(|host| {
            host["state"] == "deferred"
                || host["state"] == "pending"
                || host["failure"].is_object()
                || host["credential"]["problem"].is_string()
        });
        has_own_reason || self.reports(&[PAUSED, AUTO_PAUSED, HELD, UNKNOWN])
    }

    /// Whether it says that it can't work itself. The others then have to.
    pub fn is_unable(&self) -> bool {
        self.reports(&[NOT_CONNECTED, BLOCKED, DRAINING])
    }

    fn reports(&self, alerts: &[Alert]) -> bool {
        !self.troubles().is_empty() && alerts.iter().any(|alert| self.fires(*alert))
    }

    /// Whether the outlook, the text in the status and the metric each say that renewal is stopped.
    pub fn shows_stop(&self) -> [bool; 3] {
        let text = self.status["rollout"]["renewal_held"].as_str().unwrap_or_default();
        [
            self.status["outlook"]["is_stopped"] == true,
            text.starts_with("renewal is stopped"),
            self.fires(STOPPED),
        ]
    }

    /// Whether an automatic pause has no probes, and so lasts until an operator acts.
    pub fn asks_to_resume_revision(&self) -> bool {
        self.status["rollout"]["renewal_held"]
            == "renewal is waiting, because the canary rollout of this configuration revision is paused"
    }

    pub fn leads(&self) -> bool {
        self.status["run_state"]["leading"] == true
    }

    pub fn has_unknown_expiry(&self) -> bool {
        self.troubles().contains("credential expiry is unknown")
    }

    /// A server of which only its answers are known is listed under the name that the helper gave it.
    pub fn host(&self, name: &str) -> Option<&Value> {
        self.hosts.get(name).or_else(|| self.hosts.get(&format!("ams-{name}")))
    }

    /// How `status`, `hosts` and the metrics contradict each other about a state.
    pub fn contradiction(&self, state: &str) -> Option<String> {
        // `provisioning` counts the running cycles, also one whose server is up while it waits for a lost reply.
        let serves_early = |host: &Value| host["state"] == "serving" && host["step"].is_string();
        let counts =
            |host: &&Value| host["state"] == state || (state == "provisioning" && serves_early(host));
        let listed = self.hosts.values().filter(counts).count();
        let counted = &self.status["fleet"][state];
        let measured = self.metric("quartermaster_hosts", &format!("\"{state}\""));
        // In a cluster, the metrics of an instance only have what it knows by itself.
        let own = self.status["fleet"].get("own").map_or(counted, |own| &own[state]);

        let agree = *counted == listed && own.as_f64() == Some(measured);
        (!agree).then(|| {
            format!("{listed} listed, {counted} in the status ({own} own), {measured} in the metrics")
        })
    }

    pub fn summary(&self) -> String {
        let counts = STATES.map(|state| format!("{} {state}", self.status["fleet"][state])).join(", ");
        let limit = &self.status["rollout"]["limit"];
        let foreseen = joined(items(&self.status["outlook"]["reasons"]).map(|group| &group["detail"]));
        format!("{}; {counts}; limit {limit}; {}; {foreseen}", self.health_summary, self.reasons())
    }
}
