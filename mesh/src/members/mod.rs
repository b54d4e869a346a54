//! Who may use the mesh's own broker: the machines that have joined, and the keys that are revoked.
//!
//! Both are entries on the broker. `serve`, the vault and `export` each keep a [`MemberRoll`], from which they are written back if
//! the broker loses them.

mod access;
mod file;
mod roll;
mod write_back;

pub use access::AccessList;
pub(crate) use access::{ACCESS, Access, FOREVER, UNMERGED, account_jwts, send_accounts};
pub(crate) use roll::MemberRoll;
pub(crate) use write_back::{restore_access, restore_member};

use crate::bus::Bus;
use crate::bus::entries::{load_all, put, read_entries, save};
use crate::bus::login::Connections;
use crate::bus::request::purge;
use crate::error::MeshError;
use crate::state::removed_key;
use crate::wire::accounts::{WRITTEN_BY_CLIENTS, kv_stream};
use crate::wire::esc;
use crate::wire::join::{JoinRequest, MeshMember};
use crate::wire::key::{self, MEMBERS};
use crate::wire::message::decode;

/// The key of a [`MeshMember`].
pub(crate) fn member_key(node: &str) -> String {
    format!("member.{}", esc(node))
}

/// The key of a [`JoinRequest`] that waits for an operator.
pub(crate) fn pending_key(node: &str) -> String {
    format!("pending.{}", esc(node))
}

/// The prefix of the keys of [`JoinRequest`]s that got logins from a broker that had lost their names' members.
pub(crate) const DISPLACED: &str = "displaced";

/// Whether there are revocations that only the controller's key can make.
pub(crate) async fn needs_controller(state: &Bus) -> Result<bool, MeshError> {
    let mut rows = read_entries(state, MEMBERS, &format!("{UNMERGED}.*")).await?;
    rows.extend(read_entries(state, MEMBERS, &format!("{DISPLACED}.*")).await?);
    Ok(rows.iter().any(|row| row.value.is_some()))
}

/// Returns all members with the times at which they joined, which earlier releases didn't record.
pub(crate) async fn dated_members(state: &Bus) -> Result<Vec<MeshMember>, MeshError> {
    let mut members = Vec::new();
    for row in read_entries(state, MEMBERS, "member.*").await? {
        let member = row.value.as_deref().map(decode::<MeshMember>).transpose()?;
        members.extend(member.map(|member| MeshMember {
            joined: member.joined.or((row.time / 1_000_000_000).try_into().ok()),
            ..member
        }));
    }
    Ok(members)
}

/// Returns all members, including removed ones, and the requests that wait for an operator.
pub async fn members(state: &Bus) -> Result<(Vec<MeshMember>, Vec<JoinRequest>), MeshError> {
    Ok((load_all(state, MEMBERS, "member.*").await?, load_all(state, MEMBERS, "pending.*").await?))
}

/// Stores a member, unless its entry no longer has this revision.
pub(crate) async fn save_member(state: &Bus, member: &MeshMember, revision: u64) -> Result<(), MeshError> {
    save(state, MEMBERS, &member_key(member.node()), member, Some(revision)).await?;
    if member.removed.is_some() || member.accepted.is_some() {
        mark_removed(state, member.node(), member.removed.is_some()).await?;
    }
    Ok(())
}

pub(crate) async fn mark_removed(state: &Bus, node: &str, is_removed: bool) -> Result<(), MeshError> {
    if is_removed {
        return put(state, MEMBERS, &removed_key(node), b"true".to_vec(), None, None).await.map(drop);
    }
    erase(state, &removed_key(node)).await
}

/// Deletes an entry without leaving a marker.
pub(crate) async fn erase(state: &Bus, key: &str) -> Result<(), MeshError> {
    purge(state, &kv_stream(MEMBERS), key::kv_subject(MEMBERS, key)).await
}

/// Deletes what a machine has written, the vault's notifications for it, and its request to join.
pub(crate) async fn delete_records(
    Connections { mesh, state }: &Connections,
    node: &str,
) -> Result<(), MeshError> {
    let token = esc(node);
    let own =
        WRITTEN_BY_CLIENTS.map(|bucket| (kv_stream(bucket), key::kv_subject(bucket, &format!("{token}.>"))));
    let copies = [key::COLLECT, key::CHANGED_STREAM]
        .map(|from| (key::MACHINES.to_owned(), format!("{}.{token}.{from}.>", key::MACHINES)));
    let changes = (key::CHANGED_STREAM.to_owned(), format!("{}.provisioner.{token}.>", key::SECRET_CHANGED));
    for (stream, filter) in own.into_iter().chain([changes]).chain(copies) {
        purge(mesh, &stream, filter).await?;
    }
    erase(state, &pending_key(node)).await
}
