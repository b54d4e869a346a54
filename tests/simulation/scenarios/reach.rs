//! A running server leaves Quartermaster's reach only if an operator says so.

use std::time::Duration;

use quartermaster_emulator::emulate::ServerPhase;
use serde_json::json;
use tokio::time::sleep;

use super::fleet::{Fleet, WEB1};
use super::site::{PLAIN, Site};
use super::wait::{LATER, SOON, until};
use crate::model::launch::simulate;
use crate::month::deck::Layout;
use crate::stage::BrokerNetwork::{East, West};
use crate::stage::{Fault, Stage as _};

const DRY_RUNS: Layout = Layout { has_dry_runs: true, ..PLAIN };
const SHUTDOWN: &str = r#"echo '{"shutdown": true}'; exit"#;
const TYPO: &str = "broker=nats://typo.invalid:4222";
const UNMONITORED: &str = "broker=nats://denver.example.net:4109";

/// Has the unmonitored network `customer`. No renewal is due.
fn site(layout: Layout) -> Site {
    let mut site = Site::of(layout);
    site.files.settings["server_jwt_validity"] = json!("2400h");
    site.files.settings["fleet"]["networks"]["customer"] = json!({"server": West.url(), "monitored": false});
    site
}

fn resets(fleet: &Fleet) -> u32 {
    fleet.records().map(|record| record.resets).sum()
}

#[test]
fn preflight_check_keeps_servers_in_service() {
    for (mistake, words) in [
        (SHUTDOWN, "shut the server down"),
        (TYPO, "fleet.networks.NAME.server: typo.invalid:4222"),
        (UNMONITORED, "not monitored"),
    ] {
        simulate(async move {
            let mut site = site(DRY_RUNS);
            let fleet = site.serve(2).await;
            site.set_helper_line(mistake);

            let output = site.command("reprovision --all --wait --reason test").await;
            assert_eq!(output.code, 1, "{output:?}");
            sleep(LATER).await;
            assert_eq!((resets(&fleet), fleet.serving()), (0, 2), "{mistake}");
            let host = site.host(0, WEB1).await.to_string();
            assert!(host.contains(words), "{host}");
        });
    }
}

#[test]
fn blocked_request_names_its_cause_and_force_warns() {
    simulate(async {
        let mut site = site(DRY_RUNS);
        let _fleet = site.serve(2).await;
        site.set_helper_line(TYPO);
        site.command("diff").await;

        let said = site.command("reprovision --all --reason test").await.out;
        assert!(
            said.contains("): the new configuration would not work\n") && !said.contains("--force"),
            "{said}"
        );

        let said = site.command("reprovision --all --force --reason test").await.out;
        let warning = "warning: --force overrides the check that predicts a failure for 2 servers";
        assert!(said.lines().next().unwrap().contains(warning), "{said}");
        assert!(said.ends_with("run: quartermaster reprovision --cancel --reason REASON\n"), "{said}");
    });
}

#[test]
fn real_response_counts_as_a_deferral() {
    for mistake in [SHUTDOWN, TYPO, UNMONITORED] {
        for has_admission in [false, true] {
            simulate(async move {
                let mut site = site(Layout { rolls_back: true, has_admission, ..PLAIN });
                let fleet = site.serve(1).await;
                sleep(SOON).await;
                site.set_helper_line(mistake);
                site.order("reprovision --all").await;
                until(LATER, "the request", async || resets(&fleet) == 1).await;
                sleep(SOON).await;

                // Only a machine with the verified host key is rolled back.
                let expected = if has_admission { (1, 0) } else { (0, 1) };
                assert_eq!((fleet.serving(), fleet.count(ServerPhase::Provisioning)), expected, "{mistake}");
            });
        }
    }
}

#[test]
fn exact_name_allows_only_a_shutdown() {
    simulate(async {
        let mut site = site(PLAIN);
        let fleet = site.serve(1).await;
        site.set_helper_line(TYPO);
        site.order(&format!("reprovision {WEB1}")).await;
        sleep(LATER).await;
        assert_eq!((fleet.configures(), fleet.count(ServerPhase::Provisioning)), (1, 1));

        site.set_helper_line(SHUTDOWN);
        fleet.reaches(LATER, ServerPhase::Stopped, 1).await;
    });
}

#[test]
fn rotation_allows_no_shutdown() {
    simulate(async {
        let mut site = site(PLAIN);
        let fleet = site.serve(1).await;
        site.set_helper_line(SHUTDOWN);

        // This is the request of `rotate`.
        site.ask(
            0,
            "reprovision",
            json!({"names": [WEB1], "keep_running": true, "who": "ann", "why": "test"}),
        )
        .await;
        sleep(LATER).await;
        assert_eq!((resets(&fleet), fleet.count(ServerPhase::Provisioning)), (1, 1));
    });
}

#[test]
fn forced_server_that_does_not_answer_has_failed() {
    simulate(async {
        let mut site = site(DRY_RUNS);
        let fleet = site.serve(1).await;
        site.set_helper_line(TYPO);
        site.order(&format!("reprovision {WEB1} --force")).await;

        fleet.reaches(LATER, ServerPhase::Vanished, 1).await;
        site.shows(LATER, 0, "/outlook/failed", 1).await;
    });
}

#[test]
fn force_keeps_the_failure_limit_for_an_unusable_configuration() {
    simulate(async {
        let mut site = site(DRY_RUNS);
        let fleet = site.serve(12).await;
        site.set_helper_line("broker=nats://typo.invalid");
        site.order("reprovision --all --force").await;

        sleep(Duration::from_hours(1)).await;
        assert_eq!((resets(&fleet), fleet.serving()), (5, 7));
        site.shows(SOON, 0, "/outlook/failed", 5).await;
    });
}

#[test]
fn present_brokers_are_known_even_if_they_are_not_shown() {
    let many: Vec<_> = (1..=20).map(|number| format!("nats://broker{number}.example.net:4222")).collect();
    let undeclared = format!("broker={}", many.join(","));
    let declared = format!("{undeclared},nats://broker.example.net:4000");

    for (layout, line) in [(DRY_RUNS, undeclared), (DRY_RUNS, declared.clone()), (PLAIN, declared)] {
        simulate(async move {
            let mut site = site(layout);
            site.set_helper_line(&line);
            let fleet = site.serve(1).await;
            site.order("reprovision --all").await;
            fleet.serves_after(LATER, 2).await;
            sleep(SOON).await;

            site.set_helper_line(TYPO);
            site.command("reprovision --all --reason test").await;
            sleep(LATER).await;
            // Without dry runs, only the real response shows the mistake.
            assert_eq!(
                (fleet.configures(), fleet.serving()),
                (2, usize::from(layout.has_dry_runs)),
                "{line}"
            );
        });
    }
}

#[test]
fn confirmed_server_vouches_for_its_broker() {
    simulate(async {
        let mut site = site(DRY_RUNS);
        let fleet = site.serve(3).await;
        site.set_helper_line("broker=nats://alias.example.net:4222");
        site.command("reprovision --all --reason test").await;
        sleep(LATER).await;
        assert_eq!(resets(&fleet), 0);

        site.order(&format!("reprovision {WEB1} --force")).await;
        fleet.serves_after(LATER, 6).await;
    });
}

#[test]
fn emergency_renewal_keeps_the_server_in_provisioning_mode() {
    for mistake in [TYPO, UNMONITORED] {
        simulate(async move {
            let mut site = site(DRY_RUNS);
            site.files.settings["server_jwt_validity"] = json!("1h");
            let fleet = site.serve(1).await;
            site.set_helper_line(mistake);

            until(Duration::from_hours(1), "the emergency", async || resets(&fleet) == 1).await;
            sleep(LATER).await;
            assert_eq!((fleet.configures(), fleet.count(ServerPhase::Provisioning)), (1, 1), "{mistake}");
        });
    }
}

#[test]
fn move_to_an_unreachable_network_delays_only_its_server() {
    simulate(async {
        let mut site = site(Layout { rolls_back: true, has_second_network: true, ..PLAIN });
        site.set_helper_line("broker=nats://broker.example.net:4000");
        let others = site.serve(3).await;
        let moving = site.servers("tokyo", 6).await;
        site.shows(LATER, 0, "/fleet/serving", 9).await;
        sleep(SOON).await;

        site.stage.set(Fault::NetworkDown(East), true);
        sleep(SOON).await;
        site.set_helper_line(&format!(
            "case $identity in tokyo*) broker={} ;; *) broker=nats://broker.example.net:4000 ;; esac",
            East.url()
        ));
        site.order("reprovision 'tokyo*'").await;
        // A backoff after any rollback would last longer than this.
        let are_back = async || moving.records().all(|record| record.configures > 1) && moving.serving() == 6;
        until(4 * SOON, "all are rolled back", are_back).await;

        site.order("reprovision 'web*'").await;
        others.serves_after(4 * SOON, 6).await;
        let status = site.status(0).await;
        assert!(status["rollout"]["renewal_held"].is_null(), "{status}");
        assert_eq!(status["outlook"]["failed"], 0, "{status}");

        sleep(Duration::from_mins(20)).await;
        assert_eq!((resets(&moving), moving.serving()), (6, 6));

        site.stage.set(Fault::NetworkDown(East), false);
        moving.serves_after(LATER, 18).await;
    });
}
