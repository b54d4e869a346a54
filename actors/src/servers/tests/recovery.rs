//! Tests that provisioning and renewal recover from ordinary failures without an operator.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

/// Provisions this many servers, of which a random share doesn't come into service. Returns the number of harmed
/// servers, the time until the last one was configured, and whether there was a pause.
fn batch(servers: usize, broken: f64, seed: u64) -> (usize, Duration, bool) {
    let mut result = (0, Duration::ZERO, false);
    simulate(async {
        let (site, began, mut random) =
            (SimulatedTracker::start(|_| ()), Instant::now(), StdRng::seed_from_u64(seed));
        site.world().bad = (0..servers).filter(|_| random.random_bool(broken)).collect();
        site.provision(0..servers, Duration::ZERO).await;
        for _ in 0..30 {
            sleep(Duration::from_secs(5)).await;
            result.2 |= site.is_paused();
        }
        let world = site.world();
        (result.0, result.1) =
            (world.configured.len() - world.serving.len(), *world.configured.last().unwrap() - began);
    });
    result
}

#[test]
fn bad_helper_harms_five() {
    assert_eq!(batch(1000, 1.0, 0).0, 5);
}

#[test]
fn half_bad_helper_harms_few_slow() {
    let harmed: Vec<_> = (0..20).map(|seed| batch(1000, 0.5, seed).0).collect();
    assert!(harmed.iter().filter(|harmed| **harmed <= 25).count() >= 19, "{harmed:?}");
}

#[test]
fn broken_machines_delay_nobody_slow() {
    let (_, healthy, _) = batch(500, 0.0, 0);
    let runs: Vec<_> = (0..20).map(|seed| batch(500, 0.05, seed)).collect();
    let is_good = |(_, took, paused): &&(usize, Duration, bool)| !paused && *took <= healthy.mul_f64(1.5);
    assert!(runs.iter().filter(is_good).count() >= 19, "{healthy:?} without them: {runs:?}");
}

#[test]
fn healthy_batch_takes_five_rounds() {
    // The fifth round begins after four restarts, each of which takes up to 2.6 s.
    let (harmed, took, paused) = batch(1000, 0.0, 0);
    assert!(harmed == 0 && !paused && took <= Duration::from_millis(4 * 2700), "{took:?}");
}

#[test]
fn pause_ends_when_servers_turn_up() {
    simulate(async {
        let site = SimulatedTracker::start(|_| ());
        site.world().bad = (0..5).collect();
        assert_eq!(site.provision(0..50, 5 * MINUTE).await, 5);
        assert!(site.is_paused());
        let late: Vec<_> =
            (0..50).map(host).filter(|host| site.tracker().store.state(host).is_some()).collect();
        site.world().serving.extend(late.into_iter().map(|host| (host.clone(), format!("{host} {START}"))));
        assert_eq!(site.provision(0..0, 5 * MINUTE).await, 45);
        assert!(!site.is_paused());
    });
}

#[test]
fn proven_revision_probes_after_scale_in() {
    simulate(async {
        let site = SimulatedTracker::start(|_| ());
        assert_eq!(site.provision(0..40, MINUTE).await, 40);
        site.world().bad = (40..46).collect();
        site.provision(40..46, 3 * MINUTE).await;
        assert!(site.is_paused());
        assert_eq!(site.provision(46..100, 5 * MINUTE).await, 54);
        assert!(!site.is_paused());
    });
}

#[test]
fn renewals_prove_a_revision() {
    simulate(async {
        let site = SimulatedTracker::renewing(40);
        site.tracker().reprovision((0..40).map(host).collect(), false).await.unwrap();
        sleep(2 * MINUTE).await;

        site.world().bad = (40..45).collect();
        site.provision(40..45, 3 * MINUTE).await;
        assert!(site.is_paused());
        assert_eq!(site.provision(45..100, 5 * MINUTE).await, 55);
    });
}

#[test]
fn renewal_continues_during_pause_of_new_machines() {
    simulate(async {
        let site = SimulatedTracker::start(|settings| settings.renewal.enabled = true);
        assert_eq!(site.provision(0..40, MINUTE).await, 40);
        site.world().bad = (40..46).collect();
        site.provision(40..46, 3 * MINUTE).await;
        site.world().clock_jump = 300 * DAY;
        sleep(20 * MINUTE).await;
        assert!(site.is_paused());
        let world = site.world();
        assert_eq!((world.calls.len(), world.serving.len()), (40, 40));
    });
}

#[test]
fn fleet_scan_finds_unknown_and_absent_servers() {
    simulate(async {
        let site = SimulatedTracker::renewing(10);
        site.world().serving.insert(host(77), String::new());
        site.world().serving.remove(&host(3));
        site.count_servers();
        sleep(60 * MINUTE).await;
        assert_eq!(site.tracker().with_unknown_expiry(), [host(77)].into());
        assert!(site.tracker().warnings().iter().any(|warning| warning.contains("expiry is unknown for 1 ")));
        assert_eq!(site.tracker().store.record(&host(3)).unwrap().state, crate::model::HostState::Absent);
        assert_eq!(site.tracker().view().credentials.stranded, 0);
    });
}

#[test]
fn incomplete_scan_marks_no_server_as_absent() {
    for is_loss_late in [false, true] {
        simulate(async {
            let site = SimulatedTracker::renewing(10);
            site.world().serving.insert(host(77), String::new());
            site.world().serving.remove(&host(3));
            site.world().scan_loss = Some("the queue was full".to_owned());
            site.world().is_loss_late = is_loss_late;
            let state = || site.tracker().store.record(&host(3)).unwrap().state;
            let warnings = || site.tracker().warnings().join("\n");

            site.count_servers();
            sleep(30 * MINUTE).await;
            assert_eq!(state(), crate::model::HostState::Serving);
            assert_eq!(site.tracker().with_unknown_expiry(), [host(77)].into());
            assert!(
                warnings().contains("scan is incomplete, so no server is marked as absent: the queue was")
            );
            assert_eq!(site.tracker().store.lock().fleet_scan.silent.contains(&host(3)), is_loss_late);

            site.world().scan_loss = None;
            sleep(60 * MINUTE).await;
            assert_eq!(state(), crate::model::HostState::Absent);
            assert!(!warnings().contains("incomplete"), "{}", warnings());
        });
    }
}

#[test]
fn incomplete_scan_is_repeated_soon_and_keeps_known_clones() {
    simulate(async {
        let site = SimulatedTracker::renewing(3);
        let cloned = || site.tracker().store.lock().fleet_scan.cloned.clone();
        site.world().answering_twice.insert(host(1));
        site.count_servers();
        sleep(MINUTE).await;
        assert_eq!(cloned(), [host(1)].into());

        site.world().answering_twice = [host(2)].into();
        site.world().scan_loss = Some("the queue was full".to_owned());
        sleep(MINUTE).await;
        assert_eq!(cloned(), [host(1), host(2)].into());
    });
}

#[test]
fn probes_avoid_the_broken_batch() {
    simulate(async {
        let site = SimulatedTracker::start(|_| ());
        assert_eq!(site.provision(0..40, MINUTE).await, 40);
        site.world().broken = Some("web9");
        site.provision(900..906, 3 * MINUTE).await;
        assert!(site.is_paused());
        site.provision(906..930, Duration::from_millis(1)).await;
        site.provision(40..50, 10 * MINUTE).await;
        assert_eq!(site.world().serving.len(), 50);
    });
}

#[test]
fn overdue_servers_go_five_at_a_time() {
    simulate(async {
        let site = SimulatedTracker::renewing(200);
        site.world().bad = (30..200).collect();
        site.world().clock_jump = 300 * DAY;
        sleep(60 * MINUTE).await;
        assert_eq!(site.world().serving.len(), 195);
        assert!(site.tracker().view().renewal_held.is_some());
    });
}

#[test]
fn one_server_looks_for_a_new_ca() {
    simulate(async {
        let site = SimulatedTracker::start(|settings| settings.renewal.enabled = true);
        for host in (0..10).map(host) {
            site.knows(&host, ServerCredential { ca_expires: Some(at(START + YEAR)), ..credential(START) });
            site.world().serving.insert(host, String::new());
        }
        site.world().ca_expires = Some(at(START + YEAR));
        site.world().clock_jump = 300 * DAY;
        sleep(60 * MINUTE).await;
        assert_eq!(site.world().calls.len(), 1);
        site.world().ca_expires = Some(at(START + 10 * YEAR));
        site.world().clock_jump = 320 * DAY;
        sleep(3 * 24 * 60 * MINUTE).await;
        assert_eq!(
            site.tracker().expiring(Duration::from_hours(24 * 90)).len(),
            1,
            "the first one is not due yet"
        );
    });
}

#[test]
fn attempt_of_an_earlier_process_confirms_nothing() {
    simulate(async {
        let site = SimulatedTracker::start(|_| ());
        let tracker = site.tracker();
        assert!(
            tracker
                .canary
                .take_slot(&host(1), PlannedProvisioning::new("4f2a".to_owned(), credential(START), None))
                .await
        );
        let stored = serde_json::to_string(&tracker.store.lock().records.get(&host(1))).unwrap();
        tracker.store.adopt(&mut tracker.store.lock_mut(), &host(1), serde_json::from_str(&stored).unwrap());
        tracker.fleet_scan.attempt_ended(&host(1), &AttemptOutcome::Elsewhere, false);
        sleep(5 * MINUTE).await;
        assert_eq!(tracker.store.lock().records.phase(&host(1)), Some(RecordPhase::Lost));
    });
}

#[test]
fn unknown_tokens_go_alone_after_other_renewals() {
    simulate(async {
        let site = SimulatedTracker::renewing(30);
        site.tracker().reprovision((0..30).map(host).collect(), false).await.unwrap();
        sleep(MINUTE).await;
        site.world().serving.extend((30..60).map(|number| (host(number), String::new())));
        site.world().never_return = true;
        site.tracker().reprovision((30..60).map(host).collect(), false).await.unwrap();
        sleep(10 * MINUTE).await;
        assert_eq!(site.world().calls.len(), 31);
    });
}

#[test]
fn refused_reprovision_request_changes_nothing() {
    simulate(async {
        let site = SimulatedTracker::renewing(1);
        site.world().serving.insert(host(7), String::new());
        site.world().refusing = [host(0), host(7)].into();
        site.count_servers();
        sleep(MINUTE).await;
        site.tracker().reprovision([host(0), host(7)].into(), false).await.unwrap();
        sleep(MINUTE).await;
        assert_eq!((site.world().calls.len(), site.tracker().with_unknown_expiry()), (2, [host(7)].into()));
        site.world().refusing.clear();
        site.world().clock_jump = 300 * DAY;
        sleep(10 * MINUTE).await;
        assert_eq!(site.world().configured.len(), 2, "one was due, and the request for the other has stayed");
    });
}

#[test]
fn deaf_server_delays_others_once() {
    simulate(async {
        let site = SimulatedTracker::renewing(10);
        site.world().deaf = [host(0)].into();
        site.world().clock_jump = 300 * DAY;
        sleep(20 * MINUTE).await;
        let world = site.world();
        assert_eq!((world.calls.len(), world.configured.len()), (10, 9));
    });
}

#[test]
fn restart_keeps_both_judgements() {
    simulate(async {
        let site = SimulatedTracker::start(|settings| settings.renewal.enabled = true);
        site.world().bad = [30, 31, 32].into();
        site.provision(0..60, 5 * MINUTE).await;
        site.world().clock_jump = 300 * DAY;
        sleep(20 * MINUTE).await;
        assert_eq!(site.world().calls.len(), 57);
        assert!(!site.restarted().tracker().canary.needs_resume());

        site.world().revision = "+bad".to_owned();
        site.world().bad = (0..1000).collect();
        site.world().clock_jump = 596 * DAY;
        sleep(60 * MINUTE).await;
        let held = site.tracker().view().renewal_held;
        assert!(held.is_some() && site.restarted().tracker().view().renewal_held == held, "{held:?}");
    });
}

#[test]
fn silent_servers_are_not_serving() {
    simulate(async {
        let site = SimulatedTracker::renewing(2);
        site.world().refusing = [host(0), host(1)].into();
        site.world().clock_jump = 2 * YEAR;
        site.world().serving.remove(&host(0));
        site.count_servers();
        sleep(60 * MINUTE).await;
        assert_eq!(
            site.tracker().store.record(&host(0)).unwrap().state,
            crate::model::HostState::Unconfirmed
        );
        site.world().serving.clear();
        sleep(20 * MINUTE).await;
        assert!(site.tracker().warnings().iter().any(|warning| warning.contains("no server answered")));
    });
}

#[test]
fn overtaken_attempt_gets_no_slot() {
    simulate(async {
        let site = SimulatedTracker::start(|_| ());
        site.provision(0..5, Duration::from_secs(1)).await;

        let name = host(9);
        let change = PlannedProvisioning::new("4f2a".to_owned(), credential(START), None);
        let elsewhere = async { site.knows(&name, credential(START + 1)) };
        let (is_granted, ()) =
            tokio::join!(biased; site.tracker().canary.take_slot(&name, change), elsewhere);

        assert!(!is_granted);
        assert_eq!(site.tracker().store.lock().records.get(&name).unwrap().credential, credential(START + 1));
    });
}
