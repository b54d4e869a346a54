//! The part of the roster that handles *sightings* of servers in provisioning mode: replies to discovery, and
//! startup events. The `Scheduler` passes them in, and the roster decides whether to queue the server.
//!
//! Startup events are only hints, because anyone with a provisioning token can publish them in the name of any
//! server. An event can queue a server, but must not be able to do other harm. For example, a server only counts as
//! back in provisioning mode when it answers discovery.

use std::time::{Duration, Instant};

use quartermaster_proto::choria::identity::Identity;

use super::queue::Priority;
use super::{Confirmation, Departure, Roster, RosterEntry, ServerState};
use crate::journal::LastCommand;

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
    /// Nothing to do: the server is already in an attempt or waiting.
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
    /// Handles a sighting of a server in provisioning mode. `confirmation` says whether it has been in service since it
    /// last left that mode, and `random` is the jitter for a retry.
    pub fn notice(
        &mut self,
        identity: &Identity,
        sighting: Sighting,
        confirmation: Confirmation,
        now: Instant,
        random: f64,
    ) -> SightingOutcome {
        if self.is_stale(sighting) {
            return SightingOutcome::Replayed;
        }

        let has_answered = sighting == Sighting::Answered;
        // The queue remembers who has answered the latest discovery, because those servers are known to be
        // there.
        if has_answered {
            let position = self.hosts.get(identity).and_then(|entry| match entry.state {
                ServerState::Waiting { position, .. } => Some(position),
                _ => None,
            });
            self.queue.note_answer(position, now);
        }

        let Some(entry) = self.hosts.get(identity) else {
            return self.notice_new_server(identity, sighting, now);
        };

        if let Sighting::Started { event, stamp, .. } = sighting
            && entry.is_replayed_event(event, stamp)
        {
            return SightingOutcome::Replayed;
        }

        let state = entry.state;
        let unseen_for = now.saturating_duration_since(entry.last_present());
        self.change_entry(identity, |entry| {
            entry.history.last_seen = now;
            entry.note_sighting(sighting);
        });

        let outcome = match state {
            _ if !has_answered => self.notice_startup_event(identity, now),
            // The server was thought to have left provisioning mode. `handle_reappearance` decides whether this is a
            // failed restart.
            ServerState::Left { .. } => {
                self.handle_reappearance(identity, confirmation, unseen_for, now, random)
            }
            // The server was only known from an event, which may be forged. Its answer raises its priority.
            ServerState::Waiting { since, position } if position.priority() == Priority::Announced => {
                self.enqueue(identity, since, Priority::Answered);
                None
            }
            _ => None,
        };
        outcome.unwrap_or(SightingOutcome::Known)
    }

    /// Queues a server that is not in the roster yet, if there is room. If the queue is full, a server that has
    /// answered discovery may evict a less important one. A startup event evicts no server.
    fn notice_new_server(
        &mut self,
        identity: &Identity,
        sighting: Sighting,
        now: Instant,
    ) -> SightingOutcome {
        let has_answered = sighting == Sighting::Answered;
        if !self.make_room(has_answered) {
            return SightingOutcome::QueueFull;
        }

        let mut entry = RosterEntry::new(now);
        entry.note_sighting(sighting);
        self.insert(identity, entry);

        let priority = if has_answered { Priority::Answered } else { Priority::Announced };
        self.enqueue(identity, now, priority);
        SightingOutcome::Queued
    }

    /// Handles a startup event of a known server. Returns `None` if the event doesn't queue the server.
    fn notice_startup_event(&mut self, identity: &Identity, now: Instant) -> Option<SightingOutcome> {
        let entry = self.hosts.get_mut(identity)?;
        let time_in_state = now.saturating_duration_since(entry.state.since());

        let should_requeue = match entry.state {
            ServerState::Waiting { .. } | ServerState::Provisioning { .. } => return None,
            // After an update, a shutdown or a reprovision request, a start in provisioning mode is expected.
            ServerState::Left { how: Departure::Told(command), .. } if command != LastCommand::Restart => {
                true
            }
            // The server should be in service. Its return may count as a failure, so discovery has to confirm the
            // event. Only the time is noted here, for `handle_reappearance` to evaluate when the server answers.
            ServerState::Left { .. } => {
                entry.return_announced_at.get_or_insert(now);
                false
            }
            // A restart may have fixed the server, but forged events must not cause retries without any delay.
            ServerState::Retrying { .. } => time_in_state >= self.settings.retry.first,
            // The machine was not admitted. An operator may have restarted it with an invitation.
            ServerState::Pending { .. } => {
                self.enqueue(identity, now, Priority::Pending);
                return Some(SightingOutcome::Queued);
            }
            // Retries have ended, so an event only counts after the longest retry delay. If the server's journal
            // data is unreadable, only an operator can retry it.
            ServerState::Failed { .. } => {
                time_in_state >= self.settings.retry.cap && !entry.has_unreadable_journal_data()
            }
        };
        if !should_requeue {
            return None;
        }

        // The server has started again in provisioning mode, so what an earlier attempt sent has no effect. The next
        // attempt therefore doesn't continue that one, and only undoes its provider steps before it starts over.
        entry.discard_interrupted_attempt();
        self.enqueue(identity, now, Priority::Retry);
        Some(SightingOutcome::Queued)
    }

    /// Whether the sighting is a startup event that is older than two discovery intervals.
    fn is_stale(&self, sighting: Sighting) -> bool {
        let Sighting::Started { stamp, now, .. } = sighting else { return false };
        let age = now.saturating_sub(stamp);
        let limit = i64::try_from(2 * self.settings.interval.as_secs()).unwrap_or(i64::MAX);
        age > limit
    }
}
