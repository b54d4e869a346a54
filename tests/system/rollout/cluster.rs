//! Tests staging and renewal with their state in JetStream: several instances, crashes and outages.

use std::time::Duration;

use async_nats::{Client, Message};
use futures::StreamExt as _;
use quartermaster_lab::emulate::Fleet;
use quartermaster_proto::choria::envelope::open_request;
use quartermaster_proto::choria::rpc;
use quartermaster_testkit::wait::eventually_equals;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::staging::{FLEET_LOGIN, FLEET_PATIENCE, fleet_size};
use crate::cluster::election::{ACCOUNTS, make_bucket};
use crate::cluster::shared::{share, site};
use crate::cluster::site::{Member, members};
use crate::control::site::{by, client, good, heard};
use crate::support::site::{PATIENCE, Site};
use crate::support::{BrokerOptions, eventually, eventually_within, free_port};

const SHARED: &str =
    "cluster: {mode: shared, ttl: 6s}\nstate_dir: OWN.state\nretry: {first: 1s, cap: 2s}\nin_flight: 16";

/// The messages that instances send for a server, in their order: subject, and action if there is one.
const STEPS: [(&str, Option<&str>); 9] = [
    ("provisioning.node.>", Some("jwt")),
    ("provisioning.node.>", Some("gen25519")),
    ("provisioning.node.>", Some("inventory")),
    ("mcollective.governor.quartermaster", None),
    ("$KV.QUARTERMASTER_FLEET.credential.>", None),
    ("provisioning.node.>", Some("configure")),
    ("provisioning.node.>", Some("restart")),
    ("mcollective.node.>", None),
    ("$JS.API.STREAM.MSG.DELETE.GOVERNOR_quartermaster", None),
];

fn action_of(message: &Message) -> Option<String> {
    Some(rpc::decode_request(&open_request(&message.payload).ok()?.request.payload).ok()?.action)
}

fn total(members: &mut [Member], metric: &str, label: &str) -> u64 {
    members.iter_mut().map(|member| member.process().metric_with(metric, label)).sum()
}

/// Starts more servers for each step, kills the instance that takes the step, and starts it again.
async fn kill_at_every_step(members: &mut [Member], client: &Client, fleet: &Fleet, batch: usize) {
    for (round, (subject, action)) in STEPS.into_iter().enumerate() {
        let mut messages = client.subscribe(subject).await.unwrap();
        // After this round trip the broker knows the subscription.
        heard(client).await;
        for number in 1..=batch {
            assert!(fleet.power_on(&format!("web{}.example.net", round * batch + number)));
        }
        let sender = loop {
            let message = messages.next().await.unwrap();
            if action_of(&message).as_deref() == action {
                break open_request(&message.payload).ok().map(|open| open.request.sender);
            }
        };
        // Requests to JetStream don't name their sender, so both are killed.
        for member in &mut *members {
            if sender.as_ref().is_none_or(|sender| *sender == member.identity) {
                member.kill();
                member.start();
            }
        }
        for member in &*members {
            member.becomes("sharing").await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn two_instances_keep_the_limit_although_they_are_killed_at_every_step() {
    // Each kill repeats the work for all waiting servers, so only the long run has many of them.
    let (servers, batch, limit) =
        if fleet_size() > 100 { (fleet_size(), fleet_size() / 10, 50) } else { (40, 2, 10) };
    let (site, dir) = site();
    let staging = format!("staging: {{canary: {limit}, max_unconfirmed: {limit}, confirm_within: 20s}}");
    let mut members = members(&site, &dir, 2, &format!("{SHARED}\n{FLEET_LOGIN}\n{staging}"));
    share(&mut members).await;
    let fleet = site
        .servers("web", servers, |settings| {
            settings.powered_off = true;
            // The kill arrives before the reply, and servers stay unconfirmed long enough to reach the limit.
            settings.reply_delay = Duration::from_millis(50);
            settings.restart_delay = Some(Duration::from_secs(3));
            settings.lock_time = Duration::from_secs(2);
        })
        .await;
    let client = client(&site).await;
    let (mut most_slots, mut most_unconfirmed) = (0, 0);
    let watch = async {
        while fleet.stats().provisioned < fleet.stats().servers {
            let stream = good(&client, "$JS.API.STREAM.INFO.GOVERNOR_quartermaster", json!({})).await;
            most_slots = most_slots.max(stream["state"]["messages"].as_u64().unwrap_or(0));
            // The broker enforces the stream's limit. Only the servers can tell whether one was configured without a slot.
            let stats = fleet.stats();
            most_unconfirmed =
                most_unconfirmed.max(stats.configures - stats.repeated_configures - stats.provisioned);
            sleep(Duration::from_millis(50)).await;
        }
    };
    let kills = async {
        kill_at_every_step(&mut members, &client, &fleet, batch).await;
        for number in batch * STEPS.len() + 1..=servers {
            assert!(fleet.power_on(&format!("web{number}.example.net")));
        }
    };
    let finished = timeout(FLEET_PATIENCE, futures::future::join(kills, watch)).await.is_ok();
    let logs: String = members.iter().map(Member::log).collect();
    assert!(finished && !logs.contains("Pausing"), "{logs}\n{:?}", fleet.unfinished(5));
    eprintln!("limit {limit}: at most {most_slots} slots and {most_unconfirmed} unconfirmed servers");
    assert!((1..=limit).contains(&most_slots) && most_unconfirmed <= limit, "{logs}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn two_instances_renew_all_servers() {
    let (site, dir) = site();
    let renewal = "server_jwt_validity: 20m\nrenewal: {enabled: true, between: [1%, 2%], rate: 600}";
    let mut members = members(&site, &dir, 2, &format!("{SHARED}\n{FLEET_LOGIN}\n{renewal}"));
    share(&mut members).await;
    let fleet =
        site.servers("web", 20, |settings| settings.restart_delay = Some(Duration::from_secs(2))).await;
    eventually_within(FLEET_PATIENCE, "every server was configured again", || {
        fleet.report().servers.values().all(|server| server.record.configures >= 2)
    })
    .await;
    let renewals = "quartermaster_renewals_total";
    eventually("the renewals are confirmed", || total(&mut members, renewals, "renewed") >= 20).await;
    let logs: String = members.iter().map(Member::log).collect();
    for (metric, label) in
        [(renewals, "lost"), (renewals, "refused"), ("quartermaster_unexpected_returns_total", "")]
    {
        assert_eq!(total(&mut members, metric, label), 0, "{metric} {label}\n{logs}");
    }
    for (name, server) in fleet.report().servers {
        // 1% of the validity is 12 s, so a quicker repetition means that the server was called back twice.
        let times: Vec<i64> = server.record.configured.iter().map(|configured| configured.at_ms).collect();
        assert!(times.windows(2).all(|pair| pair[1] - pair[0] > 6000), "{name}: {times:?}\n{logs}");
    }
    for member in &mut members {
        eventually("each instance knows all expiry dates", || {
            member.process().status()["rollout"]["credentials"]["known"] == 20
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn nothing_is_configured_while_jetstream_is_unavailable() {
    let mut site = Site::new();
    site.yaml(&format!("{FLEET_LOGIN}\nstaging: {{shared: true}}\nretry: {{first: 1s, cap: 2s}}"));
    let process = site.run();
    // JetStream is missing at the start, and then again after it has worked.
    for prefix in ["web", "db"] {
        eventually("it is connected, and not ready for lack of JetStream", || {
            process.get("/readyz").is_some_and(|(code, page)| {
                code == 503 && page.contains("JetStream") && !page.contains("not connected")
            })
        })
        .await;
        let fleet = site.servers(prefix, 3, |_| ()).await;
        let client = client(&site).await;
        heard(&client).await;
        good(&client, "quartermaster.discover", by("ann", "new servers")).await;
        let host = format!("/api/v1/hosts/{prefix}1.example.net");
        eventually("the servers are known", || process.get(&host).is_some_and(|(code, _)| code == 200)).await;
        // Nothing is expected to happen, so there is no condition to wait for.
        sleep(Duration::from_secs(3)).await;
        assert_eq!(fleet.stats().configures, 0, "{}", process.log());
        eventually("the log says why", || process.log().contains("until JetStream can be used")).await;

        site.broker.restart_with(BrokerOptions::new().jetstream());
        let stats = fleet.wait_until_all_provisioned(FLEET_PATIENCE).await;
        assert!(stats.is_ok(), "{stats:?}\n{}", process.log());
        eventually("all are confirmed", || process.status()["rollout"]["unconfirmed"] == 0).await;
        site.broker.restart_with(BrokerOptions::new());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn orders_of_newer_format_are_left_alone() {
    const KEY: &str = "$KV.QUARTERMASTER_FLEET.orders";
    let (site, _dir) = site();
    site.yaml(&format!("{FLEET_LOGIN}\nstaging: {{shared: true}}\nretry: {{first: 1s, cap: 2s}}"));
    let client = client(&site).await;
    let mut writes = client.subscribe(KEY).await.unwrap();
    let mut process = site.run();
    process.ready().await;
    heard(&client).await;
    good(&client, "quartermaster.resume", by("ann", "writes the key")).await;
    let written = timeout(FLEET_PATIENCE, writes.next()).await.unwrap().unwrap();
    let mut state: serde_json::Value = serde_json::from_slice(&written.payload).unwrap();
    assert_eq!(state["format"], 2);

    state["format"] = 3.into();
    let stored = good(&client, KEY, state).await;
    eventually("the log says why servers wait", || process.log().contains("it has format 3")).await;
    let second = site.servers("db", 1, |_| ()).await;
    eventually("the server waits", || {
        process.get("/api/v1/hosts/db1.example.net").is_some_and(|(_, host)| host.contains("staging"))
    })
    .await;
    let last =
        good(&client, "$JS.API.STREAM.MSG.GET.KV_QUARTERMASTER_FLEET", json!({"last_by_subj": KEY})).await;
    assert_eq!((&last["message"]["seq"], second.stats().configures), (&stored["seq"], 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn next_leader_frees_the_slots() {
    let accounts = ACCOUNTS.replace("provisioning {", "provisioning {\n jetstream: enabled");
    let (site, dir) =
        (Site::with(BrokerOptions::new().jetstream().extra(&accounts)), tempfile::tempdir().unwrap());
    make_bucket(&site.broker, Duration::from_secs(8), 1).await;
    // No slot times out during the test.
    let yaml = format!("leader_election: true\n{FLEET_LOGIN}\nstaging: {{confirm_within: 1h}}");
    let mut members = members(&site, &dir, 2, &yaml);
    members[0].start();
    members[0].becomes("leading").await;
    members[1].start();
    members[1].becomes("standby").await;
    let fleet = site
        .servers("web", 12, |settings| {
            settings.user = Some(("anybody".to_owned(), "anybody".to_owned()));
            settings.restart_delay = Some(Duration::from_secs(3));
            settings.lock_time = Duration::from_secs(2);
        })
        .await;
    fleet.wait_until(PATIENCE, |stats| stats.restarting == 5).await.unwrap();
    members[0].kill();
    let stats = fleet.wait_until_all_provisioned(2 * PATIENCE).await;
    assert!(stats.is_ok(), "{stats:?}\n{}", members[1].log());
    eventually("the new leader knows all", || {
        let said = members[1].process().status();
        said["fleet"]["serving"] == 12 && said["rollout"]["credentials"]["known"] == 12
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn commands_show_each_server_once() {
    let (site, dir) = site();
    let yaml = format!("cluster: {{mode: shared, ttl: 6s, connection: fleet}}\n{FLEET_LOGIN}");
    let mut members = members(&site, &dir, 2, &yaml);
    share(&mut members).await;
    let _fleet = site.servers("web", 12, |_| ()).await;
    for member in &mut members {
        eventually("each instance knows all", || member.process().fleet("serving") == 12).await;
    }
    let status = members[0].command(&["status"]).await;
    assert!(status.out.starts_with("all 2 instances: servers: 12 serving\n"), "{status:?}");
    for arguments in [&["hosts"][..], &["hosts", "--expires-within", "2y"]] {
        let hosts = members[0].command(arguments).await;
        assert_eq!(hosts.out.lines().filter(|line| line.contains("web")).count(), 12, "{hosts:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn pause_reaches_an_instance_with_a_new_disk() {
    let (site, dir) = site();
    let mut members = members(&site, &dir, 2, &format!("{SHARED}\n{FLEET_LOGIN}"));
    share(&mut members[..1]).await;
    assert_eq!(members[0].command(&["pause", "--why", "change freeze"]).await.code, Some(0));
    members[0].kill();
    let fleet = site.servers("web", 3, |_| ()).await;
    members[1].start();
    members[1].becomes("paused").await;
    assert_eq!(members[1].process().status()["run_state"]["paused"]["why"], "change freeze");
    assert_eq!(fleet.stats().configures, 0);
    assert_eq!(members[1].command(&["resume", "--why", "over"]).await.code, Some(0));
    fleet.wait_until_all_provisioned(2 * PATIENCE).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn missing_jetstream_fails_check_and_readiness() {
    let (site, dir) = (Site::new(), tempfile::tempdir().unwrap());
    let mut member = members(&site, &dir, 1, &format!("{FLEET_LOGIN}\nstaging: {{shared: true}}")).remove(0);
    let check = member.command(&["check", "--connect"]).await;
    assert!(check.code == Some(1) && check.out.contains("no server could be configured"), "{check:?}");
    member.start();
    eventually("it says why it is not ready", || {
        member.readiness().is_some_and(|(is_ready, page)| !is_ready && page.to_string().contains("JetStream"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn check_tries_the_store_over_control() {
    // Only the broker for provisioning has JetStream.
    let site = Site::with(BrokerOptions::new().jetstream());
    let control = BrokerOptions::new().start();
    let dir = tempfile::tempdir().unwrap();
    let yaml = format!(
        "staging: {{shared: true}}\ncluster: {{connection: control}}\ncontrol: {{server: '{}'}}",
        control.url()
    );

    let member = members(&site, &dir, 1, &yaml).remove(0);
    let check = member.command(&["check", "--connect"]).await;
    assert!(check.code == Some(1) && check.out.contains("no server could be configured"), "{check:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn lost_buckets_are_written_back() {
    let (mut site, dir) = site();
    let mut members = members(&site, &dir, 2, &format!("{SHARED}\n{FLEET_LOGIN}"));
    share(&mut members[..1]).await;
    let _web = site.servers("web", 3, |_| ()).await;
    eventually("they are confirmed", || members[0].process().fleet("serving") == 3).await;
    site.broker.stop();
    std::fs::remove_dir_all(site.broker.store()).unwrap();
    site.broker.restart();
    let db = site.servers("db", 2, |_| ()).await;
    let stats = db.wait_until_all_provisioned(2 * PATIENCE).await;
    assert!(stats.is_ok(), "{stats:?}\n{}", members[0].log());
    members[1].start();
    members[1].process().ready().await;
    eventually("a new instance knows all dates", || {
        members[1].process().status()["rollout"]["credentials"]["known"] == 5
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn forgotten_servers_leave_no_keys() {
    let (site, dir) = site();
    let yaml = format!("{FLEET_LOGIN}\nstaging: {{shared: true, confirm_within: 1s}}");
    let mut member = members(&site, &dir, 1, &yaml).remove(0);
    member.start();
    member.process().ready().await;
    let fleet = site.servers("web", 2, |_| ()).await;
    eventually("they are confirmed", || member.process().fleet("serving") == 2).await;
    assert!(fleet.cut_power("web1.example.net", None));
    assert_eq!(member.command(&["forget", "web1.example.net", "--why", "retired"]).await.code, Some(0));
    let (client, filter) =
        (client(&site).await, json!({"subjects_filter": "$KV.QUARTERMASTER_FLEET.credential.>"}));
    eventually_equals(json!({"$KV.QUARTERMASTER_FLEET.credential.web2.example.net": 1}), || async {
        good(&client, "$JS.API.STREAM.INFO.KV_QUARTERMASTER_FLEET", filter.clone()).await["state"]["subjects"]
            .clone()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn instance_leaves_a_broker_without_peers() {
    let routes = [(); 3].map(|()| free_port());
    let options = |number: usize| BrokerOptions::new().jetstream().cluster(routes[number], &routes);
    let [mut alone, second, mut third] = [0, 1, 2].map(|number| options(number).start());
    let (mut site, dir) = (Site::at(second), tempfile::tempdir().unwrap());
    let yaml = format!("cluster: {{mode: shared, ttl: 6s, connection: fleet}}\n{FLEET_LOGIN}");
    let mut member = members(&site, &dir, 1, &yaml).remove(0);
    member.connect_to(&[alone.url(), site.broker.url(), third.url()]);
    member.start();
    member.process().ready().await;
    // Brokers that are killed while they create a stream may never accept a write to it again.
    let _first = site.servers("db", 1, |_| ()).await;
    eventually("the streams are in use", || member.process().fleet("serving") == 1).await;
    site.broker.stop();
    third.stop();
    alone.stop();
    eventually("both logins have lost their broker", || {
        let status = member.process().status();
        status["link"]["connected"] == false
            && status["warnings"].to_string().contains("`fleet` is not connected")
    })
    .await;
    alone.restart_with(options(0).cut_off());
    eventually("both logins use the broker that is cut off", || {
        let status = member.process().status();
        status["link"]["connected"] == true
            && !status["warnings"].to_string().contains("`fleet` is not connected")
    })
    .await;
    site.broker.restart();
    third.restart();
    let done = site.servers("web", 3, |_| ()).await.wait_until_all_provisioned(3 * PATIENCE).await;
    assert!(done.is_ok(), "{done:?}\n{}", member.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn logins_of_an_instance_choose_one_broker() {
    let brokers = [(); 4].map(|()| BrokerOptions::new().start());
    let (site, dir) = (Site::new(), tempfile::tempdir().unwrap());
    let urls: Vec<_> =
        brokers.iter().chain([&site.broker]).map(quartermaster_testkit::broker::Broker::url).collect();
    // By chance, all three would agree once in 125 runs.
    for mut member in members(&site, &dir, 3, FLEET_LOGIN) {
        member.connect_to(&urls);
        member.start();
        eventually("both logins are connected", || member.log().matches("connected to nats://").count() >= 2)
            .await;
        let log = member.log();
        let chosen: Vec<_> =
            urls.iter().filter(|url| log.contains(&format!("connected to {url} "))).collect();
        assert_eq!(chosen.len(), 1, "{log}");
    }
}
