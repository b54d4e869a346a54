//! An instance of a cluster returns after the others have gone on without it.

use std::time::Duration;

use quartermaster_emulator::emulate::FaultPlan;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::fleet::WEB1;
use super::site::Site;
use super::wait::{SOON, until};
use crate::model::launch::simulate;
use crate::stage::{Dialler, Fault, Stage as _};

async fn join(site: &mut Site, serving: usize) {
    site.launch(1);
    site.becomes(1, "sharing").await;
    site.counts(1, "serving", serving).await;
}

async fn lists_only_web2(site: &Site, timeout: Duration, instance: usize) {
    site.shows(SOON, instance, "/ready/ready", true).await;
    until(timeout, "only the other server is listed", async || {
        let list = site.ask(instance, "hosts", json!({})).await.to_string();
        list.contains("web2.") && !list.contains(WEB1)
    })
    .await;
}

#[test]
fn forget_reaches_stopped_instance() {
    simulate(async {
        let mut site = Site::shared(json!({})).with_journals();
        site.share(1).await;
        let fleet = site.servers("web", 2).await;
        site.counts(0, "serving", 2).await;
        fleet.power_off(WEB1);
        join(&mut site, 2).await;

        site.kill(0);
        site.counts(1, "serving", 2).await;
        site.order(&format!("forget {WEB1}")).await;

        site.launch(0);
        lists_only_web2(&site, SOON, 0).await;
    });
}

#[test]
fn forget_outlasts_unanswered_restart() {
    forget_during_restart(json!({"retry": {"first": "1s", "cap": "1s"}}));
}

#[test]
fn forget_outlasts_restart_that_is_not_repeated() {
    forget_during_restart(json!({}));
}

fn forget_during_restart(settings: serde_json::Value) {
    simulate(async {
        let mut site = Site::shared(settings).with_journals();
        site.share(1).await;
        let vanishes = FaultPlan::parse(&format!("vanish/restart=@{WEB1}")).unwrap();
        site.servers_with("web", 2, |settings| settings.faults = vanishes).await;
        site.counts(0, "serving", 1).await;
        until(SOON, "it waits for the reply", async || {
            site.host(0, WEB1).await.to_string().contains(r#""step":"restart""#)
        })
        .await;

        join(&mut site, 1).await;
        site.order("forget web1*").await;

        // Two cycles try the restart, each for up to 66 seconds.
        lists_only_web2(&site, Duration::from_secs(200), 0).await;
        lists_only_web2(&site, SOON, 1).await;
    });
}

#[test]
fn missed_forget_ends_a_failing_renewal() {
    simulate(async {
        let settings = json!({"retry": {"first": "10m", "cap": "10m"}, "renewal": {"put_back": false}});
        let mut site = Site::shared(settings).with_journals();
        site.share(1).await;
        let fleet = site.servers("web", 2).await;
        site.counts(0, "serving", 2).await;

        site.set_helper_line("exit 1");
        site.order(&format!("reprovision {WEB1}")).await;
        site.counts(0, "retrying", 1).await;
        fleet.power_off(WEB1);
        join(&mut site, 1).await;

        site.kill(0);
        site.counts(1, "serving", 1).await;
        site.order(&format!("forget {WEB1}")).await;

        site.launch(0);
        lists_only_web2(&site, SOON, 0).await;
    });
}

/// The first instance can read no record and ping no server while the old addresses are closed.
fn launch_with_old_address(site: &mut Site) {
    site.files.settings["fleet"]["server"] = json!(site.stage.urls(Dialler::OldImage)[0]);
    site.launch(0);
    site.files.settings["fleet"]["server"] = Value::Null;
}

#[test]
fn overtaken_attempt_is_dropped() {
    simulate(async {
        // The first instance must retry as soon as it returns.
        let settings = json!({"cluster": {"ttl": "6s"}, "retry": {"first": "1s", "cap": "1s"}});
        let mut site = Site::shared(settings).with_journals();
        site.set_helper_line("exit 1");
        site.stage.set(Fault::OldAddressesClosed, true);

        launch_with_old_address(&mut site);
        site.becomes(0, "sharing").await;
        site.servers_with("web", 1, |settings| settings.lock_time = Duration::from_millis(1)).await;
        until(SOON, "it keeps failing", async || {
            site.status(0).await["fleet"]["failed_total"].as_u64() > Some(1)
        })
        .await;
        site.kill(0);

        site.set_helper_line("");
        join(&mut site, 1).await;
        site.kill(1);
        // Its claim would tell the first instance that the work is done, so let it expire.
        sleep(Duration::from_secs(7)).await;

        launch_with_old_address(&mut site);
        until(SOON, "it calls the server in vain", async || {
            site.ask(0, "hosts", json!({})).await.to_string().contains(r#""step":"jwt""#)
        })
        .await;

        site.stage.set(Fault::OldAddressesClosed, false);
        site.counts(0, "serving", 1).await;
        assert_eq!(site.status(0).await["fleet"]["failed_total"], 0);
    });
}

#[test]
fn first_attempt_waits_for_the_fleet_connection() {
    simulate(async {
        let mut site = Site::new(json!({})).with_journals();
        site.servers("web", 1).await;
        site.stage.set(Fault::OldAddressesClosed, true);

        launch_with_old_address(&mut site);
        until(SOON, "it finds the server", async || {
            site.ask(0, "hosts", json!({})).await.to_string().contains(WEB1)
        })
        .await;
        sleep(Duration::from_secs(4)).await;

        site.stage.set(Fault::OldAddressesClosed, false);
        site.counts(0, "serving", 1).await;
        assert_eq!(site.status(0).await["fleet"]["failed_total"], 0);
    });
}
