//! Polls all machines continuously, and records what a restore has lost. The leader also records when they
//! were seen, resends what they have missed, and forgets ephemeral machines that stay away.
//!
//! The pause between two status polls grows with the number of machines. While a removed machine answers, the
//! leader keeps making the brokers check their connections.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, stream};
use quartermaster_mesh_proto::join::MeshMember;
use quartermaster_mesh_proto::key::MEMBERS;
use quartermaster_mesh_proto::rollout::{ExpectedInput, HealthRequest, ServiceRequest};
use tokio::time::sleep;

use super::policy::Repairs;
use super::{FailureLog, Service, StatusError};
use crate::broker::entries::{EntryWrite, load};
use crate::control::members::{delete_records, member_key, purge_member_entry};
use crate::control::rollout::ask_health;
use crate::control::state::{EntryScope, Snapshot, deliver};
use crate::control::status_poll::{
    MachineReplies, MemberState, MeshStatus, Repair, RestoreLosses, last_seen, online, save_last_seen,
};
use crate::error::MeshError;
use crate::local::tasks::TaskError;
use crate::logged::OrLog as _;

/// The pause between two status polls is this, plus `PER_MACHINE` for each machine.
const PAUSE: Duration = Duration::from_secs(2);
const PER_MACHINE: Duration = Duration::from_millis(5);
const CONCURRENT_ANNOUNCEMENTS: usize = 16;
/// How often the brokers are made to check their connections while a removed machine has one.
const RECHECK_EVERY: Duration = Duration::from_secs(10);

#[derive(Default)]
struct StatusPollMemory {
    repairs: Repairs,
    /// The ephemeral machines that were forgotten in the last round. Deleting a member leaves a marker in the
    /// bucket, from which the other instances learn of it. They have seen it by now, so it can be erased.
    forgotten: BTreeSet<String>,
    /// When the brokers were last made to check their connections.
    rechecked: Option<Instant>,
}

impl Service {
    pub(super) async fn watch_machines(&self) -> Result<(), TaskError> {
        let mut memory = StatusPollMemory::default();
        let mut replies = MachineReplies::default();
        let mut losses = RestoreLosses::default();
        let mut failures = FailureLog::default();
        let mut recording_failures = FailureLog::default();
        let _ = self.are_members_synced.subscribe().wait_for(|has| *has).await;

        loop {
            let epoch = self.restore_epoch();
            let members = self.member_states();
            let replicas = self.settings.replicas;
            let status_poll =
                MeshStatus::gather(&self.connections, &self.store, &members, replicas, &mut replies)
                    .await
                    .map(Arc::new)
                    .map_err(Arc::new);
            *self.status.lock() = status_poll.clone().map_err(StatusError::Poll);

            let away = status_poll.iter().flat_map(|status| status.away.keys());
            self.away.lock().update(self.connection_number(), away, Instant::now());

            if let Ok(status) = &status_poll {
                let recorded = self.record_losses(epoch, status, &replies.losses, &mut losses).await;
                recording_failures.note("record what was lost when a backup was restored", recorded);
            }

            // Declared names are asked too, even if no machine has joined with them.
            let asked = status_poll.as_ref().map_or(members.len(), |status| status.machines.values().sum());

            let is_leader = *self.is_leader.borrow();
            let result = match status_poll {
                Ok(status) if is_leader => {
                    self.run_leader_duties(&self.store.latest(), &status, &mut memory).await.map_err(Arc::new)
                }
                Ok(_) => Ok(()),
                Err(error) => Err(error),
            };
            failures.note("poll the machines and correct configuration drift", result);

            sleep(PAUSE + PER_MACHINE * u32::try_from(asked).unwrap_or_default()).await;
        }
    }

    fn member_states(&self) -> BTreeMap<String, MemberState> {
        let member_cache = self.member_cache();
        member_cache.members.iter().map(|(node, member)| (node.clone(), MemberState::of(member))).collect()
    }

    async fn run_leader_duties(
        &self,
        snapshot: &Snapshot,
        status: &MeshStatus,
        memory: &mut StatusPollMemory,
    ) -> Result<(), MeshError> {
        if status.has_intruder && memory.rechecked.is_none_or(|at| at.elapsed() > RECHECK_EVERY) {
            memory.rechecked = Some(Instant::now());
            tracing::warn!(
                "a removed machine is still connected; sending the list of revoked keys to the brokers again"
            );
            self.recheck_connections().await?;
        }

        self.forget_away_machines(status, memory).await?;
        self.record_last_seen(status, &memory.forgotten).await?;
        self.repair(snapshot, status, memory).await
    }

    /// Erases the markers of the machines that were forgotten in the last round, and forgets those that are
    /// due.
    async fn forget_away_machines(
        &self,
        status: &MeshStatus,
        memory: &mut StatusPollMemory,
    ) -> Result<(), MeshError> {
        for node in std::mem::take(&mut memory.forgotten) {
            let has_joined_again = self.member_cache().members.contains_key(&node);
            if !has_joined_again {
                purge_member_entry(&self.connections.state, &member_key(&node)).await?;
            }
        }

        for node in status.away.keys() {
            let Some(member) = self.member_cache().members.get(node).cloned() else { continue };
            let is_forgotten = self.forget_if_away(&member, self.options.forget_after).await?;
            if is_forgotten {
                memory.forgotten.insert(node.clone());
            }
        }
        Ok(())
    }

    async fn record_last_seen(
        &self,
        status: &MeshStatus,
        forgotten: &BTreeSet<String>,
    ) -> Result<(), MeshError> {
        let state = &self.connections.state;
        let mut last_seen_at = last_seen(state).await?;

        last_seen_at.retain(|node, _| {
            let may_return = status.away.contains_key(node) && !forgotten.contains(node);
            status.views.contains_key(node) || may_return
        });
        for (node, view) in &status.views {
            if view.is_online {
                last_seen_at.insert(node.clone(), status.at);
            }
        }

        save_last_seen(state, &last_seen_at).await
    }

    /// Gives machines their entries and the vault's notifications again if they stay behind. A machine may
    /// have missed one, or refuse it as outdated because it saw a newer one before the broker was restored.
    async fn repair(
        &self,
        snapshot: &Snapshot,
        status: &MeshStatus,
        memory: &mut StatusPollMemory,
    ) -> Result<(), MeshError> {
        // By module and machine: the name of the config value in which the machine differs, if any.
        let mut entries = BTreeMap::<_, BTreeMap<_, _>>::new();
        let mut requests = Vec::new();
        for (node, module, repair) in memory.repairs.due(&status.views) {
            match repair {
                // The rollout's worker decides what its machines get.
                _ if snapshot.rollouts(module).active().is_some() => {}
                Repair::Entries { differing_value: value } => {
                    entries.entry(module).or_default().insert(node, value.clone());
                }
                Repair::Restored { secrets, .. } if secrets.is_empty() => {
                    entries.entry(module).or_default().insert(node, None);
                }
                Repair::Secrets(versions) | Repair::Restored { secrets: versions, .. } => {
                    // A machine fetches a secret again when it is asked about a version that it lacks.
                    let secret = |(name, version)| ExpectedInput::Secret { name, version };
                    let expected = versions.iter().cloned().map(secret).collect();
                    let request =
                        HealthRequest { module: module.clone(), expected, ..HealthRequest::default() };
                    requests.push((node, request));
                }
            }
        }

        for (name, values) in entries {
            let Some(module) = snapshot.modules.get(name) else { continue };
            // The entries may look right on the broker, so the write is forced.
            let mut scope =
                EntryScope { is_forced: true, ..EntryScope::machines(module, values.keys().copied()) };
            // The scope only has the declared values. If the machine has missed a deletion, the value that
            // differs is not among them, so it is added to repeat the deletion.
            for (node, names) in scope.only.iter_mut().flatten() {
                names.extend(values.get(node).cloned().flatten());
            }

            deliver(&self.connections, &self.store, name, &scope).await?;
        }

        let announce = async |(node, request): (&String, HealthRequest)| {
            ask_health(&self.connections.mesh, node, &request).await.or_log("announce a secret again");
        };
        stream::iter(requests).for_each_concurrent(CONCURRENT_ANNOUNCEMENTS, announce).await;
        Ok(())
    }

    /// Looks at the plans of all machines only once for each state.
    fn needs_vault(&self) -> bool {
        let snapshot = self.store.latest();
        let mut need = self.vault_need.lock();
        if need.state_changed_at_ms != snapshot.changed_at_ms() {
            need.is_needed = snapshot.needs_vault();
            need.state_changed_at_ms = snapshot.changed_at_ms();
        }
        need.is_needed
    }

    /// Deletes an ephemeral machine with its records and credentials, if it has been offline for this long.
    /// Returns true then.
    pub(super) async fn forget_if_away(
        &self,
        member: &MeshMember,
        limit: Duration,
    ) -> Result<bool, MeshError> {
        let node = &member.request.keys.node;
        let state = &self.connections.state;

        let is_away = self.away.lock().has_lasted(node, limit, Instant::now());
        if !member.is_ephemeral() || !is_away {
            return Ok(false);
        }

        // It may have come back since the last status poll.
        let responding = online(&self.connections.mesh, [node]).await?;
        if !responding.is_empty() {
            return Ok(false);
        }

        // The member cache may lag: the name may have joined again, or an operator may have decided about it.
        let (stored, revision) = load::<MeshMember>(state, MEMBERS, &member_key(node)).await?;
        if stored.as_ref() != Some(member) {
            return Ok(false);
        }

        // Without a vault there are no credentials, but one that is only down must get its chance.
        let forgotten = self.connections.ask_vault(ServiceRequest::Forget(node.clone())).await;
        if forgotten.is_err() && self.needs_vault() {
            return Err(MeshError::NoVault);
        }

        delete_records(&self.connections, node).await?;
        EntryWrite::new(MEMBERS, &member_key(node), None, None).write(state, Some(revision)).await?;
        self.member_cache().forget(node);
        self.away.lock().remove(node);

        tracing::info!(machine = node, "deleted the records of an ephemeral machine that has stayed offline");
        Ok(true)
    }
}
