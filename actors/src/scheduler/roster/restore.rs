//! Converts the roster's entries to and from the form that the journal stores on disk. The `Scheduler` saves a
//! server when its state changes, and the daemon restores all servers at startup.
//!
//! A new process thus keeps retry delays, and continues interrupted attempts instead of configuring a server twice.
//! An entry's `commitment` says what such an attempt has left to do. The roster uses monotonic instants, which mean
//! nothing to another process, so [`Clocks`] converts them to and from wall-clock milliseconds.

use std::time::{Duration, Instant};

use quartermaster_proto::choria::identity::Identity;

use super::queue::Priority;
use super::{Departure, RESTART_GRACE, Roster, RosterEntry, ServerState, UPDATE_GRACE};
use crate::host::{Commitment, Material, Resume};
use crate::journal::{Clocks, LastCommand, RestoredServer, SavedServer, SavedState, Unfinished};
use crate::model::Step;

/// Minimum delay before a restored server is retried, so that discovery can first check whether it still
/// exists.
const MIN_RESTORED_DELAY: Duration = Duration::from_secs(10);

impl Roster {
    /// What to save of a server in the journal; `None` if there is nothing to save.
    pub fn saved(&self, identity: &Identity, clocks: Clocks) -> Option<SavedServer> {
        let entry = self.hosts.get(identity)?;
        let wall = |then: Instant| clocks.wall(then);

        let state = match entry.state {
            ServerState::Waiting { .. } | ServerState::Provisioning { .. } => SavedState::Waiting,
            ServerState::Left { how, since, began } => {
                let since_ms = wall(since);
                let began_ms = wall(began);
                match how {
                    // `Restarting` stands for any last command: restart, update, shutdown or reprovision.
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
            // A pending machine is saved like a deferred server. The cause of the last attempt distinguishes the
            // two.
            ServerState::Pending { since, until } => SavedState::Retrying {
                since_ms: wall(since),
                until_ms: wall(until),
                began_ms: wall(since),
                deferred: true,
            },
            ServerState::Failed { since } => SavedState::Failed { since_ms: wall(since) },
        };

        // A server that only waits has nothing worth saving: the next discovery broadcast finds it again.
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
                // Steps on other systems, such as DNS, have their own ledger, which shows what is to undo.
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
                // `material` is the saved input of `configure`. Without it, the attempt starts over.
                Some(Unfinished::Configure) => material.map(|json| Resume::Configure(Material::new(json))),
                Some(Unfinished::Restart) => Some(Resume::Restart { sent: false }),
                Some(Unfinished::Restarted) => Some(Resume::Restart { sent: true }),
                None => None,
            }),
            // Don't treat the server like one that is only known from a startup event, which anyone can send.
            has_answered: true,
            ..RosterEntry::new(clocks.now)
        };

        if let Some(ledger) = steps {
            let has_open_steps = entry.restore_steps(ledger, &server.state);
            if !has_open_steps {
                self.finished_steps.push(host.clone());
            }
        }

        let has_unfinished_work = entry.commitment.resume().is_some();
        self.insert(&host, entry);

        if let Some(interrupted) = interrupted {
            return self.restore_interrupted(&host, interrupted.last_change, has_unfinished_work, clocks);
        }
        self.restore_state(&host, server.state, has_unfinished_work, clocks);
    }

    /// Restores a server whose attempt was running when the previous process ended. `last_change` is the name and
    /// time of that attempt's last request to change the server.
    ///
    /// The server is queued again, unless that request was an update or a shutdown so recent that the server may still
    /// be carrying it out.
    fn restore_interrupted(
        &mut self,
        host: &Identity,
        last_change: Option<(String, i64)>,
        has_unfinished_work: bool,
        clocks: Clocks,
    ) {
        // The server was there when the instance ended, so it is worth an attempt. The queue would drop it if
        // it had not been seen for long.
        if let Some(entry) = self.hosts.get_mut(host)
            && (has_unfinished_work
                || clocks.now.duration_since(entry.history.last_seen) < self.settings.interval)
        {
            entry.presumed_present_at = Some(clocks.now);
        }

        let command = match last_change {
            Some((step, at_ms)) if step == Step::Update.name() => {
                Some((LastCommand::Update, clocks.past(at_ms)))
            }
            Some((step, at_ms)) if step == Step::Shutdown.name() => {
                Some((LastCommand::ShutDown, clocks.past(at_ms)))
            }
            _ => None,
        };
        match command {
            // It is unknown whether the request arrived. If it did not, discovery finds the server again.
            Some((command, since)) if clocks.now.duration_since(since) < UPDATE_GRACE.max(RESTART_GRACE) => {
                self.depart(host, Departure::Told(command), since, since);
            }
            _ => self.enqueue(host, clocks.now, Priority::Retry),
        }
    }

    /// Restores a server that had no running attempt. This reverses the conversion in `saved`.
    fn restore_state(
        &mut self,
        host: &Identity,
        state: SavedState,
        has_unfinished_work: bool,
        clocks: Clocks,
    ) {
        let past = |wall_ms| clocks.past(wall_ms);
        match state {
            // `saved` writes a vanished server as `Unconfirmed`. The work that is left identifies it.
            SavedState::Unconfirmed { since_ms, began_ms, .. } if has_unfinished_work => {
                self.set_left(host, Departure::Vanished, past(began_ms), past(since_ms));
            }
            SavedState::Restarting { command, since_ms, began_ms }
            | SavedState::Unconfirmed { command, since_ms, began_ms } => {
                self.set_left(host, Departure::Told(command), past(began_ms), past(since_ms));
            }
            SavedState::Serving { since_ms, by_event } => {
                // Only earlier releases set `by_event`, for a server that announced itself after our restart.
                let how = if by_event { Departure::Told(LastCommand::Restart) } else { Departure::Reported };
                self.set_left(host, how, past(since_ms), past(since_ms));
            }
            SavedState::Retrying { since_ms, until_ms, began_ms, deferred } => {
                let until = clocks.now + clocks.until(until_ms).max(MIN_RESTORED_DELAY);
                let since = past(since_ms);
                let began = past(began_ms);

                if self.hosts.get(host).is_some_and(|entry| entry.admission_refusal().is_some()) {
                    // The machine is pending. The host key that an operator needs for `accept` is not stored, so
                    // recheck the machine soon.
                    let until = clocks.now + MIN_RESTORED_DELAY;
                    return self.set_pending(host, since, until, clocks.now);
                }
                self.set_state(host, ServerState::Retrying { since, until, began, deferred }, Some(until));
            }
            SavedState::Failed { since_ms } => {
                // A failed server is dropped when it has not been seen for `failed_server_retention`. No discovery ran
                // while the instance was down, so count from now.
                let due = clocks.now + self.failed_server_retention();
                self.set_state(host, ServerState::Failed { since: past(since_ms) }, Some(due));
            }
            SavedState::Waiting => {
                // As in `restore_interrupted`, the queue must not drop a server with work to finish.
                if has_unfinished_work && let Some(entry) = self.hosts.get_mut(host) {
                    entry.presumed_present_at = Some(clocks.now);
                }
                self.enqueue(host, clocks.now, Priority::Retry);
            }
        }
    }

    /// Sets the lowest number that identifies a new attempt, so that numbers stay unique across restarts.
    pub(crate) fn count_attempts_from(&mut self, next: u64) {
        self.next_attempt_id = self.next_attempt_id.max(next);
    }
}
