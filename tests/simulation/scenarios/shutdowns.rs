//! Only a few new machines are shut down in a day, and they stay visible for that time.

use std::time::Duration;

use quartermaster_emulator::emulate::ServerPhase;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::fleet::{Fleet, WEB1};
use super::site::Site;
use super::wait::{LATER, SOON, until, until_equal};
use crate::model::launch::simulate;

const REFUSES_DB: &str =
    r#"case $identity in db*) echo '{"shutdown": true, "msg": "not on the list"}'; exit;; esac"#;

/// Starts servers that the helper shuts down, and waits until the roster has dropped them.
async fn shut_down(site: &mut Site, count: usize) -> Fleet {
    site.set_helper_line(REFUSES_DB);
    let fleet = site.servers("db", count).await;
    fleet.reaches(SOON, ServerPhase::Stopped, count).await;

    site.shows(LATER, 0, "/fleet/deferred", 0).await;
    fleet
}

async fn counts_shutdowns(site: &Site, instance: usize, count: usize) {
    site.shows(SOON, instance, "/overview/shutdowns/hosts", count).await;
}

async fn headline(site: &Site) -> String {
    site.status(0).await["verdict"]["headline"].as_str().unwrap().to_owned()
}

async fn listed(site: &Site, instance: usize) -> Value {
    site.ask(instance, "hosts", json!({"cause": "shut_down"})).await
}

#[test]
fn shutdowns_are_named_and_listed_across_a_restart() {
    simulate(async {
        let (mut site, _) = Site::running(json!({}), 1, |_| ()).await;
        shut_down(&mut site, 3).await;

        site.stop(0).await;
        site.start(0).await;
        site.shows(LATER, 0, "/verdict/is_good", true).await;
        let headline = headline(&site).await;
        assert!(headline.contains("3 shut down in the last day"), "{headline}");

        let status = site.command("status --fail-on any").await;
        assert_eq!(status.code, 0, "{status:?}");
        assert!(status.out.contains("not on the list → "), "{status:?}");

        let (_, command) = status.out.split_once("quartermaster hosts --cause").unwrap();
        let list = site.command(&format!("hosts --cause{}", command.lines().next().unwrap())).await;
        let with_message = list.out.lines().filter(|line| line.contains("shut down: not on the list"));
        let names: Vec<_> = with_message.filter_map(|line| line.split('\t').next()).collect();
        assert_eq!(names, ["db1.example.net", "db2.example.net", "db3.example.net"], "{list:?}");

        let query = json!({"cause": "shut_down", "after": "db1.example.net", "most": 1});
        let page = site.ask(0, "hosts", query).await;
        assert_eq!((&page["hosts"][0]["identity"], &page["total"]), (&json!("db2.example.net"), &json!(3)));
        assert_eq!(site.ask(0, "hosts", json!({})).await["total"], 1);
    });
}

#[test]
fn further_shutdowns_wait_for_resume() {
    simulate(async {
        let (mut site, _) = Site::running(json!({}), 1, |_| ()).await;
        site.set_helper_line(REFUSES_DB);
        let fleet = site.servers("db", 12).await;
        site.shows(LATER, 0, "/overview/shutdowns/withheld", 7).await;

        // Neither a restart nor the end of an operator's pause allows more.
        site.stop(0).await;
        site.start(0).await;
        site.shows(LATER, 0, "/overview/shutdowns/withheld", 7).await;
        site.order("pause").await;
        site.order("resume").await;
        sleep(Duration::from_mins(5)).await;
        assert_eq!((fleet.count(ServerPhase::Stopped), fleet.configures()), (5, 0));

        let status = site.command("status --fail-on bad").await;
        assert!(
            status.code == 1 && status.out.contains("the shutdown of 7 servers is withheld"),
            "{status:?}"
        );

        site.order("resume").await;
        fleet.reaches(LATER, ServerPhase::Stopped, 12).await;
        site.shows(LATER, 0, "/verdict/is_good", true).await;
    });
}

#[test]
fn limit_survives_forget_and_a_restart() {
    simulate(async {
        let (mut site, _) = Site::running(json!({}), 1, |_| ()).await;
        site.set_helper_line(REFUSES_DB);
        let fleet = site.servers("db", 12).await;
        site.shows(LATER, 0, "/overview/shutdowns/withheld", 7).await;

        site.shows(LATER, 0, "/fleet/deferred", 7).await;
        site.order("forget 'db*' --cause shut_down").await;
        site.stop(0).await;
        site.start(0).await;
        sleep(Duration::from_mins(5)).await;
        assert_eq!(fleet.count(ServerPhase::Stopped), 5);
    });
}

#[test]
fn cluster_has_one_limit() {
    simulate(async {
        let mut site = Site::shared(json!({"cluster": {"connection": "fleet"}}));
        site.share(3).await;
        site.set_helper_line(REFUSES_DB);
        let fleet = site.servers("db", 30).await;
        sleep(Duration::from_mins(5)).await;
        assert_eq!((fleet.count(ServerPhase::Stopped), fleet.configures()), (5, 0));

        let status = site.command("status --fail-on bad").await;
        assert!(status.out.contains("servers is withheld"), "{status:?}");

        site.order("resume").await;
        fleet.reaches(LATER, ServerPhase::Stopped, 30).await;
    });
}

#[test]
fn correction_brings_withheld_machines_into_service() {
    simulate(async {
        let (mut site, _) = Site::running(json!({}), 1, |_| ()).await;
        site.set_helper_line(REFUSES_DB);
        site.servers("db", 8).await;
        site.shows(LATER, 0, "/overview/shutdowns/withheld", 3).await;

        site.set_helper_line("");
        site.shows(LATER, 0, "/fleet/serving", 4).await;
        site.shows(SOON, 0, "/overview/shutdowns/withheld", 0).await;
    });
}

#[test]
#[ignore = "long: simulates a whole day"]
fn shutdown_ends_by_return_by_forget_or_after_a_day_slow() {
    simulate(async {
        let (mut site, _) = Site::running(json!({}), 1, |_| ()).await;
        shut_down(&mut site, 3).await;

        site.set_helper_line("");
        site.servers_with("db", 1, |settings| settings.seed = 2).await;
        site.counts(0, "serving", 2).await;
        counts_shutdowns(&site, 0, 2).await;

        site.order("forget 'db2.*' --cause shut_down").await;
        sleep(Duration::from_hours(23)).await;
        counts_shutdowns(&site, 0, 1).await;
        assert_eq!(listed(&site, 0).await["hosts"][0]["identity"], "db3.example.net");

        sleep(Duration::from_hours(1)).await;
        assert_eq!(listed(&site, 0).await["total"], 0);
        assert!(!headline(&site).await.contains("shut down"));
    });
}

#[test]
fn every_instance_shows_the_shutdowns_of_all() {
    simulate(async {
        let mut site = Site::shared(json!({"cluster": {"connection": "fleet"}, "staging": {"canary": 12}}));
        site.share(2).await;
        shut_down(&mut site, 12).await;

        for instance in 0..2 {
            counts_shutdowns(&site, instance, 12).await;
            assert_eq!(listed(&site, instance).await["total"], 12);
        }
        let status = site.command("status").await;
        assert!(status.out.ends_with("12 shut down in the last day\n"), "{status:?}");

        // The other instance brings the servers of the first into service.
        site.order("pause --instance p1.example.net").await;
        site.set_helper_line("");
        let fleet = site.servers_with("db", 12, |settings| settings.seed = 2).await;
        fleet.serves(LATER).await;
        assert_eq!(fleet.shares().into_keys().collect::<Vec<_>>(), ["p2.example.net"]);
        counts_shutdowns(&site, 0, 0).await;
    });
}

#[test]
fn retired_server_is_listed_with_its_message() {
    simulate(async {
        let (site, fleet) = Site::running(json!({}), 1, |_| ()).await;
        site.set_helper_line(r#"echo '{"shutdown": true, "msg": "its lease has ended"}'; exit"#);
        site.order(&format!("reprovision {WEB1}")).await;
        fleet.reaches(LATER, ServerPhase::Stopped, 1).await;
        site.counts(0, "absent", 1).await;

        let list = site.command("hosts --cause shut_down --state absent").await;
        assert!(list.out.contains("shut down: its lease has ended"), "{list:?}");

        site.order("forget --cause shut_down").await;
        site.counts(0, "absent", 0).await;
    });
}

#[test]
fn forgetting_a_duplicate_keeps_the_original() {
    simulate(async {
        let (mut site, _) = Site::running(json!({"duplicates": "shutdown"}), 1, |_| ()).await;
        let credential = site.host(0, WEB1).await["now"]["credential"].take();
        assert!(credential["expires"].is_number());

        let clone = site.servers_with("web", 1, |settings| settings.seed = 2).await;
        site.order("discover").await;
        until(SOON, "the clone stops", async || clone.count(ServerPhase::Stopped) == 1).await;
        let note = async || listed(&site, 0).await["hosts"][0]["note"].take();
        until_equal(SOON, "its note", json!("shut down: a running server has the same name"), note).await;

        site.order("forget --cause shut_down").await;
        assert_eq!(listed(&site, 0).await["total"], 0);
        assert_eq!(site.host(0, WEB1).await["now"]["credential"]["expires"], credential["expires"]);
    });
}
