//! Turns the [`Assessment`] of a server's renewal into what each command shows: `hosts`, `host`, `diff`,
//! `reprovision` and `rotate`.
//!
//! Each command has its own method, but all read the same assessment, so their outputs can't contradict each other.
//! All functions here are pure. The wording of true and unknown conditions is here, and that of obstacles in
//! `obstacle.rs`.

use std::borrow::Cow;

use quartermaster_proto::choria::Identity;

use super::conditions::{ConditionState, Support, UnknownReason};
use super::{Assessment, Condition, Obstacle};
use crate::model::conditions::{ConditionKind as Kind, ConditionStatus, RenewalCondition};
use crate::model::{PreflightOutcome, PreflightReason, PreflightResult, RESET_SERVER};
use crate::renewal::decision::{FleetState, RenewalDecision, WaitReason};
use crate::renewal::failure_limit::{HOW_A_STOP_ENDS, RenewalStop};
use crate::renewal::pace::FleetWaitReason;
use crate::servers::record::{RecordPhase, ReprovisionRequest};
use crate::servers::time::{UnixMillis, UnixSeconds};

/// What `reprovision` does with a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RequestOutcome {
    /// The request is stored, and the server is reprovisioned in its turn.
    Planned,
    /// The server is being provisioned already.
    InProgress,
    /// The request is stored, and waits until this cause is gone.
    Blocked(String),
    /// The request is not stored, for this reason.
    Refused(String),
}

impl<'a> Assessment<'a> {
    /// The first obstacle among the conditions.
    fn obstacle(&self) -> Option<Obstacle<'a>> {
        self.conditions.iter().find_map(Condition::obstacle)
    }

    /// For `hosts`: the most important reason why the server won't get new credentials when it is due.
    ///
    /// A server that doesn't run with what we last sent it, or is not known to, is not judged by its conditions.
    pub(crate) fn problem(&self) -> Option<Obstacle<'a>> {
        if self.out_of_service.is_some() || !self.server.record.is_configured() {
            return self.out_of_service.or(self.server.network_obstacle);
        }
        self.obstacle().or_else(|| self.needs_request.then_some(Obstacle::ProvisioningJwtUnknown))
    }

    /// For `host`: all conditions, each with the age of the server's data on which it is based.
    pub(crate) fn condition_views(&self, host: &Identity) -> Vec<RenewalCondition> {
        let view = |condition: &Condition<'_>| {
            let mut view = self.condition_view(condition, host);
            if let Some((data, at)) = self.checked_data(condition) {
                view.detail = format!("{}; according to {data} as of {}", view.detail, at.date());
            }
            view
        };
        self.conditions.iter().map(view).collect()
    }

    /// A condition as operators see it. It has no fix while a new server only waits for its first checks.
    pub(super) fn condition_view(&self, condition: &Condition<'_>, host: &Identity) -> RenewalCondition {
        let awaits_check = match condition.state {
            ConditionState::Unknown(UnknownReason::NotAsked) => true,
            ConditionState::Unknown(_) => {
                condition.kind == Kind::LastAttempt || self.server.preflight.is_none()
            }
            ConditionState::Met(_) | ConditionState::Blocked(_) => false,
        };

        let view = condition.view(host);
        if self.is_new && awaits_check { RenewalCondition { fix: String::new(), ..view } } else { view }
    }

    /// The name and the time of the server's data on which a condition is based. That data may be much older than the
    /// check.
    fn checked_data(&self, condition: &Condition<'_>) -> Option<(&'static str, UnixSeconds)> {
        let checks = &self.server.preflight?.checks;
        let stored_at = UnixSeconds(checks.stored_at?);
        let has_other_token =
            matches!(condition.obstacle(), Some(Obstacle::Preflight(PreflightReason::OtherToken, _)));

        if condition.kind == Kind::Returns || has_other_token {
            return Some(("provisioning.jwt", stored_at));
        }
        // The facts were either fetched from the running server, or stored at its last provisioning.
        checks.reads_facts.contains(&condition.kind).then(|| match checks.current_facts {
            Some(facts) => ("current facts", UnixMillis(facts.fetched_ms).seconds()),
            None => ("stored facts", stored_at),
        })
    }

    /// For `diff`: the result of the preflight check, or else an obstacle that the check can't detect.
    pub(crate) fn preflight(&self) -> Cow<'a, PreflightResult> {
        self.server
            .preflight
            .map_or_else(|| Cow::Owned(PreflightResult::not_yet()), |result| self.add_obstacle_to(result))
    }

    /// Adds an obstacle to a preflight result that has no failure. An obstacle from the last attempt is preferred,
    /// because it is the most informative.
    pub(super) fn add_obstacle_to<'r>(&self, result: &'r PreflightResult) -> Cow<'r, PreflightResult> {
        // In reverse, because `LastAttempt` is the last condition.
        let mut obstacles = self.conditions.iter().rev().filter_map(Condition::obstacle);
        let failure = obstacles.find_map(|obstacle| Some((obstacle.as_preflight_reason()?, obstacle)));

        match failure.filter(|_| !result.would_fail()) {
            Some((reason, obstacle)) => {
                Cow::Owned(PreflightResult::new(Some((reason, obstacle.to_string())), result.changes.clone()))
            }
            None => Cow::Borrowed(result),
        }
    }

    /// For `hosts --cause`: whether `host` shows this reason.
    pub(crate) fn has_reason(&self, name: &str) -> bool {
        self.conditions.iter().any(|condition| condition.reason() == name)
            || self.preflight().reason.is_some_and(|reason| reason.name() == name)
    }

    /// For `reprovision`: what happens to this request. The first of these cases applies:
    ///
    /// 1. A provisioning is in progress that fulfills the request.
    /// 2. The request is stored, but blocked by a clone, an unreachable network, a failed preflight check, a known bad
    ///    diff, or the failure limit.
    /// 3. The server only has to wait, or can be reprovisioned at once, so the request is planned.
    /// 4. Any other obstacle refuses the request.
    pub(crate) fn request_outcome(
        &self,
        request: ReprovisionRequest,
        fleet: &FleetState<'_>,
        now: UnixMillis,
    ) -> RequestOutcome {
        let failed_check = self.server.preflight.filter(|result| result.would_fail() && !request.is_forced);
        let decision = self.if_requested(request, fleet, now);
        let fleet_wait = fleet.pace.wait_reason_for(Some(request), now.seconds());

        match decision {
            RenewalDecision::Wait { because: WaitReason::InProgress, .. }
                if !self.needs_another_attempt() =>
            {
                RequestOutcome::InProgress
            }
            RenewalDecision::Wait { because: WaitReason::InProgress, .. }
                if self.server.is_ambiguous && !request.is_forced =>
            {
                RequestOutcome::Blocked(Obstacle::Cloned.to_string())
            }
            RenewalDecision::Blocked {
                because: because @ (Obstacle::NetworkUnreachable(_) | Obstacle::DestinationUnreachable(_)),
            } => RequestOutcome::Blocked(because.to_string()),
            _ if let Some(result) = failed_check => {
                let cause = result.reason.and_then(PreflightReason::failure_summary);
                RequestOutcome::Blocked(cause.unwrap_or(&result.detail).to_owned())
            }
            RenewalDecision::Blocked { because: because @ (Obstacle::DiffIsKnownBad | Obstacle::Cloned) } => {
                RequestOutcome::Blocked(because.to_string())
            }
            // A new request resets the retries after a rollback, so that obstacle ends.
            RenewalDecision::Blocked { because: Obstacle::RolledBack(_) }
            | RenewalDecision::Wait { because: WaitReason::Fleet(_), .. }
                if let Some(FleetWaitReason::Stopped(stop)) = &fleet_wait =>
            {
                RequestOutcome::Blocked(self.why_blocked_during(stop))
            }
            RenewalDecision::Blocked { because: Obstacle::RolledBack(_) }
            | RenewalDecision::Wait { .. }
            | RenewalDecision::Reprovision { .. } => RequestOutcome::Planned,
            RenewalDecision::Blocked { because } => RequestOutcome::Refused(because.to_string()),
        }
    }

    /// Why a request waits while renewal is stopped. The end of the stop would not help a server that did not come
    /// back, so such a server gets its own reason.
    fn why_blocked_during(&self, stop: &RenewalStop) -> String {
        match self.out_of_service {
            Some(Obstacle::OutOfService(why)) if self.server.record.phase() == RecordPhase::Lost => format!(
                "the server is out of service ({why}), so the request cannot reach it. To bring it back, log in to \
                 it, {RESET_SERVER}"
            ),
            _ => format!("reprovisioning is stopped, because {}. {HOW_A_STOP_ENDS}", stop.cause()),
        }
    }

    /// Whether the provisioning that is in progress won't give the server what a request is for.
    ///
    /// That is the case if the server is being rolled back. It is also the case if the server has already been
    /// configured, unless a preflight check shows that it would get the same configuration again.
    fn needs_another_attempt(&self) -> bool {
        let record = self.server.record;
        let is_up_to_date =
            self.server.preflight.is_some_and(|result| result.result == PreflightOutcome::Same);
        record.is_rolled_back() || (record.phase() == RecordPhase::Restarting && !is_up_to_date)
    }

    /// For `reprovision --wait` and `rotate`: why a requested server is not simply waiting for its turn.
    pub(crate) fn why_not_reprovisioned(&self, fleet: &FleetState<'_>, now: UnixMillis) -> Option<String> {
        let server = &self.server;
        let record = server.record;
        // `times` is 0 if a request since the last rollback has reset the retries.
        let rollback =
            record.rollback.as_ref().filter(|rollback| rollback.times > 0 && !record.is_reprovisioning());

        match (self.if_requested(server.request.unwrap_or_default(), fleet, now), rollback) {
            (RenewalDecision::Blocked { .. }, _)
                if let Some(result) = server.preflight.filter(|result| result.would_fail()) =>
            {
                Some(result.detail.clone())
            }
            (_, Some(rollback)) => Some(Obstacle::RolledBack(&rollback.cause).to_string()),
            (RenewalDecision::Blocked { because }, _) => Some(because.to_string()),
            (RenewalDecision::Wait { because: because @ WaitReason::InProgress, .. }, _) => {
                Some(because.to_string())
            }
            // A request that did not reach the server, or that it refused, starts a backoff. Its end is not compared
            // with `now`, so that the reason is still shown between that end and the next attempt.
            _ if server.backoff_until.is_none() => None,
            _ if server.is_silent => Some(WaitReason::Silent.to_string()),
            _ => record.failure.clone().or_else(|| record.refusal.clone()),
        }
    }
}

impl Condition<'_> {
    pub(crate) fn view(&self, host: &Identity) -> RenewalCondition {
        let (detail, fix) = match self.state {
            ConditionState::Met(support) => (support.detail().to_owned(), String::new()),
            ConditionState::Unknown(missing) => {
                (missing.detail(self.kind).to_owned(), missing.fix(self.kind, host))
            }
            ConditionState::Blocked(obstacle) => (obstacle.to_string(), obstacle.fix(host)),
        };
        RenewalCondition {
            kind: self.kind,
            status: self.status(),
            reason: self.reason().to_owned(),
            detail,
            fix,
            observed: self.observed.map(|at| at.0),
        }
    }

    pub(crate) const fn status(&self) -> ConditionStatus {
        match self.state {
            ConditionState::Met(_) => ConditionStatus::True,
            ConditionState::Unknown(_) => ConditionStatus::Unknown,
            ConditionState::Blocked(_) => ConditionStatus::False,
        }
    }

    /// The condition's `reason` in JSON.
    pub(crate) const fn reason(&self) -> &'static str {
        match self.state {
            ConditionState::Met(support) => support.name(),
            ConditionState::Unknown(missing) => missing.name(),
            ConditionState::Blocked(obstacle) => obstacle.name(),
        }
    }
}

impl Support {
    const fn name(self) -> &'static str {
        match self {
            Self::Answered => "answered",
            Self::SentPolicy => "sent_policy",
            Self::Preflight => "rehearsed",
            Self::Confirmed => "confirmed",
        }
    }

    const fn detail(self) -> &'static str {
        match self {
            Self::Answered => "passed the authorization check",
            Self::SentPolicy => "allowed by the action policy that the server was sent",
            Self::Preflight => "passed the preflight check",
            Self::Confirmed => "confirmed in service",
        }
    }
}

impl<'a> UnknownReason<'a> {
    const fn name(self) -> &'static str {
        match self {
            Self::Preflight(reason, _) => reason.name(),
            Self::NotAsked => "not_asked",
            Self::NoAnswer => "no_answer",
            Self::DidNotAgree => "did_not_agree",
            Self::NotObserved => "not_observed",
        }
    }

    const fn detail(self, kind: Kind) -> &'a str {
        match self {
            Self::Preflight(_, detail) => detail,
            Self::NotAsked => {
                "no recent authorization check shows whether the server accepts reprovision requests"
            }
            Self::NoAnswer => "the server is running, but does not answer authorization checks",
            Self::DidNotAgree => {
                "the server did not pass its last authorization check, and these checks are now off"
            }
            Self::NotObserved => not_observed(kind).0,
        }
    }

    fn fix(self, kind: Kind, host: &Identity) -> String {
        let text = match self {
            Self::Preflight(reason, _) => return reason.fix(host.as_str()),
            Self::NotAsked => {
                "resume provisioning if it is paused, switch off any clone of the server, then run: \
                quartermaster diff {host}"
            }
            Self::NoAnswer => {
                "restore the server's provisioning.jwt and restart Choria on it, then run: quartermaster diff {host}"
            }
            Self::DidNotAgree => {
                "check the server's action policy and provisioning.jwt, then run: quartermaster reprovision {host} \
                 --reason corrected"
            }
            Self::NotObserved => not_observed(kind).1,
        };
        text.replace("{host}", host.as_str())
    }
}

/// The message and the fix for a condition about which nothing was observed.
const fn not_observed(kind: Kind) -> (&'static str, &'static str) {
    match kind {
        Kind::Obeys => (
            "no authorization check can be sent to the server, and its action policy or provisioning token is unknown",
            "see docs/reference/renewal.md#authorization-checks",
        ),
        Kind::Returns => (
            "the server's provisioning.jwt is unknown, or was created without --default",
            "install a provisioning.jwt that was created with --default, then run: quartermaster reprovision \
             {host} --reason replaced",
        ),
        Kind::Signed => (
            "no preflight check has tested signing for this server",
            "make the helper sign certificates in dry runs too, then run: quartermaster diff {host}",
        ),
        Kind::Steps => (
            "a provider step depends on a value that is only known during real provisioning",
            "see docs/renewal.md#check-that-servers-can-be-renewed",
        ),
        Kind::Decided => (
            "the server's new configuration, or the Choria upgrade that precedes it, could not be checked",
            "wait for the server's next renewal, or to test it now, run: quartermaster reprovision {host} --reason check",
        ),
        Kind::Other => ("the server's new configuration could not be checked", "quartermaster diff {host}"),
        Kind::LastAttempt => (
            "the server has not been seen in service since its last provisioning",
            "quartermaster host {host}",
        ),
    }
}
