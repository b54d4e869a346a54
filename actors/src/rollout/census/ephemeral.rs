//! Frees the names of ephemeral machines that stay away, and later forgets them.
//!
//! Running servers may be able to forge records, so only this instance's own pings show that a machine is away.

use std::collections::HashMap;

use futures::StreamExt as _;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::evidence::MachineKey;
use tokio::time::{Instant, sleep};

use super::{CensusTaker, MAX_PINGS};
use crate::admission::Admissions;
use crate::discovery::SeenHost;
use crate::rollout::records::RolloutState;
use crate::rollout::records::record::{RecordEvent, RecordPhase};
use crate::rollout::seconds;
use crate::rollout::servers::{PingResult, RunningServers};

/// A name is free after one census interval of silence, in which its machine is pinged this often.
const PINGS_PER_INTERVAL: u32 = 5;
/// The machine is forgotten after this many intervals.
const FORGET_AFTER: u32 = 6;

impl CensusTaker {
    pub async fn follow_ephemeral(&self) {
        let (Some(admissions), Some(servers)) = (self.records.admissions(), &self.settings.servers) else {
            return;
        };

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
                self.check_ephemeral(admissions, servers.as_ref(), &name, &key).await;
            };
            futures::stream::iter(machines).map(check).buffer_unordered(MAX_PINGS).collect::<()>().await;
            sleep(self.records.census_interval() / PINGS_PER_INTERVAL).await;
        }
    }

    async fn check_ephemeral(
        &self,
        admissions: &Admissions,
        servers: &dyn RunningServers,
        name: &Identity,
        key: &MachineKey,
    ) {
        if !self.stays_silent(servers, name).await {
            return;
        }

        let interval = self.records.census_interval();
        let silence =
            self.records.lock().census.away_since.entry(name.clone()).or_insert_with(Instant::now).elapsed();
        if silence >= interval && admissions.note_away(name, key) {
            let state = &mut *self.records.lock();
            if state.records.phase(name) == Some(RecordPhase::Serving) {
                self.records.apply(state, name, RecordEvent::Silent);
            }
            // A machine that is pending for this name is asked again after the next discovery.
            self.records.tell_fleet(SeenHost::Elsewhere(name.clone()));
        }

        // If JetStream fails, the next round tries again.
        if silence >= interval * FORGET_AFTER
            && admissions.release(name, key, seconds(interval)).await == Ok(true)
        {
            self.settings.recorder.ephemeral_forgotten(name.as_str());
            self.records.erase(name);
        }
    }

    /// Pings the machine. Unless it is certainly silent, its time starts again.
    async fn stays_silent(&self, servers: &dyn RunningServers, name: &Identity) -> bool {
        let running = self.records.lock().records.running_name(name);
        let result = self.records.ping(servers, &running).await;

        let state = &mut *self.records.lock();
        let phase = state.records.phase(state.records.recorded_name(name));
        let is_being_changed =
            phase.is_some_and(|phase| phase.is_pending() || phase == RecordPhase::Returned);
        let is_silent = matches!(result, PingResult::Silent) && !is_being_changed;
        if !is_silent {
            self.ephemeral_seen(state, name);
        }
        is_silent
    }

    /// Pings a machine that is away once more, because another one is about to take its name.
    pub async fn look_for_ephemeral(&self, name: &Identity) {
        let owner = self.records.admissions().and_then(|admissions| admissions.away_as(name));
        if let (Some(owner), Some(servers)) = (owner, &self.settings.servers) {
            self.stays_silent(servers.as_ref(), &owner).await;
        }
    }

    pub fn ephemeral_seen(&self, state: &mut RolloutState, name: &Identity) {
        if state.census.away_since.remove(name).is_some()
            && let Some(admissions) = self.records.admissions()
        {
            admissions.note_present(name);
        }
    }

    /// Handles a name that no longer has the same ephemeral machine. Another instance may have forgotten it.
    fn ephemeral_ended(&self, admissions: &Admissions, name: &Identity) {
        self.ephemeral_seen(&mut self.records.lock(), name);
        if admissions.binding(name).key.is_none() && !admissions.is_vacant(name) {
            self.records.erase(name);
        }
    }
}
