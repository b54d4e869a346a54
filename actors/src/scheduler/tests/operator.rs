//! Tests of the roster's operator commands and queries.

use std::time::{Duration, Instant};

use quartermaster_proto::choria::identity::Identity;

use super::{MINUTE, configure, failed, id, settings};
use crate::model::{AttemptError, AttemptOutcome, CallFailure, HostState, Step};
use crate::scheduler::summary::ServerSummary;
use crate::scheduler::{
    AfterAttempt, Confirmation, ForgetOutcome, HostQuery, RetryPolicy, Roster, RosterSettings, Sighting,
};

/// A roster in which these servers wait, and its start time.
fn waiting(hosts: &[&str]) -> (Roster, Instant) {
    let retry = RetryPolicy { first: MINUTE, cap: 15 * MINUTE, give_up_after: Some(MINUTE) };
    let mut roster = Roster::new(RosterSettings { in_flight: 1, retry, ..settings() });
    let start = Instant::now();
    for host in hosts {
        roster.notice(&id(host), Sighting::Answered, Confirmation::default(), start, 0.5);
    }
    (roster, start)
}

#[track_caller]
fn check_page(query: &HostQuery, expected: &[&str], expected_total: usize) {
    let (mut roster, start) = waiting(&["web2", "db1", "web1", "web3"]);
    let attempt_id = roster.start_next(start).unwrap().attempt_id;
    roster.finish(attempt_id, failed(), start, 0.5);
    let (names, total) = roster.page(query);
    let names: Vec<_> = names.iter().map(Identity::as_str).collect();
    assert_eq!((names.as_slice(), total), (expected, expected_total));
}

impl Roster {
    pub(super) fn page(&self, query: &HostQuery) -> (Vec<Identity>, usize) {
        query.select(self.entries().map(|(host, entry)| ServerSummary::new(host, Some(entry), None)))
    }
}

#[test]
fn a_page_is_ordered_by_name() {
    check_page(&HostQuery { most: 10, ..HostQuery::default() }, &["db1", "web1", "web2", "web3"], 4);
}

#[test]
fn a_page_holds_no_more_than_was_asked_for() {
    check_page(&HostQuery { most: 2, ..HostQuery::default() }, &["db1", "web1"], 4);
}

#[test]
fn the_next_page_begins_after_the_last_host() {
    let query = HostQuery { most: 2, after: Some("web1".to_owned()), ..HostQuery::default() };
    check_page(&query, &["web2", "web3"], 4);
}

#[test]
fn a_page_of_one_state_holds_no_other() {
    let query = HostQuery { most: 9, state: Some(HostState::Retrying), ..HostQuery::default() };
    check_page(&query, &["web2"], 1);
}

#[test]
fn a_page_of_one_cause_holds_those_that_fail_for_it() {
    let query = |cause: &str| HostQuery { most: 9, cause: Some(cause.into()), ..HostQuery::default() };
    check_page(&query("helper"), &["web2"], 1);
    check_page(&query("jwt"), &[], 0);
}

/// A roster in which `a` and `b` fail with `helper` and `c` with `jwt`, one second apart, and `d` is
/// deferred.
fn failing() -> (Roster, Instant) {
    let (mut roster, start) = waiting(&["a", "b", "c", "d"]);
    let (step, reason) = (Step::Jwt, "it failed".into());
    let jwt = AttemptOutcome::Failed(AttemptError::Call {
        step,
        tries: 1,
        reason,
        kind: CallFailure::Other,
        refusal: None,
    });
    let deferred = AttemptOutcome::Deferred { message: "not before the move".into() };
    for (outcome, seconds) in [failed(), failed(), jwt, deferred].into_iter().zip(0..) {
        let now = start + Duration::from_secs(seconds);
        let attempt_id = roster.start_next(now).unwrap().attempt_id;
        roster.finish(attempt_id, outcome, now, 0.5);
    }
    (roster, start)
}

#[track_caller]
fn check_groups(roster: &Roster, start: Instant, expected: &[(&str, usize, u64, &str)]) {
    let groups = roster.failing();
    let seconds = |then: Instant| then.duration_since(start).as_secs();
    let found: Vec<_> = groups
        .iter()
        .map(|(cause, group)| (*cause, group.hosts, seconds(group.since), group.newest.1.as_str()))
        .collect();
    assert_eq!(found, expected);
}

#[test]
fn failing_hosts_are_grouped_by_cause_and_deferred_ones_are_not_among_them() {
    let (mut roster, start) = failing();
    check_groups(&roster, start, &[("helper", 2, 0, "b"), ("jwt", 1, 2, "c")]);
    let later = start + Duration::from_secs(9);
    roster.retry(&id("a"), later);
    check_groups(&roster, start, &[("helper", 1, 1, "b"), ("jwt", 1, 2, "c")]);
    let attempt_id = roster.start_next(later).unwrap().attempt_id;
    roster.finish(attempt_id, failed(), later, 0.5);
    // Another failure with the same cause belongs to the same group.
    check_groups(&roster, start, &[("helper", 2, 0, "b"), ("jwt", 1, 2, "c")]);
}

#[test]
fn those_that_fail_for_a_cause_are_found_up_to_a_number_and_a_moment() {
    let (roster, start) = failing();
    let found = |cause: &str, seconds, most| {
        let (mut hosts, undecided) =
            roster.select_for_bulk_retry(cause, None, start + Duration::from_secs(seconds), most);
        hosts.sort();
        (hosts.iter().map(ToString::to_string).collect::<Vec<_>>(), undecided)
    };
    assert_eq!(found("helper", 5, 9), (vec!["a".to_owned(), "b".to_owned()], 0));
    assert_eq!(found("helper", 0, 9), (vec!["a".to_owned()], 0), "the other failed later");
    assert_eq!(found("helper", 5, 1).0.len(), 1);
    assert_eq!(found("deferred", 5, 9), (vec!["d".to_owned()], 0));

    let among = [id("b"), id("c")].into();
    assert_eq!(roster.select_for_bulk_retry("helper", Some(&among), start + MINUTE, 9), (vec![id("b")], 0));
}

#[test]
fn a_page_by_name_holds_what_has_the_text() {
    check_page(&HostQuery { most: 9, text: Some("b1".into()), ..HostQuery::default() }, &["db1", "web1"], 2);
}

#[test]
fn names_and_patterns_select_hosts() {
    let named = |names: &[&str]| HostQuery {
        names: names.iter().map(|name| (*name).to_owned()).collect(),
        ..HostQuery::default()
    };

    check_page(&named(&["web*"]), &["web1", "web2", "web3"], 3);
    check_page(&named(&["*1", "web1", "web3"]), &["db1", "web1", "web3"], 3);
    check_page(&named(&["web"]), &[], 0);
    check_page(&HostQuery { most: 1, ..named(&["web*"]) }, &["web1"], 3);
    check_page(&HostQuery { text: Some("1".into()), ..named(&["web*"]) }, &["web1"], 1);
}

#[test]
fn an_operators_retry_puts_a_retrying_host_and_one_given_up_into_the_queue() {
    for ended_at in [Duration::ZERO, 2 * MINUTE] {
        let (mut roster, start) = waiting(&["a"]);
        let attempt_id = roster.start_next(start).unwrap().attempt_id;
        roster.finish(attempt_id, failed(), start, 0.5);
        if !ended_at.is_zero() {
            assert!(roster.retry(&id("a"), start));
            let attempt_id = roster.start_next(start).unwrap().attempt_id;
            roster.finish(attempt_id, failed(), start + ended_at, 0.5);
        }
        assert!(roster.retry(&id("a"), start + ended_at));
        let admission = roster.start_next(start + ended_at).unwrap();
        let attempt = if ended_at.is_zero() { 2 } else { 3 };
        assert_eq!((admission.identity, admission.attempt), (id("a"), attempt));
        assert_eq!(roster.next_due(), None);
    }
}

#[test]
fn retry_is_no_sighting() {
    let (mut roster, start) = waiting(&["a"]);
    let attempt_id = roster.start_next(start).unwrap().attempt_id;
    roster.finish(attempt_id, failed(), start, 0.5);

    let later = start + 600 * MINUTE;
    assert!(roster.retry(&id("a"), later));
    assert_eq!(roster.start_next(later).unwrap().identity, id("a"));
    assert_eq!(roster.get(&id("a")).unwrap().history.last_seen, start);
}

#[test]
fn retry_of_unknown_server_returns_false() {
    let (mut roster, start) = waiting(&[]);
    assert!(!roster.retry(&id("a"), start));
}

#[test]
fn a_forgotten_host_is_gone_and_its_attempt_is_nobodys() {
    let (mut roster, start) = waiting(&["a"]);
    let attempt_id = roster.start_next(start).unwrap().attempt_id;
    assert_eq!(roster.forget(&id("a")), (ForgetOutcome::Forgotten, Some(attempt_id)));
    assert!(!roster.commit(attempt_id, configure()));
    assert_eq!(roster.finish(attempt_id, failed(), start, 0.5), AfterAttempt::Unknown);
    assert_eq!(roster.counts().provisioning, 0);
    assert_eq!(roster.forget(&id("a")), (ForgetOutcome::Unknown, None));
}

#[test]
fn a_host_between_configure_and_restart_is_not_forgotten() {
    let (mut roster, start) = waiting(&["a"]);
    let attempt_id = roster.start_next(start).unwrap().attempt_id;
    roster.commit(attempt_id, configure());
    assert_eq!(roster.forget(&id("a")), (ForgetOutcome::Committed, None));
    assert_eq!(
        roster.finish(attempt_id, AttemptOutcome::Provisioned, start, 0.5),
        AfterAttempt::Done { is_in_service: false }
    );
}

#[test]
fn server_reprovisioned_by_others_within_a_minute_has_not_failed() {
    for (after, state) in [(4, HostState::Retrying), (32, HostState::Waiting)] {
        let (mut roster, start) = waiting(&["web1"]);
        let attempt_id = roster.start_next(start).unwrap().attempt_id;
        roster.finish(attempt_id, AttemptOutcome::Provisioned, start, 0.5);
        let event = Sighting::Started { event: 1, stamp: 0, now: 0 };
        roster.notice(&id("web1"), event, Confirmation::default(), start + Duration::from_secs(after), 0.5);
        roster.notice(&id("web1"), Sighting::Answered, Confirmation::default(), start + MINUTE, 0.5);
        assert_eq!(roster.get(&id("web1")).unwrap().state.name(), Some(state), "after {after} s");
    }
}

#[test]
fn reprovisioned_server_goes_before_new_ones() {
    let (mut roster, now) = waiting(&["new1", "new2"]);
    assert!(roster.start_next(now).is_some() && roster.start_next(now).is_none());
    roster.reprovision_requested(&id("web1"), now);
    roster.notice(
        &id("web1"),
        Sighting::Started { event: 1, stamp: 0, now: 0 },
        Confirmation::default(),
        now,
        0.5,
    );
    assert_eq!(roster.start_next(now).unwrap().identity, id("web1"));
}
