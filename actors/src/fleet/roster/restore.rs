//! Saves the roster to the journal and restores it.

use std::time::{Duration, Instant};

use quartermaster_proto::choria::identity::Identity;

use super::queue::Priority;
use super::{Departure, RESTART_GRACE, Roster, RosterEntry, ServerState, UPDATE_GRACE};
use crate::host::{Commitment, Material, Resume};
use crate::journal::{Clocks, LastCommand, RestoredServer, SavedServer, SavedState, Unfinished};
use crate::model::Step;

/// Minimum delay before a restored server is retried, so that discovery can first check whether it still exists.
const MIN_RESTORED_DELAY: Duration = Duration::from_secs(10);

impl Roster {
    /// What to save of a server in the journal; `None` if there is nothing to save.
    pub fn saved(&self, identity: &Identity, clocks: Clocks) -> Option<SavedServer> {
        let entry = self.hosts.get(identity)?;
        let wall = |then: Instant| clocks.wall(then);
        let state = match entry.state {
            ServerState::Waiting { .. } | ServerState::Provisioning { .. } => SavedState::Waiting,
            ServerState::Left { how, since, began } => {
                let (since_ms, began_ms) = (wall(since), wall(began));
                match how {
                    Departure::Told(command) => SavedState::Restarting { command, since_ms, began_ms },
                    Departure::Reported => SavedState::Serving { since_ms, by_event: false },
                    Departure::Vanished => {
                        SavedState::Unconfirmed { command: LastCommand::Restart, since_ms, began_ms }
                    }
                }
            }
            ServerState::Retrying { since, until, began, deferred } => SavedState::Retrying {
                since_ms: wall(since),
                until_ms: wall(until),
                began_ms: wall(began),
                deferred,
            },
            // The cause of its last attempt tells the two apart.
            ServerState::Pending { since, until } => SavedState::Retrying {
                since_ms: wall(since),
                until_ms: wall(until),
                began_ms: wall(since),
                deferred: true,
            },
            ServerState::Failed { since } => SavedState::Failed { since_ms: wall(since) },
        };
        let is_new =
            entry.history.failures == 0 && entry.history.lost == 0 && entry.commitment.resume().is_none();
        if matches!(entry.state, ServerState::Waiting { .. }) && is_new {
            return None;
        }
        Some(SavedServer {
            state,
            history: entry.history.clone().map_times(wall),
            unfinished: match entry.commitment.resume() {
                Some(Resume::Configure(_)) => Some(Unfinished::Configure),
                Some(Resume::Restart { sent: false }) => Some(Unfinished::Restart),
                Some(Resume::Restart { sent: true }) => Some(Unfinished::Restarted),
                // For an undo, the step records already contain this information.
                Some(Resume::Undo) | None => None,
            },
        })
    }

    /// Restores a server from the journal. Must be called before any other change of the roster.
    pub fn restore(&mut self, restored: RestoredServer, clocks: Clocks) {
        let RestoredServer { host, server, interrupted, material, steps } = restored;
        let mut entry = RosterEntry {
            history: server.history.map_times(|wall_ms| clocks.past(wall_ms)),
            commitment: Commitment::new(match server.unfinished {
                // Without the saved data, the cycle starts over.
                Some(Unfinished::Configure) => material.map(|json| Resume::Configure(Material::new(json))),
                Some(Unfinished::Restart) => Some(Resume::Restart { sent: false }),
                Some(Unfinished::Restarted) => Some(Resume::Restart { sent: true }),
                None => None,
            }),
            answered: true,
            ..RosterEntry::new(clocks.now)
        };
        if steps.is_some_and(|ledger| !entry.restore_steps(ledger, &server.state)) {
            self.finished_steps.push(host.clone());
        }
        let unfinished = entry.commitment.resume().is_some();
        self.insert(&host, entry);
        if let Some(interrupted) = interrupted {
            return self.restore_interrupted(&host, interrupted.last_change, unfinished, clocks);
        }
        self.restore_state(&host, server.state, unfinished, clocks);
    }

    /// Restores a server whose cycle was interrupted by the end of the instance.
    fn restore_interrupted(
        &mut self,
        host: &Identity,
        last_change: Option<(String, i64)>,
        unfinished: bool,
        clocks: Clocks,
    ) {
        // The server was there when the instance ended, so it is worth an attempt.
        if let Some(entry) = self.hosts.get_mut(host)
            && (unfinished || clocks.now.duration_since(entry.history.last_seen) < self.settings.interval)
        {
            entry.history.last_seen = clocks.now;
        }
        let command = last_change.and_then(|(step, at_ms)| {
            let commands = [(Step::Update, LastCommand::Update), (Step::Shutdown, LastCommand::ShutDown)];
            let (_, command) = commands.into_iter().find(|(known, _)| step == known.name())?;
            Some((command, clocks.past(at_ms)))
        });
        match command {
            // It is unknown whether the request arrived. If it did not, discovery finds the server again.
            Some((command, since)) if clocks.now.duration_since(since) < UPDATE_GRACE.max(RESTART_GRACE) => {
                self.depart(host, Departure::Told(command), since, since);
            }
            _ => self.enqueue(host, clocks.now, Priority::Retry),
        }
    }

    fn restore_state(&mut self, host: &Identity, state: SavedState, unfinished: bool, clocks: Clocks) {
        let past = |wall_ms| clocks.past(wall_ms);
        match state {
            SavedState::Unconfirmed { since_ms, began_ms, .. } if unfinished => {
                self.set_left(host, Departure::Vanished, past(began_ms), past(since_ms));
            }
            SavedState::Restarting { command, since_ms, began_ms }
            | SavedState::Unconfirmed { command, since_ms, began_ms } => {
                self.set_left(host, Departure::Told(command), past(began_ms), past(since_ms));
            }
            SavedState::Serving { since_ms, by_event } => {
                let how = if by_event { Departure::Told(LastCommand::Restart) } else { Departure::Reported };
                self.set_left(host, how, past(since_ms), past(since_ms));
            }
            SavedState::Retrying { since_ms, until_ms, began_ms, deferred } => {
                let until = clocks.now + clocks.until(until_ms).max(MIN_RESTORED_DELAY);
                let (since, began) = (past(since_ms), past(began_ms));
                if self.hosts.get(host).is_some_and(|entry| entry.refusal().is_some()) {
                    // Its key is not stored, so it is asked again soon.
                    let until = clocks.now + MIN_RESTORED_DELAY;
                    return self.set_pending(host, since, until, clocks.now);
                }
                self.set(host, ServerState::Retrying { since, until, began, deferred }, Some(until));
            }
            SavedState::Failed { since_ms } => {
                // No discovery ran while the instance was down, so count from now.
                let due = clocks.now + self.gone_after();
                self.set(host, ServerState::Failed { since: past(since_ms) }, Some(due));
            }
            SavedState::Waiting => {
                if unfinished && let Some(entry) = self.hosts.get_mut(host) {
                    entry.history.last_seen = clocks.now;
                }
                self.enqueue(host, clocks.now, Priority::Retry);
            }
        }
    }

    /// Sets the first cycle number.
    pub(crate) fn count_cycles_from(&mut self, next: u64) {
        self.next_cycle = self.next_cycle.max(next);
    }
}
