//! Tests how startup events and the outcomes of provisioning attempts change a record, and what the scheduler is told.

use super::*;
use crate::discovery::{SeenHost, SeenPort};
use crate::model::HostState;

#[derive(Default)]
struct Confirmations(Mutex<usize>);

impl SeenPort for Confirmations {
    fn noticed(&self, seen: SeenHost) -> Result<(), quartermaster_common::supervise::SendRefused> {
        *self.0.lock().unwrap() += usize::from(matches!(seen, SeenHost::Confirmed(_)));
        Ok(())
    }
}

/// An instance without the fleet connection, which is about to configure one server.
async fn configuring() -> SimulatedTracker {
    let site = SimulatedTracker::start(|settings| settings.servers = None);
    let change = PlannedProvisioning::new("4f2a".to_owned(), credential(START), None);
    assert!(site.tracker().canary.take_slot(&host(1), change).await);
    site
}

fn no_reply() -> AttemptOutcome {
    let (step, kind) = (Step::Restart, CallFailure::NoReply);
    AttemptOutcome::Failed(AttemptError::Call {
        step,
        tries: 3,
        reason: "no reply".into(),
        kind,
        refusal: None,
    })
}

#[test]
fn refused_call_is_no_confirmation() {
    simulate(async {
        let confirmations = Arc::new(Confirmations::default());
        let site = SimulatedTracker::start(|settings| settings.scheduler = confirmations.clone());
        site.provision(0..1, MINUTE).await;
        site.world().refusing = [host(0)].into();
        site.tracker().reprovision([host(0)].into(), false).await.unwrap();
        sleep(MINUTE).await;
        assert_eq!((site.world().calls.len(), *confirmations.0.lock().unwrap()), (1, 1));
    });
}

#[test]
fn event_before_lost_reply_keeps_the_expiry() {
    simulate(async {
        let site = configuring().await;
        site.tracker().fleet_scan.announced(&host(1), true);
        site.tracker().fleet_scan.attempt_ended(&host(1), &no_reply(), false);
        let record = site.tracker().store.record(&host(1)).unwrap();
        assert_eq!((record.state, record.credential.unwrap().expires), (HostState::Serving, START + YEAR));
    });
}

#[test]
fn late_restart_is_awaited_again() {
    simulate(async {
        let site = configuring().await;
        site.tracker().fleet_scan.attempt_ended(&host(1), &no_reply(), true);
        sleep(3 * MINUTE).await;
        assert_eq!(site.tracker().store.state(&host(1)), Some(HostState::Unconfirmed));
        site.tracker().fleet_scan.attempt_ended(&host(1), &AttemptOutcome::Provisioned, false);
        assert_eq!(site.tracker().store.state(&host(1)), Some(HostState::Restarting));
    });
}

#[test]
fn events_confirm_neither_update_nor_loss() {
    simulate(async {
        let site = configuring().await;
        site.tracker().fleet_scan.attempt_ended(&host(1), &AttemptOutcome::Updating, false);
        site.tracker().fleet_scan.announced(&host(1), false);
        assert_eq!(site.tracker().store.state(&host(1)), Some(HostState::Restarting));

        let site = configuring().await;
        site.tracker().fleet_scan.attempt_ended(&host(1), &AttemptOutcome::Provisioned, false);
        site.tracker().fleet_scan.still_in_provisioning_mode(&host(1));
        site.tracker().fleet_scan.announced(&host(1), true);
        assert_eq!(site.tracker().store.state(&host(1)), Some(HostState::Unconfirmed));
    });
}

#[test]
fn updated_server_is_not_missed_while_it_waits() {
    for (returns, missed) in [(true, 0), (false, 1)] {
        simulate(async {
            let site = configuring().await;
            site.tracker().fleet_scan.attempt_ended(&host(1), &AttemptOutcome::Updating, false);
            if returns {
                site.tracker().fleet_scan.queued(&host(1));
            }
            sleep(3 * MINUTE).await;
            let metrics = String::from_utf8(site.tracker().settings.recorder.render().unwrap()).unwrap();
            let line = metrics
                .lines()
                .find(|line| line.starts_with("quartermaster_hosts_unconfirmed_total"))
                .unwrap();
            assert!(line.ends_with(&format!(" {missed}")), "{line}");
        });
    }
}

#[test]
fn released_server_keeps_only_its_expiry() {
    simulate(async {
        let site = configuring().await;
        assert!(
            site.tracker()
                .canary
                .take_slot(
                    &host(2),
                    PlannedProvisioning { revision: "4f2a".to_owned(), ..PlannedProvisioning::default() }
                )
                .await
        );
        for host in [host(1), host(2)] {
            site.tracker().fleet_scan.attempt_ended(&host, &AttemptOutcome::Provisioned, false);
            site.tracker().fleet_scan.announced(&host, false);
            assert_eq!(site.tracker().store.state(&host), Some(HostState::Serving));
            site.tracker().store.release(&host);
        }
        assert_eq!(
            [1, 2].map(|number| site.tracker().store.state(&host(number))),
            [Some(HostState::Unconfirmed), None]
        );
    });
}

#[test]
fn only_its_own_token_shows_that_a_server_has_its_reply() {
    simulate(async {
        let site = SimulatedTracker::start(|_| ());
        site.provision(0..1, MINUTE).await;
        let own = site.world().serving[&host(0)].clone();
        let holds_reply = |token| {
            let state = site.tracker().store.lock();
            state.runs_recorded_configuration(&host(0), state.records.get(&host(0)).unwrap(), token)
        };

        assert_eq!([Some(own.as_str()), Some("another"), None].map(holds_reply), [true, false, false]);

        site.tracker().store.lock_mut().fleet_scan.cloned.insert(host(0));
        assert!(!holds_reply(Some(&own)));
    });
}
