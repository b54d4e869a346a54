//! Tests how host key bindings affect the servers' records, and which attempts get a slot of the canary rollout.

use quartermaster_proto::choria::attestation::MachineKey;

use super::*;
use crate::admission::AdmissionSettings;
use crate::model::{HostState, PendingMachine};

async fn site_with_bound(number: usize) -> SimulatedTracker {
    let site = SimulatedTracker::start(|settings| {
        let TrackerSettings { journal, recorder, clock, .. } = &*settings;
        let admissions =
            AdmissionSettings::default().open(None, journal.clone(), recorder.clone(), Arc::clone(clock));
        settings.admissions = Some(Arc::new(admissions));
    });
    site.tracker()
        .store
        .admissions()
        .unwrap()
        .accept(&host(number), Some(MachineKey::unknown()))
        .await
        .unwrap();
    site
}

#[test]
fn a_bound_server_is_never_dropped_as_absent() {
    simulate(async {
        let site = site_with_bound(1).await;
        (1..=3).for_each(|number| site.knows(&host(number), credential(START)));
        site.world().serving.insert(host(3), String::new());
        site.count_servers();
        sleep(60 * MINUTE).await;
        site.world().clock_jump = 2 * YEAR;
        sleep(60 * MINUTE).await;
        assert_eq!(
            [1, 2].map(|number| site.tracker().store.state(&host(number))),
            [Some(HostState::Absent), None]
        );
    });
}

#[test]
fn only_the_machine_itself_can_say_that_its_restart_failed() {
    simulate(async {
        let site = site_with_bound(1).await;
        site.world().broken = Some("web");
        site.provision(1..2, Duration::from_secs(5)).await;
        let (tracker, name) = (site.tracker(), host(1));
        let impostor =
            AttemptOutcome::Pending(PendingMachine { reason: String::new(), key: None, is_known: true });
        tracker.fleet_scan.still_in_provisioning_mode(&name);
        tracker.fleet_scan.attempt_ended(&name, &impostor, false);
        assert_eq!(tracker.store.state(&name), Some(HostState::Restarting));
        tracker.fleet_scan.still_in_provisioning_mode(&name);
        tracker.fleet_scan.machine_admitted(&name);
        assert_eq!(tracker.store.state(&name), Some(HostState::Unconfirmed));
    });
}

/// A fleet on this day of its credentials' lifetime, whose first reprovisioned server is pending admission.
async fn with_a_pending_server(day: i64) -> (SimulatedTracker, Identity) {
    let site = SimulatedTracker::renewing(20);
    let machine = PendingMachine { reason: "it shows no evidence".to_owned(), key: None, is_known: true };
    site.world().helper = Some(AttemptOutcome::Pending(machine));
    site.world().clock_jump = day * DAY;
    while site.world().calls.is_empty() {
        sleep(Duration::from_millis(100)).await;
    }

    let reprovisioned = site.world().calls[0].1.clone();
    sleep(Duration::from_millis(100)).await;
    site.world().waiting.insert(reprovisioned.clone());
    site.world().helper = None;
    sleep(60 * MINUTE).await;
    (site, reprovisioned)
}

#[test]
fn pending_server_counts_as_failed_until_resume() {
    simulate(async {
        let (site, _) = with_a_pending_server(300).await;

        let view = site.tracker().view();
        assert_eq!((site.world().calls.len(), view.pending_after_call, view.renewal_held), (20, 1, None));
        assert_eq!(site.tracker().forecaster.summary().failed, 1);

        site.tracker().canary.resume(false).await.unwrap();
        assert_eq!(site.tracker().forecaster.summary().failed, 0);
    });
}

#[test]
fn a_pending_server_lets_no_other_expire() {
    simulate(async {
        let (site, _) = with_a_pending_server(350).await;

        let view = site.tracker().view();
        assert_eq!((site.world().configured.len(), view.pending_after_call), (19, 1));
    });
}

#[test]
fn a_decision_of_a_replaced_helper_gets_no_slot() {
    simulate(async {
        let site = SimulatedTracker::start(|_| ());
        for (revision, expected) in [("0bad", false), ("0bad+4f2a", false), ("4f2a", true)] {
            let change = PlannedProvisioning::new(revision.to_owned(), credential(START), None);
            assert_eq!(site.tracker().canary.take_slot(&host(1), change).await, expected, "{revision}");
        }
    });
}

/// The server's name may not be bound yet, so only our reprovision request shows that it is ours.
#[test]
fn a_server_counts_as_reprovisioned_until_it_is_in_service() {
    simulate(async {
        let site = SimulatedTracker::renewing(1);
        let (tracker, name) = (site.tracker(), host(0));
        assert!(!tracker.store.is_out_after_reprovision(&name));
        site.world().broken = Some("web");
        site.world().clock_jump = 364 * DAY;
        sleep(10 * MINUTE).await;
        assert_eq!(
            (site.world().configured.len(), tracker.store.state(&name)),
            (1, Some(HostState::Unconfirmed))
        );
        assert!(tracker.store.is_out_after_reprovision(&name));
        site.world().broken = None;
        site.provision(0..1, MINUTE).await;
        assert_eq!(
            (tracker.store.state(&name), tracker.store.is_out_after_reprovision(&name)),
            (Some(HostState::Serving), false)
        );
    });
}

#[test]
fn ephemeral_server_outlasts_an_outage() {
    use crate::admission::{Applicant, Labels, NameInvitation, new_invitation};
    simulate(async {
        let site = site_with_bound(9).await;
        let admissions = site.tracker().store.admissions().unwrap();
        let (_, digest) = new_invitation();
        let terms = NameInvitation {
            pattern: "*".to_owned(),
            uses: 1,
            expires: i64::MAX,
            ..NameInvitation::default()
        };
        admissions.invite_ephemeral(&digest, terms).await.unwrap();

        let machine = Applicant {
            name: host(1),
            key: Ok(MachineKey::unknown()),
            invitation: Some(digest),
            is_reprovisioned: false,
        };
        admissions.admit(&machine, &Labels::new(), None, None).await.unwrap();
        site.knows(&host(1), credential(START));
        let fleet_scan = Arc::clone(&site.tracker().fleet_scan);
        tokio::task::spawn_local(async move { fleet_scan.monitor_ephemeral_machines().await });

        site.world().is_disconnected = true;
        sleep(600 * MINUTE).await;
        site.world().is_disconnected = false;
        for (minutes, expected) in [
            (9, Some(HostState::Serving)),
            (4, Some(HostState::Absent)),
            (46, Some(HostState::Absent)),
            (4, None),
        ] {
            sleep(minutes * MINUTE).await;
            assert_eq!(site.tracker().store.state(&host(1)), expected);
        }
        assert_eq!(admissions.binding(&host(1)).key, None);
    });
}
