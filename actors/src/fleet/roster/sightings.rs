//! Handles sightings of servers.
//!
//! Startup events are only hints, because anyone with a provisioning token can publish them in the name of any server.
//! An event can add a new server to the queue, but can't do any harm otherwise. For example, a server only counts as
//! back in provisioning mode when it answers discovery.

use std::time::{Duration, Instant};

use quartermaster_proto::choria::identity::Identity;

use super::queue::Priority;
use super::{
    COMES_BACK_WITHIN, MAX_SETTLED, RESTART_GRACE, Roster, RosterEntry, RosterEvent, SETTLED_FOR,
    ServerState, UNFINISHED_GRACE, UPDATE_GRACE,
};
use crate::journal::{AttemptFailure, LastCommand};
use crate::model::CycleError;

/// How a server was seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sighting {
    /// The server answered discovery.
    Answered,
    /// The server published a startup event.
    Started {
        /// Digest of the event's ID.
        event: u64,
        /// The event's timestamp, in Unix seconds by the server's clock.
        stamp: i64,
        /// The current time, in Unix seconds by this instance's clock.
        now: i64,
    },
}

/// The result of a sighting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SightingOutcome {
    /// The server is now in the queue.
    Queued,
    /// The queue is full. If the server exists, it will answer the next discovery.
    QueueFull,
    /// Nothing to do: the server is already in a cycle or waiting.
    Known,
    /// The startup event is a duplicate, out of order, or older than two discovery intervals.
    Replayed,
    /// The server is still in provisioning mode after its restart. This counts as a failed attempt.
    CameBack {
        /// Number of the failed attempt.
        attempt: u32,
        /// Delay before the next attempt. `None` if the server is given up.
        retry_in: Option<Duration>,
    },
}

impl Roster {
    /// Handles a sighting of a server in provisioning mode.
    pub fn notice(
        &mut self,
        identity: &Identity,
        sighting: Sighting,
        now: Instant,
        random: f64,
    ) -> SightingOutcome {
        if self.is_stale(sighting) {
            return SightingOutcome::Replayed;
        }
        let answered = sighting == Sighting::Answered;
        if answered {
            let position = self.hosts.get(identity).and_then(|entry| match entry.state {
                ServerState::Waiting { position, .. } => Some(position),
                _ => None,
            });
            self.queue.note_answer(position, now);
        }
        let priority = if answered { Priority::Answered } else { Priority::Announced };
        let Some(entry) = self.hosts.get(identity) else {
            if !self.make_room(answered) {
                return SightingOutcome::QueueFull;
            }
            let mut entry = RosterEntry::new(now);
            entry.note_sighting(sighting);
            self.insert(identity, entry);
            self.enqueue(identity, now, priority);
            return SightingOutcome::Queued;
        };
        if let Sighting::Started { event, stamp, .. } = sighting
            && entry.has_seen(event, stamp)
        {
            return SightingOutcome::Replayed;
        }
        let unseen_for = now.saturating_duration_since(entry.history.last_seen);
        self.change(identity, |entry| {
            entry.history.last_seen = now;
            entry.note_sighting(sighting);
        });
        let outcome = if answered {
            self.notice_answer(identity, unseen_for, now, random)
        } else {
            self.notice_start(identity, now)
        };
        outcome.unwrap_or(SightingOutcome::Known)
    }

    /// Handles the discovery reply of a known server.
    fn notice_answer(
        &mut self,
        identity: &Identity,
        unseen_for: Duration,
        now: Instant,
        random: f64,
    ) -> Option<SightingOutcome> {
        let entry = self.hosts.get_mut(identity)?;
        let state_for = now.saturating_duration_since(entry.state.since());
        let announced = entry.announced_return.take();
        let announced_return = announced.is_some();
        // A server that stays in provisioning mode says so right after its restart. One that says so later has been
        // serving, which this instance can't see, and somebody has called it back.
        let was_serving = !self.sees_restarts
            && !entry.must_continue()
            && announced.is_some_and(|at| match entry.state {
                ServerState::Restarting { since, .. } => at >= since + RESTART_GRACE,
                state => matches!(state, ServerState::Unconfirmed { .. }),
            });
        let priority = match entry.state {
            ServerState::Waiting { since, position } if position.priority() == Priority::Announced => {
                self.enqueue(identity, since, Priority::Answered);
                return None;
            }
            _ if was_serving => {
                entry.drop_resume();
                Priority::Answered
            }
            ServerState::Restarting { command: LastCommand::Reprovision, .. } => Priority::Returned,
            ServerState::Restarting { command: LastCommand::Restart, .. } if announced_return => {
                return Some(self.came_back(identity, now, random));
            }
            // The restart was sent without a reply and did not reach the server.
            ServerState::Restarting { command: LastCommand::Restart, .. }
                if entry.must_continue() && state_for >= RESTART_GRACE =>
            {
                Priority::Retry
            }
            ServerState::Restarting { command: LastCommand::Update, .. } if state_for >= UPDATE_GRACE => {
                Priority::Retry
            }
            // The server was put back into provisioning mode. Shortly after the restart, this could also be a delayed
            // reply from before it.
            ServerState::Serving { .. } if announced_return || state_for >= RESTART_GRACE => {
                Priority::Answered
            }
            // With a short `confirm_within`, it may not even have begun its restart.
            ServerState::Unconfirmed { command: LastCommand::Restart, .. }
                if !announced_return && state_for + self.settings.confirm_within < RESTART_GRACE =>
            {
                return None;
            }
            ServerState::Unconfirmed { .. } if entry.must_continue() && unseen_for < UNFINISHED_GRACE => {
                Priority::Retry
            }
            ServerState::Unconfirmed { command: LastCommand::Restart, .. }
                if state_for < COMES_BACK_WITHIN && !entry.must_continue() =>
            {
                return Some(self.came_back(identity, now, random));
            }
            ServerState::Unconfirmed { .. } => {
                entry.drop_resume();
                Priority::Answered
            }
            ServerState::Waiting { .. }
            | ServerState::Provisioning { .. }
            | ServerState::Restarting { .. }
            | ServerState::Serving { .. }
            | ServerState::Retrying { .. }
            | ServerState::Failed { .. } => return None,
        };
        self.enqueue(identity, now, priority);
        Some(SightingOutcome::Queued)
    }

    /// Handles a startup event of a known server.
    fn notice_start(&mut self, identity: &Identity, now: Instant) -> Option<SightingOutcome> {
        let entry = self.hosts.get_mut(identity)?;
        let state_for = now.saturating_duration_since(entry.state.since());
        let again = match entry.state {
            ServerState::Waiting { .. } | ServerState::Provisioning { .. } => return None,
            ServerState::Restarting { command: LastCommand::Restart, .. }
            | ServerState::Serving { .. }
            | ServerState::Unconfirmed { .. } => {
                entry.announced_return.get_or_insert(now);
                false
            }
            ServerState::Restarting { .. } => true,
            ServerState::Retrying { .. } => state_for >= self.settings.retry.first,
            ServerState::Failed { .. } => state_for >= self.settings.retry.cap && !entry.is_in_doubt(),
        };
        if !again {
            return None;
        }
        // The server has started again in provisioning mode, so what an earlier cycle sent has no effect.
        entry.drop_resume();
        self.enqueue(identity, now, Priority::Retry);
        Some(SightingOutcome::Queued)
    }

    /// Handles a running server that was told to return to provisioning mode.
    pub(crate) fn called_back(&mut self, identity: &Identity, now: Instant) {
        match self.hosts.get(identity).map(|entry| entry.state) {
            None => self.insert(identity, RosterEntry { answered: true, ..RosterEntry::new(now) }),
            Some(
                ServerState::Serving { .. }
                | ServerState::Unconfirmed { .. }
                | ServerState::Restarting { .. },
            ) => {
                self.finish_steps(identity);
                self.change(identity, RosterEntry::drop_resume);
            }
            Some(_) => return,
        }
        self.set_restarting(identity, LastCommand::Reprovision, now, now);
    }

    /// Handles a server that was called back and waits in provisioning mode. It is out of service, so it skips its retry delay.
    pub(crate) fn returned(&mut self, identity: &Identity, now: Instant) {
        self.called_back(identity, now);
        let Some(entry) = self.hosts.get_mut(identity) else { return };
        (entry.history.last_seen, entry.answered) = (now, true);
        match entry.state {
            ServerState::Provisioning { .. } => {}
            ServerState::Waiting { position, .. } if position.priority() <= Priority::Returned => {}
            _ if entry.needs_operator() => {}
            _ => self.enqueue(identity, now, Priority::Returned),
        }
    }

    /// Handles a server that has left provisioning mode. Returns the time since the start of its cycle, if this is new.
    pub(crate) fn confirm(&mut self, identity: &Identity, now: Instant) -> Option<Duration> {
        let entry = self.hosts.get_mut(identity)?;
        let (must_undo, must_continue) = (entry.must_undo(), entry.must_continue());
        let began = match &mut entry.state {
            ServerState::Restarting {
                command: LastCommand::Restart | LastCommand::Reprovision,
                began,
                ..
            }
            | ServerState::Unconfirmed { began, .. } => *began,
            // The reply to `configure` or to the restart was lost or late, but the server has restarted.
            ServerState::Retrying { began, .. } | ServerState::Failed { since: began } if !must_undo => {
                *began
            }
            // The cycle is still waiting for the reply to the restart.
            ServerState::Provisioning { serves, .. } if must_continue => {
                *serves = true;
                return None;
            }
            _ => return None,
        };
        self.serve(identity, true, now);
        Some(now.saturating_duration_since(began))
    }

    /// Marks a server as serving: seen by its event, or it has reported this itself.
    pub(super) fn serve(&mut self, identity: &Identity, by_event: bool, now: Instant) {
        self.sees_restarts |= by_event;
        if let Some(entry) = self.hosts.get_mut(identity) {
            entry.succeed();
            entry.announced_return = None;
            entry.decision = None;
            // A pending undo is cleared together with the step log below.
            if entry.must_continue() {
                entry.commitment.set(None);
            }
        }
        self.finish_steps(identity);
        self.settle(identity, ServerState::Serving { since: now, by_event });
    }

    /// Keeps a server that needs nothing more in the list. If the list is full, the oldest server is removed.
    pub(super) fn settle(&mut self, identity: &Identity, state: ServerState) {
        let since = state.since();
        self.set(identity, state, Some(since + SETTLED_FOR));
        self.settled.push_back((since, identity.clone()));
        if self.settled.len() <= MAX_SETTLED {
            return;
        }
        let Some((since, oldest)) = self.settled.pop_front() else { return };
        let is_it = |entry: &RosterEntry| {
            matches!(entry.state, ServerState::Serving { .. } | ServerState::Unconfirmed { .. })
                && entry.state.since() == since
        };
        if self.hosts.get(&oldest).is_some_and(is_it) {
            self.finish_steps(&oldest);
            self.remove(&oldest);
            self.events.push(RosterEvent::Released(oldest));
        }
    }

    fn is_stale(&self, sighting: Sighting) -> bool {
        let Sighting::Started { stamp, now, .. } = sighting else { return false };
        let age = now.saturating_sub(stamp);
        let limit = i64::try_from(2 * self.settings.interval.as_secs()).unwrap_or(i64::MAX);
        age > limit
    }

    fn came_back(&mut self, identity: &Identity, now: Instant, random: f64) -> SightingOutcome {
        let Some(entry) = self.hosts.get_mut(identity) else { return SightingOutcome::Known };
        let began = entry.state.since();
        entry.drop_resume();
        let attempt = entry.attempt();
        let retry_in = self.fail(identity, began, AttemptFailure::of(&CycleError::CameBack, now), random);
        SightingOutcome::CameBack { attempt, retry_in }
    }
}
