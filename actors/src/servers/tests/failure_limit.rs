//! Tests the failure limit of renewal, slow start and emergency renewal.

use quartermaster_proto::choria::authorization_check::AuthorizationAnswer;

use super::*;
use crate::model::PartChange;
use crate::renewal::authorization_schedule::AuthorizationResult;
use crate::renewal::window::RenewalWindow;
use crate::servers::failure::RecordFailure;
use crate::servers::record::{LossCause, ReprovisionRequest, ServerProvisioning};

const HOUR: Duration = Duration::from_hours(1);
/// All servers of [`SimulatedTracker::renewing`] are due by then, and none is near its expiry.
const ALL_DUE: i64 = 300 * DAY;

pub(super) fn setting(name: &str, value: &str) -> PartChange {
    PartChange { name: name.to_owned(), from: None, to: Some(value.to_owned()) }
}

fn wrong_broker() -> PartChange {
    setting("plugin.choria.middleware_hosts", "nats://london.invalid:4222")
}

impl SimulatedTracker {
    /// Servers that are all due, and that don't come back with their new broker.
    pub(super) async fn stopped(servers: usize) -> Self {
        let site = Self::with_preflight_checks(servers);
        site.world().changes = vec![wrong_broker()];
        site.world().broken = Some("web");
        site.world().clock_jump = ALL_DUE;
        sleep(HOUR).await;
        assert_eq!((site.reprovisioned().len(), site.is_stopped()), (5, true));
        site
    }

    fn is_stopped(&self) -> bool {
        self.tracker().forecaster.summary().is_stopped
    }

    fn failed(&self) -> usize {
        self.tracker().forecaster.summary().failed
    }

    /// Makes the servers fail that are reprovisioned from now on, and returns their number after an hour.
    async fn cost_of_a_new_fault(&self) -> usize {
        let before = self.reprovisioned().len();
        self.world().never_return = true;
        sleep(HOUR).await;
        self.reprovisioned().len() - before
    }
}

#[test]
fn edits_and_restarts_do_not_end_a_stop() {
    simulate(async {
        let site = SimulatedTracker::stopped(30).await;

        site.world().revision = "+2".to_owned();
        site.world().table = "edited".to_owned();
        site.world().changes = vec![setting("loglevel", "warn")];
        site.world().broken = None;
        assert_eq!(site.provision(100..130, 24 * HOUR).await, 30, "new servers work with it");
        assert_eq!((site.reprovisioned().len(), site.is_stopped()), (5, true));

        let next = site.restarted();
        next.world().serving = site.world().serving.clone();
        next.world().clock_jump = ALL_DUE + 2 * DAY;
        sleep(HOUR).await;
        assert_eq!((next.reprovisioned().len(), next.is_stopped()), (0, true));
    });
}

#[test]
fn each_cleared_failure_makes_room_for_one_server() {
    simulate(async {
        let site = SimulatedTracker::stopped(30).await;
        let failed: Vec<_> = site.reprovisioned().into_iter().collect();

        site.tracker().store.forget(&failed[0]);
        sleep(MINUTE).await;
        assert_eq!(site.reprovisioned().len(), 6);

        sleep(HOUR).await;
        site.world().broken = None;
        site.retry(failed[1].clone());
        sleep(10 * MINUTE).await;
        assert_eq!((site.reprovisioned().len(), site.failed(), site.is_stopped()), (30, 4, false));
    });
}

#[test]
fn resume_clears_present_failures_but_not_servers_in_progress() {
    simulate(async {
        let site = SimulatedTracker::with_preflight_checks(30);
        site.world().broken = Some("web");
        site.world().clock_jump = ALL_DUE;
        sleep(5 * MINUTE).await;
        assert_eq!((site.reprovisioned().len(), site.failed()), (3, 2));

        site.tracker().canary.resume(true).await.unwrap();
        assert_eq!(site.failed(), 0);
        sleep(HOUR).await;
        assert_eq!((site.reprovisioned().len(), site.failed()), (7, 5));
    });
}

#[test]
fn limit_has_its_own_key() {
    simulate(async {
        let site = SimulatedTracker::start(|settings| {
            settings.renewal.enabled = true;
            settings.renewal.max_failures = Some(8);
        });
        for host in (0..30).map(host) {
            site.knows(&host, credential(START));
            site.world().serving.insert(host, String::new());
        }
        site.world().clock_jump = ALL_DUE;

        assert_eq!(site.cost_of_a_new_fault().await, 8);
    });
}

fn limited_to(max_failures: usize) -> ReprovisionOptions {
    ReprovisionOptions { max_failures: Some(max_failures), ..ReprovisionOptions::default() }
}

#[test]
fn servers_in_progress_always_count() {
    for (request, jump, expected) in [
        (None, ALL_DUE, 5),
        (Some(ReprovisionOptions::default()), 0, 5),
        (Some(limited_to(20)), 0, 20),
        (Some(limited_to(2)), 0, 2),
    ] {
        simulate(async {
            let site = SimulatedTracker::with_preflight_checks(300);
            site.world().changes = vec![setting("loglevel", "warn")];
            site.world().clock_jump = jump;
            if let Some(options) = request.clone() {
                site.tracker().renewal.request_reprovision(&(0..300).map(host).collect(), options).await;
            }
            while site.world().configured.len() < 50 {
                sleep(Duration::from_millis(100)).await;
            }

            assert_eq!(
                (site.cost_of_a_new_fault().await, site.is_stopped()),
                (expected, true),
                "{request:?}"
            );
        });
    }
}

#[test]
fn limit_of_a_request_applies_only_to_its_servers() {
    simulate(async {
        let site = SimulatedTracker::stopped(30).await;
        let chosen: BTreeSet<_> = site.world().serving.keys().take(10).cloned().collect();
        let failed = site.reprovisioned();

        let plan = site.tracker().renewal.request_reprovision(&chosen, limited_to(8)).await;
        sleep(HOUR).await;
        assert_eq!((plan.plan.hosts, site.failed()), (10, 8), "earlier failures count toward it");
        assert!(site.reprovisioned().difference(&failed).all(|host| chosen.contains(host)));
        assert!(site.tracker().renewal.progress(plan.request.unwrap()).is_stopped);
    });
}

#[test]
fn limit_of_a_request_is_only_read_from_the_private_part() {
    let limit = |record: &ServerRecord| record.request.unwrap().max_failures;
    let request = ReprovisionRequest { at: UnixMillis(7), max_failures: Some(50), ..Default::default() };
    let mut record = ServerRecord::default().after(RecordEvent::Requested(request), UnixMillis(7)).unwrap();
    let private = serde_json::to_string(&record.take_private().unwrap()).unwrap();

    for (at, expected) in [(7, Some(50)), (8, None)] {
        let forged = format!(r#"{{"request": {{"at": {at}, "max_failures": 900}}}}"#);
        let mut read: ServerRecord = serde_json::from_str(&forged).unwrap();
        assert_eq!(limit(&read), None);

        read.restore_private(serde_json::from_str(&private).unwrap());
        assert_eq!(limit(&read), expected);
    }
}

#[test]
fn short_window_is_reported_with_the_limit_to_set() {
    // 1,000 servers need 1,000 renewals in 12 hours. Five at a time and 12 s each allow 3,000 in two hours.
    for (hours, expected) in [("00:00-24:00", None), ("23:00-01:00", Some("`renewal.max_failures: 7`"))] {
        simulate(async {
            let site = SimulatedTracker::start(|settings| {
                settings.renewal.enabled = true;
                settings.renewal.window = Some(RenewalWindow::of(&[], hours, "UTC"));
            });
            for host in (0..1000).map(host) {
                site.knows(&host, ServerCredential { expires: Some(at(START + DAY)), ..credential(START) });
            }

            let warnings = site.tracker().warnings();
            let warning = warnings.iter().find(|warning| warning.contains("capacity"));
            assert_eq!(warning.is_some(), expected.is_some(), "{warnings:?}");
            assert!(warning.zip(expected).is_none_or(|(warning, fix)| warning.contains(fix)), "{warnings:?}");
        });
    }
}

#[test]
fn force_overrides_only_earlier_failures() {
    simulate(async {
        let site = SimulatedTracker::stopped(30).await;
        let spared: BTreeSet<_> = site.world().serving.keys().cloned().collect();

        let plan = site.tracker().renewal.request_reprovision(&spared, ReprovisionOptions::default()).await;
        sleep(HOUR).await;
        assert_eq!((plan.plan.hosts, plan.held, site.reprovisioned().len()), (0, 25, 5));

        let plan = site
            .tracker()
            .renewal
            .request_reprovision(
                &spared,
                ReprovisionOptions { is_forced: true, ..ReprovisionOptions::default() },
            )
            .await;
        sleep(HOUR).await;
        assert_eq!((plan.plan.hosts, site.reprovisioned().len()), (25, 10));
    });
}

#[test]
fn emergency_renewal_passes_a_stop() {
    simulate(async {
        let site = SimulatedTracker::stopped(300).await;
        site.world().changes.clear();
        site.world().broken = None;

        // 2 % of a year are 7.3 days.
        site.world().clock_jump = 357 * DAY;
        sleep(HOUR).await;
        assert_eq!(site.reprovisioned().len(), 5);

        site.world().clock_jump = 358 * DAY;
        sleep(15 * MINUTE).await;
        assert_eq!(site.world().serving.len(), 295);
        assert_eq!((site.reprovisioned().len(), site.is_stopped()), (300, true));
    });
}

#[test]
fn emergency_renewal_withholds_a_known_bad_change() {
    simulate(async {
        let site = SimulatedTracker::stopped(30).await;
        site.world().clock_jump = 358 * DAY;
        sleep(15 * MINUTE).await;
        assert_eq!(site.world().configured.len(), 5);
        assert_eq!(site.world().waiting.len(), 25);
        assert_eq!(site.failed(), 5);

        // The correction is wrong too, and reaches one of the waiting servers.
        site.world().changes = vec![setting("plugin.choria.middleware_hosts", "nats://londn.invalid:4222")];
        sleep(15 * MINUTE).await;
        assert_eq!(site.world().waiting.len(), 24);
        assert_eq!(site.failed(), 6);

        site.world().changes.clear();
        site.world().broken = None;
        sleep(5 * MINUTE).await;
        assert_eq!(site.world().serving.len(), 24);
    });
}

#[test]
fn long_stop_does_not_hide_a_server_that_expires_sooner() {
    simulate(async {
        let site = SimulatedTracker::stopped(300).await;
        site.world().changes.clear();
        site.world().broken = None;

        let now = site.tracker().store.now();
        let short_lived = ServerCredential { expires: Some(now + 10 * HOUR), ..credential(now.0) };
        site.knows(&host(999), short_lived);
        site.world().serving.insert(host(999), String::new());
        sleep(10 * HOUR).await;

        assert_eq!((site.reprovisioned().len(), site.reprovisioned().contains(&host(999))), (6, true));
    });
}

/// Whether a running server has failed after these events.
fn has_failed_after(events: &[RecordEvent]) -> bool {
    let mut record = ServerRecord::default();
    let discovered = RecordEvent::OtherTokenShown(credential(START));
    for (event, second) in std::iter::once(&discovered).chain(events).zip(START..) {
        record = record.after(event.clone(), at(second).millis()).unwrap();
    }
    record.failed_at().is_some()
}

#[test]
fn failure_begins_and_ends_with_the_server_itself() {
    use RecordEvent::{Answered, CheckTimedOut, Configured, Expired, Retired, WentAbsent};

    let renewal = ServerProvisioning { is_renewal: true, ..ServerProvisioning::default() };
    let reprovisioned = || RecordEvent::Reprovisioning(renewal.clone());
    let configuring = |change: ServerProvisioning| RecordEvent::Configuring(change, Box::default(), None);
    let unchecked = || configuring(renewal.clone());
    let checked = || configuring(ServerProvisioning { needs_authorization_check: true, ..renewal.clone() });
    let foreseen = ServerProvisioning { is_expected_to_stay_out: true, ..renewal.clone() };
    let forced =
        || RecordEvent::Requested(ReprovisionRequest { is_forced: true, ..ReprovisionRequest::default() });
    let sent_to_wait = || RecordEvent::Reprovisioning(foreseen.clone());
    let shutdown = ReprovisionRequest { expects_shutdown: true, ..ReprovisionRequest::default() };
    let says = |says| {
        RecordEvent::AuthorizationChecked(AuthorizationResult { says, at: at(START), client_identity: 1 })
    };
    let (allows, refuses) = (|| says(AuthorizationAnswer::Allows), || says(AuthorizationAnswer::Refuses));
    let lost = || RecordEvent::Lost(RecordFailure::no_answer());
    let stuck = || RecordEvent::Returned(RecordFailure::other("deferred"));
    let withheld = RecordEvent::Withheld(ReplyDiff::of(&[wrong_broker()]));
    let corrected = RecordEvent::LossExplained(LossCause::Corrected(at(START).millis()));

    for (events, expected) in [
        (vec![reprovisioned(), lost()], true),
        (vec![reprovisioned(), stuck()], true),
        (vec![reprovisioned(), RecordEvent::Returned(RecordFailure::pending("no key"))], true),
        (vec![reprovisioned(), Retired], true),
        (vec![RecordEvent::Reprovisioning(foreseen.clone()), Retired], false),
        (vec![reprovisioned(), withheld, stuck()], false),
        (vec![sent_to_wait(), stuck()], false),
        (vec![sent_to_wait(), stuck(), lost()], false),
        (vec![sent_to_wait(), lost()], true),
        (vec![sent_to_wait(), stuck(), unchecked(), Configured, lost()], true),
        (vec![RecordEvent::Requested(shutdown), sent_to_wait(), stuck()], true),
        (vec![reprovisioned(), unchecked(), Configured, lost()], true),
        (vec![reprovisioned(), unchecked(), Configured, lost(), corrected], true),
        (vec![reprovisioned(), unchecked(), Configured, lost(), Answered], false),
        (vec![configuring(ServerProvisioning::default()), Configured, lost()], false),
        (vec![Expired], false),
        (vec![forced(), reprovisioned(), unchecked(), Configured, lost()], true),
        (vec![reprovisioned(), stuck(), checked(), Configured, Answered], true),
        (vec![reprovisioned(), stuck(), checked(), Configured, Answered, allows()], false),
        (vec![reprovisioned(), stuck(), checked(), Configured, Answered, CheckTimedOut], false),
        (
            vec![
                reprovisioned(),
                stuck(),
                checked(),
                Configured,
                Answered,
                says(AuthorizationAnswer::Unclear),
            ],
            false,
        ),
        (vec![reprovisioned(), checked(), Configured, Answered, refuses()], true),
        (vec![reprovisioned(), checked(), Configured, Answered, refuses(), WentAbsent, Answered], true),
        (vec![reprovisioned(), checked(), Configured, Answered, refuses(), Expired], true),
        (vec![reprovisioned(), checked(), Configured, Answered, refuses(), allows()], false),
        (vec![reprovisioned(), checked(), Configured, Answered, allows(), refuses()], false),
        (vec![reprovisioned(), checked(), Configured, Answered, CheckTimedOut, refuses()], false),
    ] {
        assert_eq!(has_failed_after(&events), expected, "{events:#?}");
    }
}

#[test]
fn only_uncorrected_losses_of_earlier_releases_count() {
    let refusal = r#""answer": {"says": "refuses", "at": 9, "login": 1}"#;
    for (fields, loss_cause, expected) in [
        (r#""phase": "lost""#.to_owned(), "null", Some(UnixMillis(7000))),
        (r#""phase": "returned", "called_back": true"#.to_owned(), "null", Some(UnixMillis(7000))),
        (r#""phase": "lost""#.to_owned(), r#"{"corrected": 8000}"#, None),
        (r#""phase": "absent", "failure_kind": "retired""#.to_owned(), "null", None),
        (format!(r#""phase": "serving", {refusal}"#), "null", None),
    ] {
        let stored = format!(
            r#"{{{fields}, "since": 7000, "change": {{"is_renewal": true, "insight": {loss_cause}}}}}"#
        );
        assert_eq!(serde_json::from_str::<ServerRecord>(&stored).unwrap().failed_at(), expected, "{stored}");
    }
}
