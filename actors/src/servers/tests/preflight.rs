//! Tests how renewal handles preflight results, operators' requests, and servers that are not responding.

use quartermaster_proto::choria::token::ProvisioningClaims;

use super::*;
use crate::model::{HostState, PartChange, PreflightReason, PreflightResult};
use crate::preflight::forecast::port::{Decider, PreflightInput, PreflightPort};
use crate::snapshot::{RouteNote, SnapshotKeys};

pub(super) struct Predictions(pub SimulatedTracker, pub SnapshotKeys);

impl PreflightPort for Predictions {
    fn keys(&self) -> &SnapshotKeys {
        &self.1
    }

    fn decider(&self) -> Decider {
        Decider::RulesOverHttp
    }

    fn route<'a>(&'a self, _: &'a ProvisioningClaims) -> BoxFuture<'a, RouteNote> {
        Box::pin(async { RouteNote::default() })
    }

    fn refresh_inputs_version(&self) -> BoxFuture<'_, String> {
        Box::pin(async { self.0.world().table.clone() })
    }

    fn run_preflight<'a>(&'a self, cases: &'a [PreflightInput]) -> BoxFuture<'a, Vec<PreflightResult>> {
        let mut world = self.0.world();
        world.preflight_count += cases.len();
        let run_preflight = |case: &PreflightInput| {
            let finding = world.findings.get(&case.host).map(|reason| (*reason, "the cause".to_owned()));
            let found = PreflightResult::new(finding, world.changes.clone());
            world.inventory.refusal(&case.host).unwrap_or(found)
        };
        Box::pin(std::future::ready(cases.iter().map(run_preflight).collect()))
    }
}

impl SimulatedTracker {
    pub(super) fn with_preflight_checks(servers: usize) -> Self {
        let site = Self::renewing(servers);
        let forecaster = Arc::clone(&site.tracker().forecaster);
        tokio::task::spawn_local(async move { forecaster.run().await });
        site
    }

    /// Servers with the same preflight problem, which all expire `life` seconds after the start.
    fn expiring_together(servers: usize, life: i64, reason: PreflightReason) -> Self {
        let site = Self::with_preflight_checks(0);
        site.finds(reason, 0..servers);
        for host in (0..servers).map(host) {
            site.knows(&host, ServerCredential { expires: Some(at(START + life)), ..credential(START) });
            site.world().serving.insert(host, String::new());
        }
        site
    }

    fn finds(&self, reason: PreflightReason, hosts: std::ops::Range<usize>) {
        self.world().findings.extend(hosts.map(|number| (host(number), reason)));
    }

    pub(super) fn reprovisioned(&self) -> BTreeSet<Identity> {
        self.world().calls.iter().map(|(_, host)| host.clone()).collect()
    }
}

#[test]
fn held_servers_delay_nobody_and_follow() {
    simulate(async {
        let site = SimulatedTracker::with_preflight_checks(220);
        site.finds(PreflightReason::WouldDefer, 0..200);
        site.world().clock_jump = 300 * DAY;
        sleep(MINUTE).await;
        assert_eq!(site.reprovisioned(), (200..220).map(host).collect());
        assert_eq!(site.tracker().forecaster.summary().would_fail, 200);

        site.world().findings.clear();
        sleep(6 * MINUTE).await;
        assert_eq!(site.reprovisioned().len(), 220);
    });
}

#[test]
fn change_stops_queued_renewals() {
    simulate(async {
        let site = SimulatedTracker::renewing(60);
        site.world().clock_jump = 300 * DAY;
        sleep(Duration::from_millis(10_500)).await;
        let before = site.reprovisioned().len();
        assert!((1..60).contains(&before));

        site.finds(PreflightReason::WouldDefer, 0..60);
        sleep(10 * MINUTE).await;
        assert_eq!(site.reprovisioned().len(), before);
    });
}

#[test]
fn emergency_renewal_needs_a_server_that_can_return() {
    simulate(async {
        let site = SimulatedTracker::with_preflight_checks(30);
        site.finds(PreflightReason::WouldDefer, 0..20);
        site.finds(PreflightReason::BrokerGone, 20..30);
        site.world().clock_jump = 357 * DAY;
        sleep(10 * MINUTE).await;
        assert_eq!(site.reprovisioned().len(), 0);

        site.world().clock_jump = 359 * DAY;
        sleep(10 * MINUTE).await;
        assert_eq!(site.reprovisioned(), (0..20).map(host).collect());
        assert_eq!(site.tracker().forecaster.summary().failed, 0, "they wait as predicted");
    });
}

#[test]
fn emergency_renewals_begin_in_time_for_all() {
    simulate(async {
        // The reprovision requests take ten minutes, and 2 % of the lifetime are six.
        let site = SimulatedTracker::expiring_together(600, 300 * 60, PreflightReason::WouldDefer);
        site.world().clock_jump = 275 * 60;
        sleep(4 * MINUTE).await;
        assert_eq!(site.reprovisioned().len(), 0);

        sleep(20 * MINUTE).await;
        assert_eq!(site.reprovisioned().len(), 600);
        assert!(site.most_reprovisions_in_a_minute() <= 60);
    });
}

#[test]
fn backlog_spares_servers_with_time_left() {
    simulate(async {
        let site = SimulatedTracker::expiring_together(200, 1000, PreflightReason::WouldDefer);
        sleep(Duration::from_secs(890)).await;
        assert_eq!(site.reprovisioned().len(), 0);

        sleep(MINUTE).await;
        assert!(!site.reprovisioned().is_empty());
    });
}

#[test]
fn denied_servers_are_tried_in_time() {
    simulate(async {
        let site = SimulatedTracker::expiring_together(200, 1000, PreflightReason::CallerDenied);
        sleep(Duration::from_secs(590)).await;
        assert_eq!(site.reprovisioned().len(), 0);

        sleep(Duration::from_secs(409)).await;
        assert_eq!(site.world().configured.len(), 200);
    });
}

#[test]
fn refused_early_renewal_is_not_repeated() {
    simulate(async {
        let site = SimulatedTracker::expiring_together(200, 1000, PreflightReason::CallerDenied);
        site.world().refusing = (0..200).map(host).collect();
        sleep(Duration::from_secs(890)).await;

        let asked = site.reprovisioned().len();
        assert!(asked > 0);
        assert_eq!(site.world().calls.len(), asked);
    });
}

#[test]
fn early_renewals_respect_the_failure_limit() {
    simulate(async {
        let site = SimulatedTracker::expiring_together(200, 1000, PreflightReason::CallerDenied);
        site.world().helper = Some(AttemptOutcome::Deferred { message: String::new() });
        sleep(Duration::from_secs(890)).await;
        assert!((1..=5).contains(&site.reprovisioned().len()));
    });
}

#[test]
fn unknown_servers_go_one_at_a_time_until_one_has_returned() {
    for (has_one_returned, expected) in [(false, 1), (true, 5)] {
        simulate(async {
            let site = SimulatedTracker::with_preflight_checks(30);
            site.finds(PreflightReason::FactsUnknown, 10..30);
            // Servers with known facts end slow start.
            let first = (0..10 + usize::from(has_one_returned)).map(host).collect();
            site.tracker().reprovision(first, false).await.unwrap();
            sleep(MINUTE).await;
            let before = site.reprovisioned().len();

            site.world().never_return = true;
            for host in (11..30).map(host) {
                site.knows(&host, credential(START - 300 * DAY));
            }
            sleep(MINUTE).await;
            assert_eq!(site.reprovisioned().len() - before, expected);
        });
    }
}

#[test]
fn silent_servers_take_no_turns() {
    simulate(async {
        let site = SimulatedTracker::renewing(10);
        site.world().ping_timeout = Duration::from_secs(2);
        for number in 10..3000 {
            site.knows(&host(number), credential(START - 10));
        }

        site.world().clock_jump = YEAR - 60;
        sleep(Duration::from_secs(30)).await;
        assert_eq!(site.reprovisioned(), (0..10).map(host).collect());
    });
}

#[test]
fn request_waits_for_its_server() {
    simulate(async {
        let first = SimulatedTracker::renewing(2);
        first.world().serving.clear();
        first.tracker().reprovision([host(0)].into(), false).await.unwrap();
        sleep(MINUTE).await;

        let next = first.restarted();
        sleep(60 * MINUTE).await;
        next.world().serving = [0, 1].map(|number| (host(number), String::new())).into();
        sleep(30 * MINUTE).await;
        assert_eq!(next.world().calls.len(), 1);
        assert_eq!(next.tracker().view().requested, 0);
    });
}

#[test]
fn shut_down_servers_are_retired() {
    simulate(async {
        let site = SimulatedTracker::renewing(100);
        site.world().helper = Some(AttemptOutcome::ShutDown { message: String::new() });
        site.tracker().reprovision([host(0)].into(), false).await.unwrap();
        sleep(10 * MINUTE).await;
        let view = site.tracker().view();
        assert_eq!((view.credentials.stranded, view.renewal_held), (0, None));
        assert_eq!(site.tracker().store.state(&host(0)), Some(HostState::Absent));

        site.tracker().reprovision((1..100).map(host).collect(), false).await.unwrap();
        sleep(60 * MINUTE).await;
        assert_eq!((site.reprovisioned().len(), site.tracker().forecaster.summary().retired), (5, 5));
        assert!(site.tracker().canary.needs_resume());
    });
}

#[test]
fn background_is_bounded_and_daily() {
    simulate(async {
        // More than the samples of one day reach.
        let site = SimulatedTracker::with_preflight_checks(4000);
        sleep(MINUTE).await;
        assert!((400..500).contains(&site.world().preflight_count));

        sleep(10 * MINUTE).await;
        site.finds(PreflightReason::WouldDefer, 999..1000);
        sleep(Duration::from_hours(24)).await;
        assert_eq!(site.tracker().forecaster.summary().would_fail, 1);

        site.finds(PreflightReason::WouldDefer, 998..999);
        site.world().table = "new".to_owned();
        sleep(MINUTE).await;
        assert!((3400..3700).contains(&site.tracker().forecaster.summary().same_before_change));
        sleep(10 * MINUTE).await;
        let summary = site.tracker().forecaster.summary();
        assert_eq!((summary.would_fail, summary.same_before_change), (2, 0));
    });
}

#[test]
fn only_shown_shutdowns_pass_the_failure_limit() {
    for (is_shown, expected) in [(true, 20), (false, 5)] {
        simulate(async {
            let site = SimulatedTracker::with_preflight_checks(20);
            site.world().changes.extend(is_shown.then(PartChange::shutdown));
            sleep(MINUTE).await;
            site.tracker().reprovision((0..20).map(host).collect(), false).await.unwrap();

            site.world().changes = vec![PartChange::shutdown()];
            site.world().helper = Some(AttemptOutcome::ShutDown { message: String::new() });
            sleep(10 * MINUTE).await;
            assert_eq!(site.reprovisioned().len(), expected);
        });
    }
}

#[test]
fn unannounced_shutdowns_stop_renewal_until_resume() {
    simulate(async {
        let site = SimulatedTracker::with_preflight_checks(20);
        let edit_table = |name: &str| site.world().table = name.to_owned();
        sleep(MINUTE).await;
        site.tracker().reprovision((0..20).map(host).collect(), false).await.unwrap();
        site.world().changes = vec![PartChange::shutdown()];
        site.world().helper = Some(AttemptOutcome::ShutDown { message: String::new() });
        sleep(10 * MINUTE).await;

        edit_table("as wrong as before");
        sleep(10 * MINUTE).await;
        assert_eq!(site.reprovisioned().len(), 5);

        site.world().changes.clear();
        site.world().helper = None;
        edit_table("corrected");
        sleep(10 * MINUTE).await;
        assert_eq!(site.reprovisioned().len(), 5);

        site.tracker().canary.resume(true).await.unwrap();
        sleep(MINUTE).await;
        assert_eq!(site.reprovisioned().len(), 20);
    });
}

#[test]
fn absent_server_that_answers_holds_its_reply() {
    simulate(async {
        let site = SimulatedTracker::renewing(1);
        let store = &site.tracker().store;
        let state = &mut *store.lock_mut();
        store.apply(state, &host(0), RecordEvent::WentAbsent);

        assert!(state.runs_recorded_configuration(&host(0), state.records.get(&host(0)).unwrap(), None));
    });
}

#[test]
fn cancel_ends_an_ignored_reprovision_request() {
    simulate(async {
        let site = SimulatedTracker::renewing(1);
        site.world().deaf = [host(0)].into();
        site.tracker().reprovision([host(0)].into(), false).await.unwrap();
        sleep(MINUTE).await;

        site.tracker().store.cancel_requests();
        sleep(60 * MINUTE).await;
        assert_eq!(site.world().calls.len(), 1);
    });
}

#[test]
fn request_of_an_earlier_release_is_met() {
    simulate(async {
        let key = "requested.web0.example.net";
        let site = SimulatedTracker::start(|settings| {
            settings.journal.change(|journal| journal.set_value(key.to_owned(), Some(START.to_string())));
        });
        site.world().serving.insert(host(0), String::new());

        sleep(10 * MINUTE).await;
        assert_eq!(site.world().calls.len(), 1);
        assert_eq!(site.tracker().settings.journal.texts(key), []);
    });
}

#[test]
fn ending_ca_gets_one_emergency_renewal() {
    simulate(async {
        let site = SimulatedTracker::with_preflight_checks(20);
        let ca_expires = Some(at(START + YEAR));
        site.world().ca_expires = ca_expires;
        for number in 0..20 {
            site.knows(&host(number), ServerCredential { ca_expires, ..credential(START) });
        }

        site.world().clock_jump = 359 * DAY;
        sleep(60 * MINUTE).await;
        assert_eq!(site.world().calls.len(), 20);
        assert_eq!(site.world().waiting.len(), 20);

        site.world().ca_expires = Some(at(START + 10 * YEAR));
        assert_eq!(site.provision(0..20, 10 * MINUTE).await, 20);
    });
}

#[test]
fn only_a_fixed_end_blocks_renewal() {
    simulate(async {
        let site = SimulatedTracker::with_preflight_checks(1);

        for (day, end, calls, blocked) in
            [(290, 320, 1, 0), (315, 345, 2, 0), (340, 345, 3, 1), (344, 374, 3, 1)]
        {
            site.world().latest_end = Some(at(START + end * DAY));
            site.world().clock_jump = day * DAY;
            sleep(10 * MINUTE).await;

            assert_eq!(site.world().calls.len(), calls, "day {day}");
            assert_eq!(site.tracker().forecaster.summary().blocked, blocked, "day {day}");
        }
    });
}

#[test]
fn request_outlasts_a_restart() {
    simulate(async {
        let site = SimulatedTracker::with_preflight_checks(0);
        site.finds(PreflightReason::HelperDecides, 0..1);
        site.provision(0..1, Duration::from_millis(1500)).await;
        assert_eq!(site.tracker().store.state(&host(0)), Some(HostState::Restarting));

        site.tracker().reprovision([host(0)].into(), false).await.unwrap();
        sleep(10 * MINUTE).await;
        assert_eq!(site.world().calls.len(), 1);
    });
}

#[test]
fn change_is_worth_a_renewal_without_more_time() {
    for (is_outdated, calls) in [(true, 1), (false, 0)] {
        simulate(async {
            let site = SimulatedTracker::with_preflight_checks(1);
            site.knows(
                &host(0),
                ServerCredential { ca_expires: Some(at(START + YEAR)), ..credential(START) },
            );
            let change = PartChange { name: "loglevel".to_owned(), from: None, to: Some("warn".to_owned()) };
            site.world().changes.extend(is_outdated.then_some(change));
            sleep(MINUTE).await;

            site.tracker().reprovision([host(0)].into(), false).await.unwrap();
            sleep(10 * MINUTE).await;
            assert_eq!(site.world().calls.len(), calls);
        });
    }
}
