//! Decides whether a server may be reprovisioned now. The renewal loop acts on this decision, and
//! `reprovision --dry-run` displays it.
//!
//! [`decide`] is a pure function, whose inputs `state.rs` gathers. It checks in turn whether a renewal is wanted,
//! whether the server has an [`Obstacle`], and whether it has to wait. It doesn't read a server's answer to the
//! authorization check, which could be forged. An emergency renewal overrides most obstacles and delays.

use super::assessment::Obstacle;
use super::diffs::ReplyDiff;
use super::failure_limit::RenewalTally;
use super::pace::{FleetWaitReason, Pace, Urgency};
use super::rollback::RetryTriggers;
use super::schedule::RenewalSchedule;
use crate::model::{PreflightReason, PreflightResult};
use crate::servers::record::{RecordPhase, ReprovisionRequest, ServerRecord};
use crate::servers::time::{UnixMillis, UnixSeconds};

/// Whether to reprovision a server now, later, or only after an obstacle is removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RenewalDecision<'a> {
    Reprovision {
        urgency: Urgency,
    },
    Wait {
        /// When the wait ends. `None` if that doesn't depend on the time alone.
        until: Option<UnixSeconds>,
        because: WaitReason,
    },
    Blocked {
        because: Obstacle<'a>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WaitReason {
    #[error("the server is being provisioned")]
    InProgress,
    #[error("the server's renewal is not due")]
    NotDue,
    #[error("the server was rolled back, and its renewal will be retried later")]
    Rollback,
    #[error("the server is waiting for the maintenance window (`renewal.window`)")]
    Window,
    #[error("the server is not responding, and will be reprovisioned when it is back")]
    Silent,
    /// The server is in its backoff after a reprovision request, although it is not silent.
    #[error("the last reprovision request had no effect")]
    Refused,
    #[error("provisioning is paused")]
    Paused,
    #[error(
        "servers with an inconclusive preflight check are reprovisioned one at a time, and another one is in \
        progress"
    )]
    UnpredictableInProgress,
    /// Renewal is stopped or backing off for the whole fleet.
    #[error(transparent)]
    Fleet(FleetWaitReason),
    /// Too many other renewals are in progress.
    #[error("the server is queued for reprovisioning")]
    Queued,
}

impl RenewalDecision<'_> {
    /// Whether the server is reprovisioned as soon as it is its turn.
    pub(crate) const fn is_in_line(&self) -> bool {
        use WaitReason::{Paused, Queued, UnpredictableInProgress};
        matches!(
            self,
            Self::Reprovision { .. } | Self::Wait { because: Paused | UnpredictableInProgress | Queued, .. }
        )
    }

    /// Whether the decision changes when a fleet-wide [`FleetWaitReason`] ends.
    pub(crate) const fn waits_for_fleet(&self) -> bool {
        matches!(
            self,
            Self::Wait { because: WaitReason::Fleet(_), .. }
                | Self::Blocked { because: Obstacle::DiffIsKnownBad }
        )
    }
}

/// The inputs of [`decide`] that concern one server.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RenewalSubject<'a> {
    pub record: &'a ServerRecord,
    /// The result of the server's latest preflight check.
    pub preflight: Option<&'a PreflightResult>,
    /// An operator's reprovision request that has not been sent yet.
    pub request: Option<ReprovisionRequest>,
    /// The server's network, or the one to which it would move, is unreachable or not monitored.
    pub network_obstacle: Option<Obstacle<'a>>,
    /// When the server's renewal is due. `None` if it is not renewed automatically.
    pub renews: Option<UnixSeconds>,
    /// The server may have newer credentials than its record says, because the records were restored from a backup.
    pub may_be_outdated: bool,
    /// The server did not answer the last ping or fleet scan.
    pub is_silent: bool,
    /// Several machines answer to the server's name, and admission can't tell them apart.
    pub is_ambiguous: bool,
    /// The end of the backoff after a reprovision request that did not reach the server, or that it refused.
    pub backoff_until: Option<UnixSeconds>,
}

impl RenewalSubject<'_> {
    /// Whether too little is known to predict if the server would come back from reprovisioning.
    pub(crate) fn is_unpredictable(&self) -> bool {
        self.record.is_unpredictable(self.preflight)
    }

    /// Whether reprovisioning would change the server, tell us more about it, or clear a problem. The fixes that we
    /// show to operators recommend it in these cases.
    fn has_benefit_besides_expiry(&self) -> bool {
        let record = self.record;
        let has_problem =
            record.rollback.is_some() || record.refusal.is_some() || record.has_outstanding_steps();
        has_problem
            || self.is_unpredictable()
            || self.may_be_outdated
            || self.preflight.is_some_and(PreflightResult::is_outdated)
    }

    /// What a renewal would change. `None` if no preflight check has shown that.
    pub(crate) fn diff(&self) -> Option<ReplyDiff> {
        self.preflight
            .filter(|result| !result.is_configuration_unknown())
            .map(|result| ReplyDiff::of(&result.changes))
    }

    /// Whether a failed server has received the same diff that this one would get, and that diff has not worked.
    pub(crate) fn has_known_bad_diff(&self, tally: &RenewalTally) -> bool {
        tally.has_known_bad_diffs() && self.diff().is_some_and(|diff| tally.known_bad(&diff).is_some())
    }

    /// Whether the credentials are about to expire. The dates of a restored record don't count, because the server
    /// may have plenty of time.
    fn is_emergency(&self, schedule: &RenewalSchedule, now: UnixSeconds) -> bool {
        self.is_due(now) && !self.may_be_outdated && schedule.is_about_to_expire(&self.record.credential, now)
    }

    pub(crate) fn is_due(&self, now: UnixSeconds) -> bool {
        self.renews.is_some_and(|at| at <= now)
    }

    pub(crate) fn is_forced(&self, now: UnixSeconds) -> bool {
        self.request.is_some_and(|request| request.forces(now))
    }

    pub(crate) fn would_shut_down(&self) -> bool {
        self.preflight.is_some_and(PreflightResult::shuts_down)
    }

    /// Whether the server would be shut down, and the operator who requested its reprovisioning was shown that.
    pub(crate) fn is_meant_to_shut_down(&self) -> bool {
        self.would_shut_down() && self.request.is_some_and(|request| request.expects_shutdown)
    }
}

/// The inputs of [`decide`] that are the same for every server.
#[derive(Debug, Clone)]
pub(crate) struct FleetState<'a> {
    pub schedule: &'a RenewalSchedule,
    /// The latest revision of the rules or the helper, and our settings.
    pub revision: String,
    /// When an operator last ran `resume`.
    pub resumed_at: UnixMillis,
    /// When the rules' lookup table or our keys last changed.
    pub data_changed: UnixMillis,
    /// Provisioning is paused.
    pub is_paused: bool,
    /// The present limits of renewal: stops, backoffs, slow start and the failure limit.
    pub pace: Pace,
    /// A server with an unpredictable outcome is being reprovisioned, and has not come back yet.
    pub is_unpredictable_in_progress: bool,
    /// Such a server has come back since an operator's last request.
    pub has_unpredictable_returned: bool,
}

impl FleetState<'_> {
    /// What may have changed in the deployment since a rollback, and so allows another retry.
    pub(crate) fn changes(&self) -> RetryTriggers<'_> {
        RetryTriggers {
            revision: &self.revision,
            resumed_at: self.resumed_at,
            data_changed: self.data_changed,
        }
    }
}

/// Decides whether to reprovision this server now.
pub(crate) fn decide<'a>(
    server: &RenewalSubject<'a>,
    fleet: &FleetState<'_>,
    now: UnixMillis,
) -> RenewalDecision<'a> {
    let phase = server.record.phase();
    if phase.is_under_way() || phase == RecordPhase::Returned {
        return RenewalDecision::Wait { until: None, because: WaitReason::InProgress };
    }
    if server.request.is_none() && !server.is_due(now.seconds()) {
        return RenewalDecision::Wait { until: server.renews, because: WaitReason::NotDue };
    }

    let now = now.seconds();
    let urgency = match check_obstacles(server, fleet, now) {
        Ok(urgency) => urgency,
        Err(because) => return RenewalDecision::Blocked { because },
    };

    if !urgency.is_emergency()
        && let Some(wait_reason) = fleet.pace.wait_reason_for(server.request, now)
    {
        // If this server would get the diff with which others have failed, name that as its obstacle.
        let is_stopped = matches!(wait_reason, FleetWaitReason::Stopped(_));
        return if is_stopped && server.has_known_bad_diff(&fleet.pace.tally) {
            RenewalDecision::Blocked { because: Obstacle::DiffIsKnownBad }
        } else {
            RenewalDecision::Wait { until: None, because: WaitReason::Fleet(wait_reason) }
        };
    }

    if let Some((until, because)) = own_delay(server, fleet, urgency, now) {
        return RenewalDecision::Wait { until: Some(until), because };
    }
    match fleet_delay(server, fleet, urgency, now) {
        Some(because) => RenewalDecision::Wait { until: None, because },
        None => RenewalDecision::Reprovision { urgency },
    }
}

/// Returns the urgency of a due or requested renewal, or the obstacle that blocks it.
///
/// The obstacles are checked in this order. An operator's `--force` overrides all but the first.
///
/// 1. The server's broker network, or the one to which it would move, can't be used.
/// 2. The expiry dates make a renewal useless or risky.
/// 3. Several machines answer to the server's name (`Cloned`).
/// 4. The preflight check fails.
/// 5. The rules or the helper would shut the server down.
/// 6. The retries after a rollback are used up.
fn check_obstacles<'a>(
    server: &RenewalSubject<'a>,
    fleet: &FleetState<'_>,
    now: UnixSeconds,
) -> Result<Urgency, Obstacle<'a>> {
    let schedule = fleet.schedule;
    let credential = &server.record.credential;
    let is_emergency = server.is_emergency(schedule, now);

    match server.network_obstacle {
        // Waiting in provisioning mode is better than being locked out.
        Some(Obstacle::DestinationUnreachable(_)) if is_emergency => {}
        Some(obstacle) => return Err(obstacle),
        None => {}
    }

    // The credentials are about to expire, and new ones would not last longer, for example because our signing key
    // expires too. Once they have expired, the server may be unable to connect, and could not even be reprovisioned. So
    // it is sent to wait in provisioning mode until an operator replaces the key or the CA. The dates are evaluated as
    // if no operator had requested the renewal.
    let waits_for_signer = is_emergency
        && credential.provisioning_jwt_expires.is_some()
        && schedule.expiry_may_lock_out(credential)
        && date_obstacle(server.record, schedule, false, now).is_some_and(Obstacle::gains_no_time);
    let urgency = if is_emergency {
        let is_expected_to_wait = waits_for_signer
            || server.network_obstacle.is_some()
            || server.preflight.is_some_and(PreflightResult::would_fail)
            || server.would_shut_down()
            || server.record.rollback.is_some()
            || server.has_known_bad_diff(&fleet.pace.tally);
        Urgency::Emergency { is_expected_to_wait: is_expected_to_wait && !server.is_forced(now) }
    } else {
        Urgency::Due
    };
    if server.is_forced(now) {
        return Ok(urgency);
    }

    let is_requested = server.request.is_some();
    if let Some(obstacle) = date_obstacle(server.record, schedule, is_requested, now) {
        // A renewal that seems to gain no time still goes ahead to discover a replaced CA, or if an operator wants it
        // for another effect.
        let may_get_new_ca = obstacle == Obstacle::CaEndsFirst && schedule.may_have_new_ca(now);
        let brings_a_change = is_requested && obstacle.gains_no_time() && server.has_benefit_besides_expiry();
        if !(waits_for_signer || may_get_new_ca || brings_a_change) {
            return Err(obstacle);
        }
    }
    if server.is_ambiguous && !is_emergency {
        return Err(Obstacle::Cloned);
    }

    if let Some(result) = server.preflight
        && let Some(reason) = result.reason.filter(|reason| reason.is_failure())
    {
        // `CallerDenied` predicts that the server refuses our request. If so many servers expire together that time is
        // short, each is tried before its emergency, unless it has refused already. That is safe, because a server that
        // refuses stays in service.
        let is_worth_a_try = reason == PreflightReason::CallerDenied
            && server.record.refusal.is_none()
            && server.is_due(now)
            && schedule.is_within_lead_time(credential, now);

        // Not even an emergency overrides a failure with which the server might never reach the provisioning broker,
        // or might get the configuration of another kind of machine.
        return if is_worth_a_try || (is_emergency && !reason.forbids_emergency_renewal()) {
            Ok(urgency)
        } else {
            Err(Obstacle::Preflight(reason, &result.detail))
        };
    }

    // In an emergency renewal, the attempt treats the shutdown as a deferral.
    let allows_shutdown = server.request.is_some_and(ReprovisionRequest::allows_shutdown);
    if !is_emergency && server.would_shut_down() && !allows_shutdown {
        return Err(Obstacle::WouldShutDown);
    }

    let rollback = server.record.rollback.as_ref().filter(|_| !is_emergency);
    match rollback {
        Some(rollback) if rollback.retry_at(fleet.changes(), schedule.confirm_within).is_none() => {
            Err(Obstacle::RolledBack(&rollback.cause))
        }
        _ => Ok(urgency),
    }
}

/// The obstacle that follows from the expiry dates of the server's credentials, its provisioning.jwt, our signing key
/// and the CA.
fn date_obstacle(
    record: &ServerRecord,
    schedule: &RenewalSchedule,
    is_requested: bool,
    now: UnixSeconds,
) -> Option<Obstacle<'static>> {
    if !can_return(record, schedule, now) {
        return Some(Obstacle::ProvisioningJwtEnds { is_now: true });
    }

    // Such a server may be unable to return, so only an operator can take that risk.
    let is_unpredictable = record.credential.provisioning_jwt_expires.is_none() && !is_requested;
    why_no_time_is_gained(record, schedule, is_requested, now)
        .or_else(|| is_unpredictable.then_some(Obstacle::ProvisioningJwtUnknown))
}

/// Whether the server's provisioning.jwt would outlast a reprovisioning at this time, as far as we know.
pub(super) fn can_return(record: &ServerRecord, schedule: &RenewalSchedule, at: UnixSeconds) -> bool {
    record.credential.provisioning_jwt_expires.is_none_or(|expires| expires > at + schedule.confirm_within)
}

/// Why new credentials would not last longer than the present ones. `None` if they would.
pub(super) fn why_no_time_is_gained(
    record: &ServerRecord,
    schedule: &RenewalSchedule,
    is_requested: bool,
    now: UnixSeconds,
) -> Option<Obstacle<'static>> {
    let credential = &record.credential;
    let old_expiry = credential.expires.unwrap_or(now).max(now);
    let signer_ends = schedule.signer_expires.unwrap_or(UnixSeconds::END);
    // An operator may reprovision a server for a new configuration, even if its next token is shorter.
    let new_token_expiry = schedule
        .token_validity
        .map(|validity| if is_requested { signer_ends } else { signer_ends.min(now + validity) });

    if new_token_expiry.is_some_and(|expiry| expiry <= old_expiry) {
        Some(Obstacle::SignerEndsFirst)
    } else if credential.ca_expires.is_some()
        && schedule.ca.is_some_and(|ca| credential.ends_with(ca.expires))
    {
        Some(Obstacle::CaEndsFirst)
    } else if credential.not_extended && !is_requested {
        Some(Obstacle::NotExtended)
    } else {
        None
    }
}

/// Until when and why this server waits, independently of all other servers.
fn own_delay(
    server: &RenewalSubject<'_>,
    fleet: &FleetState<'_>,
    urgency: Urgency,
    now: UnixSeconds,
) -> Option<(UnixSeconds, WaitReason)> {
    let schedule = fleet.schedule;
    let rollback = server.record.rollback.as_ref().filter(|_| !urgency.is_emergency());
    let retry_at = rollback.and_then(|rollback| rollback.retry_at(fleet.changes(), schedule.confirm_within));

    let due = server.renews.filter(|_| server.request.is_none());
    let window = due.and_then(|due| schedule.wait_for_window(&server.record.credential, due, now));
    // The backoff doesn't apply to a due server that answers. The schedule already spaces the attempts for such a
    // server, and does so more closely as its time runs out.
    let backoff_until = server.backoff_until.filter(|_| server.is_silent || !server.is_due(now));

    let delays = [
        (retry_at.map(UnixMillis::seconds), WaitReason::Rollback),
        (window, WaitReason::Window),
        (backoff_until, if server.is_silent { WaitReason::Silent } else { WaitReason::Refused }),
    ];
    delays.into_iter().find_map(|(until, because)| Some((until.filter(|until| now < *until)?, because)))
}

/// Why this server can't be the next one, although no [`FleetWaitReason`] applies to it.
fn fleet_delay(
    server: &RenewalSubject<'_>,
    fleet: &FleetState<'_>,
    urgency: Urgency,
    now: UnixSeconds,
) -> Option<WaitReason> {
    if fleet.is_paused {
        return Some(WaitReason::Paused);
    }

    // Servers with an unpredictable outcome may all be unable to come back, so they go alone until one has.
    let goes_alone = !urgency.is_emergency() && !fleet.has_unpredictable_returned;
    if server.is_unpredictable() && fleet.is_unpredictable_in_progress && goes_alone {
        return Some(WaitReason::UnpredictableInProgress);
    }

    // An emergency renewal that is nearly out of time skips slow start.
    let is_late =
        urgency.is_emergency() && fleet.schedule.is_too_late_for_slow_start(&server.record.credential, now);
    let has_room = if is_late {
        fleet.pace.is_below_max_concurrency()
    } else {
        fleet.pace.has_room(urgency, server.request, now)
    };
    (!has_room).then_some(WaitReason::Queued)
}
