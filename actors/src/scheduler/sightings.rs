//! The part of the `Scheduler` that handles observations about servers (`SeenHost`) from discovery, from `servers` and
//! from other instances. It updates the roster.
//!
//! `Started`, `Answered` and `Returned` show that a server is in provisioning mode. `ReprovisionSent` only says that a
//! reprovision request was sent. `Elsewhere` means that another instance has provisioned the server.
//!
//! Events can be forged, so the roster never concludes from one that a server is in service. A `Serves` event is
//! passed to `servers`, which pings the server, and reports `Confirmed` when it has confirmed the server.

use std::time::{Duration, Instant};

use actix::Context;
use quartermaster_proto::choria::Identity;
use rand::RngExt as _;

use super::{Confirmation, RosterEntry, Scheduler, ServerState, Sighting, SightingOutcome, now};
use crate::discovery::SeenHost;
use crate::host::StopAttempt;
use crate::model::{AttemptError, AttemptOutcome, HostState};

impl Scheduler {
    pub(super) fn notice(&mut self, seen: SeenHost, ctx: &mut Context<Self>) {
        let now = now();
        let has_changed = match seen {
            SeenHost::Started(host, event, stamp) => {
                let unix_seconds = (self.settings.attempts.wall_ms)().div_euclid(1000);
                self.handle_sighting(&host, Sighting::Started { event, stamp, now: unix_seconds }, now)
            }
            // A server that was told to reprovision or to update has answered a ping in provisioning mode.
            SeenHost::Returned(host) if self.note_arrival_if_responsible(&host) => {
                self.roster().note_returned(&host, now);
                true
            }
            SeenHost::Answered(host) | SeenHost::Returned(host) => {
                self.handle_sighting(&host, Sighting::Answered, now)
            }
            SeenHost::ReprovisionSent(host) => {
                if self.note_arrival_if_responsible(&host) {
                    self.roster().reprovision_requested(&host, now);
                }
                self.save_server(&host);
                true
            }
            SeenHost::Serves(host) => {
                // Events can be forged, so `servers` needs to know whether one of our attempts may have configured
                // the server without reporting it, for example after a lost reply.
                let may_have_left = self.roster().get(&host).is_some_and(RosterEntry::may_have_left);
                self.tracker().fleet_scan.announced(&host, may_have_left);
                self.drop_if_serving(&host)
            }
            SeenHost::Confirmed(host) => self.handle_confirmation(&host, now),
            SeenHost::Elsewhere(host) => self.remove_unless_in_progress(&host),
            // Another instance is provisioning the server or will retry it, so this one stops listing it.
            SeenHost::RetriedElsewhere(host) => self.roster().hide_retried_elsewhere(&host),
            SeenHost::InstanceGone => {
                // Failing servers were hidden here while another instance retried and listed them.
                self.roster().unhide_all();
                true
            }
        };

        if has_changed {
            self.roster_changed(ctx);
        }
    }

    /// Notes the server's arrival in the records. Returns whether the server was sent a reprovision request, and this
    /// instance has to provision it.
    fn note_arrival_if_responsible(&self, host: &Identity) -> bool {
        let is_responsible = self.settings.attempts.run_state.borrow().is_responsible();
        is_responsible && self.tracker().store.note_arrival(host)
    }

    /// Handles a server in provisioning mode. Returns whether the roster has changed.
    fn handle_sighting(&self, host: &Identity, sighting: Sighting, now: Instant) -> bool {
        let recorder = &self.settings.attempts.recorder;
        // A standby or a stopping instance ignores new servers, but not those that we took out of service.
        if self.note_arrival_if_responsible(host) {
            // An earlier attempt may have configured the server without finishing the provider steps after `configure`.
            // The next attempt completes those steps, so the server's startup must not discard them.
            let has_outstanding_steps =
                self.roster().get(host).is_some_and(RosterEntry::may_have_outstanding_steps);
            if has_outstanding_steps {
                // Queues the server with priority, unless it is in an attempt or has to wait for a retry.
                self.roster().note_returned(host, now);
                return true;
            }
            self.roster().reprovision_requested(host, now);
        } else if !self.settings.attempts.run_state.borrow().lists_servers() {
            return false;
        }

        // The roster needs to know whether the server has been in service, and whether this instance sees restarts
        // at all. Only then does a missing confirmation mean something.
        let store = &self.tracker().store;
        let confirmation =
            Confirmation { served_for: store.served_for(host), sees_restarts: store.sees_restarts() };
        let outcome = self.roster().notice(host, sighting, confirmation, now, rand::rng().random());
        // If `servers` can't ping servers, this is its only sign that a server is back from a Choria upgrade.
        if outcome == SightingOutcome::Queued {
            self.tracker().fleet_scan.queued(host);
        }

        match outcome {
            SightingOutcome::Queued if sighting == Sighting::Answered => {
                recorder.host_discovered(host.as_str());
            }
            SightingOutcome::Queued => recorder.host_announced(host.as_str()),
            SightingOutcome::QueueFull => {
                // Don't notify the subscribers: a flood causes thousands of these per second.
                self.settings.publish.send_if_modified(|snapshot| {
                    snapshot.turned_away += 1;
                    false
                });
                recorder.sighting_dropped("queue");
                return false;
            }
            // The server is already queued or in an attempt, or the startup event is a duplicate or too old.
            SightingOutcome::Known | SightingOutcome::Replayed => return false,
            // The server is still in provisioning mode after its restart, so its last attempt has failed after all.
            SightingOutcome::CameBack { attempt, retry_in } => {
                self.tracker().fleet_scan.still_in_provisioning_mode(host);
                self.save_server(host);
                self.settings.publish.send_modify(|snapshot| snapshot.failed += 1);
                let failed = AttemptOutcome::Failed(AttemptError::CameBack);
                recorder.attempt_ended(host.as_str(), &failed, attempt, Duration::ZERO, retry_in);
            }
        }
        true
    }

    /// During a pause, no attempt finds out that a queued server is gone, so it would stay listed as waiting.
    pub(super) fn drop_vanished_while_paused(&mut self, ctx: &mut Context<Self>) {
        let is_paused = self.settings.attempts.run_state.borrow().is_paused();
        if is_paused && self.roster().drop_vanished_from_queue(now()) {
            self.roster_changed(ctx);
        }
    }

    /// Handles a server whose record has become `serving`. Returns whether the roster has changed.
    fn handle_confirmation(&mut self, host: &Identity, now: Instant) -> bool {
        // What the journal has to follow: the entry's state, and whether the next attempt would only finish an
        // interrupted one.
        let saved_state =
            |scheduler: &Self| scheduler.roster().get(host).map(|entry| (entry.state, entry.must_continue()));
        let before = saved_state(self);

        let has_left = matches!(before, Some((ServerState::Left { .. }, _)));
        // Another instance made the server's latest change, so that instance reports the success.
        if has_left && !self.tracker().store.was_last_provisioned_here(host) {
            return false;
        }

        // The time since the attempt began. `None` if there is no new success to report.
        let took = self.roster().confirm(host, now);
        let has_changed = saved_state(self) != before;
        if has_changed {
            self.save_server(host);
        }

        let Some(took) = took else { return self.drop_if_serving(host) || has_changed };
        self.settings.attempts.recorder.host_confirmed(host.as_str(), took);
        true
    }

    /// Removes a server whose record says `serving`, but that is still in the queue or in an attempt. Returns whether
    /// the roster has changed.
    ///
    /// A server stays if the provider steps after its `configure` may be unfinished, because an attempt has to complete
    /// them.
    fn drop_if_serving(&mut self, host: &Identity) -> bool {
        let state = self
            .roster()
            .get(host)
            .filter(|entry| !entry.may_have_outstanding_steps())
            .map(|entry| entry.state);
        if !matches!(state, Some(ServerState::Waiting { .. } | ServerState::Provisioning { .. })) {
            return false;
        }

        let tracker = self.tracker();
        // Unless we can ping running servers, the record may be out of date and the server really waiting.
        let is_serving =
            tracker.store.has_fleet_connection() && tracker.store.state(host) == Some(HostState::Serving);
        if !is_serving {
            return false;
        }

        self.remove_unless_in_progress(host)
    }

    /// Removes a server that no longer needs this instance, unless an attempt here is already at work on it.
    /// Returns false if the server is not in the roster.
    pub(super) fn remove_unless_in_progress(&mut self, host: &Identity) -> bool {
        if self.roster().get(host).is_none() {
            return false;
        }

        let obsolete_attempt = self.roster().remove_provisioned_elsewhere(host);
        if let Some(attempt_id) = obsolete_attempt
            && let Some(running) = self.running.remove(&attempt_id)
        {
            running.addr.do_send(StopAttempt);
            // The server never answered this attempt, so the attempt is left out of its history.
            self.settings
                .attempts
                .journal
                .change(|journal| journal.drop_unanswered_attempt(host.clone(), attempt_id));
        }

        self.save_server(host);
        true
    }
}
