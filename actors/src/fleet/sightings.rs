//! What the keeper does with news about a server.

use std::time::{Duration, Instant};

use actix::Context;
use quartermaster_proto::choria::Identity;
use rand::RngExt as _;

use super::{FleetKeeper, ServerState, Sighting, SightingOutcome, Standing, now};
use crate::discovery::SeenHost;
use crate::host::StopCycle;
use crate::model::{CycleError, CycleOutcome, HostState};

impl FleetKeeper {
    pub(super) fn notice(&mut self, seen: SeenHost, ctx: &mut Context<Self>) {
        let now = now();
        let has_changed = match seen {
            SeenHost::Answered(host) => self.seen_waiting(&host, Sighting::Answered, now),
            SeenHost::Started(host, event, stamp) => {
                let wall = (self.settings.cycles.wall_ms)().div_euclid(1000);
                self.seen_waiting(&host, Sighting::Started { event, stamp, now: wall }, now)
            }
            SeenHost::Returned(host) if self.is_called(&host) => {
                self.roster().returned(&host, now);
                true
            }
            SeenHost::Returned(host) => self.seen_waiting(&host, Sighting::Answered, now),
            SeenHost::CalledBack(host) => {
                if self.is_called(&host) {
                    self.roster().called_back(&host, now);
                }
                self.save_server(&host);
                true
            }
            // Events can be forged. If a ping can tell, `Confirmed` follows.
            SeenHost::Serves(host) if self.records().ping_if_awaited(&host) => false,
            SeenHost::Serves(host) => self.started_serving(&host, now) || self.drop_if_serving(&host),
            SeenHost::Confirmed(host) if self.has_left(&host) && !self.records().is_changed_here(&host) => {
                false
            }
            SeenHost::Confirmed(host) => self.confirmed(&host, now) || self.drop_if_serving(&host),
            SeenHost::Elsewhere(host) => self.provisioned_elsewhere(&host),
            SeenHost::RetriedElsewhere(host) => {
                let is_removed = self.roster().retried_elsewhere(&host, now);
                if is_removed {
                    self.save_server(&host);
                }
                is_removed
            }
        };
        if has_changed {
            self.roster_changed(ctx);
        }
    }

    fn is_called(&self, host: &Identity) -> bool {
        let is_responsible = self.settings.cycles.run_state.borrow().is_responsible();
        is_responsible && self.records().expects(host)
    }

    fn has_left(&self, host: &Identity) -> bool {
        self.roster().get(host).is_some_and(|entry| entry.state.name().is_none())
    }

    /// Handles a server in provisioning mode. Returns whether the roster has changed.
    fn seen_waiting(&self, host: &Identity, sighting: Sighting, now: Instant) -> bool {
        let recorder = &self.settings.cycles.recorder;
        if self.is_called(host) {
            self.roster().called_back(host, now);
        } else if !self.settings.cycles.run_state.borrow().admits() {
            return false;
        }
        let (served_for, sees_restarts) = (self.records().served_for(host), self.records().sees_restarts());
        let standing = Standing { served_for, sees_restarts };
        let outcome = self.roster().notice(host, sighting, standing, now, rand::rng().random());
        match outcome {
            SightingOutcome::Queued if sighting == Sighting::Answered => {
                recorder.host_discovered(host.as_str())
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
            SightingOutcome::Known | SightingOutcome::Replayed => return false,
            SightingOutcome::CameBack { attempt, retry_in } => {
                self.records().came_back(host);
                self.save_server(host);
                self.settings.publish.send_modify(|snapshot| snapshot.failed += 1);
                let failed = CycleOutcome::Failed(CycleError::CameBack);
                recorder.cycle_ended(host.as_str(), &failed, attempt, Duration::ZERO, retry_in);
            }
        }
        true
    }

    /// Handles a startup event of a running server that no ping checks. It only counts if this instance has waited for it.
    fn started_serving(&self, host: &Identity, now: Instant) -> bool {
        if self.has_left(host) && self.records().served_for(host).is_some() {
            return false;
        }
        let is_confirmed = self.confirmed(host, now);
        if is_confirmed {
            self.records().seen_serving(host, true);
        }
        is_confirmed
    }

    fn confirmed(&self, host: &Identity, now: Instant) -> bool {
        let saved =
            |keeper: &Self| keeper.roster().get(host).map(|entry| (entry.state, entry.must_continue()));
        let before = saved(self);
        let Some(took) = self.roster().confirm(host, now) else { return false };
        if saved(self) != before {
            self.save_server(host);
        }
        self.settings.cycles.recorder.host_confirmed(host.as_str(), took);
        true
    }

    /// Removes a server that has been confirmed, but is still in the queue or in a cycle.
    fn drop_if_serving(&mut self, host: &Identity) -> bool {
        let state = self.roster().get(host).map(|entry| entry.state);
        matches!(state, Some(ServerState::Waiting { .. } | ServerState::Provisioning { .. }))
            && self.records().sees_servers()
            && self.records().state(host) == Some(HostState::Serving)
            && self.provisioned_elsewhere(host)
    }

    /// Returns false if the server is not in the roster.
    pub(super) fn provisioned_elsewhere(&mut self, host: &Identity) -> bool {
        if self.roster().get(host).is_none() {
            return false;
        }
        let ended = self.roster().provisioned_elsewhere(host);
        if let Some((cycle, running)) = ended.and_then(|cycle| self.running.remove_entry(&cycle)) {
            running.addr.do_send(StopCycle);
            self.settings.cycles.journal.change(|journal| journal.drop_vanished(host.clone(), cycle));
        }
        self.save_server(host);
        true
    }
}
