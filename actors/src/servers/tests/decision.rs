//! Tests `decide`, which says whether a server may be reprovisioned, case by case.

use super::*;
use crate::model::{PartChange, PreflightResult};
use crate::renewal::assessment::Obstacle;
use crate::renewal::decision::{FleetState, RenewalDecision, RenewalSubject, WaitReason, decide};
use crate::renewal::pace::{Pace, Urgency};
use crate::renewal::rollback::Rollback;
use crate::renewal::schedule::RenewalSchedule;
use crate::renewal::window::RenewalWindow;
use crate::servers::record::ReprovisionRequest;

const HOUR: i64 = 3600;
/// The server's renewal is due from then on. Like `START`, it is at 8:00 UTC.
const DUE: i64 = START + 200 * DAY;
/// Within the last 2 % of its credential's life.
const LAST_DAY: i64 = START + YEAR - DAY;

const EMERGENCY: Urgency = Urgency::Emergency { is_expected_to_wait: false };
const EMERGENCY_WITH_WAIT: Urgency = Urgency::Emergency { is_expected_to_wait: true };

fn record(credential: ServerCredential) -> ServerRecord {
    ServerRecord::default().after(RecordEvent::OtherTokenShown(credential), UnixMillis::default()).unwrap()
}

/// A server with a token, which returns by itself once that has expired.
struct Case {
    record: ServerRecord,
    schedule: RenewalSchedule,
    preflight: Option<PreflightResult>,
    request: Option<ReprovisionRequest>,
    may_be_outdated: bool,
    is_ambiguous: bool,
    is_paused: bool,
    revision: &'static str,
    data_changed: i64,
}

impl Case {
    fn new(settings: RenewalSettings) -> Self {
        let settings = RenewalSettings { enabled: true, ..settings };
        Self {
            record: record(ServerCredential { returns_by_itself: Some(true), ..credential(START) }),
            schedule: RenewalSchedule::new(settings, Some(Duration::from_hours(365 * 24)), 2 * MINUTE),
            preflight: None,
            request: None,
            may_be_outdated: false,
            is_ambiguous: false,
            is_paused: false,
            revision: "4f2a",
            data_changed: 0,
        }
    }

    fn plain() -> Self {
        Self::new(RenewalSettings::default())
    }

    fn finding(reason: PreflightReason) -> Self {
        let preflight = Some(PreflightResult::new(Some((reason, "the cause".to_owned())), Vec::new()));
        Self { preflight, ..Self::plain() }
    }

    fn rollback(times: usize) -> Self {
        let mut case =
            Self::new(RenewalSettings { rollback: true, window: None, ..RenewalSettings::default() });
        case.record.rollback = Some(Rollback {
            cause: String::new(),
            at: at(DUE).millis(),
            revision: "4f2a".to_owned(),
            times,
            unreachable_network: None,
        });
        case
    }

    fn with_window(days: &[&str]) -> Self {
        let window = Some(RenewalWindow::of(days, "02:00-04:00", "UTC"));
        Self::new(RenewalSettings { rollback: false, window, ..RenewalSettings::default() })
    }

    fn requested(self, is_forced: bool) -> Self {
        Self {
            request: Some(ReprovisionRequest {
                at: at(DUE).millis(),
                is_forced,
                ..ReprovisionRequest::default()
            }),
            ..self
        }
    }

    fn on(&self, now: i64) -> RenewalDecision<'_> {
        let server = RenewalSubject {
            record: &self.record,
            preflight: self.preflight.as_ref(),
            request: self.request,
            renews: Some(at(DUE)),
            may_be_outdated: self.may_be_outdated,
            is_silent: false,
            is_ambiguous: self.is_ambiguous,
            backoff_until: None,
            network_obstacle: None,
        };
        let fleet = FleetState {
            schedule: &self.schedule,
            revision: self.revision.to_owned(),
            resumed_at: UnixMillis::default(),
            data_changed: at(self.data_changed).millis(),
            is_paused: self.is_paused,
            pace: Pace {
                wait_reasons: Vec::new(),
                tally: Arc::default(),
                max_failures: 5,
                concurrency: 1,
                max_concurrency: 2000,
            },
            is_unpredictable_in_progress: false,
            has_unpredictable_returned: false,
        };
        decide(&server, &fleet, at(now).millis())
    }
}

const fn call(urgency: Urgency) -> RenewalDecision<'static> {
    RenewalDecision::Reprovision { urgency }
}

const fn obstacle<'a>(decision: &RenewalDecision<'a>) -> Option<Obstacle<'a>> {
    if let RenewalDecision::Blocked { because } = decision { Some(*because) } else { None }
}

const fn wait(until: i64, because: WaitReason) -> RenewalDecision<'static> {
    RenewalDecision::Wait { until: Some(at(until)), because }
}

const fn blocked(because: Obstacle<'static>) -> RenewalDecision<'static> {
    RenewalDecision::Blocked { because }
}

#[test]
fn server_is_reprovisioned_when_it_is_due_or_requested() {
    assert_eq!(Case::plain().on(DUE - 1), wait(DUE, WaitReason::NotDue));
    assert_eq!(Case::plain().on(DUE), call(Urgency::Due));
    assert_eq!(Case::plain().on(LAST_DAY), call(EMERGENCY));
    assert_eq!(Case::plain().requested(false).on(DUE - 1), call(Urgency::Due));
}

#[test]
fn pause_delays_even_a_forced_request() {
    let paused = Case { is_paused: true, ..Case::plain().requested(true) };

    assert_eq!(paused.on(DUE), RenewalDecision::Wait { until: None, because: WaitReason::Paused });
}

#[test]
fn server_is_only_renewed_if_it_can_return_with_better_credentials() {
    use Obstacle::*;
    let jwt_ends = ProvisioningJwtEnds { is_now: true };
    let old = credential(START);
    let token = |expires: Option<i64>| ServerCredential { provisioning_jwt_expires: expires.map(at), ..old };
    let ca = |expires| ServerCredential { ca_expires: Some(at(expires)), ..old };

    for (credential, signer, automatic, requested) in [
        (old, Some(START + YEAR + 1), None, None),
        (old, Some(START + YEAR), Some(SignerEndsFirst), Some(SignerEndsFirst)),
        (token(Some(DUE + 100)), None, Some(jwt_ends), Some(jwt_ends)),
        (token(None), None, Some(ProvisioningJwtUnknown), None),
        (ca(START + YEAR), None, Some(CaEndsFirst), Some(CaEndsFirst)),
        (ca(START + 2 * YEAR), None, None, None),
        (ServerCredential { not_extended: true, ..old }, None, Some(NotExtended), None),
    ] {
        let mut case = Case { record: record(credential), ..Case::plain() };
        case.schedule.signer_expires = signer.map(at);
        // Another server has just got the same CA, so none is reprovisioned to look for a new one.
        case.schedule.add(&host(2), &record(ServerCredential { issued: at(DUE), ..credential }));

        assert_eq!(obstacle(&case.on(DUE)), automatic, "{credential:?}");
        assert_eq!(obstacle(&case.requested(false).on(DUE)), requested, "{credential:?}");
    }
}

#[test]
fn new_signer_is_tried_once_below_ending_root() {
    let ends = START + YEAR;
    let old =
        ServerCredential { ca_expires: Some(at(ends)), returns_by_itself: Some(true), ..credential(DUE) };
    let old = ServerCredential { expires: Some(at(ends)), ..old };
    let mut case = Case { record: record(old), ..Case::plain() };
    case.schedule.add(&host(1), &case.record);

    case.schedule.note_own_ca(at(ends), at(DUE + DAY));
    assert_eq!(case.on(DUE + DAY), blocked(Obstacle::CaEndsFirst), "it lasts no longer");

    case.schedule.note_own_ca(at(ends + YEAR), at(DUE + 2 * DAY));
    assert!(case.on(DUE + 2 * DAY).is_in_line());
    assert!(case.on(ends - 60).is_in_line(), "also in the old CA's last minute");

    case.schedule.add(&host(2), &record(ServerCredential { issued: at(DUE + 3 * DAY), ..old }));
    case.schedule.note_own_ca(at(ends + YEAR), at(DUE + 4 * DAY));
    assert_eq!(case.on(DUE + 4 * DAY), blocked(Obstacle::CaEndsFirst), "the root still ends");
}

#[test]
fn renewal_that_would_fail_needs_force_or_an_emergency() {
    let failure = Obstacle::Preflight(PreflightReason::WouldDefer, "the cause");
    let deferred = || Case::finding(PreflightReason::WouldDefer);

    assert_eq!(deferred().on(DUE), blocked(failure));
    assert_eq!(deferred().requested(false).on(DUE), blocked(failure));
    assert_eq!(deferred().requested(true).on(DUE), call(Urgency::Due));
    assert_eq!(deferred().on(LAST_DAY), call(EMERGENCY_WITH_WAIT));

    assert_eq!(Case { may_be_outdated: true, ..deferred() }.on(LAST_DAY), blocked(failure));
    for reason in [PreflightReason::BrokerGone, PreflightReason::BrokerSilent, PreflightReason::LabelsUnknown]
    {
        let failure = Obstacle::Preflight(reason, "the cause");
        assert_eq!(Case::finding(reason).on(DUE), blocked(failure));
        assert_eq!(Case::finding(reason).on(LAST_DAY), blocked(failure));
    }
}

#[test]
fn cloned_name_needs_force_or_an_emergency() {
    let cloned = || Case { is_ambiguous: true, ..Case::plain() };

    assert_eq!(cloned().on(DUE), blocked(Obstacle::Cloned));
    assert_eq!(cloned().requested(false).on(DUE), blocked(Obstacle::Cloned));
    assert_eq!(cloned().requested(true).on(DUE), call(Urgency::Due));
    assert_eq!(cloned().on(LAST_DAY), call(EMERGENCY));
}

#[test]
fn token_gets_an_emergency_renewal_unless_its_server_returns_by_itself() {
    let obstacle = Obstacle::SignerEndsFirst;
    for (returns, expected) in [
        (Some(true), blocked(obstacle)),
        (Some(false), call(EMERGENCY_WITH_WAIT)),
        (None, call(EMERGENCY_WITH_WAIT)),
    ] {
        let mut case = Case::plain();
        case.record.credential.returns_by_itself = returns;
        case.schedule.signer_expires = Some(at(START + YEAR));

        assert_eq!(case.on(LAST_DAY), expected, "{returns:?}");
    }
}

#[test]
fn shutdown_waits_for_a_request_by_name() {
    let case = |rollback| Case {
        preflight: Some(PreflightResult::new(None, vec![PartChange::shutdown()])),
        ..Case::new(RenewalSettings { rollback, window: None, ..RenewalSettings::default() })
    };
    let informed = Some(ReprovisionRequest {
        at: at(DUE).millis(),
        expects_shutdown: true,
        ..ReprovisionRequest::default()
    });

    assert_eq!(case(false).on(DUE), blocked(Obstacle::WouldShutDown));
    assert_eq!(case(true).on(DUE), blocked(Obstacle::WouldShutDown));
    assert_eq!(case(true).on(LAST_DAY), call(Urgency::Emergency { is_expected_to_wait: true }));
    assert_eq!(Case { request: informed, ..case(true) }.on(DUE), call(Urgency::Due));
}

#[test]
fn rolled_back_server_gets_three_more_attempts() {
    for (times, minutes) in [(1, 2), (2, 8), (3, 32)] {
        let retry = DUE + minutes * 60;
        assert_eq!(Case::rollback(times).on(retry - 1), wait(retry, WaitReason::Rollback));
        assert_eq!(Case::rollback(times).on(retry), call(Urgency::Due));
    }

    let later = DUE + DAY;
    assert_eq!(Case::rollback(4).on(later), blocked(Obstacle::RolledBack("")));
    assert_eq!(Case { revision: "77aa", ..Case::rollback(4) }.on(later), call(Urgency::Due));
    assert_eq!(Case { data_changed: DUE + 1, ..Case::rollback(4) }.on(later), call(Urgency::Due));
    assert_eq!(Case::rollback(4).on(LAST_DAY), call(EMERGENCY_WITH_WAIT));
}

#[test]
fn only_due_servers_with_time_left_wait_for_the_window() {
    let case = Case::with_window;
    let opens = DUE + 18 * HOUR;

    assert_eq!(case(&[]).on(DUE), wait(opens, WaitReason::Window));
    assert_eq!(case(&[]).on(opens), call(Urgency::Due));
    assert_eq!(case(&[]).on(opens + 2 * HOUR), wait(opens + DAY, WaitReason::Window));
    assert_eq!(case(&[]).requested(false).on(DUE), call(Urgency::Due));

    // It expires on a Saturday, and this is the Thursday of the week before.
    assert_eq!(case(&["wed"]).on(START + YEAR - 9 * DAY), call(Urgency::Due));
}

#[test]
fn server_that_misses_its_windows_is_renewed_in_the_last_tenth_of_its_life() {
    let case = Case::with_window(&[]);
    let last_tenth = START + YEAR / 10 * 9;

    assert_eq!(case.on(last_tenth - HOUR), wait(last_tenth, WaitReason::Window));
    assert_eq!(case.on(last_tenth), call(Urgency::Due));
}

#[test]
fn server_does_not_wait_for_a_window_that_its_provisioning_jwt_will_not_see() {
    let mut case = Case::with_window(&[]);
    case.record.credential.provisioning_jwt_expires = Some(at(DUE + 17 * HOUR));

    assert_eq!(case.on(DUE), call(Urgency::Due));
}
