//! A *duplicate* is a machine in provisioning mode whose name also answers through the login `fleet`: most often a clone.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use quartermaster_proto::choria::Identity;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::CensusTaker;
use crate::discovery::SeenHost;
use crate::rollout::DuplicatePolicy;
use crate::rollout::records::record::ServerRecord;
use crate::rollout::servers::{PingResult, RunningServers};

/// A server stops up to 11 s after `shutdown`.
const STOP_TRIES: u32 = 8;
const STOP_CHECK_EVERY: Duration = Duration::from_secs(2);
const CENSUS_CHECK_EVERY: Duration = Duration::from_millis(100);

/// What a cycle does with its server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DuplicateAction {
    Provision,
    Wait,
    ShutDown,
    /// The name may be that of a server, and `fleet` can't ask whether it is running.
    Unknown,
}

/// A ping that runs beside the first steps of a cycle.
pub struct DuplicateCheck {
    ping: Option<JoinHandle<PingResult>>,
    /// Whether the name is known, so that an answer is likely and worth waiting for.
    is_known: bool,
    /// The check began before the first census, which may still make the name known.
    is_early: bool,
    census: Arc<CensusTaker>,
    host: Identity,
    policy: DuplicatePolicy,
}

impl DuplicateCheck {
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

        if self.is_early
            && let Some(ping) = &self.ping
        {
            while !ping.is_finished() && !census.records.lock().census.was_taken {
                sleep(CENSUS_CHECK_EVERY).await;
            }
            let state = census.records.lock();
            self.is_known |= !state.census.was_taken || state.records.get(host).is_some();
        }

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
        "without a login for running servers, so it cannot tell a duplicate from its original: add `fleet` to its configuration"
    )]
    NoLogin,
    #[error("waiting for the original, which was called back and would be shut down too")]
    CalledBack,
    #[error(
        "unable to reach the original, so the machine in provisioning mode may be the only one with this name"
    )]
    NoOriginal,
    #[error("unable to shut the duplicate down: {0}")]
    Refused(String),
}

impl CensusTaker {
    /// Pings for a machine in provisioning mode that would keep this server from being renewed.
    pub async fn ping_duplicate(&self, servers: &dyn RunningServers, host: &Identity) -> PingResult {
        let is_tolerated = self.records.lock().census.contested.contains(host);
        if is_tolerated { PingResult::Silent } else { servers.ping_waiting(host).await }
    }

    /// Begins to find out whether a server in provisioning mode is a duplicate.
    pub fn check_duplicate(self: &Arc<Self>, host: &Identity) -> DuplicateCheck {
        let policy = self.settings.duplicates;
        let is_early = !self.records.lock().census.was_taken;
        let (version, is_changing) = {
            let state = self.records.lock();
            let record = state.records.get(state.records.recorded_name(host));
            (
                record.map(|record| record.version),
                record.is_some_and(|record| record.phase().is_pending() || record.called_back),
            )
        };
        let is_known = version.is_some();
        let is_needed = !is_changing && (is_known || policy != DuplicatePolicy::Allow);
        let ping = self.settings.servers.clone().filter(|_| is_needed).map(|servers| {
            let (census, host) = (Arc::clone(self), host.clone());
            tokio::spawn(async move {
                let running = census.records.lock().records.running_name(&host);
                let mut original = census.ping_owner(servers.as_ref(), &running).await;
                if is_known && matches!(original, PingResult::Silent) {
                    original = census.ping_owner(servers.as_ref(), &running).await;
                }
                if matches!(original, PingResult::Answered { .. }) {
                    tokio::spawn(census.found_original(servers, host, version));
                }
                original
            })
        });
        DuplicateCheck { ping, is_known, is_early, census: Arc::clone(self), host: host.clone(), policy }
    }

    /// An answer that may come from a machine that has lost the name counts as silence, so that the bound key wins.
    async fn ping_owner(&self, servers: &dyn RunningServers, running: &Identity) -> PingResult {
        if self.records.is_vacant(running) {
            return PingResult::Silent;
        }

        match self.records.ping(servers, running).await {
            PingResult::Answered { token: None, .. } if self.lacks_mark(running) => PingResult::Silent,
            result => result,
        }
    }

    /// Whether earlier machines with this name answer the pings that are meant for its server.
    fn lacks_mark(&self, running: &Identity) -> bool {
        self.records.addressee(running).is_some_and(|addressee| addressee.mark.is_none())
    }

    /// Handles a name that has answered as a server. `version` is that of its record before the ping, because a slow broker may
    /// deliver the ping after the machine has been provisioned.
    async fn found_original(
        self: Arc<Self>,
        servers: Arc<dyn RunningServers>,
        host: Identity,
        version: Option<i64>,
    ) {
        let waiting = servers.ping_waiting(&host).await;
        let state = &mut *self.records.lock();
        match waiting {
            PingResult::Answered { .. } => {
                let is_allowed = self.settings.duplicates == DuplicatePolicy::Allow;
                self.settings.recorder.duplicate_found(host.as_str(), is_allowed);
                state.census.cloned.extend(is_allowed.then_some(host));
            }
            // The sighting was out of date.
            PingResult::Silent if state.records.get(&host).map(|record| record.version) == version => {
                self.records.tell_fleet(SeenHost::Elsewhere(host));
            }
            PingResult::Silent | PingResult::Unknown => {}
        }
    }

    pub async fn reject(&self, host: &Identity) -> Result<bool, RejectError> {
        let servers = self.settings.servers.as_deref().ok_or(RejectError::NoLogin)?;
        let is_called = || self.records.lock().records.get(host).is_some_and(ServerRecord::is_in_renewal);
        let running = self.records.lock().records.running_name(host);
        let (original, duplicate) =
            tokio::join!(self.records.ping(servers, &running), servers.ping_waiting(host));
        match (original, duplicate) {
            _ if is_called() => Err(RejectError::CalledBack),
            (_, PingResult::Silent) => Ok(false),
            (PingResult::Answered { .. }, _) if !self.records.is_vacant(host) => {
                self.settings.recorder.duplicate_rejected(host.as_str());
                servers.shut_down_waiting(host).await.map(|()| true).map_err(RejectError::Refused)
            }
            _ => Err(RejectError::NoOriginal),
        }
    }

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

    /// Makes way for a renewal: both machines would answer every request. Returns why the duplicate is still there.
    pub async fn remove_duplicate(&self, host: &Identity) -> Result<(), String> {
        // The machine that waits may be the one with the bound key.
        let is_ambiguous = self.records.is_bound(host) && self.lacks_mark(host);
        if !is_ambiguous {
            let result = self.shut_down_duplicate(host).await;
            if result.is_ok() || !self.records.is_bound(host) || self.records.is_vacant(host) {
                return result;
            }
        }

        // The cycle finds the machine with the bound key among those that answer.
        self.records.lock().census.contested.insert(host.clone());
        Ok(())
    }

    async fn shut_down_duplicate(&self, host: &Identity) -> Result<(), String> {
        if self.settings.duplicates == DuplicatePolicy::Allow {
            return Err(format!(
                "another machine with its name is in provisioning mode: run `quartermaster reject {host} --why duplicate`"
            ));
        }
        self.reject(host).await.map_err(|error| format!("this instance is {error}"))?;
        if self.wait_until_duplicate_is_gone(host).await {
            return Ok(());
        }
        Err("another machine with its name is in provisioning mode, and has not shut down".to_owned())
    }
}
