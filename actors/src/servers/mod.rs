//! Tracks every server from its `configure` request on: limits how fast a new configuration spreads (the canary
//! rollout), confirms that servers come into service, and renews their credentials.
//!
//! [`ServerTracker`] is not an actor. It is a set of loops around one lock. The lock (`store/guard.rs`) protects one
//! `TrackerState`, whose core is one stored *record* per server. A loop takes the lock to decide or to update the
//! state, and releases it before it waits or does I/O. An update wakes the loops that it affects. Provisioning
//! attempts and operator commands use the same lock, through [`ServerTracker`] and its parts.
//!
//! [`ServerTracker::child`] runs all loops in one supervised task:
//!
//! | loop | job |
//! |---|---|
//! | canary rollout (`canary/`) | grants *slots*, the permissions to configure a new server, and pauses provisioning |
//! | confirmation (`scan/confirm.rs`) | pings each changed server until it is in service |
//! | fleet scan (`scan/mod.rs`) | periodically discovers which servers are running |
//! | scan retry (`scan/networks.rs`) | repeats the failed scans of single broker networks |
//! | removal (`scan/removed.rs`) | drops the records of removed machines |
//! | ephemeral machines (`scan/ephemeral.rs`) | frees the names of those that stay offline |
//! | preflight checks (`preflight/forecast/`) | keeps the latest result for each server up to date |
//! | renewal (`renewal/mod.rs`) | reprovisions servers that are due, or that an operator has requested |
//! | authorization checks (`renewal/authorization.rs`) | asks servers whether they would accept a reprovision request |
//! | sharing (`store/`) | synchronizes records and host key bindings with the other instances of a cluster |
//! | network watch (`store/networks.rs`) | notes which broker networks are unreachable |
//! | metrics (`report.rs`) | publishes the current figures every two seconds |
//!
//! Each feature keeps its state, decisions and loop in its own directory. `state.rs` joins their state, and `store/`
//! has the lock and the storage. The progress of each server is in its record, so any instance that shares the records can
//! finish what another began. Running servers can only be reached through the optional fleet connection (the section
//! `fleet`).

pub(crate) mod credential;
pub(crate) mod failure;
mod keys;
pub(crate) mod networks;
mod once;
mod operations;
mod orders;
mod out_of_service;
mod private;
pub(crate) mod record;
pub(crate) mod renamed;
pub(crate) mod replication;
mod report;
pub(crate) mod results;
pub(crate) mod running;
pub(crate) mod settings;
#[cfg(any(test, feature = "testing"))]
mod single;
pub(crate) mod state;
pub(crate) mod store;
pub(crate) mod table;
#[cfg(test)]
mod tests;
pub(crate) mod time;
pub(crate) mod wiring;

pub(crate) use self::credential::ServerCredential;
pub(crate) use self::failure::NOT_SEEN;
pub(crate) use self::once::OnceSteps;
pub use self::operations::Resumed;
pub(crate) use self::record::PlannedProvisioning;
pub use self::running::AuthorizationChecker;
pub(crate) use self::running::FactReader;
pub use self::running::{FleetConnection, RunningServers, ServerRequestError};
pub use self::settings::{CanarySettings, RenewalSettings};
pub use self::store::bucket::{SharedStore, SharedStoreError};
pub use self::wiring::TrackerSettings;
pub use settings::DuplicatePolicy;
pub(crate) use time::{UnixMillis, UnixSeconds};

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use quartermaster_common::supervise::{ChildSpec, RestartPolicy, Task, task};
use quartermaster_proto::choria::Identity;

use self::store::ServerStore;
use crate::canary::CanaryRollout;
use crate::canary::shutdown_limit::ShutdownLimit;
use crate::cluster::mirror::BucketError;
use crate::model::OwnCredential;
use crate::model::skew_table::ClockSkews;
use crate::preflight::forecast::Forecaster;
use crate::renewal::Renewal;
use crate::renewal::requests::{ReprovisionOptions, ReprovisionPlan, ReprovisionUnavailable};
use crate::scan::{FleetScanner, ScanError, ScanScope};
use crate::vault::VaultError;

/// What the tracker needs to know about this instance.
pub trait InstancePort: Send + Sync {
    /// The expiry of `jwt_signing_token` in Unix seconds, or why no token can be issued.
    fn signer_expires(&self) -> BoxFuture<'_, Result<Option<i64>, VaultError>>;
    /// The tokens and certificates with which this instance authenticates to the broker.
    fn own_credentials(&self) -> Vec<OwnCredential>;
    /// Why Vault can't sign certificates now.
    fn pki_problem(&self) -> Option<String> {
        None
    }
    /// The current digest of the configuration and of the helper.
    fn digest(&self) -> String;
    /// Whether this instance reprovisions servers. In a cluster, only one instance does.
    fn renews(&self) -> bool;
    /// Whether a server that enters provisioning mode now could be provisioned.
    fn can_provision(&self) -> bool;
    /// Whether another instance of the cluster runs a release that doesn't protect the names of servers.
    fn has_unprotecting_peer(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { false })
    }
}

/// The handle to the canary rollout, the fleet scan and renewal of one instance.
pub struct ServerTracker {
    pub(crate) settings: Arc<wiring::TrackerSettings>,
    pub store: Arc<ServerStore>,
    pub canary: Arc<CanaryRollout>,
    pub fleet_scan: Arc<FleetScanner>,
    /// Runs the preflight checks, and sums them up in the renewal forecast.
    pub forecaster: Arc<Forecaster>,
    pub renewal: Arc<Renewal>,
    /// The clock skew of servers. It is only displayed, and no decision uses it.
    pub(crate) clock_skews: Arc<ClockSkews>,
    pub(crate) shutdown_limit: Mutex<ShutdownLimit>,
    /// The cached summary of the servers' credential expiries.
    pub(crate) credentials: Mutex<Option<report::CachedCredentials>>,
    /// The instance is about to exit or to hand over, so servers that are being reprovisioned no longer wait for the
    /// rules or the helper.
    is_stopping: AtomicBool,
}

impl wiring::TrackerSettings {
    /// Creates the tracker from the records in the journal. The caller has to supervise [`ServerTracker::child`].
    pub fn open(self) -> Arc<ServerTracker> {
        let settings = Arc::new(self);
        let store = Arc::new(ServerStore::open(Arc::clone(&settings)));
        let canary = Arc::new(CanaryRollout { settings: Arc::clone(&settings), store: Arc::clone(&store) });
        let fleet_scan =
            Arc::new(FleetScanner { settings: Arc::clone(&settings), store: Arc::clone(&store) });
        let forecaster = Arc::new(Forecaster::new(Arc::clone(&settings), Arc::clone(&store)));
        let renewal = Arc::new(Renewal {
            settings: Arc::clone(&settings),
            store: Arc::clone(&store),
            fleet_scan: Arc::clone(&fleet_scan),
            forecaster: Arc::clone(&forecaster),
            last_scan_at: Mutex::default(),
        });

        Arc::new(ServerTracker {
            shutdown_limit: Mutex::new(ShutdownLimit::from_journal(&settings.journal)),
            settings,
            store,
            canary,
            fleet_scan,
            forecaster,
            renewal,
            credentials: Mutex::default(),
            clock_skews: Arc::default(),
            is_stopping: AtomicBool::new(false),
        })
    }
}

impl ServerTracker {
    /// The task that runs all loops. The state is kept outside of the task, and survives its restarts.
    pub fn child(self: &Arc<Self>) -> ChildSpec<Task> {
        let tracker = Arc::clone(self);
        task("rollout", RestartPolicy::standard().at_once(), move || {
            let tracker = Arc::clone(&tracker);
            async move {
                let parts = [
                    tracker.canary.manage_slots().boxed_local(),
                    tracker.fleet_scan.run().boxed_local(),
                    tracker.forecaster.run().boxed_local(),
                    tracker.renewal.renew_servers().boxed_local(),
                    tracker.renewal.run_authorization_checks().boxed_local(),
                    tracker.store.run().boxed_local(),
                    tracker.store.watch_networks().boxed_local(),
                    tracker.report().boxed_local(),
                ];

                // Unlike `join!`, this only polls the loop that was woken.
                FuturesUnordered::from_iter(parts).collect::<()>().await;
                Ok(())
            }
        })
    }

    /// The other name of a server that the helper has renamed. Such a server is recorded under the name that
    /// it had in provisioning mode, and runs under the new one. Either may be given.
    pub fn alias(&self, name: &Identity) -> Option<Identity> {
        let records = &self.store.lock().records;
        let recorded = records.recorded_name(name);
        if recorded != name {
            return Some(recorded.clone());
        }

        let running = records.running_name(name);
        (running != *name).then_some(running)
    }

    /// Writes all records that have changed, and their facts.
    pub async fn write_records(&self) -> Result<(), BucketError> {
        self.store.write_records().await?;
        self.store.snapshots().write_facts().await;
        Ok(())
    }

    /// `renewal.put_back_within`: how long a reprovisioned server may wait for its configuration before it is rolled
    /// back.
    pub(crate) fn rollback_within(&self) -> Option<Duration> {
        self.settings.renewal.rollback_within
    }

    pub fn stop_waiting_for_helper(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    /// Reprovisions these servers by name, after those requested earlier that expire sooner. Returns `None` if another
    /// instance is responsible.
    ///
    /// This only stores the request, which the renewal loop then carries out.
    pub async fn reprovision(
        &self,
        hosts: BTreeSet<Identity>,
        dry_run: bool,
    ) -> Result<Option<ReprovisionPlan>, ReprovisionUnavailable> {
        if !self.renewal.prepare_for_reprovision_requests().await? {
            return Ok(None);
        }

        let options = ReprovisionOptions { dry_run, named: hosts.clone(), ..ReprovisionOptions::default() };
        let receipt = self.renewal.request_reprovision(&hosts, options).await;
        Ok(Some(receipt.plan))
    }

    /// Runs a fleet scan now. Fails if the scan is incomplete.
    pub async fn scan_now(&self) -> Result<(), ScanError> {
        if !self.store.has_fleet_connection() {
            return Ok(());
        }

        self.fleet_scan.scan_and_update_records(ScanScope::AllNetworks).await?;
        self.fleet_scan.scan_loss().map_or(Ok(()), |loss| Err(ScanError::Incomplete(loss)))
    }
}

pub(crate) fn seconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_secs()).unwrap_or(i64::MAX)
}
