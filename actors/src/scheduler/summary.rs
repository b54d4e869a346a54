//! Joins the two sources of a server's state into one [`ServerSummary`], from which the `Scheduler` filters, counts
//! and groups servers.
//!
//! The roster has the servers that are in provisioning mode or have recently left it. The stored records have all
//! servers from their `configure` on, and the instances of a cluster may share them. A [`Fleet`] yields each server
//! once. Summaries borrow from both sources, so a list of a large fleet only allocates its page.

use std::time::Duration;

use itertools::{EitherOrBoth, Itertools as _};
use quartermaster_proto::choria::Identity;

use super::{Departure, Roster, RosterEntry, Scheduler, ServerState};
use crate::journal::LastCommand;
use crate::model::HostState;
use crate::model::reason::FailureReason;
use crate::servers::UnixSeconds;
use crate::servers::record::ServerRecord;
use crate::servers::state::TrackerState;

/// What this instance knows of one server.
pub(super) struct ServerSummary<'a> {
    pub name: &'a Identity,
    /// The state that operators see.
    pub state: HostState,
    /// `None` if the roster doesn't list the server.
    pub entry: Option<&'a RosterEntry>,
    record: Option<(&'a ServerRecord, &'a Fleet<'a>)>,
    /// The server is in service, although a provider step with `once` is still to be done.
    has_outstanding_step: bool,
}

impl<'a> ServerSummary<'a> {
    pub(super) fn new(
        name: &'a Identity,
        entry: Option<&'a RosterEntry>,
        record: Option<(&'a ServerRecord, &'a Fleet<'a>)>,
    ) -> Self {
        let recorded = record.map(|(record, _)| record.phase().state());
        let state = match entry {
            Some(entry) => shown_state(entry, recorded),
            // A server with neither source was shut down, and keeps the state that it had in the roster.
            None => recorded.unwrap_or(HostState::Deferred),
        };
        let has_outstanding_step =
            record.is_some_and(|(_, fleet)| fleet.with_outstanding_steps.binary_search(name).is_ok());

        Self { name, state, entry, record, has_outstanding_step }
    }

    /// The state according to the server's record alone.
    pub(super) fn recorded_state(&self) -> Option<HostState> {
        self.record.map(|(record, _)| record.phase().state())
    }

    /// The cause and the reason for which the server needs attention.
    pub(super) fn problem(&self) -> Option<(&'a str, FailureReason)> {
        let failure = self.entry.and_then(RosterEntry::problem);
        failure.map(|failure| (&*failure.cause, failure.reason())).or_else(|| self.step_failure())
    }

    /// The cause and the reason of the failure that is displayed, even if it no longer needs attention.
    pub(super) fn last_failure(&self) -> Option<(&'a str, FailureReason)> {
        let failure = self.entry.and_then(RosterEntry::last_failure);
        failure.map(|failure| (&*failure.cause, failure.reason())).or_else(|| self.step_failure())
    }

    fn step_failure(&self) -> Option<(&'a str, FailureReason)> {
        self.has_outstanding_step.then_some((FailureReason::Step.name(), FailureReason::Step))
    }

    /// The reason for which the state alone needs attention. A server in an unmonitored network is expected to stay
    /// unconfirmed.
    pub(super) fn reason_of_state(&self) -> Option<FailureReason> {
        let is_expected = self.state == HostState::Unconfirmed
            && self.recorded_state() == Some(HostState::Unconfirmed)
            && self.record.is_some_and(|(record, _)| record.is_unmonitored());
        FailureReason::of_state(self.state).filter(|_| !is_expected)
    }

    /// See [`TrackerState::needs_renewal_within`].
    pub(super) fn needs_renewal_within(&self, time: Duration) -> bool {
        self.record.is_some_and(|(record, fleet)| fleet.state.needs_renewal_within(record, time, fleet.now))
    }
}

/// The state that operators see. A server that has left provisioning mode has the state of its record, or is
/// unconfirmed if it has no record.
pub(super) fn shown_state(entry: &RosterEntry, record: Option<HostState>) -> HostState {
    // A machine that was not admitted stays pending while it is being rechecked.
    if entry.is_rechecking {
        return HostState::Pending;
    }

    match entry.state {
        // The server has left provisioning mode during its attempt, which only waits for a lost reply.
        ServerState::Provisioning { is_in_service: true, .. } => match record {
            Some(HostState::Serving) => HostState::Serving,
            _ => HostState::Provisioning,
        },
        // A server that was shut down is shown as deferred. If we had reprovisioned it first, its record says absent,
        // which is shown instead.
        ServerState::Left { how: Departure::Told(LastCommand::ShutDown), .. } => match record {
            Some(HostState::Absent) => HostState::Absent,
            _ => HostState::Deferred,
        },
        state => state.name().or(record).unwrap_or(HostState::Unconfirmed),
    }
}

/// The roster and the records at one moment.
pub(super) struct Fleet<'a> {
    roster: &'a Roster,
    state: &'a TrackerState,
    now: UnixSeconds,
    /// Sorted by name.
    with_outstanding_steps: Vec<Identity>,
    /// Records only stay up to date if this instance can ping running servers, or shares them with others.
    are_records_current: bool,
    are_records_shared: bool,
}

impl Fleet<'_> {
    pub(super) fn server<'a>(&'a self, name: &'a Identity) -> ServerSummary<'a> {
        ServerSummary::new(name, self.entry(name), self.state.records.get(name).map(|record| (record, self)))
    }

    /// The servers that operators see by default.
    pub(super) fn listed_servers(&self) -> impl Iterator<Item = ServerSummary<'_>> {
        self.servers(false)
    }

    /// First the servers in the roster, and then those that only have a record. Records that may be stale are left
    /// out, unless `with_stale` is true.
    pub(super) fn servers(&self, with_stale: bool) -> impl Iterator<Item = ServerSummary<'_>> {
        let entries = self.roster.entries().filter(|(_, entry)| !entry.is_hidden);
        let joined = entries.merge_join_by(self.state.records.all(), |(name, _), (other, _)| name.cmp(other));

        joined.filter_map(move |sources| match sources {
            EitherOrBoth::Both((name, entry), (_, record)) => {
                Some(ServerSummary::new(name, Some(entry), Some((record, self))))
            }
            EitherOrBoth::Left((name, entry)) => Some(ServerSummary::new(name, Some(entry), None)),
            EitherOrBoth::Right((name, record)) => (self.are_records_current || with_stale)
                .then(|| ServerSummary::new(name, None, Some((record, self)))),
        })
    }

    /// The records that other instances have too, with nothing but their own state.
    pub(super) fn shared_servers(&self) -> impl Iterator<Item = ServerSummary<'_>> {
        let records = self.are_records_shared.then(|| self.records()).into_iter().flatten();
        records.map(|server| ServerSummary { has_outstanding_step: false, ..server })
    }

    fn records(&self) -> impl Iterator<Item = ServerSummary<'_>> {
        let records = self.state.records.all().iter();
        records.map(|(name, record)| ServerSummary::new(name, None, Some((record.as_ref(), self))))
    }

    /// An entry is hidden if another instance has tried the server since, and lists it.
    fn entry(&self, name: &Identity) -> Option<&RosterEntry> {
        self.roster.get(name).filter(|entry| !entry.is_hidden)
    }
}

impl Scheduler {
    /// The lock on the records is held while `read` runs, so it must not use the `ServerStore`.
    pub(super) fn read_fleet<T>(&self, roster: &Roster, read: impl FnOnce(&Fleet<'_>) -> T) -> T {
        let store = &self.tracker().store;
        let with_outstanding_steps = store.with_outstanding_steps();
        let state = store.lock();

        read(&Fleet {
            roster,
            state: &state,
            now: store.now(),
            with_outstanding_steps,
            are_records_current: store.has_fleet_connection_or_bucket(),
            are_records_shared: store.is_shared(),
        })
    }
}
