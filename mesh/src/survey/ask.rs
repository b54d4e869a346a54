//! Sends one request to many machines. The broker says at once which of them are not connected.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use tokio::time::timeout;

use crate::bus::Bus;
use crate::error::MeshError;
use crate::wire::key::{HEALTH, HEALTH_INBOX};
use crate::wire::message::{decode, encode};
use crate::wire::rollout::{HealthRequest, MachineAnswer};
use crate::wire::{esc, unesc};

/// The remaining machines count as offline when none has replied for this long.
const SILENCE: Duration = Duration::from_secs(3);
/// How long to wait for a second machine with the same name after the last reply.
const GRACE: Duration = Duration::from_millis(50);

/// Returns the first two replies for each name that has any.
async fn ask_all<'a>(
    mesh: &Bus,
    nodes: impl IntoIterator<Item = &'a String>,
    survey: bool,
) -> Result<BTreeMap<String, Vec<Bytes>>, MeshError> {
    let (nonce, connection) = (format!("{:x}", rand::random::<u128>()), mesh.connection_number());
    let (lost, client) = (|| MeshError::NoAnswer(HEALTH.to_owned()), mesh.client());
    if !mesh.is_connected() {
        return Err(lost());
    }
    let mut messages = client.subscribe(format!("{HEALTH_INBOX}.*.{nonce}")).await.map_err(|_| lost())?;
    let request = Bytes::from(encode(&HealthRequest { survey, ..HealthRequest::default() }));
    let mut open = BTreeSet::new();
    for node in nodes {
        let token = esc(node);
        let (subject, reply) = (format!("{HEALTH}.{token}"), format!("{HEALTH_INBOX}.{token}.{nonce}"));
        client.publish_with_reply(subject, reply, request.clone()).await.map_err(|_| lost())?;
        open.insert(node.clone());
    }
    let mut replies: BTreeMap<String, Vec<Bytes>> = BTreeMap::new();
    let mut next = async |open: &mut BTreeSet<String>| loop {
        let message = messages.next().await?;
        let Some(node) = message.subject.rsplit('.').nth(1).and_then(unesc) else { continue };
        let is_first = open.remove(&node);
        if message.status.is_none() && (is_first || replies.get(&node).is_some_and(|known| known.len() == 1))
        {
            replies.entry(node).or_default().push(message.payload);
        }
        if is_first {
            return Some(());
        }
    };
    while !open.is_empty() && timeout(SILENCE, next(&mut open)).await.is_ok_and(|next| next.is_some()) {}
    if survey {
        let _ = timeout(GRACE, next(&mut open)).await;
    }
    if mesh.is_connected() && connection == mesh.connection_number() { Ok(replies) } else { Err(lost()) }
}

/// The machines whose client responds.
pub(crate) async fn online<'a>(
    mesh: &Bus,
    nodes: impl IntoIterator<Item = &'a String>,
) -> Result<BTreeSet<String>, MeshError> {
    Ok(ask_all(mesh, nodes, false).await?.into_keys().collect())
}

/// The answers of the machines that respond. That of a client of an earlier release is `None`, and clones give several.
pub(crate) async fn ask_machines<'a>(
    mesh: &Bus,
    nodes: impl IntoIterator<Item = &'a String>,
) -> Result<BTreeMap<String, Vec<Option<MachineAnswer>>>, MeshError> {
    let replies = ask_all(mesh, nodes, true).await?.into_iter();
    Ok(replies
        .map(|(node, replies)| (node, replies.iter().map(|reply| decode(reply).ok()).collect()))
        .collect())
}
