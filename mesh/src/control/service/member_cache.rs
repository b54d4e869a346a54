//! Keeps the members and the revoked keys the same in the member cache, on every broker and in the vault.
//!
//! The member cache takes what is newer from the broker and from the vault, and gives them what they have lost. The
//! vault needs a member's key to answer its requests for secrets.
//!
//! Brokers enforce the signed list of revoked keys through the JWTs of the NATS accounts, which the
//! connection `system` may read and replace. A broker that was down during a removal, or has lost its store,
//! accepts the revoked keys until the other brokers or `serve` have told it. The machine gets no new
//! assignment or config value in this time, because none is written for it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use quartermaster_mesh_proto::accounts::BROKER_IDS;
use quartermaster_mesh_proto::join::{MachineKeys, MeshMember};
use quartermaster_mesh_proto::key::{MEMBERS, kv_subject};
use quartermaster_mesh_proto::message::decode;
use quartermaster_mesh_proto::rollout::{ServiceReply, ServiceRequest};
use quartermaster_mesh_proto::unesc;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::policy::{AccountChecks, AccountTask, Revocations};
use super::{FailureLog, Service, TICK};
use crate::broker::auth::unverified_claims;
use crate::broker::entries::get;
use crate::broker::{BrokerConnection, StreamEntry, StreamEvent, StreamFilter, watch};
use crate::control::members::{
    ACCESS, account_jwts, mark_removed, member_key, restore_member, restore_revocations, send_accounts,
};
use crate::control::state::removed_machines;
use crate::error::MeshError;
use crate::local::tasks::TaskError;
use crate::logged::OrLog as _;

const CONCURRENT_REQUESTS: usize = 16;
/// How often the vault is told that it has all members. It accepts a proof of a name that has expired since
/// the machine joined, but only if the proof was still valid at the last such confirmation.
const CONFIRM_EVERY: Duration = Duration::from_hours(1);
/// How often a vault that lacks nothing is asked whether it was restarted.
const ASK_EVERY: Duration = Duration::from_secs(1);

/// What a run of the vault has been sent.
#[derive(Default)]
struct VaultSync {
    /// The vault's key, by which a restart is noticed.
    key: String,
    /// When the list of revoked keys that it has was issued.
    access: Option<i64>,
    /// When it was last told that it has all members.
    confirmed: Option<Instant>,
    /// When it last reported its status.
    answered: Option<Instant>,
    /// It has accepted a member. Until then, the member cache may be empty or the vault misconfigured.
    has_accepted: bool,
}

/// The existing entries of the bucket of members, while they are being received.
struct MemberSnapshot {
    /// Number of entries that are still to come.
    left: u64,
    /// The members that are the same on the broker and in the member cache.
    in_sync: BTreeSet<String>,
}

impl Service {
    pub(super) async fn sync_members(&self) -> Result<(), TaskError> {
        tokio::select! {
            () = self.sync_members_with_vault() => Ok(()),
            () = self.sync_members_with_broker() => Ok(()),
            ended = self.sync_accounts() => ended,
        }
    }

    async fn sync_members_with_vault(&self) {
        let mut sync = VaultSync::default();
        let mut failures = FailureLog::default();

        loop {
            failures.note("send the members to the vault", self.sync_vault(&mut sync).await);
            sleep(TICK / 2).await;
        }
    }

    async fn sync_members_with_broker(&self) {
        let mut failures = FailureLog::default();

        loop {
            failures.note("synchronize the list of members with the broker", self.follow_members().await);
            self.are_members_synced.send_replace(false);
            sleep(TICK / 2).await;
        }
    }

    /// Adds the broker's members to the member cache, and writes back those that it lacks or has older
    /// records of.
    async fn follow_members(&self) -> Result<(), MeshError> {
        let (sender, events) = mpsc::channel(CONCURRENT_REQUESTS);

        tokio::select! {
            () = watch(self.connections.state.clone(), StreamFilter::bucket(MEMBERS, ">"), sender) => Ok(()),
            ended = self.receive_members(events) => ended,
        }
    }

    /// Returns when entries may have been missed, or the bucket is gone.
    async fn receive_members(&self, mut events: mpsc::Receiver<StreamEvent>) -> Result<(), MeshError> {
        let mut snapshot: Option<MemberSnapshot> = None;

        while let Some(event) = events.recv().await {
            match event {
                StreamEvent::Begun(left) => {
                    snapshot = Some(MemberSnapshot { left, in_sync: BTreeSet::new() });
                }
                StreamEvent::Lost | StreamEvent::NoBucket => return Ok(()),
                // A misdirected entry is a broker's reply that landed in the bucket. It counts towards
                // `left`.
                StreamEvent::Entry(entry) | StreamEvent::Misdirected(entry) => {
                    let in_sync = self.note_entry(entry, snapshot.is_some()).await?;
                    if let Some(snapshot) = &mut snapshot {
                        snapshot.left = snapshot.left.saturating_sub(1);
                        snapshot.in_sync.extend(in_sync);
                    }
                }
            }

            if let Some(complete) = snapshot.take_if(|snapshot| snapshot.left == 0) {
                self.write_back(&complete.in_sync).await?;
                self.are_members_synced.send_replace(true);
            }
        }
        Ok(())
    }

    /// Takes one entry of the bucket into the member cache, and repairs the broker's if the member cache has
    /// a newer one. Returns the member's name if it needs no repair.
    async fn note_entry(&self, entry: StreamEntry, is_snapshot: bool) -> Result<Option<String>, MeshError> {
        let state = &self.connections.state;
        if entry.subject == kv_subject(MEMBERS, ACCESS) && !is_snapshot {
            self.restore_revocations().await?;
        }

        let Some(node) = entry.subject.strip_prefix(&kv_subject(MEMBERS, "member.")).and_then(unesc) else {
            return Ok(None);
        };
        let newer = self.offer_to_cache(&node, &entry);
        self.unsent_to_vault.lock().insert(node.clone());

        // After a snapshot, `write_back` restores all members at once.
        let Some(newer) = newer else { return Ok(Some(node)) };
        if !is_snapshot {
            restore_member(state, self.settings.pin, &newer).await?;
        }
        Ok(None)
    }

    /// Gives the member cache a member's entry. Returns the member cache's own record if that is newer.
    fn offer_to_cache(&self, node: &str, entry: &StreamEntry) -> Option<MeshMember> {
        let member = entry.body.as_deref().and_then(decode_member).filter(|member| member.node() == node);
        let stored_at = i64::try_from(Duration::from_nanos(entry.time).as_secs()).unwrap_or_default();
        let mut member_cache = self.member_cache();

        // A deletion doesn't apply to a machine that has joined after it.
        let is_deleted = entry.body.is_none();
        let joined_before = |known: &MeshMember| known.joined.is_none_or(|joined| joined <= stored_at);
        if is_deleted && member_cache.members.get(node).is_some_and(joined_before) {
            member_cache.forget(node);
        }

        match member {
            // Earlier releases didn't record the time.
            Some(member) => {
                member_cache.offer(&MeshMember { joined: member.joined.or(Some(stored_at)), ..member })
            }
            None => member_cache.members.get(node).cloned(),
        }
    }

    async fn restore_revocations(&self) -> Result<(), MeshError> {
        restore_revocations(&self.connections.state, |stored| {
            let mut member_cache = self.member_cache();
            if let Some(stored) = stored {
                member_cache.merge_revocations_if_newer(stored);
            }
            member_cache.access.clone()
        })
        .await
    }

    /// Gives the broker the revoked keys and all members except the `in_sync`.
    async fn write_back(&self, in_sync: &BTreeSet<String>) -> Result<(), MeshError> {
        self.restore_revocations().await?;

        let has_revocations = !self.member_cache().access.is_empty();
        if has_revocations && let Some(system) = &self.system {
            self.send_accounts_if_outdated(system).await?;
        }

        self.restore_lost_members(in_sync).await?;
        self.correct_removal_marks().await
    }

    async fn restore_lost_members(&self, in_sync: &BTreeSet<String>) -> Result<(), MeshError> {
        let state = &self.connections.state;
        let lost: Vec<_> = self
            .member_cache()
            .members
            .values()
            .filter(|member| !in_sync.contains(member.node()))
            .cloned()
            .collect();
        let restoring = stream::iter(&lost).map(|member| restore_member(state, self.settings.pin, member));
        let restored: Vec<bool> = restoring.buffer_unordered(CONCURRENT_REQUESTS).try_collect().await?;

        let members = restored.into_iter().filter(|was_lost| *was_lost).count();
        if members > 0 {
            tracing::warn!(
                members,
                "the broker had lost the records of some members of the mesh, so they \
                 were restored from the local copy"
            );
        }
        Ok(())
    }

    /// Makes the keys that mark machines as removed agree with the members' records.
    async fn correct_removal_marks(&self) -> Result<(), MeshError> {
        let state = &self.connections.state;
        let marked = removed_machines(state).await?;
        let is_wrong = |member: &&MeshMember| member.removed.is_some() != marked.contains(member.node());
        let wrong: Vec<_> = self
            .member_cache()
            .members
            .values()
            .filter(is_wrong)
            .map(|member| member.node().to_owned())
            .collect();

        for node in wrong {
            // The record is read again, because an operator may be changing it at this moment.
            let (stored, _) = get(state, MEMBERS, &member_key(&node)).await?;
            let member = stored.as_deref().and_then(decode_member);
            mark_removed(state, &node, member.is_some_and(|member| member.removed.is_some())).await?;
        }
        Ok(())
    }

    /// Takes the members that a newly started vault has kept, and sends it those that it lacks. A mesh
    /// needn't have a vault.
    async fn sync_vault(&self, sync: &mut VaultSync) -> Result<(), MeshError> {
        if !*self.are_members_synced.borrow() {
            return Ok(());
        }

        let revoked = self.member_cache().newest_access().map(|access| access.list.updated);
        let lacks_nothing = sync.access == revoked && self.unsent_to_vault.lock().is_empty();
        if lacks_nothing && sync.answered.is_some_and(|at| at.elapsed() < ASK_EVERY) {
            return Ok(());
        }

        // Joining waits for `has_asked_vault_for_members`, so that nobody takes a name that the broker has
        // merely lost. It is also set without an answer, since there may be no vault.
        let Some(status) = self.connections.vault_status().await else {
            self.has_asked_vault_for_members.send_replace(true);
            return Ok(());
        };

        let has_restarted = status.key.text != sync.key;
        if has_restarted {
            self.vault_runs.send_modify(|runs| *runs += 1);
            self.import_from_vault().await?;
            *sync = VaultSync { key: status.key.text, ..VaultSync::default() };
            let all: Vec<_> = self.member_cache().members.keys().cloned().collect();
            self.unsent_to_vault.lock().extend(all);
        }
        self.has_asked_vault_for_members.send_replace(true);
        sync.answered = Some(Instant::now());

        let access =
            self.member_cache().access.first().map(|(access, signed)| (access.list.updated, signed.clone()));
        if let Some((updated, signed)) = access
            && sync.access != Some(updated)
        {
            self.connections.ask_vault(ServiceRequest::Keep(signed)).await?;
            sync.access = Some(updated);
        }

        self.send_members(sync).await?;
        if sync.has_accepted && sync.confirmed.is_none_or(|at| at.elapsed() > CONFIRM_EVERY) {
            self.connections.ask_vault(ServiceRequest::MembersSent).await?;
            sync.confirmed = Some(Instant::now());
        }
        Ok(())
    }

    /// After a failure, only those that the vault hasn't answered are sent again.
    async fn send_members(&self, sync: &mut VaultSync) -> Result<(), MeshError> {
        let mut left = std::mem::take(&mut *self.unsent_to_vault.lock());
        let mut answers = stream::iter(left.clone())
            .map(async |node| self.send_member(&node).await.map(|is_accepted| (node, is_accepted)))
            .buffer_unordered(CONCURRENT_REQUESTS / 4);

        while let Some(answer) = answers.next().await {
            match answer {
                Ok((node, is_accepted)) => {
                    left.remove(&node);
                    sync.has_accepted |= is_accepted;
                }
                Err(error) => {
                    self.unsent_to_vault.lock().append(&mut left);
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    /// Reads the vault's own member cache, page by page, and takes over what is newer than ours.
    async fn import_from_vault(&self) -> Result<(), MeshError> {
        let mut after = String::new();
        while let ServiceReply::Kept(members, access) =
            self.connections.ask_vault(ServiceRequest::ListKept(after.clone())).await?
        {
            for signed in &access {
                self.member_cache().merge_revocations_if_newer(signed);
            }

            // Only a record with an operator's signature or a valid proof of its name is believed.
            let is_newer_and_proven = |member: &&MeshMember| {
                let member_cache = self.member_cache();
                member_cache
                    .members
                    .get(member.node())
                    .is_none_or(|known| member_cache.outranks(member, known))
                    && member_cache.is_proven(member, &self.settings.trust)
            };
            for member in members.iter().filter(is_newer_and_proven) {
                restore_member(&self.connections.state, self.settings.pin, member).await?;
                self.member_cache().offer(member);
            }

            match members.last().filter(|last| last.node() > after.as_str()) {
                Some(last) => last.node().clone_into(&mut after),
                None => break,
            }
        }

        self.restore_revocations().await
    }

    /// Returns true if the vault has accepted it.
    async fn send_member(&self, node: &str) -> Result<bool, MeshError> {
        let Some(member) = self.member_cache().members.get(node).cloned() else { return Ok(false) };
        let MachineKeys { client, .. } = member.request.keys;

        let reply = self.connections.ask_vault(ServiceRequest::Member(Box::new(member))).await?;
        if let ServiceReply::Refused(reason) = reply {
            tracing::warn!(
                reason,
                "the vault refuses to register a machine that has joined: check the vault's --issuer and \
                 --ca, or run `quartermaster-mesh accept {node} --key {client}`"
            );
            return Ok(false);
        }
        Ok(true)
    }

    /// Sends the newest JWTs to a broker that has older ones, as soon as it is part of the cluster.
    async fn sync_accounts(&self) -> Result<(), TaskError> {
        let Some(system) = &self.system else {
            tracing::warn!(
                "service.json is from an earlier release, so `serve` cannot send revoked keys to the \
                 brokers: run `quartermaster-mesh init`, and restart `serve` with the new file"
            );
            return std::future::pending().await;
        };

        let mut checks = AccountChecks::default();
        let mut failures = FailureLog::default();
        loop {
            sleep(TICK / 2).await;
            let Some(current) = self.revocations(system).await else { continue };
            let is_leader = *self.is_leader.borrow();
            let Some(task) = checks.due(&current, is_leader, Instant::now()) else { continue };

            let result = match task {
                AccountTask::Compare => self.send_accounts_if_outdated(system).await,
                AccountTask::Recheck => self.recheck_connections().await,
            };
            let has_succeeded = failures.note("send the revoked keys to the brokers", result);
            if has_succeeded {
                checks.done(task, current, Instant::now());
            }
        }
    }

    /// The version of the newest list and the present brokers, from which `AccountChecks` decides what is
    /// due. `None` if there is no list, or the brokers can't be asked.
    async fn revocations(&self, system: &BrokerConnection) -> Option<Revocations> {
        let (updated, is_empty) = self
            .member_cache()
            .newest_access()
            .map(|access| (access.list.updated, access.list.revoked.is_empty()))?;
        if !system.is_connected() {
            return None;
        }

        let brokers = system.ask_brokers(BROKER_IDS.to_owned()).await.or_log("list the brokers")?;
        Some(Revocations { updated, is_empty, brokers: brokers.into_iter().collect() })
    }

    /// Makes the brokers close the connections of revoked keys. They can miss one that is made while they get
    /// the revocation.
    pub(super) async fn recheck_connections(&self) -> Result<(), MeshError> {
        let Some(system) = &self.system else { return Ok(()) };
        let jwts = account_jwts(system, &self.settings.account).await?;
        // Read after the lookup, so that an older list doesn't overwrite a revocation that was made
        // meanwhile.
        let Some(access) = self.member_cache().newest_access().cloned() else { return Ok(()) };

        let is_cache_behind = jwts.iter().filter_map(|jwt| issued_at(jwt)).any(|at| at > access.list.updated);
        if is_cache_behind {
            return Ok(());
        }

        tracing::info!("asking the brokers to close connections that use revoked keys");

        // A broker ignores a JWT that it already has, so it first gets one that was issued a second earlier.
        let mut earlier = access.clone();
        earlier.accounts = earlier.earlier.take().map(|jwt| ("mesh".to_owned(), jwt)).into_iter().collect();
        send_accounts(system, &earlier).await?;
        send_accounts(system, &access).await
    }

    /// Sends the member cache's JWTs if a broker has an older one, and none has a newer one.
    async fn send_accounts_if_outdated(&self, system: &BrokerConnection) -> Result<(), MeshError> {
        let jwts = account_jwts(system, &self.settings.account).await?;
        let issued: Vec<_> = jwts.iter().map(|jwt| issued_at(jwt)).collect();

        let is_needed = |updated: i64| {
            let has_older = issued.iter().any(|at| at.is_none_or(|at| at < updated));
            // If a broker has a newer one, so will the member cache in a moment.
            let has_newer = issued.iter().flatten().any(|at| *at > updated);
            has_older && !has_newer
        };
        let access =
            self.member_cache().newest_access().filter(|access| is_needed(access.list.updated)).cloned();
        let Some(access) = access else { return Ok(()) };

        tracing::info!("a broker has an outdated list of revoked keys; sending the current list");
        send_accounts(system, &access).await
    }
}

fn decode_member(body: &[u8]) -> Option<MeshMember> {
    decode::<MeshMember>(body).or_log("read a member")
}

/// When a JWT was issued, in Unix seconds.
fn issued_at(jwt: &str) -> Option<i64> {
    unverified_claims::<Value>(jwt).get("iat").and_then(Value::as_i64)
}
