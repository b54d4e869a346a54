//! Can this server be renewed? [`conditions`] is the only answer, and every screen folds it.
//!
//! Each condition is unknown until there is evidence for it, or an obstacle, however far away. Conditions only
//! inform: `decision.rs` says whether a server is called.

mod words;

use std::borrow::Cow;
use std::time::Duration;

use quartermaster_proto::choria::Identity;
use quartermaster_proto::internal::CallAnswer;

use super::RolloutState;
use super::decision::{CallObstacle, CallSubject, can_return, why_no_time_is_gained};
use super::diffs::DiffStanding;
use super::questions::ServerAnswer;
use super::record::{RecordPhase, ServerRecord};
use super::schedule::RenewalSchedule;
use crate::model::conditions::{ConditionKind as Kind, ConditionStatus};
use crate::model::{OwnCredential, Rehearsal, RehearsalReason, VAULT_TOKEN};
use crate::rollout::time::{UnixMillis, UnixSeconds};

/// An older answer is no evidence.
const ANSWER_LASTS: Duration = Duration::from_hours(3 * 24);

/// Why a condition has its status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ground<'a> {
    Answered,
    SentPolicy,
    Rehearsed,
    Confirmed,
    /// A reason that rehearsals name too.
    Found(RehearsalReason, Cow<'a, str>),
    GainsNoTime(CallObstacle<'static>),
    /// With the configuration key of our login.
    LoginEnds(&'a str),
    ShutsDown,
    DiffIsHeld,
    Failed(&'a str),
    NotAsked,
    NoAnswer,
    /// It is no longer asked, and its last answer was a refusal or unclear.
    DidNotAgree,
    NotObserved,
}

#[derive(Debug, Clone)]
pub struct Condition<'a> {
    pub kind: Kind,
    pub ground: Ground<'a>,
    pub observed: Option<UnixSeconds>,
}

/// All that the conditions of one server follow from.
pub struct Observations<'a> {
    pub server: CallSubject<'a>,
    pub rehearsed: Option<UnixSeconds>,
    /// The site's files have changed since.
    pub is_superseded: bool,
    /// A digest of our login, unless nobody is asked.
    pub asks_as: Option<u64>,
    pub logins: &'a [OwnCredential],
    pub schedule: &'a RenewalSchedule,
}

pub struct Conditions<'a>(pub [Condition<'a>; 6]);

pub fn conditions<'a>(known: &Observations<'a>, now: UnixSeconds) -> Conditions<'a> {
    let Observations { server, schedule, .. } = known;
    let record = server.record;
    let due = server.renews.filter(|_| !server.may_be_outdated).map(|due| due.max(now));

    // We extend Vault's token ourselves.
    let ending_login =
        known.logins.iter().find(|login| login.key != VAULT_TOKEN && Some(UnixSeconds(login.expires)) <= due);
    let ending_jwt = due.filter(|due| !can_return(record, schedule, *due)).map(|_| {
        let detail = if can_return(record, schedule, now) {
            "its provisioning.jwt expires before its renewal".into()
        } else {
            CallObstacle::ProvisioningExpired.to_string().into()
        };
        Ground::Found(RehearsalReason::ProvisioningJwt, detail)
    });
    // A shorter validity only delays a renewal, so this is judged at the last moment.
    let last_moment = due.and(record.credential.expires);
    let no_gain = last_moment.and_then(|at| why_no_time_is_gained(record, schedule, false, at.max(now)));

    Conditions([
        known.obeys(now),
        known.rehearsed(Kind::Returns).unless(ending_jwt, now),
        known.rehearsed(Kind::Decided).unless(server.would_shut_down().then_some(Ground::ShutsDown), now),
        known
            .rehearsed(Kind::Signed)
            .unless(no_gain.map(Ground::GainsNoTime), now)
            .unless(ending_login.map(|login| Ground::LoginEnds(&login.key)), now),
        known.rehearsed(Kind::Steps),
        last_attempt(record),
    ])
}

impl<'a> Observations<'a> {
    fn rehearsed(&self, kind: Kind) -> Condition<'a> {
        let not_yet =
            Ground::Found(RehearsalReason::NotRehearsed, "not rehearsed since the last change".into());
        let Some(found) = self.server.rehearsal else {
            return Condition { kind, ground: not_yet, observed: None };
        };

        let findings = found.checks.findings.iter().map(|(reason, detail)| (*reason, detail));
        let findings = findings.chain(found.reason.map(|reason| (reason, &found.detail)));
        let mut findings = findings.map(|(reason, detail)| (found.checks.for_promise(reason), detail));
        let ground = match findings.find(|(reason, _)| Kind::of(*reason) == kind) {
            Some((reason, detail)) => Ground::Found(reason, detail.into()),
            None if self.is_superseded => not_yet,
            None if found.checks.observed.contains(&kind) => Ground::Rehearsed,
            None => Ground::NotObserved,
        };
        Condition { kind, ground, observed: self.rehearsed }
    }

    /// The answer says nothing about the provisioning token, which the rehearsal checks.
    fn obeys(&self, now: UnixSeconds) -> Condition<'a> {
        let rehearsed = self.rehearsed(Kind::Obeys);
        let last = self.server.record.answer;
        let answer = last.filter(|answer| Some(answer.login) == self.asks_as);
        if let Some(refusal) = answer.filter(|answer| answer.says == CallAnswer::Refuses) {
            let ground =
                Ground::Found(RehearsalReason::WouldRefuse, "it says that it would refuse its call".into());
            return rehearsed.unless(Some(ground), refusal.at);
        }
        let Some(found) = self.server.rehearsal.filter(|_| rehearsed.ground == Ground::Rehearsed) else {
            return rehearsed;
        };

        let is_recent = |answer: &ServerAnswer| now.since(answer.at) < ANSWER_LASTS;
        // Only the instance that renews asks, and it may have another login.
        let agrees_with_other =
            answer.is_none() && last.filter(is_recent).is_some_and(|last| last.says == CallAnswer::Allows);
        // Such an answer shows that the server may no longer have what it was sent.
        let objection = last.filter(|last| matches!(last.says, CallAnswer::Refuses | CallAnswer::Unclear));

        let is_asked = self.asks_as.is_some() && found.checks.is_askable && !agrees_with_other;
        let (ground, observed) = match answer.filter(is_recent) {
            Some(answer) if answer.says == CallAnswer::Allows => (Ground::Answered, Some(answer.at)),
            Some(answer) => (Ground::NoAnswer, Some(answer.at)),
            None if is_asked => (Ground::NotAsked, None),
            None if objection.is_some() => (Ground::DidNotAgree, objection.map(|answer| answer.at)),
            None if found.checks.is_allowed => {
                (Ground::SentPolicy, Some(self.server.record.credential.issued))
            }
            None => (Ground::NotObserved, None),
        };
        Condition { kind: Kind::Obeys, ground, observed }
    }
}

fn last_attempt(record: &ServerRecord) -> Condition<'_> {
    let ground = if let Some(refusal) = &record.refusal {
        Ground::Found(RehearsalReason::CallRefused, refusal.into())
    } else if let Some(failure) = record.put_back_failure() {
        Ground::Found(RehearsalReason::PutBack, failure.into())
    } else if let Some(failure) = &record.failure {
        Ground::Failed(failure)
    } else if matches!(record.phase(), RecordPhase::Serving | RecordPhase::Absent) {
        Ground::Confirmed
    } else {
        Ground::NotObserved
    };
    Condition { kind: Kind::LastAttempt, ground, observed: Some(record.since.max(record.seen).seconds()) }
}

impl<'a> Condition<'a> {
    /// The first obstacle stays.
    fn unless(self, obstacle: Option<Ground<'a>>, observed: UnixSeconds) -> Self {
        match obstacle {
            Some(ground) if self.status() != ConditionStatus::False => {
                Self { ground, observed: Some(observed), ..self }
            }
            _ => self,
        }
    }

    pub const fn status(&self) -> ConditionStatus {
        match self.ground {
            Ground::Answered | Ground::SentPolicy | Ground::Rehearsed | Ground::Confirmed => {
                ConditionStatus::True
            }
            Ground::Found(reason, _) if reason.is_failure() => ConditionStatus::False,
            Ground::GainsNoTime(_)
            | Ground::LoginEnds(_)
            | Ground::ShutsDown
            | Ground::DiffIsHeld
            | Ground::Failed(_) => ConditionStatus::False,
            Ground::Found(..)
            | Ground::NotAsked
            | Ground::NoAnswer
            | Ground::DidNotAgree
            | Ground::NotObserved => ConditionStatus::Unknown,
        }
    }
}

impl<'a> Conditions<'a> {
    /// The first that is false, or else unknown. `None` if the server can be renewed.
    pub fn weakest(&self) -> Option<&Condition<'a>> {
        self.0
            .iter()
            .filter(|condition| condition.status() != ConditionStatus::True)
            .min_by_key(|condition| condition.status())
    }

    /// Adds what only the whole fleet shows. The verdict has that as a hold, so its counts leave it out.
    pub fn with_standing(self, standing: &DiffStanding, now: UnixSeconds) -> Self {
        let is_held = matches!(standing, DiffStanding::Held(_));
        Self(self.0.map(|condition| {
            let obstacle = (is_held && condition.kind == Kind::Decided).then_some(Ground::DiffIsHeld);
            condition.unless(obstacle, now)
        }))
    }

    pub fn gains_no_time(&self) -> Option<CallObstacle<'static>> {
        self.0.iter().find_map(|condition| match condition.ground {
            Ground::GainsNoTime(obstacle) => Some(obstacle),
            _ => None,
        })
    }

    /// The rehearsal, with the failures that only the record shows. That of the last attempt says most.
    pub fn fold_into<'r>(&self, found: &'r Rehearsal) -> Cow<'r, Rehearsal> {
        let failure = self.0.iter().rev().find_map(|condition| match &condition.ground {
            Ground::Found(reason, detail) if reason.is_failure() && !found.would_fail() => {
                Some((*reason, detail.to_string()))
            }
            _ => None,
        });
        failure.map_or(Cow::Borrowed(found), |failure| {
            Cow::Owned(Rehearsal::new(Some(failure), found.changes.clone()))
        })
    }
}

impl RolloutState {
    pub fn conditions_of<'a>(
        &'a self,
        host: &Identity,
        record: &'a ServerRecord,
        now: UnixMillis,
    ) -> Conditions<'a> {
        let rehearsals = &self.records.rehearsals;
        let known = Observations {
            server: self.subject(host, record, now),
            rehearsed: rehearsals.found_at(host).map(UnixMillis::seconds),
            is_superseded: rehearsals.predates_change(host),
            asks_as: self.records.questions.asks_as(),
            logins: self.logins(),
            schedule: self.records.schedule(),
        };
        conditions(&known, now.seconds())
    }
}
