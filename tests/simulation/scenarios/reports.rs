//! Commands say what they have done, and `status` and `hosts` what was observed.

use std::time::Duration;

use quartermaster_emulator::emulate::ServerPhase;
use serde_json::json;
use tokio::time::sleep;

use super::fleet::WEB1;
use super::site::{PLAIN, Site};
use super::wait::{LATER, SOON, until, until_equal};
use crate::model::launch::simulate;
use crate::month::deck::Layout;
use crate::month::rules::MissingRows;

const RULES: Layout = Layout { has_rules: true, ..PLAIN };

async fn says(site: &Site, command: &str, expected: &str) {
    let output = site.order(command).await;
    assert!(output.contains(&format!(": {expected}")), "{command}: {output}");
}

async fn headline(site: &Site) -> String {
    site.status(0).await["verdict"]["headline"].as_str().unwrap().to_owned()
}

async fn waiting(site: &Site) -> Vec<String> {
    let output = site.command("hosts --state waiting").await.out;
    output.lines().map(|line| line.split('\t').next().unwrap().to_owned()).collect()
}

async fn lists_servers_during_a_pause(mut site: Site) {
    site.order("pause").await;
    let fleet = site.servers("web", 3).await;

    // Longer than a startup event alone keeps a server listed.
    sleep(LATER).await;
    assert_eq!(waiting(&site).await, fleet.names);
    assert_eq!(
        site.host(0, WEB1).await["now"]["note"],
        "waiting, because provisioning is paused; to end the pause, run: quartermaster resume --reason REASON"
    );
    assert!(site.command("status").await.out.contains("servers: 3 waiting"));
    assert_eq!(site.host(0, WEB1).await["history"], json!([]));
    assert_eq!((fleet.configures(), site.helper_runs().len()), (0, 0));

    fleet.power_off(WEB1);
    until_equal(LATER, "waiting servers", fleet.names[1..].to_vec(), async || waiting(&site).await).await;

    says(&site, "resume", "pause ended; 2 servers were waiting").await;
    fleet.reaches(LATER, ServerPhase::Provisioned, 2).await;
    until(SOON, "no server waits", async || waiting(&site).await.is_empty()).await;
    assert_eq!(fleet.configures(), 2);
}

#[test]
fn pause_lists_new_servers_as_waiting() {
    simulate(async {
        let mut site = Site::new(json!({})).with_journals();
        site.start(0).await;
        lists_servers_during_a_pause(site).await;
    });
}

#[test]
fn paused_cluster_lists_each_new_server_once() {
    simulate(async {
        let mut site = Site::shared(json!({}));
        site.share(2).await;
        lists_servers_during_a_pause(site).await;
    });
}

#[test]
fn acknowledgements_state_the_effect() {
    simulate(async {
        let (site, _fleet) = Site::running(json!({}), 3, |_| ()).await;

        says(&site, "resume", "nothing to resume").await;
        says(
            &site,
            "pause",
            "provisioning and renewal paused, with no attempt in progress\n  servers in service keep",
        )
        .await;
        says(&site, "pause", "already paused for this reason").await;
        says(&site, "reprovision --all", "3 requests queued until the instance is working again").await;
        says(&site, "reprovision --cancel --dry-run", "would cancel 3 requests").await;
        says(&site, "reprovision --cancel", "3 requests canceled").await;
        says(&site, "reprovision --cancel", "0 requests canceled").await;
        site.order(&format!("reprovision {WEB1}")).await;
        says(&site, "reject web2.example.net", "nothing was shut down").await;
        says(&site, "forget web3.example.net", "1 server forgotten: web3.example.net").await;
        says(&site, "resume", "pause ended; 1 reprovision request is queued\n").await;
    });
}

#[test]
fn server_with_two_problems_counts_once() {
    simulate(async {
        let mut site = Site::of(RULES);
        let _fleet = site.serve(5).await;
        site.files.change_rules(|rules| rules.missing = MissingRows::Odd);
        site.command("diff").await;
        let blocked = "3 servers cannot be renewed: provisioning would be deferred";
        until_equal(SOON, "the headline", blocked.to_owned(), async || headline(&site).await).await;

        // Duplicates of web1, which cannot be renewed either, and of web2.
        let _duplicates = site.servers_with("web", 2, |settings| settings.seed = 2).await;
        site.order("discover").await;
        site.counts(0, "retrying", 2).await;
        sleep(Duration::from_secs(2)).await;
        assert_eq!(
            headline(&site).await,
            "4 of 5 servers need attention (cannot be renewed, cannot be provisioned)"
        );
    });
}

#[test]
fn new_server_gets_no_advice() {
    simulate(async {
        let mut site = Site::of(RULES);
        site.start(0).await;
        let delay = Some(Duration::from_secs(20));
        let _fleet = site.servers_with("web", 1, |settings| settings.restart_delay = delay).await;
        site.counts(0, "restarting", 1).await;

        let shown = site.command(&format!("host {WEB1}")).await.out;
        assert!(shown.contains("unknown") && !shown.contains("what to do"), "{shown}");
    });
}
