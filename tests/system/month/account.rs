//! What one instance says: its status, hosts, metrics and verdict.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::world::World;
use crate::support::site::Process;

pub const STATES: [&str; 7] =
    ["waiting", "provisioning", "restarting", "serving", "unconfirmed", "retrying", "absent"];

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
pub const BRAKED: Alert = Alert::Positive("quartermaster_provisioning_paused", "staging");
pub const BLOCKED: Alert = Alert::Positive("quartermaster_provisioning_blocked", "");
pub const OVERDUE: Alert = Alert::Positive("quartermaster_credentials_overdue", "");
const DRAINING: Alert = Alert::Positive("quartermaster_draining", "");
const HELD: Alert = Alert::Positive("quartermaster_renewal_held", "");
const UNKNOWN: Alert = Alert::Positive("quartermaster_credentials_unknown", "");

/// By the name of the instance.
pub type Accounts = BTreeMap<String, Account>;

/// The page is expensive. Unless `needs_page`, it is left out while the verdict in JSON is bad.
pub fn ask_all(world: &World, needs_page: bool) -> Accounts {
    std::thread::scope(|scope| {
        let visits = world.running().map(|(_, member)| {
            scope.spawn(move || {
                Some((member.identity.clone(), Account::of(member.process.as_ref()?, needs_page)?))
            })
        });
        let visits: Vec<_> = visits.collect();
        visits.into_iter().filter_map(|visit| visit.join().unwrap()).collect()
    })
}

pub struct Account {
    pub status: Value,
    pub hosts: BTreeMap<String, Value>,
    /// Its headline in lower case, which begins with ✓, with ✗, or with ? if it lacks evidence.
    pub verdict: String,
    metrics: String,
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn joined<'a>(texts: impl Iterator<Item = &'a Value>) -> String {
    texts.filter_map(Value::as_str).collect::<Vec<_>>().join("; ")
}

impl Account {
    fn of(process: &Process, needs_page: bool) -> Option<Self> {
        let page = |path| process.get(path).filter(|(code, _)| *code == 200).map(|(_, body)| body);
        let json = |path| serde_json::from_str::<Value>(&page(path)?).ok();

        let status = json("/api/v1/status")?;
        let verdict = if needs_page || status["verdict"]["is_bad"] != true {
            let html = page("/")?;
            let (_, headline) = html.split_once("class=\"headline\">")?;
            headline.split('<').next()?.to_lowercase()
        } else {
            format!("✗ {}", status["verdict"]["headline"].as_str()?.to_lowercase())
        };
        let metrics = page("/metrics")?;

        let mut hosts = BTreeMap::new();
        for host in items(&json("/api/v1/hosts?most=1000")?["hosts"]) {
            let twice = hosts.insert(host["identity"].as_str().unwrap().to_owned(), host.clone());
            assert_eq!(twice, None, "a server is listed twice");
        }
        Some(Self { status, hosts, verdict, metrics })
    }

    /// The names that `hosts --outdated` gets from this instance.
    pub fn outdated(process: &Process) -> BTreeSet<String> {
        let (_, body) = process.get("/api/v1/hosts?most=1000&outdated=true").unwrap_or_default();
        let list: Value = serde_json::from_str(&body).unwrap_or_default();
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
        let has_remedy = |group: &Value| group["remedy"].as_str().is_some_and(|text| !text.is_empty());
        items(&self.status["outlook"]["reasons"]).any(|group| group["reason"] == reason && has_remedy(group))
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
        let line = self.metrics.lines().find(is_it).unwrap_or_else(|| panic!("{name} is missing"));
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
        [self.verdict.starts_with('✓'), self.status["verdict"]["is_good"] == true]
    }

    pub fn is_good(&self) -> bool {
        self.praise() == [true; 2]
    }

    pub fn is_bad(&self) -> bool {
        self.verdict.starts_with('✗') && self.status["verdict"]["is_bad"] == true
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
        let alerts = [NOT_CONNECTED, NOT_DURABLE, PAUSED, BRAKED, BLOCKED, DRAINING, HELD, UNKNOWN];
        let has_own_reason = self.host(name).is_some_and(|host| {
            host["state"] == "deferred"
                || host["failure"].is_object()
                || host["credential"]["problem"].is_string()
        });
        has_own_reason || (!self.troubles().is_empty() && alerts.into_iter().any(|alert| self.fires(alert)))
    }

    pub fn has_unknown_expiry(&self) -> bool {
        self.troubles().contains("expiry unknown")
    }

    /// A server of which only its answers are known is listed under the name that the helper gave it.
    pub fn host(&self, name: &str) -> Option<&Value> {
        self.hosts.get(name).or_else(|| self.hosts.get(&format!("ams-{name}")))
    }

    /// Whether an attempt for this server is between `configure` and the restart.
    pub fn is_committed_to(&self, name: &str) -> bool {
        self.host(name).is_some_and(|host| host["step"] == "configure" || host["step"] == "restart")
    }

    /// How `status`, `hosts` and the metrics contradict each other about a state.
    pub fn contradiction(&self, state: &str) -> Option<String> {
        let listed = self.hosts.values().filter(|host| host["state"] == state).count();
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
        format!("{}; {counts}; limit {limit}; {}; {foreseen}", self.verdict, self.reasons())
    }
}
