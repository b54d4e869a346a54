//! Tests how the roster handles servers that have left provisioning mode, and those that appear there again.

use super::*;

#[test]
fn a_host_in_its_restart_delay_is_not_taken_twice() {
    let mut b = bench();
    assert!(matches!(b.run("a", AttemptOutcome::Provisioned, 0), AfterAttempt::Done { .. }));
    assert_eq!(b.answered("a", 2), SightingOutcome::Known);
    assert_eq!(b.state("a"), "left");
}

#[test]
fn replayed_startup_events_cause_no_second_provisioning() {
    let mut b = bench();
    b.started("a", 7, 0, 0);
    let (_, attempt_id) = b.start_next(0).unwrap();
    b.finish(attempt_id, AttemptOutcome::Provisioned, 1);
    for seconds in [2, 30, 61, 100] {
        b.pass(seconds);
        assert_eq!(b.started("a", 7, 0, seconds), SightingOutcome::Replayed, "after {seconds} s");
    }
    // The event is too old, even after the roster has removed the host.
    b.pass(100_000);
    b.pass(200_000);
    assert_eq!(b.state("a"), "gone");
    assert_eq!(b.started("a", 7, 0, 200_000), SightingOutcome::Replayed);
    assert_eq!(b.roster.counts().waiting, 0);
}

#[test]
fn a_provisioned_server_that_starts_in_provisioning_mode_again_is_a_failure_of_its_attempt() {
    let mut b = bench();
    b.started("a", 7, 0, 0);
    let (_, attempt_id) = b.start_next(0).unwrap();
    b.finish(attempt_id, AttemptOutcome::Provisioned, 1);
    // Anyone can send this event, so it only counts once the host answers.
    assert_eq!(b.started("a", 8, 4, 4), SightingOutcome::Known);
    assert_eq!(b.state("a"), "left");
    let came_back = SightingOutcome::CameBack { attempt: 1, retry_in: Some(MINUTE) };
    assert_eq!(b.answered("a", 5), came_back);
    assert_eq!(b.roster.get(&id("a")).unwrap().history.failure.as_ref().unwrap().cause, "came_back");
    assert_eq!(b.state("a"), "retrying");
}

#[test]
fn a_server_that_takes_its_time_to_restart_has_not_come_back() {
    let mut b = bench();
    b.run("a", AttemptOutcome::Provisioned, 0);
    for seconds in [5, 20, 60, 110] {
        assert_eq!(b.answered("a", seconds), SightingOutcome::Known, "after {seconds} s");
    }
    assert!(b.confirm("a", 115));
    // A delayed reply from before the restart.
    assert_eq!(b.answered("a", 116), SightingOutcome::Known);
    assert_eq!((b.state("a"), b.roster.get(&id("a")).unwrap().history.failures), ("left", 0));
}

#[test]
fn a_server_that_still_answers_long_after_its_restart_has_not_restarted() {
    let mut b = bench();
    b.run("a", AttemptOutcome::Provisioned, 0);
    b.pass(120);
    assert!(matches!(b.answered("a", 130), SightingOutcome::CameBack { .. }));
}

#[test]
fn reprovisioned_server_starts_over_without_a_failure() {
    let mut b = bench();
    b.run("a", AttemptOutcome::Provisioned, 0);
    assert!(b.confirm("a", 3));
    assert_eq!(b.started("a", 8, 10, 10), SightingOutcome::Known);
    assert_eq!(b.answered("a", 11), SightingOutcome::Queued);
    assert_eq!(b.roster.get(&id("a")).unwrap().history.failures, 0);
}

#[test]
fn departed_server_is_kept_for_a_day() {
    let mut b = bench();
    b.run("a", AttemptOutcome::Provisioned, 0);
    assert_eq!((b.pass(24 * 3600 - 1), b.state("a")), (vec![], "left"));
    assert_eq!(b.pass(24 * 3600), [RosterEvent::Released(id("a"))]);
    assert_eq!((b.state("a"), b.roster.take_removed()), ("gone", vec![id("a")]));
}

#[test]
fn late_answer_means_a_new_machine() {
    let mut b = bench();
    b.run("a", AttemptOutcome::Provisioned, 0);
    assert_eq!(b.answered("a", 13 * 60), SightingOutcome::Queued);
    assert_eq!(b.roster.get(&id("a")).unwrap().history.failures, 0);
}

#[test]
fn a_lost_restart_reply_is_made_good_by_the_servers_own_event() {
    let mut b = bench();
    let (step, reason) = (Step::Restart, "no reply".into());
    let error = AttemptError::Call { step, tries: 3, reason, kind: CallFailure::NoReply, refusal: None };
    b.run("a", AttemptOutcome::Failed(error), 0);
    assert!(b.confirm("a", 5));
    assert_eq!(b.state("a"), "left");
    assert_eq!(b.roster.get(&id("a")).unwrap().history.failures, 0);
}

#[test]
fn an_updating_host_is_taken_as_soon_as_it_starts_again() {
    let mut b = bench();
    b.run("a", AttemptOutcome::Updating, 0);
    assert_eq!(b.answered("a", 1), SightingOutcome::Known);
    assert_eq!(b.started("a", 9, 3, 3), SightingOutcome::Queued);
}

#[test]
fn return_ends_first_contact() {
    let mut b = ClockedRoster::new(RosterSettings { silent: 2, ..settings() });
    b.started("returned", 1, 0, 0);
    let (_, attempt_id) = b.start_next(0).unwrap();
    b.roster.note_returned(&id("returned"), b.start);
    b.finish(attempt_id, AttemptOutcome::Provisioned, 1);

    // With a silent server, there is one slot for first contacts.
    b.answered("silent", 1);
    let (_, attempt_id) = b.start_next(1).unwrap();
    b.roster.note_silent(attempt_id);

    b.started("new", 2, 2, 2);
    assert_eq!(b.start_next(2).unwrap().0, "new");
}
