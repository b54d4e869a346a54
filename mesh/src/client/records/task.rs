//! Writes the records of the modules to the buckets, and retries until the latest of each is acknowledged.

use std::sync::Arc;
use std::time::Duration;

use async_nats::HeaderMap;
use async_nats::jetstream::publish::PublishAck;
use async_nats::jetstream::response::Response;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, timeout};

use super::{RecordAction, RecordBucket, RecordTask};
use crate::backoff::RetryDelays;
use crate::bus::{Bus, DeliverPolicy, StreamFilter, read_all};
use crate::client::Node;
use crate::wire::plan::Digest;
use crate::wire::{esc, key};

/// Maximum number of modules whose writes wait for an acknowledgement.
const MAX_OPEN: usize = 64;
/// Timeout for an acknowledgement.
const LIMIT: Duration = Duration::from_secs(5);
/// Most data that is read from a bucket, in bytes.
const MAX_BYTES: usize = 256 * 1024 * 1024;

/// Compares the records with what is in the buckets, and writes the differences.
pub(in crate::client) async fn write_records(node: Arc<Node>, bus: Bus) -> Result<(), String> {
    let (mut writes, mut reads) = (FuturesUnordered::new(), FuturesUnordered::new());
    let mut connects = bus.connects();
    connects.mark_changed();
    let mut has_assignments = node.has_assignments.subscribe();
    let (mut failed, mut retry) = (0, None);
    node.records().start_over();
    loop {
        while writes.len() < MAX_OPEN && bus.is_connected() {
            let tasks = node.records().next(node.timers.now().wall);
            if tasks.is_empty() {
                break;
            }
            writes.extend(tasks.into_iter().map(|task| carry_out(&bus, &node.name, task)));
        }
        let wake_at = retry.unwrap_or_else(|| Instant::now() + Duration::from_hours(24));
        tokio::select! {
            () = node.wake.recorder.notified() => {}
            Some((task, result)) = writes.next() => {
                node.records().done(&task, result.is_ok());
                if let Err(why) = result {
                    tracing::debug!(bucket = task.bucket.name(), key = task.key, why, "not recorded yet");
                    retry.get_or_insert_with(|| {
                        let delay = RetryDelays::NO_ANSWER.delay(failed);
                        failed = failed.saturating_add(1);
                        Instant::now() + delay
                    });
                } else {
                    failed = 0;
                }
            }
            () = tokio::time::sleep_until(wake_at), if retry.is_some() => {
                retry = None;
                node.records().retry();
            }
            Some((bucket, entries)) = reads.next() => {
                node.records().read(bucket, entries);
                remove_unassigned(&node);
            }
            _ = has_assignments.changed() => remove_unassigned(&node),
            _ = connects.changed() => {
                // The buckets may have changed while there was no connection.
                node.records().forget_buckets();
                node.records().retry();
                reads = FuturesUnordered::new();
                if *connects.borrow_and_update() > 0 {
                    reads.extend(RecordBucket::ALL.map(|bucket| read(&bus, &node.name, bucket)));
                }
            }
        }
    }
}

/// Reads this node's entries in a bucket, and retries until it succeeds.
async fn read(bus: &Bus, node: &str, bucket: RecordBucket) -> (RecordBucket, Vec<(String, Digest)>) {
    let target = StreamFilter::bucket(bucket.name(), &format!("{}.>", esc(node)));
    let prefix = key::kv_subject(bucket.name(), "");
    let mut failed = 0;
    loop {
        match read_all(bus, &target, DeliverPolicy::LastPerSubject, u64::MAX, MAX_BYTES).await {
            Ok(entries) => {
                let entries = entries.into_iter().filter_map(|entry| {
                    Some((entry.subject.strip_prefix(&prefix)?.to_owned(), Digest::of(&entry.body?)))
                });
                return (bucket, entries.collect());
            }
            Err(error) => {
                tracing::debug!(bucket = bucket.name(), %error, "could not read a bucket, will retry");
                tokio::time::sleep(RetryDelays::NO_ANSWER.delay(failed)).await;
                failed = failed.saturating_add(1);
            }
        }
    }
}

/// Removes the records of modules from an earlier run that are no longer assigned.
fn remove_unassigned(node: &Node) {
    if *node.has_assignments.borrow() {
        let state = node.state();
        let mut records = node.records();
        for module in records.leftover_modules() {
            if !state.is_assigned(&module) {
                records.remove(&module);
            }
        }
    }
}

/// Carries out a task. Returns after the broker has acknowledged it.
async fn carry_out(bus: &Bus, node: &str, task: RecordTask) -> (RecordTask, Result<(), String>) {
    use RecordAction::{Delete, Put, Report, ReportRemoval};
    let subject = key::kv_subject(task.bucket.name(), &task.key);
    let result = async {
        if let Report(value) | ReportRemoval(value) = &task.action {
            publish(bus, node, &task, value).await?;
        }
        if let Put(value) | Report(value) | ReportRemoval(value) = &task.action {
            write(bus, subject.clone(), HeaderMap::new(), Bytes::copy_from_slice(value)).await?;
        }
        if let Delete | ReportRemoval(_) = &task.action {
            let mut headers = HeaderMap::new();
            headers.insert("KV-Operation", "DEL");
            write(bus, subject, headers, Bytes::new()).await?;
        }
        Ok(())
    };
    let result = result.await;
    (task, result)
}

async fn publish(bus: &Bus, node: &str, task: &RecordTask, value: &[u8]) -> Result<(), String> {
    let subject = key::applied_subject(node, &task.module);
    let published = bus.client().publish(subject, Bytes::copy_from_slice(value));
    match timeout(LIMIT, published).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("could not send to the broker".to_owned()),
    }
}

async fn write(bus: &Bus, subject: String, headers: HeaderMap, body: Bytes) -> Result<(), String> {
    let request = bus.client().request_with_headers(subject, headers, body);
    let answer = timeout(LIMIT, request).await.map_err(|_| "no acknowledgement".to_owned())?;
    let answer = answer.map_err(|error| error.to_string())?;
    match serde_json::from_slice(&answer.payload) {
        Ok(Response::Ok(PublishAck { .. })) => Ok(()),
        Ok(Response::Err { error }) => Err(error.to_string()),
        Err(_) => Err("the acknowledgement is invalid".to_owned()),
    }
}
