//! Gives the broker the members and revocations that it has lost, for example in a restore from a backup.
//! They come from a [`MemberCache`].
//!
//! A record is never written over a newer one. Revocations need the controller's key, which only operators
//! have, so an intruder's keys and unmerged lists are kept until an operator's command deals with them.

use quartermaster_mesh_proto::join::MeshMember;
use quartermaster_mesh_proto::key::MEMBERS;
use quartermaster_mesh_proto::message::decode;
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::rollout::SignedText;

use super::cache::joined_before;
use super::{ACCESS, Access, DISPLACED, MemberCache, UNMERGED, member_key, save_member};
use crate::broker::BrokerConnection;
use crate::broker::entries::{get, save};
use crate::error::MeshError;
use crate::logged::OrLog as _;

/// Stores a member unless the broker has the same or a newer record. Returns true if it was stored.
pub(crate) async fn restore_member(
    state: &BrokerConnection,
    pin: PublicNkey,
    member: &MeshMember,
) -> Result<bool, MeshError> {
    let (stored, revision) = get(state, MEMBERS, &member_key(member.node())).await?;
    let stored = stored.and_then(|stored| decode::<MeshMember>(&stored).or_log("read a member"));

    let is_lost = stored.as_ref().is_none_or(|stored| MemberCache::new(&[pin]).outranks(member, stored));
    if !is_lost {
        return Ok(false);
    }

    // Only the controller's key can revoke the intruder's JWTs. Its request to join, which has its public
    // keys, is therefore kept until an operator's command does that.
    if let Some(stored) = stored
        && is_intruder(&stored, member)
    {
        let request = stored.request;
        save(state, MEMBERS, &format!("{DISPLACED}.{}", request.keys.client), &request, None).await?;
    }

    save_member(state, member, revision).await?;
    Ok(true)
}

/// Whether another machine has taken the name while the broker didn't know its `owner`. One that an operator
/// has accepted is no intruder. An ephemeral one has short-lived JWTs, which need no revocation.
fn is_intruder(stored: &MeshMember, owner: &MeshMember) -> bool {
    stored.request.keys != owner.request.keys
        && joined_before(owner, stored)
        && stored.accepted.is_none()
        && !stored.is_ephemeral()
}

/// Stores the lists of revoked keys that the broker's list doesn't cover. `needed_lists` is called with the
/// broker's list, and returns the newest first.
pub(crate) async fn restore_revocations(
    state: &BrokerConnection,
    needed_lists: impl FnOnce(Option<&SignedText>) -> Vec<(Access, SignedText)>,
) -> Result<(), MeshError> {
    let (stored, revision) = get(state, MEMBERS, ACCESS).await?;
    let stored = stored.and_then(|stored| decode::<SignedText>(&stored).or_log("read the revoked keys"));
    let mut needed_lists = needed_lists(stored.as_ref()).into_iter();

    if let Some((_, newest)) = needed_lists.next()
        && stored.as_ref() != Some(&newest)
    {
        tracing::warn!(
            component = "mesh",
            "the broker has lost the newest list of revoked keys; restoring it from a copy"
        );
        save(state, MEMBERS, ACCESS, &newest, Some(revision)).await?;
    }

    // The remaining lists have revocations that the newest lacks. Merging them needs the controller's key.
    for (access, signed) in needed_lists {
        tracing::error!(
            component = "mesh",
            "some key revocations were lost when a backup was restored: run `quartermaster-mesh init` to \
             revoke these keys again"
        );
        save(state, MEMBERS, &format!("{UNMERGED}.{}", access.list.updated), &signed, None).await?;
    }
    Ok(())
}
