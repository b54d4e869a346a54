//! The operations `pause`, `resume` and `flip`, which the table in `operations.rs` offers to operators.
//!
//! A pause changes the instance's run state through `ControlHandle`, which stores it in the journal. A pause of all
//! instances is also stored in the cluster's shared state. A `pause` or `resume` is rejected if a newer one from the
//! same sender has already arrived.

use std::sync::Arc;

use quartermaster_actors::servers::Resumed;
use quartermaster_common::text::counted;
use serde::Deserialize;
use utoipa::ToSchema;

use super::change::{ChangeEffect, Reason};
use super::operations::NoFields;
use super::{ApiContext, ApiError};

pub(crate) const SENT_MS: &str = "sent_ms";

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct PauseRequest {
    /// When the request was sent, in Unix milliseconds. The request is rejected if a newer one with the same
    /// `who` has already arrived.
    sent_ms: Option<u64>,
}

impl PauseRequest {
    fn refuse_if_late(&self, api: &ApiContext, who: &str) -> Result<(), ApiError> {
        let Some(sent_ms) = self.sent_ms else { return Ok(()) };
        if api.control.accept_send_time(who, sent_ms) {
            return Ok(());
        }

        Err(ApiError::not_now(format!(
            "following a more recent pause or resume from {who}. If this command is the newer one, there is \
             clock skew between the machines that sent them: use the same machine or the web UI, or wait five \
             minutes"
        )))
    }
}

/// Pauses the instance, so that it starts no new attempts or helpers. It still lists the servers that wait.
///
/// Attempts in progress end, but not between `configure` and the restart. Pausing a paused instance replaces the
/// name and the reason.
pub(super) async fn pause(
    api: Arc<ApiContext>,
    request: PauseRequest,
    reason: Reason,
) -> Result<ChangeEffect, ApiError> {
    request.refuse_if_late(&api, &reason.who)?;

    let Reason { who, why, is_for_all } = reason;
    let changed = !api.control.state().paused.is_some_and(|by| by.who == who && by.why == why);

    if changed {
        api.control.pause(who, why, quartermaster_common::clock::now().seconds()).await;
        api.tracker.canary.note_pause();
    }

    let is_in_memory = api.config.get("state_dir").is_none_or(serde_json::Value::is_null);
    let mut warning = (changed && is_in_memory)
        .then(|| "the pause could not be saved to disk, and will end when this instance restarts".to_owned());

    // A pause of all instances is also stored where they share their state, for those that start later.
    let pause = api.control.state().paused.as_deref().cloned();
    let mut is_shared = is_for_all && api.tracker.store.is_shared();
    if is_for_all && let Err(error) = api.tracker.store.pause_all(pause).await {
        is_shared = false;
        warning = Some(format!("instances that start later may not learn of the pause: {error}"));
    }

    let text = match api.scheduler.snapshot().counts.provisioning {
        _ if !changed => "already paused for this reason".to_owned(),
        0 => "provisioning and renewal paused, with no attempt in progress".to_owned(),
        attempts => format!(
            "provisioning and renewal paused; {}",
            counted(
                attempts,
                "server was being provisioned, and may still restart; `quartermaster hosts --state provisioning` \
                 lists it until its attempt has stopped or finished",
                "servers were being provisioned, and may still restart; `quartermaster hosts --state provisioning` \
                 lists them until their attempts have stopped or finished"
            )
        ),
    };
    Ok(ChangeEffect { warning, ..changed.into() }
        .saying(text)
        .unsaved_if(!is_shared && api.is_journal_failing().await))
}

/// Ends an operator's pause. If there is none, ends the automatic pause of the canary rollout, and restarts a stopped
/// renewal. These have their own causes, so ending an operator's pause leaves them in force.
pub(super) async fn resume(
    api: Arc<ApiContext>,
    request: PauseRequest,
    reason: Reason,
) -> Result<ChangeEffect, ApiError> {
    request.refuse_if_late(&api, &reason.who)?;

    let waiting = api.scheduler.snapshot().counts.waiting;
    let (resumed, stored) = api.tracker.resume(reason.is_for_all, request.sent_ms).await;
    let changed = resumed.has_changed;
    let is_shared = reason.is_for_all && api.tracker.store.is_shared() && stored.is_ok();
    let warning = stored.err().map(|error| {
        format!("other instances will only see this change once JetStream is available: {error}")
    });
    Ok(ChangeEffect { warning, ..changed.into() }
        .saying(describe_resume(resumed, waiting))
        .unsaved_if(changed && !is_shared && api.is_journal_failing().await))
}

/// What `resume` has ended, and what continues or stays stopped. `waiting` servers were queued before it.
fn describe_resume(resumed: Resumed, waiting: usize) -> String {
    let Resumed { has_changed, ended_pause, cleared_failures, allowed_shutdowns, is_stopped, requests } =
        resumed;
    if !has_changed {
        return "nothing to resume: provisioning is not paused, and renewal is not stopped".to_owned();
    }

    let count = |count: usize, one: &str, many: &str| (count > 0).then(|| counted(count, one, many));
    let ended = [
        ended_pause.then(|| "pause ended".to_owned()),
        count(
            cleared_failures,
            "failed server no longer counts toward the failure limit",
            "failed servers no longer count toward the failure limit",
        ),
        count(allowed_shutdowns, "withheld shutdown allowed", "withheld shutdowns allowed"),
    ];
    let mut parts: Vec<_> = ended.into_iter().flatten().collect();
    if parts.is_empty() {
        parts.push("delays after earlier failures cleared".to_owned());
    }

    if ended_pause {
        parts.extend(count(
            waiting,
            "server was waiting and can now be provisioned",
            "servers were waiting and can now be provisioned",
        ));
    }
    if is_stopped {
        parts.push("renewal is still stopped, because too many servers failed after reprovisioning. That ends by itself once \
             they are repaired; to continue without them, run `quartermaster resume --reason REASON` a second time".to_owned());
    } else {
        parts.extend(count(requests, "reprovision request is queued", "reprovision requests are queued"));
    }
    parts.join("; ")
}

pub(super) async fn flip(
    api: Arc<ApiContext>,
    _: NoFields,
    reason: Reason,
) -> Result<ChangeEffect, ApiError> {
    // A flip has no time of sending, so it is accepted even if it arrives after a newer command.
    let request = PauseRequest { sent_ms: None };
    // Instances may flip in different directions, so neither result is stored as an order for all.
    let reason = Reason { is_for_all: false, ..reason };
    if api.control.state().paused.is_some() {
        resume(api, request, reason).await
    } else {
        pause(api, request, reason).await
    }
}
