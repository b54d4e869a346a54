//! Tests servers that are locked out, and that the rescue script returns to provisioning mode.

use super::*;
use crate::model::HostState;

const SECOND: Duration = Duration::from_secs(1);
/// About the time after which the script acts.
const LOCKED_OUT: Duration = Duration::from_mins(11);

impl SimulatedTracker {
    /// From now on, no configuration works.
    fn locking_out(self) -> Self {
        self.world().has_rescue = true;
        self.world().broken = Some("web");
        self
    }

    /// The script returns a server this many times. Returns how often it was configured.
    async fn rescue(&self, number: usize, times: usize) -> usize {
        let mut configured = 0;
        for _ in 0..times {
            configured += self.provision(number..number + 1, LOCKED_OUT).await;
        }
        configured
    }

    fn rescues(&self, cause: &str) -> usize {
        let metrics = String::from_utf8(self.tracker().settings.recorder.render().unwrap()).unwrap();
        let name = format!("quartermaster_rescues_total{{cause=\"{cause}\"");
        let line = metrics.lines().find(|line| line.starts_with(&name)).unwrap();
        line.rsplit(' ').next().unwrap().parse().unwrap()
    }
}

async fn withholding(confirm_within: Duration) -> SimulatedTracker {
    let site =
        SimulatedTracker::start(|settings| settings.canary.confirm_within = confirm_within).locking_out();
    site.provision(0..1, LOCKED_OUT).await;

    assert_eq!(site.rescue(0, 5).await, 1);
    assert_eq!(site.rescues("configuration"), 2);
    site
}

#[test]
fn new_revision_ends_withholding() {
    for confirm_within in [2 * MINUTE, 30 * MINUTE] {
        simulate(async {
            let site = withholding(confirm_within).await;
            assert!(site.restarted().tracker().canary.needs_resume());

            site.world().broken = None;
            site.world().revision = "+2".to_owned();
            assert_eq!(site.rescue(0, 1).await, 1);

            let record = site.tracker().store.record(&host(0)).unwrap();
            assert_eq!(record.state, HostState::Serving);
            assert!(record.note.unwrap().contains("reappeared in provisioning mode"));
        });
    }
}

#[test]
fn resume_or_a_day_allows_one_attempt() {
    simulate(async {
        let site = withholding(2 * MINUTE).await;

        site.tracker().canary.resume(true).await.unwrap();
        sleep(SECOND).await;
        assert_eq!(site.rescue(0, 3).await, 1);

        site.world().clock_jump = DAY;
        assert_eq!(site.rescue(0, 3).await, 1);
    });
}

#[test]
fn loss_counts_during_second_attempt() {
    simulate(async {
        let site = SimulatedTracker::start(|_| ()).locking_out();
        site.provision(0..1, LOCKED_OUT).await;
        site.provision(1..2, 90 * SECOND).await;

        assert_eq!(site.provision(0..1, MINUTE).await, 1);
        assert!(site.is_paused());
    });
}

#[test]
fn resume_discards_rescues() {
    simulate(async {
        let site = SimulatedTracker::start(|_| ()).locking_out();
        site.provision(0..5, LOCKED_OUT).await;
        assert_eq!(site.provision(0..5, LOCKED_OUT).await, 0);

        site.tracker().canary.resume(true).await.unwrap();
        assert_eq!(site.provision(0..0, MINUTE).await, 5);
        assert!(!site.is_paused());
    });
}

#[test]
fn rescues_do_not_release_renewal() {
    simulate(async {
        let site = SimulatedTracker::renewing(20).locking_out();
        site.world().clock_jump = YEAR * 81 / 100;
        sleep(90 * MINUTE).await;
        let reprovisioned = site.world().calls.clone();
        assert_eq!(reprovisioned.len(), 5);

        for _ in 0..4 {
            for (_, host) in &reprovisioned {
                site.retry(host.clone());
            }
            sleep(MINUTE).await;
            assert!(site.tracker().view().renewal_held.is_some());
            sleep(LOCKED_OUT).await;
        }
        assert_eq!(site.world().calls.len(), 5);
        assert_eq!(site.world().configured.len(), 10);
    });
}

#[test]
fn crash_after_confirmation_counts() {
    for (served_for, rescues) in [(SECOND * 10, 1), (MINUTE * 30, 0)] {
        simulate(async {
            let site = SimulatedTracker::start(|_| ());
            site.world().has_rescue = true;
            site.count_servers();
            site.provision(0..2, served_for).await;

            site.world().serving.remove(&host(0));
            sleep(LOCKED_OUT).await;
            assert_eq!(site.rescue(0, 1).await, 1);
            assert_eq!(site.rescues("configuration"), rescues);
        });
    }
}

#[test]
fn expiry_is_no_fault_of_the_revision() {
    simulate(async {
        let site = SimulatedTracker::start(|_| ());
        site.world().has_rescue = true;
        site.provision(0..10, MINUTE).await;
        site.world().clock_jump = 2 * YEAR;

        assert_eq!(site.provision(0..10, MINUTE).await, 10);
        assert_eq!(site.rescues("expired"), 10);
        assert_eq!(site.rescues("configuration"), 0);
    });
}
