//! Finds the active rollouts, and connects their workers to the broker and the vault.
//!
//! A rollout goes through phases: running, which includes its pauses, and then finishing or rolling back.
//! Each phase gets a worker of its own, for which [`RolloutPhase`] does all reading and writing.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use quartermaster_common::clock::now;
use quartermaster_common::text::causes;
use quartermaster_mesh_proto::esc;
use quartermaster_mesh_proto::health::ChangeHealth;
use quartermaster_mesh_proto::key::{self, APPLIED};
use quartermaster_mesh_proto::rollout::{ExpectedInput, ServiceRequest, StagedSecret, StagingAction};
use tokio::time::sleep;

use super::port::PhasePort;
use super::schedule::{Ending, OnlineMachines};
use super::worker::run_phase;
use super::{POLL, start_staged_secrets};
use crate::broker::auth::Connections;
use crate::broker::entries::read_entries;
use crate::control::members::MemberCache;
use crate::control::state::ModuleRolloutState::{Done, Finishing, RolledBack};
use crate::control::state::{
    EntryScope, ModuleRevisions, ModuleRollout, ModuleRollouts, ModuleVersion, Progress, ProgressUpdate,
    RevisionRole, Snapshot, StateStore, StoredProgress, activate_batches, deliver, now_ms, removed_machines,
};
use crate::control::status_poll::online;
use crate::error::MeshError;

/// Another `serve` may still have to write back the progress of rollouts.
const WAIT_AFTER_WRITE_BACK_MS: u64 = 4_000;

/// Runs all rollouts until it is dropped.
pub(crate) async fn run_rollouts(
    connections: &Connections,
    store: &Arc<StateStore>,
    member_cache: &Arc<Mutex<MemberCache>>,
) {
    tokio::join!(run_phases(connections, store, member_cache), follow_staged_secrets(connections, store));
}

/// Keeps one worker running for each module that has an active rollout.
async fn run_phases(
    connections: &Connections,
    store: &Arc<StateStore>,
    member_cache: &Arc<Mutex<MemberCache>>,
) {
    let mut workers = FuturesUnordered::new();
    let mut busy_modules = BTreeSet::<String>::new();

    loop {
        let snapshot = store.latest();
        for module in snapshot.modules.keys() {
            let rollouts = snapshot.rollouts(module);
            let Some(active) = rollouts.active() else { continue };
            if busy_modules.contains(module) {
                continue;
            }

            let phase = RolloutPhase {
                connections: connections.clone(),
                store: Arc::clone(store),
                member_cache: Arc::clone(member_cache),
                module: module.clone(),
                rollout: active.clone(),
            };
            workers.push(Rc::new(phase).run());
            busy_modules.insert(module.clone());
        }

        tokio::select! {
            Some(module) = workers.next() => {
                busy_modules.remove(&module);
            }
            () = sleep(POLL / 2) => {}
        }
    }
}

/// Starts rollouts for new secrets. This also reads the state from the broker, on which [`run_phases`]
/// relies.
async fn follow_staged_secrets(connections: &Connections, store: &StateStore) {
    loop {
        // A mesh needn't have a vault, so a failure is no reason for a warning.
        if let Err(error) = start_staged_secrets(connections, store).await {
            tracing::debug!(error = causes(&error), "could not start the rollouts of secrets");
        }
        sleep(2 * POLL).await;
    }
}

/// A rollout while it is running, finishing or rolling back.
pub(super) struct RolloutPhase {
    pub(super) connections: Connections,
    pub(super) store: Arc<StateStore>,
    /// The machines that have joined the mesh.
    member_cache: Arc<Mutex<MemberCache>>,
    pub(super) module: String,
    /// As it was when the phase began.
    pub(super) rollout: ModuleRollout,
}

impl RolloutPhase {
    /// Returns the module when the phase is over.
    async fn run(self: Rc<Self>) -> String {
        let ModuleRollout { id, what, state, .. } = &self.rollout;
        tracing::info!(module = self.module, id, what, "a rollout is {}", state.phase().name());

        run_phase(&self).await;
        self.module.clone()
    }

    fn is_current(&self, rollouts: &ModuleRollouts) -> bool {
        let Some(active) = rollouts.active() else { return false };
        active.id == self.rollout.id && active.state.phase() == self.rollout.state.phase()
    }

    /// Reads the state. Returns `None` if this phase is over.
    pub(super) async fn load_if_current(&self) -> Result<Option<Arc<Snapshot>>, MeshError> {
        let snapshot = self.store.load().await?;
        if !self.is_current(&snapshot.rollouts(&self.module)) {
            return Ok(None);
        }

        snapshot.check_readable(&self.module)?;
        Ok(Some(snapshot))
    }

    /// Makes the result hold for all machines, including those that had no turn.
    async fn complete(&self) -> Result<(), MeshError> {
        // Secrets that were set together with the revision, its batch, must be staged in the vault before
        // they can be committed or discarded.
        if self.store.latest().rolls_out_batch(&self.module) {
            activate_batches(&self.connections, &self.store).await?;
        }

        let action =
            if self.rollout.state == Finishing { StagingAction::Commit } else { StagingAction::Discard };
        self.tell_vault(&self.rollout.secrets, action).await?;
        // These are left from a rollback that this rollout has cut short.
        self.tell_vault(&self.rollout.discarded, StagingAction::Discard).await?;

        deliver(&self.connections, &self.store, &self.module, &EntryScope::default()).await?;
        Ok(())
    }

    async fn tell_vault(&self, secrets: &[StagedSecret], action: StagingAction) -> Result<(), MeshError> {
        for secret in secrets {
            self.connections.ask_vault(ServiceRequest::Staged(secret.clone(), action.clone())).await?;
        }
        Ok(())
    }

    async fn machines_with_report(&self) -> Result<BTreeSet<String>, MeshError> {
        let rows = read_entries(&self.connections.mesh, APPLIED, &format!("*.{}", esc(&self.module))).await?;
        Ok(rows.iter().filter_map(|row| key::parts(&row.key).map(|[node, _]| node)).collect())
    }
}

impl PhasePort for RolloutPhase {
    type Stored = StoredProgress;

    fn module(&self) -> &str {
        &self.module
    }

    async fn load_progress(&self) -> Result<Option<(Progress, StoredProgress)>, MeshError> {
        let Some(snapshot) = self.load_if_current().await? else { return Ok(None) };

        let since_write_back_ms = now_ms().abs_diff(snapshot.written_back_at_ms());
        if since_write_back_ms < WAIT_AFTER_WRITE_BACK_MS {
            return Err(MeshError::Changed("the state".to_owned()));
        }

        self.store.progress(&self.module).await.map(Some)
    }

    async fn save_progress(
        &self,
        stored: &StoredProgress,
        update: &ProgressUpdate,
    ) -> Result<StoredProgress, MeshError> {
        self.store.save_progress(&self.module, stored, update).await
    }

    /// Machines that need no turn get the target at once, and so need its staged secrets now.
    async fn refresh(
        &self,
        progress: &mut Progress,
        known: &mut Option<ModuleVersion>,
    ) -> Result<Option<ModuleRollout>, MeshError> {
        let Some(snapshot) = self.load_if_current().await? else { return Ok(None) };
        let Some(rollout) = snapshot.rollouts(&self.module).last else { return Ok(None) };
        let Some(revisions) = snapshot.modules.get(&self.module) else { return Ok(None) };

        let version = Some(snapshot.version_of(&self.module));
        if *known != version {
            progress.sync_with(&rollout, revisions);
            self.give_secrets_to_unstaged_machines(revisions, progress).await?;
            *known = version;
        }
        Ok(Some(rollout))
    }

    /// `known` comes from the previous call, so that the stored reports are read only once.
    async fn find_online(&self, known: Option<BTreeSet<String>>) -> Result<OnlineMachines, MeshError> {
        let module = self.store.latest().modules.get(&self.module).cloned().unwrap_or_default();
        let assigned = module.target.machines.keys().filter(|node| module.target.plan_of(node).is_some());
        let asked: BTreeSet<_> = assigned.cloned().collect();

        // A machine is known if it has ever reported, answered or joined. A rollout only waits for those, and
        // not for ephemeral ones, which come and go.
        let mut known = match known {
            Some(known) => known,
            None => self.machines_with_report().await?,
        };
        let online = online(&self.connections.mesh, &asked).await?;
        let removed = removed_machines(&self.connections.state).await?;

        known.extend(online.iter().cloned());

        let mut ephemeral = BTreeSet::new();
        let member_cache = self.member_cache.lock();
        for member in asked.iter().filter_map(|node| member_cache.members.get(node)) {
            known.insert(member.node().to_owned());
            if member.is_ephemeral() {
                ephemeral.insert(member.node().to_owned());
            }
        }

        Ok(OnlineMachines { asked, online, removed, ephemeral, known })
    }

    async fn give(&self, node: &str, role: RevisionRole) -> Result<Vec<ExpectedInput>, MeshError> {
        self.switch_revision(node, role).await
    }

    fn is_target(&self, node: &str, expected: &[ExpectedInput]) -> bool {
        // The secrets follow the entries in `expected`, and are not compared.
        expected.starts_with(&self.expected_entries(node, RevisionRole::Target))
    }

    async fn health(
        &self,
        node: &str,
        expected: &[ExpectedInput],
    ) -> Result<Option<ChangeHealth>, MeshError> {
        self.ask(node, expected, false).await
    }

    async fn removal(&self, node: &str) -> Result<Option<ChangeHealth>, MeshError> {
        self.ask_removal(node).await
    }

    fn had_linked_module(&self, node: &str) -> bool {
        let snapshot = self.store.latest();
        let linked = snapshot.linked_rollouts(&self.module);
        let mut modules = linked.keys().filter_map(|name| snapshot.modules.get(*name));
        modules.any(|module| module.revision(RevisionRole::Before).plan_of(node).is_some())
    }

    fn unix_time(&self) -> i64 {
        now().seconds()
    }

    fn connection_number(&self) -> u64 {
        self.connections.mesh.connection_number()
    }

    async fn end(&self, ending: &Ending) -> Result<(), MeshError> {
        match ending {
            Ending::Complete => self.complete().await?,
            Ending::Failed { node, reason } => {
                tracing::warn!(module = self.module, machine = node, reason, "a machine failed in a rollout");
            }
            Ending::Passed | Ending::NoneHealthy | Ending::Untried => {}
        }

        let change = |rollouts: &mut ModuleRollouts, module: &ModuleRevisions| {
            if self.is_current(rollouts) {
                ending.apply(rollouts, module);
            }
            Ok(())
        };
        self.store.update_rollouts(&self.module, change).await?;

        if *ending == Ending::Complete {
            let ModuleRollout { id, what, state, .. } = &self.rollout;
            let state = if *state == Finishing { Done } else { RolledBack };
            tracing::info!(module = self.module, id, what, "a rollout is {}", state.name());
        }
        Ok(())
    }
}
