//! Tests how many servers a bad revision can harm under the canary limit, and that servers are renewed in time.

use super::*;
use crate::journal::HistoryLimits;

#[test]
fn a_bad_revision_reaches_only_the_canaries_and_resume_starts_over() {
    simulate(async {
        let site = SimulatedTracker::start(|_| ());
        assert_eq!(site.provision(0..100, MINUTE).await, 100);
        assert_eq!(site.tracker().view().limit, Some(400), "four for each confirmed server");
        site.world().revision = "+2".to_owned();
        site.world().bad = (100..200).collect();
        assert_eq!(site.provision(100..200, 5 * MINUTE).await, 5);
        let pause = site.tracker().settings.control.state().paused.unwrap();
        assert!(
            pause.why.contains("revision 4f2a+2") && pause.why.contains("web100.example.net"),
            "{pause:?}"
        );
        assert_eq!(site.tracker().view().not_serving.len(), 5);
        assert_eq!(site.tracker().expiring(Duration::ZERO), (100..105).map(host).collect());

        site.world().bad.clear();
        site.tracker().canary.resume(true).await.unwrap();
        assert_eq!(site.provision(100..105, Duration::from_secs(1)).await, 5);
        sleep(MINUTE).await;
        assert_eq!(site.world().serving.len(), 200);
    });
}

#[test]
fn limit_falls_back_when_the_confirmations_are_old() {
    simulate(async {
        let site = SimulatedTracker::start(|_| ());
        assert_eq!(site.provision(0..600, MINUTE).await, 600);
        assert_eq!(site.tracker().view().limit, Some(2000));

        sleep(2 * MINUTE).await;
        assert_eq!(site.tracker().view().limit, Some(5));

        // A server that returns from an absence was not confirmed again.
        sleep(5 * MINUTE).await;
        for event in [RecordEvent::WentAbsent, RecordEvent::Answered] {
            let store = &site.tracker().store;
            (0..50).for_each(|number| store.apply(&mut store.lock_mut(), &host(number), event.clone()));
        }
        site.world().bad = (600..700).collect();
        assert_eq!(site.provision(600..700, MINUTE).await, 5);
    });
}

#[test]
fn many_servers_after_a_quiet_hour_need_only_a_few_rounds() {
    // The second value is a limit that stays at its maximum.
    for canary in [5, 2000] {
        simulate(async {
            let site = SimulatedTracker::start(|settings| settings.canary.initial_limit = canary);
            assert_eq!(site.provision(0..2000, 60 * MINUTE).await, 2000);

            let began = Instant::now();
            assert_eq!(site.provision(2000..4000, Duration::from_secs(30)).await, 2000);
            let took = *site.world().configured.last().unwrap() - began;
            eprintln!("with `canary: {canary}`, the last server was configured after {took:?}");
        });
    }
}

#[test]
fn untried_brokers_reach_only_the_canaries_and_delay_no_others() {
    simulate(async {
        let site = SimulatedTracker::start(|_| ());
        let send = |hosts: std::ops::Range<usize>, brokers: &str| {
            site.world().networks.brokers.extend(hosts.map(|number| (host(number), brokers.to_owned())));
        };
        send(0..100, "a:4222,b:4222");
        assert_eq!(site.provision(0..100, Duration::from_secs(20)).await, 100);

        send(100..120, "a:4999");
        send(120..140, "b:4999");
        site.world().bad = (100..105).collect();
        assert_eq!(site.provision(100..140, Duration::from_secs(20)).await, 5);

        send(140..180, "b:4222, a:4222");
        assert_eq!(site.provision(140..180, Duration::from_secs(1)).await, 40);
    });
}

#[test]
fn wrong_broker_costs_only_the_canaries_however_many_others_are_confirmed() {
    simulate(async {
        let site = SimulatedTracker::start(|_| ());
        let send = |hosts: std::ops::Range<usize>, brokers: &str| {
            site.world().networks.brokers.extend(hosts.map(|number| (host(number), brokers.to_owned())));
        };
        send(0..2000, "a:4222");
        assert_eq!(site.provision(0..300, Duration::from_secs(20)).await, 300);

        // Some of the losses come first, and more confirmations follow than the results keep.
        send(300..340, "a:4999");
        site.world().bad = (300..303).chain(703..740).collect();
        assert_eq!(site.provision(300..303, Duration::from_secs(20)).await, 3);
        assert_eq!(site.provision(400..800, 5 * MINUTE).await, 400);
        assert!(!site.is_paused());

        assert_eq!(site.provision(303..340, 120 * MINUTE).await, 2);
        let pause = site.tracker().settings.control.state().paused.unwrap();
        assert!(pause.why.contains("brokers that no confirmed server uses"), "{pause:?}");
        assert_eq!(site.tracker().view().not_serving.len(), 5);

        send(300..340, "b:4222");
        site.world().bad.clear();
        site.tracker().canary.resume(true).await.unwrap();
        sleep(5 * MINUTE).await;
        assert!((305..340).all(|number| site.world().serving.contains_key(&host(number))));
    });
}

#[test]
fn a_revision_that_turns_bad_reaches_at_most_the_limit() {
    simulate(async {
        let site = SimulatedTracker::start(|settings| settings.canary.max_unconfirmed = 100);
        site.world().bad = (500..1000).collect();
        assert_eq!(site.provision(0..1000, 5 * MINUTE).await, 601, "the limit, and one probe");
        assert!(site.is_paused());
    });
}

#[test]
fn scattered_losses_cause_no_pause_although_their_results_arrive_together() {
    simulate(async {
        let site = SimulatedTracker::start(|_| ());
        site.world().bad = (320..500).step_by(20).collect();
        assert_eq!(site.provision(0..500, 15 * MINUTE).await, 500);
        assert!(!site.is_paused());
    });
}

#[test]
fn a_reply_with_another_token_confirms_nothing() {
    simulate(async {
        let site = SimulatedTracker::start(|_| ());
        site.world().bad = (0..10).collect();
        site.world().serving = (0..10).map(|number| (host(number), "old".to_owned())).collect();
        assert_eq!(site.provision(0..10, 5 * MINUTE).await, 5);
        assert!(site.is_paused());
    });
}

#[test]
fn servers_are_not_blamed_while_the_fleet_connection_is_down() {
    simulate(async {
        let site = SimulatedTracker::start(|_| ());
        site.world().is_disconnected = true;
        assert_eq!(site.provision(0..10, 5 * MINUTE).await, 5);
        site.world().is_disconnected = false;
        assert_eq!(site.provision(0..0, MINUTE).await, 5);
        assert!(!site.is_paused());
    });
}

#[test]
fn without_the_fleet_connection_only_servers_that_come_back_count() {
    simulate(async {
        let site = SimulatedTracker::start(|settings| settings.servers = None);
        site.world().bad = (0..100).collect();
        assert_eq!(site.provision(0..100, 5 * MINUTE).await, 100);
        let come_back = async |hosts: std::ops::Range<usize>| {
            hosts.for_each(|number| site.tracker().fleet_scan.still_in_provisioning_mode(&host(number)));
            sleep(MINUTE).await;
            site.is_paused()
        };
        assert!(!come_back(0..10).await, "10 % is not more than 10 %");
        assert!(!come_back(0..10).await, "each server counts once");
        assert!(come_back(10..11).await);
        site.tracker().canary.resume(true).await.unwrap();
        assert!(!come_back(11..100).await, "they were configured before the pause");
    });
}

#[test]
fn unconfirmed_servers_still_count_after_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let (journal, _) = JournalHandle::open(folder.path(), HistoryLimits::STANDARD, 0).unwrap();
    for (hosts, time, configured, is_paused) in [(0..3, 1, 3, false), (3..9, 3, 2, true), (9..20, 1, 0, true)]
    {
        simulate(async {
            let site = SimulatedTracker::start(|settings| settings.journal = journal.clone());
            site.world().bad = (0..20).collect();
            assert_eq!(
                (site.provision(hosts, time * MINUTE).await, site.is_paused()),
                (configured, is_paused)
            );
        });
    }
}

fn simulate_a_year(servers: usize) {
    simulate(async {
        let site = SimulatedTracker::renewing(servers);
        let mut busiest_day = 0;
        for day in 1..=366 {
            let before = site.world().calls.len();
            sleep(Duration::from_hours(24)).await;
            *site.tracker().credentials.lock() = None;
            let view = site.tracker().view().credentials;
            assert_eq!((view.known, view.stranded), (servers, 0), "day {day}");
            let calls = site.world().calls.len();
            assert!((day > 182 || calls == 0) && (day < 293 || calls >= servers), "day {day}: {calls} calls");
            busiest_day = busiest_day.max(calls - before);
        }
        assert!(busiest_day < servers / 40, "{busiest_day} renewals on one day");
        assert!(site.most_reprovisions_in_a_minute() <= 60);
    });
}

#[test]
fn nothing_expires_in_a_year_slow() {
    simulate_a_year(1000);
}

#[test]
#[ignore = "long: 50,000 servers"]
fn nothing_expires_in_a_year_of_a_large_fleet_slow() {
    simulate_a_year(50_000);
}

#[test]
fn a_jump_of_the_clock_causes_no_storm_and_lost_servers_are_listed() {
    simulate(async {
        let site = SimulatedTracker::renewing(300);
        let stranded: BTreeSet<_> = (0..300).step_by(30).map(host).collect();
        site.world().serving.retain(|host, _| !stranded.contains(host));
        let first = credential(START - DAY);
        site.knows(&host(77), first);
        sleep(MINUTE).await;
        site.world().clock_jump = YEAR;
        sleep(20 * MINUTE).await;
        assert_eq!(site.most_reprovisions_in_a_minute(), 60);
        assert_eq!(site.world().calls[0].1, host(77), "it expired first");
        assert_eq!(site.tracker().expiring(Duration::ZERO), stranded);
        let view = site.tracker().store.record(&host(0)).unwrap().credential.unwrap();
        assert_eq!(
            (view.expires, view.stranded, view.problem.as_deref()),
            (START + YEAR, true, Some("the server is not responding"))
        );
    });
}

#[test]
fn renewal_stops_long_before_the_limit_if_servers_do_not_return() {
    simulate(async {
        let site = SimulatedTracker::renewing(300);
        assert_eq!(site.provision(1000..1400, MINUTE).await, 400);
        site.world().never_return = true;
        site.tracker().reprovision((0..300).map(host).collect(), false).await.unwrap();
        sleep(MINUTE).await;
        assert_eq!(site.world().calls.len(), 1);
        sleep(60 * MINUTE).await;
        let calls = site.world().calls.len();
        assert_eq!((calls, site.is_paused()), (5, false), "only renewal stops, after `canary` servers");
        assert!(site.tracker().view().renewal_held.unwrap().contains("5 servers failed"));
        assert!(site.tracker().store.cancel_requests() > 0);
        assert_eq!(site.tracker().view().requested, 0);
    });
}

#[test]
fn one_server_goes_first_if_provisioning_tokens_are_unknown() {
    for (never_return, dry_run, calls) in [(false, false, 8), (true, false, 1), (false, true, 0)] {
        simulate(async {
            let site = SimulatedTracker::start(|_| ());
            site.world().never_return = never_return;
            site.world().serving = (0..8).map(|number| (host(number), String::new())).collect();
            let plan =
                site.tracker().reprovision((0..8).map(host).collect(), dry_run).await.unwrap().unwrap();
            assert_eq!(
                (plan.hosts, plan.unknown, plan.seconds),
                (8, 8, 36),
                "1, 5 and 2 servers, in 12 s each"
            );
            sleep(10 * MINUTE).await;
            assert_eq!(site.world().calls.len(), calls);
        });
    }
}

#[test]
fn slot_does_not_pass_to_new_revision() {
    simulate(async {
        let site = SimulatedTracker::start(|_| ());
        let tracker = site.tracker();
        let take_slot = async |number, revision: &str| {
            let change = PlannedProvisioning::new(revision.to_owned(), credential(START), None);
            let name = host(number);
            let slot = tracker.canary.take_slot(&name, change);
            tokio::time::timeout(3 * MINUTE, slot).await == Ok(true)
        };

        site.provision(0..30, MINUTE).await;
        for number in 30..42 {
            assert!(take_slot(number, "4f2a").await);
            tracker.fleet_scan.attempt_ended(&host(number), &AttemptOutcome::Provisioned, false);
        }

        // They are back in provisioning mode before their time is over.
        for number in 30..42 {
            site.world().waiting.insert(host(number));
            tracker.fleet_scan.queued(&host(number));
        }
        let grants = futures::future::join_all((30..42).map(|number| take_slot(number, "4f2a+new"))).await;
        assert_eq!(grants.into_iter().filter(|is_granted| *is_granted).count(), 5);
    });
}

/// A leader that dies leaves such servers behind.
#[test]
fn slow_servers_do_not_take_back_the_slots_that_others_have_earned() {
    simulate(async {
        let site = SimulatedTracker::start(|_| ());
        assert_eq!(site.provision(0..29, Duration::from_secs(20)).await, 29);
        site.world().bad = (29..35).collect();
        assert_eq!(site.provision(29..35, Duration::from_secs(15)).await, 6);
        sleep(Duration::from_secs(15)).await;

        assert_eq!(site.provision(35..45, Duration::from_secs(15)).await, 10);
    });
}

#[test]
fn partly_bad_revision_stops_before_its_losses_show() {
    simulate(async {
        let site = SimulatedTracker::start(|_| ());
        site.world().bad = (0..1000).step_by(5).collect();
        let configured = site.provision(0..1000, 5 * MINUTE).await;
        assert!(site.is_paused());
        let lost = configured - site.world().serving.len();
        assert!(lost <= 20, "{lost} servers are lost");
    });
}

#[test]
fn renewal_stops_if_the_helper_does_not_configure_returned_servers() {
    simulate(async {
        let site = SimulatedTracker::renewing(100);
        site.world().helper = Some(AttemptOutcome::Deferred { message: String::new() });
        site.tracker().reprovision((0..100).map(host).collect(), false).await.unwrap();
        sleep(60 * MINUTE).await;
        assert_eq!(site.world().calls.len(), 5);
        assert_eq!(site.tracker().expiring(Duration::ZERO).len(), 5);
    });
}

#[test]
fn a_failed_restart_only_counts_if_the_server_refused_it() {
    for (kind, is_paused) in [(CallFailure::Refused, true), (CallFailure::Other, false)] {
        simulate(async {
            let site = SimulatedTracker::start(|settings| settings.servers = None);
            let error = AttemptError::Call {
                step: Step::Restart,
                tries: 3,
                reason: "failed".into(),
                kind,
                refusal: None,
            };
            for host in (0..2).map(host) {
                let change = PlannedProvisioning::new("4f2a".to_owned(), credential(START), None);
                assert!(site.tracker().canary.take_slot(&host, change).await);
                site.tracker().fleet_scan.attempt_ended(&host, &AttemptOutcome::Failed(error.clone()), false);
            }
            sleep(MINUTE).await;
            assert_eq!(site.is_paused(), is_paused);
        });
    }
}

#[test]
fn earlier_revision_continues_unless_ours_has_losses() {
    simulate(async {
        let site = SimulatedTracker::start(|_| ());
        site.world().bad = (0..2).collect();
        site.provision(0..2, 5 * MINUTE).await;
        let lost = site.tracker().store.lock().records.get(&host(0)).unwrap().clone();
        let mut older = lost.clone();
        older.provisioning.as_mut().unwrap().revision = "01d0".to_owned();

        let folder = tempfile::tempdir().unwrap();
        let (journal, _) = JournalHandle::open(folder.path(), HistoryLimits::STANDARD, 0).unwrap();
        let start = |earlier: &'static str| {
            let TrackerSettings { control, recorder, .. } = &*site.tracker().settings;
            let settings = TrackerSettings::for_tests(control.clone(), journal.clone(), recorder.clone());
            let earlier = Box::new(move || vec![earlier.to_owned()]);
            Arc::clone(&TrackerSettings { earlier_digests: earlier, ..settings }.open().store)
        };

        let upgraded = start("01d0");
        assert_eq!(upgraded.digest(), "4f2a");
        upgraded.adopt(&mut upgraded.lock_mut(), &host(1), Some(older));
        assert_eq!(upgraded.digest(), "01d0");

        let with_other_log_level = start("01d1");
        assert_eq!(with_other_log_level.digest(), "01d0");

        upgraded.adopt(&mut upgraded.lock_mut(), &host(0), Some(lost));
        assert_eq!(upgraded.digest(), "4f2a");
    });
}
