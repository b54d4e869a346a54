//! Tracks every server from its `configure` request on: limits how fast a new configuration spreads (the canary
//! rollout), confirms that servers come into service, and renews their credentials.
//!
//! `rollout` is not an actor. It is a set of loops around one lock. The lock (`records/guard.rs`) protects one
//! `RolloutState`, whose core is one stored *record* per server. A loop takes the lock to decide or to update the
//! state, and releases it before it waits or does I/O. An update wakes the loops that it affects. Provisioning
//! attempts and operator commands use the same lock, through [`Rollout`] and its parts.
//!
//! [`Rollout::child`] runs all loops in one supervised task:
//!
//! | loop | job |
//! |---|---|
//! | canary rollout (`canary/`) | grants *slots*, the permissions to configure a new server, and pauses provisioning |
//! | confirmation (`fleet_scan/confirm.rs`) | pings each changed server until it is in service |
//! | fleet scan (`fleet_scan/mod.rs`) | periodically discovers which servers are running |
//! | scan retry (`fleet_scan/networks.rs`) | repeats the failed scans of single broker networks |
//! | removal (`fleet_scan/removed.rs`) | drops the records of removed machines |
//! | ephemeral machines (`fleet_scan/ephemeral.rs`) | frees the names of those that stay offline |
//! | preflight checks (`outlook/`) | keeps the latest result for each server up to date |
//! | renewal (`renewal/mod.rs`) | reprovisions servers that are due, or that an operator has requested |
//! | authorization checks (`renewal/authorization.rs`) | asks servers whether they would accept a reprovision request |
//! | sharing (`records/`) | synchronizes records and host key bindings with the other instances of a cluster |
//! | network watch (`records/networks.rs`) | notes which broker networks are unreachable |
//! | metrics (`report.rs`) | publishes the current figures every two seconds |
//!
//! `state/` has the data and the decisions, and `records/` the lock and the storage. The loops build on these two,
//! never the reverse. The progress of each server is in its record, so any instance that shares the records can
//! finish what another began. Running servers can only be reached through the optional fleet connection (the section
//! `fleet`).

mod canary;
mod fleet_scan;
mod keys;
mod operations;
mod outlook;
mod records;
mod renewal;
mod report;
mod scan;
pub(crate) mod servers;
pub(crate) mod settings;
mod shutdown_limit;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod single;
mod state;
#[cfg(test)]
mod tests;
mod time;
mod window;
pub(crate) mod wiring;

pub use self::servers::AuthorizationChecker;
pub(crate) use self::servers::FactReader;
pub use self::settings::{RenewalSettings, StagingSettings};
pub use self::wiring::RolloutSettings;
pub(crate) use fleet_scan::duplicates::{DuplicateAction, DuplicateCheck, RejectError};
pub(crate) use outlook::Outlook;
pub(crate) use outlook::port::Decider;
pub use outlook::port::{RehearsalCase, RehearsalPort};
pub use records::bucket::SharedStore;
pub(crate) use renewal::requests::ReprovisionPlan;
pub use renewal::requests::{CallOptions, CallPlan, CallProgress, LeftOut};
pub(crate) use renewal::returned::ChangeRefusal;
pub use servers::{FleetLogin, RunningServers};
pub use settings::DuplicatePolicy;
pub(crate) use state::credential::ServerCredential;
pub(crate) use state::diffs::ReplyDiff;
pub(crate) use state::failure::NOT_SEEN;
pub(crate) use state::once::OnceSteps;
pub(crate) use state::record::PlannedChange;
pub(crate) use state::rollback::Rollback;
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
use quartermaster_common::text::counted;
use quartermaster_proto::choria::Identity;

use self::canary::CanaryRollout;
use self::fleet_scan::{FleetScanner, ScanScope};
use self::records::Records;
use self::renewal::Renewal;
use self::shutdown_limit::ShutdownLimit;
use crate::admission::Admissions;
use crate::journal::SavedState;
use crate::model::skew_table::ClockSkews;
use crate::model::{HostState, OwnCredential, PausedBy};

/// What the rollout needs to know about this instance.
pub trait InstancePort: Send + Sync {
    /// The expiry of `jwt_signing_token` in Unix seconds, or why no token can be issued.
    fn signer_expires(&self) -> BoxFuture<'_, Result<Option<i64>, String>>;
    /// The tokens and certificates with which this instance authenticates to the broker.
    fn logins(&self) -> Vec<OwnCredential>;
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
pub struct Rollout {
    settings: Arc<wiring::RolloutSettings>,
    pub(crate) records: Arc<Records>,
    pub(crate) canary: Arc<CanaryRollout>,
    pub(crate) fleet_scan: Arc<FleetScanner>,
    /// Runs the preflight checks, and sums them up in the renewal forecast.
    pub outlook: Arc<Outlook>,
    pub(crate) renewal: Arc<Renewal>,
    /// The clock skew of servers. It is only displayed, and no decision uses it.
    pub(crate) clock_skews: Arc<ClockSkews>,
    shutdown_limit: Mutex<ShutdownLimit>,
    /// The cached summary of the servers' credential expiries.
    credentials: Mutex<Option<report::CachedCredentials>>,
    /// The instance is about to exit or to hand over, so servers that are being reprovisioned no longer wait for the
    /// rules or the helper.
    is_stopping: AtomicBool,
}

impl wiring::RolloutSettings {
    /// Creates the rollout from the records in the journal. The caller has to supervise [`Rollout::child`].
    pub fn open(self) -> Arc<Rollout> {
        let settings = Arc::new(self);
        let records = Arc::new(Records::open(Arc::clone(&settings)));
        let canary =
            Arc::new(CanaryRollout { settings: Arc::clone(&settings), records: Arc::clone(&records) });
        let fleet_scan =
            Arc::new(FleetScanner { settings: Arc::clone(&settings), records: Arc::clone(&records) });
        let outlook = Arc::new(Outlook::new(Arc::clone(&settings), Arc::clone(&records)));
        let renewal = Arc::new(Renewal {
            settings: Arc::clone(&settings),
            records: Arc::clone(&records),
            fleet_scan: Arc::clone(&fleet_scan),
            outlook: Arc::clone(&outlook),
            last_scan_at: Mutex::default(),
        });

        Arc::new(Rollout {
            shutdown_limit: Mutex::new(ShutdownLimit::restored(&settings, &records)),
            settings,
            records,
            canary,
            fleet_scan,
            outlook,
            renewal,
            credentials: Mutex::default(),
            clock_skews: Arc::default(),
            is_stopping: AtomicBool::new(false),
        })
    }
}

impl Rollout {
    /// The task that runs all loops. The state is kept outside of the task, and survives its restarts.
    pub fn child(self: &Arc<Self>) -> ChildSpec<Task> {
        let rollout = Arc::clone(self);
        task("rollout", RestartPolicy::standard().at_once(), move || {
            let rollout = Arc::clone(&rollout);
            async move {
                // `fleet_scan.run` has five of the loops in the table above, from confirmation to ephemeral machines.
                // `records.run` is the sharing.
                let parts = [
                    rollout.canary.manage_slots().boxed_local(),
                    rollout.fleet_scan.run().boxed_local(),
                    rollout.outlook.run().boxed_local(),
                    rollout.renewal.renew_servers().boxed_local(),
                    rollout.renewal.run_authorization_checks().boxed_local(),
                    rollout.records.run().boxed_local(),
                    rollout.records.watch_networks().boxed_local(),
                    rollout.report().boxed_local(),
                ];

                // Unlike `join!`, this only polls the loop that was woken.
                FuturesUnordered::from_iter(parts).collect::<()>().await;
                Ok(())
            }
        })
    }

    /// The bindings of names to SSH host keys. `None` if names are not protected, and there is no section
    /// `admission`.
    pub fn admissions(&self) -> Option<&Admissions> {
        self.records.admissions()
    }

    /// Whether this instance has the fleet connection, through which it reaches running servers.
    pub fn sees_servers(&self) -> bool {
        self.records.sees_servers()
    }

    /// The other name of a server that the helper has renamed. Such a server is recorded under the name that
    /// it had in provisioning mode, and runs under the new one. Either may be given.
    pub fn alias(&self, name: &Identity) -> Option<Identity> {
        let records = &self.records.read().records;
        let recorded = records.recorded_name(name);
        if recorded != name {
            return Some(recorded.clone());
        }

        let running = records.running_name(name);
        (running != *name).then_some(running)
    }

    /// Writes all records that have changed, and their facts.
    pub async fn write_records(&self) -> Result<(), String> {
        self.records.write_records().await?;
        self.records.write_facts().await;
        Ok(())
    }

    /// Whether this server was sent a reprovision request, and has not been configured since. Such a server is
    /// provisioned even during a pause.
    pub fn expects(&self, host: &Identity) -> bool {
        self.records.expects(host)
    }

    /// `renewal.put_back_within`: how long a reprovisioned server may wait for its configuration before it is rolled
    /// back.
    pub(crate) fn put_back_within(&self) -> Option<Duration> {
        self.settings.renewal.put_back_within
    }

    pub fn stop_waiting_for_helper(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    /// Cancels the operators' reprovision requests that have not been sent yet. Returns false if there were none.
    pub fn cancel_requests(&self) -> bool {
        self.records.cancel_requests()
    }

    /// The state that operators see. `None` if the server has no record.
    pub fn state(&self, host: &Identity) -> Option<HostState> {
        self.records.state(host)
    }

    /// The current digest of helper and configuration.
    pub fn digest(&self) -> String {
        self.records.digest()
    }

    /// Removes a server, so that it no longer counts as unconfirmed. Returns false if it is unknown.
    pub fn forget(&self, host: &Identity) -> bool {
        self.records.forget(host)
    }

    /// Whether this is the one instance that reprovisions servers.
    pub fn is_responsible(&self) -> bool {
        self.records.is_responsible()
    }

    /// Adds to a server's record whether it is restarting or in service, which earlier releases only stored in its row
    /// in the journal. Does nothing with a fleet connection or shared records.
    pub fn complete(&self, host: &Identity, row: SavedState) {
        self.records.complete(host, row);
    }

    /// Stores a pause of all instances, or with `None` its end. This instance's own run state is up to the caller.
    pub async fn pause_all(&self, pause: Option<PausedBy>) -> Result<(), String> {
        self.records.pause_all(pause).await
    }

    /// Whether `resume` would change anything: end an automatic pause or a stop of renewal, or clear a failed
    /// renewal.
    pub fn is_braked(&self) -> bool {
        self.canary.is_braked()
    }

    /// Reprovisions these servers by name, after those requested earlier that expire sooner. Returns `None` if another
    /// instance is responsible. The error completes "this instance is …".
    ///
    /// This combines `takes_requests` and `request_calls`, without `--force`. It only stores the request, which the
    /// renewal loop then carries out.
    pub async fn reprovision(
        &self,
        hosts: BTreeSet<Identity>,
        dry_run: bool,
    ) -> Result<Option<ReprovisionPlan>, String> {
        if !self.takes_requests().await? {
            return Ok(None);
        }

        let options = CallOptions { dry_run, named: hosts.clone(), ..CallOptions::default() };
        let calls = self.request_calls(&hosts, options).await;
        Ok(Some(calls.plan))
    }

    /// Whether [`Self::request_calls`] may be used here. False if another instance is responsible for renewal. The
    /// error completes "this instance is …".
    pub async fn takes_requests(&self) -> Result<bool, String> {
        self.renewal.takes_requests().await
    }

    /// Stores an operator's request to reprovision these servers. The returned plan says which of them will be
    /// reprovisioned and which are left out, according to their latest preflight checks.
    pub async fn request_calls(&self, hosts: &BTreeSet<Identity>, options: CallOptions) -> CallPlan {
        self.renewal.request_calls(hosts, options).await
    }

    /// Waits a moment until requests and cancellations would survive a failover.
    pub async fn store_requests(&self) -> Result<(), String> {
        self.renewal.store_requests().await
    }

    /// Waits a moment for the shared records after a start. The error completes "this instance is …".
    pub async fn wait_for_records(&self) -> Result<(), String> {
        self.records.wait_until_read().await
    }

    /// Maps each name to the name in its server's record. `None` if there is no record, and no server answers to the
    /// name.
    pub async fn recorded_names(&self, names: &[Identity]) -> Vec<Option<Identity>> {
        self.renewal.recorded_names(names).await
    }

    /// The progress of the servers of one reprovision request. `request` is from [`CallPlan::request`].
    pub fn progress(&self, request: i64) -> CallProgress {
        self.renewal.progress(request)
    }

    /// Runs a fleet scan now. Fails if the scan is incomplete.
    pub async fn count_running(&self) -> Result<(), String> {
        if !self.sees_servers() {
            return Ok(());
        }

        self.fleet_scan.scan_and_update_records(ScanScope::AllNetworks).await?;
        self.fleet_scan
            .scan_loss()
            .map_or(Ok(()), |loss| Err(format!("the fleet scan is incomplete: {loss}")))
    }

    /// Shuts down a machine that waits in provisioning mode under the name of this running server. Returns
    /// false if there is none.
    pub async fn reject(&self, host: &Identity) -> Result<bool, RejectError> {
        self.fleet_scan.reject(host).await
    }

    /// Waits until no machine in provisioning mode answers to this name. Returns false if that takes longer
    /// than a shutdown does.
    pub async fn wait_until_duplicate_is_gone(&self, host: &Identity) -> bool {
        self.fleet_scan.wait_until_duplicate_is_gone(host).await
    }
}

fn seconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_secs()).unwrap_or(i64::MAX)
}
