//! Follows a stream with notices and a cursor, or with a consumer while that isn't possible.
//!
//! The broker publishes a notice for each new entry. The machine then reads through `serve` from its cursor,
//! and polls unless `serve` says that the stream ends there. Both messages may be lost or forged, so they
//! only decide when to read: entries come from answers alone. The cursor only advances when an answer is
//! complete.
//!
//! A read can overlap with known entries: if one comes back unchanged, the stream was not restored or created
//! anew. If it was, the receiver gets a new snapshot. One poll in five minutes is never skipped, because it
//! also detects such a stream.

use std::convert::Infallible;
use std::time::Duration;

use async_nats::{Message, Subscriber};
use futures::{FutureExt as _, Stream, StreamExt as _, stream};
use quartermaster_mesh_proto::key;
use quartermaster_mesh_proto::message::decode;
use quartermaster_mesh_proto::relay::{ReadRequest, StreamEnds, ends_subject, notice_subject};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::answer::{EntryPlace, RelayedAnswer};
use super::cursor::StreamCursor;
use super::{RelayError, is_ready, read};
use crate::broker::backoff::RetryDelays;
use crate::broker::consumer::{bucket_event, watch_with_consumer};
use crate::broker::{BrokerConnection, StreamEvent, StreamFilter};
use crate::logged::OrLog as _;

/// The longest delay after a lost notice.
const POLL_EVERY: Duration = Duration::from_secs(30);
/// The same for the registry, once a poll has confirmed it. That bucket says where each kind of value is
/// stored, and hardly ever changes.
const POLL_REGISTRY_EVERY: Duration = Duration::from_mins(2);
/// In a cluster, notices are lost until all brokers know the subscription, so the first poll comes early.
const FIRST_CLUSTER_POLL: Duration = Duration::from_secs(3);
/// Known entries that a read after a notice includes. The change may have replaced some of them.
const OVERLAP: usize = 4;
/// After the time of this many polls, one includes known entries too, whatever `serve` says. The other polls are
/// cheaper, because the broker answers them from its index.
const POLLS_PER_OVERLAP: u32 = 10;
/// Known entries that such a poll includes.
const POLL_OVERLAP: usize = 1;
/// The entries of a change come in a burst, for which one read is enough.
const BURST_WAIT: Duration = Duration::from_millis(5);
/// How often a read is repeated whose answer is older than expected.
const STALE_RETRIES: u32 = 5;
/// How often a machine with too many entries for one answer tries `serve` again.
const RETRY_LARGE: Duration = Duration::from_mins(10);

/// Sends the same events as a consumer, until the receiver is dropped.
pub(in crate::broker) async fn follow(
    connection: &BrokerConnection,
    target: &StreamFilter,
    request: ReadRequest,
    out: &mpsc::Sender<StreamEvent>,
) {
    let mut follower =
        Follower { connection, target, request, out, cursor: StreamCursor::default(), read_to: 0 };
    let connections = async {
        loop {
            wait_until_ready(connection).await;

            // Everything is read again after a reconnect, because the broker may have been restored.
            tokio::select! {
                () = connection.reconnected() => {}
                () = follower.run() => {}
            }
            follower.send(StreamEvent::Lost).await;
        }
    };
    tokio::select! {
        () = connections => {}
        () = out.closed() => {}
    }
}

async fn wait_until_ready(connection: &BrokerConnection) {
    let mut connects = connection.connects();
    while !is_ready(connection) {
        // With a connection, only the broker's version is missing, which takes a moment.
        let pause = if connection.is_connected() { BURST_WAIT } else { Duration::from_secs(1) };
        let _ = timeout(pause, connects.changed()).await;
    }
}

struct Follower<'a> {
    connection: &'a BrokerConnection,
    target: &'a StreamFilter,
    /// The request for everything.
    request: ReadRequest,
    out: &'a mpsc::Sender<StreamEvent>,
    cursor: StreamCursor,
    /// Where the stream ended at the last read. It includes the entries of other machines.
    read_to: u64,
}

/// What ends the wait between two reads.
enum Wake {
    /// The highest sequence number in a burst of notices about unknown entries.
    Notice(u64),
    /// `serve` has said that nothing was added since the last read.
    NothingNew,
    Poll,
}

impl Follower<'_> {
    /// Returns when it is time to begin again with a snapshot.
    async fn run(&mut self) {
        let Err(error) = self.follow_notices().await;
        if error == RelayError::Interrupted {
            return sleep(RetryDelays::RELAY.delay(0)).await;
        }

        tracing::debug!(component = "client", stream = self.target.stream, %error, "could not read through \
            `serve`; watching the stream with a JetStream consumer instead");
        tokio::select! {
            () = Box::pin(watch_with_consumer(self.connection.clone(), self.target.clone(), self.out.clone())) => {}
            () = self.wait_for_relay(error) => {}
        }
    }

    /// Returns when a read through `serve` succeeds again.
    async fn wait_for_relay(&self, mut error: RelayError) {
        loop {
            let pause = if error == RelayError::TooLarge { RETRY_LARGE } else { POLL_EVERY };
            sleep(jittered(pause)).await;

            match read(self.connection, &self.request).await {
                Ok(_) => return,
                Err(next) => error = next,
            }
        }
    }

    async fn follow_notices(&mut self) -> Result<Infallible, RelayError> {
        let notices = self.subscribe(notice_subject(&self.target.filter)).await?;
        let mut hints =
            stream::select(notices, self.subscribe(ends_subject(self.connection.account())).await?);
        let everything = self.read_from(0, self.cursor.position()).await?;
        self.send_snapshot(everything).await;

        let is_cluster = self.connection.client().server_info().cluster.is_some();
        let mut pause = if is_cluster { FIRST_CLUSTER_POLL } else { POLL_EVERY };
        let mut overlap_at = Instant::now() + jittered(self.poll_interval() * POLLS_PER_OVERLAP);
        let mut unconfirmed_position = is_cluster.then(|| self.cursor.position());

        loop {
            let poll_at = overlap_at.min(Instant::now() + jittered(pause));
            match self.wait(&mut hints, poll_at).await? {
                Wake::Notice(announced) => {
                    self.catch_up(OVERLAP, announced).await?;
                    pause = POLL_EVERY;
                }
                Wake::NothingNew if pause == FIRST_CLUSTER_POLL => continue,
                Wake::NothingNew => {
                    pause = self.poll_interval();
                    continue;
                }
                Wake::Poll => {
                    let overlaps = poll_at == overlap_at;
                    self.catch_up(if overlaps { POLL_OVERLAP } else { 0 }, 0).await?;

                    pause = self.poll_interval();
                    if overlaps {
                        overlap_at = Instant::now() + jittered(pause * POLLS_PER_OVERLAP);
                    }
                }
            }

            // A snapshot from a replica that was behind looks like a restored bucket, until the next
            // snapshot. So another is sent if the first read after it has moved the cursor.
            let position = self.cursor.position();
            let snapshot_position = unconfirmed_position.take();
            if snapshot_position.is_some_and(|first| first != position) {
                let everything = self.read_from(0, position).await?;
                self.send_snapshot(everything).await;
            }
        }
    }

    async fn subscribe(&self, subject: String) -> Result<Subscriber, RelayError> {
        self.connection.client().subscribe(subject).await.or_log("subscribe").ok_or(RelayError::Interrupted)
    }

    fn poll_interval(&self) -> Duration {
        // Besides the stream with its own entries, a machine only follows the registry this way.
        let is_settled_registry = self.target.stream != key::MACHINES && self.cursor.position() > 0;
        if is_settled_registry { POLL_REGISTRY_EVERY } else { POLL_EVERY }
    }

    /// `hints` are the broker's notices and the messages of `serve`.
    async fn wait(
        &self,
        hints: &mut (impl Stream<Item = Message> + Unpin),
        poll_at: Instant,
    ) -> Result<Wake, RelayError> {
        let unknown = |notice: &Message| {
            let place = EntryPlace::read(notice.headers.as_ref()?)?;
            (!self.cursor.has(&place)).then_some(place.sequence)
        };
        let says_nothing_new = |hint: &Message| {
            decode::<StreamEnds>(&hint.payload).is_ok_and(|ends| ends.of(&self.target.stream) == self.read_to)
        };

        let mut highest = loop {
            let Ok(hint) = timeout_at(poll_at, hints.next()).await else { return Ok(Wake::Poll) };
            let hint = hint.ok_or(RelayError::Interrupted)?;
            if let Some(sequence) = unknown(&hint) {
                break sequence;
            }
            if hint.headers.is_none() && says_nothing_new(&hint) {
                return Ok(Wake::NothingNew);
            }
        };

        sleep(BURST_WAIT).await;
        while let Some(Some(hint)) = hints.next().now_or_never() {
            highest = highest.max(unknown(&hint).unwrap_or_default());
        }
        Ok(Wake::Notice(highest))
    }

    /// Reads and sends the changes, which should reach the `announced` sequence number. If they don't
    /// continue what is known, it sends a new snapshot.
    async fn catch_up(&mut self, overlap: usize, announced: u64) -> Result<(), RelayError> {
        let position = self.cursor.position();
        let from = self.cursor.start(overlap);
        let mut answer = self.read_from(from, position.max(announced)).await?;

        // `up_to` is how far the stream of the answering broker reaches. If that is before our cursor, the
        // stream has lost entries.
        let mut is_continued = answer.up_to >= position && self.cursor.is_continued_by(from, &answer.entries);
        if !is_continued && from > 0 {
            // All overlapping entries may just have been replaced. Only reading everything can tell.
            answer = self.read_from(0, answer.up_to).await?;
            is_continued = self.cursor.is_continued_by(0, &answer.entries);
        }
        if !is_continued {
            self.send_snapshot(answer).await;
            return Ok(());
        }

        self.read_to = answer.up_to;
        for entry in answer.entries {
            let is_new = self.cursor.advance(&entry);
            if is_new {
                self.send(bucket_event(entry)).await;
            }
        }
        Ok(())
    }

    /// Any replica may answer, also one that is behind. If no answer reaches the `expected` sequence number,
    /// the stream is new or the notice was wrong, and the most advanced one is returned.
    async fn read_from(&self, from: u64, expected: u64) -> Result<RelayedAnswer, RelayError> {
        let request = ReadRequest { from, ..self.request.clone() };
        let mut best = read(self.connection, &request).await?;
        for retry in 0..STALE_RETRIES {
            if best.up_to >= expected {
                break;
            }
            sleep(RetryDelays::STALE.delay(retry)).await;
            let answer = read(self.connection, &request).await?;
            if answer.up_to >= best.up_to {
                best = answer;
            }
        }
        Ok(best)
    }

    async fn send_snapshot(&mut self, everything: RelayedAnswer) {
        self.cursor = StreamCursor::default();
        self.read_to = everything.up_to;
        self.send(StreamEvent::Begun(everything.entries.len() as u64)).await;
        for entry in everything.entries {
            self.cursor.advance(&entry);
            self.send(bucket_event(entry)).await;
        }
    }

    async fn send(&self, event: StreamEvent) {
        // `follow` ends when the receiver is gone.
        let _ = self.out.send(event).await;
    }
}

/// Shortens an interval at random, so that machines that started together don't ask together.
fn jittered(interval: Duration) -> Duration {
    interval.mul_f64(rand::random_range(0.8..1.0))
}
