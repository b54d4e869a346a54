//! Notices when the broker has stopped copying a bucket into the stream that machines read, and creates that stream again.
//!
//! A cluster's copy can stay behind for good after its stores were restored.

use std::time::Duration;

use async_nats::jetstream::stream::LastRawMessageErrorKind;
use tokio::time::{Instant, sleep};

use super::{Complaint, Service};
use crate::bus::Bus;
use crate::bus::request::stream;
use crate::error::MeshError;
use crate::operator::prepare_service;
use crate::wire::accounts::kv_stream;
use crate::wire::key::{ASSIGNMENTS, CONFIG, MACHINES, kv_subject};

const CHECK_EVERY: Duration = Duration::from_secs(3);
/// How long the copy may lack an entry without getting any other.
const STALL_LIMIT: Duration = Duration::from_secs(20);

impl Service {
    pub(super) async fn keep_feed(&self) -> Result<(), String> {
        let (mut stalled, mut complaint) = (None, Complaint::default());
        loop {
            sleep(CHECK_EVERY).await;
            let is_due = *self.is_leader.borrow();
            if !is_due
                || !complaint.note("check the stream for machines", self.check_feed(&mut stalled).await)
            {
                stalled = None;
            }
        }
    }

    /// `stalled` has the last sequence number of a copy that lacks an entry, and since when it is the last.
    async fn check_feed(&self, stalled: &mut Option<(u64, Instant)>) -> Result<(), MeshError> {
        let (mesh, no_answer) = (&self.connections.mesh, || MeshError::NoAnswer(MACHINES.to_owned()));
        if has_last_entry(mesh, ASSIGNMENTS).await? && has_last_entry(mesh, CONFIG).await? {
            *stalled = None;
            return Ok(());
        }
        let last =
            stream(mesh, MACHINES).await?.get_info().await.map_err(|_| no_answer())?.state.last_sequence;
        stalled.take_if(|(known, _)| *known != last);
        if stalled.get_or_insert_with(|| (last, Instant::now())).1.elapsed() > STALL_LIMIT {
            *stalled = None;
            tracing::warn!(
                "the broker no longer copies entries for the machines, so their stream is created again"
            );
            mesh.jetstream().delete_stream(MACHINES).await.map_err(|_| no_answer())?;
            prepare_service(&self.connections, self.settings.replicas).await?;
        }
        Ok(())
    }
}

/// Whether the copy has the newest entry of a bucket.
async fn has_last_entry(mesh: &Bus, bucket: &str) -> Result<bool, MeshError> {
    let last = async |name: &str, subject: &str| match stream(mesh, name)
        .await?
        .get_last_raw_message_by_subject(subject)
        .await
    {
        Err(error) if error.kind() == LastRawMessageErrorKind::NoMessageFound => Ok(None),
        found => found.map(Some).map_err(|_| MeshError::NoAnswer(format!("reading {name}"))),
    };
    let Some(entry) = last(&kv_stream(bucket), &kv_subject(bucket, "*.>")).await? else { return Ok(true) };
    let key = entry.subject.strip_prefix(&kv_subject(bucket, "")).and_then(|key| key.split_once('.'));
    let Some((node, rest)) = key else { return Ok(true) };
    let copied = last(MACHINES, &format!("{MACHINES}.{node}.{bucket}.{rest}")).await?;
    Ok(copied.is_some_and(|copied| copied.payload == entry.payload))
}
