//! Frees the names of ephemeral machines that have stopped responding, and later forgets those machines.
//!
//! Admission binds each name to a host key. An *ephemeral* machine, such as an autoscaled VM, only keeps its name
//! while it answers. `FleetScanner::run` runs the loop that pings these machines, and `host/admission.rs` pings one
//! once more before its name goes to another machine.
//!
//! Running servers may be able to forge the records that instances share. So every instance pings these machines
//! itself, and only its own pings can free a name.
//!
//! A silent machine loses its name in two stages. After one fleet scan interval the name is *reclaimable*: another
//! ephemeral machine may take it, but an answer from the owner still ends that. After `FORGET_AFTER` intervals the
//! binding is released, and the record is deleted.

use std::collections::HashMap;

use futures::StreamExt as _;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::attestation::MachineKey;
use tokio::time::{Instant, sleep};

use super::{FleetScanner, MAX_PINGS};
use crate::admission::Admissions;
use crate::discovery::SeenHost;
use crate::servers::record::{RecordEvent, RecordPhase, ServerRecord};
use crate::servers::running::PingResult;
use crate::servers::seconds;
use crate::servers::state::TrackerState;

/// How often a machine is pinged in one fleet scan interval. Its name is freed after one such interval of silence.
const PINGS_PER_INTERVAL: u32 = 5;
/// The machine is forgotten after this many intervals.
const FORGET_AFTER: u32 = 6;

impl FleetScanner {
    /// Pings all ephemeral machines, round after round. Returns at once without admission or without a fleet
    /// connection.
    pub(crate) async fn monitor_ephemeral_machines(&self) {
        let Some(admissions) = self.store.admissions().filter(|_| self.store.has_fleet_connection()) else {
            return;
        };

        // The host key of each name in the previous round.
        let mut known = HashMap::new();
        loop {
            let machines: HashMap<_, _> = admissions.ephemeral_machines().into_iter().collect();
            for (name, key) in &known {
                if machines.get(name) != Some(key) {
                    self.ephemeral_ended(admissions, name);
                }
            }
            known.clone_from(&machines);

            let check = async |(name, key): (Identity, MachineKey)| {
                self.check_ephemeral(admissions, &name, &key).await;
            };
            futures::stream::iter(machines).map(check).buffer_unordered(MAX_PINGS).collect::<()>().await;
            sleep(self.store.scan_interval() / PINGS_PER_INTERVAL).await;
        }
    }

    /// Pings one machine. Frees its name after one interval of silence, and forgets it after `FORGET_AFTER`
    /// intervals.
    async fn check_ephemeral(&self, admissions: &Admissions, name: &Identity, key: &MachineKey) {
        if !self.ping_and_track_silence(name).await {
            return;
        }

        let interval = self.store.scan_interval();
        let offline_since =
            *self.store.lock_mut().fleet_scan.offline_since.entry(name.clone()).or_insert_with(Instant::now);
        let silence = offline_since.elapsed();
        if silence < interval {
            return;
        }

        let is_newly_reclaimable = admissions.mark_reclaimable(name, key);
        if is_newly_reclaimable {
            let state = &mut *self.store.lock_mut();
            if state.records.phase(name) == Some(RecordPhase::Serving) {
                self.store.apply(state, name, RecordEvent::WentAbsent);
            }
            // Drop any machine that was refused this name from the queue, so that the next discovery finds it and
            // admission checks it again.
            self.store.tell_scheduler(SeenHost::Elsewhere(name.clone()));
        }

        if silence < interval * FORGET_AFTER {
            return;
        }

        // The name's entry is kept for one more interval. If JetStream fails, the next round tries again.
        let released = admissions.release(name, key, seconds(interval)).await;
        if released == Ok(true) {
            self.settings.recorder.ephemeral_forgotten(name.as_str());
            self.store.erase(name);
        }
    }

    /// Pings the machine, and returns whether it is certainly silent. Any other result resets its period of silence.
    async fn ping_and_track_silence(&self, name: &Identity) -> bool {
        let running_name = self.store.lock().records.running_name(name);
        let result = self.store.ping(&running_name).await;

        let state = &mut *self.store.lock_mut();
        let phase = state.records.phase(state.records.recorded_name(name));
        // A server that we are provisioning, or have sent back to provisioning mode, can't answer.
        let is_being_changed =
            phase.is_some_and(|phase| phase.is_under_way() || phase == RecordPhase::Returned);
        // Nor can one in a broker network that we don't monitor.
        let is_unmonitored =
            state.records.get(state.records.recorded_name(name)).is_some_and(ServerRecord::is_unmonitored);
        let is_silent = matches!(result, PingResult::Silent) && !is_being_changed && !is_unmonitored;
        if !is_silent {
            self.reset_ephemeral_silence(state, name);
        }
        is_silent
    }

    /// Pings a silent machine one last time, because another machine is about to take its name.
    pub(crate) async fn ping_ephemeral_owner(&self, name: &Identity) {
        let owner = self.store.admissions().and_then(|admissions| admissions.reclaimable_name(name));
        if let Some(owner) = owner.filter(|_| self.store.has_fleet_connection()) {
            self.ping_and_track_silence(&owner).await;
        }
    }

    /// Resets a machine's period of silence, so that it keeps its name.
    pub(crate) fn reset_ephemeral_silence(&self, state: &mut TrackerState, name: &Identity) {
        let was_silent = state.fleet_scan.offline_since.remove(name).is_some();
        if was_silent && let Some(admissions) = self.store.admissions() {
            admissions.clear_reclaimable(name);
        }
    }

    /// Handles a name that no longer has the same ephemeral machine. Another instance may have forgotten it.
    fn ephemeral_ended(&self, admissions: &Admissions, name: &Identity) {
        self.reset_ephemeral_silence(&mut self.store.lock_mut(), name);
        // Only erase the record if the host key binding has expired. A vacant name was taken from its machine by an
        // operator instead.
        if admissions.binding(name).key.is_none() && !admissions.is_vacant(name) {
            self.store.erase(name);
        }
    }
}
