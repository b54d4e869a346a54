//! Tests a cluster during its upgrade, with the real program of an earlier release beside today's.

use std::process::Command;
use std::time::Duration;

use futures::StreamExt as _;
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

/// Prepares two instances that roll servers back. Each has rules that read these facts.
fn with_rules(facts: [&str; 2]) -> (Vec<Member>, Site, TempDir, String) {
    let program =
        require::success("83087a68", Command::new(repository().join("tools/get-release")).arg("83087a68"));
    let (site, dir) = site();

    let key = site.path("facts.key");
    std::fs::write(&key, "a secret that all instances have").unwrap();
    for (number, fact) in (1..).zip(facts) {
        let rules =
            format!("rules: [{{names: ['web*'], configuration: {{role: '${{server.facts.{fact}}}'}}}}]");
        std::fs::write(dir.path().join(format!("p{number}.own.rules.yaml")), rules).unwrap();
    }

    let yaml = format!(
        "cluster: {{mode: shared, ttl: 6s}}\nstate_dir: OWN.state\nhelper: null\nrules: OWN.rules.yaml\n\
         fleet: {{collectives: [mcollective], callers: [choria=p1.example.net, choria=p2.example.net]}}\n\
         renewal: {{enabled: true, rate: 600, put_back: true}}\nfacts_key_file: {}",
        key.display()
    );
    (members(&site, &dir, 2, &yaml), site, dir, program)
}

/// The servers have no verified host key, so 0.5.0 only rolls them back if it can compare their facts.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "long"]
async fn old_instance_rolls_back_a_server_with_separate_facts() {
    let (mut members, site, _dir, program) = with_rules(["role", "absent"]);
    members[0].start();
    members[0].becomes("sharing").await;
    let fleet = site.servers("web", 12, |_| ()).await;
    eventually_within(FLEET_PATIENCE, "all are checked", || {
        let status = members[0].process().status();
        status["fleet"]["serving"] == 12 && status["outlook"]["same"] == 12
    })
    .await;

    members[1].start_program(&program);
    wait_until_sharing(&mut members).await;
    members[0].command(&["reprovision", "--all", "--why", "test"]).await;

    eventually_within(FLEET_PATIENCE, "0.5.0 rolls a server back", || {
        let log = members[1].log();
        assert!(!log.contains("cannot be put back"), "{log}");
        log.contains("putting it back")
    })
    .await;
    fleet.wait_until_all_provisioned(FLEET_PATIENCE).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "long"]
async fn facts_stay_in_records_until_the_renewing_instance_is_upgraded() {
    let (mut members, site, _dir, program) = with_rules(["role", "role"]);
    members[0].start_program(&program);
    members[1].start();
    wait_until_sharing(&mut members).await;

    let context = async_nats::jetstream::new(async_nats::connect(site.broker.url()).await.unwrap());
    let bucket = context.get_key_value("QUARTERMASTER_FLEET").await.unwrap();
    let has_key = async |key: String| {
        let mut values = bucket.watch_with_history(key).await.unwrap();
        tokio::time::timeout(FLEET_PATIENCE, values.next()).await.unwrap().unwrap().unwrap();
    };
    has_key("census".to_owned()).await;

    let _fleet = site.servers("web", 12, |_| ()).await;
    eventually_within(FLEET_PATIENCE, "0.5.0 checks all", || {
        members[0].process().status()["outlook"]["same"] == 12
    })
    .await;
    assert_ne!(members[1].process().status()["fleet"]["provisioned_total"], 0);

    members[0].kill();
    members[0].start();
    for number in 1..=12 {
        has_key(format!("facts.web{number}.example.net")).await;
    }
    for member in &mut members {
        eventually_within(FLEET_PATIENCE, "all are checked", || {
            member.process().status()["outlook"]["same"] == 12
        })
        .await;
    }
}
