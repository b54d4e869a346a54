//! Timeouts in the roster.

use std::time::Instant;

use quartermaster_proto::choria::identity::Identity;

use super::super::entry::ServerState;
use super::super::types::RosterEvent;
use super::queue::Priority;
use super::{Roster, SETTLED_FOR, UNFINISHED_GRACE};
use crate::journal::LastCommand;

impl Roster {
    /// Handles expired timeouts, up to `most` per call, so that the actor can process other messages in between.
    /// [`Self::take_events`] returns the results.
    pub fn handle_timeouts(&mut self, now: Instant, most: usize) {
        for _ in 0..most {
            let Some((_, identity)) = self.due.first().filter(|(when, _)| *when <= now).cloned() else {
                break;
            };
            self.handle_timeout(&identity, now);
        }
    }

    /// Handles the timeout of one server: changes its state, schedules the next timeout, or removes it.
    fn handle_timeout(&mut self, identity: &Identity, now: Instant) {
        let Some(entry) = self.hosts.get(identity) else { return };
        let is_there = now.saturating_duration_since(entry.history.last_seen) < 2 * self.settings.interval;
        match entry.state {
            ServerState::Retrying { .. } if is_there => self.enqueue(identity, now, Priority::Retry),
            // The server did not answer discovery since then, so it really is serving.
            ServerState::Serving { since, .. } if entry.steps.is_some() => {
                self.finish_steps(identity);
                self.schedule(identity, since + SETTLED_FOR);
            }
            ServerState::Restarting { command: LastCommand::ShutDown, .. }
            | ServerState::Serving { .. }
            | ServerState::Unconfirmed { .. } => {
                self.remove(identity);
                self.events.push(RosterEvent::Released(identity.clone()));
            }
            ServerState::Restarting { command, began, .. } => {
                self.finish_steps(identity);
                self.settle(identity, ServerState::Unconfirmed { command, since: now, began });
                self.events.push(RosterEvent::Unconfirmed(identity.clone()));
            }
            ServerState::Failed { .. } => {
                let when = entry.history.last_seen + self.gone_after();
                if entry.must_undo() {
                    // Wait for the operator's decision.
                    self.schedule(identity, now + 2 * self.settings.interval);
                } else if when > now {
                    self.schedule(identity, when);
                } else if !self.keep_for_undo(identity, now) {
                    self.age_out(identity);
                }
            }
            // The server did not answer discovery, or has disappeared.
            ServerState::Waiting { .. } | ServerState::Retrying { .. } => {
                if !self.keep_unfinished(identity, now) && !self.keep_for_undo(identity, now) {
                    self.age_out(identity);
                }
            }
            ServerState::Provisioning { .. } => {}
        }
    }

    /// Changes the next timeout of a server.
    pub(super) fn schedule(&mut self, identity: &Identity, when: Instant) {
        if let Some(state) = self.hosts.get(identity).map(|entry| entry.state) {
            self.set(identity, state, Some(when));
        }
    }

    /// Keeps a server that has disappeared if an earlier cycle may have configured it. Returns false if none has, or if
    /// the server was last seen too long ago.
    pub(super) fn keep_unfinished(&mut self, identity: &Identity, now: Instant) -> bool {
        let Some(entry) = self.hosts.get(identity).filter(|entry| entry.must_continue()) else {
            return false;
        };
        if entry.history.last_seen + UNFINISHED_GRACE <= now {
            return false;
        }
        let began = entry.state.since();
        self.settle(identity, ServerState::Unconfirmed { command: LastCommand::Restart, since: now, began });
        true
    }
}
