//! Detects duplicates, and shuts them down.
//!
//! A *duplicate* is a machine in provisioning mode whose name also answers as a running server, the
//! *original*. Most often it is a clone. Each cycle starts a [`DuplicateCheck`] and then follows the site's
//! [`DuplicatePolicy`]. Renewal removes a duplicate before it calls the original back.
//!
//! Whatever runs under a vacant name is the former machine, and no original.
//!
//! A server's configuration may have given it another name than that of its record, so `running_name` and
//! `recorded_name` translate between the two. `ping_waiting` asks the machines in provisioning mode, and
//! other pings ask running servers.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use quartermaster_proto::choria::Identity;
use quartermaster_runtime::internal::spawn;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::CensusTaker;
use crate::discovery::SeenHost;
use crate::rollout::DuplicatePolicy;
use crate::rollout::servers::{PingResult, RunningServers};
use crate::rollout::state::record::ServerRecord;

/// A server stops up to 11 s after `shutdown`.
const STOP_TRIES: u32 = 8;
const STOP_CHECK_EVERY: Duration = Duration::from_secs(2);
const CENSUS_CHECK_EVERY: Duration = Duration::from_millis(100);

/// What a cycle does with its server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DuplicateAction {
    Provision,
    /// It is a duplicate, and is left unconfigured in provisioning mode.
    Wait,
    ShutDown,
    /// The name may be that of a server, and we can't reach running servers to find out.
    Unknown,
}

/// A ping that runs beside the first steps of a cycle.
pub struct DuplicateCheck {
    ping: Option<JoinHandle<PingResult>>,
    /// Whether we have a record of a server with this name, so that an answer is worth waiting for.
    is_known: bool,
    /// The check began before the first census, a broadcast to all running servers that may still make the
    /// name known.
    is_early: bool,
    census: Arc<CensusTaker>,
    host: Identity,
    policy: DuplicatePolicy,
}

impl DuplicateCheck {
    /// Decides what the cycle does. It only waits for the ping if the name may be that of a running server.
    pub async fn action(mut self) -> DuplicateAction {
        let action = match self.policy {
            DuplicatePolicy::Allow => return DuplicateAction::Provision,
            DuplicatePolicy::Wait => DuplicateAction::Wait,
            DuplicatePolicy::Shutdown => DuplicateAction::ShutDown,
        };

        let census = &self.census;
        let host = &self.host;
        if census.records.is_vacant(host) {
            return DuplicateAction::Provision;
        }

        // Before the first census, a missing record proves nothing. So wait for the census or the ping, and
        // count the name as known if the ping ends first.
        if self.is_early
            && let Some(ping) = &self.ping
        {
            while !ping.is_finished() && !census.records.read().census.was_taken() {
                sleep(CENSUS_CHECK_EVERY).await;
            }
            let state = census.records.read();
            self.is_known |= !state.census.was_taken() || state.records.get(host).is_some();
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
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RejectError {
    #[error(
        "running without a fleet connection, so it cannot tell a duplicate from the original server: add the \
         section `fleet` to its configuration"
    )]
    NoLogin,
    #[error("waiting for the original server, which is being reprovisioned and would be shut down too")]
    CalledBack,
    #[error(
        "unable to reach the original server, so the machine in provisioning mode may be the only one with this name"
    )]
    NoOriginal,
    #[error("unable to shut the duplicate down: {0}")]
    Refused(String),
}

/// Why a duplicate still keeps its original from being renewed.
#[derive(Debug, thiserror::Error)]
pub enum DuplicateRemains {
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

impl CensusTaker {
    /// Pings for a machine in provisioning mode that would keep this server from being renewed. One that
    /// `remove_duplicate` has decided to tolerate counts as silent.
    pub async fn ping_duplicate(&self, servers: &dyn RunningServers, host: &Identity) -> PingResult {
        let is_tolerated = self.records.read().census.contested.contains(host);
        if is_tolerated { PingResult::Silent } else { servers.ping_waiting(host).await }
    }

    /// Begins to find out whether a server in provisioning mode is a duplicate.
    pub fn check_duplicate(self: &Arc<Self>, host: &Identity) -> DuplicateCheck {
        let policy = self.settings.duplicates;
        let is_early = !self.records.read().census.was_taken();

        let state = self.records.read();
        let record = state.records.get(state.records.recorded_name(host));
        let version = record.map(|record| record.version);
        let is_changing = record.is_some_and(|record| record.phase().is_under_way() || record.is_called());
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

        DuplicateCheck { ping, is_known, is_early, census: Arc::clone(self), host: host.clone(), policy }
    }

    /// Whether a server that was called back is still running, so that another machine waits under its name.
    /// [`Self::check_duplicate`] skips called servers, because they keep running for some seconds.
    pub async fn original_still_runs(&self, host: &Identity) -> bool {
        let running = self.records.read().records.running_name(host);

        self.records.sees_servers() && matches!(self.ping_owner(&running).await, PingResult::Answered { .. })
    }

    /// Pings the name as a running server. `version` is that of its record; a name with a record gets two
    /// tries.
    async fn look_for_original(
        self: Arc<Self>,
        servers: Arc<dyn RunningServers>,
        host: Identity,
        version: Option<i64>,
    ) -> PingResult {
        let running = self.records.read().records.running_name(&host);
        let mut original = self.ping_owner(&running).await;
        if version.is_some() && matches!(original, PingResult::Silent) {
            original = self.ping_owner(&running).await;
        }

        if matches!(original, PingResult::Answered { .. }) {
            spawn(self.found_original(servers, host, version));
        }
        original
    }

    /// Pings the machine that has the name. An answer that may come from a former one counts as silence, or
    /// the rightful machine would be taken for its duplicate.
    pub async fn ping_owner(&self, running: &Identity) -> PingResult {
        if self.records.is_vacant(running) {
            return PingResult::Silent;
        }

        match self.records.ping(running).await {
            // Only its mark, or the age of the token that signs the reply, tells the two apart.
            PingResult::Answered { token: None, .. } if self.lacks_mark(running) => PingResult::Silent,
            result => result,
        }
    }

    /// Whether the name has had earlier machines, and they too answer the pings for its server. A ping can
    /// only exclude them by the server's mark.
    fn lacks_mark(&self, running: &Identity) -> bool {
        self.records.addressee(running).is_some_and(|addressee| addressee.mark.is_none())
    }

    /// Handles a name that has answered as a server: reports the duplicate if a machine also answers in
    /// provisioning mode. `version` is that of its record before the ping. If it has changed, a slow broker
    /// may have delivered the ping after we provisioned the machine, and the answer shows no original.
    async fn found_original(
        self: Arc<Self>,
        servers: Arc<dyn RunningServers>,
        host: Identity,
        version: Option<i64>,
    ) {
        let waiting = servers.ping_waiting(&host).await;

        let state = &mut *self.records.change();
        match waiting {
            PingResult::Answered { .. } => {
                let is_allowed = self.settings.duplicates == DuplicatePolicy::Allow;
                self.settings.recorder.duplicate_found(host.as_str(), is_allowed);
                if is_allowed {
                    let clones = state.census.cloned.iter().cloned().chain([host]).collect();
                    self.records.note_clones(state, clones);
                }
            }
            // Nobody waits under this name after all, so it is taken out of the queue.
            PingResult::Silent if state.records.get(&host).map(|record| record.version) == version => {
                self.records.tell_fleet(SeenHost::Elsewhere(host));
            }
            PingResult::Silent | PingResult::Unknown => {}
        }
    }

    /// Shuts down the duplicate of this name. Returns false if there is none.
    pub async fn reject(&self, host: &Identity) -> Result<bool, RejectError> {
        let servers = self.settings.servers.as_deref().ok_or(RejectError::NoLogin)?;
        let running = self.records.read().records.running_name(host);
        let (original, duplicate) = tokio::join!(self.records.ping(&running), servers.ping_waiting(host));

        let is_called = self.records.read().records.get(host).is_some_and(ServerRecord::is_in_renewal);
        if is_called {
            return Err(RejectError::CalledBack);
        }

        match (original, duplicate) {
            (_, PingResult::Silent) => Ok(false),
            (PingResult::Answered { .. }, _) if !self.records.is_vacant(host) => {
                self.settings.recorder.duplicate_rejected(host.as_str());
                servers.shut_down_waiting(host).await.map_err(RejectError::Refused)?;
                Ok(true)
            }
            _ => Err(RejectError::NoOriginal),
        }
    }

    /// Returns false if the duplicate has not fallen silent in the time that a shutdown takes.
    pub async fn wait_until_duplicate_is_gone(&self, host: &Identity) -> bool {
        let Some(servers) = &self.settings.servers else { return false };

        for _ in 0..STOP_TRIES {
            if matches!(servers.ping_waiting(host).await, PingResult::Silent) {
                return true;
            }
            sleep(STOP_CHECK_EVERY).await;
        }
        false
    }

    /// Makes way for a renewal, during which both machines would answer every request.
    pub async fn remove_duplicate(&self, host: &Identity) -> Result<(), DuplicateRemains> {
        // The machine that answers as running may be a former one, and the one that waits the rightful one.
        let is_ambiguous = self.records.is_bound(host) && self.lacks_mark(host);
        if !is_ambiguous {
            let result = self.shut_down_duplicate(host).await;
            // After a failure, renewal can only go on if a bound key identifies the running server.
            if result.is_ok() || !self.records.is_bound(host) || self.records.is_vacant(host) {
                return result;
            }
        }

        // Tolerate the duplicate: the cycle finds the machine with the bound key among those that answer.
        self.records.change().census.contested.insert(host.clone());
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
