//! Keeps the members and the revoked keys the same in the roll, on every broker and in the vault.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::{Complaint, Service, TICK};
use crate::bus::entries::get;
use crate::bus::login::unverified_claims;
use crate::bus::{Bus, StreamEntry, StreamEvent, StreamFilter, watch};
use crate::error::MeshError;
use crate::lock;
use crate::members::{
    ACCESS, account_jwts, mark_removed, member_key, restore_access, restore_member, send_accounts,
};
use crate::state::removed_machines;
use crate::wire::accounts::BROKER_IDS;
use crate::wire::join::{MachineKeys, MeshMember};
use crate::wire::key::{MEMBERS, kv_subject};
use crate::wire::message::decode;
use crate::wire::rollout::{ServiceReply, ServiceRequest};
use crate::wire::unesc;

/// Number of concurrent requests.
const AT_ONCE: usize = 16;
/// How often the brokers' JWTs are compared although no broker was started.
const ACCOUNTS_EVERY: Duration = Duration::from_secs(30);
/// How long after the last new broker or revocation the brokers check their connections again.
const RECHECK_AFTER: Duration = Duration::from_secs(5);
/// How often the vault is told that it has all members.
const CONFIRM_EVERY: Duration = Duration::from_hours(1);

/// What a run of the vault has been sent.
#[derive(Default)]
struct VaultSync {
    key: String,
    access: Option<i64>,
    confirmed: Option<Instant>,
    /// It has accepted a member. Until then, the roll may be empty or the vault misconfigured.
    has_accepted: bool,
}

impl Service {
    pub(super) async fn keep_members(&self) -> Result<(), String> {
        let vault = async {
            let (mut sync, mut complaint) = (VaultSync::default(), Complaint::default());
            loop {
                complaint.note("send the members to the vault", self.sync_vault(&mut sync).await);
                sleep(TICK / 2).await;
            }
        };
        let follow = async {
            let mut complaint = Complaint::default();
            loop {
                complaint.note("compare the members with the broker's", self.follow_members().await);
                self.has_members.send_replace(false);
                sleep(TICK / 2).await;
            }
        };
        tokio::select! {
            () = vault => Ok(()),
            () = follow => Ok(()),
            ended = self.keep_accounts() => ended,
        }
    }

    /// Adds the broker's members to the roll, and writes back those that it lacks or has older records of.
    async fn follow_members(&self) -> Result<(), MeshError> {
        let (sender, mut events) = mpsc::channel(AT_ONCE);
        let follow = async {
            // The entries that are still to come in a snapshot, and the members that the broker has as the roll does.
            let mut snapshot: Option<(u64, BTreeSet<String>)> = None;
            while let Some(event) = events.recv().await {
                match event {
                    StreamEvent::Begun(left) => snapshot = Some((left, BTreeSet::new())),
                    StreamEvent::Lost | StreamEvent::NoBucket => return Ok(()),
                    StreamEvent::Entry(entry) | StreamEvent::Misdirected(entry) => {
                        let same = self.note_entry(entry, snapshot.is_some()).await?;
                        if let Some((left, known)) = &mut snapshot {
                            *left = left.saturating_sub(1);
                            known.extend(same);
                        }
                    }
                }
                if let Some((_, same)) = snapshot.take_if(|(left, _)| *left == 0) {
                    self.write_back(&same).await?;
                    self.has_members.send_replace(true);
                }
            }
            Ok(())
        };
        tokio::select! {
            () = watch(self.connections.state.clone(), StreamFilter::bucket(MEMBERS, ">"), sender) => Ok(()),
            ended = follow => ended,
        }
    }

    /// Returns the name of a member that the roll now has as the broker does.
    async fn note_entry(&self, entry: StreamEntry, is_snapshot: bool) -> Result<Option<String>, MeshError> {
        let state = &self.connections.state;
        if entry.subject == kv_subject(MEMBERS, ACCESS) && !is_snapshot {
            self.restore_access().await?;
        }
        let Some(node) = entry.subject.strip_prefix(&kv_subject(MEMBERS, "member.")).and_then(unesc) else {
            return Ok(None);
        };
        let member = entry
            .body
            .as_ref()
            .and_then(|body| decode::<MeshMember>(body).ok())
            .filter(|member| member.node() == node);
        let stored_at = i64::try_from(entry.time / 1_000_000_000).unwrap_or_default();
        let is_forgotten = |known: &MeshMember| entry.body.is_none() && known.joined <= Some(stored_at);
        let newer = {
            let mut roll = self.roll();
            if roll.members.get(&node).is_some_and(is_forgotten) {
                roll.forget(&node);
            }
            match member {
                // Earlier releases didn't record the time.
                Some(member) => {
                    roll.offer(&MeshMember { joined: member.joined.or(Some(stored_at)), ..member })
                }
                None => roll.members.get(&node).cloned(),
            }
        };
        lock(&self.unsent).insert(node.clone());
        let Some(newer) = newer else { return Ok(Some(node)) };
        if !is_snapshot {
            restore_member(state, self.settings.pin, &newer).await?;
        }
        Ok(None)
    }

    async fn restore_access(&self) -> Result<(), MeshError> {
        restore_access(&self.connections.state, |stored| {
            let mut roll = self.roll();
            if let Some(stored) = stored {
                roll.offer_access(stored);
            }
            roll.access.clone()
        })
        .await
    }

    /// Gives the broker the revoked keys and all members except the `same`.
    async fn write_back(&self, same: &BTreeSet<String>) -> Result<(), MeshError> {
        let state = &self.connections.state;
        self.restore_access().await?;
        if let Some(system) = self.system.as_ref().filter(|_| !self.roll().access.is_empty()) {
            self.send_if_older(system).await?;
        }
        let lost: Vec<_> =
            self.roll().members.values().filter(|member| !same.contains(member.node())).cloned().collect();
        let restoring = stream::iter(&lost).map(|member| restore_member(state, self.settings.pin, member));
        let restored: Vec<bool> = restoring.buffer_unordered(AT_ONCE).try_collect().await?;
        let members = restored.into_iter().filter(|is| *is).count();
        if members > 0 {
            tracing::warn!(members, "the broker had lost members, which were written back");
        }
        let marked = removed_machines(state).await?;
        let is_wrong = |member: &&MeshMember| member.removed.is_some() != marked.contains(member.node());
        let wrong: Vec<_> =
            self.roll().members.values().filter(is_wrong).map(|member| member.node().to_owned()).collect();
        for node in wrong {
            // An operator may be changing it at this moment.
            let member = get(state, MEMBERS, &member_key(&node))
                .await?
                .0
                .and_then(|stored| decode::<MeshMember>(&stored).ok());
            mark_removed(state, &node, member.is_some_and(|member| member.removed.is_some())).await?;
        }
        Ok(())
    }

    /// Takes the members that a newly started vault has kept, and sends it those that it lacks. A mesh needn't have a vault.
    async fn sync_vault(&self, sync: &mut VaultSync) -> Result<(), MeshError> {
        if !*self.has_members.borrow() {
            return Ok(());
        }
        let Some(status) = self.connections.vault_status().await else {
            self.has_asked_vault.send_replace(true);
            return Ok(());
        };
        if status.key.text != sync.key {
            self.take_from_vault().await?;
            *sync = VaultSync { key: status.key.text, ..VaultSync::default() };
            let all: Vec<_> = self.roll().members.keys().cloned().collect();
            lock(&self.unsent).extend(all);
        }
        self.has_asked_vault.send_replace(true);
        let access = self.roll().access.first().map(|(access, signed)| (access.list.updated, signed.clone()));
        if let Some((updated, signed)) = access.filter(|(updated, _)| sync.access != Some(*updated)) {
            self.connections.ask_vault(ServiceRequest::Keep(signed)).await?;
            sync.access = Some(updated);
        }
        let names = std::mem::take(&mut *lock(&self.unsent));
        let sent = stream::iter(&names)
            .map(|node| self.send_member(node))
            .buffer_unordered(AT_ONCE / 4)
            .try_fold(false, async |any, is_accepted| Ok(any || is_accepted))
            .await;
        sync.has_accepted |= matches!(sent, Ok(true));
        if sent.is_err() {
            lock(&self.unsent).extend(names);
        } else if sync.has_accepted && sync.confirmed.is_none_or(|at| at.elapsed() > CONFIRM_EVERY) {
            self.connections.ask_vault(ServiceRequest::MembersSent).await?;
            sync.confirmed = Some(Instant::now());
        }
        sent.map(drop)
    }

    async fn take_from_vault(&self) -> Result<(), MeshError> {
        let mut after = String::new();
        while let ServiceReply::Kept(members, access) =
            self.connections.ask_vault(ServiceRequest::ListKept(after.clone())).await?
        {
            for signed in &access {
                self.roll().offer_access(signed);
            }
            let is_news = |member: &&MeshMember| {
                let roll = self.roll();
                roll.members.get(member.node()).is_none_or(|known| roll.outranks(member, known))
                    && roll.is_proven(member, &self.settings.trust)
            };
            for member in members.iter().filter(is_news) {
                restore_member(&self.connections.state, self.settings.pin, member).await?;
                self.roll().offer(member);
            }
            match members.last().filter(|last| last.node() > after.as_str()) {
                Some(last) => last.node().clone_into(&mut after),
                None => break,
            }
        }
        self.restore_access().await
    }

    /// Returns true if the vault has accepted it.
    async fn send_member(&self, node: &str) -> Result<bool, MeshError> {
        let Some(member) = self.roll().members.get(node).cloned() else { return Ok(false) };
        let MachineKeys { client, .. } = member.request.keys;
        if let ServiceReply::Refused(reason) =
            self.connections.ask_vault(ServiceRequest::Member(Box::new(member))).await?
        {
            tracing::warn!(
                reason,
                "the vault refuses a machine: check the vault's --issuer and --ca, or run `quartermaster-mesh accept {node} --key {client}`"
            );
            return Ok(false);
        }
        Ok(true)
    }

    /// Sends the newest JWTs to a broker that has older ones, as soon as it is part of the cluster.
    async fn keep_accounts(&self) -> Result<(), String> {
        let Some(system) = &self.system else {
            tracing::warn!(
                "service.json is from an earlier release: run `quartermaster-mesh init`, and restart `serve` with the new file"
            );
            return std::future::pending().await;
        };
        let (mut checked, mut recheck, mut complaint) = (None, None, Complaint::default());
        loop {
            sleep(TICK / 2).await;
            let Some((access, has_revoked)) = self
                .roll()
                .newest_access()
                .map(|access| (access.list.updated, !access.list.revoked.is_empty()))
                .filter(|_| system.is_connected())
            else {
                continue;
            };
            let Ok(brokers) = system.ask_brokers(BROKER_IDS.to_owned()).await else { continue };
            let now = (access, brokers.into_iter().collect::<BTreeSet<_>>());
            let known = checked.as_ref().filter(|(known, _): &&(_, Instant)| *known == now);
            if known.is_none() && has_revoked {
                recheck = Some(Instant::now() + RECHECK_AFTER);
            }
            let what = "send the revoked keys to the brokers";
            if known.is_none_or(|(_, at)| at.elapsed() > ACCOUNTS_EVERY) {
                if complaint.note(what, self.send_if_older(system).await) {
                    checked = Some((now, Instant::now()));
                }
            } else if recheck.is_some_and(|at| at < Instant::now())
                && *self.is_leader.borrow()
                && complaint.note(what, self.recheck_connections().await)
            {
                // The survey can't replace this check: a revoked machine may not answer, or its name may have a new owner.
                recheck = None;
            }
        }
    }

    /// Makes the brokers close the connections of revoked keys. They can miss one that is made while they get the revocation.
    pub(super) async fn recheck_connections(&self) -> Result<(), MeshError> {
        let Some(system) = &self.system else { return Ok(()) };
        let jwts = account_jwts(system, &self.settings.account).await?;
        // Read after the lookup, so that an older list doesn't overwrite a revocation that was made meanwhile.
        let Some(access) = self.roll().newest_access().cloned() else { return Ok(()) };
        if jwts.iter().any(|jwt| {
            unverified_claims::<Value>(jwt).get("iat").and_then(Value::as_i64) > Some(access.list.updated)
        }) {
            return Ok(());
        }
        tracing::info!("the brokers check their connections against the revoked keys");
        let mut earlier = access.clone();
        earlier.accounts = earlier.earlier.take().map(|jwt| ("mesh".to_owned(), jwt)).into_iter().collect();
        send_accounts(system, &earlier).await?;
        send_accounts(system, &access).await
    }

    async fn send_if_older(&self, system: &Bus) -> Result<(), MeshError> {
        let jwts = account_jwts(system, &self.settings.account).await?;
        let issued: BTreeSet<_> = jwts
            .iter()
            .map(|jwt| unverified_claims::<Value>(jwt).get("iat").and_then(Value::as_i64))
            .collect();
        // If a broker has a newer one, so will the roll in a moment.
        let is_newest =
            |updated| issued.first() < Some(&Some(updated)) && issued.last() <= Some(&Some(updated));
        let Some(access) =
            self.roll().newest_access().filter(|access| is_newest(access.list.updated)).cloned()
        else {
            return Ok(());
        };
        tracing::info!("a broker lacks revoked keys, which are sent again");
        send_accounts(system, &access).await
    }
}
