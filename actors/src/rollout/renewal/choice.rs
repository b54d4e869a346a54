//! Which running servers are *called back* into provisioning mode, and which of them is next.
//!
//! A server is wanted if its renewal is due or an operator has requested it, unless an obstacle stands in the
//! way or its *rehearsal*, a dry run from stored data, fails. The wanted servers that expire first become
//! *candidates*, a short list that `mod.rs` checks and calls. A server *rests* for a while after an attempt
//! has failed. A *last call* is made just before the expiry although provisioning may fail, because the
//! server can then wait in provisioning mode instead of being locked out.
//!
//! The *urgency* of a call rises from `Due` through `Hurried` (requested, or in a long backlog) and
//! `Expiring` to `LastCall`. With it, the *pace* decides whether one more server may be out of service. An
//! operator can *force* a request: for a limited time, the call is then made even if it would fail.

use std::collections::VecDeque;

use quartermaster_proto::choria::Identity;
use tokio::time::Instant;

use super::Renewal;
use super::pace::Urgency;
use super::schedule::RenewalObstacle;
use crate::model::{Rehearsal, RehearsalReason};
use crate::rollout::records::RolloutState;
use crate::rollout::records::record::{RecordPhase, ServerCredential};

/// A list of candidates lasts for ten seconds of calls at `renewal.rate`.
const LISTS_PER_MINUTE: u32 = 6;
/// The list has room for at least this many candidates.
const MIN_CANDIDATES: usize = 64;
/// At most this many silent servers are pinged along with them. They take no other server's place.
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
                // A last call is no help if the server would never arrive in provisioning mode.
                if !is_due || reason.loses_server() {
                    return None;
                }
                if schedule.is_about_to_expire(&record.credential, now) {
                    return Some(Urgency::LastCall);
                }

                // A server that refuses keeps serving, so it can be asked sooner. If it obeys, its cycle may
                // fail for another reason, so this is an ordinary call, to which all brakes apply.
                let is_worth_a_try = reason == RehearsalReason::CallerDenied && record.refusal.is_none();
                (is_worth_a_try && schedule.is_short_of_time(&record.credential, now))
                    .then_some(Urgency::Hurried)
            }
            // Its certificate is about to expire, and a new one would probably end no later.
            _ if schedule.is_called_to_wait(&record.credential, now) => Some(Urgency::LastCall),
            _ => Some(schedule.urgency(&record.credential, is_requested, now)),
        }
    }

    /// What prevents a call, apart from a failing rehearsal.
    pub fn obstacle(
        &self,
        host: &Identity,
        is_requested: bool,
        is_forced: bool,
        now: i64,
    ) -> Option<RenewalObstacle> {
        let record = self.records.get(host);
        // A change is under way, or the server is in provisioning mode already.
        let is_in_progress = record
            .is_some_and(|record| record.phase().is_pending() || record.phase() == RecordPhase::Returned);
        if is_in_progress {
            return Some(RenewalObstacle::InProgress);
        }
        if is_forced {
            return None;
        }

        let credential = record.map(|record| record.credential).unwrap_or_default();
        let is_outdated = self.records.rehearsals.get(host).is_some_and(Rehearsal::is_outdated);
        match self.records.schedule.blocks(&credential, is_requested, now) {
            // The new credentials would not last longer, because our signing token or the CA expires. But the
            // rehearsal shows other keys or settings (`is_outdated`), and those are worth a requested call.
            Some(RenewalObstacle::SignerEndsFirst | RenewalObstacle::CaEndsFirst)
                if is_requested && is_outdated =>
            {
                None
            }
            obstacle => obstacle,
        }
    }

    /// Whether the expiry of its provisioning.jwt is unknown, which it needs to return after a call.
    pub fn has_unknown_token(&self, host: &Identity) -> bool {
        self.records.get(host).is_none_or(|known| known.credential.provisioning_expires.is_none())
    }

    /// Whether the server is *unknown*: we can't predict if it would return from a call, because we lack the
    /// expiry of its provisioning.jwt, its facts, or its way to our brokers.
    pub fn is_unknown(&self, host: &Identity) -> bool {
        let reason = self.records.rehearsals.get(host).and_then(|found| found.reason);
        self.has_unknown_token(host)
            || matches!(reason, Some(RehearsalReason::FactsUnknown | RehearsalReason::RouteUnknown))
    }

    /// Unknown servers go one at a time, because they may all be unable to return. Once one has returned,
    /// those in a hurry may follow together.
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
        self.census.silent.contains(host)
            || matches!(self.records.phase(host), Some(RecordPhase::Absent | RecordPhase::Lost))
    }

    /// Whether the call is expected to end without the server serving, so that this says nothing about other
    /// servers.
    pub fn is_foreseen(&self, host: &Identity, urgency: Urgency) -> bool {
        let shuts_down = self.records.rehearsals.get(host).is_some_and(Rehearsal::shuts_down);
        let request = self.records.get(host).and_then(|record| record.request);
        urgency == Urgency::LastCall
            || (shuts_down && request.is_some_and(|request| request.expects_shutdown))
    }

    /// Why a requested server is not simply waiting for its turn.
    pub fn why_not_called(&self, host: &Identity, now: i64) -> Option<String> {
        if self.urgency(host, now).is_none() {
            return match self.records.rehearsals.get(host) {
                Some(rehearsal) if rehearsal.would_fail() => Some(rehearsal.detail.clone()),
                _ => self.obstacle(host, true, false, now).map(|obstacle| obstacle.to_string()),
            };
        }

        let was_tried = self.renewal.resting.contains_key(host);
        if !was_tried {
            return None;
        }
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
        let ends_no_later = match (new.expires, record.credential.expires) {
            (Some(new), Some(old)) => new <= old,
            _ => false,
        };
        had_last_call && ends_no_later && !is_forced
    }

    /// Adds servers that are due or requested, and sorts them by expiry.
    pub(super) fn choose_candidates(&self, candidates: &mut VecDeque<Identity>) {
        let size = (self.settings.renewal.rate.div_ceil(LISTS_PER_MINUTE) as usize).max(MIN_CANDIDATES);
        let now = self.records.now();
        let state = &mut *self.records.lock();

        let kept = candidates.drain(..).filter(|host| state.urgency(host, now).is_some());
        let (mut silent, mut chosen): (Vec<_>, Vec<_>) = kept.partition(|host| state.is_silent(host));
        let room = size.saturating_sub(chosen.len());

        // A server that is passed over here is planned again when it answers, or when its rehearsal changes.
        while chosen.len() < size
            && let Some(host) = state.records.take_due(now)
        {
            if state.urgency(&host, now).is_none() {
                continue;
            }

            if !state.is_silent(&host) {
                chosen.push(host);
            } else if !state.is_resting(&host) {
                silent.push(host);
            }
        }

        // Requested servers get as much room as the due ones had. All are then sorted by expiry.
        let requested = state.records.requested.iter().filter(|host| !state.is_resting(host));
        let requested = requested.filter(|host| state.urgency(host, now).is_some()).cloned();
        let (requested_silent, mut running): (Vec<_>, Vec<_>) =
            requested.partition(|host| state.is_silent(host));
        state.sort_by_expiry(&mut running);
        chosen.extend(running.into_iter().take(room));
        chosen.extend(silent.into_iter().chain(requested_silent).take(MAX_SILENT));

        state.sort_by_expiry(&mut chosen);
        chosen.dedup();
        *candidates = chosen.into();
    }

    /// The position of the candidate to call now; `None` if too many servers are away or have failed.
    pub(super) fn next_permitted(&self, candidates: &VecDeque<Identity>) -> Option<usize> {
        let digest = self.records.digest();
        let now = self.records.now();
        let staging = &self.settings.staging;
        let state = &mut *self.records.lock();
        self.staging.advance(state);

        // A revision is one version of the site's rules or helper and its configuration. It is suspect if it
        // has lost too many new machines, and has not worked before.
        let is_suspect = self.staging.is_revision_suspect(state, &digest);
        let revision = state.records.brakes.latest(&digest);
        let pace = &state.records.pace;
        let needed = pace.seconds_for(candidates.len() + state.records.schedule.backlog(), staging);

        for (position, host) in candidates.iter().enumerate() {
            // A server that is no longer to be called needs no permission to leave the list.
            let Some(mut urgency) = state.urgency(host, now) else { return Some(position) };

            // Hurry if the backlog would take more than half of the time that this server has left.
            let expires = state.records.get(host).and_then(|record| record.credential.expires);
            let is_behind = expires.is_some_and(|expires| expires.saturating_sub(now) / 2 < needed);
            if is_behind {
                urgency = urgency.max(Urgency::Hurried);
            }

            if !state.waits_for_unknown(host, urgency) {
                let is_permitted =
                    pace.permits(urgency, &revision, is_suspect, self.records.now_ms(), staging);
                // Renewal also stops while a server that was called is refused its name.
                return (is_permitted && state.stops_renewal().is_none()).then_some(position);
            }
        }
        None
    }
}
