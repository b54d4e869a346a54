//! Which servers are called back, and which of them is next.

use std::collections::VecDeque;

use quartermaster_proto::choria::Identity;
use tokio::time::Instant;

use super::Renewal;
use super::pace::Urgency;
use super::schedule::RenewalObstacle;
use crate::model::{Rehearsal, RehearsalReason};
use crate::rollout::records::RolloutState;
use crate::rollout::records::record::{RecordPhase, ServerCredential};

/// So many servers are checked together at least.
const MIN_CANDIDATES: usize = 64;
/// So many that have been silent are pinged along with them. They take no other server's place.
const MAX_SILENT: usize = 64;

impl RolloutState {
    /// Why the server is to be called back; `None` if it no longer is, or can't be. `now` is in Unix seconds.
    pub fn urgency(&self, host: &Identity, now: i64) -> Option<Urgency> {
        let record = self.records.get(host)?;
        let schedule = &self.records.schedule;
        let is_requested = self.records.requested.contains(host);
        let is_forced = is_requested && record.request.is_some_and(|request| request.forces(now));
        let is_due = schedule.renews(host, &record.credential).is_some_and(|at| at <= now);
        if !(is_requested || is_due) || self.obstacle(host, is_requested, is_forced, now).is_some() {
            return None;
        }

        let reason = self.records.rehearsals.get(host).and_then(|found| found.reason);
        match reason {
            Some(reason) if reason.is_failure() && !is_forced => {
                let is_last_chance = is_due && schedule.is_about_to_expire(&record.credential, now);
                (is_last_chance && !reason.loses_server()).then_some(Urgency::LastCall)
            }
            _ if schedule.is_called_to_wait(&record.credential, now) => Some(Urgency::LastCall),
            _ => Some(schedule.urgency(&record.credential, is_requested, now)),
        }
    }

    pub fn obstacle(
        &self,
        host: &Identity,
        is_requested: bool,
        is_forced: bool,
        now: i64,
    ) -> Option<RenewalObstacle> {
        let record = self.records.get(host);
        if record.is_some_and(|record| record.phase().is_pending() || record.phase() == RecordPhase::Returned)
        {
            return Some(RenewalObstacle::InProgress);
        }
        if is_forced {
            return None;
        }

        let credential = record.map(|record| record.credential).unwrap_or_default();
        let is_outdated = self.records.rehearsals.get(host).is_some_and(Rehearsal::is_outdated);
        match self.records.schedule.blocks(&credential, is_requested, now) {
            // Other keys or settings are worth a call, even if the credentials would not last longer.
            Some(RenewalObstacle::SignerEndsFirst | RenewalObstacle::CaEndsFirst)
                if is_requested && is_outdated =>
            {
                None
            }
            obstacle => obstacle,
        }
    }

    pub fn has_unknown_token(&self, host: &Identity) -> bool {
        self.records.get(host).is_none_or(|known| known.credential.provisioning_expires.is_none())
    }

    /// Whether less is known about this server's return than about that of the others.
    pub fn is_unknown(&self, host: &Identity) -> bool {
        let reason = self.records.rehearsals.get(host).and_then(|found| found.reason);
        self.has_unknown_token(host)
            || matches!(reason, Some(RehearsalReason::FactsUnknown | RehearsalReason::RouteUnknown))
    }

    /// Unknown servers go one at a time. Once one has returned, those in a hurry may follow together.
    fn waits_for_unknown(&self, host: &Identity, urgency: Urgency) -> bool {
        let may_follow = self.renewal.has_unknown_returned && urgency > Urgency::Due;
        if may_follow || !self.is_unknown(host) {
            return false;
        }

        let mut awaited = self.records.awaited_records();
        awaited.any(|(other, record)| {
            record.called_back && record.phase().is_pending() && self.is_unknown(other)
        })
    }

    /// Whether the server did not answer when it was last asked.
    pub fn is_silent(&self, host: &Identity) -> bool {
        self.census.silent.contains_key(host)
            || matches!(self.records.phase(host), Some(RecordPhase::Absent | RecordPhase::Lost))
    }

    /// Whether the call is expected to end without the server serving, so that this says nothing about other servers.
    pub fn is_foreseen(&self, host: &Identity, urgency: Urgency) -> bool {
        let shuts_down = self.records.rehearsals.get(host).is_some_and(Rehearsal::shuts_down);
        let request = self.records.get(host).and_then(|record| record.request);
        urgency == Urgency::LastCall
            || (shuts_down && request.is_some_and(|request| request.expects_shutdown))
    }

    /// Why a requested server is not simply waiting for its turn.
    pub fn why_not_called(&self, host: &Identity, now: i64) -> Option<String> {
        if self.urgency(host, now).is_none() {
            let failing = self.records.rehearsals.get(host).filter(|found| found.would_fail());
            let obstacle = || self.obstacle(host, true, false, now).map(|obstacle| obstacle.to_string());
            return failing.map(|found| found.detail.clone()).or_else(obstacle);
        }

        // It has been tried since the request.
        self.renewal.resting.get(host)?;
        if self.is_silent(host) {
            return Some("it does not answer, and is called when it is back".to_owned());
        }
        let record = self.records.get(host)?;
        record.failure.clone().or_else(|| record.refusal.clone())
    }

    fn is_resting(&self, host: &Identity) -> bool {
        self.renewal.resting.get(host).is_some_and(|until| *until > Instant::now())
    }

    /// Sorts by expiry. Those without a known one go last.
    fn sort_by_expiry(&self, hosts: &mut [Identity]) {
        hosts.sort_by_cached_key(|host| {
            let expires = self.records.get(host).and_then(|known| known.credential.expires);
            (expires.unwrap_or(i64::MAX), host.clone())
        });
    }
}

impl Renewal {
    /// Whether a server that has had its last call would be locked out just as soon with this certificate.
    pub(crate) fn should_keep_waiting(&self, host: &Identity, new: &ServerCredential) -> bool {
        let now = self.records.now();
        let records = &self.records.lock().records;
        let Some(record) = records.get(host) else { return false };

        let had_last_call =
            record.called_back && records.schedule.has_ending_certificate(&record.credential, now);
        let is_forced = record.request.is_some_and(|request| request.forces(now));
        let ends_no_later = new.expires.is_some() && new.expires <= record.credential.expires;
        had_last_call && ends_no_later && !is_forced
    }

    /// Adds servers that are due or requested, and sorts them by expiry.
    pub(super) fn choose_candidates(&self, candidates: &mut VecDeque<Identity>) {
        let size = (self.settings.renewal.rate.div_ceil(6) as usize).max(MIN_CANDIDATES);
        let now = self.records.now();
        let state = &mut *self.records.lock();

        let kept = candidates.drain(..).filter(|host| state.urgency(host, now).is_some());
        let (mut silent, mut chosen): (Vec<_>, Vec<_>) = kept.partition(|host| state.is_silent(host));
        let room = size.saturating_sub(chosen.len());

        // A server that is passed over here is planned again when it answers, or when its rehearsal changes.
        while chosen.len() < size
            && let Some(host) = state.records.take_due(now)
        {
            match state.urgency(&host, now) {
                Some(_) if !state.is_silent(&host) => chosen.push(host),
                Some(_) if !state.is_resting(&host) => silent.push(host),
                _ => {}
            }
        }

        let requested = state.records.requested.iter().filter(|host| !state.is_resting(host));
        let requested = requested.filter(|host| state.urgency(host, now).is_some()).cloned();
        let (off, mut running): (Vec<_>, Vec<_>) = requested.partition(|host| state.is_silent(host));
        state.sort_by_expiry(&mut running);
        chosen.extend(running.into_iter().take(room));
        chosen.extend(silent.into_iter().chain(off).take(MAX_SILENT));

        state.sort_by_expiry(&mut chosen);
        chosen.dedup();
        *candidates = chosen.into();
    }

    /// The position of the candidate to call now; `None` if the brakes permit no call.
    pub(super) fn next_permitted(&self, candidates: &VecDeque<Identity>) -> Option<usize> {
        let digest = self.records.digest();
        let now = self.records.now();
        let staging = &self.settings.staging;
        let state = &mut *self.records.lock();
        self.staging.advance(state);

        let is_suspect =
            self.staging.applied_brake(state, &digest).is_some_and(|(brake, _)| !brake.is_proven);
        let revision = state.records.brakes.latest(&digest);
        let pace = &state.records.pace;
        let needed = pace.seconds_for(candidates.len() + state.records.schedule.backlog(), staging);

        for (position, host) in candidates.iter().enumerate() {
            // A server that is no longer to be called needs no permission to leave the list.
            let Some(mut urgency) = state.urgency(host, now) else { return Some(position) };
            let expires = state.records.get(host).and_then(|record| record.credential.expires);
            let is_behind = expires.is_some_and(|expires| expires.saturating_sub(now) / 2 < needed);
            if is_behind {
                urgency = urgency.max(Urgency::Hurried);
            }

            if !state.waits_for_unknown(host, urgency) {
                let is_permitted =
                    pace.permits(urgency, &revision, is_suspect, self.records.now_ms(), staging);
                return (is_permitted && state.stops_renewal().is_none()).then_some(position);
            }
        }
        None
    }
}
