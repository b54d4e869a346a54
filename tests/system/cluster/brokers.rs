//! Tests a cluster of three brokers that replicate the buckets when one of them is killed.

use std::time::Duration;

use async_nats::jetstream;
use quartermaster_test_support::wait::eventually_equals;
use tempfile::TempDir;

use super::election::{ACCOUNTS, make_bucket, with_login};
use super::shared::{repeated, share, shares, wait_until_sharing};
use super::site::{Member, members};
use crate::support::site::{PATIENCE, Site};
use crate::support::{Broker, BrokerOptions, eventually_within, sized};

/// A site at the first of three brokers, and the other two.
fn site(extra: &str) -> (Site, Vec<Broker>, TempDir) {
    let [first, second, third] = BrokerOptions::new().jetstream().extra(extra).start_cluster();
    let (site, others) = (Site::at(first), vec![second, third]);
    (site, others, tempfile::tempdir().unwrap())
}

/// Instances that know all three brokers.
fn prepare(site: &Site, others: &[Broker], dir: &TempDir, count: usize, yaml: &str) -> Vec<Member> {
    let all: Vec<_> = std::iter::once(site.broker.url()).chain(others.iter().map(Broker::url)).collect();
    let mut members = members(site, dir, count, yaml);
    for member in &mut members {
        member.connect_to(&all);
    }
    members
}

fn urls(site: &Site, others: &[Broker]) -> Vec<String> {
    others.iter().map(Broker::url).chain([site.broker.url()]).collect()
}

/// How often an instance has tried to become the leader.
fn campaigns(member: &mut Member) -> u64 {
    member.process().metric_with("choria_election_campaigns", r#"state="candidate""#)
}

/// The value of the election key, read through this broker.
async fn key_through(url: &str) -> Option<String> {
    let options = async_nats::ConnectOptions::with_user_and_password("choria".into(), "choria".into());
    let client = options.connect(url).await.ok()?;
    // Unavailable while the brokers elect their own leader.
    let store = jetstream::new(client).get_key_value("CHORIA_LEADER_ELECTION").await.ok()?;
    let value = store.get("provisioner").await.ok()??;
    Some(String::from_utf8_lossy(&value).into_owned())
}

#[tokio::test]
async fn a_standby_leads_after_its_leader_died_though_three_brokers_keep_the_key() {
    const TTL: Duration = Duration::from_secs(6);
    let (site, mut others, dir) = site(ACCOUNTS);
    make_bucket(&site.broker, TTL, 3).await;
    let mut members = prepare(&site, &others, &dir, 2, "leader_election: true");
    members[0].start();
    members[0].becomes("leading").await;
    members[1].start();
    members[1].becomes("standby").await;
    for url in urls(&site, &others) {
        eventually_key(&url, "p1.example.net").await;
    }

    members[0].kill();
    let before = campaigns(&mut members[1]);
    members[1].becomes("leading").await;

    // The backoff allows seven attempts within the TTL. Then one finds the last revision, one replaces it, and
    // one may time out.
    let attempts = campaigns(&mut members[1]) - before;
    assert!(attempts <= 7 + 3, "{attempts} attempts:\n{}", members[1].log());
    for url in urls(&site, &others) {
        eventually_key(&url, "p2.example.net").await;
    }
    let age = || {
        let series = members[1].process.as_ref().unwrap().series();
        series.into_iter().find(|line| line.starts_with("quartermaster_election_leader_age_seconds"))
    };
    eventually_within(PATIENCE, "the gauge names the leader and its age", || {
        age().is_some_and(|line| line.contains("p2.example.net") && !line.ends_with(" 0"))
    })
    .await;

    // A broker is killed. Servers are provisioned no matter which instance leads afterwards.
    let all = urls(&site, &others);
    let login = |settings: &mut quartermaster_emulator::emulate::EmulatorSettings| {
        with_login(settings);
        settings.brokers = all;
    };
    let fleet = site.servers("web", 60, login).await;
    fleet.wait_until(PATIENCE, |stats| stats.configures >= 5).await.unwrap();
    let killed = quartermaster_common::clock::now().nanos() / 1_000_000;
    others[0].stop();
    fleet.wait_until_all_provisioned(2 * PATIENCE).await.unwrap();
    assert_eq!(repeated(&fleet, &[("p2.example.net".to_owned(), killed)]), Vec::<String>::new());
    members[1].becomes("leading").await;
}

async fn eventually_key(url: &str, value: &str) {
    eventually_equals(Some(value.to_owned()), || key_through(url)).await;
}

#[tokio::test]
async fn sharing_survives_dead_broker() {
    let servers = sized(120, 300);
    let (site, mut others, dir) = site("max_pending: 256MB");
    let yaml = "cluster: {mode: shared, ttl: 15s}\nin_flight: 24";
    let mut members = prepare(&site, &others, &dir, 3, yaml);
    share(&mut members).await;
    let all = urls(&site, &others);
    let fleet = site.servers("web", servers, |settings| settings.brokers = all).await;
    fleet.wait_until(PATIENCE, |stats| stats.configures >= 30).await.unwrap();
    let killed = quartermaster_common::clock::now().nanos() / 1_000_000;
    others[0].stop();
    fleet.wait_until_all_provisioned(2 * PATIENCE).await.unwrap();
    // Replies on their way through the killed broker are lost.
    let kills: Vec<_> = members.iter().map(|member| (member.identity.clone(), killed)).collect();
    assert_eq!(repeated(&fleet, &kills), Vec::<String>::new());

    // While an instance waited for the killed broker, the others may have taken its share. It has to get one again.
    wait_until_sharing(&mut members).await;
    let left = vec![others[1].url(), site.broker.url()];
    let later = site.servers("db", 60, |settings| settings.brokers = left).await;
    later.wait_until_all_provisioned(2 * PATIENCE).await.unwrap();
    let shares = shares(&later);
    assert_eq!(shares.len(), 3, "{shares:?}");
    let replicas = members[0]
        .log()
        .lines()
        .find(|line| line.contains("Created the JetStream bucket"))
        .map(str::to_owned);
    assert!(members.iter().any(|member| member.log().contains("replicas=3")), "{replicas:?}");
}
