//! Keeps a JetStream key-value bucket in sync with the copy that each instance has of it: watches the bucket,
//! compares it with the copy, and writes back what the bucket lacks. A bucket can lose values, so a missing key
//! never means that the value should be dropped from the copy.
//!
//! A cluster shares two kinds of data this way: the state of each server (`servers/store`), and which machine
//! owns each name (`admission`). Each implements [`BucketCopy`], which decides which of two values wins.
//! [`MirroredBucket`] makes the requests to the broker, and [`write_back`] paces the writes.

use std::collections::HashSet;
use std::fmt::Display;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::BoxStream;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::broker::{BucketSpec, CasFault, CasKey, KvWatchEvent, LinkHandle, watch_with_starts};

/// Maximum number of concurrent requests.
const BATCH: usize = 128;
/// How often a change is tried while others write the same key.
const MAX_TRIES: usize = 50;
/// A new watch has delivered all values if it stays quiet for this long, although the broker answers.
pub(crate) const QUIET: Duration = Duration::from_secs(1);
/// How long a watch may take to start before its silence counts as an empty bucket. A broker that refuses a watch
/// doesn't respond.
const START_WITHIN: Duration = Duration::from_secs(3);
/// The longest time between two rounds of [`write_back`], and the delay after a failed round.
pub(crate) const ROUND: Duration = Duration::from_secs(1);
/// A key that is only read to learn whether the broker responds. It need not exist.
const PROBE_KEY: &str = "probe";

/// A watch on the bucket. The stream yields `None` each time that the broker has created the watch.
type Watch = BoxStream<'static, Option<KvWatchEvent>>;

/// A failed request to a bucket, with the message for operators.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BucketError(pub String);

/// An instance's copy of some keys of a bucket. It ignores all other keys.
pub(crate) trait BucketCopy {
    /// Called before all values are delivered again. The bucket may be a new one, with other sequence numbers.
    fn watch_restarted(&self) {}

    /// Called for each value from the bucket, which the copy adopts if it wins over its own. The value of a deleted
    /// key is empty.
    fn delivered(&self, key: &str, sequence: u64, value: &[u8]);

    /// Called once all values were delivered, with their keys. The copy then schedules writes for what the bucket
    /// lacks.
    fn queue_missing_keys(&self, keys: &HashSet<String>);
}

/// A bucket, and the connection over which it is reached.
#[derive(Clone, Copy)]
pub(crate) struct MirroredBucket<'a> {
    pub link: &'a LinkHandle,
    pub spec: &'a BucketSpec,
    pub request_timeout: Duration,
}

impl MirroredBucket<'_> {
    /// Adds the name of the bucket to an error.
    pub(crate) fn to_error(self, error: &dyn Display) -> BucketError {
        BucketError(format!("bucket {}: {error}", self.spec.name))
    }

    fn cas_key(self, key: &str) -> CasKey {
        CasKey { prefix: String::new(), bucket: self.spec.name.clone(), key: key.to_owned() }
    }

    /// The sequence number and the value of a key; 0 and empty if there is none. Creates a missing bucket.
    pub(crate) async fn read(self, key: &str) -> Result<(u64, Vec<u8>), BucketError> {
        let cas_key = self.cas_key(key);
        let mut read = self.link.cas_read(&cas_key, self.request_timeout).await;

        if matches!(read, Err(CasFault::NoBucket { .. })) {
            let opened = self.link.open_bucket(self.spec, self.request_timeout).await;
            opened.map_err(|error| self.to_error(&error))?;
            read = self.link.cas_read(&cas_key, self.request_timeout).await;
        }

        let found = read.map_err(|error| self.to_error(&error))?;
        Ok(found.unwrap_or_default())
    }

    /// Changes a value with compare-and-set, unless `change` returns `None`, and returns its sequence number.
    ///
    /// `expected` saves a read: the first attempt assumes this sequence number, and passes an empty value to
    /// `change`. After a conflict, the key is read and `change` is called again.
    pub(crate) async fn update<E: From<BucketError>>(
        self,
        key: &str,
        mut expected: Option<u64>,
        mut change: impl FnMut(&[u8]) -> Result<Option<Vec<u8>>, E>,
    ) -> Result<u64, E> {
        let cas_key = self.cas_key(key);

        for _ in 0..MAX_TRIES {
            let is_unread = expected.is_some();
            let (sequence, stored) = match expected.take() {
                Some(sequence) => (sequence, Vec::new()),
                None => self.read(key).await?,
            };
            let Some(value) = change(&stored)? else { return Ok(sequence) };

            match self.link.cas_write(&cas_key, &value, sequence, self.request_timeout).await {
                Err(CasFault::Conflict { .. }) => {}
                // The next attempt reads the key, which creates the bucket.
                Err(CasFault::NoBucket { .. }) if is_unread => {}
                written => return written.map_err(|error| self.to_error(&error).into()),
            }
        }

        Err(self
            .to_error(&format_args!("could not update key {key}, because another client keeps changing it"))
            .into())
    }

    /// Removes the values of a key up to this sequence number. No watch reports that.
    pub(crate) async fn purge(self, key: &str, up_to: u64) -> Result<(), BucketError> {
        let purged = self.link.purge_key(&self.spec.name, key, up_to, self.request_timeout).await;
        purged.map_err(|error| self.to_error(&error))
    }

    /// Delivers the values of `keys` and all their changes to the copies, and lets them compare after each
    /// interruption. Never returns.
    pub(crate) async fn follow(self, keys: &str, copies: &[&dyn BucketCopy]) {
        let mut watch = self.watch(keys);

        loop {
            self.catch_up(&mut watch, copies).await;

            // Any other item means that the watch was interrupted (`Rebuilt`) or has started late (an inner `None`).
            // The copies then have to read all values and compare again.
            while let Some(Some(KvWatchEvent::Entry(entry))) = watch.next().await {
                for copy in copies {
                    copy.delivered(&entry.key, entry.revision, &entry.value);
                }
            }
        }
    }

    /// Delivers the current values of `keys` through a temporary watch, and lets the copy compare. `admission` calls
    /// this periodically, in addition to `follow`.
    pub(crate) async fn reread(self, keys: &str, copy: &dyn BucketCopy) {
        let mut watch = self.watch(keys);
        self.catch_up(&mut watch, &[copy]).await;
    }

    fn watch(self, keys: &str) -> Watch {
        watch_with_starts(self.link.watch_client(), self.spec.name.clone(), keys.to_owned())
    }

    /// Delivers all current values, starting over after each interruption, and then lets the copies compare.
    async fn catch_up(self, watch: &mut Watch, copies: &[&dyn BucketCopy]) {
        let keys = loop {
            for copy in copies {
                copy.watch_restarted();
            }
            if let Some(keys) = self.deliver_all(watch, copies).await {
                break keys;
            }
        };

        for copy in copies {
            copy.queue_missing_keys(&keys);
        }
    }

    /// Returns the keys that a new watch has delivered, or `None` if it was interrupted.
    async fn deliver_all(self, watch: &mut Watch, copies: &[&dyn BucketCopy]) -> Option<HashSet<String>> {
        let mut keys = HashSet::new();
        let mut time_to_start = START_WITHIN;

        loop {
            let seen = tokio::select! {
                biased;
                seen = watch.next() => seen,
                // A watch without any values sends nothing, so only silence shows that it is complete.
                () = self.quiet_period(time_to_start) => return Some(keys),
            };
            time_to_start = Duration::ZERO;

            let entry = match seen? {
                Some(KvWatchEvent::Entry(entry)) => entry,
                Some(KvWatchEvent::Rebuilt { .. }) => return None,
                // The watch has just started.
                None => continue,
            };

            for copy in copies {
                copy.delivered(&entry.key, entry.revision, &entry.value);
            }
            keys.insert(entry.key);

            // `delta` is the number of values that the watch has yet to deliver.
            let is_last_value = entry.delta == 0;
            if is_last_value {
                return Some(keys);
            }
        }
    }

    /// Completes after a time in which a watch would have delivered something. An outage doesn't count.
    async fn quiet_period(self, time_to_start: Duration) {
        sleep(time_to_start).await;

        // A watch is also silent while the broker is unreachable. So the broker has to answer a read both early in
        // the period and at its end, or the period starts over.
        loop {
            sleep(QUIET / 4).await;
            if self.read(PROBE_KEY).await.is_err() {
                sleep(QUIET).await;
                continue;
            }

            sleep(QUIET * 3 / 4).await;
            if self.read(PROBE_KEY).await.is_ok() {
                return;
            }
        }
    }
}

/// Calls `write` whenever `changed` is notified or a [`ROUND`] has passed. Before each further call, it waits
/// for the time `gather`, so that more changes are written together. Never ends.
pub(crate) async fn write_back<E>(
    changed: &Notify,
    gather: Duration,
    mut write: impl AsyncFnMut() -> Result<(), E>,
) {
    loop {
        let has_failed = write().await.is_err();
        if has_failed {
            sleep(ROUND).await;
        } else {
            let _ = timeout(ROUND, changed.notified()).await;
        }
        sleep(gather).await;
    }
}

/// Makes a request for each item, many at once. Stops after the first batch in which one fails.
pub(crate) async fn in_batches<'a, T, E, F>(items: &'a [T], request: impl Fn(&'a T) -> F) -> Result<(), E>
where
    F: Future<Output = Result<(), E>>,
{
    for batch in items.chunks(BATCH) {
        let requests: Vec<F> = batch.iter().map(&request).collect();
        for result in join_all(requests).await {
            result?;
        }
    }
    Ok(())
}
