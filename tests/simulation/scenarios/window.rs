//! `renewal.window`. Servers are due after 12 to 18 minutes, and expire after an hour.

use std::time::Duration;

use quartermaster_common::clock;
use serde_json::json;
use tokio::time::sleep;

use super::fleet::{Fleet, WEB1};
use super::site::{PLAIN, Site};
use super::wait::{LATER, SOON};
use crate::model::launch::simulate;

/// Three servers, and a window that opens in so many minutes, for ten. Returns when it does.
async fn with_window(minutes: i64) -> (Site, Fleet, i64) {
    let opens = clock::now().seconds() / 60 + minutes;
    // Tokyo is nine hours ahead of UTC all year.
    let [from, to] = [opens, opens + 10].map(|at| format!("{:02}:{:02}", (at / 60 + 9) % 24, at % 60));

    let mut site = Site::of(PLAIN);
    site.files.settings["renewal"]["window"] =
        json!({"hours": format!("{from}-{to}"), "time_zone": "Asia/Tokyo"});
    let fleet = site.serve(3).await;
    (site, fleet, opens * 60)
}

#[test]
fn due_servers_wait_and_requests_do_not() {
    simulate(async {
        let (site, fleet, opens) = with_window(30).await;
        assert_eq!(site.host(0, WEB1).await["now"]["credential"]["renews"], opens);

        sleep(Duration::from_mins(25)).await;
        assert_eq!(fleet.configures(), 3);
        assert_eq!(site.status(0).await["verdict"]["is_good"], true);

        site.order(&format!("reprovision {WEB1}")).await;
        fleet.serves_after(SOON, 4).await;

        fleet.serves_after(LATER, 6).await;
        assert!(fleet.servers.reprovisions("web2.example.net")[0].at_ms >= opens * 1000);
    });
}

#[test]
fn servers_that_would_expire_first_do_not_wait() {
    simulate(async {
        let (_site, fleet, _) = with_window(120).await;

        fleet.serves_after(Duration::from_mins(20), 6).await;
    });
}
