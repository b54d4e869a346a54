//! What operators see of the rehearsals: for one server, in groups, and as counts for the whole fleet.
//!
//! A *rehearsal* predicts what a server would get if it were *called back* into provisioning mode now, as it
//! is to renew its credentials. This file adds what only the server's stored *record* shows: a refused call,
//! or that its provisioning.jwt, without which it can't return, expires too soon.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quartermaster_proto::choria::Identity;
use tokio::time::Instant;

use super::Outlook;
use crate::model::{FleetOutlook, Rehearsal, RehearsalGroup, RehearsalReason, RehearsalResult};
use crate::rollout::records::RolloutState;
use crate::rollout::records::record::{RecordPhase, ServerRecord};
use crate::rollout::renewal::schedule::{DAY, RenewalObstacle};

/// Number of servers that a summary names for each reason.
const NAMED: usize = 5;
/// How long a summary is reused while no record and no result changes.
const SUMMARY_KEPT: Duration = Duration::from_secs(1);
/// A renewal that is due within this time is judged as of then, in seconds.
const FORESIGHT: i64 = 30 * DAY;

/// The last summary, which is reused because making one visits every record.
pub(super) struct CachedOutlook {
    /// The records' count of changes when it was made.
    generation: u64,
    made_at: Instant,
    summary: FleetOutlook,
}

impl RolloutState {
    /// The server's latest rehearsal, with what only its record shows. `None` if it has had none.
    pub fn outlook_of(&self, host: &Identity, record: &ServerRecord, now: i64) -> Option<Cow<'_, Rehearsal>> {
        let found = self.records.rehearsals.get(host)?;
        if found.would_fail() {
            return Some(Cow::Borrowed(found));
        }

        let schedule = &self.records.schedule;
        // The `true` stands for a call that an operator has requested. It makes no difference to this
        // obstacle.
        let has_expired_jwt = |at| {
            schedule.obstacle(&record.credential, true, at) == Some(RenewalObstacle::ProvisioningExpired)
        };
        let renews = || schedule.renews(host, &record.credential);
        let jwt_ends_first =
            has_expired_jwt(now + FORESIGHT) && renews().is_some_and(|at| has_expired_jwt(at.max(now)));

        let finding = match &record.refusal {
            Some(refusal) => (RehearsalReason::CallRefused, refusal.clone()),
            None if jwt_ends_first => (
                RehearsalReason::ProvisioningJwt,
                "its provisioning.jwt expires before its renewal".to_owned(),
            ),
            None => return Some(Cow::Borrowed(found)),
        };
        Some(Cow::Owned(Rehearsal::new(Some(finding), found.changes.clone())))
    }

    /// Why a renewal that is due soon would give the server no more time: a new token would not last longer,
    /// its certificate already ends with the CA, or its last renewal did not extend it.
    fn blocks_renewal(&self, host: &Identity, record: &ServerRecord, now: i64) -> Option<RenewalObstacle> {
        use RenewalObstacle::{CaEndsFirst, NotExtended, SignerEndsFirst};
        let schedule = &self.records.schedule;

        // An obstacle that is gone by the server's last moment only delays its renewal.
        let last_moment = record.credential.expires?.max(now);
        let obstacle = schedule.obstacle(&record.credential, false, last_moment)?;
        let is_due_soon = schedule.renews(host, &record.credential)? <= now + FORESIGHT;
        (is_due_soon && matches!(obstacle, SignerEndsFirst | CaEndsFirst | NotExtended)).then_some(obstacle)
    }
}

impl Outlook {
    /// The servers that have what we last sent them, as far as we know. They may be switched off.
    pub fn servers(&self) -> BTreeSet<Identity> {
        let state = self.records.lock();
        let configured = state.records.all().iter().filter(|(_, record)| record.is_configured());
        configured.map(|(host, _)| host.clone()).collect()
    }

    /// Those of [`Self::servers`] that would get something else now.
    pub fn outdated(&self) -> BTreeSet<Identity> {
        let mut hosts = self.servers();
        let state = self.records.lock();
        hosts.retain(|host| state.records.rehearsals.get(host).is_some_and(Rehearsal::is_outdated));
        hosts
    }

    /// The serving servers that may be out of date, because their rehearsal fails before it shows what they
    /// would get.
    pub fn uncompared(&self) -> BTreeSet<Identity> {
        use RehearsalReason::{NotAdmitted, RulesFail, WouldDefer};
        let has_no_reply =
            |found: &Rehearsal| matches!(found.reason, Some(NotAdmitted | RulesFail | WouldDefer));

        let records = &self.records.lock().records;
        let failing = records.rehearsals.found.iter().filter(|(_, found)| has_no_reply(found));
        let hosts = failing.map(|(host, _)| host);
        hosts.filter(|host| records.phase(host) == Some(RecordPhase::Serving)).cloned().collect()
    }

    /// The latest rehearsal of one of [`Self::servers`].
    pub fn of(&self, host: &Identity) -> Option<Rehearsal> {
        let state = self.records.lock();
        let record = state.records.get(host).filter(|record| record.is_configured())?;
        let found = state.outlook_of(host, record, self.records.now());
        Some(found.map_or_else(Rehearsal::not_yet, Cow::into_owned))
    }

    /// The latest rehearsals of these servers, with at most `named` names in each group.
    pub fn groups<'a>(
        &self,
        hosts: impl IntoIterator<Item = &'a Identity>,
        named: usize,
    ) -> Vec<RehearsalGroup> {
        let found: Vec<_> = hosts.into_iter().filter_map(|host| Some((host, self.of(host)?))).collect();
        RehearsalGroup::collect(found.iter().map(|(host, found)| (host.as_str(), found)), named)
    }

    /// The counts for the whole fleet.
    pub fn summary(&self) -> FleetOutlook {
        let state = &mut *self.records.lock();
        let generation = state.records.generation;
        if let Some(cached) = &state.records.rehearsals.summary
            && cached.generation == generation
            && cached.made_at.elapsed() < SUMMARY_KEPT
        {
            // The census, which asks all running servers to answer, is not part of the records' count of
            // changes.
            return FleetOutlook { has_census: state.census.was_taken, ..cached.summary.clone() };
        }

        let summary = self.summarize(state);
        state.records.rehearsals.summary =
            Some(CachedOutlook { generation, made_at: Instant::now(), summary: summary.clone() });
        summary
    }

    fn summarize(&self, state: &RolloutState) -> FleetOutlook {
        let now = self.records.now();
        let mut reasons = BTreeMap::new();
        let mut summary = FleetOutlook {
            sees_servers: self.records.sees_servers(),
            has_census: state.census.was_taken,
            renews: self.settings.renewal.enabled,
            ..FleetOutlook::default()
        };

        for (host, record) in state.records.all() {
            self.count_record(&mut summary, state, host, record, now);
            if !record.is_configured() {
                continue;
            }

            if state.records.rehearsals.stale.contains(host) {
                summary.unrehearsed += 1;
            }
            let Some(found) = state.outlook_of(host, record, now) else { continue };
            if found.is_outdated() {
                summary.outdated += 1;
            }

            // An absent machine has been silent for long. It is often gone from the site's inventory too, so
            // a failure of its rehearsal would be a false alarm.
            if record.phase() == RecordPhase::Absent {
                continue;
            }
            match found.result {
                RehearsalResult::Same => summary.same += 1,
                RehearsalResult::WouldFail => summary.would_fail += 1,
                RehearsalResult::Unknown => summary.unknown += 1,
                // `outdated` has counted it above.
                RehearsalResult::Differs => {}
            }
            count_reason(&mut reasons, host, &found);
        }

        FleetOutlook { reasons: reasons.into_values().collect(), ..summary }
    }

    /// Adds what is known of a server without a rehearsal. It is *retired* if we have shut it down, *locked
    /// out* if its certificate expired while it was away, and *unbound* if its name is tied to no host key.
    fn count_record(
        &self,
        summary: &mut FleetOutlook,
        state: &RolloutState,
        host: &Identity,
        record: &ServerRecord,
        now: i64,
    ) {
        if record.is_retired() {
            summary.retired += 1;
        }
        if self.records.is_locked_out(record, now) {
            summary.locked_out += 1;
        }
        if record.phase() != RecordPhase::Serving {
            return;
        }

        if state.census.silent.contains(host) {
            summary.silent += 1;
        }
        if self.records.admissions().is_some() && !self.records.is_bound(host) {
            summary.unbound += 1;
        }
        if let Some(obstacle) = state.blocks_renewal(host, record, now) {
            summary.blocked += 1;
            summary.blocked_by.get_or_insert_with(|| obstacle.to_string());
        }
    }
}

fn count_reason(reasons: &mut BTreeMap<RehearsalReason, RehearsalGroup>, host: &Identity, found: &Rehearsal) {
    let Some(reason) = found.reason else { return };
    let group = reasons.entry(reason).or_insert_with(|| RehearsalGroup {
        rehearsal: Rehearsal { changes: Vec::new(), ..found.clone() },
        hosts: 0,
        names: Vec::new(),
        remedy: reason.remedy(host.as_str()),
    });

    group.hosts += 1;
    if group.names.len() < NAMED {
        group.names.push(host.to_string());
    }
}
