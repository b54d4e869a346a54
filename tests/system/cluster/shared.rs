//! Tests several instances that share the work: every server is provisioned by exactly one, even if instances are killed.

use std::collections::BTreeMap;
use std::time::Duration;

use quartermaster_emulator::emulate::Fleet;
use rustix::process::Signal;
use tempfile::TempDir;

use super::site::{Member, members};
use crate::support::site::{PATIENCE, Site};
use crate::support::{BrokerOptions, eventually_within, sized};

const SHARED: &str = "cluster: {mode: shared, ttl: 6s}\nin_flight: 24";

pub fn site() -> (Site, TempDir) {
    let site = Site::with(BrokerOptions::new().jetstream().extra("max_pending: 256MB"));
    (site, tempfile::tempdir().unwrap())
}

/// Starts all instances and waits until each knows all others. Before that, an instance would also take the others' share.
pub async fn share(members: &mut [Member]) {
    for member in &mut *members {
        member.start();
    }
    wait_until_sharing(members).await;
}

pub async fn wait_until_sharing(members: &mut [Member]) {
    let all = members.len();
    for member in members {
        member.becomes("sharing").await;
        let process = member.process();
        eventually_within(PATIENCE, "each knows of every other", || {
            process.status()["claims"]["members"].as_array().is_some_and(|known| known.len() == all)
        })
        .await;
    }
}

/// Number of configured servers by instance.
pub fn shares(fleet: &Fleet) -> BTreeMap<String, usize> {
    let mut shares = BTreeMap::new();
    for server in fleet.report().servers.into_values() {
        for configured in server.record.configured {
            *shares.entry(configured.by).or_default() += 1;
        }
    }
    shares
}

/// Servers configured more than once, except by instances killed in between at one of these times.
pub fn repeated(fleet: &Fleet, kills: &[(String, i64)]) -> Vec<String> {
    let killed = |by: &str, from: i64, to: i64| {
        kills.iter().any(|(who, at_ms)| who == by && (from - 1000..=to).contains(at_ms))
    };
    let mut unexplained = Vec::new();
    for (name, server) in fleet.report().servers {
        for (earlier, later) in server.record.repetitions() {
            if !killed(&earlier.by, earlier.sent_ms.min(earlier.at_ms), later.at_ms) {
                unexplained.push(format!("{name}: {earlier:?} {later:?}"));
            }
        }
    }
    unexplained
}

fn assert_even(shares: &BTreeMap<String, usize>, members: usize, percent: usize) {
    let total: usize = shares.values().sum();
    let even = total / members;
    let off = |share: &usize| share.abs_diff(even) > even * percent / 100;
    assert!(
        shares.len() == members && !shares.values().any(off),
        "more than {percent} % from {even}: {shares:?}"
    );
}

#[tokio::test]
async fn three_instances_share_the_servers_while_one_after_the_other_is_killed() {
    let servers = sized(150, 3000);
    let (site, dir) = site();
    let mut members = members(&site, &dir, 3, &format!("{SHARED}\nstate_dir: OWN.state"));
    share(&mut members).await;
    let fleet = site.servers("web", servers, |_| ()).await;
    let mut kills = Vec::new();
    while fleet.stats().provisioned < servers as u64 {
        // Kill by progress, not by time. Each start sends a discovery to all servers, and a slow machine would do nothing else.
        let goal = (fleet.stats().provisioned + sized(30, 150)).min(servers as u64);
        fleet.wait_until(2 * PATIENCE, |stats| stats.provisioned >= goal).await.unwrap();
        let next = kills.len() % members.len();
        members[next].kill();
        kills.push((members[next].identity.clone(), quartermaster_common::clock::now().nanos() / 1_000_000));
        members[next].start();
    }
    fleet.wait_until_all_provisioned(PATIENCE).await.unwrap();
    assert_eq!(repeated(&fleet, &kills), Vec::<String>::new());
    let shares = shares(&fleet);
    println!(
        "{} kills, {:?}, {shares:?}, {:?}",
        kills.len(),
        fleet.times().start_to_configured_ms,
        fleet.stats()
    );
    assert_even(&shares, 3, sized(90, 40));
    let mut journals = Vec::new();
    for (member, number) in members.iter_mut().zip(1..) {
        assert!(member.log().contains("Provisioning"), "{}", member.identity);
        // An instance that has just started may not handle signals yet.
        member.becomes("sharing").await;
        member.process().signal(Signal::TERM);
        assert_eq!(member.process().wait(PATIENCE).await.code(), Some(0));
        journals.push(dir.path().join(format!("p{number}.own.state")));
    }
    // The instances' own records must also explain every repeated `configure`.
    assert_eq!(crate::faults::record::complaints(&journals, &fleet.report().servers), Vec::<String>::new());
}

/// An account with JetStream in which clients without a password may not create buckets.
const FORBIDDEN: &str = r#"
accounts {
  shared {
    jetstream: enabled
    users: [
      { user: anybody, password: anybody, permissions: { publish: { deny: [ "$JS.API.STREAM.CREATE.>" ] } } }
      { user: admin, password: admin }
    ]
  }
}
no_auth_user: anybody
"#;

#[tokio::test]
async fn a_bucket_that_may_not_be_made_is_said_with_the_command_and_taken_up_once_somebody_made_it() {
    let site = Site::with(BrokerOptions::new().jetstream().extra(FORBIDDEN));
    let dir = tempfile::tempdir().unwrap();
    let mut members = members(&site, &dir, 1, SHARED);
    members[0].start();
    let command = "nats kv add QUARTERMASTER_CLAIMS --history=1 --ttl=6s --replicas=1 --storage=file";
    eventually_within(PATIENCE, "it names the command", || {
        members[0]
            .readiness()
            .is_some_and(|(ready, says)| !ready && says["reasons"].to_string().contains(command))
    })
    .await;
    assert!(members[0].log().contains(command));

    let options = async_nats::ConnectOptions::with_user_and_password("admin".into(), "admin".into());
    let client = options.connect(site.broker.url()).await.unwrap();
    let config = async_nats::jetstream::kv::Config {
        bucket: "QUARTERMASTER_CLAIMS".to_owned(),
        history: 1,
        max_age: Duration::from_secs(6),
        ..Default::default()
    };
    async_nats::jetstream::new(client).create_key_value(config).await.unwrap();
    eventually_within(PATIENCE, "it is ready", || members[0].readiness().is_some_and(|(ready, _)| ready))
        .await;
    let fleet = site.servers("web", 10, super::election::with_login).await;
    fleet.wait_until_all_provisioned(PATIENCE).await.unwrap();
}

#[actix::test]
async fn the_oldest_broker_in_the_manual_works_and_an_older_one_is_named() {
    for (series, says) in [("2.10", None), ("2.9", Some("needs nats-server 2.10.8 or later"))] {
        let broker = BrokerOptions::new()
            .jetstream()
            .start_binary(&quartermaster_test_support::require::old_nats_server(series));
        let (site, dir) = (Site::at(broker), tempfile::tempdir().unwrap());
        let mut members = members(&site, &dir, 1, SHARED);
        members[0].start();
        eventually_within(PATIENCE, series, || {
            members[0].readiness().is_some_and(|(ready, reasons)| {
                says.map_or(ready, |says| !ready && reasons.to_string().contains(says))
            })
        })
        .await;
    }
}
