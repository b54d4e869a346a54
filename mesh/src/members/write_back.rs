//! Gives the broker the members and revocations that it has lost.

use super::{ACCESS, Access, DISPLACED, MemberRoll, UNMERGED, member_key, save_member};
use crate::bus::Bus;
use crate::bus::entries::{get, save};
use crate::error::MeshError;
use crate::wire::join::MeshMember;
use crate::wire::key::MEMBERS;
use crate::wire::message::decode;
use crate::wire::nkey::PublicNkey;
use crate::wire::rollout::SignedText;

/// Stores a member unless the broker has the same or a newer record. Returns true if it was stored.
pub(crate) async fn restore_member(
    state: &Bus,
    pin: PublicNkey,
    member: &MeshMember,
) -> Result<bool, MeshError> {
    let (stored, revision) = get(state, MEMBERS, &member_key(member.node())).await?;
    let stored = stored.and_then(|stored| decode::<MeshMember>(&stored).ok());
    let is_lost = stored.as_ref().is_none_or(|stored| MemberRoll::new(&[pin]).outranks(member, stored));
    if is_lost {
        let is_intruder = |stored: &MeshMember| {
            stored.request.keys != member.request.keys
                && stored.joined > member.joined
                && stored.accepted.is_none()
                && !stored.is_ephemeral()
        };
        if let Some(MeshMember { request, .. }) = stored.filter(is_intruder) {
            save(state, MEMBERS, &format!("{DISPLACED}.{}", request.keys.client), &request, None).await?;
        }
        save_member(state, member, revision).await?;
    }
    Ok(is_lost)
}

/// Stores the lists of revoked keys that the broker's doesn't cover. `kept` gets the broker's, and returns all, the newest first.
pub(crate) async fn restore_access(
    state: &Bus,
    kept: impl FnOnce(Option<&SignedText>) -> Vec<(Access, SignedText)>,
) -> Result<(), MeshError> {
    let (stored, revision) = get(state, MEMBERS, ACCESS).await?;
    let stored = stored.and_then(|stored| decode::<SignedText>(&stored).ok());
    let mut kept = kept(stored.as_ref()).into_iter();
    if let Some((_, newest)) = kept.next().filter(|(_, newest)| Some(newest) != stored.as_ref()) {
        tracing::warn!(
            component = "mesh",
            "the broker has lost the newest list of revoked keys, which is written back"
        );
        save(state, MEMBERS, ACCESS, &newest, Some(revision)).await?;
    }
    for (access, signed) in kept {
        tracing::error!(
            component = "mesh",
            "some revocations were lost in a restore: run `quartermaster-mesh init`"
        );
        save(state, MEMBERS, &format!("{UNMERGED}.{}", access.list.updated), &signed, None).await?;
    }
    Ok(())
}
