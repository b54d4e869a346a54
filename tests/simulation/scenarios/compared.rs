//! Nothing is called good or up to date that was not compared.

use std::time::Duration;

use quartermaster_actors::model::{FailureReason, PreflightReason};
use quartermaster_common::clock::rfc3339;
use serde_json::json;
use tokio::time::sleep;

use super::fleet::WEB1;
use super::site::{PLAIN, Site};
use super::wait::SOON;
use crate::model::launch::simulate;
use crate::month::deck::Layout;
use crate::month::rules::MissingRows;

const RULES: Layout = Layout { has_rules: true, ..PLAIN };

async fn claims_nothing(site: &Site) {
    for command in ["diff --exit-code", "reprovision --outdated --reason test", "hosts --outdated"] {
        let output = site.command(command).await;
        assert_eq!(output.code, 1, "{command}: {output:?}");
    }
    site.shows(SOON, 0, "/verdict/is_good", false).await;
}

#[test]
fn refused_rules_are_not_up_to_date() {
    simulate(async {
        let mut site = Site::of(RULES);
        let _fleet = site.serve(1).await;
        assert_eq!(site.command("diff --exit-code").await.code, 0);

        site.files.write("rules.yaml", "rules: [{nmaes: ['*']}]");
        claims_nothing(&site).await;
    });
}

#[test]
fn settings_that_are_not_loaded_are_not_up_to_date() {
    simulate(async {
        let mut site = Site::of(RULES);
        let _fleet = site.serve(1).await;
        site.shows(SOON, 0, "/verdict/is_good", true).await;

        site.files.settings["server_jwt_validity"] = "2h".into();
        claims_nothing(&site).await;

        site.restart(0).await;
        site.shows(SOON, 0, "/verdict/is_good", true).await;
    });
}

#[test]
fn outdated_servers_are_found_right_after_a_change() {
    simulate(async {
        let mut site = Site::of(RULES);
        let fleet = site.serve(3).await;
        assert_eq!(site.command("diff --exit-code").await.code, 0);

        site.files.change_rules(|rules| {
            rules.broker_in_table = Some("nats://broker.example.net:4222,nats://other.example.net:4222");
        });
        site.order("reprovision --outdated").await;
        fleet.serves_after(2 * SOON, 6).await;
    });
}

/// These columns of `hosts`, counted from 0, with a line for each server.
async fn listed(site: &Site, arguments: &str, columns: &[usize]) -> Vec<String> {
    let output = site.command(&format!("hosts {arguments}")).await;
    assert_eq!(output.code, 0, "{output:?}");

    let chosen = |line: &str| {
        let cells: Vec<_> = line.split('\t').collect();
        columns.iter().map(|column| cells[*column]).collect::<Vec<_>>().join(" ")
    };
    output.out.lines().map(chosen).collect()
}

#[test]
fn every_reason_selects_its_servers() {
    simulate(async {
        let mut site = Site::of(RULES);
        let _fleet = site.serve(3).await;
        site.files.change_rules(|rules| rules.missing = MissingRows::Odd);
        assert_eq!(site.command("diff --exit-code").await.code, 1);
        site.shows(SOON, 0, "/verdict/findings/0/reason", "would_defer").await;

        let of_preflight_results = PreflightReason::ALL.iter().map(|reason| reason.name());
        for reason in FailureReason::ALL.into_iter().map(FailureReason::name).chain(of_preflight_results) {
            let page = site.ask(0, "hosts", json!({"cause": reason})).await;
            assert_eq!(page["total"], if reason == "would_defer" { 2 } else { 0 }, "{reason}");
        }

        let blocked = listed(&site, "--cause would_defer", &[0, 8]).await;
        assert_eq!(blocked, ["web1.example.net blocked", "web3.example.net blocked"]);
        let retried = site.command("retry --cause would_defer --reason test").await;
        assert!(format!("{retried:?}").contains("`retry` only applies to"), "{retried:?}");

        site.order("forget 'web1*' --cause would_defer").await;
        site.order("forget 'web2*' --cause would_defer").await;
        assert_eq!(listed(&site, "", &[0]).await, ["web2.example.net", "web3.example.net"]);
    });
}

#[test]
fn list_takes_patterns_and_shows_the_renewal() {
    simulate(async {
        let mut site = Site::of(RULES);
        site.files.settings["server_jwt_validity"] = json!("100h");
        site.files.settings["renewal"]["between"] = json!(["30%", "31%"]);
        let _fleet = site.serve(3).await;

        let names = listed(&site, "'*3.example.net' web1.example.net db1.example.net", &[0]).await;
        assert_eq!(names, ["web1.example.net", "web3.example.net"]);
        assert_eq!(site.ask(0, "hosts", json!({"names": ["web2*"]})).await["total"], 1);
        for wrong in ["'web/*'".to_owned(), "web ".repeat(101)] {
            let output = site.command(&format!("hosts {wrong}")).await;
            assert!(output.code == 1 && output.err.contains("NAMES"), "{output:?}");
        }

        let renewal = listed(&site, "'web1*'", &[8]).await.concat();
        assert!(renewal.starts_with("in 30 h "), "{renewal}");
    });
}

#[test]
fn time_of_silence_survives_restarts() {
    simulate(async {
        let mut site = Site::of(PLAIN);
        // So a server is absent after ten minutes of silence.
        site.files.settings["staging"]["confirm_within"] = json!("2m");
        let fleet = site.serve(2).await;
        fleet.power_off(WEB1);

        site.restart(0).await;
        for _ in 0..3 {
            sleep(Duration::from_mins(4)).await;
            site.restart(0).await;
        }
        site.shows(SOON, 0, "/fleet/absent", 1).await;
    });
}

#[test]
fn dead_fleet_is_absent() {
    simulate(async {
        let mut site = Site::of(PLAIN);
        let fleet = site.serve(3).await;
        assert_eq!(site.command("status --fail-on absent").await.code, 0);

        for name in &fleet.names {
            fleet.power_off(name);
        }
        sleep(Duration::from_mins(25)).await;

        assert_ne!(site.command("status --fail-on absent").await.code, 0);
        site.counts(0, "absent", 3).await;
    });
}

#[test]
fn pause_names_the_first_expiry() {
    simulate(async {
        let mut site = Site::of(PLAIN);
        let fleet = site.serve(1).await;
        site.order("pause").await;

        let expires = rfc3339(fleet.servers.record(WEB1).expires.unwrap());
        let status = site.command("status").await.out;
        assert!(status.contains(&format!("the first server credentials expire at {expires}")), "{status}");
    });
}
