//! The records of all servers, with the indexes and judgements that follow from them. [`RecordTable::set`] keeps these up to date.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use quartermaster_proto::choria::Identity;
use tokio::time::Instant;

use super::record::{RecordPhase, ServerRecord};
use super::results::{ChangeOutcome, ChangeResult};
use crate::rollout::outlook::Rehearsals;
use crate::rollout::renewal::pace::RenewalPace;
use crate::rollout::renewal::schedule::RenewalSchedule;
use crate::rollout::staging::brake::Brakes;
use crate::snapshot::SealedSnapshot;

const MAX_SERVERS: usize = 500_000;

/// A server that is expected to answer, and when to ask it.
#[derive(Debug, Clone, Copy)]
pub struct Awaited {
    /// Since when this process has been able to see it in this phase.
    pub since: Instant,
    /// `None` until its first check is planned.
    pub next_check: Option<Instant>,
}

#[derive(Default)]
pub struct RecordTable {
    servers: BTreeMap<Identity, ServerRecord>,
    /// The names of servers that serve under another, by that name.
    renamed: HashMap<Identity, Identity>,
    /// Servers that are pending or stranded.
    pub awaited: HashMap<Identity, Awaited>,
    /// The number of the slot that each server holds.
    slots: HashMap<Identity, u64>,
    /// There is no login `fleet`, so a change counts as good unless its server comes back.
    is_blind: bool,
    pub brakes: Brakes,
    pub pace: RenewalPace,
    pub schedule: RenewalSchedule,
    pub rehearsals: Rehearsals,
    /// Servers that an operator wants called back, and that have not been called yet.
    pub requested: BTreeSet<Identity>,
    /// The size of all snapshots.
    pub snapshot_bytes: usize,
    /// Servers whose record has changed here and is not in the bucket yet.
    pub unwritten: BTreeSet<Identity>,
    /// Counts the changes, so that readers know when to count again.
    pub generation: u64,
}

impl RecordTable {
    pub fn new(brakes: Brakes, schedule: RenewalSchedule, is_blind: bool) -> Self {
        Self { is_blind, brakes, schedule, ..Self::default() }
    }

    pub fn get(&self, host: &Identity) -> Option<&ServerRecord> {
        self.servers.get(host)
    }

    pub fn phase(&self, host: &Identity) -> Option<RecordPhase> {
        self.get(host).map(ServerRecord::phase)
    }

    pub const fn all(&self) -> &BTreeMap<Identity, ServerRecord> {
        &self.servers
    }

    pub fn is_full(&self) -> bool {
        self.servers.len() >= MAX_SERVERS
    }

    /// The name in the record of the server that runs under this one.
    pub fn recorded_name<'a>(&'a self, running: &'a Identity) -> &'a Identity {
        self.renamed.get(running).unwrap_or(running)
    }

    /// The name under which this server runs.
    pub fn running_name(&self, host: &Identity) -> Identity {
        self.get(host).and_then(|record| record.serves_as.as_ref()).unwrap_or(host).clone()
    }

    pub fn awaited_records(&self) -> impl Iterator<Item = (&Identity, &ServerRecord)> {
        self.awaited.keys().filter_map(|host| Some((host, self.get(host)?)))
    }

    /// The numbers of the slots that servers hold.
    pub fn slots(&self) -> impl ExactSizeIterator<Item = u64> {
        self.slots.values().copied()
    }

    /// The due server that expires first.
    pub fn take_due(&mut self, now: i64) -> Option<Identity> {
        self.schedule.take_due(&self.servers, now)
    }

    /// Makes a server that was due a candidate again.
    pub fn plan_again(&mut self, host: &Identity) {
        if let Some(record) = self.servers.get(host) {
            self.schedule.add(host, record);
        }
    }

    /// Lets some time pass after a call that has failed.
    pub fn postpone(&mut self, host: &Identity, now: i64) {
        if let Some(record) = self.servers.get(host) {
            self.schedule.postpone(host, &record.credential, now);
        }
    }

    /// Notes what an answer or a failed call says. This is not worth a write.
    pub fn note(&mut self, host: &Identity, seen: Option<i64>, failure: Option<&str>) {
        if let Some(record) =
            self.servers.get_mut(host).filter(|record| record.phase() == RecordPhase::Serving)
        {
            record.seen = seen.unwrap_or(record.seen);
            record.failure = failure.map(str::to_owned).or(record.failure.take().filter(|_| seen.is_none()));
        }
    }

    /// See [`ServerRecord::follows`].
    pub fn follows(&mut self, host: &Identity, other: ServerRecord) {
        if let Some(record) = self.servers.get_mut(host) {
            record.follows(other);
        }
    }

    /// Replaces or removes a server's record, and returns the previous one.
    pub fn set(&mut self, host: &Identity, new: Option<ServerRecord>) -> Option<ServerRecord> {
        self.generation += 1;
        self.index_calls(host, new.as_ref());
        let old = self.servers.remove(host);
        if let Some(name) = old.as_ref().and_then(|old| old.serves_as.as_ref()) {
            self.renamed.remove(name);
        }
        let awaited = self.awaited.remove(host);
        let result = new.as_ref().and_then(ChangeResult::of);
        let mut admission = new.as_ref().and_then(ChangeResult::of_admission);
        match new.as_ref().map(ServerRecord::phase).filter(|_| self.is_blind) {
            Some(RecordPhase::Restarting) => {
                admission =
                    admission.map(|result| ChangeResult { outcome: ChangeOutcome::Confirmed, ..result });
            }
            Some(RecordPhase::Called) => admission = None,
            _ => {}
        }
        self.brakes.set(host, admission);
        match new.as_ref().and_then(|new| new.slot) {
            Some(slot) => self.slots.insert(host.clone(), slot.number),
            None => self.slots.remove(host),
        };
        if let Some(result) = &result {
            self.brakes.note(&result.change);
        }
        let renewal = result.filter(|result| result.change.is_renewal);
        let renewed_with =
            renewal.as_ref().filter(|it| it.is_confirmed()).map(|it| it.change.revision.clone());
        self.pace.set(host, renewal);
        if let Some(revision) = renewed_with {
            self.brakes.note_renewals(&revision, self.pace.results());
        }
        let Some(new) = new else { return old };
        if let Some(name) = &new.serves_as {
            // A census may have found it before this record arrived.
            if self.get(name).is_some_and(|sighted| sighted.version == 0) {
                self.discard(name);
            }
            self.renamed.insert(name.clone(), host.clone());
        }
        if new.phase().is_pending() || new.phase().is_stranded() {
            let is_same = old.as_ref().is_some_and(|old| (old.phase, old.since) == (new.phase, new.since));
            let fresh = Awaited { since: Instant::now(), next_check: None };
            self.awaited.insert(host.clone(), awaited.filter(|_| is_same).unwrap_or(fresh));
        }
        self.schedule.add(host, &new);
        self.servers.insert(host.clone(), new);
        old
    }

    /// Updates requests and rehearsals for a record that is about to be replaced.
    fn index_calls(&mut self, host: &Identity, new: Option<&ServerRecord>) {
        let old = self.servers.get(host);
        let size = |record: Option<&ServerRecord>| {
            record.and_then(|record| record.snapshot.as_ref()).map_or(0, SealedSnapshot::size)
        };
        self.snapshot_bytes = self.snapshot_bytes + size(new) - size(old);

        match (old, new) {
            (_, None) => self.rehearsals.remove(host),
            (Some(old), Some(new)) if old.snapshot == new.snapshot => {}
            (_, Some(_)) => self.rehearsals.reset(host),
        }

        if new.is_some_and(|new| new.request.is_some() && !new.called_back) {
            self.requested.insert(host.clone());
        } else {
            self.requested.remove(host);
        }
    }

    /// Removes a record that says nothing worth keeping. Its result still counts.
    pub fn discard(&mut self, host: &Identity) {
        self.generation += 1;
        self.index_calls(host, None);
        if let Some(name) = self.servers.remove(host).and_then(|old| old.serves_as) {
            self.renamed.remove(&name);
        }
        self.awaited.remove(host);
        self.slots.remove(host);
    }
}
