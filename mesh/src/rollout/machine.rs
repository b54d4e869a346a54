//! What happens to one machine in a rollout.

use std::time::Duration;

use async_nats::Request;
use quartermaster_kit::text::escape_bounded;
use tokio::time::{Instant, sleep};

use super::health::{APPLY_LIMIT, HealthObserver, SILENCE_LIMIT};
use super::worker::{POLL, RolloutPhase};
use crate::bus::Bus;
use crate::error::MeshError;
use crate::state::{
    Carried, MachineProgress, MachineState, ModuleRevisions, ModuleRolloutState, PLAN, Progress, Scope, Side,
    read_module, read_plan, write_differences,
};
use crate::wire::message::{decode, encode};
use crate::wire::plan::Digest;
use crate::wire::rollout::{
    ExpectedInput, HealthRequest, ModuleHealth, ProgramHealth, ServiceReply, ServiceRequest, StagingAction,
};
use crate::wire::{esc, key};

/// Timeout for a client's reply, which includes the check command.
const REPLY_LIMIT: Duration = Duration::from_secs(15);
/// Largest reply of a client, in bytes.
const MAX_REPLY: usize = 16 * 1024;

/// Each step returns the machine's next state, which the worker records.
impl RolloutPhase {
    /// Finds out how a machine is doing before its change.
    pub(super) async fn prepare(
        &self,
        node: &str,
        mut machine: MachineProgress,
    ) -> Result<MachineProgress, MeshError> {
        // Then it is not how the machine was doing before the rollouts.
        let is_unsettled = machine.carried == Some(Carried::Unsettled);
        let Some(health) =
            self.settled_health(node, &[], if is_unsettled { Duration::ZERO } else { SILENCE_LIMIT }).await?
        else {
            return Ok(MachineProgress { state: MachineState::Offline, ..machine });
        };
        if !is_unsettled {
            machine.was_incomplete = matches!(health, ModuleHealth::Incomplete(_));
            let active = |(unit, id): (String, Option<String>)| id.map(|_| unit);
            machine.active_units = match health {
                ModuleHealth::Applied(ProgramHealth { units, .. }) => {
                    Some(units.into_iter().filter_map(active).collect())
                }
                _ => None,
            };
        }
        Ok(MachineProgress { state: MachineState::Changing, carried: None, ..machine })
    }

    /// Gives a machine the target and watches it for `min_healthy_time`.
    pub(super) async fn change(
        &self,
        node: &str,
        machine: MachineProgress,
    ) -> Result<MachineProgress, MeshError> {
        let expected = self.switch(node, Side::Target).await?;
        let (began, mut observer) = (Instant::now(), HealthObserver::default());
        let connection = self.connections.mesh.connection_number();
        loop {
            let health = self.ask(node, &expected, false).await?;
            // Neither a new connection nor a change with `--now` is the machine's fault. The time starts again.
            if connection != self.connections.mesh.connection_number()
                || !expected.starts_with(&self.expected_entries(node, Side::Target))
            {
                return Err(MeshError::Changed(format!("the rollout on {node}")));
            }
            match observer.update(&machine, health, began.elapsed(), self.rollout.policy.min_healthy_time.0) {
                Ok(Some(state)) => return Ok(MachineProgress { state, ..MachineProgress::default() }),
                Ok(None) => sleep((began.elapsed() / 2).clamp(POLL / 5, 4 * POLL)).await,
                Err(reason) => {
                    return Ok(MachineProgress {
                        state: MachineState::Failed,
                        reason: Some(escape_bounded(&reason, 300)),
                        ..machine
                    });
                }
            }
        }
    }

    /// Gives a machine its old state, and waits until its programs were restarted.
    pub(super) async fn restore(
        &self,
        node: &str,
        machine: MachineProgress,
    ) -> Result<MachineProgress, MeshError> {
        let expected = self.switch(node, Side::Undo).await?;
        self.settled_health(node, &expected, APPLY_LIMIT).await?;
        Ok(MachineProgress {
            state: MachineState::Restored,
            reason: machine.reason,
            ..MachineProgress::default()
        })
    }

    /// Gives a machine the plan, the values and the secrets of a revision. Its client uses them together once it has all.
    async fn switch(&self, node: &str, side: Side) -> Result<Vec<ExpectedInput>, MeshError> {
        let (mesh, node) = (&self.connections.mesh, node.to_owned());
        self.ask(&node, &[], true).await?;
        let revisions = self.store.latest().modules.get(&self.module).cloned().unwrap_or_default();
        let scope = Scope::machines(&revisions, [&node]);
        let found = read_module(mesh, &self.module, &scope).await?;
        // After the entries were read, so that a worker that was suspended can't overwrite a rollback.
        let snapshot = self.current().await?.ok_or_else(|| MeshError::Changed("the rollout".to_owned()))?;
        let plan = revisions.target.plan_of(&node).and_then(|id| read_plan(revisions.text(id)));
        let mut expected = self.expected_entries(&node, side);
        let secrets = self.rollout.secrets.iter().map(|secret| (secret, side == Side::Target));
        let secrets = self.rollout.discarded.iter().map(|secret| (secret, false)).chain(secrets);
        for (secret, is_given) in
            secrets.filter(|(secret, _)| plan.as_ref().is_some_and(|plan| secret.is_in(plan)))
        {
            let action = if is_given {
                StagingAction::Apply(node.clone())
            } else {
                StagingAction::Revert(node.clone())
            };
            match self.connections.ask_vault(ServiceRequest::Staged(secret.clone(), action)).await? {
                ServiceReply::Version(version) => {
                    expected.push(ExpectedInput::Secret { name: secret.name.clone(), version });
                }
                // It was replaced in the vault, and this rollout is about to be.
                _ if is_given => return Err(MeshError::Changed(secret.name.clone())),
                _ => {}
            }
        }
        write_differences(mesh, (&snapshot, self.store.pin), &self.module, &scope, &found, |_| {
            Some(Some(side))
        })
        .await?;
        Ok(expected)
    }

    /// Machines that get the target without waiting for a turn need its secrets too.
    pub(super) async fn give_secrets_to_others(
        &self,
        revisions: &ModuleRevisions,
        progress: &Progress,
    ) -> Result<(), MeshError> {
        if self.rollout.secrets.is_empty() || self.rollout.state.phase() != ModuleRolloutState::Running {
            return Ok(());
        }
        let (plans, before) = (revisions.plans(), revisions.revision(Side::Before));
        let changed = revisions
            .target
            .machines
            .iter()
            .filter(|(node, inputs)| before.machines.get(*node) != Some(inputs));
        for (node, inputs) in changed.filter(|(node, _)| !progress.machines.contains_key(*node)) {
            let plan = inputs.get(PLAN).and_then(|id| plans.get(id));
            for secret in
                self.rollout.secrets.iter().filter(|secret| plan.is_some_and(|plan| secret.is_in(plan)))
            {
                self.connections
                    .ask_vault(ServiceRequest::Staged(secret.clone(), StagingAction::Apply(node.clone())))
                    .await?;
            }
        }
        Ok(())
    }

    fn expected_entries(&self, node: &str, side: Side) -> Vec<ExpectedInput> {
        let revisions = self.store.latest().modules.get(&self.module).cloned().unwrap_or_default();
        let expected = |name: &str| ExpectedInput::Entry {
            config: (name != PLAN).then(|| name.to_owned()),
            sha256: revisions.entry(side, node, name).map(|value| Digest::of(value.as_bytes()).hex()),
        };
        revisions.settings_of(node).into_iter().map(expected).collect()
    }

    /// Asks a machine until it has processed all its inputs, at most for this long.
    async fn settled_health(
        &self,
        node: &str,
        expected: &[ExpectedInput],
        limit: Duration,
    ) -> Result<Option<ModuleHealth>, MeshError> {
        let began = Instant::now();
        loop {
            match self.ask(node, expected, false).await? {
                Some(ModuleHealth::Pending(_)) if began.elapsed() < limit => {
                    sleep((began.elapsed() / 2).clamp(POLL / 5, POLL)).await;
                }
                health => return Ok(health),
            }
        }
    }

    async fn ask(
        &self,
        node: &str,
        expected: &[ExpectedInput],
        hold: bool,
    ) -> Result<Option<ModuleHealth>, MeshError> {
        let asked =
            HealthRequest { module: self.module.clone(), expected: expected.to_vec(), hold, survey: false };
        ask_health(&self.connections.mesh, node, &asked).await
    }
}

/// Returns `None` if the machine doesn't answer.
pub(crate) async fn ask_health(
    bus: &Bus,
    node: &str,
    asked: &HealthRequest,
) -> Result<Option<ModuleHealth>, MeshError> {
    let node = esc(node);
    let inbox = format!("{}.{node}.{:x}", key::HEALTH_INBOX, rand::random::<u128>());
    let request = Request::new().inbox(inbox).timeout(Some(REPLY_LIMIT)).payload(encode(asked).into());
    let mut connects = bus.connects();
    connects.mark_unchanged();
    let lost = || Err(MeshError::NoAnswer(key::HEALTH.to_owned()));
    let reply = tokio::select! {
        reply = bus.client().send_request(format!("{}.{node}", key::HEALTH), request) => reply,
        _ = connects.changed() => return lost(),
    };
    match reply {
        Err(_) if !bus.is_connected() => lost(),
        Ok(reply) if reply.payload.len() <= MAX_REPLY => Ok(decode(&reply.payload).ok()),
        _ => Ok(None),
    }
}
