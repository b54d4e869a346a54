//! The steps of one machine in a rollout. Each can be repeated, and returns the machine's next state.
//!
//! A machine is first prepared, which records how it is doing, and then changed to the target. In a rollback
//! it is restored.

use std::time::Duration;

use quartermaster_kit::text::escape_bounded;
use quartermaster_mesh_proto::health::{ChangeHealth, HealthCause, Verdict};
use quartermaster_mesh_proto::report::MAX_REASON;
use tokio::time::{Instant, sleep};

use super::POLL;
use super::health::{
    HealthObserver, RestoreObserver, SILENCE_LIMIT, SILENT, WatchResult, WatchTimes, prepared,
};
use super::port::PhasePort;
use crate::control::state::{Carried, MachineProgress, MachineState, RevisionRole};
use crate::error::MeshError;

type StepResult = Result<MachineProgress, MeshError>;

/// What a rollout expects of a machine that it changes.
#[derive(Debug, Clone, Copy)]
pub(super) struct StepRules {
    pub min_healthy: Duration,
    /// A machine that stops responding is unchecked instead of failed.
    pub tolerates_silence: bool,
}

pub(super) async fn next_step(
    port: &impl PhasePort,
    node: &str,
    machine: MachineProgress,
    rules: StepRules,
) -> StepResult {
    if machine.is_restoring {
        restore(port, node, machine).await
    } else if machine.state == MachineState::Changing {
        change(port, node, machine, rules).await
    } else if machine.is_newly_assigned {
        // The module has no earlier state to compare with, and its values may be set later. It must not wait
        // for them if it has taken files over from a linked module.
        let machine = MachineProgress { was_incomplete: !port.had_linked_module(node), ..machine };
        Ok(prepared(machine, port.health(node, &[]).await?))
    } else {
        prepare(port, node, machine).await
    }
}

/// Finds out how a machine is doing before its change.
async fn prepare(port: &impl PhasePort, node: &str, machine: MachineProgress) -> StepResult {
    let began = Instant::now();
    // A machine that is still applying an earlier change gets time to finish, unless that change is from a
    // rollout which this one has replaced, and it never became healthy with it.
    let may_settle = machine.carried != Some(Carried::Unsettled);

    loop {
        match port.health(node, &[]).await? {
            Some(ChangeHealth { verdict: Verdict::Pending(_), cause, .. })
                if may_settle && cause != HealthCause::Provider && began.elapsed() < SILENCE_LIMIT =>
            {
                pause(began, POLL).await;
            }
            health => return Ok(prepared(machine, health)),
        }
    }
}

/// Gives a machine the target and watches it for `min_healthy`.
async fn change(
    port: &impl PhasePort,
    node: &str,
    machine: MachineProgress,
    StepRules { min_healthy, tolerates_silence }: StepRules,
) -> StepResult {
    let expected = port.give(node, RevisionRole::Target).await?;

    let began = Instant::now();
    let connection = port.connection_number();
    let times = WatchTimes { min_healthy, check_deadline: min_healthy };
    let mut observer = HealthObserver::default();
    let result = loop {
        let health = port.health(node, &expected).await?;

        // If we have reconnected to the broker, or an operator has changed the inputs with `--now`, the
        // answer must not count against the machine. The error makes the step start again, with the full
        // time.
        if connection != port.connection_number() || !port.is_target(node, &expected) {
            return Err(MeshError::Changed(format!("the rollout on {node}")));
        }

        if let Some(next) = progress_if_job_changed(&machine, health.as_ref()) {
            return Ok(next);
        }
        match observer.update(&machine, health, began.elapsed(), times) {
            None => pause(began, 4 * POLL).await,
            Some(result) => break result,
        }
    };

    let result = match result {
        WatchResult::Failed(reason) if machine.was_failing => WatchResult::already_failing(&reason),
        WatchResult::Silent if tolerates_silence || machine.was_failing => {
            WatchResult::Unchecked(SILENT.to_owned())
        }
        result => result,
    };

    let is_skipped = matches!(result, WatchResult::Skipped(_));
    let machine = MachineProgress { job: None, ..machine };
    let bounded = |reason: &str| Some(escape_bounded(reason, MAX_REASON));
    Ok(match result {
        WatchResult::Healthy => MachineProgress { state: MachineState::Healthy, ..machine },
        WatchResult::Incomplete => MachineProgress { state: MachineState::Unchecked, ..machine },
        WatchResult::Failed(reason) => {
            MachineProgress { state: MachineState::Failed, reason: bounded(&reason), ..machine }
        }
        WatchResult::Silent => {
            MachineProgress { state: MachineState::Failed, reason: bounded(SILENT), ..machine }
        }
        WatchResult::Unchecked(reason) | WatchResult::Skipped(reason) => {
            let unchecked = bounded(&reason);
            tracing::warn!(
                module = port.module(),
                machine = node,
                reason = unchecked.as_deref(),
                "could not check the health of a machine after updating it"
            );
            MachineProgress { state: MachineState::Unchecked, unchecked, is_skipped, ..machine }
        }
    })
}

/// Gives a machine its old revision, and waits until it is seen to have it. If the observer gives up, the
/// machine still counts as restored, and `unconfirmed` says why that is in doubt.
async fn restore(port: &impl PhasePort, node: &str, machine: MachineProgress) -> StepResult {
    let expected = port.give(node, RevisionRole::Rollback).await?;

    let began = Instant::now();
    let mut observer = RestoreObserver::default();
    let unconfirmed = loop {
        let health = if machine.is_newly_assigned {
            port.removal(node).await?
        } else {
            port.health(node, &expected).await?
        };
        if let Some(next) = progress_if_job_changed(&machine, health.as_ref()) {
            return Ok(next);
        }
        match observer.update(&machine, health, began.elapsed()) {
            None => pause(began, POLL).await,
            Some(result) => break result.err().map(|reason| escape_bounded(&reason, MAX_REASON)),
        }
    };

    if let Some(reason) = &unconfirmed {
        tracing::warn!(
            module = port.module(),
            machine = node,
            reason,
            "a machine has not confirmed its rollback"
        );
    }

    Ok(MachineProgress {
        state: MachineState::Restored,
        reason: machine.reason,
        unconfirmed,
        is_newly_assigned: machine.is_newly_assigned,
        ..MachineProgress::default()
    })
}

/// The machine's progress, if it has begun or ceased to wait for a slow job of systemd. The step then ends and
/// starts again, so that operators see the job, and the time limits only count from its end.
fn progress_if_job_changed(
    machine: &MachineProgress,
    health: Option<&ChangeHealth>,
) -> Option<MachineProgress> {
    let job = match health? {
        ChangeHealth { verdict: Verdict::Pending(reason), cause: HealthCause::Job, .. } => {
            Some(escape_bounded(reason, MAX_REASON))
        }
        _ => None,
    };
    (job != machine.job).then(|| MachineProgress { job, ..machine.clone() })
}

/// The pauses between requests grow, because most machines are done in a moment.
async fn pause(began: Instant, longest: Duration) {
    sleep((began.elapsed() / 2).clamp(POLL / 5, longest)).await;
}
