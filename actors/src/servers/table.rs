//! The in-memory table of all servers' records, and everything that is derived from them. The tracker's loops read it
//! as `TrackerState::records`.
//!
//! Only the map `servers` is authoritative. [`RecordTable::set`] keeps the derived parts consistent with it: the
//! indexes, the schedules of renewals and authorization checks, and the results that feed the canary limits and slow
//! start. This module does no I/O; the tracker's `store/` stores the records.
//!
//! A record is kept under the name with which its server was provisioned. If the configuration gives the server another
//! `identity`, that *running name* is the record's `serves_as`.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use quartermaster_proto::choria::Identity;
use tokio::time::Instant;

use super::record::{RecordPhase, ServerRecord};
use super::results::{ProvisioningOutcome, ProvisioningResult};
use crate::canary::limit::CanaryLimits;
use crate::model::PreflightReason;
use crate::model::network::{NetworkName, Placement};
use crate::preflight::forecast::cache::PreflightResults;
use crate::renewal::authorization_schedule::AuthorizationSchedule;
use crate::renewal::pace::PaceHistory;
use crate::renewal::schedule::RenewalSchedule;
use crate::servers::time::{UnixMillis, UnixSeconds};

/// The number of records at which `is_full` becomes true. `set` doesn't enforce it.
const MAX_SERVERS: usize = 500_000;

/// The timers of a server that the confirmation loop is waiting for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Awaited {
    /// Since when this process could have seen the server in its present phase.
    pub since: Instant,
    /// When to ping the server next. `None` until the first ping is planned.
    pub next_ping: Option<Instant>,
}

#[derive(Default)]
pub(crate) struct RecordTable {
    /// Records are large, and the nodes of the map are often half empty, so they are boxed.
    servers: BTreeMap<Identity, Box<ServerRecord>>,
    /// For servers that the helper has renamed: the name in the record, by the name under which the server runs.
    renamed: HashMap<Identity, Identity>,
    /// Servers with a provisioning in progress, or out of service after one. The confirmation loop pings them.
    pub(super) awaited: HashMap<Identity, Awaited>,
    /// The number of the canary rollout's slot that each new server holds until it is confirmed, and the digest of
    /// the server's brokers.
    slots: HashMap<Identity, (u64, Option<u64>)>,
    /// The number of confirmed servers that use each set of brokers, by its digest.
    confirmed_brokers: HashMap<u64, usize>,
    /// This instance has no fleet connection, so a provisioning counts as good unless its server comes back in
    /// provisioning mode.
    lacks_fleet_connection: bool,
    /// For each revision: the results of its new servers, and how many servers may be unconfirmed at once.
    pub(crate) canary_limits: CanaryLimits,
    /// The results of recent renewals, for slow start and the backoffs.
    pub(crate) pace: PaceHistory,
    /// When each server is renewed.
    pub(crate) schedule: RenewalSchedule,
    /// The latest preflight check of each server, which predicts what reprovisioning would lead to.
    pub preflight_results: PreflightResults,
    /// When each server gets its next authorization check.
    pub authorization_checks: AuthorizationSchedule,
    /// Servers with an operator's reprovision request that has not been sent yet.
    pub(crate) requested: BTreeSet<Identity>,
    /// Servers that were sent a reprovision request, and have not been configured since.
    reprovisioning: BTreeSet<Identity>,
    /// Servers whose renewal is in progress or has failed.
    open_renewals: BTreeSet<Identity>,
    /// Servers in service with an outstanding `once` step.
    with_outstanding_steps: BTreeSet<Identity>,
    /// The number of records that name each network.
    servers_by_network: BTreeMap<NetworkName, usize>,
    /// Servers whose record has changed here, and is not yet in the NATS bucket that instances share.
    pub(super) unwritten: BTreeSet<Identity>,
    /// Increases with each change, so that cached summaries can be invalidated.
    pub(crate) generation: u64,
}

impl RecordTable {
    pub(crate) fn new(
        canary_limits: CanaryLimits,
        schedule: RenewalSchedule,
        lacks_fleet_connection: bool,
    ) -> Self {
        Self { lacks_fleet_connection, canary_limits, schedule, ..Self::default() }
    }

    pub(crate) const fn canary_limits(&self) -> &CanaryLimits {
        &self.canary_limits
    }

    pub(crate) const fn schedule(&self) -> &RenewalSchedule {
        &self.schedule
    }

    pub(crate) const fn requested(&self) -> &BTreeSet<Identity> {
        &self.requested
    }

    pub(crate) const fn reprovisioning(&self) -> &BTreeSet<Identity> {
        &self.reprovisioning
    }

    pub(crate) const fn with_outstanding_steps(&self) -> &BTreeSet<Identity> {
        &self.with_outstanding_steps
    }

    pub(crate) const fn servers_by_network(&self) -> &BTreeMap<NetworkName, usize> {
        &self.servers_by_network
    }

    pub(crate) const fn unwritten(&self) -> &BTreeSet<Identity> {
        &self.unwritten
    }

    pub(crate) const fn generation(&self) -> u64 {
        self.generation
    }

    pub(crate) fn get(&self, host: &Identity) -> Option<&ServerRecord> {
        self.servers.get(host).map(Box::as_ref)
    }

    pub(crate) fn phase(&self, host: &Identity) -> Option<RecordPhase> {
        self.get(host).map(ServerRecord::phase)
    }

    pub(crate) const fn all(&self) -> &BTreeMap<Identity, Box<ServerRecord>> {
        &self.servers
    }

    pub(crate) fn is_full(&self) -> bool {
        self.servers.len() >= MAX_SERVERS
    }

    /// Maps the name under which a server runs to the name in its record.
    pub(crate) fn recorded_name<'a>(&'a self, running: &'a Identity) -> &'a Identity {
        self.renamed.get(running).unwrap_or(running)
    }

    /// The name under which this server runs.
    pub(crate) fn running_name(&self, host: &Identity) -> Identity {
        self.get(host).and_then(|record| record.serves_as.as_ref()).unwrap_or(host).clone()
    }

    pub(crate) fn awaited_records(&self) -> impl Iterator<Item = (&Identity, &ServerRecord)> {
        self.awaited.keys().filter_map(|host| Some((host, self.get(host)?)))
    }

    /// The servers whose renewal is in progress or has failed, by name.
    pub(crate) fn open_renewals(&self) -> impl Iterator<Item = (&Identity, &ServerRecord)> {
        self.open_renewals.iter().filter_map(|host| Some((host, self.get(host)?)))
    }

    pub(crate) fn awaited_since(&self, host: &Identity) -> Option<Instant> {
        self.awaited.get(host).map(|awaited| awaited.since)
    }

    /// Calls `plan` for each awaited server whose ping is due or not planned yet. Returns the time of the earliest
    /// ping among the other servers.
    pub(crate) fn plan_pings(
        &mut self,
        now: Instant,
        mut plan: impl FnMut(&Identity, &ServerRecord, &mut Awaited),
    ) -> Option<Instant> {
        let mut first_planned: Option<Instant> = None;

        for (host, awaited) in &mut self.awaited {
            if let Some(at) = awaited.next_ping.filter(|at| *at > now) {
                first_planned = Some(first_planned.map_or(at, |first| first.min(at)));
            } else if let Some(record) = self.servers.get(host) {
                plan(host, record, awaited);
            }
        }
        first_planned
    }

    /// Sets the start of the time within which a server has to come into service.
    pub(crate) fn set_awaited_since(&mut self, host: &Identity, since: Instant) {
        if let Some(awaited) = self.awaited.get_mut(host) {
            awaited.since = since;
        }
    }

    pub(crate) fn stop_awaiting(&mut self, host: &Identity) {
        self.awaited.remove(host);
    }

    /// The numbers of the slots that servers hold.
    pub(crate) fn slots(&self) -> impl ExactSizeIterator<Item = u64> {
        self.slots.values().map(|(number, _)| *number)
    }

    /// Whether no confirmed server uses the brokers with this digest. False if the brokers are not known.
    pub(crate) fn are_brokers_untried(&self, brokers: Option<u64>) -> bool {
        brokers.is_some_and(|brokers| !self.confirmed_brokers.contains_key(&brokers))
    }

    pub(crate) fn confirmed_broker_digests(&self) -> impl Iterator<Item = u64> {
        self.confirmed_brokers.keys().copied()
    }

    /// The number of slots whose servers don't have untried brokers.
    pub(crate) fn slots_with_tried_brokers(&self) -> usize {
        self.slots.values().filter(|(_, brokers)| !self.are_brokers_untried(*brokers)).count()
    }

    /// Updates `confirmed_brokers` for a record that is about to be replaced.
    fn count_brokers(&mut self, host: &Identity, new: Option<&ServerRecord>) {
        let [old, new] = [self.get(host), new].map(|record| {
            let is_confirmed = match record?.phase() {
                RecordPhase::Serving => true,
                RecordPhase::Restarting | RecordPhase::Unverified => self.lacks_fleet_connection,
                _ => false,
            };
            record?.brokers().filter(|_| is_confirmed)
        });

        if let Some(Entry::Occupied(mut count)) = old.map(|old| self.confirmed_brokers.entry(old)) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        if let Some(new) = new {
            *self.confirmed_brokers.entry(new).or_default() += 1;
        }
    }

    /// Sets the digest of the client identity that sends authorization checks. An answer only holds for the identity
    /// that asked, so all checks are rescheduled when the identity changes.
    pub(crate) fn set_client_identity(&mut self, client_identity: u64) {
        if self.authorization_checks.client_identity.replace(client_identity) == Some(client_identity) {
            return;
        }

        self.generation += 1;
        for (host, record) in &self.servers {
            self.authorization_checks.note(host, Some(record));
        }
    }

    /// Takes the due server that expires first out of the renewal schedule, and returns it with its expiry.
    pub(crate) fn pop_due(&mut self, now: UnixSeconds) -> Option<(Identity, UnixSeconds)> {
        self.schedule.pop_due(&self.servers, now)
    }

    /// Puts a server back into the renewal schedule at its regular time. If that has passed, it is due at once.
    pub(crate) fn reschedule_renewal(&mut self, host: &Identity) {
        if let Some(record) = self.servers.get(host) {
            self.schedule.add(host, record);
        }
    }

    /// Delays the next renewal of a server whose reprovision request has failed.
    pub(crate) fn postpone(&mut self, host: &Identity, now: UnixSeconds) {
        if let Some(record) = self.servers.get(host) {
            self.schedule.postpone(host, &record.credential, now);
        }
    }

    /// Notes in memory that a server in service has answered. This is not worth a write.
    pub(crate) fn note_answer(&mut self, host: &Identity, seen: UnixMillis) {
        if let Some(record) = self.serving_mut(host) {
            record.last_seen = seen;
            record.failure = None;
        }
    }

    /// Notes in memory why a server in service could not be reprovisioned. This is not worth a write either.
    pub(crate) fn note_failed_reprovision(&mut self, host: &Identity, reason: &str) {
        if let Some(record) = self.serving_mut(host) {
            record.failure = Some(reason.to_owned());
        }
    }

    /// Sets a server's broker network in memory, without a write to the journal or the bucket.
    pub(crate) fn note_placement(&mut self, host: &Identity, placement: Placement) {
        let is_known = self.servers.contains_key(host);
        self.count_network(host, placement.network.as_ref().filter(|_| is_known));
        if let Some(record) = self.servers.get_mut(host) {
            record.placement = placement;
        }
    }

    /// Updates the counts for a server whose record is about to name this network.
    fn count_network(&mut self, host: &Identity, new: Option<&NetworkName>) {
        if let Some(old) = self.servers.get(host).and_then(|old| old.placement.network.as_ref()) {
            match self.servers_by_network.get_mut(old) {
                Some(count) if *count > 1 => *count -= 1,
                _ => {
                    self.servers_by_network.remove(old);
                }
            }
        }
        if let Some(new) = new {
            *self.servers_by_network.entry(new.clone()).or_default() += 1;
        }
    }

    fn serving_mut(&mut self, host: &Identity) -> Option<&mut ServerRecord> {
        self.servers.get_mut(host).map(Box::as_mut).filter(|record| record.phase() == RecordPhase::Serving)
    }

    /// See [`ServerRecord::update_record_to_restore`].
    pub(crate) fn update_record_to_restore(&mut self, host: &Identity, other: ServerRecord) {
        if let Some(record) = self.servers.get_mut(host) {
            record.update_record_to_restore(other);
        }
    }

    /// Replaces or removes a server's record, updates everything that is derived from it, and returns the previous one.
    ///
    /// Removing a record here also withdraws the server's loss from the canary limits, which `discard` does not do.
    pub(crate) fn set(&mut self, host: &Identity, new: Option<ServerRecord>) -> Option<ServerRecord> {
        self.generation += 1;
        self.update_indexes(host, new.as_ref());

        let old = self.servers.remove(host).map(|old| *old);
        if let Some(name) = old.as_ref().and_then(|old| old.serves_as.as_ref()) {
            self.renamed.remove(name);
        }
        let awaited = self.awaited.remove(host);

        self.update_canary_limits(host, new.as_ref());
        self.update_pace(host, new.as_ref());
        match new.as_ref().and_then(|new| Some((new.slot?.number, new.brokers()))) {
            Some(slot) => self.slots.insert(host.clone(), slot),
            None => self.slots.remove(host),
        };

        let Some(new) = new else { return old };
        if let Some(name) = &new.serves_as {
            // A fleet scan may have found the server under its new name before this record arrived. The record that the
            // scan created is dropped, or the server would be listed twice.
            if self.get(name).is_some_and(ServerRecord::is_only_seen_running) {
                self.discard(name);
            }
            self.renamed.insert(name.clone(), host.clone());
        }

        // A server that is stuck out of service may still come into service, so it is pinged too.
        if new.phase().is_under_way() || new.phase().is_stuck_out_of_service() {
            // An update within the same phase must not restart the wait.
            let is_same_phase =
                old.as_ref().is_some_and(|old| old.phase == new.phase && old.phase_since == new.phase_since);
            let awaited = match awaited {
                Some(awaited) if is_same_phase => awaited,
                _ => Awaited { since: Instant::now(), next_ping: None },
            };
            self.awaited.insert(host.clone(), awaited);
        }

        // The schedule may still have an entry for the old record. `pop_due` skips outdated entries.
        self.schedule.add(host, &new);
        self.servers.insert(host.clone(), Box::new(new));
        old
    }

    /// Passes the result of the server's first provisioning to the canary limits.
    fn update_canary_limits(&mut self, host: &Identity, new: Option<&ServerRecord>) {
        let result = new.and_then(ProvisioningResult::of_first_provisioning);
        let result = match new.map(ServerRecord::phase) {
            // No ping can confirm the server, so it counts as confirmed as soon as it restarts.
            Some(RecordPhase::Restarting) if self.lacks_fleet_connection => {
                result.map(|result| ProvisioningResult { outcome: ProvisioningOutcome::Confirmed, ..result })
            }
            // Without the fleet connection, no server is reprovisioned, so this one is upgrading Choria. That says
            // nothing about its configuration.
            Some(RecordPhase::Expected) if self.lacks_fleet_connection => None,
            _ => result,
        };

        self.canary_limits.set(host, result);
        self.canary_limits.note_tried_brokers(|brokers| self.confirmed_brokers.contains_key(&brokers));
    }

    /// Passes the result of the server's renewal to slow start. The canary limits get it too, because it may show
    /// that a revision works.
    fn update_pace(&mut self, host: &Identity, new: Option<&ServerRecord>) {
        // A failure restarts slow start, unless we expected that the server would not come back.
        if let Some(at) = new.filter(|new| !new.is_expected_to_stay_out()).and_then(ServerRecord::failed_at) {
            self.pace.note_failure(at);
        }

        let result = new.and_then(ProvisioningResult::of);
        if let Some(result) = &result {
            self.canary_limits.note(&result.provisioning);
        }

        let renewal = result.filter(|result| result.provisioning.is_renewal);
        let renewed_with = match &renewal {
            Some(result) if result.is_confirmed() => Some(result.provisioning.revision.clone()),
            _ => None,
        };

        self.pace.set(host, renewal);
        if let Some(revision) = renewed_with {
            self.canary_limits.note_renewals(&revision, self.pace.results());
        }
    }

    /// Updates the indexes and the preflight results for a record that is about to be replaced.
    fn update_indexes(&mut self, host: &Identity, new: Option<&ServerRecord>) {
        self.count_network(host, new.and_then(|new| new.placement.network.as_ref()));
        self.count_brokers(host, new);

        let old = self.servers.get(host);

        match (old, new) {
            (_, None) => self.preflight_results.remove(host),
            // We have no connection to the server's network, so we cannot renew the server.
            (_, Some(new)) if new.is_unmonitored() => self.preflight_results.remove(host),
            (Some(old), Some(new)) if old.snapshot == new.snapshot => {
                // The snapshot is the same, so the result is kept unless the server has since proven its token, or has
                // answered an authorization check, which can refute a predicted refusal.
                let is_in_doubt = self
                    .preflight_results
                    .get(host)
                    .is_some_and(|found| found.reason == Some(PreflightReason::CallerDenied));
                if old.token_verified_at != new.token_verified_at
                    || (is_in_doubt && old.authorization_result != new.authorization_result)
                {
                    self.preflight_results.mark_stale(host);
                }
            }
            // A reprovision request moves the facts into the record, which changes the snapshot. The result is kept,
            // because the request needs it.
            (Some(old), Some(new))
                if (old.is_reprovisioning() || new.is_reprovisioning())
                    && old.credential.issued == new.credential.issued =>
            {
                self.preflight_results.mark_stale(host);
            }
            // The record is new or has another snapshot, so an earlier result doesn't apply.
            (_, Some(_)) => self.preflight_results.reset(host),
        }

        self.authorization_checks.note(host, new);

        let in_service = new.filter(|new| {
            (new.is_configured() || new.was_sent_to_unmonitored_network())
                && new.has_served()
                && !new.is_in_renewal()
        });
        if in_service.is_some_and(|new| new.has_outstanding_steps() || new.has_unreadable_steps()) {
            self.with_outstanding_steps.insert(host.clone());
        } else {
            self.with_outstanding_steps.remove(host);
        }

        if new.is_some_and(|new| {
            new.is_in_renewal() || new.awaits_authorization_check() || new.failed_at().is_some()
        }) {
            self.open_renewals.insert(host.clone());
        } else {
            self.open_renewals.remove(host);
        }

        if new.is_some_and(ServerRecord::is_reprovisioning) {
            self.reprovisioning.insert(host.clone());
        } else {
            self.reprovisioning.remove(host);
        }

        if new.is_some_and(|new| new.request.is_some() && !new.is_reprovisioning()) {
            self.requested.insert(host.clone());
        } else {
            self.requested.remove(host);
        }
    }

    /// Removes a record, but lets its result keep counting for the canary limits and for slow start.
    pub(super) fn discard(&mut self, host: &Identity) {
        self.generation += 1;
        self.update_indexes(host, None);

        if let Some(name) = self.servers.remove(host).and_then(|old| old.serves_as) {
            self.renamed.remove(&name);
        }
        self.awaited.remove(host);
        self.slots.remove(host);
    }
}
