//! May we call this server? [`decide`] is the only answer: the loop acts on it, and `reprovision` shows it.
//!
//! It asks three things in turn. Is a call wanted? Would it do good? Is this the moment? An obstacle to the
//! second needs a change at the site, while a reason to wait passes by itself or with its own brake.

use super::diffs::{DiffStanding, DiffTallies, ReplyDiff};
use super::pace::{Pace, RenewalHold, Urgency};
use super::put_back::SiteChanges;
use super::record::{CallRequest, RecordPhase, ServerRecord};
use super::schedule::RenewalSchedule;
use crate::model::{Rehearsal, RehearsalReason};
use crate::rollout::time::{UnixMillis, UnixSeconds};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CallDecision<'a> {
    Call {
        urgency: Urgency,
    },
    Wait {
        /// `None` if it doesn't depend on the time alone.
        until: Option<UnixSeconds>,
        because: WaitReason,
    },
    Blocked {
        because: CallObstacle<'a>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WaitReason {
    #[error("it is being provisioned")]
    InProgress,
    #[error("its renewal is not due")]
    NotDue,
    #[error("it was put back, and is tried again later")]
    PutBack,
    #[error("it waits for `renewal.window`")]
    Window,
    #[error("it does not answer, and is called when it is back")]
    Silent,
    #[error("its last call had no effect")]
    Refused,
    #[error("provisioning is paused")]
    Paused,
    #[error("another server of which little is known goes first")]
    UnknownIsAway,
    #[error("other servers are trying the change that it would get")]
    DiffIsFull,
    #[error(transparent)]
    Brake(RenewalHold),
    #[error("it waits for its turn")]
    Turn,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CallObstacle<'a> {
    #[error(
        "its provisioning.jwt has expired or is about to, so it could not return; replace the file on the server"
    )]
    ProvisioningExpired,
    #[error(
        "the expiry of its provisioning.jwt is unknown; run `quartermaster reprovision NAME --why REASON` once"
    )]
    ProvisioningUnknown,
    #[error(
        "a new token would not last longer; check the expiry of `jwt_signing_token`, and `server_jwt_validity`"
    )]
    SignerEndsFirst,
    #[error(
        "a new certificate would not last longer, because the CA expires; replace the CA, see docs/rotation.md"
    )]
    CaEndsFirst,
    #[error(
        "its last renewal did not extend its credentials; correct its validity, then run `quartermaster reprovision NAME --why REASON`"
    )]
    NotExtended,
    /// With what its rehearsal has found.
    #[error("{0}")]
    WouldFail(&'a str),
    #[error(
        "the rules would shut it down; if that is intended, run `quartermaster reprovision NAME --why REASON`"
    )]
    WouldShutDown,
    #[error(
        "it was put back each time; correct the cause, then run `quartermaster reprovision NAME --why REASON`"
    )]
    OutOfRetries,
    #[error(
        "other servers did not serve again with the change that it would get; see `quartermaster status`"
    )]
    DiffIsHeld,
}

impl CallObstacle<'_> {
    /// Whether a call would work, but give the server no more time.
    pub const fn gains_no_time(self) -> bool {
        matches!(self, Self::SignerEndsFirst | Self::CaEndsFirst | Self::NotExtended)
    }
}

impl CallDecision<'_> {
    /// Whether nothing but the state of the fleet keeps the server from being called.
    pub const fn is_in_line(&self) -> bool {
        use WaitReason::{Brake, DiffIsFull, Paused, Turn, UnknownIsAway};
        matches!(
            self,
            Self::Call { .. }
                | Self::Wait { because: Paused | UnknownIsAway | DiffIsFull | Brake(_) | Turn, .. }
        )
    }
}

/// All that is known of one server.
#[derive(Debug, Clone, Copy)]
pub struct CallSubject<'a> {
    pub record: &'a ServerRecord,
    pub rehearsal: Option<&'a Rehearsal>,
    pub request: Option<CallRequest>,
    /// When its renewal is due. `None` if it has none.
    pub renews: Option<UnixSeconds>,
    /// It may have newer credentials than its record says.
    pub may_be_outdated: bool,
    /// It did not answer when it was last asked.
    pub is_silent: bool,
    /// The end of the delay after an attempt that did not reach it, or that it has refused.
    pub rests_until: Option<UnixSeconds>,
}

impl CallSubject<'_> {
    /// Whether we can't predict if it would return from a call.
    pub fn is_unknown(&self) -> bool {
        self.record.is_unknown(self.rehearsal)
    }

    /// Whether a call would change the server, make it known, or clear a finding. Remedies recommend such calls.
    fn gains_more_than_time(&self) -> bool {
        let record = self.record;
        let has_finding = record.put_back.is_some() || record.refusal.is_some() || record.owes_steps();
        has_finding
            || self.is_unknown()
            || self.may_be_outdated
            || self.rehearsal.is_some_and(Rehearsal::is_outdated)
    }

    /// What a call would change, by its rehearsal or else by its last call under this revision.
    pub fn diff(&self, revision: &str) -> Option<ReplyDiff> {
        if let Some(found) = self.rehearsal.filter(|found| !found.lacks_reply()) {
            return Some(ReplyDiff::of(&found.changes));
        }

        let is_current = self.record.put_back.as_ref().is_some_and(|put_back| put_back.revision == revision);
        self.record.withheld_diff().filter(|_| is_current).cloned()
    }

    /// Old dates must not take a server down that may have plenty of time.
    fn is_at_last_moment(&self, schedule: &RenewalSchedule, now: UnixSeconds) -> bool {
        self.is_due(now) && !self.may_be_outdated && schedule.is_about_to_expire(&self.record.credential, now)
    }

    pub fn is_due(&self, now: UnixSeconds) -> bool {
        self.renews.is_some_and(|at| at <= now)
    }

    pub fn is_forced(&self, now: UnixSeconds) -> bool {
        self.request.is_some_and(|request| request.forces(now))
    }

    pub fn would_shut_down(&self) -> bool {
        self.rehearsal.is_some_and(Rehearsal::shuts_down)
    }

    /// Whether the operator who asked for it was shown that it would be shut down.
    pub fn is_meant_to_shut_down(&self) -> bool {
        self.would_shut_down() && self.request.is_some_and(|request| request.expects_shutdown)
    }
}

/// All that is known of the fleet. It is the same for every server.
#[derive(Debug, Clone)]
pub struct CallConditions<'a> {
    pub schedule: &'a RenewalSchedule,
    /// The latest revision.
    pub revision: String,
    pub resumed: UnixMillis,
    pub data_changed: UnixMillis,
    pub is_paused: bool,
    pub pace: Pace,
    pub diffs: DiffTallies,
    /// A server of which little is known has been called, and has not returned yet.
    pub is_unknown_away: bool,
    /// Such a server has returned since the last request.
    pub has_unknown_returned: bool,
}

impl CallConditions<'_> {
    pub fn changes(&self) -> SiteChanges<'_> {
        SiteChanges { revision: &self.revision, resumed: self.resumed, data_changed: self.data_changed }
    }
}

pub fn decide<'a>(server: &CallSubject<'a>, fleet: &CallConditions<'_>, now: UnixMillis) -> CallDecision<'a> {
    let phase = server.record.phase();
    if phase.is_under_way() || phase == RecordPhase::Returned {
        return CallDecision::Wait { until: None, because: WaitReason::InProgress };
    }
    if server.request.is_none() && !server.is_due(now.seconds()) {
        return CallDecision::Wait { until: server.renews, because: WaitReason::NotDue };
    }

    let urgency = match weigh(server, fleet, now.seconds()) {
        Ok(found) => found,
        Err(because) => return CallDecision::Blocked { because },
    };

    let standing = diff_standing(server, fleet);
    let urgency = match &standing {
        DiffStanding::Held(_) if !server.is_at_last_moment(fleet.schedule, now.seconds()) => {
            return CallDecision::Blocked { because: CallObstacle::DiffIsHeld };
        }
        DiffStanding::Held(held) if !held.was_confirmed => Urgency::LastCall,
        _ => urgency,
    };

    if let Some((until, because)) = own_delay(server, fleet, urgency, now.seconds()) {
        return CallDecision::Wait { until: Some(until), because };
    }
    match fleet_delay(server, fleet, urgency, now) {
        Some(because) => CallDecision::Wait { until: None, because },
        None if standing == DiffStanding::Full && urgency < Urgency::LastCall => {
            CallDecision::Wait { until: None, because: WaitReason::DiffIsFull }
        }
        None => CallDecision::Call { urgency },
    }
}

/// An unknown diff is judged in the server's cycle.
pub fn diff_standing(server: &CallSubject<'_>, fleet: &CallConditions<'_>) -> DiffStanding {
    if fleet.diffs.is_empty() {
        return DiffStanding::Open;
    }
    server.diff(&fleet.revision).map_or(DiffStanding::Open, |diff| fleet.diffs.standing(&diff))
}

/// Whether a wanted call would do good, and how urgent it is.
fn weigh<'a>(
    server: &CallSubject<'a>,
    fleet: &CallConditions<'_>,
    now: UnixSeconds,
) -> Result<Urgency, CallObstacle<'a>> {
    let schedule = fleet.schedule;
    let credential = &server.record.credential;
    let is_requested = server.request.is_some();

    let is_last_moment = server.is_at_last_moment(schedule, now);
    // New credentials would end no later, and with expired ones it could not even be called.
    let is_called_to_wait = is_last_moment
        && credential.provisioning_expires.is_some()
        && schedule.may_lock_out(credential)
        && date_obstacle(server.record, schedule, false, now).is_some_and(CallObstacle::gains_no_time);
    let urgency =
        if is_called_to_wait { Urgency::LastCall } else { schedule.urgency(credential, is_requested, now) };
    if server.is_forced(now) {
        return Ok(urgency);
    }

    if let Some(obstacle) = date_obstacle(server.record, schedule, is_requested, now) {
        let may_get_new_ca = obstacle == CallObstacle::CaEndsFirst && schedule.may_have_new_ca(now);
        let brings_a_change = is_requested && obstacle.gains_no_time() && server.gains_more_than_time();
        if !(is_called_to_wait || may_get_new_ca || brings_a_change) {
            return Err(obstacle);
        }
    }

    if let Some(found) = server.rehearsal
        && let Some(reason) = found.reason.filter(|reason| reason.is_failure())
    {
        let failure = CallObstacle::WouldFail(&found.detail);
        // A server that refuses keeps serving, so it can be asked sooner. If it obeys, its cycle may fail for
        // another reason, so this is an ordinary call, to which all brakes apply.
        let is_worth_a_try = reason == RehearsalReason::CallerDenied
            && server.record.refusal.is_none()
            && server.is_due(now)
            && schedule.is_short_of_time(credential, now);

        return if is_last_moment && !reason.forbids_last_call() {
            Ok(Urgency::LastCall)
        } else if is_worth_a_try {
            Ok(Urgency::Hurried)
        } else {
            Err(failure)
        };
    }

    if schedule.puts_back() && server.would_shut_down() && !server.is_meant_to_shut_down() {
        return Err(CallObstacle::WouldShutDown);
    }

    match &server.record.put_back {
        Some(_) if is_last_moment => Ok(Urgency::LastCall),
        Some(put_back) if put_back.retry_at(fleet.changes(), schedule.confirm_within).is_none() => {
            Err(CallObstacle::OutOfRetries)
        }
        _ => Ok(urgency),
    }
}

/// What the expiry dates of the server, our signer and the CA say against a call.
fn date_obstacle(
    record: &ServerRecord,
    schedule: &RenewalSchedule,
    is_requested: bool,
    now: UnixSeconds,
) -> Option<CallObstacle<'static>> {
    if !can_return(record, schedule, now) {
        return Some(CallObstacle::ProvisioningExpired);
    }

    // Such a server may be unable to return, so only an operator can take that risk.
    let is_unknown = record.credential.provisioning_expires.is_none() && !is_requested;
    why_no_time_is_gained(record, schedule, is_requested, now)
        .or_else(|| is_unknown.then_some(CallObstacle::ProvisioningUnknown))
}

/// Whether its provisioning.jwt would outlast a call at this time, as far as we know.
pub(super) fn can_return(record: &ServerRecord, schedule: &RenewalSchedule, at: UnixSeconds) -> bool {
    record.credential.provisioning_expires.is_none_or(|expires| expires > at + schedule.confirm_within)
}

pub(super) fn why_no_time_is_gained(
    record: &ServerRecord,
    schedule: &RenewalSchedule,
    is_requested: bool,
    now: UnixSeconds,
) -> Option<CallObstacle<'static>> {
    let credential = &record.credential;
    let old_expiry = credential.expires.unwrap_or(now).max(now);
    let signer_ends = schedule.signer_expires.unwrap_or(UnixSeconds::END);
    // An operator may call a server for a new configuration, even if its next token is shorter.
    let new_token_expiry = schedule
        .token_validity
        .map(|validity| if is_requested { signer_ends } else { signer_ends.min(now + validity) });

    if new_token_expiry.is_some_and(|expiry| expiry <= old_expiry) {
        Some(CallObstacle::SignerEndsFirst)
    } else if credential.ca_expires.is_some()
        && schedule.ca.is_some_and(|ca| credential.ends_with(ca.expires))
    {
        Some(CallObstacle::CaEndsFirst)
    } else if credential.not_extended && !is_requested {
        Some(CallObstacle::NotExtended)
    } else {
        None
    }
}

/// Until when this server waits, whatever the others do.
fn own_delay(
    server: &CallSubject<'_>,
    fleet: &CallConditions<'_>,
    urgency: Urgency,
    now: UnixSeconds,
) -> Option<(UnixSeconds, WaitReason)> {
    let schedule = fleet.schedule;
    let put_back = server.record.put_back.as_ref().filter(|_| urgency < Urgency::LastCall);
    let retry_at = put_back.and_then(|put_back| put_back.retry_at(fleet.changes(), schedule.confirm_within));

    let due = server.renews.filter(|_| server.request.is_none());
    let window = due.and_then(|due| schedule.wait_for_window(&server.record.credential, due, now));
    // The schedule spaces the attempts of a due server that answers, and more closely as its time runs out.
    let rests_until = server.rests_until.filter(|_| server.is_silent || !server.is_due(now));

    let delays = [
        (retry_at.map(UnixMillis::seconds), WaitReason::PutBack),
        (window, WaitReason::Window),
        (rests_until, if server.is_silent { WaitReason::Silent } else { WaitReason::Refused }),
    ];
    delays.into_iter().find_map(|(until, because)| Some((until.filter(|until| now < *until)?, because)))
}

/// Why no server of this urgency may be taken out of service now.
fn fleet_delay(
    server: &CallSubject<'_>,
    fleet: &CallConditions<'_>,
    urgency: Urgency,
    now: UnixMillis,
) -> Option<WaitReason> {
    if fleet.is_paused {
        return Some(WaitReason::Paused);
    }

    // Hurry if the backlog would take more than half of the time that this server has left.
    let expires = server.record.credential.expires;
    let is_behind = expires.is_some_and(|expires| {
        expires < now.seconds() || expires.since(now.seconds()) / 2 < fleet.pace.backlog_takes
    });
    let urgency = if is_behind { urgency.max(Urgency::Hurried) } else { urgency };

    // Unknown servers may all be unable to return. Once one has, those in a hurry may follow together.
    let may_follow = fleet.has_unknown_returned && urgency > Urgency::Due;
    if server.is_unknown() && fleet.is_unknown_away && !may_follow {
        return Some(WaitReason::UnknownIsAway);
    }

    let requested = server.request.map(|request| request.at);
    // Only a server that is known to be spared can show that the shutdowns have ended.
    let is_poor_probe = matches!(fleet.pace.hold, Some(RenewalHold::Retiring(..)))
        && urgency < Urgency::Expiring
        && !server.rehearsal.is_some_and(Rehearsal::is_known_to_stay);
    if !is_poor_probe && fleet.pace.has_room(urgency, requested, now) {
        return None;
    }
    Some(fleet.pace.hold.clone().map_or(WaitReason::Turn, WaitReason::Brake))
}
