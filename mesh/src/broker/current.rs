//! Reads the last entry of each subject of a stream, without missing a write that was acknowledged before.
//!
//! A cluster places a consumer on any broker with a copy of the stream, even on one that has just returned
//! and is still catching up. Such a consumer reports too few entries, and no error. So the stream's leader is
//! asked for the newest entry first, and a read only counts if it gets that far.
//!
//! This doesn't reveal an entry that was purged but is still on that broker. Watchers don't need it, because
//! they get the missing entries as changes. Machines and the vault may not ask the leader.

use std::time::Duration;

use async_nats::jetstream::ErrorCode;
use async_nats::jetstream::response::Response;
use serde::Deserialize;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{BrokerConnection, ConsumerError, DeliverPolicy, StreamEntry, StreamFilter, read_all};
use crate::logged::OrLog as _;

/// How often a read is tried. The cluster chooses the broker of each consumer at random.
const MAX_READS: usize = 20;
/// How long a stream may be without a leader. An election takes up to nine seconds.
const LEADER_TIMEOUT: Duration = Duration::from_secs(12);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The leader's reply. Headers and body are not decoded, so that no machine's entry can make a read fail.
#[derive(Deserialize)]
struct NewestReply {
    message: NewestEntry,
}

#[derive(Deserialize)]
struct NewestEntry {
    seq: u64,
}

/// Only operators and `serve` may ask the leader. Other accounts get what their consumer reports.
///
/// # Errors
/// Those of [`read_all`]. The stream is also unreadable without a leader, or if every read is out of date.
pub(crate) async fn read_current(
    connection: &BrokerConnection,
    target: &StreamFilter,
    max_bytes: usize,
) -> Result<Vec<StreamEntry>, ConsumerError> {
    let read = || read_all(connection, target, DeliverPolicy::LastPerSubject, u64::MAX, max_bytes);
    if !connection.is_clustered() || !connection.account().manages_streams() {
        return read().await;
    }

    for _ in 0..MAX_READS {
        // The leader is asked each time, because its newest entry may have been purged meanwhile.
        let newest = Box::pin(newest_revision(connection, target)).await?;

        match read().await {
            Ok(found) if reaches(&found, newest) => return Ok(found),
            // The leader has the stream, so a broker without it is behind too.
            Ok(_) | Err(ConsumerError::NoStream) => {}
            Err(error) => return Err(error),
        }

        tracing::debug!(
            component = "mesh",
            stream = target.stream,
            "a broker's replica of the stream is out \
            of date, will read again"
        );
        sleep(RETRY_DELAY).await;
    }
    Err(ConsumerError::Unreadable)
}

/// A broker stores entries in order, so one that has this revision or a later one has all before it.
fn reaches(found: &[StreamEntry], revision: Option<u64>) -> bool {
    revision.is_none_or(|revision| found.iter().any(|entry| entry.revision >= revision))
}

/// Asks the stream's leader for the sequence number of the last entry that matches. `None` if none does.
async fn newest_revision(
    connection: &BrokerConnection,
    target: &StreamFilter,
) -> Result<Option<u64>, ConsumerError> {
    let subject = format!("STREAM.MSG.GET.{}", target.stream);
    let request = json!({"last_by_subj": target.filter});
    let deadline = Instant::now() + LEADER_TIMEOUT;

    while Instant::now() < deadline {
        let reply = connection.jetstream().request(subject.clone(), &request).await;

        match reply.or_log("query the leader of a stream") {
            Some(Response::Ok(NewestReply { message })) => return Ok(Some(message.seq)),
            Some(Response::Err { error }) => match error.error_code() {
                ErrorCode::NO_MESSAGE_FOUND => return Ok(None),
                ErrorCode::STREAM_NOT_FOUND => return Err(ConsumerError::NoStream),
                ErrorCode::CLUSTER_NOT_AVAILABLE => {}
                ErrorCode(code) => return Err(ConsumerError::Refused { code }),
            },
            None => {}
        }
        sleep(RETRY_DELAY).await;
    }
    Err(ConsumerError::Unreadable)
}
