//! The service's decisions, second by second.

use super::*;
use crate::control::status_poll::{Finding, PolledState};

/// The seconds up to `last` at which something is decided.
fn seconds_when(last: u64, mut decides: impl FnMut(u64, Instant) -> bool) -> Vec<u64> {
    let start = Instant::now();
    (0..=last).filter(|second| decides(*second, start + Duration::from_secs(*second))).collect()
}

#[test]
fn silent_leader_is_replaced() {
    let mut election = Election::default();
    assert_eq!(seconds_when(14, |second, now| election.may_claim(true, second.min(10), now)), [13, 14]);
    assert!(Election::default().may_claim(false, 1, Instant::now()));
}

#[test]
fn slow_feed_is_not_stalled() {
    let mut lag = FeedLag::default();
    assert_eq!(seconds_when(66, |second, now| lag.is_stalled(second.min(45) / 15, now)), [66]);
}

#[test]
fn repairs_back_off_until_recovery() {
    let mut repairs = Repairs::default();
    let repaired = seconds_when(14, |second, _| {
        let found = Finding {
            state: PolledState::Behind,
            reason: String::new(),
            is_expected: false,
            is_settled: false,
            is_leftover: false,
            has_files: false,
            repair: (second != 10).then_some(Repair::Entries { differing_value: None }),
        };
        let view = MachineView { modules: [("app".to_owned(), found)].into(), ..MachineView::default() };
        !repairs.due(&[("web1".to_owned(), view)].into()).is_empty()
    });
    assert_eq!(repaired, [1, 3, 7, 12, 14]);
}

#[test]
fn absence_counts_only_while_observed() {
    let node = "web1".to_owned();
    let mut absences = Absences::default();
    let forgotten = seconds_when(14, |second, now| {
        absences.update((second >= 9).into(), (second != 4).then_some(&node), now);
        absences.has_lasted(&node, Duration::from_secs(5), now)
    });
    assert_eq!(forgotten, [14]);
}

#[test]
fn recheck_follows_revocation_until_done() {
    let mut checks = AccountChecks::default();
    let rechecked = seconds_when(100, |second, now| {
        let current =
            Revocations { updated: (second >= 10).into(), is_empty: second < 10, brokers: BTreeSet::new() };
        let Some(task) = checks.due(&current, true, now) else { return false };
        if second != 16 {
            checks.done(task, current, now);
        }
        task == AccountTask::Recheck
    });
    assert_eq!(rechecked, [16, 17]);
}
