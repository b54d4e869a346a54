//! Reads streams through `quartermaster-mesh serve`, as [`quartermaster_mesh_proto::relay`] describes. If that isn't
//! possible, callers use a consumer.
//!
//! `serve` checks a machine's request and passes it on, and the broker answers to the machine's inbox.
//!
//! A consumer makes the broker scan the entries of all other machines, so a change for all costs the square
//! of their number. These reads use the broker's index, and leave nothing behind in it.
//!
//! A consumer is used while no `serve` answers, for a stream whose answer would exceed 1,024 keys (including
//! deleted ones) or 4 MiB, with nats-server before 2.15, and with accounts from an earlier release's `init`.

mod answer;
mod cursor;
mod follow;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::Duration;

pub(super) use follow::follow;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use quartermaster_mesh_proto::message::encode;
use quartermaster_mesh_proto::relay::{PROBE, ReadRequest, read_subject};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use self::answer::{AnswerPart, PartialAnswer, RelayedAnswer};
use super::backoff::RetryDelays;
use super::{BrokerConnection, StreamFilter};
use crate::logged::OrLog as _;

/// Unanswered requests in a row after which `serve` counts as absent. They take about seven seconds, which is
/// enough for its restart.
const MAX_UNANSWERED: u32 = 3;
/// How often the broker may say that no `serve` listens. Unlike silence, this also counts while the broker is
/// slow. It takes about a minute.
const MAX_ABSENT: u32 = 10;
/// Attempts of one read whose answers are still accepted.
const MAX_OPEN: usize = 4;
/// For this long, no further read waits for a `serve` that is connected but doesn't answer.
const SILENCE_MEMORY: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum RelayError {
    #[error("the connection to the broker was interrupted")]
    Interrupted,
    #[error("`quartermaster-mesh serve` does not respond")]
    NoService,
    #[error("the broker or this account's credentials are too old for reading through `serve`")]
    Unsupported,
    #[error("the entries do not fit into one response")]
    TooLarge,
    #[error("the broker could not load the entries")]
    Failed,
}

/// What the reads of one connection know about `serve`.
#[derive(Debug, Default)]
pub(super) struct RelayState {
    /// The broker has refused one of the subjects, because an earlier release has made the mesh's accounts.
    pub is_refused: watch::Sender<bool>,
    service: Mutex<ServicePresence>,
}

#[derive(Debug, Clone, Copy, Default)]
enum ServicePresence {
    #[default]
    Unknown,
    Answering,
    Silent(Instant),
}

/// The request for all of a target, if `serve` would pass it on. Only machines that have joined the mesh, and
/// so have a `feed`, read this way. `history` asks for every message, not the last of each subject.
pub(super) fn request_for(
    connection: &BrokerConnection,
    target: &StreamFilter,
    history: bool,
) -> Option<ReadRequest> {
    let request =
        ReadRequest { stream: target.stream.clone(), filter: target.filter.clone(), from: 0, history };
    (connection.feed.is_some() && request.is_allowed(connection.account())).then_some(request)
}

/// On the first connection, the broker's version is known a moment later.
fn is_ready(connection: &BrokerConnection) -> bool {
    connection.is_connected() && !connection.client().server_info().version.is_empty()
}

/// Returns a complete answer. Requests and replies that are lost are repeated.
pub(super) async fn read(
    connection: &BrokerConnection,
    request: &ReadRequest,
) -> Result<RelayedAnswer, RelayError> {
    let reconnected = connection.reconnected();
    if !is_ready(connection) {
        return Err(RelayError::Interrupted);
    }
    // Earlier brokers search all subjects of the stream for each answer, which costs more than a consumer.
    if !connection.client().is_server_compatible(2, 15, 0) {
        return Err(RelayError::Unsupported);
    }

    let mut refused = connection.relay.is_refused.subscribe();
    tokio::select! {
        biased;
        () = reconnected => Err(RelayError::Interrupted),
        _ = refused.wait_for(|is_refused| *is_refused) => Err(RelayError::Unsupported),
        answer = Box::pin(ask(connection, request)) => answer,
    }
}

/// Sends a request, unless it would only wait for the next connection.
async fn send(
    connection: &BrokerConnection,
    request: &ReadRequest,
) -> Option<BoxStream<'static, AnswerPart>> {
    if !connection.is_connected() {
        return None;
    }

    // An inbox with a wildcard would make the broker search its cache, and all open requests to JetStream.
    let inbox = connection.client().new_inbox();
    let replies = connection.client().subscribe(inbox.clone()).await.or_log("subscribe")?;
    let sent = connection.client().publish_with_reply(
        read_subject(connection.account()),
        inbox,
        encode(request).into(),
    );
    sent.await.or_log("request entries")?;

    let mut answer = PartialAnswer::default();
    Some(replies.map(move |reply| answer.add(reply)).boxed())
}

/// Polls the inboxes of all open attempts, the newest first.
fn next_part(
    inboxes: &mut VecDeque<BoxStream<'static, AnswerPart>>,
    context: &mut Context<'_>,
) -> Poll<Option<AnswerPart>> {
    for inbox in inboxes {
        let part = inbox.poll_next_unpin(context);
        if part.is_ready() {
            return part;
        }
    }
    Poll::Pending
}

/// Repeats a request until an answer is complete, or `serve` counts as absent.
async fn ask(connection: &BrokerConnection, request: &ReadRequest) -> Result<RelayedAnswer, RelayError> {
    let presence = *connection.relay.service.lock();
    if matches!(presence, ServicePresence::Silent(since) if since.elapsed() < SILENCE_MEMORY) {
        return Err(RelayError::NoService);
    }

    // Each attempt has its own inbox, so a late answer still counts, and isn't mixed up with another.
    let mut inboxes = VecDeque::new();
    let mut unanswered = 0;
    let mut absent = 0;
    let mut has_failed = false;
    let mut silent_since = Instant::now();

    for attempt in 0..u32::MAX {
        inboxes.truncate(MAX_OPEN - 1);
        inboxes.push_front(send(connection, request).await.ok_or(RelayError::Interrupted)?);
        unanswered += 1;

        let limit = RetryDelays::RELAY.delay(attempt) + connection.timeout_extension.extra() / 8;
        while let Ok(part) = timeout(limit, poll_fn(|context| next_part(&mut inboxes, context))).await {
            match part.ok_or(RelayError::Interrupted)? {
                AnswerPart::Complete(answer) => {
                    *connection.relay.service.lock() = ServicePresence::Answering;
                    return Ok(answer);
                }
                AnswerPart::TooLarge => return Err(RelayError::TooLarge),
                // Only a `serve` that has answered before is waited for, because it may be restarting.
                AnswerPart::NoResponders if !matches!(presence, ServicePresence::Answering) => {
                    return Err(RelayError::NoService);
                }
                // `serve` has the request in its queue, so it is only busy.
                AnswerPart::Queued => unanswered = 0,
                AnswerPart::NoResponders => absent += 1,
                // The broker gets one more attempt before the caller turns to a consumer.
                AnswerPart::Failed if has_failed => return Err(RelayError::Failed),
                AnswerPart::Failed => has_failed = true,
                // A part of the answer, which the inbox's stream collects.
                AnswerPart::Incomplete => {}
            }
        }

        // Silence doesn't count if the broker is slow to answer even an empty request. Giving up would make
        // each machine create a consumer, and slow it down further.
        if unanswered == 0 || !connection.probe_responsiveness(PROBE.to_owned()).await {
            unanswered = 0;
            silent_since = Instant::now();
        }

        let is_silent =
            unanswered >= MAX_UNANSWERED && silent_since.elapsed() >= connection.timeout_extension.extra();
        if is_silent || absent >= MAX_ABSENT {
            break;
        }
    }

    *connection.relay.service.lock() = ServicePresence::Silent(Instant::now());
    Err(RelayError::NoService)
}
