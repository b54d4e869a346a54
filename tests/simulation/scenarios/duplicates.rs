//! Two machines with one name.

use std::time::Duration;

use quartermaster_emulator::emulate::ServerPhase;
use serde_json::{Value, json};

use super::fleet::{Fleet, WEB1};
use super::site::Site;
use super::wait::{LATER, SOON, until};
use crate::model::launch::simulate;

/// Returns the site, the original and the clone.
async fn with_clone(settings: Value) -> (Site, Fleet, Fleet) {
    let (mut site, original) = Site::running(settings, 1, |_| ()).await;
    let clone = site.servers_with("web", 1, |settings| settings.seed = 2).await;

    // A server that has just restarted may still answer in provisioning mode, so it takes a discovery.
    site.order("discover").await;
    (site, original, clone)
}

async fn clone_waits(site: &Site) {
    until(SOON, "the clone waits", async || {
        site.host(0, WEB1).await["now"]["failure"]["cause"] == "duplicate"
    })
    .await;
}

#[test]
fn duplicate_waits_and_is_pending_when_the_original_is_gone() {
    simulate(async {
        let (site, original, clone) = with_clone(json!({})).await;

        clone_waits(&site).await;
        until(SOON, "it is counted", async || site.metric(0, "quartermaster_duplicates_total", "").await > 0)
            .await;
        assert_eq!(site.metric(0, "choria_provisioner_helper_time_count", "").await, 1);
        assert_eq!(clone.configures(), 0);

        original.power_off(WEB1);
        site.shows(LATER, 0, "/fleet/pending", 1).await;
        assert_eq!(clone.configures(), 0);
    });
}

async fn shuts_the_duplicate_down(command: &str, configures: u32) {
    let (site, original, clone) = with_clone(json!({"duplicates": "wait"})).await;
    clone_waits(&site).await;

    site.order(&format!("{command} {WEB1}")).await;
    clone.reaches(SOON, ServerPhase::Stopped, 1).await;
    original.serves_after(SOON, configures).await;
    site.counts(0, "serving", 1).await;
    assert_eq!(clone.configures(), 0);
}

#[test]
fn reject_shuts_the_duplicate_down() {
    simulate(shuts_the_duplicate_down("reject", 1));
}

#[test]
fn renewal_shuts_the_duplicate_down() {
    simulate(shuts_the_duplicate_down("reprovision", 2));
}

#[test]
fn shutdown_needs_no_command() {
    simulate(async {
        let (_site, original, clone) = with_clone(json!({"duplicates": "shutdown"})).await;

        clone.reaches(SOON, ServerPhase::Stopped, 1).await;
        assert_eq!((clone.configures(), original.serving()), (0, 1));
    });
}

#[test]
fn allowed_duplicate_is_reported() {
    simulate(async {
        let (mut site, _, clone) = with_clone(json!({"duplicates": "allow"})).await;
        clone.serves(SOON).await;

        site.restart(0).await;
        site.warns(SOON, 0, "several running machines answer to the same name, such as web1.example.net")
            .await;
    });
}

#[test]
fn reject_ends_the_failure_before_the_next_retry() {
    simulate(async {
        let settings = json!({"duplicates": "wait", "retry": {"first": "1h", "cap": "1h"}});
        let (site, original, clone) = with_clone(settings).await;
        clone_waits(&site).await;
        site.counts(0, "serving", 0).await;

        site.order(&format!("reject {WEB1}")).await;
        site.counts(0, "serving", 1).await;
        assert_eq!((clone.configures(), original.configures()), (0, 1));
    });
}

#[test]
fn clone_waits_after_lost_state() {
    simulate(async {
        // The clone gets through its first steps before the original has answered a ping or the census.
        let delay = Duration::from_secs(1);
        let (mut site, _) =
            Site::running(json!({"duplicates": "wait"}), 1, |settings| settings.reply_delay = delay).await;
        site.lose_disk(0);
        let clone = site.servers_with("web", 1, |settings| settings.seed = 2).await;

        site.start(0).await;
        site.shows(SOON, 0, "/overview/problems/0/reason", "duplicate").await;
        assert_eq!(clone.configures(), 0);
    });
}
