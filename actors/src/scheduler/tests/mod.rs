//! Tests how the roster queues, starts and retries provisioning attempts. Times are in seconds from the start.

use quartermaster_common::supervise::ExitCause;
use zeroize::Zeroizing;

mod departures;
mod operator;
mod provider_steps;
mod restore;

use super::*;
use crate::host::{Material, Resume};
use crate::model::{AttemptError, CallFailure, Step};
use crate::scheduler::HostQuery;

pub(super) const MINUTE: Duration = Duration::from_mins(1);

/// A roster whose times are given in seconds from `start`.
struct ClockedRoster {
    roster: Roster,
    start: Instant,
    /// When the record of the server with a name says that it was confirmed, in seconds.
    confirmed: HashMap<String, u64>,
}

pub(super) fn settings() -> RosterSettings {
    RosterSettings {
        max_pending: 1000,
        confirm_within: Duration::from_mins(2),
        queue: 10,
        in_flight: 2,
        silent: 3,
        interval: MINUTE,
        busy: 2 * MINUTE,
        retry: RetryPolicy { first: MINUTE, cap: 15 * MINUTE, give_up_after: None },
    }
}

pub(super) fn id(name: &str) -> Identity {
    Identity::parse(name).unwrap()
}

/// What an interrupted `configure` leaves for the next attempt.
pub(super) fn configure() -> Resume {
    Resume::Configure(Material::new(Zeroizing::new("{}".to_owned())))
}

pub(super) fn failed() -> AttemptOutcome {
    AttemptOutcome::Failed(AttemptError::Helper { reason: "it failed".into(), details: None })
}

impl ClockedRoster {
    fn new(settings: RosterSettings) -> Self {
        Self { roster: Roster::new(settings), start: Instant::now(), confirmed: HashMap::new() }
    }

    fn at(&self, seconds: u64) -> Instant {
        self.start + Duration::from_secs(seconds)
    }

    fn answered(&mut self, host: &str, seconds: u64) -> SightingOutcome {
        let now = self.at(seconds);
        let served_for = self.confirmed.get(host).map(|since| Duration::from_secs(seconds - since));
        let confirmation = Confirmation { served_for, sees_restarts: !self.confirmed.is_empty() };
        self.roster.notice(&id(host), Sighting::Answered, confirmation, now, 0.5)
    }

    fn confirm(&mut self, host: &str, seconds: u64) -> bool {
        self.confirmed.insert(host.to_owned(), seconds);
        self.roster.confirm(&id(host), self.at(seconds)).is_some()
    }

    /// Reports a startup event with this id, sent at `stamp` and received at `seconds`.
    fn started(&mut self, host: &str, event: u64, stamp: i64, seconds: u64) -> SightingOutcome {
        let now = self.at(seconds);
        let sighting = Sighting::Started { event, stamp, now: i64::try_from(seconds).unwrap() };
        self.roster.notice(&id(host), sighting, Confirmation::default(), now, 0.5)
    }

    fn start_next(&mut self, seconds: u64) -> Option<(String, u64)> {
        let now = self.at(seconds);
        self.roster.start_next(now).map(|admission| (admission.identity.to_string(), admission.attempt_id))
    }

    fn finish(&mut self, attempt_id: u64, outcome: AttemptOutcome, seconds: u64) -> AfterAttempt {
        let now = self.at(seconds);
        self.roster.finish(attempt_id, outcome, now, 0.5)
    }

    fn pass(&mut self, seconds: u64) -> Vec<RosterEvent> {
        let now = self.at(seconds);
        self.roster.handle_timeouts(now, 1000);
        self.roster.take_events()
    }

    /// Runs one attempt of `host`, from its first sighting to `outcome`.
    fn run(&mut self, host: &str, outcome: AttemptOutcome, seconds: u64) -> AfterAttempt {
        self.answered(host, seconds);
        let (_, attempt_id) = self.start_next(seconds).expect("admitted");
        self.finish(attempt_id, outcome, seconds)
    }

    fn state(&self, host: &str) -> &'static str {
        self.roster
            .get(&id(host))
            .map_or("gone", |entry| entry.state.name().map_or("left", crate::model::HostState::name))
    }
}

fn bench() -> ClockedRoster {
    ClockedRoster::new(settings())
}

#[test]
fn a_host_seen_many_times_is_queued_once() {
    let mut b = bench();
    assert_eq!(b.answered("a", 0), SightingOutcome::Queued);
    assert_eq!(b.answered("a", 1), SightingOutcome::Known);
    assert_eq!(b.started("a", 7, 1, 1), SightingOutcome::Known);
    assert_eq!(b.roster.counts().waiting, 1);
    assert!(b.start_next(2).is_some());
    assert_eq!(b.start_next(2), None);
}

#[test]
fn no_more_than_in_flight_are_admitted_and_a_finished_one_makes_room() {
    let mut b = bench();
    for host in ["a", "b", "c"] {
        b.answered(host, 0);
    }
    let (_, first) = b.start_next(0).unwrap();
    assert!(b.start_next(0).is_some());
    assert_eq!(b.start_next(0), None);
    b.finish(first, AttemptOutcome::Provisioned, 1);
    assert_eq!(b.start_next(1).unwrap().0, "c");
}

#[test]
fn a_server_that_a_full_queue_turned_away_leaves_nothing_and_is_taken_at_its_next_sighting() {
    let mut b = ClockedRoster::new(RosterSettings { queue: 1, ..settings() });
    b.answered("a", 0);
    assert_eq!(b.answered("b", 0), SightingOutcome::QueueFull);
    assert_eq!(b.state("b"), "gone");
    b.start_next(0);
    assert_eq!(b.answered("b", 60), SightingOutcome::Queued);
}

#[test]
fn made_up_startup_events_take_no_place_from_a_server_that_answers() {
    let mut b = ClockedRoster::new(RosterSettings { queue: 100, ..settings() });
    for n in 0..10_000 {
        b.started(&format!("forged{n}"), n, 0, 0);
    }
    assert_eq!(b.roster.page(&HostQuery::default()).1, 100);
    assert_eq!(b.answered("web1", 1), SightingOutcome::Queued);
    let (first, web1) = b.start_next(1).unwrap();
    assert_eq!(first, "web1");
    assert!(b.start_next(1).is_some() && b.start_next(1).is_none());
    b.answered("web2", 2);
    b.finish(web1, AttemptOutcome::Provisioned, 2);
    assert_eq!(b.start_next(2).unwrap().0, "web2");
    // Servers that don't answer discovery are removed soon.
    b.pass(100);
    assert_eq!(b.roster.counts().waiting, 0);
}

#[test]
fn half_of_the_places_is_kept_for_servers_that_answer_once_many_are_silent() {
    let mut b = ClockedRoster::new(RosterSettings { in_flight: 4, silent: 4, queue: 100, ..settings() });
    for n in 0..50 {
        b.started(&format!("forged{n}"), n, 0, 0);
    }
    for attempt_id in
        std::iter::from_fn(|| b.start_next(0)).map(|(_, attempt_id)| attempt_id).collect::<Vec<_>>()
    {
        b.roster.note_silent(attempt_id);
    }
    assert_eq!((b.roster.counts().silent, b.start_next(3)), (2, None));
    b.answered("web1", 3);
    assert_eq!(b.start_next(3).unwrap().0, "web1");
}

#[test]
fn a_server_known_from_its_event_only_that_answers_no_call_is_not_tried_again() {
    let mut b = bench();
    b.started("forged", 7, 0, 0);
    let (_, attempt_id) = b.start_next(0).unwrap();
    assert_eq!(b.finish(attempt_id, failed(), 30), AfterAttempt::Gone);
    b.answered("web1", 31);
    let (_, attempt_id) = b.start_next(31).unwrap();
    assert!(matches!(b.finish(attempt_id, failed(), 60), AfterAttempt::Retry { .. }));
}

#[test]
fn silent_hosts_give_their_place_to_others_up_to_a_bound() {
    let mut b = bench();
    for host in ["a", "b", "c", "d", "e", "f"] {
        b.answered(host, 0);
    }
    let silent: Vec<_> = (0..2).map(|_| b.start_next(0).unwrap().1).collect();
    for attempt_id in silent {
        b.roster.note_silent(attempt_id);
    }
    let more: Vec<_> = (0..2).map(|_| b.start_next(2).unwrap().1).collect();
    assert_eq!(b.start_next(2), None);
    for attempt_id in &more {
        b.roster.note_silent(*attempt_id);
    }
    // All three slots for silent servers are taken, so one of the last two attempts keeps its normal slot.
    assert_eq!(b.roster.counts().silent, 3);
    assert!(b.start_next(4).is_some());
    assert_eq!(b.start_next(4), None);
    b.roster.note_answered(more[0]);
    assert_eq!(b.roster.counts().silent, 2);
}

#[test]
fn server_retried_elsewhere_is_hidden_until_our_attempt() {
    let mut b = bench();
    b.run("a", failed(), 0);
    assert!(b.roster.hide_retried_elsewhere(&id("a")));
    b.pass(60);
    assert_eq!((b.roster.counts(), b.roster.failing().len()), (Counts::default(), 0));
    let (_, attempt_id) = b.start_next(60).unwrap();
    assert_eq!(b.finish(attempt_id, failed(), 60), AfterAttempt::Retry { retry_in: Some(2 * MINUTE) });
    assert_eq!((b.roster.counts().retrying, b.roster.failing().len()), (1, 1));
}

#[test]
fn failures_wait_longer_each_time_and_success_forgets_them() {
    let mut b = ClockedRoster::new(RosterSettings { interval: 20 * MINUTE, ..settings() });
    let mut now = 0;
    for expected in [60, 120, 240, 480, 900, 900] {
        b.answered("a", now);
        b.pass(now);
        let (_, attempt_id) = b.start_next(now).expect("its turn");
        let AfterAttempt::Retry { retry_in: Some(wait) } = b.finish(attempt_id, failed(), now) else {
            panic!("no retry")
        };
        assert_eq!(wait.as_secs(), expected);
        assert_eq!(b.answered("a", now + 1), SightingOutcome::Known, "retrying");
        now += expected;
    }
    b.answered("a", now);
    b.pass(now);
    let (_, attempt_id) = b.start_next(now).unwrap();
    b.finish(attempt_id, AttemptOutcome::Provisioned, now);
    assert_eq!(b.roster.get(&id("a")).unwrap().history.failures, 0);
}

#[test]
fn given_up_a_host_is_left_alone_until_it_starts_anew() {
    let retry = RetryPolicy { first: MINUTE, cap: MINUTE, give_up_after: Some(Duration::ZERO) };
    let mut b = ClockedRoster::new(RosterSettings { retry, ..settings() });
    assert_eq!(b.run("a", failed(), 0), AfterAttempt::Retry { retry_in: None });
    assert_eq!(b.answered("a", 300), SightingOutcome::Known);
    assert_eq!(b.roster.counts().failed, 1);
    assert_eq!(b.started("a", 9, 400, 400), SightingOutcome::Queued);
}

#[test]
fn a_deferred_host_is_asked_about_again_every_interval() {
    let mut b = bench();
    for round in 0..4 {
        let now = round * 60;
        b.answered("a", now);
        b.pass(now);
        let (_, attempt_id) = b.start_next(now).unwrap();
        let after_attempt = b.finish(attempt_id, AttemptOutcome::Deferred { message: "not yet".into() }, now);
        assert!(matches!(after_attempt, AfterAttempt::Retry { retry_in: Some(MINUTE) }), "{after_attempt:?}");
    }
}

#[test]
fn a_busy_host_waits_past_the_window_of_its_lock() {
    let mut b = bench();
    let AfterAttempt::Retry { retry_in: Some(wait) } = b.run("a", AttemptOutcome::Busy, 0) else { panic!() };
    assert!(wait > 2 * MINUTE, "{wait:?}");
}

#[test]
fn hosts_that_vanish_age_out_after_two_intervals() {
    let mut b = bench();
    b.run("a", failed(), 0);
    assert_eq!((b.pass(60), b.state("a")), (vec![], "waiting"));
    assert_eq!(b.start_next(120), None, "not seen for two intervals");
    assert_eq!(b.pass(121), [RosterEvent::AgedOut(id("a"))]);
    assert_eq!(b.state("a"), "gone");
}

#[test]
fn an_interrupted_attempt_costs_no_attempt() {
    let mut b = bench();
    assert_eq!(b.run("a", AttemptOutcome::Interrupted, 0), AfterAttempt::Requeued);
    let now = b.at(1);
    assert_eq!(b.roster.start_next(now).unwrap().attempt, 1);
}

#[test]
fn a_restarted_scheduler_finds_its_hosts_in_flight_waiting() {
    let mut b = bench();
    b.answered("a", 0);
    let (_, attempt_id) = b.start_next(0).unwrap();
    b.roster.note_silent(attempt_id);
    let now = b.at(1);
    assert_eq!(b.roster.recover(now).len(), 1);
    assert_eq!(b.finish(attempt_id, AttemptOutcome::Provisioned, 1), AfterAttempt::Unknown);
    assert_eq!(b.roster.counts().silent, 0);
    assert_eq!(b.start_next(1).unwrap().0, "a");
}

#[test]
fn a_restarted_scheduler_leaves_a_configured_host_time_to_restart() {
    let mut b = bench();
    b.answered("a", 0);
    let (_, attempt_id) = b.start_next(0).unwrap();
    assert!(b.roster.commit(attempt_id, configure()));
    let now = b.at(1);
    b.roster.recover(now);
    assert_eq!(b.start_next(2), None);
    assert_eq!(b.state("a"), "retrying");
    assert!(b.confirm("a", 4));
}

#[test]
fn an_attempt_that_was_replaced_may_not_configure_its_host() {
    let mut b = bench();
    b.answered("a", 0);
    let (_, old) = b.start_next(0).unwrap();
    let now = b.at(1);
    b.roster.recover(now);
    let (_, new) = b.start_next(1).unwrap();
    assert!(!b.roster.commit(old, configure()));
    assert!(b.roster.commit(new, configure()));
}

#[test]
fn a_configured_host_whose_actor_ended_is_left_time_to_restart() {
    let mut b = bench();
    b.answered("a", 0);
    let (_, attempt_id) = b.start_next(0).unwrap();
    assert!(b.roster.commit(attempt_id, configure()));
    b.finish(attempt_id, AttemptOutcome::Failed(AttemptError::ActorEnded(ExitCause::Panicked)), 1);
    assert_eq!(b.state("a"), "retrying");
    assert!(b.confirm("a", 4));
    assert_eq!(b.state("a"), "left");
}

#[test]
fn newcomers_go_first_but_retries_get_their_turn() {
    let mut b = ClockedRoster::new(RosterSettings { in_flight: 100, queue: 100, ..settings() });
    b.run("again", AttemptOutcome::Interrupted, 0);
    for n in 0..6 {
        b.answered(&format!("new{n}"), 0);
    }
    let order: Vec<_> = std::iter::from_fn(|| b.start_next(0)).map(|(host, _)| host).collect();
    assert_eq!(order.iter().position(|host| host == "again"), Some(3), "{order:?}");
    assert_eq!(order.len(), 7);
}

#[test]
fn a_lone_newcomer_waits_for_those_before_it_and_for_nobody_else() {
    let mut b = ClockedRoster::new(RosterSettings { in_flight: 5000, queue: 5000, ..settings() });
    for n in 0..100 {
        b.run(&format!("again{n}"), AttemptOutcome::Interrupted, 0);
    }
    for n in 0..1000 {
        b.answered(&format!("crowd{n}"), 0);
    }
    b.answered("lone", 1);
    for n in 0..1000 {
        b.answered(&format!("later{n}"), 2);
    }
    let order: Vec<_> = std::iter::from_fn(|| b.start_next(3)).map(|(host, _)| host).collect();
    let before = order.iter().take_while(|host| *host != "lone");
    let (crowd, others): (Vec<_>, Vec<_>) = before.partition(|host| host.starts_with("crowd"));
    assert_eq!(crowd.len(), 1000);
    // At most one in five is a retry.
    assert!(others.iter().all(|host| host.starts_with("again")) && others.len() <= 250, "{}", others.len());
    assert_eq!(order.len(), 2101);
}

#[test]
fn counts_return_to_zero_when_everything_is_over() {
    let mut b = ClockedRoster::new(RosterSettings { in_flight: 100, queue: 100, ..settings() });
    for (n, outcome) in [
        AttemptOutcome::Provisioned,
        failed(),
        AttemptOutcome::ShutDown { message: String::new() },
        AttemptOutcome::AlreadyServing,
        AttemptOutcome::Busy,
    ]
    .into_iter()
    .enumerate()
    {
        b.run(&format!("h{n}"), outcome, 0);
    }
    for seconds in [60, 130, 200, 400, 800, 100_000] {
        b.pass(seconds);
        if let Some((_, attempt_id)) = b.start_next(seconds) {
            b.finish(attempt_id, AttemptOutcome::Provisioned, seconds);
        }
        b.pass(seconds);
    }
    assert_eq!(b.roster.counts(), super::Counts::default());
    assert_eq!(b.roster.page(&HostQuery::default()).1, 0);
}
