//! Which server is called next.
//!
//! The servers that are in line for a call and expire first become *candidates*: a short list that `mod.rs`
//! checks and calls in that order. After a loss, the probe is one that is about to expire, or else the one
//! whose name differs most from that of the lost server.

use std::collections::VecDeque;

use quartermaster_proto::choria::Identity;

use super::Renewal;
use crate::rollout::state::RolloutState;
use crate::rollout::state::brake::common_prefix;
use crate::rollout::state::credential::ServerCredential;
use crate::rollout::state::decision::{CallConditions, CallDecision, WaitReason};
use crate::rollout::state::pace::{RenewalHold, Urgency};
use crate::rollout::time::{UnixMillis, UnixSeconds};

/// A list of candidates lasts for ten seconds of calls at `renewal.rate`.
const LISTS_PER_MINUTE: u32 = 6;
/// The list has room for at least this many candidates.
const MIN_CANDIDATES: usize = 64;
/// At most this many silent servers are pinged along with them. They take no other server's place.
const MAX_SILENT: usize = 64;

/// The position of the candidate that is to test renewal after a loss, if one may now. Broken machines tend to come in
/// batches, and each lost probe holds the others up for minutes. So it is the first one that is about to expire, or
/// else the one whose name is least like that of the lost server.
fn best_probe(
    state: &RolloutState,
    fleet: &CallConditions<'_>,
    candidates: &VecDeque<Identity>,
    now: UnixMillis,
) -> Option<usize> {
    let Some(RenewalHold::Probing(lost)) = &fleet.pace.hold else { return None };

    let ranked = candidates.iter().enumerate().filter_map(|(position, host)| {
        let CallDecision::Call { urgency } = state.decision(host, fleet, now)? else { return None };
        let likeness = (urgency < Urgency::Expiring).then(|| common_prefix(lost, host));
        Some((likeness, position))
    });
    ranked.min().map(|(_, position)| position)
}

/// Those without a known expiry go last.
fn sort_by_expiry(state: &RolloutState, hosts: &mut [Identity]) {
    hosts.sort_by_cached_key(|host| {
        let expires = state.records.get(host).and_then(|known| known.credential.expires);
        (expires.unwrap_or(UnixSeconds::END), host.clone())
    });
}

impl Renewal {
    /// Whether a server that has had its last call would be locked out just as soon with these credentials.
    pub(crate) fn should_keep_waiting(&self, host: &Identity, new: &ServerCredential) -> bool {
        let now = self.records.now();
        let records = &self.records.read().records;
        let Some(record) = records.get(host) else { return false };

        let schedule = records.schedule();
        let had_last_call = record.is_called() && schedule.is_about_to_expire(&record.credential, now);
        let is_forced = record.request.is_some_and(|request| request.forces(now));
        let ends_no_later = new.expires.zip(record.credential.expires).is_some_and(|(new, old)| new <= old);

        had_last_call && schedule.may_lock_out(new) && ends_no_later && !is_forced
    }

    /// The state of the fleet, with this many candidates on the list.
    pub(super) fn conditions<'a>(
        &self,
        state: &'a RolloutState,
        digest: &str,
        candidates: usize,
    ) -> CallConditions<'a> {
        let is_paused = !self.settings.control.state().admits();
        state.conditions(digest, is_paused, candidates, self.records.now_ms())
    }

    /// Keeps those of these servers that nothing of their own holds back.
    pub(super) fn in_line<'a>(&self, hosts: impl IntoIterator<Item = &'a Identity>) -> Vec<Identity> {
        let digest = self.records.digest();
        self.select_in_line(&self.records.read(), &digest, hosts)
    }

    fn select_in_line<'a>(
        &self,
        state: &RolloutState,
        digest: &str,
        hosts: impl IntoIterator<Item = &'a Identity>,
    ) -> Vec<Identity> {
        let now = self.records.now_ms();
        let fleet = state.line_conditions(digest, &state.latest_diffs(digest));
        let is_in_line =
            |host: &&Identity| state.decision(host, &fleet, now).is_some_and(|found| found.is_in_line());
        hosts.into_iter().filter(is_in_line).cloned().collect()
    }

    /// Adds servers that are due or requested, and sorts them by expiry.
    pub(super) fn choose_candidates(&self, candidates: &mut VecDeque<Identity>) {
        let size = (self.settings.renewal.rate.div_ceil(LISTS_PER_MINUTE) as usize).max(MIN_CANDIDATES);
        let digest = self.records.digest();
        let now = self.records.now_ms();
        let state = &mut *self.records.change();

        let kept = self.select_in_line(state, &digest, &*candidates);
        let (mut silent, mut chosen): (Vec<_>, Vec<_>) =
            kept.into_iter().partition(|host| state.is_silent(host));
        let room = size.saturating_sub(chosen.len());

        let diffs = state.latest_diffs(&digest);
        while chosen.len() < size
            && let Some(host) = state.take_due(&digest, &diffs, now)
        {
            if state.is_silent(&host) { &mut silent } else { &mut chosen }.push(host);
        }

        // Requested servers get as much room as the due ones had. All are then sorted by expiry.
        let requested = self.select_in_line(state, &digest, state.records.requested());
        let (requested_silent, mut running): (Vec<_>, Vec<_>) =
            requested.into_iter().partition(|host| state.is_silent(host));
        sort_by_expiry(state, &mut running);
        chosen.extend(running.into_iter().take(room));
        chosen.extend(silent.into_iter().chain(requested_silent).take(MAX_SILENT));

        sort_by_expiry(state, &mut chosen);
        chosen.dedup();
        *candidates = chosen.into();
    }

    /// The position of the candidate to call now; `None` if too many servers are away or have failed.
    pub(super) fn next_permitted(&self, candidates: &VecDeque<Identity>) -> Option<usize> {
        let digest = self.records.digest();
        let now = self.records.now_ms();
        let state = &mut *self.records.change();
        state.advance(now);
        let fleet = self.conditions(state, &digest, candidates.len());
        if let Some(position) = best_probe(state, &fleet, candidates, now) {
            return Some(position);
        }

        for (position, host) in candidates.iter().enumerate() {
            match state.decision(host, &fleet, now) {
                // Later ones must not overtake it, or hurried servers would keep all others waiting.
                Some(CallDecision::Wait { because: WaitReason::Turn | WaitReason::Paused, .. }) => {
                    return None;
                }
                Some(CallDecision::Wait {
                    because: WaitReason::UnknownIsAway | WaitReason::DiffIsFull | WaitReason::Brake(_),
                    ..
                }) => {}
                // It is called, or else it leaves the list.
                _ => return Some(position),
            }
        }
        None
    }
}
