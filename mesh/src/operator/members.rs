//! The operator's decisions about machines that have joined.

use quartermaster_runtime::clock::now;

use super::OwnBroker;
use crate::bus::Bus;
use crate::bus::entries::{delete, load, load_all, save};
use crate::bus::login::Connections;
use crate::bus::request::purge;
use crate::error::MeshError;
use crate::operator::MAX_LOGIN_SECONDS;
use crate::wire::accounts::{WRITTEN_BY_CLIENTS, kv_stream};
use crate::wire::esc;
use crate::wire::join::{JoinRequest, MeshMember, purpose};
use crate::wire::key::{self, MEMBERS};
use crate::wire::message::encode;
use crate::wire::nkey::PublicNkey;
use crate::wire::rollout::ServiceRequest;

/// The key of a [`MeshMember`].
pub(crate) fn member_key(node: &str) -> String {
    format!("member.{}", esc(node))
}

/// The key of a [`JoinRequest`] that waits for [`accept`].
pub(crate) fn pending_key(node: &str) -> String {
    format!("pending.{}", esc(node))
}

/// Returns all members, including removed ones, and the requests that wait for [`accept`].
pub async fn members(state: &Bus) -> Result<(Vec<MeshMember>, Vec<JoinRequest>), MeshError> {
    Ok((load_all(state, MEMBERS, "member.*").await?, load_all(state, MEMBERS, "pending.*").await?))
}

/// Replaces a machine's keys with those that it has asked for, and returns the client's. With `key`, only that one is accepted, even
/// if its proof has expired or it is already in use.
pub async fn accept(
    broker: &mut OwnBroker,
    state: &Bus,
    node: &str,
    key: Option<PublicNkey>,
) -> Result<PublicNkey, MeshError> {
    let (pending, _) = load::<JoinRequest>(state, MEMBERS, &pending_key(node)).await?;
    let (member, revision) = load::<MeshMember>(state, MEMBERS, &member_key(node)).await?;
    let current = member.filter(|member| member.removed.is_none()).map(|member| member.request);
    let mut candidates = pending.into_iter().chain(key.and(current.clone()));
    let request = candidates.find(|request| {
        request.keys.node == node
            && key.is_none_or(|key| key == request.keys.client && request.has_its_keys())
    });
    let request = request.ok_or_else(|| {
        MeshError::refused(format!(
            "there is no such request of {node}: see `quartermaster-mesh machine list`"
        ))
    })?;
    if key.is_none() {
        let pins = [broker.controller.public()];
        broker.settings.trust.verify(&request, &pins, now()).map_err(MeshError::refused)?;
    }
    if let Some(old) = current.filter(|old| old.keys != request.keys) {
        revoke(broker, node, &old).await?;
    }
    let (accepted, key) =
        (Some(broker.controller.sign(0, purpose::ACCEPT, &encode(&request.keys))), request.keys.client);
    save(state, MEMBERS, &member_key(node), &MeshMember { request, accepted, removed: None }, Some(revision))
        .await?;
    delete(state, MEMBERS, &pending_key(node), None).await.map(|_| key)
}

/// Disconnects a machine, deletes its records and removes its key from the vault. Returns false if it has never joined.
pub(crate) async fn remove_member(
    broker: &mut OwnBroker,
    connections: &Connections,
    node: &str,
) -> Result<bool, MeshError> {
    let Connections { mesh, state } = connections;
    let (Some(mut member), revision) = load::<MeshMember>(state, MEMBERS, &member_key(node)).await? else {
        return Ok(false);
    };
    // First, because it works even if the machine has filled the broker's store.
    revoke(broker, node, &member.request).await?;
    let own = WRITTEN_BY_CLIENTS
        .map(|bucket| (kv_stream(bucket), key::kv_subject(bucket, &format!("{}.>", esc(node)))));
    let copies = (key::MACHINES.to_owned(), format!("{}.{}.{}.>", key::MACHINES, esc(node), key::COLLECT));
    for (stream, filter) in own.into_iter().chain([copies]) {
        purge(mesh, &stream, filter).await?;
    }
    member.removed = Some(broker.controller.sign(0, purpose::REMOVE, &encode(&member.request.keys)));
    save(state, MEMBERS, &member_key(node), &member, Some(revision)).await?;
    if connections.ask_vault(ServiceRequest::Member(Box::new(member))).await.is_err() {
        tracing::warn!(
            component = "mesh",
            "the vault does not respond; the machine's key will be removed from it when it runs again"
        );
    }
    delete(state, MEMBERS, &pending_key(node), None).await.map(|_| true)
}

async fn revoke(broker: &mut OwnBroker, node: &str, request: &JoinRequest) -> Result<(), MeshError> {
    if request.keys.node != node || !request.has_its_keys() {
        return Err(MeshError::refused(format!("the record of {node} was modified on the broker")));
    }
    // One more day, for a renewal at this moment and for clocks that differ.
    broker
        .revoke(&[request.keys.client, request.keys.engine], now().seconds() + MAX_LOGIN_SECONDS + 86_400)?;
    broker.update().await
}
