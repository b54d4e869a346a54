//! Tests of how hosts are assigned to the instances of a cluster, with a manual clock.

use std::time::Duration;

use quartermaster_proto::choria::identity::Identity;
use tokio::time::Instant;

use super::assignments::{Assignments, ClaimAssignment, Claimable};
use super::lease::{ClaimRecord, ClaimState};

const TTL: Duration = Duration::from_mins(1);
const INTERVAL: Duration = Duration::from_mins(1);

/// The assignments of p1 in a cluster of p1, p2 and p3, with a manual clock.
struct ClockedAssignments {
    assignments: Assignments,
    now: Instant,
    seq: u64,
}

fn host(number: usize) -> Identity {
    Identity::parse(&format!("web{number}.example.net")).unwrap()
}

fn says(by: &str, state: ClaimState) -> ClaimRecord {
    ClaimRecord { by: by.to_owned(), process_id: format!("life of {by}"), state }
}

impl ClockedAssignments {
    fn among(members: &[&str]) -> Self {
        Self::of("p1", members)
    }

    fn of(own: &str, members: &[&str]) -> Self {
        let mut assignments = Assignments::new(own, &format!("life of {own}"), 1000, INTERVAL);
        assignments.set_ttl(TTL);
        let now = Instant::now();
        for member in members {
            assignments.update_member(member, &says(member, ClaimState::Member), now);
        }
        Self { assignments, now, seq: 0 }
    }

    fn three() -> Self {
        Self::among(&["p2", "p3"])
    }

    fn pass(&mut self, seconds: u64) {
        self.now += Duration::from_secs(seconds);
    }

    fn update(&mut self, host: &Identity, by: &str, state: ClaimState) -> bool {
        self.seq += 1;
        self.assignments.update(host, &says(by, state), self.seq, self.now)
    }

    fn notice(&mut self, host: &Identity) -> ClaimAssignment {
        self.assignments.assign(host, self.now)
    }

    /// Finds a host that is assigned to p1 (`own`) or to another instance.
    fn host_of(&mut self, own: bool) -> Identity {
        (1..1000).map(host).find(|host| (self.notice(host) == ClaimAssignment::Ours) == own).unwrap()
    }

    fn taken(&mut self, room: usize) -> Vec<Identity> {
        self.assignments.take_over(room, 9, self.now)
    }
}

#[test]
fn hosts_are_distributed_evenly() {
    let names = ["p1", "p2", "p3"];
    let mut benches: Vec<_> = names
        .iter()
        .map(|own| {
            ClockedAssignments::of(
                own,
                &names.iter().filter(|name| *name != own).copied().collect::<Vec<_>>(),
            )
        })
        .collect();
    let mut shares = [0_usize; 3];
    for number in 0..900 {
        let firsts: Vec<_> =
            (0..3).filter(|who| benches[*who].notice(&host(number)) == ClaimAssignment::Ours).collect();
        assert_eq!(firsts.len(), 1, "{number}");
        shares[firsts[0]] += 1;
    }
    assert!(shares.iter().all(|share| share.abs_diff(300) <= 60), "{shares:?}");
}

#[test]
fn a_single_instance_takes_every_host() {
    let mut bench = ClockedAssignments::among(&[]);
    assert!((1..100).all(|number| bench.notice(&host(number)) == ClaimAssignment::Ours));
}

#[test]
fn hosts_of_others_are_taken_over_after_a_while_if_there_is_room() {
    let mut bench = ClockedAssignments::three();
    let theirs = bench.host_of(false);
    assert_eq!(bench.taken(9), []);
    bench.pass(3);
    assert_eq!(bench.taken(0), []);
    assert_eq!(bench.taken(9), std::slice::from_ref(&theirs));
    assert_eq!(bench.taken(9), [], "once");
    bench.notice(&theirs);
    bench.update(&theirs, "p2", ClaimState::Working);
    bench.pass(30);
    assert_eq!(bench.taken(9), [], "p2 is at work on it");
    bench.update(&theirs, "p2", ClaimState::Free);
    assert_eq!(bench.taken(9), [theirs]);
}

#[test]
fn unreadable_claims_count_until_they_expire() {
    let mut bench = ClockedAssignments::among(&[]);
    let unknown = ClaimRecord::parse(br#"{"v":2}"#).unwrap();
    bench.assignments.update(&host(1), &unknown, 1, bench.now);
    assert_eq!(bench.assignments.claimable(&host(1), true, bench.now), Claimable::Taken);
    bench.pass(60);
    assert_eq!(bench.assignments.claimable(&host(1), true, bench.now), Claimable::After(0));
}

#[test]
fn claims_expire_without_renewal() {
    let mut bench = ClockedAssignments::three();
    let theirs = bench.host_of(false);
    bench.update(&theirs, "p2", ClaimState::Working);
    assert_eq!(bench.assignments.claimable(&theirs, false, bench.now), Claimable::Taken);
    bench.pass(59);
    bench.notice(&theirs);
    assert_eq!(bench.taken(9), []);
    bench.pass(1);
    assert_eq!(bench.assignments.claimable(&theirs, false, bench.now), Claimable::After(0));
    assert_eq!(bench.taken(9), [theirs]);
}

#[test]
fn hosts_finished_by_another_instance_are_dropped() {
    let mut bench = ClockedAssignments::three();
    let ours = bench.host_of(true);
    assert!(bench.update(&ours, "p2", ClaimState::Done), "whoever has it in a queue shall drop it");
    assert_eq!(bench.notice(&ours), ClaimAssignment::Done, "it answers until it is down");
    assert_eq!(bench.assignments.claimable(&ours, false, bench.now), Claimable::Taken);
    bench.pass(16);
    assert_eq!(bench.notice(&ours), ClaimAssignment::Theirs, "back so soon, it is p2's to look after");
    bench.pass(44);
    assert!(bench.taken(9).contains(&ours), "unless p2 does not");
}

#[test]
fn a_restarted_instance_keeps_its_unfinished_claims_and_finished_hosts() {
    let mut bench = ClockedAssignments::three();
    let host = bench.host_of(true);
    let earlier = |state| ClaimRecord { by: "p1".to_owned(), process_id: "earlier".to_owned(), state };
    assert!(!bench.assignments.update(&host, &earlier(ClaimState::Working), 7, bench.now));
    assert_eq!(bench.assignments.claimable(&host, false, bench.now), Claimable::After(7));
    bench.assignments.update(&host, &earlier(ClaimState::Committed), 8, bench.now);
    assert_eq!(
        bench.assignments.claimable(&host, false, bench.now),
        Claimable::Taken,
        "it may be about to restart"
    );
    assert_eq!(
        bench.assignments.claimable(&host, true, bench.now),
        Claimable::After(8),
        "unless the journal knows"
    );
    assert!(bench.assignments.update(&host, &earlier(ClaimState::Done), 9, bench.now));
    assert_eq!(bench.assignments.claimable(&host, false, bench.now), Claimable::Taken);
    bench.assignments.update(&host, &says("p1", ClaimState::Done), 10, bench.now);
    assert_eq!(
        bench.assignments.claimable(&host, false, bench.now),
        Claimable::After(10),
        "this life knows what it does"
    );
}

#[test]
fn outdated_updates_are_ignored() {
    let mut bench = ClockedAssignments::three();
    let host = bench.host_of(true);
    bench.assignments.update(&host, &says("p2", ClaimState::Free), 9, bench.now);
    bench.assignments.update(&host, &says("p2", ClaimState::Working), 8, bench.now);
    assert_eq!(bench.assignments.claimable(&host, false, bench.now), Claimable::After(9));
}

#[test]
fn hosts_of_a_stopped_instance_are_redistributed_at_once() {
    let mut bench = ClockedAssignments::among(&["p2"]);
    let theirs = bench.host_of(false);
    assert_eq!(bench.assignments.members(bench.now), ["p1", "p2"]);
    bench.assignments.update_member("p2", &says("p2", ClaimState::Free), bench.now);
    assert_eq!(bench.assignments.members(bench.now), ["p1"]);
    assert_eq!(bench.taken(9), std::slice::from_ref(&theirs));
    let mut bench = ClockedAssignments::among(&["p2"]);
    bench.notice(&theirs);
    bench.pass(60);
    assert_eq!(bench.assignments.members(bench.now), ["p1"]);
    assert_eq!(bench.taken(9), [theirs]);
}

#[test]
fn remembered_hosts_are_dropped_when_not_discovered_again() {
    let mut bench = ClockedAssignments::three();
    let theirs = bench.host_of(false);
    bench.pass(59);
    bench.notice(&theirs);
    bench.pass(119);
    bench.taken(0);
    assert_eq!(bench.assignments.remembered(), 1);
    bench.pass(1);
    bench.taken(0);
    assert_eq!(bench.assignments.remembered(), 0);
}

#[test]
fn the_number_of_remembered_hosts_is_limited() {
    let mut bench = ClockedAssignments::three();
    let kept = (0..5000).filter(|number| bench.notice(&host(*number)) == ClaimAssignment::Theirs).count();
    assert_eq!((kept, bench.assignments.remembered()), (1000, 1000));
    assert_eq!(bench.assignments.remember(&host(9999), bench.now), ClaimAssignment::Full);
}

#[test]
fn hosts_taken_from_running_instances_are_limited() {
    let mut bench = ClockedAssignments::among(&["p2"]);
    let theirs = (0..200).filter(|number| bench.notice(&host(*number)) == ClaimAssignment::Theirs).count();
    bench.pass(3);
    assert_eq!(bench.assignments.take_over(50, 2, bench.now).len(), 2);
    bench.assignments.update_member("p2", &says("p2", ClaimState::Free), bench.now);
    assert_eq!(bench.assignments.take_over(50, 2, bench.now).len(), 50, "one that left is another matter");
    assert_eq!(bench.assignments.take_over(500, 2, bench.now).len(), theirs - 52);
}
