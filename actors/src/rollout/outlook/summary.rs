//! What operators see of the rehearsals.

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

impl RolloutState {
    /// The server's latest rehearsal, with what only its record shows. `None` if it has had none.
    pub fn outlook_of(&self, host: &Identity, record: &ServerRecord, now: i64) -> Option<Cow<'_, Rehearsal>> {
        let found = self.records.rehearsals.get(host)?;

        let schedule = &self.records.schedule;
        let has_expired_jwt = |at| {
            schedule.obstacle(&record.credential, true, at) == Some(RenewalObstacle::ProvisioningExpired)
        };
        let renews = || schedule.renews(host, &record.credential);
        let jwt_ends_first =
            has_expired_jwt(now + FORESIGHT) && renews().is_some_and(|at| has_expired_jwt(at.max(now)));

        let finding = match &record.refusal {
            _ if found.would_fail() => return Some(Cow::Borrowed(found)),
            Some(refusal) => (RehearsalReason::CallRefused, refusal.clone()),
            None if jwt_ends_first => (
                RehearsalReason::ProvisioningJwt,
                "its provisioning.jwt expires before its renewal".to_owned(),
            ),
            None => return Some(Cow::Borrowed(found)),
        };
        Some(Cow::Owned(Rehearsal::new(Some(finding), found.changes.clone())))
    }

    /// Why a renewal that is due soon would give the server no more time.
    fn blocks_renewal(&self, host: &Identity, record: &ServerRecord, now: i64) -> Option<RenewalObstacle> {
        use RenewalObstacle::{CaEndsFirst, NotExtended, SignerEndsFirst};
        let schedule = &self.records.schedule;

        // An obstacle that is gone by the server's last moment only delays its renewal.
        let obstacle = schedule.obstacle(&record.credential, false, record.credential.expires?.max(now))?;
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

    /// Those of them that would get something else now.
    pub fn outdated(&self) -> BTreeSet<Identity> {
        let mut hosts = self.servers();
        let state = self.records.lock();
        hosts.retain(|host| state.records.rehearsals.get(host).is_some_and(Rehearsal::is_outdated));
        hosts
    }

    /// Those that are not absent and may be out of date, because their rehearsal fails before it has a reply.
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

    pub fn summary(&self) -> FleetOutlook {
        let state = &mut *self.records.lock();
        let generation = state.records.generation;
        if let Some((known, at, summary)) = &state.records.rehearsals.summary
            && *known == generation
            && at.elapsed() < SUMMARY_KEPT
        {
            return FleetOutlook { has_census: state.census.was_taken, ..summary.clone() };
        }

        let summary = self.summarize(state);
        state.records.rehearsals.summary = Some((generation, Instant::now(), summary.clone()));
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
            summary.retired += usize::from(record.is_retired());
            summary.locked_out += usize::from(self.records.is_locked_out(record, now));
            if record.phase() == RecordPhase::Serving {
                summary.silent += usize::from(state.census.silent.contains_key(host));
                summary.unbound +=
                    usize::from(self.records.admissions().is_some() && !self.records.is_bound(host));
                if let Some(obstacle) = state.blocks_renewal(host, record, now) {
                    summary.blocked += 1;
                    summary.blocked_by.get_or_insert_with(|| obstacle.to_string());
                }
            }
            if !record.is_configured() {
                continue;
            }

            summary.unrehearsed += usize::from(state.records.rehearsals.stale.contains(host));
            let Some(found) = state.outlook_of(host, record, now) else { continue };
            summary.outdated += usize::from(found.is_outdated());

            // A machine that is gone is often gone from the inventory too.
            if record.phase() == RecordPhase::Absent {
                continue;
            }
            match found.result {
                RehearsalResult::Same => summary.same += 1,
                RehearsalResult::WouldFail => summary.would_fail += 1,
                RehearsalResult::Unknown => summary.unknown += 1,
                RehearsalResult::Differs => {}
            }
            count_reason(&mut reasons, host, &found);
        }

        FleetOutlook { reasons: reasons.into_values().collect(), ..summary }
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
