//! Chooses which server the renewal loop in `mod.rs` reprovisions next.
//!
//! A server is *in line* if it is due or requested, and nothing blocks it but the pace of renewal. Those whose
//! credentials expire first become *candidates*: a short list that the loop checks and reprovisions in that order.
//! While renewal is stopped or backing off, the affected servers leave the list, so that they can't crowd out an
//! emergency renewal.

use std::collections::VecDeque;

use quartermaster_proto::choria::Identity;

use super::Renewal;
use crate::renewal::decision::{FleetState, RenewalDecision, WaitReason};
use crate::servers::credential::ServerCredential;
use crate::servers::state::TrackerState;
use crate::servers::time::UnixSeconds;

/// A list has enough candidates for ten seconds at `renewal.rate`.
const LISTS_PER_MINUTE: u32 = 6;
/// The list has room for at least this many candidates.
const MIN_CANDIDATES: usize = 64;
/// Maximum number of silent servers that are added to a list to be pinged again. They take no other server's place.
const MAX_SILENT: usize = 64;

/// Sorts servers by the expiry of their credentials. Those without a known expiry go last.
fn sort_by_expiry(state: &TrackerState, hosts: &mut [Identity]) {
    hosts.sort_by_cached_key(|host| {
        let expires = state.records.get(host).and_then(|known| known.credential.expires);
        (expires.unwrap_or(UnixSeconds::END), host.clone())
    });
}

impl Renewal {
    /// Whether a server in emergency renewal should stay in provisioning mode, because the `new` credentials would
    /// lock it out no later than its old ones.
    ///
    /// That happens if our own signing token or CA is about to expire, and so limits the new credentials. The attempt
    /// then defers the server, unless an operator has requested the renewal with `--force`.
    pub(crate) fn should_stay_in_provisioning_mode(&self, host: &Identity, new: &ServerCredential) -> bool {
        let now = self.store.now();
        let state = self.store.lock();
        let is_unforced_emergency =
            state.renewal_status(host, now).is_some_and(|renewal| renewal.is_unforced_emergency());
        let old_end = state.records.get(host).and_then(|record| record.credential.expires);
        let ends_no_later = new.expires.zip(old_end).is_some_and(|(new, old)| new <= old);

        is_unforced_emergency && ends_no_later && state.records.schedule().expiry_may_lock_out(new)
    }

    /// The fleet-wide inputs of a renewal decision.
    pub(super) fn fleet_state<'a>(&self, state: &'a TrackerState, digest: &str) -> FleetState<'a> {
        let is_paused = !self.settings.control.state().admits();
        state.fleet_state(digest, is_paused, self.store.now_ms())
    }

    /// Returns those of these candidates that are still in line.
    pub(super) fn in_line(&self, hosts: impl IntoIterator<Item = Identity>) -> Vec<Identity> {
        let digest = self.store.digest();
        self.keep_in_line(&mut self.store.lock_mut(), &digest, hosts)
    }

    /// Returns the servers that are in line. Those that wait while renewal is stopped or backing off go back into the
    /// schedule, which offers them again afterwards.
    fn keep_in_line(
        &self,
        state: &mut TrackerState,
        digest: &str,
        hosts: impl IntoIterator<Item = Identity>,
    ) -> Vec<Identity> {
        let now = self.store.now_ms();
        let fleet = self.fleet_state(state, digest);
        let (mut in_line, mut fleet_waiters) = (Vec::new(), Vec::new());
        for host in hosts {
            match state.decision(&host, &fleet, now) {
                Some(decision) if decision.is_in_line() => in_line.push(host),
                Some(decision) if decision.waits_for_fleet() => fleet_waiters.push(host),
                _ => {}
            }
        }

        for host in &fleet_waiters {
            state.reschedule_renewal(host);
        }
        in_line
    }

    /// The servers that an operator has requested, and that are in line.
    fn requested_in_line(&self, state: &TrackerState, digest: &str) -> Vec<Identity> {
        let now = self.store.now_ms();
        let fleet = self.fleet_state(state, digest);
        let is_in_line =
            |host: &&Identity| state.decision(host, &fleet, now).is_some_and(|found| found.is_in_line());
        state.records.requested().iter().filter(is_in_line).cloned().collect()
    }

    /// Refills the list with servers that are due or requested, and sorts it by expiry.
    pub(super) fn choose_candidates(&self, candidates: &mut VecDeque<Identity>) {
        let size = (self.settings.renewal.rate.div_ceil(LISTS_PER_MINUTE) as usize).max(MIN_CANDIDATES);
        let digest = self.store.digest();
        let now = self.store.now_ms();
        let state = &mut *self.store.lock_mut();
        state.advance(now);

        let kept = self.keep_in_line(state, &digest, candidates.drain(..));
        let (mut silent, mut chosen): (Vec<_>, Vec<_>) =
            kept.into_iter().partition(|host| state.is_silent(host));
        let room = size.saturating_sub(chosen.len());

        // Silent servers don't count against `room`.
        for host in state.take_due(&digest, room, now) {
            if state.is_silent(&host) { &mut silent } else { &mut chosen }.push(host);
        }

        // Requested servers get as much room as the due ones had. All are then sorted by expiry.
        let requested = self.requested_in_line(state, &digest);
        let (requested_silent, mut running): (Vec<_>, Vec<_>) =
            requested.into_iter().partition(|host| state.is_silent(host));
        sort_by_expiry(state, &mut running);
        chosen.extend(running.into_iter().take(room));
        chosen.extend(silent.into_iter().chain(requested_silent).take(MAX_SILENT));

        sort_by_expiry(state, &mut chosen);
        chosen.dedup();
        *candidates = chosen.into();
    }

    /// Drops the candidates that are no longer in line, and returns the position of the one to reprovision now.
    /// `None` if too many servers are in progress.
    pub(super) fn next_permitted(&self, candidates: &mut VecDeque<Identity>) -> Option<usize> {
        let digest = self.store.digest();
        let now = self.store.now_ms();
        let state = &mut *self.store.lock_mut();
        state.advance(now);
        if !self.fleet_state(state, &digest).pace.wait_reasons.is_empty() {
            *candidates = self.keep_in_line(state, &digest, candidates.drain(..)).into();
        }

        let fleet = self.fleet_state(state, &digest);
        let mut is_another_waiting = false;
        for (position, host) in candidates.iter().enumerate() {
            match state.decision(host, &fleet, now) {
                Some(RenewalDecision::Wait { because: WaitReason::Queued | WaitReason::Paused, .. }) => {
                    is_another_waiting = true;
                }
                // Servers with an inconclusive preflight check go one at a time, and others may overtake them.
                Some(RenewalDecision::Wait { because: WaitReason::UnpredictableInProgress, .. }) => {}
                Some(RenewalDecision::Reprovision { urgency }) if urgency.is_emergency() => {
                    return Some(position);
                }
                // Only an emergency may overtake, or a request with a higher limit would keep all other servers waiting.
                _ if is_another_waiting => {}
                // The caller either reprovisions this server, or drops it from the list.
                _ => return Some(position),
            }
        }
        None
    }
}
