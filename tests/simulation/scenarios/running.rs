//! What an instance knows about running servers, and what operators can do with them.

use std::time::Duration;

use quartermaster_emulator::emulate::{FaultPlan, ServerPhase};
use serde_json::json;

use super::fleet::WEB1;
use super::site::Site;
use super::wait::{LATER, SOON, until};
use crate::model::launch::simulate;
use crate::stage::{Fault, Stage as _};

#[test]
fn lost_state_is_noticed_and_repaired() {
    simulate(async {
        let (mut site, _) = Site::running(json!({}), 3, |_| ()).await;

        site.lose_disk(0);
        site.start(0).await;
        site.warns(SOON, 0, "credential expiry is unknown for 3 running servers").await;

        site.order("reprovision --expiry-unknown").await;
        until(SOON, "all dates are known", async || {
            let credentials = &site.status(0).await["rollout"]["credentials"];
            credentials["known"] == 3 && credentials["expiry_unknown"] == 0
        })
        .await;
    });
}

#[test]
fn confirmed_restart_is_not_resumed() {
    simulate(async {
        let (mut site, _) = Site::running(json!({}), 1, |_| ()).await;
        let faults = FaultPlan::parse("late:1500ms=all").unwrap();
        let slow = site.servers_with("slow", 1, |settings| settings.faults = faults).await;

        // The first process misses the reply.
        slow.reaches(SOON, ServerPhase::Restarting, 1).await;
        site.kill(0);
        slow.serves(SOON).await;

        // The second one sees the server running while it repeats the restart in vain.
        site.start(0).await;
        site.counts(0, "serving", 2).await;
        site.order("pause").await;

        site.restart(0).await;
        let status = site.status(0).await;
        let counts = ["waiting", "provisioning", "serving"].map(|state| status["fleet"][state].clone());
        assert_eq!(counts, [0, 0, 2]);
    });
}

#[test]
fn servers_with_wrong_clocks_are_confirmed_and_called() {
    simulate(async {
        let clocks = FaultPlan::parse("clock:40s=@web1.example.net,clock:-40s=@web2.example.net").unwrap();
        let (site, fleet) = Site::running(json!({}), 2, |settings| settings.faults = clocks).await;

        let output = site.order("reprovision --expires-within 2y").await;
        assert!(output.contains("reprovisioning 2 servers"), "{output}");
        fleet.serves_after(SOON, 4).await;
    });
}

async fn finishes_reprovisioned_server(command: &str) {
    let delay = Some(Duration::from_secs(4));
    let (site, fleet) = Site::running(json!({}), 1, |settings| settings.restart_delay = delay).await;
    site.order(&format!("reprovision {WEB1}")).await;
    fleet.reaches(SOON, ServerPhase::Restarting, 1).await;
    assert_eq!(fleet.configures(), 1);

    site.order(command).await;
    fleet.serves_after(SOON, 2).await;
}

#[test]
fn pause_finishes_reprovisioned_servers() {
    simulate(finishes_reprovisioned_server("pause"));
}

#[test]
fn drain_finishes_reprovisioned_servers() {
    simulate(finishes_reprovisioned_server("drain --all"));
}

#[test]
fn forget_takes_a_pattern_and_a_state() {
    simulate(async {
        let (site, fleet) = Site::running(json!({"staging": {"canary": 12}}), 12, |_| ()).await;
        for number in [1, 2, 10] {
            fleet.power_off(&format!("web{number}.example.net"));
        }
        site.shows(3 * LATER, 0, "/fleet/absent", 3).await;
        assert_eq!(site.metric(0, "quartermaster_hosts_stranded", "").await, 0);

        let output = site.order("forget web1* --state absent").await;
        assert!(output.contains("2 servers forgotten"), "{output}");
        until(SOON, "the others are left", async || {
            let counts = &site.status(0).await["fleet"];
            counts["absent"] == 1 && counts["serving"] == 9
        })
        .await;
    });
}

#[test]
fn dates_survive_a_full_disk() {
    simulate(async {
        let settings = json!({"server_jwt_validity": "10m", "renewal": {"enabled": true}});
        let (mut site, fleet) = Site::running(settings, 3, |_| ()).await;

        site.stage.set(Fault::FullDisk(0), true);
        site.servers("db", 1).await.serves(SOON).await;
        site.warns(SOON, 0, "journal").await;
        let paused = site.command("pause --reason test").await;
        assert!(paused.code == 1 && paused.out.contains("could not be saved to disk"), "{paused:?}");

        site.kill(0);
        site.stage.set(Fault::FullDisk(0), false);
        site.start(0).await;
        assert_eq!(site.status(0).await["rollout"]["credentials"]["known"], 3);

        // They may be older than their servers, so they are not shown, but they are used.
        assert!(site.host(0, WEB1).await["now"]["credential"]["expires"].is_null());
        fleet.serves_after(LATER, 6).await;
    });
}

#[test]
fn full_disk_allows_only_emergency_renewals_and_renewal_continues_after_a_restart() {
    simulate(async {
        let settings = json!({"server_jwt_validity": "30m", "renewal": {"enabled": true}});
        let (mut site, fleet) = Site::running(settings, 3, |_| ()).await;

        // All are due after 24 minutes, and emergency renewal begins after 27.
        site.stage.set(Fault::FullDisk(0), true);
        tokio::time::sleep(Duration::from_mins(26)).await;
        assert_eq!(fleet.configures(), 3);
        site.warns(SOON, 0, "renewal is suspended except in emergencies").await;
        fleet.serves_after(Duration::from_mins(4), 6).await;

        site.kill(0);
        site.stage.set(Fault::FullDisk(0), false);
        site.start(0).await;
        fleet.serves_after(Duration::from_mins(26), 9).await;
    });
}

#[test]
fn server_is_confirmed_while_its_attempt_waits() {
    simulate(async {
        let silent = FaultPlan::parse("lose_reply/restart=all").unwrap();
        let (site, _) = Site::running(json!({}), 1, |settings| settings.faults = silent).await;

        let status = site.status(0).await;
        assert_eq!(status["fleet"]["provisioning"], 1);
        assert_eq!(status["rollout"]["unconfirmed"], 0);
    });
}

#[test]
fn misspelled_names_fail() {
    simulate(async {
        let (site, _) = Site::running(json!({}), 1, |_| ()).await;

        for command in ["reject", "reprovision"] {
            let refused = site.command(&format!("{command} web1 --reason 'a test'")).await;
            assert_eq!(refused.code, 1, "{refused:?}");
            assert!(refused.out.contains("`web1`") || refused.err.contains("`web1`"), "{refused:?}");

            let output = site.order(&format!("{command} {WEB1}")).await;
            assert!(!output.contains("warning"), "{output}");
        }
    });
}

#[test]
fn retry_of_a_serving_server_recommends_reprovision() {
    simulate(async {
        let (mut site, fleet) = Site::running(json!({}), 1, |_| ()).await;

        for _ in 0..2 {
            let output = site.order(&format!("retry {WEB1}")).await;
            assert!(output.contains(&format!("`quartermaster reprovision {WEB1} --reason ")), "{output}");

            site.restart(0).await;
            site.counts(0, "serving", 1).await;
        }
        assert_eq!(fleet.configures(), 1);
    });
}
