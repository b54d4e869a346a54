//! Who may use the mesh's own broker: the machines that have joined, and the keys that are revoked.
//!
//! Both are entries on the broker. `serve`, the vault and `export` each keep a [`MemberCache`], from which
//! they are written back if the broker loses them.
//!
//! The `state` connection is to the NATS account with these entries, and `mesh` to that of the machines.

mod access;
mod cache;
mod file;
mod write_back;

use std::time::Duration;

pub(crate) use access::{ACCESS, Access, AccessList, FOREVER, UNMERGED, account_jwts, send_accounts};
pub(crate) use cache::MemberCache;
use quartermaster_mesh_proto::accounts::{WRITTEN_BY_CLIENTS, kv_stream};
use quartermaster_mesh_proto::esc;
use quartermaster_mesh_proto::join::{JoinRequest, MeshMember};
use quartermaster_mesh_proto::key::{self, MEMBERS};
use quartermaster_mesh_proto::message::decode;
pub(crate) use write_back::{restore_member, restore_revocations};

use crate::broker::BrokerConnection;
use crate::broker::auth::Connections;
use crate::broker::entries::{load_all, put, read_entries, save};
use crate::broker::request::purge;
use crate::control::state::removed_key;
use crate::error::MeshError;

/// The key of a [`MeshMember`].
pub(crate) fn member_key(node: &str) -> String {
    format!("member.{}", esc(node))
}

/// The key of a [`JoinRequest`] that waits for an operator.
pub(crate) fn pending_key(node: &str) -> String {
    format!("pending.{}", esc(node))
}

/// The prefix of the keys of displaced [`JoinRequest`]s. Such a machine got JWTs for a name while the broker
/// had lost the name's real owner, so its keys must be revoked.
pub(crate) const DISPLACED: &str = "displaced";

/// Whether a restore has left keys that are still to be revoked. The list of revoked keys is signed with the
/// controller's key, which only operators have.
pub(crate) async fn has_pending_revocations(state: &BrokerConnection) -> Result<bool, MeshError> {
    let mut rows = read_entries(state, MEMBERS, &format!("{UNMERGED}.*")).await?;
    rows.extend(read_entries(state, MEMBERS, &format!("{DISPLACED}.*")).await?);
    Ok(rows.iter().any(|row| row.value.is_some()))
}

/// Returns all members with the times at which they joined, which earlier releases didn't record.
pub(crate) async fn members_with_join_times(state: &BrokerConnection) -> Result<Vec<MeshMember>, MeshError> {
    let mut members = Vec::new();
    for row in read_entries(state, MEMBERS, "member.*").await? {
        let Some(value) = &row.value else { continue };
        let mut member: MeshMember = decode(value)?;

        if member.joined.is_none() {
            member.joined = Duration::from_nanos(row.time).as_secs().try_into().ok();
        }
        members.push(member);
    }
    Ok(members)
}

/// Returns all members, including removed ones, and the requests that wait for an operator.
pub async fn members(state: &BrokerConnection) -> Result<(Vec<MeshMember>, Vec<JoinRequest>), MeshError> {
    let members = load_all(state, MEMBERS, "member.*").await?;
    let pending = load_all(state, MEMBERS, "pending.*").await?;
    Ok((members, pending))
}

/// Stores a member, unless its entry no longer has this revision.
pub(crate) async fn save_member(
    state: &BrokerConnection,
    member: &MeshMember,
    revision: u64,
) -> Result<(), MeshError> {
    save(state, MEMBERS, &member_key(member.node()), member, Some(revision)).await?;
    // Only an operator's decision changes whether a machine is removed.
    if member.removed.is_some() || member.accepted.is_some() {
        mark_removed(state, member.node(), member.removed.is_some()).await?;
    }
    Ok(())
}

/// Writes or erases the key that exists while a machine is removed. These keys can be listed faster than the
/// records of all members.
pub(crate) async fn mark_removed(
    state: &BrokerConnection,
    node: &str,
    is_removed: bool,
) -> Result<(), MeshError> {
    if is_removed {
        put(state, MEMBERS, &removed_key(node), b"true".to_vec(), None, None).await?;
        return Ok(());
    }
    purge_member_entry(state, &removed_key(node)).await
}

/// Deletes an entry without the marker that a bucket usually keeps for a deleted key.
pub(crate) async fn purge_member_entry(state: &BrokerConnection, key: &str) -> Result<(), MeshError> {
    Ok(purge(state, &kv_stream(MEMBERS), key::kv_subject(MEMBERS, key)).await?)
}

/// Deletes what a machine has written, the vault's notifications for it, and its request to join.
pub(crate) async fn delete_records(
    Connections { mesh, state }: &Connections,
    node: &str,
) -> Result<(), MeshError> {
    let token = esc(node);

    for bucket in WRITTEN_BY_CLIENTS {
        purge(mesh, &kv_stream(bucket), key::kv_subject(bucket, &format!("{token}.>"))).await?;
    }
    purge(mesh, key::CHANGED_STREAM, format!("{}.provisioner.{token}.>", key::SECRET_CHANGED)).await?;

    // Machines read from the stream `MACHINES`, which has copies of these two sources. A purge of a source
    // doesn't reach them.
    for source in [key::COLLECT, key::CHANGED_STREAM] {
        purge(mesh, key::MACHINES, format!("{}.{token}.{source}.>", key::MACHINES)).await?;
    }

    purge_member_entry(state, &pending_key(node)).await
}
