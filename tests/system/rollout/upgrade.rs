//! Tests a cluster during its upgrade, with the real program of an earlier release beside today's.

use std::process::Command;
use std::time::Duration;

use quartermaster_lab::emulate::Fleet;
use quartermaster_testkit::{repository, require};
use tempfile::TempDir;
use tokio::time::sleep;

use super::staging::{DEAD_BROKER, FLEET_LOGIN, FLEET_PATIENCE, set_broker};
use crate::cluster::shared::{site, wait_until_sharing};
use crate::cluster::site::{Member, members};
use crate::support::site::Site;
use crate::support::{eventually, eventually_within};

/// The releases that can share a cluster with this version.
const RELEASES: [&str; 5] = ["313d80b9", "0152f7e9", "4bc09311", "626db1af", "83087a68"];

/// Two instances that share the work. The one at position `old` runs the release. The first one renews.
async fn mixed(release: &str, old: usize, yaml: &str) -> (Vec<Member>, Site, TempDir) {
    let program =
        require::success(release, Command::new(repository().join("tools/get-release")).arg(release));
    let (site, dir) = site();
    set_broker(&site, &format!("[ -e {} ] && {DEAD_BROKER}", site.path("bad").display()));
    let shared = "cluster: {mode: shared, ttl: 6s}\nstate_dir: OWN.state\nretry: {first: 1s, cap: 2s}";
    let mut members = members(&site, &dir, 2, &format!("{shared}\n{FLEET_LOGIN}\n{yaml}"));
    members[old].start_program(&program);
    members[1 - old].start();
    wait_until_sharing(&mut members).await;
    (members, site, dir)
}

fn logs(members: &[Member]) -> String {
    members.iter().map(Member::log).collect()
}

/// Whether the instance has the expiry date of each server that the server has itself.
fn knows_dates(member: &mut Member, fleet: &Fleet) -> bool {
    fleet.report().servers.iter().all(|(name, server)| {
        let host = member.process().get(&format!("/api/v1/hosts/{name}")).unwrap_or_default().1;
        host.contains(&format!("\"expires\":{}", server.record.expires.unwrap()))
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "long"]
async fn old_and_new_instance_provision_and_renew() {
    for (release, old) in RELEASES.into_iter().flat_map(|release| [(release, 0), (release, 1)]) {
        let renewal = "server_jwt_validity: 20m\nrenewal: {enabled: true, between: [2%, 3%], rate: 600}";
        let (mut members, site, _dir) = mixed(release, old, renewal).await;
        let fleet =
            site.servers("web", 40, |settings| settings.restart_delay = Some(Duration::from_secs(1))).await;
        let stats = fleet.wait_until_all_provisioned(FLEET_PATIENCE).await;
        assert!(stats.as_ref().is_ok_and(|stats| stats.configures == 40), "{stats:?}\n{}", logs(&members));
        for member in &mut members {
            assert_ne!(member.process().status()["fleet"]["provisioned_total"], 0, "{}", member.log());
            eventually("each knows all dates", || knows_dates(member, &fleet)).await;
        }
        eventually_within(FLEET_PATIENCE, "every server was renewed", || {
            fleet.report().servers.values().all(|server| server.record.configures >= 2)
        })
        .await;
        members[old].kill();
        members[old].start();
        members[old].process().ready().await;
        for member in &mut members {
            eventually_within(FLEET_PATIENCE, "after the upgrade, all serve and none is stranded", || {
                let said = member.process().status();
                said["fleet"]["serving"] == 40
                    && said["rollout"]["credentials"]["stranded"] == 0
                    && knows_dates(member, &fleet)
            })
            .await;
        }
        assert!(!logs(&members).contains("Pausing"), "{}", logs(&members));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "long"]
async fn old_and_new_instance_share_limit_and_pause() {
    for release in RELEASES {
        share_limit_and_pause(release).await;
    }
}

async fn share_limit_and_pause(release: &str) {
    let (mut members, site, _dir) = mixed(release, 0, "staging: {confirm_within: 4s}").await;
    std::fs::write(site.path("bad"), "").unwrap();
    let fleet = site.servers("web", 40, |_| ()).await;
    for member in &members {
        member.becomes("paused").await;
    }
    // Longer than a slot of the governor lasts.
    sleep(Duration::from_secs(15)).await;
    // Each version judges the servers that it has configured, so each may have tried its canaries.
    let harmed = fleet.stats().configures;
    assert!((5..=10).contains(&harmed), "{harmed}\n{}", logs(&members));
    eprintln!("{harmed} servers got the bad configuration");
    std::fs::remove_file(site.path("bad")).unwrap();
    let resume = members[1].command(&["resume", "--why", "repaired"]).await;
    assert_eq!(resume.code, Some(0), "{resume:?}");
    let stats = fleet.wait_until(FLEET_PATIENCE, |stats| stats.provisioned == 40 - harmed).await;
    assert!(stats.is_ok(), "{stats:?}\n{}", logs(&members));
    wait_until_sharing(&mut members).await;

    // The old instance refuses the time of sending, and must be paused all the same.
    let pause = members[1].command(&["pause", "--why", "a move", "--json"]).await;
    assert_eq!(pause.code, Some(0), "{pause:?}");
    for member in &mut members {
        member.becomes("paused").await;
    }
}
