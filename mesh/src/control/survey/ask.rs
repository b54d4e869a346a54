//! Sends a request to many machines, some at a time. The broker says at once which of them are not connected.
//!
//! A *survey* asks them what they have of each module. Two replies under one name reveal a cloned machine.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use async_nats::Message;
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use tokio::time::{Instant, timeout_at};

use super::question::Question;
use crate::bus::{BrokerError, Bus};
use crate::control::state::Snapshot;
use crate::error::MeshError;
use crate::logged::OrLog as _;
use crate::wire::key::{HEALTH, HEALTH_INBOX};
use crate::wire::message::{decode, encode};
use crate::wire::rollout::HealthRequest;
use crate::wire::survey::SurveyReply;
use crate::wire::{esc, unesc};

/// The remaining machines count as offline when none of them has replied for this long.
pub(crate) const SILENCE: Duration = Duration::from_secs(3);
/// How long a survey waits for a second machine with the same name after the last reply.
pub(super) const GRACE: Duration = Duration::from_millis(50);
/// How many requests wait for their replies at once.
const WINDOW: usize = 256;
/// After this time, a request gives its place to the next. Its machine can still reply.
const WINDOW_TIMEOUT: Duration = Duration::from_millis(200);

/// Asks these machines, and returns the first two replies of each that has any. A message without a body says
/// that its machine is not connected.
pub(super) async fn collect<T>(
    mut unasked: BTreeSet<String>,
    ask: impl AsyncFn(String) -> Result<(), BrokerError>,
    messages: impl Stream<Item = (String, Option<T>)>,
    grace: Duration,
) -> Result<BTreeMap<String, Vec<T>>, BrokerError> {
    let mut messages = std::pin::pin!(messages);
    let mut replies = BTreeMap::new();
    // The requests that count against `WINDOW`, each with the time at which it stops counting.
    let mut window = VecDeque::<(Instant, String)>::new();
    // The machines that were asked and haven't replied.
    let mut open = BTreeSet::<String>::new();
    let mut last_news = Instant::now();

    loop {
        while window.len() < WINDOW
            && let Some(node) = unasked.pop_first()
        {
            ask(node.clone()).await?;
            last_news = Instant::now();
            window.push_back((last_news + WINDOW_TIMEOUT, node.clone()));
            open.insert(node);
        }

        let deadline = match window.front() {
            Some((expiry, _)) if !unasked.is_empty() => *expiry,
            _ if open.is_empty() => last_news + grace,
            _ => last_news + SILENCE,
        };
        let Ok(Some((node, body))) = timeout_at(deadline, messages.next()).await else {
            if unasked.is_empty() {
                return Ok(replies);
            }
            window.pop_front();
            continue;
        };

        // Only first replies extend the time, so that no machine can keep a survey from ending.
        let is_first_reply = open.remove(&node);
        if is_first_reply {
            window.retain(|(_, asked)| *asked != node);
            last_news = Instant::now();
            if let Some(body) = body {
                replies.insert(node, vec![body]);
            }
        } else if let Some(known) = replies.get_mut(&node)
            && known.len() == 1
        {
            known.extend(body);
        }
    }
}

async fn ask_all<'a>(
    mesh: &Bus,
    nodes: impl IntoIterator<Item = &'a String>,
    request: impl Fn(&str) -> Vec<u8>,
    grace: Duration,
) -> Result<BTreeMap<String, Vec<Bytes>>, BrokerError> {
    // Silence only says something about a machine while our own connection holds.
    let connection = mesh.connection_number();
    let check_connection = || {
        let holds = mesh.is_connected() && connection == mesh.connection_number();
        if holds { Ok(()) } else { Err(BrokerError::NoAnswer(HEALTH.to_owned())) }
    };
    check_connection()?;

    let nonce = format!("{:x}", rand::random::<u128>());
    let subscribed = mesh.client().subscribe(format!("{HEALTH_INBOX}.*.{nonce}")).await;
    let messages = subscribed.map_err(|error| BrokerError::no_answer(HEALTH, &error))?;

    let ask = async |node: String| {
        check_connection()?;
        let token = esc(&node);
        let inbox = format!("{HEALTH_INBOX}.{token}.{nonce}");
        let sent =
            mesh.client().publish_with_reply(format!("{HEALTH}.{token}"), inbox, request(&node).into()).await;
        sent.map_err(|error| BrokerError::no_answer(HEALTH, &error))
    };

    let messages = messages.filter_map(|message| std::future::ready(sender_and_body(message)));
    let replies = collect(nodes.into_iter().cloned().collect(), ask, messages, grace).await?;
    check_connection()?;
    Ok(replies)
}

/// The machine is named in the inbox. A message with a status is the broker's, and says that nobody listens.
fn sender_and_body(message: Message) -> Option<(String, Option<Bytes>)> {
    let node = unesc(message.subject.rsplit('.').nth(1)?)?;
    Some((node, message.status.is_none().then_some(message.payload)))
}

/// The machines whose client responds.
pub(crate) async fn online<'a>(
    mesh: &Bus,
    nodes: impl IntoIterator<Item = &'a String>,
) -> Result<BTreeSet<String>, MeshError> {
    let request = encode(&HealthRequest::default());
    Ok(ask_all(mesh, nodes, |_| request.clone(), Duration::ZERO).await?.into_keys().collect())
}

/// The replies of the machines that respond. A client that is too old for surveys gives `None`, and machines
/// that share a name give several. Modules that are applied as in the snapshot are only confirmed, not
/// described.
pub(crate) async fn ask_machines<'a>(
    mesh: &Bus,
    snapshot: &Snapshot,
    nodes: impl IntoIterator<Item = &'a String>,
) -> Result<BTreeMap<String, Vec<Option<SurveyReply>>>, MeshError> {
    let read = |reply: &Bytes| decode(reply).or_log("read the reply of a machine");
    let question = Question::new(snapshot);
    let replies = ask_all(mesh, nodes, |node| encode(&question.request(node)), GRACE).await?.into_iter();
    Ok(replies.map(|(node, replies)| (node, replies.iter().map(read).collect())).collect())
}
