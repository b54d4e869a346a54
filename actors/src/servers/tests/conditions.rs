//! Tests the six conditions for a server's renewal, case by case.

use quartermaster_proto::choria::authorization_check::AuthorizationAnswer;

use super::*;
use crate::model::conditions::{CONDITION_REASONS, ConditionKind as Kind, ConditionStatus, PreflightChecks};
use crate::model::{OwnCredential, PartChange, PreflightResult};
use crate::renewal::assessment::{Condition, Observations, conditions};
use crate::renewal::authorization_schedule::AuthorizationResult;
use crate::renewal::decision::RenewalSubject;
use crate::renewal::rollback::Rollback;
use crate::renewal::schedule::RenewalSchedule;

const NOW: i64 = START + 10 * DAY;
const DUE: i64 = START + 200 * DAY;
const OUR_LOGIN: u64 = 1;
const OTHER_LOGIN: u64 = 2;
const CHECKED: [Kind; 5] = [Kind::Obeys, Kind::Returns, Kind::Decided, Kind::Signed, Kind::Steps];

/// A server for which all conditions are true.
struct Case {
    record: ServerRecord,
    schedule: RenewalSchedule,
    /// `None` if the server has had no preflight check.
    checks: Option<PreflightChecks>,
    changes: Vec<PartChange>,
    is_superseded: bool,
    active_client_identity: Option<u64>,
    own_credentials: Vec<OwnCredential>,
}

impl Case {
    fn new() -> Self {
        let settings = RenewalSettings { enabled: true, ..RenewalSettings::default() };
        let discovered = RecordEvent::OtherTokenShown(credential(START));
        let checks = PreflightChecks {
            observed: CHECKED.to_vec(),
            is_allowed: true,
            supports_authorization_check: true,
            ..PreflightChecks::default()
        };

        let mut case = Self {
            record: ServerRecord::default().after(discovered, at(START).millis()).unwrap(),
            schedule: RenewalSchedule::new(settings, Some(Duration::from_hours(365 * 24)), 2 * MINUTE),
            checks: Some(checks),
            changes: Vec::new(),
            is_superseded: false,
            active_client_identity: Some(OUR_LOGIN),
            own_credentials: Vec::new(),
        };
        case.answer(AuthorizationAnswer::Allows, 1, OUR_LOGIN);
        case
    }

    fn answer(&mut self, says: AuthorizationAnswer, days_ago: i64, client_identity: u64) {
        self.record.authorization_result =
            Some(AuthorizationResult { says, at: at(NOW - days_ago * DAY), client_identity });
    }

    fn checks(&mut self) -> &mut PreflightChecks {
        self.checks.as_mut().unwrap()
    }

    /// The conditions that are not true, each with its reason.
    fn gaps(&self) -> Vec<(Kind, ConditionStatus, &'static str)> {
        let preflight = self
            .checks
            .clone()
            .map(|checks| PreflightResult::of_checks(checks, self.changes.clone(), "web1"));
        let known = Observations {
            server: RenewalSubject {
                record: &self.record,
                preflight: preflight.as_ref(),
                request: None,
                renews: Some(at(DUE)),
                may_be_outdated: false,
                is_silent: false,
                is_ambiguous: false,
                backoff_until: None,
                network_obstacle: None,
            },
            checked_at: Some(at(NOW)),
            is_superseded: self.is_superseded,
            has_known_bad_diff_during_stop: false,
            active_client_identity: self.active_client_identity,
            own_credentials: &self.own_credentials,
            schedule: &self.schedule,
        };

        let all = conditions(&known, at(NOW));
        for reason in all.iter().map(Condition::reason) {
            let is_cause =
                CONDITION_REASONS.contains(&reason) || PreflightReason::from_name(reason).is_some();
            assert!(is_cause, "`hosts --cause` would refuse {reason}");
        }
        let gaps = all.iter().filter(|condition| condition.status() != ConditionStatus::True);
        gaps.map(|condition| (condition.kind, condition.status(), condition.reason())).collect()
    }
}

fn gaps_after(change: impl FnOnce(&mut Case)) -> Vec<(Kind, ConditionStatus, &'static str)> {
    let mut case = Case::new();
    change(&mut case);
    case.gaps()
}

#[test]
fn each_condition_needs_its_own_attestation() {
    assert_eq!(Case::new().gaps(), []);

    for kind in CHECKED {
        let gaps = gaps_after(|case| case.checks().observed.retain(|observed| *observed != kind));
        assert_eq!(gaps, [(kind, ConditionStatus::Unknown, "not_observed")]);
    }

    let not_checked = CHECKED.map(|kind| (kind, ConditionStatus::Unknown, "not_rehearsed"));
    assert_eq!(gaps_after(|case| case.checks = None), not_checked);
    assert_eq!(gaps_after(|case| case.is_superseded = true), not_checked);
}

#[test]
fn every_preflight_problem_affects_a_condition() {
    for reason in PreflightReason::ALL {
        // Only the record has these.
        if matches!(reason, ROLLED_BACK | PreflightReason::CallRefused) {
            continue;
        }

        let gaps = gaps_after(|case| case.checks().problems.push((reason, "the cause".to_owned())));
        let reasons: Vec<_> = gaps.iter().map(|(_, _, reason)| *reason).collect();
        assert_eq!(reasons, [reason.name()]);
    }
}

#[test]
fn obstacle_counts_however_far_away() {
    let check = |change: fn(&mut Case), kind, reason| {
        assert_eq!(gaps_after(change), [(kind, ConditionStatus::False, reason)]);
    };

    check(
        |case| case.record.credential.provisioning_jwt_expires = Some(at(DUE)),
        Kind::Returns,
        "provisioning_jwt",
    );
    check(|case| case.changes = vec![PartChange::shutdown()], Kind::Decided, "shuts_down");
    check(|case| case.schedule.signer_expires = Some(at(START + YEAR)), Kind::Signed, "gains_no_time");
    check(|case| case.record.credential.not_extended = true, Kind::Signed, "gains_no_time");
    check(
        |case| case.own_credentials.push(OwnCredential { key: "fleet".to_owned(), expires: DUE - 1 }),
        Kind::Signed,
        "login_ends",
    );
    check(|case| case.record.refusal = Some("denied".to_owned()), Kind::LastAttempt, "call_refused");
    check(
        |case| {
            let at = at(START).millis();
            case.record.rollback =
                Some(Rollback { cause: String::new(), at, times: 1, ..Rollback::default() });
        },
        Kind::LastAttempt,
        "put_back",
    );
}

#[test]
fn answer_outweighs_the_policy_that_was_sent() {
    use AuthorizationAnswer::{Allows, Refuses, Unclear};
    use ConditionStatus::{False, Unknown};

    for (active_client_identity, says, days_ago, client_identity, expected) in [
        (Some(OUR_LOGIN), Allows, 2, OUR_LOGIN, None),
        (Some(OUR_LOGIN), Allows, 4, OUR_LOGIN, Some((Unknown, "not_asked"))),
        (Some(OUR_LOGIN), Refuses, 9, OUR_LOGIN, Some((False, "would_refuse"))),
        (Some(OUR_LOGIN), Unclear, 1, OUR_LOGIN, Some((Unknown, "no_answer"))),
        (Some(OUR_LOGIN), Allows, 2, OTHER_LOGIN, None),
        (Some(OUR_LOGIN), Allows, 4, OTHER_LOGIN, Some((Unknown, "not_asked"))),
        (Some(OUR_LOGIN), Refuses, 1, OTHER_LOGIN, Some((Unknown, "not_asked"))),
        (None, Allows, 9, OUR_LOGIN, None),
        (None, Refuses, 1, OUR_LOGIN, Some((Unknown, "did_not_agree"))),
        (None, Unclear, 1, OUR_LOGIN, Some((Unknown, "did_not_agree"))),
    ] {
        let gaps = gaps_after(|case| {
            case.active_client_identity = active_client_identity;
            case.answer(says, days_ago, client_identity);
        });
        let expected = expected.map(|(status, reason)| (Kind::Obeys, status, reason));
        assert_eq!(
            gaps,
            expected.as_slice(),
            "{active_client_identity:?} {says:?} {days_ago} {client_identity}"
        );
    }
}
