//! Compares what the instances do and say with what is true of the machines: no harm, no lie, no babysitting.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use quartermaster_lab::emulate::ServerPhase;
use serde_json::Value;

use super::events::{Event, Kind, Subject, is_running};
use super::machines::Machine;
use super::world::{CANARY, OVERDUE_AT, World};
use crate::support::proxy::now_ms;
use crate::support::site::Process;

/// How long an instance may be wrong about a serving machine, or give no reason why work stands still.
const SHORTLY: Duration = Duration::from_secs(45);
/// How long it may be wrong about other machines. Discovery runs once a minute, and it takes two censuses to be absent.
const AWHILE: Duration = Duration::from_secs(110);
/// How long clients and JetStream may need to recover after an instance or a broker is back.
const AFTERMATH: Duration = Duration::from_secs(12);

const STATES: [&str; 7] =
    ["waiting", "provisioning", "restarting", "serving", "unconfirmed", "retrying", "absent"];
/// How long an ordinary restart and its confirmation may take.
const ROUND_TRIP: Duration = Duration::from_secs(10);
/// Time between two visits to the instances.
const ASK_EVERY: Duration = Duration::from_secs(3);

/// The conditions of monitoring/alerts.yaml that one scrape shows: a metric, a label, and whether it fires above zero or at zero.
const ALERTS: [(&str, &str, bool); 8] = [
    ("quartermaster_link_connected", "", false),
    ("quartermaster_provisioning_paused", "staging", true),
    ("quartermaster_provisioning_paused", "operator", true),
    ("quartermaster_provisioning_blocked", "", true),
    ("quartermaster_renewal_held", "", true),
    ("quartermaster_credentials_overdue", "", true),
    ("quartermaster_credentials_unknown", "", true),
    ("quartermaster_hosts_stranded", "", true),
];

/// What one instance says.
struct Account {
    status: Value,
    hosts: BTreeMap<String, Value>,
    series: Vec<(String, f64)>,
}

impl Account {
    fn of(process: &Process) -> Option<Self> {
        let page = |path| process.get(path).filter(|(code, _)| *code == 200).map(|(_, body)| body);
        let json = |path| Some(serde_json::from_str::<Value>(&page(path)?).unwrap());
        let (status, list) = (json("/api/v1/status")?, json("/api/v1/hosts?most=1000")?);
        let mut hosts = BTreeMap::new();
        for host in list["hosts"].as_array().unwrap() {
            let twice = hosts.insert(host["identity"].as_str().unwrap().to_owned(), host.clone());
            assert_eq!(twice, None, "a server is listed twice");
        }
        let sample = |line: &str| {
            line.rsplit_once(' ').and_then(|(name, value)| Some((name.to_owned(), value.parse().ok()?)))
        };
        Some(Self { status, hosts, series: page("/metrics")?.lines().filter_map(sample).collect() })
    }

    fn metric(&self, name: &str, label: &str) -> f64 {
        let is_it = |series: &str| series.split('{').next() == Some(name) && series.contains(label);
        self.series.iter().find(|(series, _)| is_it(series)).unwrap_or_else(|| panic!("{name} is missing")).1
    }

    /// Its warnings, the reasons why it is not ready, and why it has paused.
    fn reasons(&self) -> String {
        let lists =
            [&self.status["warnings"], &self.status["ready"]["reasons"]].map(|list| list.as_array().unwrap());
        let all = lists.into_iter().flatten().chain([&self.status["run_state"]["paused"]["why"]]);
        all.filter_map(Value::as_str)
            .filter(|text| !text.contains("everybody"))
            .collect::<Vec<_>>()
            .join("; ")
    }

    fn has_alert(&self) -> bool {
        ALERTS.iter().any(|(name, label, is_above)| (self.metric(name, label) > 0.0) == *is_above)
    }

    /// A server of which only its answers are known is listed under the name that the helper gave it.
    fn host(&self, name: &str) -> Option<&Value> {
        self.hosts.get(name).or_else(|| self.hosts.get(&format!("ams-{name}")))
    }

    /// What it says about a machine, if that is wrong.
    fn lie_about(&self, name: &str, machine: &Machine, has_clone: bool) -> Option<String> {
        let host = self.host(name).unwrap_or(&Value::Null);
        let (state, expires) =
            (host["state"].as_str().unwrap_or("unknown"), host["credential"]["expires"].as_i64());
        let is_right = match machine.record.phase {
            ServerPhase::Provisioned => {
                let admits_unknown = expires.is_none() && self.reasons().contains("expiry unknown");
                (state == "serving" || has_clone) && (expires == machine.record.expires || admits_unknown)
            }
            ServerPhase::Restarting => true,
            ServerPhase::Provisioning => !["serving", "absent"].contains(&state),
            _ => !["serving", "restarting"].contains(&state),
        };
        let truth = (machine.record.phase, machine.record.expires);
        (!is_right).then(|| {
            format!("it is {truth:?}, but {state} with {expires:?}: {} {}", host["note"], host["failure"])
        })
    }

    /// Where `status`, `hosts` and the metrics contradict each other.
    fn contradiction(&self) -> Option<String> {
        STATES.into_iter().find_map(|state| {
            let listed = self.hosts.values().filter(|host| host["state"] == state).count();
            let (counted, measured) =
                (&self.status["fleet"][state], self.metric("quartermaster_hosts", &format!("\"{state}\"")));
            // In a cluster, the metrics of an instance only have what it knows by itself.
            let own = self.status["fleet"].get("own").map_or(counted, |own| &own[state]);
            (*counted != listed || own.as_f64() != Some(measured)).then(|| {
                format!("{state}: {listed} listed, {counted} in the status, {measured} in the metrics")
            })
        })
    }

    /// Servers that are listed twice, or wrongly as stranded or not stranded.
    fn misjudged(&self, world: &World) -> Vec<String> {
        let mut found = Vec::new();
        let is_twice = |name: &&String| {
            self.hosts.contains_key(*name) && self.hosts.contains_key(&format!("ams-{name}"))
        };
        found.extend(
            world
                .machines
                .all
                .keys()
                .filter(is_twice)
                .map(|name| format!("{name} is listed under two names")),
        );
        let is_stranded =
            |name: &str| self.host(name).is_some_and(|host| host["credential"]["stranded"] == true);
        let scaled_in = world
            .machines
            .all
            .iter()
            .filter(|(name, machine)| machine.retired == Some(true) && is_stranded(name));
        // Those that were being called back at that moment are stranded.
        if let Some((name, _)) = scaled_in.into_iter().nth(CANARY) {
            found.push(format!("servers that were scaled in are stranded, such as {name}"));
        }
        let is_hidden = |(name, machine): &(&String, &Machine)| {
            machine.is_broken && machine.record.restarts > 0 && !is_stranded(name)
        };
        let hidden = world.machines.all.iter().filter(is_hidden).filter(|_| !world.has_lost_state);
        found.extend(hidden.map(|(name, _)| format!("{name} is broken, but not stranded")));
        found
    }
}

/// A time in which the helper names a dead broker.
struct BadSpell {
    kind: Kind,
    /// Servers whose call was under way at its start, or that were harmed before.
    exempt: BTreeSet<String>,
}

#[derive(Default)]
pub struct Judge {
    accounts: BTreeMap<String, Account>,
    asked: Option<Instant>,
    /// The instances whose figures have agreed since the last event. They are read one after the other, while renewal goes on.
    consistent: BTreeSet<String>,
    /// What is wrong, by instance and machine, and since when.
    wrong: BTreeMap<String, (Instant, String)>,
    /// The last time at which an instance or a broker was in trouble.
    troubled: Option<Instant>,
    bad_spell: Option<BadSpell>,
    /// When a machine was last configured or called back, and how often that has happened.
    progress: Option<(Instant, u32)>,
    advised: Option<Instant>,
}

impl Judge {
    pub fn compare(&mut self, world: &mut World, under_way: &[Event]) {
        if under_way.iter().any(|event| matches!(event.subject, Subject::Instance | Subject::Broker)) {
            self.troubled = Some(Instant::now());
        }
        world.machines.observe();
        self.no_harm(world, under_way);
        if self.asked.is_none_or(|at| at.elapsed() > ASK_EVERY) {
            let accounts = world.running().filter_map(|(_, member)| {
                Some((member.identity.clone(), Account::of(member.process.as_ref()?)?))
            });
            self.accounts = accounts.collect();
            self.asked = Some(Instant::now());
            world.machines.observe();
            self.no_lie(world, under_way);
        }
    }

    fn is_troubled(&self) -> bool {
        self.troubled.is_some_and(|at| at.elapsed() < AFTERMATH)
    }

    fn no_harm(&mut self, world: &mut World, under_way: &[Event]) {
        for (name, machine) in world.machines.healthy().filter(|(_, machine)| machine.serves()) {
            assert!(machine.age() < 100, "harm: {name} has expired. {}", self.summary());
        }
        let provisioned =
            world.machines.clones.iter().filter(|(_, clone)| clone.configures > 0 && is_running(clone.phase));
        for name in provisioned.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            // An original that can't be heard can't be told from one that is gone.
            assert!(self.is_troubled(), "harm: the clone of {name} was provisioned");
            world.tell(&format!("the clone of {name} was provisioned, and is switched off"));
            world.machines.give_up_name(&name);
        }
        // Cycles that had their slot go on, and so does an instance that has not heard of the pause yet.
        if let Some(since) = world.paused.filter(|_| !self.is_troubled()) {
            for (name, machine) in &world.machines.all {
                let first = machine.record.configured.first().map(|configured| configured.sent_ms);
                assert!(
                    first < Some(since + 5000),
                    "harm: {name} was provisioned during a pause, {} ms ago",
                    now_ms() - first.unwrap()
                );
            }
        }
        let bad = under_way.iter().find(|event| event.is_harmful());
        let machines = &world.machines;
        let Some(bad) = bad else {
            self.bad_spell = None;
            return machines.repair();
        };
        let spell = self.bad_spell.get_or_insert_with(|| {
            let out = machines.all.iter().filter(|(_, machine)| machine.has_served && !machine.serves());
            BadSpell { kind: bad.kind, exempt: out.map(|(name, _)| name.clone()).collect() }
        });
        let harmed = machines
            .all
            .iter()
            .filter(|(name, machine)| machine.is_harmed() && !spell.exempt.contains(*name));
        let (renewed, new): (Vec<_>, Vec<_>) =
            harmed.map(|(name, _)| name).partition(|name| machines.all[*name].has_served);
        assert!(renewed.len() <= CANARY, "harm: renewal has taken down {renewed:?}");
        // If only the data is bad, the limit of the revision applies.
        assert!(
            new.len() <= CANARY || spell.kind == Kind::BadData,
            "harm: the bad helper has reached {new:?}"
        );
    }

    fn no_lie(&mut self, world: &World, under_way: &[Event]) {
        let mut wrong = BTreeMap::new();
        for (instance, account) in &self.accounts {
            for (name, machine) in
                world.machines.all.iter().filter(|(name, _)| !world.machines.ambiguous.contains(*name))
            {
                let is_praised = account.host(name).is_some_and(|host| host["state"] == "serving");
                assert!(
                    !is_praised
                        || (machine.record.configures > 0
                            && (!machine.is_broken || machine.record.power_cuts > 0)),
                    "lie: {instance} says that {name} serves"
                );
                if let Some(lie) = account.lie_about(name, machine, world.machines.has_waiting_clone(name)) {
                    let key = format!("{instance} about {name}");
                    let since = self
                        .wrong
                        .get(&key)
                        .filter(|_| !self.is_troubled())
                        .map_or_else(Instant::now, |(since, _)| *since);
                    let limit = if machine.serves() { SHORTLY } else { AWHILE };
                    assert!(
                        since.max(machine.since).elapsed() < limit,
                        "lie: {key}: {lie}. {}",
                        self.summary()
                    );
                    wrong.extend(
                        (machine.since.elapsed() > ROUND_TRIP || !machine.serves())
                            .then_some((key, (since, lie))),
                    );
                }
            }
        }
        self.wrong = wrong;
        let steps = world
            .machines
            .all
            .values()
            .map(|machine| machine.record.configures + machine.record.resets)
            .sum();
        let is_known = |name: &str| {
            self.accounts
                .values()
                .any(|account| account.host(name).is_some_and(|host| host["state"] != "deferred"))
        };
        let waiting = world.machines.healthy().find(|(name, machine)| !is_done(machine) && is_known(name));
        let is_explained =
            self.accounts.values().any(|account| !account.reasons().is_empty() && account.has_alert());
        let is_calm = under_way.is_empty() && !self.is_troubled();
        let consistent = self.accounts.iter().filter(|(_, account)| account.contradiction().is_none());
        self.consistent.extend(consistent.map(|(instance, _)| instance.clone()));
        self.consistent.retain(|_| is_calm);
        let (since, known) = self.progress.get_or_insert((Instant::now(), steps));
        if waiting.is_none() || is_explained || !is_calm || *known != steps {
            (*since, *known) = (Instant::now(), steps);
        }
        assert!(
            since.elapsed() < SHORTLY,
            "lie: {waiting:?} waits, and no instance says why. {}",
            self.summary()
        );
    }

    /// What keeps the fleet from being in order.
    pub fn unfinished(&self, world: &World) -> Vec<String> {
        let late = world.machines.healthy().filter(|(_, machine)| !is_done(machine));
        let mut open: Vec<_> = late
            .map(|(name, machine)| {
                format!("{name} is {:?} at {} % of its life", machine.record.phase, machine.age())
            })
            .collect();
        let is_back_soon =
            |machine: &Machine| machine.record.phase == ServerPhase::Off || machine.is_harmed();
        open.extend(
            world
                .machines
                .all
                .iter()
                .filter(|(_, machine)| is_back_soon(machine))
                .map(|(name, _)| format!("{name} is off")),
        );
        open.extend(self.wrong.iter().map(|(key, (_, lie))| format!("{key}: {lie}")));
        for member in &world.members {
            let Some(account) = self.accounts.get(&member.identity) else {
                open.push(format!("{} does not answer", member.identity));
                continue;
            };
            let mut found = account.misjudged(world);
            found.extend(account.contradiction().filter(|_| !self.consistent.contains(&member.identity)));
            let is_well = account.status["ready"]["ready"] == true
                && account.metric("quartermaster_journal_durable", "") > 0.0;
            if !is_well
                || account.metric("quartermaster_provisioning_paused", "operator") > 0.0
                || account.reasons().contains("unknown")
            {
                found.push(account.reasons());
            }
            open.extend(found.into_iter().map(|what| format!("{}: {what}", member.identity)));
        }
        open.extend((world.machines.renewals() < 20).then(|| "hardly any server was renewed".to_owned()));
        open.truncate(20);
        open
    }

    pub fn summary(&self) -> String {
        let of = |(instance, account): (&String, &Account)| {
            let counts = STATES.map(|state| format!("{} {state}", account.status["fleet"][state])).join(", ");
            format!(
                "\n{instance} says: {counts}; limit {}; {}",
                account.status["rollout"]["limit"],
                account.reasons()
            )
        };
        self.accounts.iter().map(of).collect()
    }

    /// Runs the commands that `status` asks for, in the only cases in which it may need them.
    pub async fn follow_advice(&mut self, world: &World, calm_for: Duration) {
        if calm_for < AFTERMATH || self.advised.is_some_and(|at| at.elapsed() < AFTERMATH) {
            return;
        }
        let advises = |command| self.accounts.values().any(|account| account.reasons().contains(command));
        let is_lost = |machine: &&Machine| {
            machine.was_harmed || (machine.record.configures > 0 && !is_running(machine.record.phase))
        };
        if advises("quartermaster resume") && world.machines.all.values().filter(is_lost).count() > 1 {
            world.tell(&self.summary());
            world.order(&["resume"]).await;
        } else if advises("--expiry-unknown") && world.has_lost_state {
            world.order(&["reprovision", "--expiry-unknown"]).await;
        } else {
            return;
        }
        self.advised = Some(Instant::now());
    }
}

/// Whether a healthy machine needs nothing. One that was called back a moment ago is part of ordinary life.
fn is_done(machine: &Machine) -> bool {
    let is_in_renewal = machine.has_served && machine.since.elapsed() < ROUND_TRIP;
    if machine.serves() { machine.age() <= OVERDUE_AT + 5 } else { is_in_renewal }
}
