//! The operator's decisions about machines that have joined.
//!
//! The broker has a record with the keys of each member. An operator can accept new keys for it or remove it;
//! both decisions are signed with the controller's key. The records can also be exported to a file, a
//! [`MemberCache`], and written back when the broker has lost them.

use std::collections::BTreeMap;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use quartermaster_common::clock::now;
use quartermaster_mesh_proto::join::{JoinRequest, MeshMember, purpose};
use quartermaster_mesh_proto::key::MEMBERS;
use quartermaster_mesh_proto::message::{decode, encode};
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::rollout::{ServiceRequest, SignedText};
use quartermaster_mesh_proto::signature::verify;

use super::{MAX_JWT_SECONDS, Operator};
use crate::broker::BrokerConnection;
use crate::broker::entries::{get_in_any_format, load, load_all, serial_after};
use crate::control::members::{
    ACCESS, Access, AccessList, MemberCache, UNMERGED, delete_records, member_key, members,
    members_with_join_times, pending_key, purge_member_entry, restore_member, save_member,
};
use crate::control::state::{EntryScope, deliver};
use crate::error::MeshError;

const CONCURRENT_MACHINES: usize = 16;
/// How long a revocation outlasts the longest JWT, for a renewal at that moment and for clocks that differ.
const REVOCATION_MARGIN_SECONDS: i64 = 86_400;

impl Operator {
    /// Signs a decision about a machine's keys, with a higher serial number than the one about its `last`
    /// record.
    pub(super) fn sign_decision(
        &self,
        purpose: &str,
        request: &JoinRequest,
        last: Option<&MeshMember>,
    ) -> String {
        let serial = |last: &MeshMember| {
            let signed = [(&last.accepted, purpose::ACCEPT), (&last.removed, purpose::REMOVE)].into_iter();
            let keys = encode(&last.request.keys);
            signed
                .filter_map(|(signature, purpose)| {
                    verify(signature.as_deref(), &[self.store.pin], purpose, &keys).ok()
                })
                .max()
        };

        let last_serial = last.and_then(serial).unwrap_or_default();
        self.broker.controller.sign(serial_after(last_serial), purpose, &encode(&request.keys))
    }

    /// Replaces a machine's keys with those that it has asked for, and returns the client's. With `key`, only
    /// that one is accepted. The operator then vouches for it, so its proof may have expired, and it may be
    /// the member's present key.
    pub(crate) async fn accept(
        &mut self,
        node: &str,
        key: Option<PublicNkey>,
    ) -> Result<PublicNkey, MeshError> {
        self.recover_from_restore().await?;

        let state = self.connections.state.clone();
        let (pending, _) = load::<JoinRequest>(&state, MEMBERS, &pending_key(node)).await?;
        let (member, revision) = load::<MeshMember>(&state, MEMBERS, &member_key(node)).await?;

        let current = match &member {
            Some(member) if key.is_some() && member.removed.is_none() => Some(member.request.clone()),
            _ => None,
        };
        let mut candidates = pending.into_iter().chain(current);
        let request = candidates.find(|request| {
            request.keys.node == node
                && key.is_none_or(|key| key == request.keys.client && request.proves_key_possession())
        });
        let request = request.ok_or_else(|| {
            MeshError::refused(format!(
                "there is no matching join request from {node}: list the requests with `quartermaster-mesh \
                 machine list`"
            ))
        })?;

        if key.is_none() {
            let verified = self.broker.settings.trust.verify(&request, &[self.store.pin], now());
            verified.map_err(|error| MeshError::refused(error.to_string()))?;
        }

        // The old keys of a removed machine are revoked too, in case `remove` was interrupted.
        if let Some(old) = member.as_ref().filter(|old| old.request.keys != request.keys) {
            check_record_belongs_to(node, old)?;
            self.revoke(std::slice::from_ref(old)).await?;
        }

        let key = request.keys.client;
        let accepted = Some(self.sign_decision(purpose::ACCEPT, &request, member.as_ref()));
        let record = MeshMember { request, accepted, removed: None, joined: Some(now().seconds()) };
        save_member(&state, &record, revision).await?;
        purge_member_entry(&state, &pending_key(node)).await?;

        // The machine got nothing new while it was removed.
        let node = node.to_owned();
        let snapshot = self.store.load().await?;
        for (name, module) in snapshot.modules.iter().filter(|(_, module)| module.machines().contains(&node))
        {
            deliver(&self.connections, &self.store, name, &EntryScope::machines(module, [&node])).await?;
        }
        Ok(key)
    }

    /// Disconnects machines, deletes their records and removes their keys from the vault. Returns those that
    /// had joined.
    pub(crate) async fn remove(&mut self, nodes: &[String]) -> Result<Vec<String>, MeshError> {
        // Pending revocations are applied together with the revocation below.
        self.wait_for_serve().await?;
        let connections = self.connections.clone();
        let state = &connections.state;

        // Marks a member as removed, and returns its record together with the result of saving it.
        let mark_removed = async |node: &String| loop {
            let Some((mut member, revision)) = member_to_remove(state, node).await? else {
                return Ok::<_, MeshError>(None);
            };

            check_record_belongs_to(node, &member)?;
            member.removed = Some(self.sign_decision(purpose::REMOVE, &member.request, Some(&member)));
            match save_member(state, &member, revision).await {
                Err(MeshError::Changed(_)) => {}
                saved => return Ok(Some((member, saved))),
            }
        };

        let marked: Vec<_> =
            stream::iter(nodes).map(mark_removed).buffered(CONCURRENT_MACHINES).collect().await;
        let members: Vec<_> = marked.iter().flatten().flatten().map(|(member, _)| member.clone()).collect();

        // Revoke the keys before any error is returned. Otherwise a machine could prevent its removal by
        // filling the broker's store, so that its record can't be saved.
        let unreadable_list = match self.revoke(&members).await {
            Ok(()) => None,
            Err(error @ (MeshError::Newer(_) | MeshError::Invalid(_))) => Some(error),
            Err(error) => return Err(error),
        };
        stream::iter(&members)
            .map(|member| delete_records(&connections, member.node()))
            .buffered(CONCURRENT_MACHINES)
            .try_collect::<()>()
            .await?;
        for result in marked {
            if let Some((_, saved)) = result? {
                saved?;
            }
        }

        for member in &members {
            if connections.ask_vault(ServiceRequest::Member(Box::new(member.clone()))).await.is_err() {
                tracing::warn!(
                    component = "mesh",
                    "the vault does not respond; the machine's key will be removed from the vault when the \
                     vault is running again"
                );
                break;
            }
        }

        if let Some(error) = unreadable_list {
            return Err(MeshError::refused(format!(
                "the brokers now reject the keys, but the revocation could not be saved, so repeat this \
                 command later: {error}"
            )));
        }
        Ok(members.into_iter().map(|member| member.request.keys.node).collect())
    }

    /// The members in a file of `export` that the broker has lost.
    async fn lost_members<'r>(
        &self,
        member_cache: &'r MemberCache,
    ) -> Result<Vec<&'r MeshMember>, MeshError> {
        let state = &self.connections.state;
        let stored: BTreeMap<_, _> =
            members(state).await?.0.into_iter().map(|member| (member.node().to_owned(), member)).collect();

        // Anybody may have edited the file, so a record needs an operator's signed decision or a valid proof.
        let is_lost = |member: &&MeshMember| {
            stored.get(member.node()).is_none_or(|stored| {
                member_cache.last_decision_serial(member) > member_cache.last_decision_serial(stored)
            }) && member_cache.is_proven(member, &self.broker.settings.trust)
        };
        Ok(member_cache.members.values().filter(is_lost).collect())
    }

    /// Writes back the members and revocations in a file of `export` that the broker has lost. Returns the
    /// number of members.
    pub(crate) async fn restore_members(&self, member_cache: &MemberCache) -> Result<usize, MeshError> {
        if member_cache.members.is_empty() && member_cache.access.is_empty() {
            return Ok(0);
        }

        let state = &self.connections.state;
        let restoring = stream::iter(self.lost_members(member_cache).await?)
            .map(|member| restore_member(state, self.store.pin, member));
        let restored: Vec<bool> = restoring.buffer_unordered(CONCURRENT_MACHINES).try_collect().await?;

        let exported_lists: Vec<_> = member_cache.access.iter().map(|(access, _)| &access.list).collect();
        let current =
            load(state, MEMBERS, ACCESS).await?.0.and_then(|signed| Access::open(&signed, &[self.store.pin]));
        let has_all_revocations = exported_lists
            .iter()
            .all(|list| current.as_ref().is_some_and(|current| current.list.covers(list, now().seconds())));
        if !has_all_revocations {
            let merge = |list: &mut AccessList| {
                for exported in &exported_lists {
                    list.merge(exported);
                }
            };
            self.broker.clone().update(state, merge).await?;
        }

        // Other machines may have joined under these names while the broker had lost them.
        self.apply_pending_revocations().await?;
        Ok(restored.into_iter().filter(|was_written| *was_written).count())
    }

    /// Returns the file with the members and revocations. It keeps those of the `earlier` file and of the
    /// site directory that the broker has lost.
    pub(crate) async fn export_members(&self, earlier: &MemberCache) -> Result<Vec<u8>, MeshError> {
        let state = &self.connections.state;
        let mut member_cache = MemberCache::new(&[self.store.pin]);

        let mut lists = Vec::from_iter(load::<SignedText>(state, MEMBERS, ACCESS).await?.0);
        // A restore can leave older lists with revocations that the current one lacks.
        lists.extend(load_all::<SignedText>(state, MEMBERS, &format!("{UNMERGED}.*")).await?);
        lists.extend(earlier.access.iter().map(|(_, signed)| signed.clone()));
        lists.push(self.broker.signed_access());
        for signed in &lists {
            member_cache.merge_revocations_if_newer(signed);
        }

        let stored = members_with_join_times(state).await?;
        let lost = self.lost_members(earlier).await?;
        if !lost.is_empty() {
            tracing::warn!(
                component = "mesh",
                members = lost.len(),
                "the broker has lost the records of some joined machines, which are kept in the members file: \
                 run `quartermaster-mesh apply DIR` to restore them"
            );
        }
        // Ephemeral machines come and go, and are forgotten when they stay away.
        for member in stored.iter().chain(lost).filter(|member| !member.is_ephemeral()) {
            member_cache.offer(member);
        }
        Ok(member_cache.text())
    }

    async fn revoke(&mut self, members: &[MeshMember]) -> Result<(), MeshError> {
        let until = now().seconds() + MAX_JWT_SECONDS + REVOCATION_MARGIN_SECONDS;
        let revoke = |list: &mut AccessList| {
            for member in members {
                list.revoke(member.request.keys.client, until);
                list.revoke(member.request.keys.engine, until);
            }
        };
        self.broker.update(&self.connections.state, revoke).await
    }
}

/// A machine's record and its revision. Its keys are all that a removal needs, so any format will do.
async fn member_to_remove(
    state: &BrokerConnection,
    node: &str,
) -> Result<Option<(MeshMember, u64)>, MeshError> {
    let Some(entry) = get_in_any_format(state, MEMBERS, &member_key(node)).await? else { return Ok(None) };
    let Some(value) = entry.value else { return Ok(None) };
    Ok(Some((decode(&value)?, entry.revision)))
}

/// Fails unless the record and its keys belong to this machine. Otherwise, removing a machine could revoke
/// the keys of somebody else.
fn check_record_belongs_to(node: &str, member: &MeshMember) -> Result<(), MeshError> {
    if member.node() != node || !member.request.proves_key_possession() {
        return Err(MeshError::refused(format!(
            "the membership record of {node} was modified on the broker"
        )));
    }
    Ok(())
}
