//! Lets the buckets that machines write grow with the mesh.
//!
//! They have a limit, so that a machine can't fill the brokers' disks. Brokers reserve all of it, so it is
//! only raised when a bucket needs the room. Only the leader does this.

use std::time::Duration;

use async_nats::jetstream::stream::Config;
use quartermaster_mesh_proto::accounts::{WRITTEN_BY_CLIENTS, kv_stream};
use tokio::time::sleep;

use super::{FailureLog, Service, stream_info};
use crate::error::MeshError;
use crate::local::tasks::TaskError;

const CHECK_EVERY: Duration = Duration::from_secs(5);
const MAX_BYTES_PER_MEMBER: u64 = 1 << 20;

impl Service {
    pub(super) async fn grow_buckets(&self) -> Result<(), TaskError> {
        let mut buckets = WRITTEN_BY_CLIENTS.map(|bucket| (bucket, FailureLog::default()));
        loop {
            sleep(CHECK_EVERY).await;
            if !*self.is_leader.borrow() {
                continue;
            }

            for (bucket, failures) in &mut buckets {
                failures.note(
                    "check or raise the size limit of a bucket that machines write to",
                    self.raise_limit_if_nearly_full(bucket).await,
                );
            }
        }
    }

    async fn raise_limit_if_nearly_full(&self, bucket: &str) -> Result<(), MeshError> {
        let mesh = &self.connections.mesh;
        let info = stream_info(mesh, &kv_stream(bucket)).await?;
        let members = self.member_cache().members.len() as u64;
        let Some(max_bytes) = raised_limit(info.config.max_bytes, info.state.bytes, members) else {
            return Ok(());
        };

        let raised = mesh.jetstream().update_stream(Config { max_bytes, ..info.config }).await;
        raised.map_err(|error| MeshError::Broker {
            what: format!("a limit of {max_bytes} bytes for {bucket}"),
            why: error.to_string(),
        })?;
        tracing::info!(bucket, max_bytes, "raised the size limit of a bucket");
        Ok(())
    }
}

/// A bucket that is three quarters full grows by half. A negative `limit` means that it has none.
fn raised_limit(limit: i64, used: u64, members: u64) -> Option<i64> {
    let limit = u64::try_from(limit).ok()?;
    let raised = (limit + limit / 2).min(members * MAX_BYTES_PER_MEMBER);
    if used < limit / 4 * 3 || raised <= limit {
        return None;
    }
    raised.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_stays_ahead_of_a_growing_mesh() {
        let mut limit: i64 = 1 << 30;
        for members in (0..=100_000).step_by(1_000) {
            let used = members * 96_000;
            assert!(used < limit.unsigned_abs(), "full with {members} machines");
            limit = raised_limit(limit, used, members).unwrap_or(limit);
        }
        assert!(limit < 20_000_000_000);
    }

    #[test]
    fn few_machines_get_no_more_room() {
        assert_eq!(raised_limit(1 << 30, 1 << 30, 1_000), None);
        assert_eq!(raised_limit(1 << 30, 1 << 30, 1_100), Some(1_100 << 20));
        assert_eq!(raised_limit(-1, 1 << 30, 100_000), None);
    }
}
