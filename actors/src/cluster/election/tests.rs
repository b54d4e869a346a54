//! Tests of the leader election's state machine, with a manual clock and no broker.

use std::time::{Duration, Instant};

use super::elector::wait_for;
use super::plan::{BucketRequest, ElectionPlan, PlanInput, PlanOutput, PlanWait};
use super::{ElectionState, KnownLeader};
use crate::broker::CasFault;

/// The election plan of one instance, with a manual clock.
struct ClockedElection {
    plan: ElectionPlan,
    now: Instant,
}

impl ClockedElection {
    /// An instance that has opened a bucket with a TTL of one minute and is about to write.
    fn candidate() -> Self {
        let mut bench = Self { plan: ElectionPlan::new(), now: Instant::now() };
        assert_eq!(bench.feed(PlanInput::Due).request, Some(BucketRequest::Open));
        assert_eq!(
            bench.feed(PlanInput::Opened(Ok(Duration::from_mins(1)))).request,
            Some(BucketRequest::Write { after: 0 })
        );
        bench
    }

    fn leader() -> Self {
        let mut bench = Self::candidate();
        bench.feed(PlanInput::Written(Ok(7)));
        assert_eq!(bench.feed(PlanInput::Due).request, Some(BucketRequest::Write { after: 7 }));
        bench.feed(PlanInput::Written(Ok(8)));
        assert_eq!(bench.feed(PlanInput::Due).lead, Some(true));
        bench
    }

    fn feed(&mut self, input: PlanInput) -> PlanOutput {
        let step = self.plan.handle(input, self.now);
        assert!(step.request.is_some() != step.wake.is_some(), "either ask or wait: {step:?}");
        step
    }

    fn fail(&mut self, fault: CasFault) -> PlanOutput {
        self.feed(PlanInput::Written(Err(fault)))
    }
}

/// The error of a write if the revision of the key is 9.
fn conflict() -> CasFault {
    CasFault::Conflict { last: Some(9) }
}

fn timeout() -> CasFault {
    CasFault::Other("no response within 5 s".to_owned())
}

#[test]
fn leadership_needs_two_writes_and_a_delay() {
    let mut bench = ClockedElection::candidate();
    let first = bench.feed(PlanInput::Written(Ok(7)));
    assert_eq!((first.lead, first.wake), (None, Some(PlanWait::Backoff(0))));
    assert_eq!(bench.plan.state(), ElectionState::Winning);
    bench.feed(PlanInput::Due);
    let second = bench.feed(PlanInput::Written(Ok(8)));
    assert_eq!((second.lead, second.wake), (None, Some(PlanWait::Settle)));
    assert!(!bench.plan.leads());
    let third = bench.feed(PlanInput::Due);
    assert_eq!(third.lead, Some(true));
    assert!(bench.plan.leads());
}

#[test]
fn a_leader_renews_from_its_own_revision() {
    let mut bench = ClockedElection::leader();
    for seq in 8..12 {
        assert_eq!(bench.feed(PlanInput::Due).request, Some(BucketRequest::Write { after: seq }));
        let step = bench.feed(PlanInput::Written(Ok(seq + 1)));
        assert_eq!((step.lead, step.wake), (None, Some(PlanWait::Backoff(0))));
    }
}

#[test]
fn any_failed_write_ends_leadership_at_once() {
    for fault in [conflict(), timeout(), CasFault::NoBucket { bucket: "B".to_owned() }] {
        let mut bench = ClockedElection::leader();
        bench.feed(PlanInput::Due);
        assert_eq!(bench.fail(fault.clone()).lead, Some(false), "{fault:?}");
        assert!(!bench.plan.leads());
    }
}

#[test]
fn after_a_conflict_a_lost_leader_is_an_ordinary_candidate() {
    let mut bench = ClockedElection::leader();
    bench.feed(PlanInput::Due);
    bench.fail(conflict());
    assert_eq!(bench.feed(PlanInput::Due).request, Some(BucketRequest::Write { after: 0 }));
}

#[test]
fn after_a_timeout_the_own_revision_is_replaced_but_two_writes_are_needed_again() {
    let mut bench = ClockedElection::leader();
    bench.feed(PlanInput::Due);
    bench.fail(timeout());
    assert_eq!(bench.feed(PlanInput::Due).request, Some(BucketRequest::Write { after: 8 }));
    assert_eq!(bench.feed(PlanInput::Written(Ok(9))).lead, None, "one write is not enough again");
    let mut bench = ClockedElection::leader();
    bench.feed(PlanInput::Due);
    bench.fail(timeout());
    bench.feed(PlanInput::Due);
    bench.fail(conflict());
    assert_eq!(
        bench.feed(PlanInput::Due).request,
        Some(BucketRequest::Write { after: 0 }),
        "somebody else was faster"
    );
}

#[test]
fn the_backoff_of_candidates_grows() {
    let mut bench = ClockedElection::candidate();
    for tries in 1..=50 {
        assert_eq!(bench.fail(conflict()).wake, Some(PlanWait::Backoff(tries)));
        bench.feed(PlanInput::Due);
    }
    assert_eq!(bench.plan.campaigns(), 51);
    assert_eq!(bench.plan.trouble(), None, "that somebody else leads is no trouble");
}

#[test]
fn a_missing_bucket_is_reported_and_retried() {
    let mut bench = ClockedElection { plan: ElectionPlan::new(), now: Instant::now() };
    bench.feed(PlanInput::Due);
    bench.feed(PlanInput::Opened(Err(CasFault::NoBucket { bucket: "CHORIA_LEADER_ELECTION".to_owned() })));
    assert!(bench.plan.trouble().is_some_and(|trouble| trouble.contains("CHORIA_LEADER_ELECTION")));
    assert_eq!(bench.feed(PlanInput::Due).request, Some(BucketRequest::Open));
    bench.feed(PlanInput::Opened(Ok(Duration::from_mins(1))));
    assert_eq!(bench.plan.trouble(), None);
}

#[test]
fn the_own_revision_survives_a_missing_bucket() {
    let mut bench = ClockedElection::leader();
    bench.feed(PlanInput::Due);
    bench.fail(CasFault::NoBucket { bucket: "B".to_owned() });
    bench.feed(PlanInput::Due);
    let step = bench.feed(PlanInput::Opened(Ok(Duration::from_mins(1))));
    assert_eq!(step.request, Some(BucketRequest::Write { after: 8 }));
}

#[test]
fn a_suspended_leader_gives_up_before_its_next_write() {
    let mut bench = ClockedElection::leader();
    bench.now += Duration::from_secs(44);
    assert_eq!(bench.feed(PlanInput::Due).lead, None, "still within three quarters of the minute");
    let mut bench = ClockedElection::leader();
    bench.now += Duration::from_secs(45);
    let step = bench.feed(PlanInput::Due);
    assert_eq!((step.lead, step.request), (Some(false), None));
}

#[test]
fn the_lease_starts_when_the_write_was_sent() {
    let mut bench = ClockedElection::leader();
    bench.feed(PlanInput::Due);
    let asked = bench.now;
    bench.now += Duration::from_mins(2);
    let step = bench.feed(PlanInput::Written(Ok(9)));
    assert_eq!(step.lead, Some(false), "the key has expired since, whatever this old answer says");
    assert!(bench.plan.holds_until().is_none_or(|until| until <= asked + Duration::from_secs(45)));
}

#[test]
fn a_bucket_without_a_usable_ttl_is_rejected() {
    for ttl in [Duration::ZERO, Duration::from_hours(2)] {
        let mut bench = ClockedElection { plan: ElectionPlan::new(), now: Instant::now() };
        bench.feed(PlanInput::Due);
        assert_eq!(bench.feed(PlanInput::Opened(Ok(ttl))).request, None);
        assert!(
            bench.plan.trouble().is_some_and(|trouble| trouble.contains("the election bucket has a TTL of"))
        );
    }
}

#[test]
fn delays_are_those_of_the_choria_provisioner() {
    const MIDDLE: u32 = u32::MAX / 2;
    assert_eq!(wait_for(PlanWait::Settle, MIDDLE).as_millis(), 200);
    assert_eq!(wait_for(PlanWait::Backoff(0), MIDDLE).as_millis(), 499);
    assert_eq!(wait_for(PlanWait::Backoff(0), u32::MAX).as_millis(), 750);
    assert_eq!(wait_for(PlanWait::Backoff(4), MIDDLE).as_millis(), 1_999);
}

#[test]
fn candidates_try_at_least_every_five_seconds_on_average() {
    assert_eq!(wait_for(PlanWait::Backoff(1000), u32::MAX).as_millis(), 7_500);
}

#[test]
fn an_offer_is_accepted_with_the_offered_revision() {
    let mut bench = ClockedElection::candidate();
    bench.fail(conflict());
    assert!(bench.plan.accept_offer(41), "nothing is under way, so now");
    assert_eq!(bench.feed(PlanInput::Due).request, Some(BucketRequest::Write { after: 41 }));
    bench.feed(PlanInput::Written(Ok(42)));
    assert_eq!(bench.plan.state(), ElectionState::Winning, "two writes are needed all the same");
}

#[test]
fn an_offer_during_a_write_is_accepted_right_after_it() {
    let mut bench = ClockedElection::candidate();
    bench.plan.accept_offer(41);
    assert_eq!(bench.fail(conflict()).wake, Some(PlanWait::None));
    assert_eq!(bench.feed(PlanInput::Due).request, Some(BucketRequest::Write { after: 41 }));
    assert_eq!(bench.fail(conflict()).wake, Some(PlanWait::Backoff(2)), "another candidate was faster");
    assert_eq!(bench.feed(PlanInput::Due).request, Some(BucketRequest::Write { after: 0 }));
}

#[test]
fn a_leader_ignores_offers_and_resigns_once() {
    let mut bench = ClockedElection::leader();
    assert!(!bench.plan.accept_offer(41));
    assert_eq!(bench.plan.resign(), Some(8));
    assert_eq!((bench.plan.resign(), bench.plan.leads()), (None, false));
    assert_eq!(ClockedElection::candidate().plan.resign(), None);
}

#[test]
fn a_delete_marker_is_replaced_after_the_ttl() {
    let mut bench = ClockedElection::candidate();
    bench.plan.note_renewal(bench.now);
    bench.now += Duration::from_mins(1);
    bench.fail(conflict());
    assert_eq!(
        bench.feed(PlanInput::Due).request,
        Some(BucketRequest::Write { after: 0 }),
        "it may still lead"
    );
    bench.now += Duration::from_secs(1);
    bench.fail(conflict());
    assert_eq!(bench.feed(PlanInput::Due).request, Some(BucketRequest::Write { after: 9 }));
    bench.plan.note_renewal(bench.now);
    bench.fail(conflict());
    assert_eq!(
        bench.feed(PlanInput::Due).request,
        Some(BucketRequest::Write { after: 0 }),
        "somebody else was faster"
    );
}

#[test]
fn a_key_that_does_not_expire_is_reported() {
    let mut bench = ClockedElection::candidate();
    let mut fail_after = |seconds| {
        bench.now += Duration::from_secs(seconds);
        bench.fail(conflict());
        bench.plan.trouble().map(str::to_owned)
    };
    assert_eq!(fail_after(0), None);
    assert_eq!(fail_after(90), None, "a minute of life and half a minute of margin");
    let trouble = fail_after(1).unwrap();
    assert!(trouble.contains("no leader has been active for over 90 s"), "{trouble}");
    assert_eq!(fail_after(5), Some(trouble), "another text would be logged again");
    bench.plan.note_renewal(bench.now);
    bench.fail(conflict());
    assert_eq!(bench.plan.trouble(), None);
}

#[test]
fn a_known_leader_expires_with_its_key() {
    let (start, ttl) = (tokio::time::Instant::now(), Duration::from_mins(1));
    let after = |seconds| start + Duration::from_secs(seconds);
    let first = KnownLeader::heard(None, "p1", false, ttl, start);
    let later = KnownLeader::heard(Some(&first), "p1", false, ttl, after(50));
    assert_eq!((later.since, later.heard), (start, after(50)));
    assert!(later.is_current(after(109)) && !later.is_current(after(110)));
    assert_eq!(KnownLeader::heard(Some(&later), "p1", false, ttl, after(110)).since, after(110));
    assert_eq!(KnownLeader::heard(Some(&later), "p2", false, ttl, after(51)).since, after(51));
}

#[test]
fn a_new_leader_is_reported_once_unless_it_is_this_instance() {
    let (now, ttl) = (tokio::time::Instant::now(), Duration::from_mins(1));
    let other = KnownLeader::heard(None, "p1", false, ttl, now);
    assert!(other.is_new(None));
    assert!(!KnownLeader::heard(Some(&other), "p1", false, ttl, now).is_new(Some(&other)));
    let own = KnownLeader::heard(Some(&other), "p2", true, ttl, now + Duration::from_secs(1));
    assert!(!own.is_new(Some(&other)), "this instance leads now");
}
