//! Commands and the API of every instance show the whole fleet of a cluster, and each server once.

use std::time::Duration;

use serde_json::json;

use super::site::Site;
use super::wait::{LATER, SOON, until, until_equal};
use crate::model::launch::simulate;
use crate::stage::{Fault, Stage as _};

#[test]
fn commands_show_each_server_once() {
    simulate(async {
        let mut site = Site::shared(json!({"cluster": {"connection": "fleet"}}));
        site.share(2).await;
        site.servers("web", 12).await;
        site.counts(0, "serving", 12).await;
        site.counts(1, "serving", 12).await;

        let status = site.command("status").await;
        assert!(status.out.starts_with("all 2 instances: servers: 12 serving\n"), "{status:?}");
        for command in ["hosts", "hosts --expires-within 2y"] {
            let hosts = site.command(command).await;
            assert_eq!(hosts.out.lines().filter(|line| line.contains("web")).count(), 12, "{hosts:?}");
        }
    });
}

async fn shows_six_failures(site: &Site, instance: usize) {
    // The servers that a dead instance tried last are missing until its claims have expired.
    until_equal(
        Duration::from_secs(90),
        "servers in status, overview and list",
        json!([6, 6, 6]),
        async || {
            let status = site.status(instance).await;
            let overview = site.ask(instance, "overview", json!({})).await;
            let list = site.ask(instance, "hosts", json!({"most": 2})).await;
            json!([status["fleet"]["retrying"], overview["failures"][0]["hosts"], list["total"]])
        },
    )
    .await;
}

#[test]
fn server_that_both_retry_counts_once() {
    simulate(async {
        let mut site = Site::shared(json!({"retry": {"first": "1h", "cap": "1h"}}));
        site.set_helper_line("exit 3");
        site.share(2).await;
        site.servers("db", 6).await;

        // The other instance takes its turn when the claim and the server's lock have expired.
        site.shows(LATER, 0, "/fleet/failed_total", 6).await;
        site.shows(LATER, 1, "/fleet/failed_total", 6).await;
        shows_six_failures(&site, 0).await;
        shows_six_failures(&site, 1).await;

        site.kill(1);
        shows_six_failures(&site, 0).await;
    });
}

#[test]
fn silent_instance_is_named() {
    simulate(async {
        let mut site = Site::shared(json!({"cluster": {"ttl": "10m"}, "retry": {"first": "10m"}}));
        site.set_helper_line("case $identity in db*) exit 3;; esac");
        site.share(2).await;
        site.servers("web", 4).await;
        site.servers("db", 12).await;
        for instance in 0..2 {
            until(SOON, "each instance counts all servers", async || {
                let counts = &site.status(instance).await["fleet"];
                counts["serving"] == 4 && counts["retrying"] == 12 && counts["own"]["retrying"] != 12
            })
            .await;
        }

        site.stage.set(Fault::Frozen(1), true);
        until(SOON, "the other says that it shows a part", async || {
            let status = site.status(0).await;
            let warnings = status["warnings"].to_string();
            warnings.contains("may be missing from this view, because p2.example.net did not respond")
                && status["fleet"]["retrying"] == status["fleet"]["own"]["retrying"]
        })
        .await;

        site.stage.set(Fault::Frozen(1), false);
        until(SOON, "it shows all again", async || {
            let status = site.status(0).await;
            !status["warnings"].to_string().contains("may be missing") && status["fleet"]["retrying"] == 12
        })
        .await;
    });
}
