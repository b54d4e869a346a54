//! Tests how preflight checks cope with an external inventory that is rate-limited or down.

use super::*;
use crate::model::PreflightResult;
use crate::model::conditions::{ConditionKind, ConditionStatus, InventoryOutage, PreflightChecks};

const SECOND: Duration = Duration::from_secs(1);
/// The time for which the quota counts.
const PERIOD: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(super) struct Inventory {
    /// Number of lookups in each `PERIOD`.
    quota: Option<usize>,
    is_down: bool,
    /// The inventory fails for these servers alone.
    broken: BTreeSet<Identity>,
    answered: Vec<(Instant, Identity)>,
    refused: usize,
}

impl Inventory {
    /// The result of a preflight check whose lookup gets no answer.
    pub(super) fn refusal(&mut self, host: &Identity) -> Option<PreflightResult> {
        let outage = if self.is_down || self.broken.contains(host) {
            InventoryOutage::Down
        } else if self.quota.is_some_and(|quota| self.used() >= quota) {
            InventoryOutage::Limited
        } else {
            self.answered.push((Instant::now(), host.clone()));
            return None;
        };

        self.refused += 1;
        let problems = vec![(PreflightReason::LookupFailed, "no answer".to_owned())];
        let checks = PreflightChecks { problems, outage: Some(outage), ..PreflightChecks::default() };
        Some(PreflightResult::of_checks(checks, Vec::new(), host.as_str()))
    }

    fn used(&self) -> usize {
        self.answered.iter().rev().take_while(|(at, _)| at.elapsed() < PERIOD).count()
    }
}

/// All servers have a good result, and the inventory has counted nothing yet.
async fn checked(servers: usize) -> SimulatedTracker {
    let site = SimulatedTracker::with_preflight_checks(servers);
    sleep(MINUTE + 10 * SECOND).await;
    assert_eq!(site.tracker().forecaster.summary().same, servers);

    site.world().inventory = Inventory::default();
    site
}

fn decided(site: &SimulatedTracker) -> ConditionStatus {
    let conditions = site.tracker().forecaster.conditions(&host(0));
    conditions.iter().find(|condition| condition.kind == ConditionKind::Decided).unwrap().status
}

#[test]
fn sweep_leaves_room_in_a_quota_and_ends() {
    simulate(async {
        let site = checked(100).await;
        site.world().inventory.quota = Some(15);
        site.world().table = "with a comment".to_owned();

        for second in 0..900 {
            sleep(SECOND).await;
            assert_eq!(site.tracker().forecaster.summary().would_fail, 0);
            assert!(second < 60 || site.world().inventory.used() <= 9, "no room after {second} s");
        }

        let summary = site.tracker().forecaster.summary();
        assert_eq!((summary.same, summary.not_checked), (100, 0));
        // Each server once, and a sample in 30 seconds.
        assert!((100..=131).contains(&site.world().inventory.answered.len()));
        assert!(site.world().inventory.refused < 20);
    });
}

#[test]
fn short_outage_is_no_result_and_no_news() {
    simulate(async {
        let site = checked(100).await;
        site.world().inventory.is_down = true;
        while site.world().inventory.refused < 3 {
            sleep(SECOND).await;
            assert_eq!(site.tracker().forecaster.summary().same, 100);
        }

        site.world().inventory.is_down = false;
        sleep(2 * MINUTE).await;
        assert_eq!(site.tracker().forecaster.summary().not_checked, 0);
        assert!(site.world().inventory.answered.len() <= 6);
    });
}

#[test]
fn long_outage_shows_and_passes() {
    simulate(async {
        let site = checked(100).await;
        site.world().inventory.is_down = true;
        sleep(2 * MINUTE).await;
        assert!(site.tracker().forecaster.summary().would_fail > 0);

        sleep(8 * MINUTE).await;
        assert!(site.world().inventory.refused < 300);

        site.world().inventory.is_down = false;
        sleep(3 * MINUTE).await;
        assert_eq!(site.tracker().forecaster.summary().same, 100);
        assert!(site.world().inventory.answered.len() < 50);
    });
}

#[test]
fn endless_quota_is_unknown_and_then_a_failure() {
    simulate(async {
        let site = checked(1).await;
        let counts = || {
            let summary = site.tracker().forecaster.summary();
            (summary.same, summary.unknown, summary.would_fail)
        };
        site.world().inventory.quota = Some(0);

        sleep(9 * MINUTE).await;
        assert_eq!(counts(), (1, 0, 0));
        sleep(3 * MINUTE).await;
        assert_eq!((counts(), decided(&site)), ((0, 1, 0), ConditionStatus::Unknown));
        sleep(120 * MINUTE).await;
        assert_eq!((counts(), decided(&site)), ((0, 0, 1), ConditionStatus::False));
    });
}

#[test]
fn renewals_wait_for_the_quota() {
    simulate(async {
        let site = checked(20).await;
        site.world().inventory.quota = Some(0);
        site.tracker().reprovision((0..20).map(host).collect(), false).await.unwrap();
        sleep(MINUTE).await;
        let summary = site.tracker().forecaster.summary();
        assert_eq!((site.reprovisioned().len(), summary.unknown, summary.would_fail), (0, 20, 0));

        site.world().inventory.quota = Some(15);
        sleep(30 * MINUTE).await;
        assert_eq!(site.reprovisioned().len(), 20);
    });
}

#[test]
fn broken_row_does_not_stop_the_sweep() {
    simulate(async {
        let site = checked(100).await;
        site.world().inventory.broken.insert(host(0));
        site.world().table = "new".to_owned();
        sleep(2 * MINUTE).await;

        let summary = site.tracker().forecaster.summary();
        assert_eq!((summary.same, summary.would_fail, summary.not_checked), (99, 1, 0));
    });
}

#[test]
fn frequent_changes_starve_no_server() {
    simulate(async {
        let site = checked(100).await;
        for version in 0..5 {
            site.world().table = version.to_string();
            sleep(4 * SECOND).await;
        }

        let asked: BTreeSet<_> =
            site.world().inventory.answered.iter().map(|(_, host)| host.clone()).collect();
        assert_eq!(asked.len(), 100);
    });
}
