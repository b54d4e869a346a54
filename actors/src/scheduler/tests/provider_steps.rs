//! Tests of provider steps in the roster: an interruption after each journal entry, and each way an attempt can
//! end. Times are in seconds; the restart is at 1,000.

use std::time::{Duration, Instant};

use quartermaster_common::supervise::ExitCause;
use quartermaster_kit::provider::{Invocation, Members};
use quartermaster_proto::choria::identity::Identity;
use quartermaster_providers::steps::{Ledger, LedgerRecord};
use zeroize::Zeroizing;

use super::{MINUTE, configure, settings};
use crate::host::Resume;
use crate::journal::{
    AttemptStarted, Clocks, HistoryLimits, Intent, Journal, RestoredServer, SavedServer, SavedState,
    ServerHistory,
};
use crate::model::{AttemptError, AttemptOutcome, AttemptResult, CallFailure, HostState, Step};
use crate::scheduler::{
    AfterAttempt, Confirmation, ForgetOutcome, RetryPolicy, Roster, RosterSettings, Sighting, SightingOutcome,
};

const RESTART_MS: i64 = 1_000_000;

fn id() -> Identity {
    Identity::parse("web1").unwrap()
}

fn roster() -> Roster {
    roster_that_gives_up(None)
}

fn roster_that_gives_up(after: Option<Duration>) -> Roster {
    let retry = RetryPolicy { first: MINUTE, cap: 15 * MINUTE, give_up_after: after };
    Roster::new(RosterSettings { retry, ..settings() })
}

fn began() -> LedgerRecord {
    LedgerRecord::Began { run: "r".into(), scope: Some(Members::new()) }
}

fn sent(step: &str) -> LedgerRecord {
    let (provider, action, key) = ("p".into(), "make".into(), format!("r/{step}"));
    LedgerRecord::Sent {
        step: step.into(),
        provider,
        action,
        key,
        attempt: 1,
        at_ms: 0,
        attrs: Some(Members::new()),
    }
}

fn done(step: &str) -> LedgerRecord {
    let undo = vec![Invocation { action: "drop".into(), attrs: Members::new() }];
    LedgerRecord::Ok { step: step.into(), ms: 1, outputs: Some(Members::new()), undo: Some(undo) }
}

fn saved() -> SavedServer {
    let history = ServerHistory { last_seen: 995_000, ..ServerHistory::new(900_000) };
    SavedServer { state: SavedState::Waiting, history, unfinished: None }
}

/// The events of an attempt that runs a step, configures the server, and fails in the second step.
enum Happens {
    Attempt(fn(&mut Journal)),
    Step(LedgerRecord),
}

fn story() -> Vec<Happens> {
    fn start(journal: &mut Journal) {
        let started = AttemptStarted { attempt_id: 1, attempt: 1, at_ms: 990_000, server: saved() };
        journal.start_attempt(id(), started);
    }
    fn record_intent(journal: &mut Journal) {
        let intent = Intent { step: "configure".into(), at_ms: 995_000, steps: vec![], helper: None };
        journal.record_intent(1, intent, Some(vec![1]));
    }
    let failed =
        LedgerRecord::Failed { step: "b".into(), error: "no".into(), clean: true, undo: Some(vec![]) };
    vec![
        Happens::Attempt(start),
        Happens::Step(began()),
        Happens::Step(sent("a")),
        Happens::Step(done("a")),
        Happens::Attempt(record_intent),
        Happens::Attempt(|journal| journal.confirm(1, "configure")),
        Happens::Step(sent("b")),
        Happens::Step(failed),
        Happens::Step(LedgerRecord::Undoing { why: "step b failed".into() }),
        Happens::Step(LedgerRecord::UndoSent { step: "a".into(), index: 0, attempt: 1 }),
        Happens::Step(LedgerRecord::Undone { step: "a".into(), index: 0 }),
    ]
}

/// What the next attempt has to finish if the instance stops after this many journal entries.
fn cut_after(entries: usize) -> Option<Resume> {
    let mut journal = Journal::new(HistoryLimits::STANDARD);
    let mut records = Vec::new();
    for happens in story().into_iter().take(entries) {
        match happens {
            Happens::Attempt(change) => change(&mut journal),
            Happens::Step(record) => records.push(record),
        }
    }
    let mut interrupted = journal.interrupt_attempts(RESTART_MS);
    let server = journal.servers().next().map(|(_, server)| server.clone());
    let mut roster = roster();
    let now = Instant::now() + Duration::from_secs(5_000);
    roster.restore(
        RestoredServer {
            host: id(),
            server: server?,
            interrupted: interrupted.remove(&id()),
            material: Some(Zeroizing::new("{}".to_owned())),
            steps: (!records.is_empty()).then(|| Ledger::of(&records)),
        },
        Clocks { now, wall_ms: RESTART_MS },
    );
    roster.start_next(now).unwrap().commitment.resume()
}

#[test]
fn cut_off_after_every_entry_an_attempt_goes_on_or_is_taken_back() {
    let expected = [
        ("an attempt", None),
        ("its steps began", None),
        ("a step was sent", Some(Resume::Undo)),
        ("a step was done", Some(Resume::Undo)),
        ("configure is about to be sent", Some(configure())),
        ("it is configured", Some(Resume::Restart { sent: false })),
        ("a step after that was sent", Some(Resume::Restart { sent: false })),
        ("it failed", Some(Resume::Restart { sent: false })),
        ("everything is taken back", Some(Resume::Undo)),
        ("an undo was sent", Some(Resume::Undo)),
        ("everything was taken back, and the attempt has not ended", Some(Resume::Undo)),
    ];
    for (entries, (what, resume)) in (1..).zip(expected) {
        assert_eq!(cut_after(entries), resume, "{what}");
    }
}

/// A server in an attempt with one executed provider step.
fn in_attempt() -> (Roster, Instant, u64) {
    in_attempt_of(roster())
}

fn in_attempt_of(mut roster: Roster) -> (Roster, Instant, u64) {
    let now = Instant::now() + Duration::from_secs(5_000);
    roster.notice(&id(), Sighting::Answered, Confirmation::default(), now, 0.5);
    let attempt_id = roster.start_next(now).unwrap().attempt_id;
    let log = roster.get_or_create_step_log(&id());
    log.set_owner(attempt_id);
    for record in [began(), sent("a"), done("a")] {
        assert!(log.write(attempt_id, &record));
    }
    (roster, now, attempt_id)
}

fn failed(step: Step) -> AttemptOutcome {
    AttemptOutcome::Failed(AttemptError::Call {
        step,
        tries: 1,
        reason: "x".into(),
        kind: CallFailure::NoReply,
        refusal: None,
    })
}

fn unknown_step() -> AttemptOutcome {
    AttemptOutcome::Failed(AttemptError::ProviderStepUnknown { step: "b".into(), error: "x".into() })
}

#[test]
fn whatever_ends_an_attempt_before_its_host_is_provisioned_is_taken_back_first() {
    let deferred = AttemptOutcome::Deferred { message: String::new() };
    let lost = AttemptOutcome::Failed(AttemptError::ActorEnded(ExitCause::Panicked));
    for outcome in [failed(Step::Configure), AttemptOutcome::Interrupted, deferred, lost] {
        let (mut roster, now, attempt_id) = in_attempt();
        roster.finish(attempt_id, outcome.clone(), now, 0.5);
        assert!(roster.take_finished_steps().is_empty(), "{outcome:?}");
        let later = now + 2 * MINUTE;
        roster.notice(&id(), Sighting::Answered, Confirmation::default(), later, 0.5);
        roster.handle_timeouts(later, 10);
        let admission = roster.start_next(later).unwrap();
        assert_eq!(admission.commitment.resume(), Some(Resume::Undo), "{outcome:?}");
        let log = roster.get_or_create_step_log(&id());
        log.set_owner(admission.attempt_id);
        assert!(!log.write(attempt_id, &sent("b")), "the old attempt may write no more");
        for record in
            [LedgerRecord::Undoing { why: "x".into() }, LedgerRecord::Undone { step: "a".into(), index: 0 }]
        {
            assert!(log.write(admission.attempt_id, &record));
        }
        assert_eq!(
            roster.finish(admission.attempt_id, AttemptOutcome::Undone, later, 0.5),
            AfterAttempt::Requeued
        );
        assert_eq!(roster.take_finished_steps(), [id()]);
        assert_eq!(roster.start_next(later).unwrap().commitment.resume(), None, "it begins anew");
    }
}

#[test]
fn a_provisioned_host_keeps_its_steps_until_it_is_seen_as_a_server_or_comes_back() {
    let (mut roster, now, attempt_id) = in_attempt();
    roster.finish(attempt_id, AttemptOutcome::Provisioned, now, 0.5);
    assert_eq!(roster.take_finished_steps(), []);
    assert!(roster.confirm(&id(), now).is_some());
    assert_eq!(roster.take_finished_steps(), [id()]);

    let (mut roster, now, attempt_id) = in_attempt();
    roster.finish(attempt_id, AttemptOutcome::Provisioned, now, 0.5);
    roster.handle_timeouts(now + 2 * MINUTE, 10);
    assert_eq!(roster.take_finished_steps(), [id()], "not seen for long enough");

    let (mut roster, now, attempt_id) = in_attempt();
    roster.finish(attempt_id, AttemptOutcome::Provisioned, now, 0.5);
    roster.notice(
        &id(),
        Sighting::Started { event: 8, stamp: 0, now: 0 },
        Confirmation::default(),
        now + MINUTE / 20,
        0.5,
    );
    let back = roster.notice(&id(), Sighting::Answered, Confirmation::default(), now + MINUTE / 2, 0.5);
    assert!(matches!(back, SightingOutcome::CameBack { .. }));
    let later = now + 3 * MINUTE;
    roster.notice(&id(), Sighting::Answered, Confirmation::default(), later, 0.5);
    roster.handle_timeouts(later, 10);
    assert_eq!(roster.start_next(later).unwrap().commitment.resume(), Some(Resume::Undo));
}

#[test]
fn after_a_failed_attempt_an_event_alone_does_not_end_what_is_to_be_taken_back() {
    let failed_while_it_seemed_to_serve = |lost| {
        let (mut roster, now, attempt_id) = in_attempt();
        assert!(roster.commit(attempt_id, Resume::Restart { sent: lost }));
        assert!(roster.confirm(&id(), now).is_none());
        roster.note_end(attempt_id, lost, None);
        roster.finish(attempt_id, failed(Step::After), now, 0.5);
        assert_eq!(roster.take_finished_steps(), []);
        assert_eq!(roster.get(&id()).unwrap().state.result(), Some(AttemptResult::Provisioned));
        (roster, now)
    };
    for lost in [false, true] {
        let (mut roster, now) = failed_while_it_seemed_to_serve(lost);
        let later = now + MINUTE;
        let confirmation = Confirmation { served_for: Some(MINUTE), sees_restarts: true };
        assert_eq!(
            roster.notice(&id(), Sighting::Answered, confirmation, later, 0.5),
            SightingOutcome::Queued
        );
        assert_eq!(
            roster.start_next(later).unwrap().commitment.resume(),
            Some(Resume::Undo),
            "it does not serve"
        );

        let (mut roster, now) = failed_while_it_seemed_to_serve(lost);
        roster.handle_timeouts(now + 2 * MINUTE, 10);
        assert_eq!(roster.take_finished_steps(), [id()], "it was not seen again");
        assert_eq!(roster.get(&id()).unwrap().state.result(), Some(AttemptResult::Provisioned));
        assert!(roster.take_events().is_empty(), "it stays listed");
    }
}

#[test]
fn an_attempt_that_is_gone_on_with_keeps_its_steps() {
    let (mut roster, now, attempt_id) = in_attempt();
    assert!(roster.commit(attempt_id, Resume::Restart { sent: true }));
    roster.note_end(attempt_id, true, None);
    roster.finish(attempt_id, failed(Step::Restart), now, 0.5);
    let later = now + Duration::from_secs(119);
    roster.handle_timeouts(later, 10);
    assert_eq!(roster.start_next(later).unwrap().commitment.resume(), Some(Resume::Restart { sent: true }));
    assert_eq!(roster.take_finished_steps(), []);
}

#[test]
fn a_host_that_has_gone_stays_until_its_steps_are_taken_back() {
    let (mut roster, now, attempt_id) = in_attempt();
    roster.finish(attempt_id, failed(Step::Configure), now, 0.5);
    let later = now + 20 * MINUTE;
    roster.handle_timeouts(later, 10);
    assert_eq!(roster.start_next(later).unwrap().commitment.resume(), Some(Resume::Undo));
}

#[test]
fn what_nobody_knows_waits_for_an_operator_who_decides_or_drops_it() {
    let unknown = || {
        let (mut roster, now, attempt_id) = in_attempt();
        assert!(roster.get_or_create_step_log(&id()).write(attempt_id, &sent("b")));
        let after_attempt = roster.finish(attempt_id, unknown_step(), now, 0.5);
        assert_eq!(after_attempt, AfterAttempt::Retry { retry_in: None });
        (roster, now)
    };
    let (mut roster, now) = unknown();
    let much_later = now + 600 * MINUTE;
    roster.handle_timeouts(much_later, 10);
    assert!(roster.get(&id()).is_some(), "it does not age out");
    assert!(roster.start_next(much_later).is_none());
    assert!(roster.mark_steps_checked(&id()) && roster.retry(&id(), much_later));
    assert!(roster.get_or_create_step_log(&id()).look(|ledger| {
        !ledger.left().iter().any(quartermaster_providers::steps::UnresolvedStep::asks_operator)
    }));
    assert_eq!(roster.start_next(much_later).unwrap().commitment.resume(), Some(Resume::Undo));

    let (mut roster, _) = unknown();
    assert_eq!(roster.forget(&id()).0, ForgetOutcome::Forgotten);
    let behind = roster.take_abandoned_steps();
    assert_eq!(behind[0].left.iter().map(|left| left.step.as_str()).collect::<Vec<_>>(), ["b", "a"]);
    assert_eq!(roster.take_finished_steps(), [id()]);
}

#[test]
fn another_instances_success_leaves_what_was_done_here_and_names_it() {
    let (mut roster, now, attempt_id) = in_attempt();
    roster.finish(attempt_id, failed(Step::Configure), now, 0.5);
    roster.remove_provisioned_elsewhere(&id());
    assert_eq!(roster.take_abandoned_steps().len(), 1);
    assert_eq!(roster.take_finished_steps(), [id()]);
}

#[test]
fn a_lost_lead_keeps_what_is_to_be_taken_back() {
    let (mut roster, now, attempt_id) = in_attempt();
    roster.finish(attempt_id, failed(Step::Configure), now, 0.5);
    assert_eq!(roster.forget_idle(now), []);
    let later = now + 5 * MINUTE;
    roster.handle_timeouts(later, 10);
    assert_eq!(roster.start_next(later).unwrap().commitment.resume(), Some(Resume::Undo));
}

#[test]
fn a_host_of_which_nothing_else_is_remembered_is_taken_back_too() {
    let mut roster = roster();
    let now = Instant::now();
    roster.restore_only_steps(id(), Ledger::of(&[began(), sent("a"), done("a")]), now);
    assert_eq!(roster.start_next(now).unwrap().commitment.resume(), Some(Resume::Undo));
    let mut empty = self::roster();
    empty.restore_only_steps(id(), Ledger::of(&[began()]), now);
    assert_eq!((empty.take_finished_steps(), empty.start_next(now).is_none()), (vec![id()], true));
}

#[test]
fn those_of_whom_something_is_left_are_counted_until_it_is_over() {
    let counted = |roster: &Roster| (roster.counts().pending_undo, roster.counts().undecided);
    let not_undone = |asks_operator| {
        AttemptOutcome::Failed(AttemptError::NotUndone { first: None, left: "a".into(), asks_operator })
    };
    for (outcome, expected) in [(not_undone(false), (1, 0)), (not_undone(true), (1, 1))] {
        let cause = outcome.label();
        let mut roster = roster();
        let now = Instant::now() + Duration::from_secs(5_000);
        let mut ledger = Ledger::default();
        for record in [began(), sent("a")] {
            ledger.apply(&record);
        }
        roster.restore_only_steps(id(), ledger, now);
        assert_eq!(counted(&roster), (0, 0), "it is about to be taken back");
        let attempt_id = roster.start_unfinished(now).unwrap().attempt_id;
        roster.finish(attempt_id, outcome, now, 0.5);
        assert_eq!(counted(&roster), expected, "{cause}");
        // These servers need an operator's decision one by one.
        let (hosts, undecided) = roster.select_for_bulk_retry(cause, None, now, 9);
        assert_eq!((hosts.len(), undecided), (1 - expected.1, expected.1), "{cause}");
        roster.forget(&id());
        assert_eq!(counted(&roster), (0, 0), "{cause}");
    }
}

/// A server that is given up after the reply to `configure` was lost.
fn given_up_unanswered() -> (Roster, Instant) {
    let (mut roster, now, attempt_id) = in_attempt_of(roster_that_gives_up(Some(Duration::ZERO)));
    assert!(roster.commit(attempt_id, configure()));
    roster.finish(attempt_id, failed(Step::Configure), now, 0.5);
    assert_eq!(roster.get(&id()).unwrap().state.name(), Some(HostState::Failed));
    assert_eq!(
        (roster.counts().pending_undo, roster.take_finished_steps()),
        (0, vec![]),
        "it may be configured"
    );
    (roster, now)
}

#[test]
fn given_up_while_the_reply_to_its_configuration_was_lost_a_host_keeps_its_steps() {
    let (mut roster, now) = given_up_unanswered();
    roster.retry(&id(), now);
    assert!(matches!(roster.start_unfinished(now).unwrap().commitment.resume(), Some(Resume::Configure(_))));
    assert_eq!(roster.take_finished_steps(), []);

    let (mut roster, now) = given_up_unanswered();
    roster.confirm(&id(), now);
    let remaining = roster.start_unfinished(now).unwrap().commitment.resume();
    assert_eq!(
        remaining,
        Some(Resume::Restart { sent: false }),
        "it serves, and still needs the later steps"
    );

    let (mut roster, now) = given_up_unanswered();
    let later = now + 20 * MINUTE;
    roster.handle_timeouts(later, 10);
    assert!(roster.start_unfinished(later).is_none(), "it has gone, but may start with its configuration");
    assert_eq!(roster.take_finished_steps(), []);
}
