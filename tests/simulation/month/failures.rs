//! The month's own record of failed renewals, for the checks of the failure limit and of emergency renewal.
//!
//! It follows what the emulated servers have seen and which commands the operator has given. It cannot know the
//! moment at which an instance notices a failure, so it keeps two bounds: the servers that *must* count against
//! `renewal.max_failures`, and those that *may*. The first bound never depends on what an instance reports.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use quartermaster_common::clock::unix_ms;
use quartermaster_emulator::emulate::{ReceivedReprovision, ServerPhase};

use super::account::{AUTO_PAUSED, Accounts};
use super::deck::{Kind, Subject};
use super::hazards::{EMERGENCY_RENEWAL, replaced_machine};
use super::history::{IN_FLIGHT_MS, Spell};
use super::machines::{Group, Machine};
use super::operator::Operator;
use super::rules::USE_REGO;
use super::tally::{Check, Tally};
use super::timing::{millis, timing};
use super::world::{SKEW_SECONDS, World};
use crate::stage::{BROKER_SETTING, identity};

/// The time in which a running server is confirmed, and answers its authorization check.
const CHECK_MS: i64 = 30_000;

/// What keeps a server from working with a configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Defects {
    dead_broker: Option<String>,
    has_closed_rego: bool,
}

fn is_dead(broker: &str) -> bool {
    broker.contains(".invalid:")
}

impl Defects {
    fn of(settings: &BTreeMap<String, String>) -> Self {
        Self {
            dead_broker: settings.get(BROKER_SETTING).filter(|broker| is_dead(broker)).cloned(),
            has_closed_rego: settings.contains_key(USE_REGO.0),
        }
    }

    /// Those of the configuration that this server would get now.
    fn ahead_of(name: &str, world: &World) -> Self {
        let rules = &world.files.rules;
        let dead_broker = Some(rules.broker_for(name)).filter(|broker| is_dead(broker));
        Self { dead_broker: dead_broker.map(str::to_owned), has_closed_rego: rules.has_closed_rego }
    }
}

/// How a new configuration differs from the one with which a server was working.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Change {
    settings: BTreeSet<String>,
    defects: Defects,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// It must count, because it is in progress or has failed.
    Open,
    /// It must count as failed since this time.
    Failed(i64),
    /// It may count. For example, a `resume` may have cleared it, or it works but is not confirmed yet.
    Uncertain,
}

/// A server from its reprovision request until it is known to work again.
#[derive(Debug)]
struct Renewal {
    request: ReceivedReprovision,
    old_settings: BTreeMap<String, String>,
    /// What it has received last, and when.
    received: Option<(Change, i64)>,
    standing: Standing,
}

pub struct FailureJudge {
    max_failures: usize,
    renewals: BTreeMap<String, Renewal>,
    /// For each server, the latest reprovision request that it has accepted. These times are Unix milliseconds.
    last_requests: BTreeMap<String, i64>,
    /// The settings and the number of resets of each server at the last tick.
    seen: BTreeMap<String, (u32, BTreeMap<String, String>)>,
    /// When an instance was last unable to watch the servers.
    last_outage: i64,
    last_pause: i64,
    /// The operator's latest `resume`, and the number of losses of records, that were taken into account.
    last_resume: i64,
    gaps: usize,
}

impl Renewal {
    fn is_emergency(&self) -> bool {
        let period = timing().life * EMERGENCY_RENEWAL / 100 + SKEW_SECONDS;
        self.request.expires.is_some_and(|expires| expires - self.request.at_ms / 1000 <= period)
    }

    const fn has_failed(&self) -> bool {
        matches!(self.standing, Standing::Failed(_))
    }

    /// Whether no instance can have found it failed yet.
    fn is_in_progress(&self, machine: &Machine) -> bool {
        machine.is_harmed() && unix_ms() - self.request.at_ms < millis(timing().confirm_within)
    }

    /// Notes a new configuration, and returns true if there was one.
    fn note_configuration(&mut self, machine: &Machine) -> bool {
        let known_ms = self.received.as_ref().map_or(self.request.at_ms, |(_, at_ms)| *at_ms);
        let Some(last) = machine.record.configured.last().filter(|last| last.at_ms > known_ms) else {
            return false;
        };

        let (old, new) = (&self.old_settings, &machine.settings);
        let settings = old.keys().chain(new.keys()).filter(|key| old.get(*key) != new.get(*key));
        self.received =
            Some((Change { settings: settings.cloned().collect(), defects: Defects::of(new) }, last.at_ms));
        true
    }
}

impl FailureJudge {
    pub const fn new(max_failures: usize) -> Self {
        Self {
            max_failures,
            renewals: BTreeMap::new(),
            last_requests: BTreeMap::new(),
            seen: BTreeMap::new(),
            last_outage: 0,
            last_pause: 0,
            last_resume: 0,
            gaps: 0,
        }
    }

    /// Follows the servers, and judges each reprovision request and each configuration since the last tick.
    pub fn judge_requests(&mut self, world: &World, operator: &Operator, tally: &mut Tally) {
        let has_outage = world.has_outage() || world.network_outage().is_some();
        if has_outage || !operator.is_steady || world.disturbed.elapsed() <= timing().tick {
            self.last_outage = unix_ms();
        }
        if !operator.has_resumed() {
            self.last_pause = unix_ms();
        }

        let begun = self.new_renewals(world);
        for (name, _) in &begun {
            self.renewals.remove(name);
        }
        self.follow_servers(world, operator, tally);
        self.follow_resumes_and_losses(world, operator);

        for (name, renewal) in begun {
            self.judge_limit(&name, &renewal, world, tally);
            self.renewals.insert(name, renewal);
        }
    }

    /// The renewals that have begun since the last tick, oldest first.
    fn new_renewals(&mut self, world: &World) -> Vec<(String, Renewal)> {
        let mut begun = Vec::new();
        for (name, machine) in &world.machines.all {
            let (resets, settings) = self.seen.entry(name.clone()).or_default();
            if std::mem::replace(resets, machine.record.resets) != machine.record.resets
                && let Some(request) =
                    world.machines.reprovisions(name).into_iter().rfind(|call| call.was_accepted)
                && self.last_requests.insert(name.clone(), request.at_ms) != Some(request.at_ms)
            {
                let old_settings = settings.clone();
                let renewal = Renewal { request, old_settings, received: None, standing: Standing::Open };
                begun.push((name.clone(), renewal));
            }
            if *settings != machine.settings {
                settings.clone_from(&machine.settings);
            }
        }

        begun.sort_by_key(|(_, renewal)| renewal.request.at_ms);
        begun
    }

    fn follow_servers(&mut self, world: &World, operator: &Operator, tally: &mut Tally) {
        for name in self.renewals.keys().cloned().collect::<Vec<_>>() {
            let machine = &world.machines.all[&name];
            let mut renewal = self.renewals.remove(&name).unwrap();
            if renewal.note_configuration(machine) && renewal.is_emergency() {
                self.judge_emergency(&name, &renewal, world, tally);
            }

            let waits_for_network = world.is_in_unreachable_network(&name)
                || (machine.network().is_none() && world.has_unreachable_destination(&name));
            let is_suspended = waits_for_network && !renewal.has_failed();
            renewal.standing = match self.standing(&renewal, machine) {
                _ if operator.written_off.contains(&name) => Standing::Uncertain,
                // No instance can see a failure during the outage.
                Standing::Failed(_) if is_suspended => renewal.standing,
                standing => standing,
            };

            let works = machine.serves() && !machine.refuses_requests();
            let is_back = works && machine.is_confirmed;
            if !is_back && !operator.forgotten.contains(&name) {
                self.renewals.insert(name, renewal);
            }
        }
    }

    fn standing(&self, renewal: &Renewal, machine: &Machine) -> Standing {
        let now = unix_ms();
        let since = now - millis(machine.since.elapsed());
        let is_open = renewal.standing == Standing::Open;

        match machine.record.phase {
            _ if machine.is_ambiguous => Standing::Uncertain,
            // Its old process still answers at the deadline, so it is in service, and the request had no effect so far.
            ServerPhase::Restarting
                if renewal.received.is_none()
                    && now - renewal.request.at_ms > millis(timing().confirm_within) =>
            {
                Standing::Uncertain
            }
            // The operator may have been told.
            ServerPhase::Stopping | ServerPhase::Stopped => Standing::Uncertain,
            // It may have been sent to wait, or a known bad change may have been withheld from it.
            ServerPhase::Provisioning if is_open && renewal.is_emergency() && now - since > CHECK_MS => {
                Standing::Uncertain
            }
            ServerPhase::Provisioned if !machine.refuses_requests() => Standing::Uncertain,
            // A check that can't be sent, or whose answer is lost, counts as success.
            ServerPhase::Provisioned
                if is_open && self.last_outage.max(self.last_pause) > renewal.request.at_ms =>
            {
                Standing::Uncertain
            }
            ServerPhase::Provisioned if is_open && now - since > CHECK_MS => Standing::Failed(now),
            ServerPhase::Vanished if is_open => {
                // An instance watches a server that another has configured for twice `confirm_within`.
                let is_given_up =
                    now - since.max(self.last_outage) > 2 * millis(timing().confirm_within) + CHECK_MS;
                if is_given_up { Standing::Failed(now) } else { Standing::Open }
            }
            _ => renewal.standing,
        }
    }

    fn follow_resumes_and_losses(&mut self, world: &World, operator: &Operator) {
        let has_resumed =
            std::mem::replace(&mut self.last_resume, operator.last_resume()) != self.last_resume;
        let has_lost_records = std::mem::replace(&mut self.gaps, world.memory.gaps.len()) != self.gaps;

        for (name, renewal) in &mut self.renewals {
            if has_lost_records || (has_resumed && !renewal.is_in_progress(&world.machines.all[name])) {
                renewal.standing = Standing::Uncertain;
            }
        }
    }

    /// Outside emergency renewal, no server is reprovisioned while failures and servers in progress reach the limit.
    /// The month's operator uses neither `--force` nor `--max-failures`.
    fn judge_limit(&self, name: &str, renewal: &Renewal, world: &World, tally: &mut Tally) {
        if renewal.is_emergency() || world.history.may_have_delayed(renewal.request.at_ms) {
            return;
        }

        // An emergency renewal may have sent a server to wait in provisioning mode, which is no failure.
        let may_wait = |name: &str, other: &Renewal| {
            other.is_emergency() && world.machines.all[name].record.phase == ServerPhase::Provisioning
        };
        let counts = |name: &str, other: &Renewal| match other.standing {
            Standing::Failed(_) => true,
            Standing::Open => !may_wait(name, other),
            Standing::Uncertain => false,
        };
        let counted: Vec<_> = self.renewals.iter().filter(|(name, other)| counts(name, other)).collect();

        tally.demand(Check::FailureLimit, name, counted.len() < self.max_failures, || {
            let counted: Vec<_> = counted.iter().map(|(name, other)| (name, other.standing)).collect();
            format!("{} reprovisioned it, although these reach the limit: {counted:?}", renewal.request.by)
        });
    }

    /// An emergency renewal does not send a defective change with which another server has failed.
    fn judge_emergency(&self, name: &str, renewal: &Renewal, world: &World, tally: &mut Tally) {
        let Some((change, at_ms)) = &renewal.received else { return };
        // The servers of other groups may get other policies too.
        let is_web = |name: &str| world.machines.all[name].group == Group::Web;
        let is_warning = |other: &Renewal| {
            matches!(other.standing, Standing::Failed(since) if since < *at_ms)
                && other.received.as_ref().is_some_and(|(received, _)| received == change)
        };

        let is_defective = change.defects != Defects::default();
        let warning = self.renewals.iter().find(|(other, renewal)| is_web(other) && is_warning(renewal));
        let wrong = warning
            .filter(|_| is_defective && is_web(name))
            .map(|(other, _)| format!("it was sent {change:?}, with which {other} has failed"));
        tally.judge(Check::KnownBad, name, wrong);
    }

    /// A reprovisioned server that could be configured is left in provisioning mode only if its change is known bad.
    pub fn judge_waiting(&self, world: &World, operator: &Operator, accounts: &Accounts, tally: &mut Tally) {
        let keeps_waiting = |spell: &Spell| {
            let is_edit = matches!(spell.kind, Kind::UnrelatedEdit | Kind::HelperStamps | Kind::Unattended);
            !is_edit && !spell.kind.is_harmful() && spell.kind.subject() != Subject::Machines
        };
        let can_configure =
            operator.is_steady && operator.has_resumed() && !world.history.present().any(keeps_waiting);

        // Without a record of the request, the server counts as new, so the canary rollout's pause applies to it.
        let is_paused = accounts.values().any(|account| account.fires(AUTO_PAUSED));
        let is_paused_as_new = |renewal: &Renewal| {
            let is_lost =
                |gap: &Range<i64>| (gap.start..gap.end + IN_FLIGHT_MS).contains(&renewal.request.at_ms);
            is_paused && world.memory.gaps.iter().any(is_lost)
        };

        for (name, machine) in &world.machines.all {
            let is_replaced = operator.real_key.is_some() && *name == replaced_machine();
            let is_contested = is_replaced || world.machines.waiting_clone() == Some(name);
            let waits = machine.record.phase == ServerPhase::Provisioning && can_configure && !is_contested;
            let Some(renewal) = self.renewals.get(name).filter(|renewal| waits && !is_paused_as_new(renewal))
            else {
                tally.dismiss(Check::LeftWaiting, name);
                continue;
            };

            let defects = Defects::ahead_of(name, world);
            let may_be_known_bad = self.renewals.values().any(|other| {
                let received = other.received.as_ref();
                received.is_some_and(|(change, _)| change.defects == defects && !change.settings.is_empty())
            });
            tally.demand(Check::LeftWaiting, name, renewal.is_emergency() && may_be_known_bad, || {
                format!("it waits in provisioning mode for a configuration with {defects:?}")
            });
        }
    }

    /// The instances report a stop if enough servers have failed, and only then.
    pub fn judge_stop(&self, world: &World, operator: &Operator, accounts: &Accounts, tally: &mut Tally) {
        let failed = self.renewals.values().filter(|renewal| renewal.has_failed()).count();
        let must_stop = failed >= self.max_failures;
        // A restored record may be that of an earlier failure.
        let may_stop = self.renewals.len() >= self.max_failures || world.history.has_had(&[Kind::Restore]);

        for instance in 0..world.layout.instances() {
            let subject = identity(instance);
            let is_known = operator.is_steady && (must_stop || (!may_stop && operator.has_resumed()));
            let Some(account) = accounts.get(&instance).filter(|_| is_known) else {
                tally.dismiss(Check::Stop, &subject);
                continue;
            };

            let shown = account.shows_stop();
            tally.demand(
                Check::Stop,
                &subject,
                shown == [must_stop; 3] && (!must_stop || account.is_bad()),
                || {
                    format!(
                        "{failed} of {:?} have failed, but it shows {shown:?}: {}",
                        self.renewals.keys(),
                        account.health_summary
                    )
                },
            );
        }
    }

    /// Whether lost servers take up the room of others. Slow start waits for the result of each, and afterwards
    /// it counts against the limit, so that renewal may go on with a single server at a time.
    pub fn is_renewal_slowed(&self, world: &World) -> bool {
        let round_trip_ms = millis(timing().round_trip);
        let is_advancing = self.last_requests.values().any(|at_ms| unix_ms() - at_ms < round_trip_ms);

        self.renewals.iter().any(|(name, renewal)| {
            let machine = &world.machines.all[name];
            let watched_ms = millis(machine.since.elapsed()).min(unix_ms() - self.last_outage);
            let is_awaited =
                !renewal.has_failed() && watched_ms < millis(timing().confirm_within) + round_trip_ms;
            machine.record.phase == ServerPhase::Vanished && (is_awaited || is_advancing)
        })
    }

    /// Whether the servers that will never come back may reach the limit by themselves.
    pub fn needs_operator(&self, world: &World) -> bool {
        self.renewals.keys().filter(|name| world.machines.all[*name].is_dead()).count() >= self.max_failures
    }

    /// A `resume` has succeeded, so the certain failures are certainly cleared.
    pub fn note_resume(&mut self) {
        self.renewals.retain(|_, renewal| !renewal.has_failed());
    }
}
