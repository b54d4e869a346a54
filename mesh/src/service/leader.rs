//! Chooses the one `serve` that runs the rollouts. Two leaders at once do no harm, because they write with compare-and-swap.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Service;
use crate::bus::entries::{get, put};
use crate::error::MeshError;
use crate::rollout::run_rollouts;
use crate::wire::key::{LEADER, ROLLOUTS};

/// How often the leader writes its entry.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// Another takes over when the entry hasn't changed for this long.
const LEASE: Duration = Duration::from_secs(3);

impl Service {
    pub(super) async fn lead(&self) -> Result<(), String> {
        let own = format!("{:016x}", rand::random::<u64>());
        let elect = async {
            let mut last = None;
            loop {
                match self.claim(&own, &mut last).await {
                    Ok(is_leader) => drop(self.is_leader.send_replace(is_leader)),
                    Err(_) => last = None,
                }
                sleep(if last.is_some() { HEARTBEAT } else { HEARTBEAT / 5 }).await;
            }
        };
        let work = async {
            let mut is_leader = self.is_leader.subscribe();
            while is_leader.wait_for(|is| *is).await.is_ok() {
                tracing::info!("this service runs the rollouts");
                tokio::select! {
                    () = run_rollouts(&self.connections, &self.store, &self.roll) => {}
                    _ = is_leader.wait_for(|is| !*is) => {}
                }
            }
        };
        tokio::select! {
            () = elect => Ok(()),
            () = work => Ok(()),
        }
    }

    /// `last` is the revision that was read before, and since when.
    async fn claim(&self, own: &str, last: &mut Option<(u64, Instant)>) -> Result<bool, MeshError> {
        let (holder, revision) = get(&self.connections.state, ROLLOUTS, LEADER).await?;
        let (_, since) =
            *last.insert(last.filter(|(known, _)| *known == revision).unwrap_or((revision, Instant::now())));
        if holder.is_some_and(|holder| holder != own.as_bytes()) && since.elapsed() < LEASE {
            return Ok(false);
        }
        put(&self.connections.state, ROLLOUTS, LEADER, own.into(), None, Some(revision)).await.map(|_| true)
    }
}
