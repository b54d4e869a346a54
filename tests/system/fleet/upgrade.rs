//! Tests a cluster during its upgrade, with the real program of an earlier release beside today's.

use std::process::Command;
use std::time::Duration;

use futures::StreamExt as _;
use quartermaster_emulator::emulate::Fleet;
use quartermaster_test_support::{repository, require};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::sleep;

use super::canary::{DEAD_BROKER, FLEET_LOGIN, FLEET_PATIENCE, set_broker};
use crate::cluster::election::make_bucket;
use crate::cluster::shared::{site, wait_until_sharing};
use crate::cluster::site::{Member, members};
use crate::support::site::{PATIENCE, Site};
use crate::support::{BrokerOptions, eventually, eventually_within};

/// The releases that can share a cluster with this version.
const RELEASES: [&str; 1] = ["b3269a25"];
/// The subjects under which a Choria broker offers the bucket of the leader election.
const ELECTION_SUBJECTS: &str =
    r#"mappings: {"choria.streams.STREAM.INFO.>": "$JS.API.STREAM.INFO.>", "choria.streams.$KV.>": "$KV.>"}"#;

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

    let pause = members[1].command(&["pause", "--why", "a move", "--json"]).await;
    assert_eq!(pause.code, Some(0), "{pause:?}");
    for member in &mut members {
        member.becomes("paused").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "long"]
async fn shared_cluster_is_upgraded_one_instance_at_a_time() {
    for release in RELEASES {
        upgrade_one_at_a_time(release, "shared").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "long"]
async fn elected_cluster_is_upgraded_one_instance_at_a_time() {
    for release in RELEASES {
        upgrade_one_at_a_time(release, "election").await;
    }
}

/// Before, between and after the upgrades of two instances, the cluster provisions new servers and reprovisions all.
async fn upgrade_one_at_a_time(release: &str, mode: &str) {
    const SERVERS: usize = 6;
    let program =
        require::success(release, Command::new(repository().join("tools/get-release")).arg(release));
    let site = Site::with(BrokerOptions::new().jetstream().extra(ELECTION_SUBJECTS));
    let dir = tempfile::tempdir().unwrap();
    make_bucket(&site.broker, Duration::from_secs(6), 1).await;
    set_broker(&site, "true");
    let yaml = format!(
        "cluster: {{mode: {mode}, ttl: 6s}}\nstate_dir: OWN.state\nretry: {{first: 1s, cap: 2s}}\n\
         fleet: {{collectives: [mcollective], callers: [choria=p1.example.net, choria=p2.example.net]}}\n\
         renewal: {{enabled: true, rate: 600}}"
    );
    let mut members = members(&site, &dir, 2, &yaml);
    for member in &mut members {
        member.start_program(&program);
    }

    let mut fleets = Vec::new();
    for (upgraded, name) in [(None, "before"), (Some(0), "between"), (Some(1), "after")] {
        if let Some(number) = upgraded {
            let member: &mut Member = &mut members[number];
            let drain =
                member.command(&["drain", "--instance", &member.identity, "--reason", "upgrade"]).await;
            assert_eq!(drain.code, Some(0), "{drain:?}");
            assert_eq!(member.process().wait(PATIENCE).await.code(), Some(0), "{}", member.log());
            member.start();
        }

        fleets.push(site.servers(name, SERVERS, |_| ()).await);
        wait_until_in_service(&mut members, &fleets, SERVERS * fleets.len()).await;

        let configures = || fleets.iter().map(|fleet| fleet.stats().configures).sum::<u64>();
        let expected = configures() + (SERVERS * fleets.len()) as u64;
        let request = members[0].command(&["reprovision", "--all", "--reason", "test"]).await;
        assert_eq!(request.code, Some(0), "{name}: {request:?}");
        eventually_within(FLEET_PATIENCE, "all are reprovisioned", || configures() >= expected).await;
        wait_until_in_service(&mut members, &fleets, SERVERS * fleets.len()).await;
        assert_eq!(configures(), expected, "{name}: {}", logs(&members));
    }

    for member in &mut members {
        assert_eq!(member.process().status()["version"], env!("CARGO_PKG_VERSION"));
    }
    assert!(!logs(&members).contains("Pausing"), "{}", logs(&members));
}

async fn wait_until_in_service(members: &mut [Member], fleets: &[Fleet], count: usize) {
    for fleet in fleets {
        let stats = fleet.wait_until_all_provisioned(FLEET_PATIENCE).await;
        assert!(stats.is_ok(), "{stats:?}\n{}", logs(members));
    }

    for member in members {
        eventually("it listens", || member.readiness().is_some()).await;
        eventually_within(FLEET_PATIENCE, "the instance knows that all servers are in service", || {
            let is_counted = member.process().status()["fleet"]["serving"] == count;
            is_counted && fleets.iter().all(|fleet| knows_dates(member, fleet))
        })
        .await;
    }
}

/// Answers every ping like an instance with these fields, until the task is aborted.
async fn answer_pings(site: &Site, reply: Value) -> tokio::task::JoinHandle<()> {
    let client = async_nats::connect(site.broker.url()).await.unwrap();
    let mut pings = client.subscribe("quartermaster.ping").await.unwrap();
    // After this round trip, the broker knows the subscription.
    client.request("nobody", "".into()).await.unwrap_err();

    tokio::spawn(async move {
        while let Some(ping) = pings.next().await {
            client.publish(ping.reply.unwrap(), reply.to_string().into()).await.unwrap();
        }
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn unsupported_peer_is_refused() {
    let (site, dir) = site();
    let yaml = "site: prod\ncluster: {mode: shared, ttl: 6s}\nstate_dir: OWN.state";
    let mut member = members(&site, &dir, 1, yaml).remove(0);
    let peer =
        |name: &str, site: &str, version: &str| json!({"instance": name, "site": site, "version": version});

    // A supported peer, another deployment, and the process that this instance replaces.
    answer_pings(&site, peer("p2.example.net", "prod", "0.6.0")).await;
    answer_pings(&site, peer("p3.example.net", "test", "0.5.0")).await;
    answer_pings(&site, peer("p1.example.net", "prod", "0.5.0")).await;
    let old = answer_pings(&site, peer("old.example.net", "prod", "0.5.0")).await;

    let check = member.command(&["check", "--connect", "--json"]).await;
    assert_eq!(check.code, Some(1), "{check:?}");
    assert_eq!(check.out.matches("runs Quartermaster").count(), 1, "{check:?}");
    assert!(check.out.contains("old.example.net runs Quartermaster 0.5.0"), "{check:?}");

    member.start();
    assert_eq!(member.process().wait(PATIENCE).await.code(), Some(78), "{}", member.log());
    assert!(member.log().contains("old.example.net runs Quartermaster 0.5.0"), "{}", member.log());
    assert!(member.log().contains("upgrade all instances to 0.6.0 first"), "{}", member.log());
    assert!(!dir.path().join("p1.own.state/journal.redb").exists());

    old.abort();
    member.start();
    member.becomes("sharing").await;
}

/// An instance without the control service answers no ping, but it reports its fleet scans.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn scan_report_of_an_unsupported_release_is_a_problem() {
    let (site, dir) = site();
    let yaml = format!("cluster: {{mode: shared, ttl: 6s}}\nstate_dir: OWN.state\n{FLEET_LOGIN}");
    let mut members = members(&site, &dir, 2, &yaml);
    members.iter_mut().for_each(Member::start);
    wait_until_sharing(&mut members).await;

    let context = async_nats::jetstream::new(async_nats::connect(site.broker.url()).await.unwrap());
    let bucket = context.get_key_value("QUARTERMASTER_FLEET").await.unwrap();
    let mut reports = bucket.watch_with_history("census").await.unwrap();
    let stored = tokio::time::timeout(PATIENCE, reports.next()).await.unwrap().unwrap().unwrap();
    let mut is_reported = || members[1].process().status()["warnings"].to_string().contains("before 0.6.0");
    assert!(!is_reported());

    let mut report: Value = serde_json::from_slice(&stored.value).unwrap();
    report.as_object_mut().unwrap().remove("reads_separate_facts").unwrap();
    // A scan of the real instances may replace the report before it is read.
    let old_instance = tokio::spawn(async move {
        loop {
            bucket.put("census", report.to_string().into()).await.unwrap();
            sleep(Duration::from_secs(1)).await;
        }
    });

    eventually("the other instance reports it", is_reported).await;
    old_instance.abort();
}
