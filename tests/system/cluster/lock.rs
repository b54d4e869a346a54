//! Tests that the servers' own lock keeps two independent instances apart.

use std::fs;
use std::time::Duration;

use super::shared::{repeated, shares};
use super::site::{Member, members};
use crate::support::site::{PATIENCE, Site};
use crate::support::{BrokerOptions, eventually, sized};

#[tokio::test]
async fn a_server_that_somebody_else_has_is_busy_and_no_error_and_both_make_progress() {
    let servers = sized(100, 200);
    let site = Site::with(BrokerOptions::new().extra("max_pending: 256MB"));
    let dir = tempfile::tempdir().unwrap();
    let runs = site.path("runs");
    site.helper_also(&format!("echo \"$identity\" >> {}", runs.display()));
    let mut members = members(&site, &dir, 2, "in_flight: 16");
    for member in &mut members {
        member.start();
        member.process().ready().await;
    }
    let fleet =
        site.servers("web", servers, |settings| settings.reply_delay = Duration::from_millis(10)).await;
    fleet.wait_until_all_provisioned(PATIENCE).await.unwrap();
    assert_eq!(repeated(&fleet, &[]), Vec::<String>::new());
    assert_eq!(fs::read_to_string(&runs).unwrap().lines().count(), servers, "no helper run was wasted");
    let shares = shares(&fleet);
    assert!(shares.len() == 2 && shares.values().all(|share| *share >= servers / 20), "{shares:?}");
    let refused = fleet.stats().lock_refusals;
    assert!(refused > 0, "they never met");
    // The rejected instance counts it at the end of its cycle.
    eventually("each refusal is counted", || {
        let busy = |member: &mut Member| {
            member.process().metric_with("quartermaster_cycle_ends_total", "cause=\"busy\"")
        };
        members.iter_mut().map(busy).sum::<u64>() == refused
    })
    .await;
    for member in &mut members {
        let process = member.process();
        assert_eq!(process.metric("choria_provisioner_provision_errors"), 0, "{}", process.log());
        assert_eq!(process.fleet("failed_total"), 0);
    }
}
