//! The roster: an instance's list of the servers in provisioning mode, which decides whose provisioning attempt starts
//! next. It performs no I/O, and takes the time and random numbers as parameters. The `Scheduler` actor carries out its
//! decisions.
//!
//! A server is added before its first RPC call, and stays until its provider steps are final or undone. It has one
//! entry and one state, so it cannot be queued twice. Every state change goes through `set_state`, which keeps the
//! counters, the queue and the timeouts consistent.
//!
//! Each attempt occupies one of `in_flight` concurrency slots, called *lanes*. An attempt whose server doesn't
//! answer soon is *silent*: it keeps waiting, but frees its lane. `settings.silent` limits the number of silent
//! attempts, and `counts.provisioning` includes them. *Urgent* servers go first: those with an interrupted attempt,
//! and those told to reprovision or to update.
//!
//! A server has *answered* if it has replied to a discovery or an RPC call. Otherwise it is only *announced*: we know
//! it from a startup event, which anyone could have sent.
//!
//! Entries that are *hidden* are left out of `counts`, because another instance has tried the server more recently and
//! reports it.

mod departures;
mod elsewhere;
mod entry;
mod operator;
mod outcomes;
mod pending;
mod provider_steps;
mod queue;
mod reprovisions;
mod restore;
mod settings;
mod sightings;
mod timeouts;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use quartermaster_proto::choria::identity::Identity;
use quartermaster_proto::helper::HelperReply;

pub use self::departures::Confirmation;
pub use self::entry::ServerState;
pub(crate) use self::entry::{ContactPhase, Departure, RosterEntry};
pub(crate) use self::outcomes::AfterAttempt;
pub(crate) use self::provider_steps::AbandonedSteps;
use self::queue::{Priority, Queue};
pub(super) use self::reprovisions::OpenReprovisions;
pub use self::sightings::Sighting;
pub(crate) use self::sightings::SightingOutcome;
use crate::host::Commitment;
use crate::journal::LastCommand;
use crate::model::{Counts, HostState};
pub use settings::{RetryPolicy, RosterSettings};

/// How long a restarting server usually still answers discovery: 2 s delay, plus the start of the process and
/// some margin.
const RESTART_GRACE: Duration = Duration::from_secs(15);
/// How long to ignore sightings of a server that is updating itself.
const UPDATE_GRACE: Duration = Duration::from_secs(10);
/// How long an unreachable server counts as possibly configured. It may be behind a suspended broker and must
/// not be configured again when it becomes reachable.
const UNFINISHED_GRACE: Duration = Duration::from_mins(15);
/// Maximum duration of one discovery. All replies to it arrive within this time.
const MAX_DISCOVERY_TIME: Duration = Duration::from_secs(5);

/// A server whose attempt may start now.
#[derive(Debug)]
pub struct AttemptTurn {
    pub identity: Identity,
    /// Identifies the attempt. Unique among all servers in this roster.
    pub attempt_id: u64,
    /// Counts this server's attempts, starting at 1.
    pub attempt: u32,
    /// The helper's response from an earlier attempt that found the server locked by another provisioner.
    pub reply: Option<Arc<HelperReply>>,
    /// Where the attempt records that the server may be configured. The attempt loses write access when it ends or
    /// is replaced.
    pub commitment: Commitment,
    /// Time in the queue.
    pub waited: Duration,
}

/// A state change outside of an attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RosterEvent {
    /// The server has disappeared and was removed.
    AgedOut(Identity),
    /// The server needs nothing more and was removed from the list.
    Released(Identity),
}

#[derive(Debug)]
pub struct Roster {
    settings: RosterSettings,
    /// Looks up which servers are being reprovisioned.
    pub(super) reprovisions: OpenReprovisions,
    /// Ordered like the records, so that both can be read side by side. Boxed, because the map has up to twice as
    /// many places as entries.
    hosts: BTreeMap<Identity, Box<RosterEntry>>,
    queue: Queue,
    /// The servers' timeouts, earliest first.
    due: BTreeSet<(Instant, Identity)>,
    /// The server of each running attempt, by `AttemptTurn::attempt_id`.
    attempts: HashMap<u64, Identity>,
    next_attempt_id: u64,
    /// How many schedulers have taken over this roster. The roster outlives a restart of the actor, and `recover` adds
    /// one for each new scheduler.
    scheduler_generation: u64,
    counts: Counts,
    /// The part of `counts` that another instance reports.
    hidden: Counts,
    /// The part of `counts` that was not admitted and is being rechecked. Operators still see these machines as
    /// pending.
    rechecking: Counts,
    /// Number of attempts that wait for the first answer of a server known only from its startup event.
    first_contact_count: usize,
    /// The servers that have left provisioning mode, and when, oldest first.
    departed: VecDeque<(Instant, Identity)>,
    /// The servers that were removed for any reason since [`Self::take_removed`] was called. The scheduler then lets
    /// the tracker drop the records that it no longer needs.
    removed: Vec<Identity>,
    /// This list and the next two collect changes until the scheduler takes them, because the roster does no I/O.
    events: Vec<RosterEvent>,
    /// The servers whose provider steps are final or undone, so that the journal can drop them.
    finished_steps: Vec<Identity>,
    /// Provider steps that will not be undone, which the scheduler logs.
    abandoned_steps: Vec<AbandonedSteps>,
}

impl Roster {
    pub fn new(settings: RosterSettings) -> Self {
        Self {
            settings,
            reprovisions: OpenReprovisions::default(),
            hosts: BTreeMap::new(),
            queue: Queue::default(),
            due: BTreeSet::new(),
            attempts: HashMap::new(),
            next_attempt_id: 1,
            scheduler_generation: 0,
            counts: Counts::default(),
            hidden: Counts::default(),
            rechecking: Counts::default(),
            first_contact_count: 0,
            departed: VecDeque::new(),
            removed: Vec::new(),
            events: Vec::new(),
            finished_steps: Vec::new(),
            abandoned_steps: Vec::new(),
        }
    }

    /// The number of the current scheduler. Earlier ones must not start attempts, because nobody would learn how those
    /// end.
    pub const fn scheduler_generation(&self) -> u64 {
        self.scheduler_generation
    }

    /// Number of servers per state. All that have left provisioning mode count as `restarting`.
    pub fn counts(&self) -> Counts {
        let mut counts = self.counts;
        for state in HostState::ALL {
            *counts.of_mut(state) -= self.hidden.of(state) + self.rechecking.of(state);
            counts.pending += self.rechecking.of(state);
        }

        counts.silent = counts.silent.min(counts.provisioning);
        counts
    }

    pub fn get(&self, identity: &Identity) -> Option<&RosterEntry> {
        self.hosts.get(identity).map(Box::as_ref)
    }

    /// When [`Self::handle_timeouts`] must be called next.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.due.first().map(|(when, _)| *when)
    }

    /// Returns and clears the state changes that happened outside of an attempt.
    pub(crate) fn take_events(&mut self) -> Vec<RosterEvent> {
        std::mem::take(&mut self.events)
    }

    pub(crate) fn take_removed(&mut self) -> Vec<Identity> {
        std::mem::take(&mut self.removed)
    }

    /// Returns the next server whose attempt may start, if a lane is free.
    pub fn start_next(&mut self, now: Instant) -> Option<AttemptTurn> {
        // Startup events are easy to forge, and attempts for servers that don't exist must not take all lanes. An
        // announced server therefore only starts while less than half of the room for silent attempts is in use, or
        // while announced servers occupy less than half of the lanes.
        let include_announced = self.counts.silent < self.settings.silent.div_ceil(2)
            || self.first_contact_count < self.settings.in_flight.div_ceil(2);

        // Urgent attempts may use twice the lanes, to avoid a deadlock. Attempts of new servers can fill all lanes
        // while they wait for canary slots. The earlier servers that hold those slots may need another attempt before
        // they come up, after an interruption or an update.
        let lanes = self.settings.in_flight;
        if let Some(urgent) = self.start_from_queue(now, 2 * lanes, Queue::take_urgent) {
            return Some(urgent);
        }

        self.start_from_queue(now, lanes, |queue| queue.take(include_announced))
    }

    /// Like [`Self::start_next`], but only for servers whose attempt was interrupted between `configure` and the
    /// restart. An instance that takes no new servers, as during a pause, may still finish those.
    pub(crate) fn start_unfinished(&mut self, now: Instant) -> Option<AttemptTurn> {
        self.start_from_queue(now, self.settings.in_flight, Queue::take_unfinished)
    }

    /// Like [`Self::start_next`], but only for servers that were told to reprovision or to update. They are out of
    /// service, so they are provisioned even during a pause.
    pub(crate) fn start_returned(&mut self, now: Instant) -> Option<AttemptTurn> {
        self.start_from_queue(now, 2 * self.settings.in_flight, Queue::take_returned)
    }

    /// Starts an attempt for the first server from `next` that still exists, if fewer than `lanes` lanes are in use.
    fn start_from_queue(
        &mut self,
        now: Instant,
        lanes: usize,
        mut next: impl FnMut(&mut Queue) -> Option<Identity>,
    ) -> Option<AttemptTurn> {
        while self.counts.provisioning - self.counts.silent < lanes {
            let identity = next(&mut self.queue)?;
            let Some(entry) = self.hosts.get_mut(&identity) else { continue };

            // Provider steps that are due need no reachable server.
            let is_gone = now.saturating_duration_since(entry.last_present()) >= 2 * self.settings.interval;
            if is_gone && !entry.has_steps_due() {
                // Discovery should have seen the server again by now. It is gone, and a call would only time
                // out.
                self.handle_vanished(&identity, now);
                continue;
            }

            let attempt_id = self.next_attempt_id;
            self.next_attempt_id += 1;
            entry.waited = now.saturating_duration_since(entry.state.since());
            let turn = AttemptTurn {
                identity: identity.clone(),
                attempt_id,
                attempt: entry.attempt(),
                reply: entry.reply.take(),
                commitment: entry.commitment.clone(),
                waited: entry.waited,
            };

            let state = ServerState::Provisioning {
                attempt_id,
                since: now,
                phase: ContactPhase::Contacting,
                is_in_service: false,
            };
            self.set_state(&identity, state, None);
            self.attempts.insert(attempt_id, identity);
            return Some(turn);
        }
        None
    }

    /// Handles a server that has not answered soon, or has yet to attest its host key: while its attempt keeps
    /// waiting, another server gets its lane. Vanished servers therefore don't delay the others.
    pub(crate) fn note_silent(&mut self, attempt_id: u64) {
        let Some(identity) = self.attempts.get(&attempt_id).cloned() else { return };
        let Some(entry) = self.hosts.get(&identity) else { return };

        // Half of the room for silent attempts is reserved for servers that have answered before. If there is no room,
        // the attempt keeps its lane.
        let max_silent =
            if entry.has_answered { self.settings.silent } else { self.settings.silent.div_ceil(2) };
        if self.counts.silent < max_silent {
            self.change_entry(&identity, |entry| {
                if let ServerState::Provisioning { phase, .. } = &mut entry.state {
                    *phase = ContactPhase::Silent;
                }
            });
        }
    }

    /// Handles the first answer to an attempt.
    pub fn note_answered(&mut self, attempt_id: u64) {
        let Some(identity) = self.attempts.get(&attempt_id).cloned() else { return };
        self.change_entry(&identity, |entry| {
            entry.has_answered = true;
            if let ServerState::Provisioning { phase, .. } = &mut entry.state {
                *phase = ContactPhase::Answered;
            }
        });
    }

    /// Records that the server may be configured, as this attempt would.
    #[cfg(test)]
    pub(crate) fn commit(&self, attempt_id: u64, resume: crate::host::Resume) -> bool {
        let entry = self.attempts.get(&attempt_id).and_then(|identity| self.hosts.get(identity));
        entry.is_some_and(|entry| entry.commitment.commit(Some(resume)))
    }

    /// Removes and returns all servers that wait for an attempt. Called when this instance loses leadership.
    pub(crate) fn forget_idle(&mut self, now: Instant) -> Vec<Identity> {
        let idle: Vec<_> = self
            .hosts
            .iter()
            .filter(|(_, entry)| entry.is_idle())
            .map(|(identity, _)| identity.clone())
            .collect();

        let mut forgotten = Vec::new();
        for identity in idle {
            // The new leader may take over the interrupted attempt. But only this instance can finish or undo its
            // provider steps, so the server stays if it has any.
            self.give_up_attempt(&identity);
            if self.get(&identity).is_some_and(RosterEntry::has_steps_due) || self.resume_with_undo(&identity)
            {
                self.set_retrying(&identity, now, self.settings.interval, now);
            } else {
                self.remove(&identity);
                forgotten.push(identity);
            }
        }
        forgotten
    }

    pub(crate) fn host_of(&self, attempt_id: u64) -> Option<&Identity> {
        self.attempts.get(&attempt_id)
    }

    /// Adds a server to the queue. Servers with an unfinished attempt and those that were told to reprovision or to
    /// update have priority.
    fn enqueue(&mut self, identity: &Identity, now: Instant, priority: Priority) {
        let Some(entry) = self.hosts.get(identity) else { return };
        let priority = match entry.state {
            _ if entry.commitment.resume().is_some() => Priority::Unfinished,
            ServerState::Left {
                how: Departure::Told(LastCommand::Update | LastCommand::Reprovision),
                ..
            } => Priority::Returned,
            _ => priority,
        };
        let position = self.queue.push(priority, identity.clone());

        // A server known only from its startup event must answer the next discovery, which starts within a
        // quarter of the interval.
        let due =
            (priority == Priority::Announced).then(|| now + self.settings.interval / 2 + MAX_DISCOVERY_TIME);
        self.set_state(identity, ServerState::Waiting { since: now, position }, due);
    }

    /// Makes room for another server. If the new server has answered, it can replace the least important one
    /// in the queue. Returns false if the roster is full.
    fn make_room(&mut self, answered: bool) -> bool {
        // Room for a full queue, as many servers again in other states, and those that have left provisioning mode.
        let max_servers = self.settings.queue.saturating_mul(2).saturating_add(departures::MAX_DEPARTED);
        if self.counts.waiting < self.settings.queue && self.hosts.len() < max_servers {
            return true;
        }
        if !answered {
            return false;
        }

        let Some(least_important) = self.queue.eviction_candidate().cloned() else { return false };
        self.age_out(&least_important);
        true
    }

    /// Changes a server's state and updates the counters, the queue and the timer. All state changes must go
    /// through this function.
    fn set_state(&mut self, identity: &Identity, state: ServerState, due: Option<Instant>) {
        self.remove_from_counts(identity);
        let Some(entry) = self.hosts.get_mut(identity) else { return };

        // The instance that has tried a server last is the one that reports it.
        if matches!(state, ServerState::Provisioning { .. } | ServerState::Left { .. }) {
            entry.is_hidden = false;
        }
        // A machine that admission has refused is rechecked by a new attempt. The flag lasts from its queueing until
        // that attempt ends.
        entry.is_rechecking = match state {
            ServerState::Waiting { position, .. } => position.is_pending() && !entry.is_hidden,
            ServerState::Provisioning { .. } => entry.is_rechecking,
            _ => false,
        };

        entry.state = state;
        entry.due = due;
        self.add_to_counts(identity);
    }

    /// Changes an entry without changing its state, and corrects the counters that depend on whether the server has
    /// answered.
    fn change_entry(&mut self, identity: &Identity, change: impl FnOnce(&mut RosterEntry)) {
        let Some(entry) = self.hosts.get_mut(identity) else { return };
        if entry.is_silent() {
            self.counts.silent -= 1;
        }
        if entry.is_first_contact() {
            self.first_contact_count -= 1;
        }

        change(entry);

        if entry.is_silent() {
            self.counts.silent += 1;
        }
        if entry.is_first_contact() {
            self.first_contact_count += 1;
        }
    }

    /// Adds a server. The caller then sets its state.
    fn insert(&mut self, identity: &Identity, entry: RosterEntry) {
        self.hosts.insert(identity.clone(), Box::new(entry));
        self.add_to_counts(identity);
    }

    fn remove(&mut self, identity: &Identity) {
        self.remove_from_counts(identity);
        if let Some((identity, _)) = self.hosts.remove_entry(identity) {
            self.removed.push(identity);
        }
    }

    /// Removes a server that has disappeared, and reports it.
    fn age_out(&mut self, identity: &Identity) {
        self.remove(identity);
        self.events.push(RosterEvent::AgedOut(identity.clone()));
    }

    /// Adds a server to the counters and the timer, according to its state.
    fn add_to_counts(&mut self, identity: &Identity) {
        let Some(entry) = self.hosts.get_mut(identity) else { return };
        if entry.must_undo()
            && matches!(entry.state, ServerState::Retrying { .. } | ServerState::Failed { .. })
        {
            // A failed server is not retried, so it is also `undecided`: an operator must decide about its steps.
            entry.is_in_pending_undo = true;
            self.counts.pending_undo += 1;
            if matches!(entry.state, ServerState::Failed { .. }) {
                self.counts.undecided += 1;
            }
        }

        let state = entry.state.name().unwrap_or(HostState::Restarting);
        *self.counts.of_mut(state) += 1;
        if entry.is_hidden {
            *self.hidden.of_mut(state) += 1;
        }
        if entry.is_rechecking {
            *self.rechecking.of_mut(state) += 1;
        }

        if entry.is_silent() {
            self.counts.silent += 1;
        }
        if entry.is_first_contact() {
            self.first_contact_count += 1;
        }

        if let Some(when) = entry.due {
            self.due.insert((when, identity.clone()));
        }
    }

    /// Removes a server from the counters, the queue and the timer. Must be called before its state changes.
    fn remove_from_counts(&mut self, identity: &Identity) {
        let Some(entry) = self.hosts.get_mut(identity) else { return };
        if let Some(when) = entry.due.take() {
            self.due.remove(&(when, identity.clone()));
        }
        if let ServerState::Waiting { position, .. } = entry.state {
            self.queue.remove(position);
        }

        entry.remove_from_undo_counts(&mut self.counts);
        let state = entry.state.name().unwrap_or(HostState::Restarting);
        *self.counts.of_mut(state) -= 1;
        if entry.is_hidden {
            *self.hidden.of_mut(state) -= 1;
        }
        if entry.is_rechecking {
            *self.rechecking.of_mut(state) -= 1;
        }

        if entry.is_silent() {
            self.counts.silent -= 1;
        }
        if entry.is_first_contact() {
            self.first_contact_count -= 1;
        }
    }
}
