//! Nothing is called good or up to date that was not compared.

use std::time::Duration;

use quartermaster_runtime::clock::rfc3339;
use tokio::time::sleep;

use super::fleet::WEB1;
use super::site::{PLAIN, Site};
use super::wait::SOON;
use crate::model::launch::simulate;
use crate::month::deck::Layout;

const RULES: Layout = Layout { has_rules: true, ..PLAIN };

async fn claims_nothing(site: &Site) {
    for command in ["diff --exit-code", "reprovision --outdated --why test", "hosts --outdated"] {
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

        site.files.change_rules(|rules| rules.broker_in_table = Some("nats://other.example.net:4222"));
        site.order("reprovision --outdated").await;
        fleet.serves_after(2 * SOON, 6).await;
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
        assert!(status.contains(&format!("the first server expires at {expires}")), "{status}");
    });
}
