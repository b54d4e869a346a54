//! Gives one machine the entries and secrets of a revision, and asks it how it is doing.
//!
//! A [`RevisionRole`] chooses one of the rollout's two revisions. The vault gives staged secrets only to
//! the machines for which they were applied.
//!
//! The state is read after the machine's entries, so that a suspended worker can't overwrite a rollback.

use std::time::Duration;

use async_nats::Request;
use bytes::Bytes;
use quartermaster_mesh_proto::health::ChangeHealth;
use quartermaster_mesh_proto::message::{decode, encode};
use quartermaster_mesh_proto::plan::{Digest, Plan};
use quartermaster_mesh_proto::revision::{MANIFEST, is_for_other_machine};
use quartermaster_mesh_proto::rollout::{
    ExpectedInput, HealthRequest, ModuleHealth, ProgramHealth, ServiceReply, ServiceRequest, StagedSecret,
    StagingAction,
};
use quartermaster_mesh_proto::status_poll::{Cause, StatusPollReply};
use quartermaster_mesh_proto::{esc, key};

use super::phase::RolloutPhase;
use crate::broker::BrokerConnection;
use crate::broker::entries::get;
use crate::control::state::{
    EntryScope, MachineDelivery, ModuleRevisions, ModuleRolloutState, PLAN, Progress, RevisionRole,
    activate_batches, read_module, read_plan, removed_key, write_differences,
};
use crate::error::MeshError;
use crate::logged::OrLog as _;

/// Timeout for a client's reply, which includes the check command.
const REPLY_LIMIT: Duration = Duration::from_secs(15);
const MAX_HEALTH_REPLY_BYTES: usize = 16 * 1024;
const MAX_STATUS_POLL_REPLY_BYTES: usize = 1024 * 1024;

impl RolloutPhase {
    /// Gives a machine the plan, the values and the secrets of a revision. Its client uses them together once
    /// it has all. Returns their digests and versions, for the next `ask`.
    pub(super) async fn switch_revision(
        &self,
        node: &str,
        role: RevisionRole,
    ) -> Result<Vec<ExpectedInput>, MeshError> {
        let mesh = &self.connections.mesh;
        let node = node.to_owned();

        // The client is asked to hold its files while its inputs are replaced.
        self.ask(&node, &[], true).await?;

        let revisions = self.store.latest().modules.get(&self.module).cloned().unwrap_or_default();
        let scope = EntryScope::machines(&revisions, [&node]);
        let found = read_module(mesh, &self.module, &scope).await?;

        // The state is read after the entries, so that a suspended worker can't overwrite a rollback: an
        // earlier one shows in the state, and a later one changes the entries, so that the write conflicts.
        let snapshot =
            self.load_if_current().await?.ok_or_else(|| MeshError::Changed("the rollout".to_owned()))?;

        // The worker only learns of a removal with its next check of the online machines, which then ends
        // this step.
        let (removal, _) = get(&self.connections.state, key::MEMBERS, &removed_key(&node)).await?;
        if removal.is_some() {
            return Err(MeshError::Changed(format!("the machine {node}")));
        }

        let plan = revisions.target.plan_of(&node).and_then(|id| read_plan(revisions.text(id)));
        let mut expected = self.expected_entries(&node, role);
        expected.extend(self.switch_secrets(&node, plan.as_ref(), role).await?);

        let delivery = |_: &str| MachineDelivery::Give(role);
        write_differences(mesh, &snapshot, self.store.pin, &self.module, &scope, &found, delivery).await?;

        // The machine must learn from its manifest that this is a rollback before it uses the old secrets.
        // The manifest is read back, because its list of changes depends on when it was written.
        if role == RevisionRole::Rollback && snapshot.rollouts(&self.module).rolls_back_secrets() {
            let stored = read_module(mesh, &self.module, &scope).await?;
            let row = stored.get(&(node.clone(), MANIFEST.to_owned()));
            let manifest = row.and_then(|row| row.value.as_deref());
            expected.extend(manifest.map(|manifest| ExpectedInput::Entry {
                config: Some(MANIFEST.to_owned()),
                sha256: Some(Digest::of(manifest).hex()),
            }));
        }
        Ok(expected)
    }

    /// Tells the vault which staged secrets a machine gets. Returns the versions that it should have then.
    async fn switch_secrets(
        &self,
        node: &str,
        plan: Option<&Plan>,
        role: RevisionRole,
    ) -> Result<Vec<ExpectedInput>, MeshError> {
        // Discarded secrets are from a rollback that this rollout has cut short, so no machine may keep them.
        let discarded = self.rollout.discarded.iter().map(|secret| (secret, false));
        let staged = self.rollout.secrets.iter().map(|secret| (secret, role == RevisionRole::Target));

        let mut expected = Vec::new();
        for (secret, is_given) in discarded.chain(staged) {
            if !may_get(node, plan, secret) {
                continue;
            }

            let action = if is_given {
                StagingAction::Apply(node.to_owned())
            } else {
                StagingAction::Revert(node.to_owned())
            };
            match self.connections.ask_vault(ServiceRequest::Staged(secret.clone(), action)).await? {
                ServiceReply::Version(version) => {
                    expected.push(ExpectedInput::Secret { name: secret.shared_name().to_owned(), version });
                }
                // The secret was replaced in the vault, so this rollout is about to be replaced too.
                _ if is_given => return Err(MeshError::Changed(secret.name.clone())),
                _ => {}
            }
        }
        Ok(expected)
    }

    /// Machines that get the target without waiting for a turn, because their plan has no policy, need its
    /// secrets too.
    pub(super) async fn give_secrets_to_unstaged_machines(
        &self,
        revisions: &ModuleRevisions,
        progress: &Progress,
    ) -> Result<(), MeshError> {
        if self.rollout.secrets.is_empty() || self.rollout.state.phase() != ModuleRolloutState::Running {
            return Ok(());
        }

        let plans = revisions.plans();
        let before = revisions.revision(RevisionRole::Before);
        // Every machine waits for the secrets of its revision's batch, and the vault only stages them when
        // the batch is activated.
        let has_new_batch = before.batch != revisions.target.batch;
        let changed = revisions
            .target
            .machines
            .iter()
            .filter(|(node, inputs)| has_new_batch || before.machines.get(*node) != Some(inputs));
        let unstaged: Vec<_> = changed.filter(|(node, _)| !progress.machines.contains_key(*node)).collect();

        if has_new_batch && !unstaged.is_empty() {
            activate_batches(&self.connections, &self.store).await?;
        }

        for (node, inputs) in unstaged {
            let plan = inputs.get(PLAN).and_then(|id| plans.get(id));
            for secret in self.rollout.secrets.iter().filter(|secret| may_get(node, plan, secret)) {
                let request = ServiceRequest::Staged(secret.clone(), StagingAction::Apply(node.clone()));
                self.connections.ask_vault(request).await?;
            }
        }
        Ok(())
    }

    /// The digests of the plan and the config values that a machine has in a revision.
    pub(super) fn expected_entries(&self, node: &str, role: RevisionRole) -> Vec<ExpectedInput> {
        let revisions = self.store.latest().modules.get(&self.module).cloned().unwrap_or_default();
        let expected = |name: &str| ExpectedInput::Entry {
            config: (name != PLAN).then(|| name.to_owned()),
            sha256: revisions.entry(role, node, name).map(|value| Digest::of(value.as_bytes()).hex()),
        };
        revisions.settings_of(node).into_iter().map(expected).collect()
    }

    /// Asks a machine how the module is doing with the `expected` inputs. With `hold`, its client leaves the
    /// files alone until it has all that the next request expects.
    pub(super) async fn ask(
        &self,
        node: &str,
        expected: &[ExpectedInput],
        hold: bool,
    ) -> Result<Option<ChangeHealth>, MeshError> {
        let asked = HealthRequest {
            module: self.module.clone(),
            expected: expected.to_vec(),
            hold,
            ..HealthRequest::default()
        };
        ask_health(&self.connections.mesh, node, &asked).await
    }

    /// Asks a machine for its modules, and judges the removal of this one.
    pub(super) async fn ask_removal(&self, node: &str) -> Result<Option<ChangeHealth>, MeshError> {
        let asked = HealthRequest { status_poll: true, ..HealthRequest::default() };
        let body = send_request(&self.connections.mesh, node, &asked, MAX_STATUS_POLL_REPLY_BYTES).await?;
        let reply =
            body.and_then(|body| decode::<StatusPollReply>(&body).or_log("read the reply of a machine"));

        Ok(reply.map(|mut reply| {
            let is_removing = reply.cause(&self.module) == Some(Cause::Removing);
            let health = match reply.modules.remove(&self.module).map(|answer| answer.health) {
                None if !reply.starting => ModuleHealth::Applied(ProgramHealth::default()),
                Some(failed @ ModuleHealth::Failed(_)) if is_removing => failed,
                _ => ModuleHealth::Pending("the machine still has the module".to_owned()),
            };
            health.into()
        }))
    }
}

fn may_get(node: &str, plan: Option<&Plan>, secret: &StagedSecret) -> bool {
    !is_for_other_machine(&secret.name, node) && plan.is_some_and(|plan| secret.is_in(plan))
}

/// Returns `None` if the machine doesn't answer.
pub(crate) async fn ask_health(
    connection: &BrokerConnection,
    node: &str,
    asked: &HealthRequest,
) -> Result<Option<ChangeHealth>, MeshError> {
    let asked = HealthRequest { wants_verdict: true, ..asked.clone() };
    let body = send_request(connection, node, &asked, MAX_HEALTH_REPLY_BYTES).await?;
    Ok(body.and_then(|body| ChangeHealth::read(&body).or_log("read the reply of a machine")))
}

/// Like [`ask_health`], but leaves a rollout of the module undisturbed.
pub(crate) async fn ask_outside_rollout(
    connection: &BrokerConnection,
    node: &str,
    module: &str,
) -> Result<Option<ChangeHealth>, MeshError> {
    let asked =
        HealthRequest { module: module.to_owned(), is_outside_rollout: true, ..HealthRequest::default() };
    ask_health(connection, node, &asked).await
}

async fn send_request(
    connection: &BrokerConnection,
    node: &str,
    asked: &HealthRequest,
    max_reply: usize,
) -> Result<Option<Bytes>, MeshError> {
    let node = esc(node);
    let inbox = format!("{}.{node}.{:x}", key::HEALTH_INBOX, rand::random::<u128>());
    let request = Request::new().inbox(inbox).timeout(Some(REPLY_LIMIT)).payload(encode(asked).into());

    // Silence only says something about the machine while our own connection holds.
    let mut connects = connection.connects();
    connects.mark_unchanged();
    let no_answer = || Err(MeshError::NoAnswer(key::HEALTH.to_owned()));
    let reply = tokio::select! {
        reply = connection.client().send_request(format!("{}.{node}", key::HEALTH), request) => reply,
        _ = connects.changed() => return no_answer(),
    };

    match reply.or_log("check the health of a machine") {
        None if !connection.is_connected() => no_answer(),
        Some(reply) if reply.payload.len() <= max_reply => Ok(Some(reply.payload)),
        _ => Ok(None),
    }
}
