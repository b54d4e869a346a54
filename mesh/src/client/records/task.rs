//! Writes the records of the modules to the buckets, and retries until the latest of each is acknowledged.
//!
//! The parent module decides what to write; this file talks to the broker. It reads the buckets after each
//! connect, so that only the differences are written.

use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::ErrorCode;
use async_nats::jetstream::publish::PublishAck;
use async_nats::jetstream::response::Response;
use async_nats::{HeaderMap, RequestErrorKind};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_proto::{esc, key};
use tokio::time::{Instant, timeout};

use super::{RecordAction, RecordBucket, RecordFault, RecordTask};
use crate::broker::backoff::RetryDelays;
use crate::broker::{BrokerConnection, DeliverPolicy, StreamFilter, read_all};
use crate::client::Node;
use crate::local::tasks::TaskError;

/// Maximum number of modules whose writes wait for an acknowledgement.
const MAX_OPEN: usize = 64;
/// Timeout for an acknowledgement.
const TIMEOUT: Duration = Duration::from_secs(5);
/// In a cluster, the buckets are read once more, because a replica that was catching up may have answered.
const CONFIRM_AFTER: Duration = Duration::from_secs(30);
/// Most data that is read from a bucket, in bytes.
const MAX_BYTES: usize = 256 * 1024 * 1024;

/// Compares the records with what is in the buckets, and writes the differences.
pub(in crate::client) async fn write_records(
    node: Arc<Node>,
    connection: BrokerConnection,
) -> Result<(), TaskError> {
    let mut writes = FuturesUnordered::new();
    let mut reads = FuturesUnordered::new();
    let mut failures = 0;
    let mut retry = None;

    // The first connection counts as a change, so that the buckets are read at the start.
    let mut connects = connection.connects();
    connects.mark_changed();
    let mut has_assignments = node.has_assignments.subscribe();
    node.records().start_over();

    loop {
        while writes.len() < MAX_OPEN && connection.is_connected() {
            let tasks = node.records().next(node.timers.now().wall);
            if tasks.is_empty() {
                break;
            }
            writes.extend(tasks.into_iter().map(|task| carry_out(&connection, &node.name, task)));
        }

        // `select!` needs a time even if there is no retry and its branch is disabled.
        let retry_at = retry.unwrap_or_else(|| Instant::now() + Duration::from_hours(24));
        tokio::select! {
            () = node.wake.recorder.notified() => {}
            Some((task, result)) = writes.next() => {
                node.records().done(&task, result.is_ok());
                let fault_has_changed = node.records().note_fault(&task, result.as_ref().err());
                // A module only counts as applied once its items are stored, so its report changes too.
                if fault_has_changed {
                    wake(&node, &task.module);
                }

                if let Err(RecordFault::Refused(why) | RecordFault::Unavailable(why)) = result {
                    tracing::debug!(bucket = task.bucket.name(), key = task.key, why, "could not write a key \
                        to a KV bucket on the broker; will retry");
                    if retry.is_none() {
                        retry = Some(Instant::now() + RetryDelays::NO_ANSWER.delay(failures));
                        failures = failures.saturating_add(1);
                    }
                } else {
                    failures = 0;
                }
            }
            () = tokio::time::sleep_until(retry_at), if retry.is_some() => {
                retry = None;
                node.records().retry();
            }
            Some((bucket, entries)) = reads.next() => {
                node.records().read(bucket, entries);
                // An item may be there although its acknowledgement was lost.
                let modules = node.records().modules_with_faults();
                for module in modules {
                    wake(&node, &module);
                }
                remove_unassigned(&node);
            }
            _ = has_assignments.changed() => remove_unassigned(&node),
            _ = connects.changed() => {
                // The buckets may have changed while there was no connection.
                node.records().forget_buckets();
                node.records().retry();

                reads = FuturesUnordered::new();
                let has_connected = *connects.borrow_and_update() > 0;
                if has_connected {
                    reads.extend(RecordBucket::ALL.map(|bucket| read(&connection, &node.name, bucket, None)));
                    if may_read_stale_replica(&connection) {
                        let delay = Some(CONFIRM_AFTER.mul_f64(rand::random_range(1.0..2.0)));
                        reads.extend(RecordBucket::ALL.map(|bucket| read(&connection, &node.name, bucket, delay)));
                    }
                }
            }
        }
    }
}

/// Whether the brokers are a cluster, and the machine got its credentials from `join`: only such a machine
/// has a `feed`.
fn may_read_stale_replica(connection: &BrokerConnection) -> bool {
    connection.feed.is_some() && connection.client().server_info().cluster.is_some()
}

/// Makes a module report again.
fn wake(node: &Node, module: &str) {
    if let Some(reader) = node.state().readers.get(module) {
        reader.signals.value_changed();
    }
}

/// Reads this node's entries in a bucket, and retries until it succeeds.
async fn read(
    connection: &BrokerConnection,
    node: &str,
    bucket: RecordBucket,
    delay: Option<Duration>,
) -> (RecordBucket, Vec<(String, Digest)>) {
    if let Some(delay) = delay {
        tokio::time::sleep(delay).await;
    }

    let target = StreamFilter::bucket(bucket.name(), &format!("{}.>", esc(node)));
    let prefix = key::kv_subject(bucket.name(), "");

    let mut failures = 0;
    loop {
        match read_all(connection, &target, DeliverPolicy::LastPerSubject, u64::MAX, MAX_BYTES).await {
            Ok(entries) => {
                let entries = entries.into_iter().filter_map(|entry| {
                    let key = entry.subject.strip_prefix(&prefix)?.to_owned();
                    Some((key, Digest::of(&entry.body?)))
                });
                return (bucket, entries.collect());
            }
            Err(error) => {
                tracing::debug!(bucket = bucket.name(), %error, "could not read a bucket, will retry");
                tokio::time::sleep(RetryDelays::NO_ANSWER.delay(failures)).await;
                failures = failures.saturating_add(1);
            }
        }
    }
}

/// Removes the records of modules from an earlier run that are no longer assigned.
fn remove_unassigned(node: &Node) {
    // Until all assignments are loaded, any module may still turn out to be assigned.
    if !*node.has_assignments.borrow() {
        return;
    }

    let state = node.state();
    let modules = node.records().modules_only_in_buckets();
    for module in modules {
        if !state.is_assigned(&module) {
            node.begin_removal(&module);
            node.records().remove(&module);
        }
    }
}

/// Carries out a task. Returns after the broker has acknowledged it.
async fn carry_out(
    connection: &BrokerConnection,
    node: &str,
    task: RecordTask,
) -> (RecordTask, Result<(), RecordFault>) {
    use RecordAction::{Delete, Put, Report, ReportRemoval};
    let subject = key::kv_subject(task.bucket.name(), &task.key);

    let result = async {
        // Reports are published as well as stored. That of a removal takes all three steps: subscribers and
        // watchers of the bucket see it, but the module leaves no entry behind.
        if let Report(value) | ReportRemoval(value) = &task.action {
            publish(connection, node, &task, value).await.map_err(RecordFault::Unavailable)?;
        }
        if let Put(value) | Report(value) | ReportRemoval(value) = &task.action {
            write(connection, subject.clone(), HeaderMap::new(), Bytes::copy_from_slice(value)).await?;
        }
        if let Delete | ReportRemoval(_) = &task.action {
            let mut headers = HeaderMap::new();
            headers.insert("KV-Operation", "DEL");
            write(connection, subject, headers, Bytes::new()).await?;
        }
        Ok(())
    };

    let result = result.await;
    (task, result)
}

/// Sends a report to its subscribers, without an acknowledgement.
async fn publish(
    connection: &BrokerConnection,
    node: &str,
    task: &RecordTask,
    value: &[u8],
) -> Result<(), String> {
    let subject = key::applied_subject(node, &task.module);
    let published = connection.client().publish(subject, Bytes::copy_from_slice(value));

    match timeout(TIMEOUT, published).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("could not send to the broker".to_owned()),
    }
}

/// Stores an entry in a bucket, and waits for the acknowledgement.
async fn write(
    connection: &BrokerConnection,
    subject: String,
    headers: HeaderMap,
    body: Bytes,
) -> Result<(), RecordFault> {
    use RecordFault::{Refused, Unavailable};

    let size = body.len();
    let answer =
        match timeout(TIMEOUT, connection.client().request_with_headers(subject, headers, body)).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(error)) if error.kind() == RequestErrorKind::MaxPayloadExceeded => {
                let limit = connection.client().max_payload();
                return Err(Refused(format!(
                    "the entry has {size} bytes, but the broker accepts at most {limit}: make it smaller, or \
                 raise the broker's max_payload"
                )));
            }
            Ok(Err(error)) => return Err(Unavailable(error.to_string())),
            Err(_) => return Err(Unavailable("the broker sent no acknowledgement".to_owned())),
        };

    let no_room = [
        ErrorCode::STREAM_MESSAGE_EXCEEDS_MAXIMUM,
        ErrorCode::STREAM_STORE_FAILED,
        ErrorCode::ACCOUNT_RESOURCES_EXCEEDED,
    ];
    match serde_json::from_slice(&answer.payload) {
        Ok(Response::Ok(PublishAck { .. })) => Ok(()),
        Ok(Response::Err { error }) if no_room.contains(&error.error_code()) => {
            Err(Refused(format!("the broker refused the entry: {error}")))
        }
        Ok(Response::Err { error }) => Err(Unavailable(error.to_string())),
        Err(error) => Err(Unavailable(format!("the broker's acknowledgement is invalid: {error}"))),
    }
}
