//! Tests of a roster that is restored from the journal. Times are in seconds; the restart is at 1,000.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use quartermaster_proto::choria::identity::Identity;
use zeroize::Zeroizing;

use super::{ClockedRoster, MINUTE, configure, settings};
use crate::host::Resume;
use crate::journal::{
    AttemptFailure, Clocks, InterruptedAttempt, LastCommand, RestoredServer, SavedServer, SavedState,
    ServerHistory, Unfinished,
};
use crate::model::reason::FailureReason;
use crate::model::{AttemptError, AttemptOutcome, CallFailure, Step};
use crate::scheduler::{
    AfterAttempt, AttemptTurn, Confirmation, Roster, RosterEvent, Sighting, SightingOutcome,
};

const NAME: &str = "web1";
const RESTART: i64 = 1000;

fn id() -> Identity {
    Identity::parse(NAME).unwrap()
}

fn saved(state: SavedState, failures: u32, unfinished: Option<Unfinished>) -> SavedServer {
    let history = ServerHistory {
        failures,
        lost: 0,
        failing_since: (failures > 0).then_some(900_000),
        failure: (failures > 0).then(|| {
            Box::new(AttemptFailure {
                cause: "helper".into(),
                reason: Some(FailureReason::Helper),
                parts: None,
                error: "it failed".into(),
                at: 900_000,
                since: 900_000,
                helper: None,
            })
        }),
        first_seen: 800_000,
        last_seen: (RESTART - 5) * 1000,
        newest_event: Some((7, 5)),
    };
    SavedServer { state, history, unfinished }
}

fn interrupted(last_change: Option<(&str, i64)>) -> InterruptedAttempt {
    InterruptedAttempt { last_change: last_change.map(|(step, at)| (step.to_owned(), at * 1000)) }
}

impl ClockedRoster {
    fn restored(server: SavedServer, interrupted: Option<InterruptedAttempt>) -> Self {
        let mut roster = Roster::new(settings());
        // Leave room for earlier instants.
        let start = Instant::now() + Duration::from_secs(5000);
        let material = Some(Zeroizing::new("{}".to_owned()));
        let clocks = Clocks { now: start, wall_ms: RESTART * 1000 };
        roster.count_attempts_from(4);
        roster.restore(RestoredServer { host: id(), server, interrupted, material, steps: None }, clocks);
        Self { roster, start, confirmed: HashMap::new() }
    }

    fn admission(&mut self, seconds: u64) -> Option<AttemptTurn> {
        self.roster.start_next(self.at(seconds))
    }

    fn seen(&mut self, seconds: u64) -> SightingOutcome {
        self.roster.notice(&id(), Sighting::Answered, Confirmation::default(), self.at(seconds), 0.5)
    }

    fn handle_timeouts(&mut self, seconds: u64) {
        self.roster.handle_timeouts(self.at(seconds), 10);
    }
}

#[test]
fn attempt_without_changes_restarts_immediately() {
    let mut b = ClockedRoster::restored(saved(SavedState::Waiting, 2, None), Some(interrupted(None)));
    let admission = b.admission(0).unwrap();
    assert_eq!((admission.attempt_id, admission.attempt, admission.commitment.resume()), (4, 3, None));
}

#[test]
fn unanswered_configure_is_resent() {
    let cut = interrupted(Some(("configure", RESTART - 3)));
    let mut b =
        ClockedRoster::restored(saved(SavedState::Waiting, 0, Some(Unfinished::Configure)), Some(cut));
    assert!(matches!(b.admission(0).unwrap().commitment.resume(), Some(Resume::Configure(_))));
}

#[test]
fn configured_host_only_restarts() {
    let cut = interrupted(Some(("configure", RESTART - 3)));
    let mut b = ClockedRoster::restored(saved(SavedState::Waiting, 0, Some(Unfinished::Restart)), Some(cut));
    assert_eq!(b.admission(0).unwrap().commitment.resume(), Some(Resume::Restart { sent: false }));
}

#[test]
fn pause_admits_unfinished_attempts() {
    let mut b = ClockedRoster::restored(
        saved(SavedState::Waiting, 0, Some(Unfinished::Restart)),
        Some(interrupted(None)),
    );
    let now = b.at(0);
    assert!(b.roster.start_unfinished(now).is_some());
    let mut b = ClockedRoster::restored(saved(SavedState::Waiting, 0, None), Some(interrupted(None)));
    assert!(b.roster.start_unfinished(now).is_none());
}

#[test]
fn backoff_and_attempts_are_restored() {
    let state =
        SavedState::Retrying { since_ms: 990_000, until_ms: 1_100_000, began_ms: 980_000, deferred: false };
    let mut b = ClockedRoster::restored(saved(state, 2, None), None);
    assert_eq!(b.state(NAME), "retrying");
    b.seen(90);
    b.handle_timeouts(99);
    assert!(b.admission(99).is_none());
    b.handle_timeouts(100);
    let admission = b.admission(100).unwrap();
    assert_eq!(admission.attempt, 3);
    // The delay after the third failure in a row is twice that after the second.
    let AfterAttempt::Retry { retry_in } =
        b.roster.finish(admission.attempt_id, failed(Step::Inventory), b.at(100), 0.5)
    else {
        panic!("it is tried again")
    };
    assert_eq!(retry_in, Some(4 * MINUTE));
}

#[test]
fn expired_backoff_waits_for_discovery() {
    let state = SavedState::Retrying { since_ms: 10_000, until_ms: 70_000, began_ms: 5_000, deferred: false };
    let mut gone = saved(state, 1, None);
    gone.history.last_seen = 60_000;
    let mut b = ClockedRoster::restored(gone.clone(), None);
    b.handle_timeouts(10);
    assert_eq!(b.state(NAME), "gone", "nobody has seen it since");
    let mut b = ClockedRoster::restored(gone, None);
    b.seen(3);
    b.handle_timeouts(10);
    assert!(b.admission(10).is_some());
}

#[test]
fn failed_host_stays_failed() {
    let mut b = ClockedRoster::restored(saved(SavedState::Failed { since_ms: 990_000 }, 9, None), None);
    assert_eq!(b.seen(1), SightingOutcome::Known);
    assert_eq!((b.state(NAME), b.roster.counts().failed), ("failed", 1));
    // It is removed when it has not been seen for the maximum retry delay.
    b.handle_timeouts(15 * 60);
    assert_eq!(b.state(NAME), "failed");
    b.handle_timeouts(15 * 60 + 1);
    assert_eq!(b.state(NAME), "gone");
}

#[test]
fn restart_timeout_is_restored() {
    let command = LastCommand::Restart;
    let restarting =
        |since: i64| SavedState::Restarting { command, since_ms: since * 1000, began_ms: 980_000 };
    let mut b = ClockedRoster::restored(saved(restarting(RESTART - 5), 0, None), None);
    assert_eq!(b.seen(1), SightingOutcome::Known, "it is about to restart");
    assert_eq!(b.seen(114), SightingOutcome::Known);
    assert!(matches!(b.seen(115), SightingOutcome::CameBack { .. }));
}

#[test]
fn updating_host_is_left_alone() {
    let mut b = ClockedRoster::restored(
        saved(SavedState::Waiting, 0, None),
        Some(interrupted(Some(("update", RESTART - 2)))),
    );
    assert_eq!(b.state(NAME), "left");
    assert!(b.admission(0).is_none());
    assert_eq!(b.seen(9), SightingOutcome::Queued);
}

#[test]
fn saved_state_round_trips() {
    let (command, since_ms, began_ms) = (LastCommand::Update, 990_000, 980_000);
    let states = [
        SavedState::Retrying { since_ms, until_ms: 1_100_000, began_ms, deferred: true },
        SavedState::Restarting { command, since_ms, began_ms },
        SavedState::Serving { since_ms, by_event: false },
        SavedState::Unconfirmed { command: LastCommand::Restart, since_ms, began_ms },
        SavedState::Failed { since_ms },
        SavedState::Waiting,
    ];
    for state in states {
        let before =
            saved(state, 2, matches!(state, SavedState::Unconfirmed { .. }).then_some(Unfinished::Restart));
        let b = ClockedRoster::restored(before.clone(), None);
        let clocks = Clocks { now: b.start, wall_ms: RESTART * 1000 };
        assert_eq!(b.roster.saved(&id(), clocks), Some(before));
    }
}

/// A server whose attempt has committed, with this state to resume from.
fn committed(resume: Resume) -> (ClockedRoster, u64) {
    let mut b = ClockedRoster::restored(saved(SavedState::Waiting, 1, None), Some(interrupted(None)));
    let attempt_id = b.admission(0).unwrap().attempt_id;
    assert!(b.roster.commit(attempt_id, resume));
    (b, attempt_id)
}

fn failed(step: Step) -> AttemptOutcome {
    AttemptOutcome::Failed(AttemptError::Call {
        step,
        tries: 1,
        reason: "no reply".into(),
        kind: CallFailure::NoReply,
        refusal: None,
    })
}

/// Checks what the next attempt has to finish after this one failed.
#[track_caller]
fn check_next(resume: Resume, step: Step, reply_lost: bool, expected: Option<&Resume>) {
    let (mut b, attempt_id) = committed(resume);
    b.roster.note_end(attempt_id, reply_lost, None);
    b.roster.finish(attempt_id, failed(step), b.at(1), 0.5);
    b.seen(115);
    b.handle_timeouts(125);
    assert_eq!(b.admission(126).unwrap().commitment.resume().as_ref(), expected);
}

#[test]
fn lost_configure_reply_reuses_decision() {
    check_next(configure(), Step::Configure, true, Some(&configure()));
}

#[test]
fn a_refused_configure_begins_anew() {
    check_next(configure(), Step::Configure, false, None);
}

#[test]
fn lost_restart_reply_skips_configure() {
    let restart = Resume::Restart { sent: true };
    check_next(restart.clone(), Step::Restart, true, Some(&restart));
}

#[test]
fn startup_event_discards_unfinished_attempt() {
    let (mut b, attempt_id) = committed(configure());
    b.roster.note_end(attempt_id, true, None);
    b.roster.finish(attempt_id, failed(Step::Configure), b.at(1), 0.5);
    let started = Sighting::Started { event: 8, stamp: 100, now: 100 };
    b.roster.notice(&id(), started, Confirmation::default(), b.at(200), 0.5);
    assert_eq!(b.admission(201).unwrap().commitment.resume(), None);
}

#[test]
fn crashed_attempt_resumes() {
    let (mut b, _) = committed(Resume::Restart { sent: true });
    b.roster.recover(b.at(1));
    b.seen(20);
    b.handle_timeouts(40);
    assert_eq!(b.admission(41).unwrap().commitment.resume(), Some(Resume::Restart { sent: true }));
}

#[test]
fn silent_serving_host_is_provisioned() {
    let (mut b, attempt_id) = committed(Resume::Restart { sent: true });
    assert_eq!(b.roster.confirm(&id(), b.at(1)), None);
    b.roster.note_end(attempt_id, true, None);
    assert!(matches!(
        b.roster.finish(attempt_id, failed(Step::Restart), b.at(60), 0.5),
        AfterAttempt::Done { .. }
    ));
    assert_eq!(b.roster.get(&id()).unwrap().history.failures, 0);
}

#[test]
fn restart_is_confirmed_once() {
    for during_attempt in 0..=2 {
        let (mut b, attempt_id) = committed(Resume::Restart { sent: true });
        let early = (0..during_attempt).filter_map(|_| b.roster.confirm(&id(), b.at(1))).count();
        b.roster.note_end(attempt_id, true, None);
        let after = b.roster.finish(attempt_id, AttemptOutcome::Provisioned, b.at(2), 0.5);
        let late = (during_attempt..2).filter_map(|_| b.roster.confirm(&id(), b.at(3))).count();
        let at_end = usize::from(after == AfterAttempt::Done { is_in_service: true });
        assert_eq!(early + at_end + late, 1, "{during_attempt} during the attempt");

        b.roster.reprovision_requested(&id(), b.at(100));
        assert!(b.roster.confirm(&id(), b.at(101)).is_some(), "the next restart counts again");
    }
}

#[test]
fn missed_restart_is_resent() {
    let (mut b, attempt_id) = committed(Resume::Restart { sent: true });
    b.roster.note_end(attempt_id, true, None);
    b.roster.finish(attempt_id, AttemptOutcome::Provisioned, b.at(1), 0.5);
    assert_eq!(b.seen(10), SightingOutcome::Known, "it may be about to restart");
    assert_eq!(b.seen(30), SightingOutcome::Queued);
    assert_eq!(b.admission(31).unwrap().commitment.resume(), Some(Resume::Restart { sent: true }));
}

#[test]
fn lost_attempts_count_until_success() {
    let mut cut = saved(SavedState::Waiting, 1, None);
    cut.history.lost = 2;
    let mut b = ClockedRoster::restored(cut, Some(interrupted(None)));
    let admission = b.admission(1).unwrap();
    assert_eq!(admission.attempt, 4);
    // The scheduler and its attempts end.
    assert_eq!(b.roster.recover(b.at(2)), [(admission.attempt_id, id())]);
    let again = b.admission(3).unwrap();
    assert_eq!((again.attempt, b.roster.get(&id()).unwrap().history.failures), (5, 1));
    let clocks = Clocks { now: b.at(3), wall_ms: RESTART * 1000 };
    assert_eq!(b.roster.saved(&id(), clocks).unwrap().history.lost, 3);
    b.roster.finish(again.attempt_id, AttemptOutcome::Provisioned, b.at(4), 0.5);
    assert_eq!(b.roster.get(&id()).unwrap().attempt(), 1);
}

#[test]
fn unseen_committed_host_is_kept() {
    let gone = |resume: Resume| {
        let (mut b, attempt_id) = committed(resume);
        b.roster.note_end(attempt_id, true, None);
        b.roster.finish(attempt_id, failed(Step::Configure), b.at(1), 0.5);
        for second in [125, 250, 375, 500] {
            b.handle_timeouts(second);
        }
        b
    };
    let mut b = gone(configure());
    assert_eq!(b.state(NAME), "left");
    assert_eq!(b.seen(700), SightingOutcome::Queued);
    assert_eq!(b.admission(701).unwrap().commitment.resume(), Some(configure()));
    let mut b = gone(Resume::Restart { sent: true });
    assert_eq!(b.seen(2000), SightingOutcome::Queued);
    assert_eq!(b.admission(2001).unwrap().commitment.resume(), None, "that is too long ago");
}

#[test]
fn queued_committed_host_is_kept() {
    let restart = Resume::Restart { sent: true };
    let mut b = ClockedRoster::restored(
        saved(SavedState::Waiting, 0, Some(Unfinished::Restarted)),
        Some(interrupted(None)),
    );
    assert_eq!((b.admission(300).is_none(), b.state(NAME)), (true, "left"));
    b.seen(310);
    assert_eq!(b.admission(311).unwrap().commitment.resume(), Some(restart));
}

#[test]
fn unlisted_server_is_not_saved() {
    let mut b = ClockedRoster::restored(saved(SavedState::Waiting, 0, None), Some(interrupted(None)));
    let attempt_id = b.admission(1).unwrap().attempt_id;
    b.roster.finish(attempt_id, AttemptOutcome::Provisioned, b.at(2), 0.5);
    b.roster.confirm(&id(), b.at(5)).unwrap();
    let clocks = Clocks { now: b.at(6), wall_ms: RESTART * 1000 };
    assert!(b.roster.saved(&id(), clocks).is_some());
    b.handle_timeouts(24 * 3600 + 5);
    assert_eq!(b.roster.take_events(), [RosterEvent::Released(id())]);
    assert_eq!(b.roster.saved(&id(), clocks), None);
}
