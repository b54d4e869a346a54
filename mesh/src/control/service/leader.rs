//! Chooses the one instance of `serve` that runs the rollouts.
//!
//! The leader writes its ID into an entry on the broker every second. The others watch the revision of that
//! entry, and take over when it stops changing; [`Election`] decides when. Two leaders at once do no harm,
//! because they write with compare-and-swap.

use std::time::{Duration, Instant};

use quartermaster_mesh_proto::key::{LEADER, ROLLOUTS};
use tokio::time::sleep;

use super::policy::Election;
use super::{FailureLog, Service};
use crate::broker::BrokerError;
use crate::broker::entries::{get, put};
use crate::control::rollout::run_rollouts;
use crate::error::MeshError;
use crate::local::tasks::TaskError;
use crate::logged::OrLog as _;

/// How often the leader writes its entry.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// The pause after a round of the election has failed.
const RETRY_DELAY: Duration = Duration::from_millis(200);

impl Service {
    /// Takes part in the election, and runs the rollouts whenever this instance is the leader.
    pub(super) async fn lead(&self) -> Result<(), TaskError> {
        tokio::select! {
            () = self.run_election() => Ok(()),
            () = self.run_rollouts_while_leader() => Ok(()),
        }
    }

    /// Keeps `is_leader` up to date. Never ends.
    async fn run_election(&self) {
        let instance_id = format!("{:016x}", rand::random::<u64>());
        let mut election = Election::default();
        let mut failures = FailureLog::default();

        loop {
            let result = self.try_to_lead(&instance_id, &mut election).await;
            let has_succeeded = result.is_ok();

            if matches!(result, Err(MeshError::NoStream(_))) {
                // On a new broker, `reconcile_state` is about to create the bucket, and warns if it can't.
                result.or_log("take part in the leader election");
            } else {
                failures.note("take part in the leader election", result);
            }

            if has_succeeded {
                sleep(HEARTBEAT).await;
            } else {
                // The leader may not have reached the broker either, so its lease starts again.
                election = Election::default();
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// One round of the election: writes the leader's entry if it is free, ours, or has stayed the same for
    /// longer than the lease.
    async fn try_to_lead(&self, instance_id: &str, election: &mut Election) -> Result<(), MeshError> {
        let state = &self.connections.state;
        let (holder, revision) = get(state, ROLLOUTS, LEADER).await?;
        let is_held_by_other = holder.is_some_and(|holder| holder != instance_id.as_bytes());

        if !election.may_claim(is_held_by_other, revision, Instant::now()) {
            self.is_leader.send_replace(false);
            return Ok(());
        }

        match put(state, ROLLOUTS, LEADER, instance_id.into(), None, Some(revision)).await {
            Ok(_) => {
                self.is_leader.send_replace(true);
                Ok(())
            }
            // The entry has changed since it was read. The next round shows who holds it.
            Err(BrokerError::Changed(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Drops the rollouts when leadership is lost. The next leader continues from their stored progress.
    async fn run_rollouts_while_leader(&self) {
        let mut leadership = self.is_leader.subscribe();

        while leadership.wait_for(|is_leader| *is_leader).await.is_ok() {
            tracing::info!("this instance of `serve` is now the leader, and runs the rollouts");
            tokio::select! {
                () = run_rollouts(&self.connections, &self.store, &self.member_cache) => {}
                _ = leadership.wait_for(|is_leader| !*is_leader) => {}
            }
        }
    }
}
