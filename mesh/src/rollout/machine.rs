//! What happens to one machine in a rollout. Each step can be repeated by another worker.

use std::collections::BTreeMap;
use std::time::Duration;

use async_nats::Request;
use quartermaster_kit::text::escape_bounded;
use tokio::time::{Instant, sleep};

use super::worker::{POLL, RolloutPhase};
use super::{Change, MachineProgress, MachineState, ModuleRollout, ModuleRolloutState};
use crate::bus::Bus;
use crate::bus::entries::{EntryWrite, get, load, save};
use crate::error::MeshError;
use crate::wire::esc;
use crate::wire::key::{self, ConfigKey, ROLLOUTS};
use crate::wire::message::{decode, encode};
use crate::wire::plan::Digest;
use crate::wire::rollout::{
    ExpectedInput, HealthRequest, ModuleHealth, ProgramHealth, ServiceReply, ServiceRequest, StagingAction,
};

/// Timeout for a client's reply, which includes the check command.
const REPLY_LIMIT: Duration = Duration::from_secs(15);
/// Largest reply of a client, in bytes.
const MAX_REPLY: usize = 16 * 1024;
/// A machine that answered before has failed if it is silent for this long.
const SILENCE_LIMIT: Duration = Duration::from_secs(30);
/// Time for writing the files and restarting the programs.
const APPLY_LIMIT: Duration = Duration::from_mins(3);

impl RolloutPhase<'_> {
    pub(super) async fn process(&self, node: String) -> Result<(), MeshError> {
        let (bus, key) = (&self.connections.state, self.rollout.progress_key(&node));
        let (Some(mut machine), mut revision) = load::<MachineProgress>(bus, ROLLOUTS, &key).await? else {
            return Ok(());
        };
        if self.needs(&machine) {
            machine.state = match self.phase {
                ModuleRolloutState::RollingBack => self.restore(&node).await?,
                ModuleRolloutState::Finishing => {
                    self.write_entries(&node).await.map(|_| MachineState::Unchecked)?
                }
                _ => self.change(&mut machine, &mut revision).await?,
            };
            save(bus, ROLLOUTS, &key, &machine, Some(revision)).await?;
        }
        // This is decided before the acknowledgement lets the next machine in.
        if let (ModuleRolloutState::Running, MachineState::Failed, Some(reason)) =
            (self.phase, machine.state, machine.reason)
        {
            let module = &self.rollout.module;
            tracing::warn!(module, machine = node, reason, "a machine failed in a rollout");
            let count = |rollout: &mut ModuleRollout| {
                if self.is_current(rollout)
                    && rollout.failed.insert(node.clone())
                    && rollout.failed.len() as u64 >= rollout.policy.max_failures
                {
                    (rollout.state, rollout.reason) =
                        (ModuleRolloutState::RollingBack, Some(format!("{node}: {reason}")));
                }
                Ok(())
            };
            ModuleRollout::update(bus, module, count).await?;
        }
        Ok(())
    }

    /// Gives a machine the change and watches it for `min_healthy_time`.
    async fn change(
        &self,
        machine: &mut MachineProgress,
        revision: &mut u64,
    ) -> Result<MachineState, MeshError> {
        let (node, module) = (machine.node.clone(), &self.rollout.module);
        if machine.state != MachineState::Changing {
            while self.state().await? == ModuleRolloutState::Paused {
                sleep(4 * POLL).await;
            }
            match self.settled_health(&node, &[], SILENCE_LIMIT).await? {
                None => {
                    let (_, reported) =
                        get(&self.connections.mesh, key::APPLIED, &key::module_key(&node, module)?).await?;
                    return Ok(if reported > 0 { MachineState::Offline } else { MachineState::NeverSeen });
                }
                Some(ModuleHealth::Applied(ProgramHealth { units, .. })) => {
                    machine.active_units =
                        Some(units.into_iter().filter_map(|(unit, id)| id.map(|_| unit)).collect());
                }
                Some(ModuleHealth::Incomplete(_)) => machine.was_incomplete = true,
                Some(ModuleHealth::Pending(_) | ModuleHealth::Failed(_)) => {}
            }
            machine.state = MachineState::Changing;
            let key = self.rollout.progress_key(&node);
            *revision = save(&self.connections.state, ROLLOUTS, &key, machine, Some(*revision)).await?;
        }
        let mut expected = self.write_entries(&node).await?;
        expected.extend(self.ask_vault(StagingAction::Apply(node.clone())).await?);

        let min_healthy = self.rollout.policy.min_healthy_time.0;
        let (began, mut observer) = (Instant::now(), HealthObserver::default());
        let connects = || *self.connections.mesh.connects().borrow();
        let connection = connects();
        loop {
            let health = self.health(&node, &expected).await?;
            if connection != connects() {
                // Not the machine's fault. The time starts again.
                return Err(MeshError::NoAnswer(key::HEALTH.to_owned()));
            }
            match observer.update(machine, health, began.elapsed(), min_healthy) {
                Ok(Some(state)) => return Ok(state),
                Ok(None) => sleep((began.elapsed() / 2).clamp(POLL / 5, 4 * POLL)).await,
                Err(reason) => {
                    machine.reason = Some(escape_bounded(&reason, 300));
                    return Ok(MachineState::Failed);
                }
            }
        }
    }

    /// Gives a machine its old state, and waits until its programs were restarted.
    async fn restore(&self, node: &str) -> Result<MachineState, MeshError> {
        let mut expected = self.write_entries(node).await?;
        expected.extend(self.ask_vault(StagingAction::Revert(node.to_owned())).await?);
        self.settled_health(node, &expected, APPLY_LIMIT).await.map(|_| MachineState::Restored)
    }

    /// The current state. It is an error if this phase is over.
    async fn state(&self) -> Result<ModuleRolloutState, MeshError> {
        let rollout = self.current().await?.ok_or_else(|| MeshError::Changed("the rollout".to_owned()))?;
        Ok(rollout.state)
    }

    /// Writes a machine's new entries or, in a rollback, its old ones.
    async fn write_entries(&self, node: &str) -> Result<Vec<ExpectedInput>, MeshError> {
        let (changes, _) =
            load::<Vec<Change>>(&self.connections.state, ROLLOUTS, &self.rollout.changes_key(node)).await?;
        let mut expected = Vec::new();
        for Change { apply, undo } in changes.unwrap_or_default() {
            let entry = if self.phase == ModuleRolloutState::RollingBack { undo } else { apply };
            self.write(&self.connections.mesh, &entry).await?;
            expected.push(ExpectedInput::Entry {
                config: ConfigKey::read(&entry.key).map(|key| key.name),
                sha256: entry.value.map(|value| Digest::of(value.as_bytes()).hex()),
            });
        }
        Ok(expected)
    }

    /// Writes an entry. The phase is checked after its revision is read, so a worker that was suspended can't overwrite a rollback.
    pub(super) async fn write(&self, bus: &Bus, entry: &EntryWrite) -> Result<(), MeshError> {
        let (_, revision) = get(bus, &entry.bucket, &entry.key).await?;
        self.state().await?;
        entry.write(bus, Some(revision)).await.map(drop)
    }

    /// Does nothing unless a secret is rolled out.
    pub(super) async fn ask_vault(&self, action: StagingAction) -> Result<Option<ExpectedInput>, MeshError> {
        let Some(secret) = &self.rollout.secret else { return Ok(None) };
        self.state().await?;
        match self.connections.ask_vault(ServiceRequest::Staged(secret.clone(), action)).await? {
            ServiceReply::Version(version) => {
                Ok(Some(ExpectedInput::Secret { name: secret.name.clone(), version }))
            }
            ServiceReply::Refused(reason) if self.phase == ModuleRolloutState::Running => {
                self.end(ModuleRolloutState::RollingBack, Some(reason)).await.map(|()| None)
            }
            _ => Ok(None),
        }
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
            match self.health(node, expected).await? {
                Some(ModuleHealth::Pending(_)) if began.elapsed() < limit => sleep(POLL).await,
                health => return Ok(health),
            }
        }
    }

    /// Returns `None` if the machine doesn't answer.
    async fn health(
        &self,
        node: &str,
        expected: &[ExpectedInput],
    ) -> Result<Option<ModuleHealth>, MeshError> {
        let (bus, node) = (&self.connections.mesh, esc(node));
        let asked = HealthRequest { module: self.rollout.module.clone(), expected: expected.to_vec() };
        let inbox = format!("{}.{node}.{:x}", key::HEALTH_INBOX, rand::random::<u128>());
        let request = Request::new().inbox(inbox).timeout(Some(REPLY_LIMIT)).payload(encode(&asked).into());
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
}

/// Judges a machine by its replies. Times count from the change.
#[derive(Default)]
struct HealthObserver {
    last_reply: Duration,
    /// When the files were first seen applied.
    applied: Option<Duration>,
    /// The first ID of each unit since then.
    units: BTreeMap<String, String>,
    has_passed_check: bool,
}

impl HealthObserver {
    /// Returns the machine's state once it is decided, or why it has failed.
    fn update(
        &mut self,
        before: &MachineProgress,
        health: Option<ModuleHealth>,
        now: Duration,
        min_healthy: Duration,
    ) -> Result<Option<MachineState>, String> {
        if health.is_some() {
            self.last_reply = now;
        }
        let programs = match health {
            None if now >= self.last_reply + SILENCE_LIMIT => return Err("it no longer responds".to_owned()),
            Some(ModuleHealth::Pending(reason)) if now >= APPLY_LIMIT + min_healthy => return Err(reason),
            None | Some(ModuleHealth::Pending(_)) => return Ok(None),
            Some(ModuleHealth::Incomplete(_)) if before.was_incomplete => {
                return Ok(Some(MachineState::Unchecked));
            }
            Some(ModuleHealth::Incomplete(reason) | ModuleHealth::Failed(reason)) => return Err(reason),
            Some(ModuleHealth::Applied(programs)) => programs,
        };
        let mut result = MachineState::Healthy;
        for (unit, id) in programs.units {
            let was_active = before.active_units.as_ref().map(|units| units.contains(&unit));
            match (self.units.get(&unit), id) {
                (first, None) if first.is_some() || was_active == Some(true) => {
                    return Err(format!("{unit} has stopped"));
                }
                (_, None) if was_active.is_none() => result = MachineState::Unchecked,
                (Some(first), Some(id)) if *first != id => return Err(format!("{unit} was restarted")),
                (_, id) => self.units.extend(id.map(|id| (unit, id))),
            }
        }
        let is_over = now >= *self.applied.get_or_insert(now) + min_healthy;
        match programs.check_error {
            // A program may need some time to start.
            Some(error) if is_over || self.has_passed_check => Err(format!("the check failed: {error}")),
            error => {
                self.has_passed_check = error.is_none();
                Ok(is_over.then_some(result))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges one reply every ten seconds: a digit is the ID of the active unit, `x` a stopped unit, `!` a failed check, `p` pending,
    /// `i` incomplete, `f` failed and `-` silence. The decision must come with the last one.
    fn judge(before: &MachineProgress, replies: &str) -> String {
        let applied = |id: Option<char>, error: Option<&str>| {
            ModuleHealth::Applied(ProgramHealth {
                units: [("a".to_owned(), id.map(String::from))].into(),
                check_error: error.map(String::from),
            })
        };
        let (mut observer, mut result) = (HealthObserver::default(), Ok(None));
        for (reply, step) in replies.chars().zip(0..) {
            assert_eq!(result, Ok(None), "{replies} at {step}");
            let health = (reply != '-').then(|| match reply {
                'p' => ModuleHealth::Pending("pending".to_owned()),
                'i' => ModuleHealth::Incomplete("incomplete".to_owned()),
                'f' => ModuleHealth::Failed("failed".to_owned()),
                'x' => applied(None, None),
                '!' => applied(Some('1'), Some("no")),
                id => applied(Some(id), None),
            });
            result = observer.update(before, health, Duration::from_secs(10 * step), Duration::from_secs(20));
        }
        result.map_or_else(|reason| reason, |state| state.unwrap().name().to_owned())
    }

    #[test]
    fn a_machine_is_judged_by_its_units_its_check_and_its_silence() {
        let running =
            MachineProgress { active_units: Some(["a".to_owned()].into()), ..MachineProgress::default() };
        for (replies, verdict) in [
            ("pp111", "healthy"),
            ("!!1", "healthy"),
            ("1--1", "healthy"),
            ("1!", "the check failed: no"),
            ("!!!", "the check failed: no"),
            ("px", "a has stopped"),
            ("112", "a was restarted"),
            ("11---", "it no longer responds"),
            ("1f", "failed"),
            ("i", "incomplete"),
            (&"p".repeat(21), "pending"),
        ] {
            assert_eq!(judge(&running, replies), verdict, "{replies}");
        }
        let new = MachineProgress { was_incomplete: true, ..MachineProgress::default() };
        for (replies, verdict) in [("i", "unchecked"), ("xxx", "unchecked"), ("x1x", "a has stopped")] {
            assert_eq!(judge(&new, replies), verdict, "{replies}");
        }
    }
}
