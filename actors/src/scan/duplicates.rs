//! Detects two machines with one name, and shuts down the one that is in provisioning mode.
//!
//! A *duplicate* is a machine in provisioning mode whose name also answers as a running server, the *original*. Most
//! often it is a cloned VM. Each provisioning attempt starts a [`DuplicateCheck`] and then follows the configured
//! [`DuplicatePolicy`]. Renewal removes a duplicate before it reprovisions the original, and so does the command
//! `reject`. `reject` only shuts a machine down while the original answers, so it can't hit the only one.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use quartermaster_common::threads::spawn;
use quartermaster_proto::choria::Identity;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::FleetScanner;
use crate::discovery::SeenHost;
use crate::servers::DuplicatePolicy;
use crate::servers::ServerRequestError;
use crate::servers::record::ServerRecord;
use crate::servers::running::{PingResult, RunningServers};

/// With `STOP_CHECK_EVERY`, this covers the 11 s that a server may take to stop after `shutdown`.
const STOP_TRIES: u32 = 8;
const STOP_CHECK_EVERY: Duration = Duration::from_secs(2);
const FIRST_SCAN_POLL: Duration = Duration::from_millis(100);
/// How long an attempt just after the start waits for the fleet connection, which may come up after the one that has
/// found the machine.
const FLEET_CONNECTION_WITHIN: Duration = Duration::from_secs(10);

/// What a provisioning attempt does with its machine, after the check for duplicates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DuplicateAction {
    /// The machine is no duplicate, or duplicates are allowed.
    Provision,
    /// The machine is a duplicate, and is left unconfigured in provisioning mode.
    Wait,
    /// The machine is a duplicate, and is shut down.
    ShutDown,
    /// The name may be that of a server, and we can't reach running servers to find out.
    Unknown,
}

/// A ping for the original, which runs concurrently with the first steps of a provisioning attempt.
pub(crate) struct DuplicateCheck {
    /// `None` without a fleet connection, or if no ping is needed.
    ping: Option<JoinHandle<PingResult>>,
    /// Whether we have a record of a server with this name, so that an answer is worth waiting for.
    is_known: bool,
    /// The check started before the first fleet scan ended. That scan may still find a running server with this name.
    is_early: bool,
    fleet_scan: Arc<FleetScanner>,
    host: Identity,
    policy: DuplicatePolicy,
}

impl DuplicateCheck {
    /// Decides what the attempt does. Only waits for the ping if the name may be that of a running server.
    pub(crate) async fn action(self) -> DuplicateAction {
        let (fleet_scan, host, is_early) = (Arc::clone(&self.fleet_scan), self.host.clone(), self.is_early);
        let began = Instant::now();

        let mut action = self.decide().await;
        while action == DuplicateAction::Unknown && is_early && began.elapsed() < FLEET_CONNECTION_WITHIN {
            sleep(FIRST_SCAN_POLL).await;
            action = fleet_scan.check_duplicate(&host).decide().await;
        }
        action
    }

    async fn decide(mut self) -> DuplicateAction {
        let action = match self.policy {
            DuplicatePolicy::Allow => return DuplicateAction::Provision,
            DuplicatePolicy::Wait => DuplicateAction::Wait,
            DuplicatePolicy::Shutdown => DuplicateAction::ShutDown,
        };

        let fleet_scan = &self.fleet_scan;
        let host = &self.host;
        if fleet_scan.store.is_vacant(host) {
            return DuplicateAction::Provision;
        }

        // Before the first fleet scan, a missing record means nothing. So wait for the scan or the ping, and treat
        // the name as known if the ping ends first.
        if self.is_early
            && let Some(ping) = &self.ping
        {
            while !ping.is_finished() && !fleet_scan.store.lock().fleet_scan.has_completed_own_scan() {
                sleep(FIRST_SCAN_POLL).await;
            }
            let state = fleet_scan.store.lock();
            self.is_known |= !state.fleet_scan.has_completed_own_scan() || state.records.get(host).is_some();
        }

        // Nothing answers for a new name, so waiting would delay every new server by the ping's timeout.
        let answered = match self.ping {
            Some(ping) if self.is_known => ping.await.ok(),
            Some(ping) => ping.now_or_never().and_then(Result::ok),
            None => None,
        };
        match answered {
            Some(PingResult::Answered { .. }) => action,
            Some(PingResult::Unknown) if self.is_known => DuplicateAction::Unknown,
            _ => DuplicateAction::Provision,
        }
    }
}

/// Why a duplicate was not shut down.
///
/// Each message completes "this instance is …".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RejectError {
    #[error(
        "running without a fleet connection, so it cannot tell a duplicate from the original server: add the \
         section `fleet` to its configuration"
    )]
    NoLogin,
    #[error("waiting for the original server, which is being reprovisioned and would be shut down too")]
    ReprovisionSent,
    #[error(
        "unable to reach the original server, so the machine in provisioning mode may be the only one with this name"
    )]
    NoOriginal,
    #[error("unable to shut the duplicate down: {0}")]
    Refused(ServerRequestError),
}

/// Why a duplicate still blocks the renewal of its original.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DuplicateRemains {
    #[error(
        "another machine with the same name is in provisioning mode: run \
         `quartermaster reject {host} --reason duplicate`"
    )]
    Allowed { host: Identity },
    #[error("this instance is {error}")]
    NotRejected { error: RejectError },
    #[error("another machine with the same name is in provisioning mode, and has not shut down")]
    StillRunning,
}

impl FleetScanner {
    /// Pings for a duplicate that would block this server's renewal. A duplicate that `remove_duplicate` has decided
    /// to tolerate counts as silent.
    pub(crate) async fn ping_duplicate(&self, servers: &dyn RunningServers, host: &Identity) -> PingResult {
        let is_tolerated = self.store.lock().fleet_scan.tolerated_duplicates.contains(host);
        if is_tolerated { PingResult::Silent } else { servers.ping_in_provisioning_mode(host).await }
    }

    /// Starts checking whether a machine in provisioning mode is a duplicate.
    pub(crate) fn check_duplicate(self: &Arc<Self>, host: &Identity) -> DuplicateCheck {
        let policy = self.settings.duplicates;
        let is_early = !self.store.lock().fleet_scan.has_completed_own_scan();

        let state = self.store.lock();
        let record = state.records.get(state.records.recorded_name(host));
        let version = record.map(|record| record.version);
        let is_changing =
            record.is_some_and(|record| record.phase().is_under_way() || record.is_reprovisioning());
        drop(state);

        let is_known = version.is_some();
        // A server that we are changing may well answer in both modes. If duplicates are allowed, the ping
        // only serves to report those of known servers.
        let is_needed = !is_changing && (is_known || policy != DuplicatePolicy::Allow);
        let ping = match &self.settings.servers {
            Some(servers) if is_needed => {
                let search = Arc::clone(self).look_for_original(Arc::clone(servers), host.clone(), version);
                Some(spawn(search))
            }
            _ => None,
        };

        DuplicateCheck { ping, is_known, is_early, fleet_scan: Arc::clone(self), host: host.clone(), policy }
    }

    /// Whether a reprovisioned server is still running, which means that the machine in provisioning mode is another
    /// one.
    ///
    /// [`Self::check_duplicate`] skips reprovisioned servers, because they keep running for a few seconds.
    pub(crate) async fn original_still_runs(&self, host: &Identity) -> bool {
        let running_name = self.store.lock().records.running_name(host);

        self.store.has_fleet_connection()
            && matches!(self.ping_owner(&running_name).await, PingResult::Answered { .. })
    }

    /// Pings the name as a running server, and on an answer starts `report_if_duplicate` in the background.
    ///
    /// `version` is that of the name's record, which grows with each update. A name with a record gets two tries.
    async fn look_for_original(
        self: Arc<Self>,
        servers: Arc<dyn RunningServers>,
        host: Identity,
        version: Option<i64>,
    ) -> PingResult {
        let running_name = self.store.lock().records.running_name(&host);
        let mut original = self.ping_owner(&running_name).await;
        if version.is_some() && matches!(original, PingResult::Silent) {
            original = self.ping_owner(&running_name).await;
        }

        if matches!(original, PingResult::Answered { .. }) {
            spawn(self.report_if_duplicate(servers, host, version));
        }
        original
    }

    /// Pings the current owner of a name. A reply that may come from a former owner counts as silence, or the
    /// rightful machine would be mistaken for a duplicate.
    pub(crate) async fn ping_owner(&self, running_name: &Identity) -> PingResult {
        if self.store.is_vacant(running_name) {
            return PingResult::Silent;
        }

        match self.store.ping(running_name).await {
            // The ping has reached all machines with this name. Only the age of the token that signs a reply can then
            // show that it is from the current owner, and this reply has no token.
            PingResult::Answered { token: None, .. } if self.former_owners_may_answer(running_name) => {
                PingResult::Silent
            }
            result => result,
        }
    }

    /// Whether former owners of this name may also answer its pings, because no mark in its facts tells the owner
    /// apart.
    fn former_owners_may_answer(&self, running_name: &Identity) -> bool {
        self.store.addressee(running_name).is_some_and(|addressee| addressee.mark.is_none())
    }

    /// Reports a duplicate if a name that has answered as a running server also answers in provisioning mode.
    ///
    /// `version` is that of the record before the ping. If it has changed, a slow broker may have delivered the ping
    /// after we provisioned the machine, so the reply doesn't show that there is an original.
    async fn report_if_duplicate(
        self: Arc<Self>,
        servers: Arc<dyn RunningServers>,
        host: Identity,
        version: Option<i64>,
    ) {
        let waiting = servers.ping_in_provisioning_mode(&host).await;

        let state = &mut *self.store.lock_mut();
        match waiting {
            PingResult::Answered { .. } => {
                let is_allowed = self.settings.duplicates == DuplicatePolicy::Allow;
                self.settings.recorder.duplicate_found(host.as_str(), is_allowed);
                if is_allowed {
                    // The duplicate will be provisioned, so add its name to those to which several machines answer.
                    let clones = state.fleet_scan.cloned.iter().cloned().chain([host]).collect();
                    self.store.note_clones(state, clones);
                }
            }
            // No machine with this name is in provisioning mode after all, so the scheduler drops it from the queue.
            PingResult::Silent if state.records.get(&host).map(|record| record.version) == version => {
                self.store.tell_scheduler(SeenHost::Elsewhere(host));
            }
            PingResult::Silent | PingResult::Unknown => {}
        }
    }

    /// Shuts down the duplicate of this name. Returns false if there is none.
    pub async fn reject(&self, host: &Identity) -> Result<bool, RejectError> {
        let servers = self.settings.servers.as_deref().ok_or(RejectError::NoLogin)?;
        let running_name = self.store.lock().records.running_name(host);
        let (original, duplicate) =
            tokio::join!(self.store.ping(&running_name), servers.ping_in_provisioning_mode(host));

        // A reprovisioned original is itself in provisioning mode, where the shutdown would reach it too.
        let is_in_renewal = self.store.lock().records.get(host).is_some_and(ServerRecord::is_in_renewal);
        if is_in_renewal {
            return Err(RejectError::ReprovisionSent);
        }

        match (original, duplicate) {
            (_, PingResult::Silent) => Ok(false),
            (PingResult::Answered { .. }, _) if !self.store.is_vacant(host) => {
                self.settings.recorder.duplicate_rejected(host.as_str());
                servers.shut_down_in_provisioning_mode(host).await.map_err(RejectError::Refused)?;
                Ok(true)
            }
            _ => Err(RejectError::NoOriginal),
        }
    }

    /// Waits until the duplicate stops answering. Returns false if that takes longer than a shutdown does.
    pub async fn wait_until_duplicate_is_gone(&self, host: &Identity) -> bool {
        let Some(servers) = &self.settings.servers else { return false };

        for _ in 0..STOP_TRIES {
            if matches!(servers.ping_in_provisioning_mode(host).await, PingResult::Silent) {
                return true;
            }
            sleep(STOP_CHECK_EVERY).await;
        }
        false
    }

    /// Shuts down a duplicate before its original is renewed, because both machines would answer every request in
    /// provisioning mode. Tolerates it if admission can tell them apart.
    pub(crate) async fn remove_duplicate(&self, host: &Identity) -> Result<(), DuplicateRemains> {
        // The running machine may be a former owner of the name, and the one in provisioning mode the rightful owner.
        let is_ambiguous = self.store.is_bound(host) && self.former_owners_may_answer(host);
        if !is_ambiguous {
            let result = self.shut_down_duplicate(host).await;
            // If the duplicate could not be shut down, renewal can only go on if the name is bound to the running
            // server's host key. Under a vacant name, the running machine is not the owner.
            if result.is_ok() || !self.store.is_bound(host) || self.store.is_vacant(host) {
                return result;
            }
        }

        // Tolerate the duplicate: the provisioning attempt picks the machine with the bound host key.
        self.store.lock_mut().fleet_scan.tolerated_duplicates.insert(host.clone());
        Ok(())
    }

    async fn shut_down_duplicate(&self, host: &Identity) -> Result<(), DuplicateRemains> {
        if self.settings.duplicates == DuplicatePolicy::Allow {
            return Err(DuplicateRemains::Allowed { host: host.clone() });
        }

        self.reject(host).await.map_err(|error| DuplicateRemains::NotRejected { error })?;
        let is_gone = self.wait_until_duplicate_is_gone(host).await;
        if is_gone { Ok(()) } else { Err(DuplicateRemains::StillRunning) }
    }
}
