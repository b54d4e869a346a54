//! Follows every server from its `configure` on, and renews its credentials.
//!
//! Each server has one record, and everything else follows from the records. So instances that share them
//! agree without further talk, and any of them can finish what another began. Each part imports only those
//! above it:
//!
//! | part | job |
//! |---|---|
//! | `state` | what is known, and every decision that follows from it |
//! | `records` | locks the state, wakes its waiters, and stores or shares the records |
//! | `staging` | lets cycles go on while few enough servers are unconfirmed |
//! | `census` | finds out which servers are running |
//! | `outlook` | keeps the latest rehearsal of each server |
//! | `renewal` | calls servers back, and asks them whether they would obey |
//!
//! Running servers can only be reached with the optional login `fleet`.

mod census;
mod keys;
mod outlook;
mod records;
mod renewal;
mod report;
mod scan;
pub(crate) mod servers;
pub(crate) mod settings;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod single;
mod staging;
mod state;
#[cfg(test)]
mod tests;
mod time;
mod window;
pub(crate) mod wiring;

pub use census::duplicates::RejectError;
pub(crate) use census::duplicates::{DuplicateAction, DuplicateCheck};
pub use outlook::Outlook;
pub use outlook::port::{Decider, RehearsalCase, RehearsalPort};
pub use records::bucket::SharedStore;
pub use renewal::requests::{CallOptions, CallPlan, CallProgress, LeftOut, ReprovisionPlan};
pub(crate) use renewal::returned::ChangeRefusal;
pub use servers::{FleetLogin, RunningServers};
pub use settings::{DuplicatePolicy, Percent};
pub(crate) use state::credential::ServerCredential;
pub(crate) use state::diffs::ReplyDiff;
pub(crate) use state::failure::NOT_SEEN;
pub(crate) use state::once::OnceSteps;
pub(crate) use state::record::PlannedChange;
pub(crate) use time::{UnixMillis, UnixSeconds};

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use quartermaster_proto::choria::Identity;
use quartermaster_runtime::supervise::{ChildSpec, RestartPolicy, Task, task};

use self::census::{CensusTaker, ScanScope};
use self::records::Records;
use self::renewal::Renewal;
use self::staging::Staging;
use crate::admission::Admissions;
use crate::journal::SavedState;
use crate::model::skew_table::ClockSkews;
use crate::model::{HostState, OwnCredential, PausedBy};

// Paths of earlier releases.
#[doc(hidden)]
pub use crate::model::{CredentialView, RolloutView};
pub use crate::released::rollout::{RenewalSettings, RolloutSettings, StagingSettings};

/// What the rollout needs to know about this instance.
pub trait InstancePort: Send + Sync {
    /// The expiry of `jwt_signing_token` in Unix seconds, or why no token can be issued.
    fn signer_expires(&self) -> BoxFuture<'_, Result<Option<i64>, String>>;
    /// The tokens and certificates with which this instance logs in.
    fn logins(&self) -> Vec<OwnCredential>;
    /// Why Vault can't sign certificates now.
    fn pki_problem(&self) -> Option<String> {
        None
    }
    /// The current digest of the configuration and of the helper.
    fn digest(&self) -> String;
    /// Whether this instance calls servers back. Only one of those that share the work does.
    fn renews(&self) -> bool;
    /// Whether a server that returns now could be provisioned.
    fn can_provision(&self) -> bool;
}

/// Staged provisioning and renewal for one instance.
pub struct Rollout {
    settings: Arc<wiring::RolloutSettings>,
    pub(crate) records: Arc<Records>,
    pub(crate) staging: Arc<Staging>,
    pub(crate) census: Arc<CensusTaker>,
    pub outlook: Arc<Outlook>,
    pub(crate) renewal: Arc<Renewal>,
    /// Only for reports.
    pub(crate) clock_skews: Arc<ClockSkews>,
    credentials: Mutex<Option<report::CachedCredentials>>,
    /// The instance is about to end or to hand over, so called servers no longer wait for the site.
    is_stopping: AtomicBool,
}

impl wiring::RolloutSettings {
    /// Continues with the records in the journal. The owner has to supervise [`Rollout::child`].
    pub fn open(self) -> Arc<Rollout> {
        let settings = Arc::new(self);
        let records = Arc::new(Records::open(Arc::clone(&settings)));
        let staging = Arc::new(Staging { settings: Arc::clone(&settings), records: Arc::clone(&records) });
        let census = Arc::new(CensusTaker { settings: Arc::clone(&settings), records: Arc::clone(&records) });
        let outlook = Arc::new(Outlook::new(Arc::clone(&settings), Arc::clone(&records)));
        let renewal = Arc::new(Renewal {
            settings: Arc::clone(&settings),
            records: Arc::clone(&records),
            census: Arc::clone(&census),
            outlook: Arc::clone(&outlook),
            counted_at: Mutex::default(),
        });

        Arc::new(Rollout {
            settings,
            records,
            staging,
            census,
            outlook,
            renewal,
            credentials: Mutex::default(),
            clock_skews: Arc::default(),
            is_stopping: AtomicBool::new(false),
        })
    }
}

impl Rollout {
    /// The task that runs all parts. Their state survives its restarts.
    pub fn child(self: &Arc<Self>) -> ChildSpec<Task> {
        let rollout = Arc::clone(self);
        task("rollout", RestartPolicy::standard().at_once(), move || {
            let rollout = Arc::clone(&rollout);
            async move {
                let parts = [
                    rollout.staging.manage_slots().boxed_local(),
                    rollout.census.run().boxed_local(),
                    rollout.outlook.run().boxed_local(),
                    rollout.renewal.renew_servers().boxed_local(),
                    rollout.renewal.ask_servers().boxed_local(),
                    rollout.records.run().boxed_local(),
                    rollout.records.watch_networks().boxed_local(),
                    rollout.report().boxed_local(),
                ];

                // Unlike `join!`, this only polls the part that was woken.
                FuturesUnordered::from_iter(parts).collect::<()>().await;
                Ok(())
            }
        })
    }

    /// `None` without a section `admission`.
    pub fn admissions(&self) -> Option<&Admissions> {
        self.records.admissions()
    }

    /// Whether this instance has the login `fleet`.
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

    /// Whether this server was called back and has not been configured since. Such a server is provisioned
    /// even during a pause.
    pub fn expects(&self, host: &Identity) -> bool {
        self.records.expects(host)
    }

    pub(crate) fn put_back_within(&self) -> Option<Duration> {
        self.settings.renewal.put_back_within
    }

    pub(crate) fn begin_stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    /// Drops the requests for all servers that have not been called yet. Returns false if there were none.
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

    /// Whether this is the one instance that calls servers back.
    pub fn is_responsible(&self) -> bool {
        self.records.is_responsible()
    }

    /// Completes a server's record from its row in the journal, where earlier releases kept whether it
    /// serves.
    pub fn complete(&self, host: &Identity, row: SavedState) {
        self.records.complete(host, row);
    }

    /// Stores a pause of all instances. This instance's own run state is up to the caller.
    pub async fn pause_all(&self, pause: Option<PausedBy>) -> Result<(), String> {
        self.records.pause_all(pause).await
    }

    /// Whether `resume` would change anything: end an automatic pause or a hold, or clear a failed renewal.
    pub fn is_braked(&self) -> bool {
        self.staging.is_braked()
    }

    /// Ends an automatic pause and clears all failed renewals, on all instances. `ends_pause`: also ends the pause of all instances.
    pub async fn resume(&self, ends_pause: bool) -> Result<(), String> {
        self.staging.resume(ends_pause).await
    }

    /// Calls these servers back, after those requested earlier that expire sooner. Returns `None` if another
    /// instance is responsible. The error completes "this instance is …".
    pub async fn reprovision(
        &self,
        hosts: BTreeSet<Identity>,
        dry_run: bool,
    ) -> Result<Option<ReprovisionPlan>, String> {
        if !self.takes_requests().await? {
            return Ok(None);
        }

        let calls = self.request_calls(&hosts, CallOptions { dry_run, is_forced: false }).await;
        Ok(Some(calls.plan))
    }

    /// Whether [`Self::request_calls`] may be used here. The error completes "this instance is …".
    pub async fn takes_requests(&self) -> Result<bool, String> {
        self.renewal.takes_requests().await
    }

    /// Stores the request to call these servers back. The plan follows from their latest rehearsals.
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

    /// For each name, the one in the record of its server. `None` if there is no record, and nobody answers
    /// to it.
    pub async fn recorded_names(&self, names: &[Identity]) -> Vec<Option<Identity>> {
        self.renewal.recorded_names(names).await
    }

    /// How far the servers of one request are. `request` is from [`CallPlan::request`].
    pub fn progress(&self, request: i64) -> CallProgress {
        self.renewal.progress(request)
    }

    /// Asks all running servers to answer now.
    pub(crate) async fn count_running(&self) -> Result<(), String> {
        if !self.sees_servers() {
            return Ok(());
        }

        self.census.count_running(ScanScope::AllNetworks).await?;
        self.census.scan_loss().map_or(Ok(()), |loss| Err(format!("the fleet scan is incomplete: {loss}")))
    }

    /// Shuts down a machine that waits in provisioning mode under the name of this running server. Returns
    /// false if there is none.
    pub async fn reject(&self, host: &Identity) -> Result<bool, RejectError> {
        self.census.reject(host).await
    }

    /// Waits until no machine in provisioning mode answers to this name. Returns false if that takes longer
    /// than a shutdown does.
    pub async fn wait_until_duplicate_is_gone(&self, host: &Identity) -> bool {
        self.census.wait_until_duplicate_is_gone(host).await
    }
}

/// A count with the words that agree with it, such as "1 server is" or "2 servers are".
fn counted(count: usize, singular: &str, plural: &str) -> String {
    let words = if count == 1 { singular } else { plural };
    format!("{count} {words}")
}

fn seconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_secs()).unwrap_or(i64::MAX)
}
