//! Evaluates the six conditions for the renewal of a server, which `quartermaster host` lists.
//!
//! `TrackerState::assess` gathers the [`Observations`], and the pure function [`conditions`] evaluates them. As in
//! Kubernetes, a condition is true, false or unknown. It is only true if an observation supports it. An obstacle
//! makes it false, even if the obstacle will only arise on the day of the renewal.

use std::time::Duration;

use quartermaster_proto::choria::authorization_check::AuthorizationAnswer;

use super::Obstacle;
use crate::model::conditions::ConditionKind as Kind;
use crate::model::network::NetworkName;
use crate::model::{OwnCredential, PreflightReason, VAULT_TOKEN};
use crate::renewal::authorization_schedule::AuthorizationResult;
use crate::renewal::decision::{RenewalSubject, can_return, why_no_time_is_gained};
use crate::renewal::schedule::RenewalSchedule;
use crate::servers::record::{RecordPhase, ServerRecord};
use crate::servers::time::UnixSeconds;

/// How long an answer to an authorization check supports a condition.
const ANSWER_LASTS: Duration = Duration::from_hours(3 * 24);

#[derive(Debug, Clone, Copy)]
pub(crate) struct Condition<'a> {
    pub kind: Kind,
    pub state: ConditionState<'a>,
    /// The time of the observation from which `state` follows.
    pub observed: Option<UnixSeconds>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConditionState<'a> {
    Met(Support),
    Unknown(UnknownReason<'a>),
    Blocked(Obstacle<'a>),
}

/// The observation that shows a condition to be true.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Support {
    /// The server has accepted an authorization check.
    Answered,
    /// The action policy that the server was sent allows reprovision requests.
    SentPolicy,
    /// The preflight check has tested the condition with complete input, and found no problem.
    Preflight,
    /// The server was seen in service after its last provisioning.
    Confirmed,
}

/// Why a condition is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UnknownReason<'a> {
    /// The preflight check has no result, for this reason.
    Preflight(PreflightReason, &'a str),
    /// The server has had no recent authorization check.
    NotAsked,
    /// The latest authorization check got no clear answer.
    NoAnswer,
    /// Authorization checks are off, and the server's last answer was a refusal or unclear.
    DidNotAgree,
    /// Nothing supports the condition, and nothing refutes it.
    NotObserved,
}

/// The inputs from which the conditions of one server are evaluated.
pub(crate) struct Observations<'a> {
    pub server: RenewalSubject<'a>,
    /// The time of the server's preflight check.
    pub checked_at: Option<UnixSeconds>,
    /// The deployment's files have changed since that check.
    pub is_superseded: bool,
    /// Renewal is stopped, and the server would get a known bad diff.
    pub has_known_bad_diff_during_stop: bool,
    /// A digest of our client identity, unless authorization checks are off.
    pub active_client_identity: Option<u64>,
    /// This instance's own tokens and certificates.
    pub own_credentials: &'a [OwnCredential],
    pub schedule: &'a RenewalSchedule,
}

/// Evaluates the conditions, in the order in which they are displayed.
pub(crate) fn conditions<'a>(known: &Observations<'a>, now: UnixSeconds) -> [Condition<'a>; 6] {
    let Observations { server, schedule, .. } = known;
    let record = server.record;
    // When the server would be renewed. `None` without automatic renewal, or if its record is from a backup.
    let due = server.renews.filter(|_| !server.may_be_outdated).map(|due| due.max(now));

    // We extend Vault's token ourselves, and the credentials for a network only matter to its servers.
    let network = record.placement.network.as_ref().map(NetworkName::as_str);
    let is_needed = |key: &str| {
        key != VAULT_TOKEN && NetworkName::in_config_key(key).is_none_or(|name| Some(name) == network)
    };
    let ending_credential =
        known.own_credentials.iter().find(|own| is_needed(&own.key) && Some(UnixSeconds(own.expires)) <= due);
    let ending_jwt = due
        .filter(|due| !can_return(record, schedule, *due))
        .map(|_| Obstacle::ProvisioningJwtEnds { is_now: !can_return(record, schedule, now) });
    // The gain is evaluated as of the credentials' expiry, and not as of `due`: after `server_jwt_validity` was
    // shortened, a renewal may gain nothing at `due` and still gain time later, so it is only delayed.
    let last_moment = due.and(record.credential.expires);
    let no_gain = last_moment.and_then(|at| why_no_time_is_gained(record, schedule, false, at.max(now)));

    [
        known
            .accepts_requests(now)
            .blocked_by(server.network_obstacle, now)
            .blocked_by(server.is_ambiguous.then_some(Obstacle::Cloned), now),
        known.preflight(Kind::Returns).blocked_by(ending_jwt, now),
        known
            .preflight(Kind::Decided)
            .blocked_by(server.would_shut_down().then_some(Obstacle::WouldShutDown), now)
            .blocked_by(known.has_known_bad_diff_during_stop.then_some(Obstacle::DiffIsKnownBad), now),
        known
            .preflight(Kind::Signed)
            .blocked_by(no_gain, now)
            .blocked_by(ending_credential.map(|own| Obstacle::OwnCredentialEnds(&own.key)), now),
        known.preflight(Kind::Steps),
        last_attempt(record),
    ]
}

impl<'a> Observations<'a> {
    /// What the preflight check says about one condition. Without a problem, the condition is only true if the check is
    /// current and has tested it with complete input.
    fn preflight(&self, kind: Kind) -> Condition<'a> {
        let not_yet = ConditionState::Unknown(UnknownReason::Preflight(
            PreflightReason::NotChecked,
            "no preflight check has run since the last change",
        ));
        let Some(result) = self.server.preflight else {
            return Condition { kind, state: not_yet, observed: None };
        };

        let reasons = result.checks.problems.iter().map(|(reason, detail)| (*reason, detail));
        let reasons = reasons.chain(result.reason.map(|reason| (reason, &result.detail)));
        // A lookup that failed on an exhausted inventory quota counts as not checked yet, and not as a failure.
        let mut reasons =
            reasons.map(|(reason, detail)| (result.checks.for_renewal_forecast(reason), detail));
        let state = match reasons.find(|(reason, _)| Kind::of(*reason) == kind) {
            Some((reason, detail)) if reason.is_failure() => {
                ConditionState::Blocked(Obstacle::Preflight(reason, detail))
            }
            Some((reason, detail)) => ConditionState::Unknown(UnknownReason::Preflight(reason, detail)),
            None if self.is_superseded => not_yet,
            None if result.checks.observed.contains(&kind) => ConditionState::Met(Support::Preflight),
            None => ConditionState::Unknown(UnknownReason::NotObserved),
        };
        Condition { kind, state, observed: self.checked_at }
    }

    /// Whether the server accepts reprovision requests.
    ///
    /// 1. If the server has refused our authorization check, the condition is false.
    /// 2. Otherwise the preflight check must have passed, because only it tests the provisioning token.
    /// 3. A recent answer to our authorization check then decides.
    /// 4. If no such answer is expected, the action policy that the server was sent decides, unless the server's last
    ///    answer contradicts that policy.
    fn accepts_requests(&self, now: UnixSeconds) -> Condition<'a> {
        use ConditionState::{Met, Unknown};

        let preflight = self.preflight(Kind::Obeys);
        let last = self.server.record.authorization_result;
        // An answer's `client_identity` is the digest of the client identity that sent the check. So `last` is the
        // latest answer to anybody's check, and `answer` is the same if the check was ours.
        let answer = last.filter(|answer| Some(answer.client_identity) == self.active_client_identity);
        if let Some(refusal) = answer.filter(|answer| answer.says == AuthorizationAnswer::Refuses) {
            return preflight.blocked_by(Some(Obstacle::WouldRefuse), refusal.at);
        }
        let Some(result) = self.server.preflight.filter(|_| matches!(preflight.state, Met(_))) else {
            return preflight;
        };

        let is_recent = |answer: &AuthorizationResult| now.since(answer.at) < ANSWER_LASTS;
        // Only the instance that renews sends checks, and it may have another client identity than we do.
        let agrees_with_other = answer.is_none()
            && last.filter(is_recent).is_some_and(|last| last.says == AuthorizationAnswer::Allows);
        // A refusal or an unclear answer shows that the server may no longer have the policy that it was sent.
        let objection = last
            .filter(|last| matches!(last.says, AuthorizationAnswer::Refuses | AuthorizationAnswer::Unclear));

        // Whether the server is expected to have a recent answer to our own check.
        let is_asked = self.active_client_identity.is_some()
            && result.checks.supports_authorization_check
            && !agrees_with_other;
        let (state, observed) = match answer.filter(is_recent) {
            Some(answer) if answer.says == AuthorizationAnswer::Allows => {
                (Met(Support::Answered), Some(answer.at))
            }
            Some(answer) => (Unknown(UnknownReason::NoAnswer), Some(answer.at)),
            None if is_asked => (Unknown(UnknownReason::NotAsked), None),
            None if objection.is_some() => {
                (Unknown(UnknownReason::DidNotAgree), objection.map(|answer| answer.at))
            }
            None if result.checks.is_allowed => {
                (Met(Support::SentPolicy), Some(self.server.record.credential.issued))
            }
            None => (Unknown(UnknownReason::NotObserved), None),
        };
        Condition { kind: Kind::Obeys, state, observed }
    }
}

/// Whether the server's last provisioning succeeded. An absent server was confirmed, and only went silent later.
fn last_attempt(record: &ServerRecord) -> Condition<'_> {
    let state = if let Some(refusal) = &record.refusal {
        ConditionState::Blocked(Obstacle::Refused(refusal))
    } else if let Some(rollback) = record.rollback.as_ref().filter(|_| record.is_rolled_back()) {
        ConditionState::Blocked(Obstacle::RolledBack(&rollback.cause))
    } else if let Some(failure) = &record.failure {
        ConditionState::Blocked(Obstacle::Failed(failure))
    } else if matches!(record.phase(), RecordPhase::Serving | RecordPhase::Absent) {
        ConditionState::Met(Support::Confirmed)
    } else {
        ConditionState::Unknown(UnknownReason::NotObserved)
    };
    Condition {
        kind: Kind::LastAttempt,
        state,
        observed: Some(record.phase_since.max(record.last_seen).seconds()),
    }
}

impl<'a> Condition<'a> {
    pub(crate) const fn obstacle(&self) -> Option<Obstacle<'a>> {
        if let ConditionState::Blocked(obstacle) = self.state { Some(obstacle) } else { None }
    }

    /// Adds an obstacle, unless the condition has one already.
    fn blocked_by(self, obstacle: Option<Obstacle<'a>>, observed: UnixSeconds) -> Self {
        match obstacle.filter(|_| self.obstacle().is_none()) {
            Some(obstacle) => {
                Self { state: ConditionState::Blocked(obstacle), observed: Some(observed), ..self }
            }
            None => self,
        }
    }
}
