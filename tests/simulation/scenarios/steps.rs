//! Provider steps over a server's life.

use std::fs;
use std::time::Duration;

use quartermaster_emulator::emulate::ServerPhase;
use serde_json::json;
use tokio::time::sleep;

use super::fleet::{Fleet, WEB1};
use super::site::{PLAIN, Site};
use super::wait::{LATER, SOON, until};
use crate::model::launch::simulate;
use crate::month::deck::Layout;
use crate::month::steps::{is_done, set_broken};
use crate::stage::{Power, Stage as _};

pub const STEPS: Layout = Layout { has_steps: true, ..PLAIN };

pub fn done(site: &Site) -> [bool; 2] {
    ["records", "entries"].map(|step| is_done(&site.files, step, WEB1))
}

fn delete_results(site: &Site) {
    for step in ["records", "entries"] {
        fs::remove_file(site.files.path(&format!("steps/{step}/{WEB1}"))).unwrap();
    }
}

pub async fn renew(site: &Site) {
    site.order(&format!("reprovision {WEB1} --wait")).await;
}

/// A new server that is configured, and whose step after that fails.
pub async fn stuck_after_configure(site: &mut Site) -> Fleet {
    set_broken(&site.files, true);
    site.start(0).await;
    let fleet = site.servers("web", 1).await;

    site.counts(0, "retrying", 1).await;
    assert_eq!((fleet.configures(), done(site)), (1, [true, false]));
    fleet
}

#[test]
fn once_is_only_for_a_new_server() {
    simulate(async {
        let mut site = Site::of(STEPS);
        let fleet = site.serve(1).await;
        assert_eq!(done(&site), [true, true]);

        delete_results(&site);
        site.restart(0).await;
        sleep(SOON).await;
        renew(&site).await;
        assert_eq!(done(&site), [true, false]);

        fleet.power_off(WEB1);
        site.order(&format!("forget {WEB1}")).await;
        fleet.servers.switch(WEB1, Power::Restore);
        fleet.servers.switch(WEB1, Power::Reset);
        until(LATER, "it counts as new", async || done(&site) == [true, true]).await;
    });
}

#[test]
fn configured_server_keeps_its_steps() {
    simulate(async {
        let mut site = Site::of(STEPS);
        let fleet = stuck_after_configure(&mut site).await;
        site.restart(0).await;
        sleep(LATER).await;
        assert_eq!((fleet.serving(), done(&site)), (0, [true, false]));

        set_broken(&site.files, false);
        fleet.serves(2 * LATER).await;
        assert_eq!(done(&site), [true, true]);
    });
}

#[test]
fn server_that_starts_by_itself_gets_its_remaining_steps() {
    simulate(async {
        let mut site = Site::of(STEPS);
        let fleet = stuck_after_configure(&mut site).await;
        fleet.servers.switch(WEB1, Power::Cut(Some(LATER)));
        fleet.serves(2 * LATER).await;
        assert_eq!(done(&site), [true, false]);

        set_broken(&site.files, false);
        until(3 * LATER, "its entry", async || done(&site) == [true, true]).await;
        site.counts(0, "serving", 1).await;
        assert_eq!(fleet.configures(), 1);
    });
}

#[test]
fn failed_renewal_undoes_nothing_and_keeps_its_waits() {
    simulate(async {
        let mut site = Site::of(STEPS);
        let mut last = site.files.settings["steps"]["after"].take()[0].take();
        last["once"] = json!(false);
        site.files.settings["steps"] = json!({"before": [site.files.settings["steps"]["before"][0], last]});
        let fleet = site.serve(1).await;

        // The first step now makes something that it could undo.
        delete_results(&site);
        set_broken(&site.files, true);
        site.order(&format!("reprovision {WEB1}")).await;
        fleet.reaches(SOON, ServerPhase::Provisioning, 1).await;
        sleep(LATER).await;
        assert_eq!(done(&site), [true, false]);

        let announced = super::site::log(0);
        let attempts = site.host(0, WEB1).await["now"]["failures"].as_u64().unwrap();
        assert!((15..30).contains(&attempts), "{attempts} in 9 min, at most 30 s apart: {announced}");

        set_broken(&site.files, false);
        fleet.serves_after(Duration::from_mins(1), 2).await;
    });
}

#[test]
fn corrected_step_gets_other_values() {
    simulate(async {
        let mut site = Site::of(STEPS);
        site.files.settings["steps"]["after"][0]["attrs"]["line"] = json!("${helper.configuration.missing}");
        let fleet = stuck_after_configure(&mut site).await;

        set_broken(&site.files, false);
        site.files.settings["steps"]["after"][0]["attrs"]["line"] =
            json!("${server.facts.role == \"web\" ? \"made\" : \"\"}");
        site.restart(0).await;
        fleet.serves_after(LATER, 1).await;
        assert_eq!(done(&site), [true, true]);
    });
}

#[test]
fn reprovisioned_server_does_not_wait_for_an_outstanding_step() {
    simulate(async {
        let mut site = Site::of(STEPS);
        let fleet = stuck_after_configure(&mut site).await;
        fleet.servers.switch(WEB1, Power::Cut(Some(SOON)));
        sleep(LATER).await;

        site.order(&format!("reprovision {WEB1}")).await;
        fleet.serves_after(2 * SOON, 2).await;
        sleep(SOON).await;
        let status = site.status(0).await;
        assert_eq!(status["verdict"]["headline"], "a provider step failed for 1 server");
        assert!(
            status["overview"]["problems"][0]["detail"]
                .to_string()
                .contains("step entries is still outstanding")
        );

        site.restart(0).await;
        set_broken(&site.files, false);
        sleep(SOON).await;
        renew(&site).await;
        assert_eq!(done(&site), [true, true]);
        site.shows(SOON, 0, "/overview/problems", json!([])).await;
    });
}

#[test]
fn renewal_starts_over_after_a_failed_later_step() {
    simulate(async {
        let mut site = Site::of(STEPS);
        site.files.settings["steps"]["after"][0]["once"] = json!(false);
        let fleet = site.serve(1).await;

        set_broken(&site.files, true);
        site.order(&format!("reprovision {WEB1}")).await;
        until(2 * SOON, "a new attempt", async || fleet.configures() > 3).await;

        set_broken(&site.files, false);
        fleet.serves(2 * SOON).await;
        site.counts(0, "serving", 1).await;
    });
}

#[test]
fn lost_leadership_undoes_nothing() {
    simulate(async {
        let mut site = Site::of(Layout { mode: "election", ..STEPS });
        set_broken(&site.files, true);
        site.start(0).await;
        site.becomes(0, "leading").await;
        let fleet = site.servers("web", 1).await;
        site.counts(0, "retrying", 1).await;

        fleet.power_off(WEB1);
        site.stage.lose_buckets();
        sleep(LATER).await;
        fleet.servers.switch(WEB1, Power::Restore);
        set_broken(&site.files, false);
        until(3 * LATER, "its entry", async || done(&site) == [true, true]).await;
        assert_eq!(fleet.configures(), 1);
    });
}

#[test]
fn steps_read_the_row() {
    simulate(async {
        let mut site = Site::of(Layout { has_rules: true, ..STEPS });
        site.files.write("hosts.csv", "name,rack\nweb1.example.net,made\n");
        site.files.write("rules.yaml", "lookup: {file: hosts.csv}\nrules: [{names: ['*.example.net']}]");
        site.files.settings["steps"]["before"][0]["attrs"]["line"] = json!("${row.rack}");

        let _fleet = site.serve(1).await;
        assert_eq!(done(&site), [true, true]);
    });
}

#[test]
fn remove_names_what_stays() {
    simulate(async {
        let mut site = Site::of(Layout { has_admission: true, ..STEPS });
        let _fleet = site.serve(1).await;

        let said = site.command(&format!("remove {WEB1} --reason test")).await;
        let text = said.out + &said.err;
        assert!(text.contains("records (files line_add), entries (files line_add)"), "{text}");
        assert_eq!(done(&site), [true, true]);
    });
}
