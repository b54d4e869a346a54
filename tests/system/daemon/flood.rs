//! Tests floods of events, many of them malicious: all real servers are provisioned, at the latest after the next discovery, and
//! nothing can inject text into the log.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use quartermaster_emulator::emulate::FaultPlan;
use quartermaster_proto::choria::event::{self, Event, EventFormat, EventKind};
use quartermaster_proto::choria::{Identity, discovery, envelope};
use serde_json::json;

use crate::support::site::{PATIENCE, Process, Site};
use crate::support::{BrokerOptions, eventually, sized};

const SUBJECT: &str = "choria.lifecycle.event.startup.provision_mode_server";
const SERVERS: &str = "choria.lifecycle.event.startup.server";

fn unix_now() -> i64 {
    quartermaster_common::clock::now().seconds()
}

/// The startup event of a server in provisioning mode.
fn started(identity: &str) -> Vec<u8> {
    let event = Event {
        kind: EventKind::Startup,
        id: uuid::Uuid::new_v4().to_string(),
        identity: identity.to_owned(),
        component: "provision_mode_server".to_owned(),
        timestamp: unix_now(),
        version: Some("0.29.4".to_owned()),
        new_version: None,
    };
    event::encode(&event, EventFormat::CloudEvent)
}

/// Malicious events.
fn hostile() -> Vec<Vec<u8>> {
    let document = |identity: serde_json::Value| {
        json!({"protocol": "io.choria.lifecycle.v1.startup", "id": "1", "identity": identity,
               "component": "provision_mode_server", "timestamp": unix_now(), "version": "1"})
        .to_string()
        .into_bytes()
    };
    let named = |identity: &str| document(json!(identity));
    let mut events = vec![
        Vec::new(),
        b"not JSON".to_vec(),
        b"\x00\x01\x02\x1b[2J\r\nINJECTED".to_vec(),
        b"\xff\xfe\xff".to_vec(),
        b"{\"protocol\":\"io.choria.lifecycle.v1.startup\"".to_vec(),
        b"{\"protocol\":\"io.choria.lifecycle.v1.INJECTED\\n\\u001b[31mINJECTED\"}".to_vec(),
        "[".repeat(100_000).into_bytes(),
        format!("{}1{}", "{\"a\":".repeat(50_000), "}".repeat(50_000)).into_bytes(),
        vec![b'x'; 10 * 1024 * 1024],
        named(&"a".repeat(10 * 1024 * 1024)),
        named(&"a".repeat(300)),
        named("web\n2026-01-01T00:00:00Z ERROR INJECTED"),
        named("web\r\nINJECTED"),
        named("\u{1b}[31mINJECTED\u{1b}[0m"),
        named("web\u{7}\u{8}\u{0}INJECTED"),
        named("web\u{2028}INJECTED\u{202e}"),
        named("web.*"),
        named("web.>"),
        named("..".to_owned().as_str()),
        named(""),
        named("web example net"),
        named("wéb.example.net"),
        document(json!(42)),
        document(json!(null)),
        document(json!(["web1.example.net"])),
        document(json!({"web1": "example.net"})),
    ];
    for (key, value) in [
        ("timestamp", json!("now")),
        ("timestamp", json!(1.5e300)),
        ("timestamp", json!(i64::MIN)),
        ("timestamp", json!(i64::MAX)),
        ("id", json!(7)),
        ("component", json!(["provision_mode_server"])),
        ("protocol", json!({"io": "choria"})),
        ("version", json!({})),
    ] {
        let mut event: serde_json::Value = serde_json::from_slice(&named("liar.example.net")).unwrap();
        event.as_object_mut().unwrap().insert(key.to_owned(), value);
        events.push(event.to_string().into_bytes());
    }
    events
}

async fn publisher(site: &Site) -> async_nats::Client {
    async_nats::connect(site.broker.url()).await.unwrap()
}

/// Checks that every log line begins like the provisioner's own lines, and that the log has no control characters.
fn assert_log_is_ours(process: &Process) {
    let log = process.log_bytes();
    let harmful = log.iter().filter(|byte| byte.is_ascii_control() && **byte != b'\n').count();
    assert_eq!(harmful, 0, "{}", process.log().escape_debug());
    let log = String::from_utf8(log).expect("the log is UTF-8");
    for line in log.lines() {
        let ours = line.get(..4).is_some_and(|year| year.bytes().all(|byte| byte.is_ascii_digit()));
        assert!(ours && !line.starts_with("2026-01-01T00:00:00Z"), "not a line of ours: {line:?}");
        assert!(!line.contains(['\u{2028}', '\u{202e}']), "{line:?}");
    }
}

#[tokio::test]
async fn five_thousand_events_a_second_and_hostile_ones_lose_no_server_and_get_nowhere() {
    let options = BrokerOptions::new().max_payload(16 * 1024 * 1024).extra("max_pending: 256MB");
    let site = Site::with(options);
    // A short queue, so that most servers are rejected at first.
    site.yaml("queue: 100\nin_flight: 1024");
    let mut process = site.run();
    process.ready().await;
    let client = publisher(&site).await;
    let before = process.series().len();
    let mut events: Vec<(&str, bytes::Bytes)> = Vec::new();
    for number in 0..5000 {
        events.push((SUBJECT, started(&format!("ghost{number}.example.net")).into()));
    }
    for (number, event) in hostile().into_iter().enumerate() {
        let event = bytes::Bytes::from(event);
        events.insert(number * 100, (SUBJECT, event.clone()));
        events.insert(number * 100, (SERVERS, event));
    }
    // Publish as fast as possible, which takes about a second.
    for (subject, event) in events {
        client.publish(subject, event).await.unwrap();
    }
    client.flush().await.unwrap();
    let fleet = site.servers("web", 50, |_| ()).await;
    eventually("hostile events were counted", || process.metric("quartermaster_rejected_events_total") >= 20)
        .await;
    eventually("turned-away sightings were counted", || {
        process.metric("quartermaster_dropped_sightings_total") >= 100
    })
    .await;
    // The discovery after a minute finds those that were rejected.
    fleet.wait_until_all_provisioned(3 * PATIENCE).await.unwrap();
    assert_eq!(fleet.report().duplicate_configures, 0);
    assert_eq!(process.series().len(), before);
    assert!(process.exited().is_none());
    assert_eq!(process.metric("quartermaster_actor_endings_total"), 0);
    assert_log_is_ours(&process);
}

#[tokio::test]
#[ignore = "long: 50,000 servers"]
async fn fifty_thousand_identities_make_no_new_series_and_memory_stays_bounded() {
    let site = Site::new();
    // Each server fails with a different message.
    site.helper_also("echo no role for $identity >&2; exit 1");
    let mut process = site.run();
    process.ready().await;
    let before: BTreeSet<String> = process.series().iter().map(|line| name_and_labels(line)).collect();
    let failing = site.servers("odd", 20, |_| ()).await;
    eventually("all odd ones have failed", || process.fleet("failed_total") >= 20).await;
    let client = publisher(&site).await;
    for thousand in 0..50 {
        for number in 0..1000 {
            let identity = format!("ghost{thousand}-{number}.example.net");
            client.publish(SUBJECT, started(&identity).into()).await.unwrap();
        }
        client.flush().await.unwrap();
        let status = process.status();
        assert_eq!(status["link"]["connected"], true, "{status}");
    }
    let known = |process: &Process| {
        let fleet = process.status()["fleet"].clone();
        ["waiting", "provisioning", "retrying"].iter().filter_map(|key| fleet[key].as_u64()).sum::<u64>()
    };
    let gone = |process: &Process| {
        process.metric("quartermaster_dropped_sightings_total")
            + process.metric("quartermaster_hosts_aged_out_total")
    };
    eventually("all are known or counted", || known(&process) + gone(&process) >= 49_900).await;
    let after: BTreeSet<String> = process.series().iter().map(|line| name_and_labels(line)).collect();
    assert_eq!(after.symmetric_difference(&before).collect::<Vec<_>>(), Vec::<&String>::new());
    let resident = process.resident();
    assert!(resident < 300 * 1024 * 1024, "{resident} bytes resident");
    assert_eq!(failing.stats().configures, 0);
    assert!(process.exited().is_none());
}

/// Publishes startup events of servers that don't exist: first a burst, then 500 or 2,500 per second.
fn make_up_servers(client: async_nats::Client) -> tokio::task::JoinHandle<()> {
    tokio::spawn(async move {
        let mut tick = tokio::time::interval(Duration::from_millis(100));
        for number in 0..300_000 {
            let event = started(&format!("forged{number}.example.net"));
            client.publish(SUBJECT, event.into()).await.unwrap();
            if number > sized(6_000, 30_000) && number % sized(50, 250) == 0 {
                tick.tick().await;
            }
        }
        panic!("the flood ended before the servers were provisioned");
    })
}

#[tokio::test]
async fn servers_are_provisioned_while_one_connection_makes_up_thousands_of_others() {
    let site = Site::new();
    let mut process = site.run();
    process.ready().await;
    let flood = make_up_servers(publisher(&site).await);
    eventually("thousands wait", || process.fleet("waiting") >= sized(4_000, 20_000)).await;
    let fleet = site.servers("web", 5, |_| ()).await;
    fleet.wait_until_all_provisioned(PATIENCE).await.unwrap();
    eventually("they serve", || process.fleet("serving") == 5).await;
    assert!(!flood.is_finished(), "the flood went on until then");
    flood.abort();
    let resident = process.resident();
    assert!(resident < 300 * 1024 * 1024, "{resident} bytes resident");
    // They never replied, so they are forgotten and not counted as failures.
    eventually("the made-up ones are forgotten", || process.fleet("waiting") == 0).await;
    // The flood can delay the broker so much that a call counts as a failure of the connection.
    let failed = process.fleet("failed_total");
    let cut_off = process.metric_with("quartermaster_cycle_ends_total", "cause=\"connection\"");
    assert!(failed <= cut_off && process.fleet("serving") == 5, "{}", process.status());
}

/// Replies to every discovery in the name of servers that don't exist, as fast as it can.
async fn forge_answers(client: async_nats::Client) {
    let mut requests = client.subscribe("provisioning.broadcast.agent.discovery").await.unwrap();
    client.flush().await.unwrap();
    tokio::spawn(async move {
        let mut number = 0;
        while let Some(message) = requests.next().await {
            let open = envelope::open_request(&message.payload).unwrap();
            for _ in 0..5000 {
                number += 1;
                let reply = envelope::Reply {
                    request: open.request.id.clone(),
                    sender: format!("forged{number}.example.net"),
                    agent: "discovery".to_owned(),
                    time: open.request.time,
                    payload: discovery::PONG.to_vec(),
                };
                let bytes = envelope::seal_reply(open.generation, &reply, None).unwrap();
                client.publish(open.reply_to.clone(), bytes.into()).await.unwrap();
            }
        }
    });
}

// Reading the status blocks its thread, and a discovery ends when the forged answers pause.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: needs the machine to itself"]
async fn servers_are_provisioned_while_one_connection_answers_for_thousands_of_others() {
    let site = Site::new();
    // Start before the first discovery, so that it finds them.
    forge_answers(publisher(&site).await).await;
    let mut process = site.run();
    process.ready().await;
    // On a busy machine, a discovery can end before it has read that many answers.
    let operator = publisher(&site).await;
    for tick in 1.. {
        if process.fleet("waiting") >= 200 {
            break;
        }
        assert!(tick < 1000, "hundreds must wait:\n{}", process.log());
        if tick % 80 == 0 {
            let request = json!({"who": "ann", "why": "more answers"}).to_string();
            operator.request("quartermaster.discover", request.into()).await.unwrap();
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let fleet = site.servers("web", 5, |_| ()).await;
    fleet.wait_until_all_provisioned(2 * PATIENCE).await.unwrap();
}

fn name_and_labels(line: &str) -> String {
    line.rsplit_once(' ').map_or(line, |(series, _)| series).to_owned()
}

#[tokio::test]
async fn a_thousand_machines_that_vanish_do_not_hold_up_fifty_that_stay() {
    let site = Site::new();
    let mut process = site.run();
    process.ready().await;
    let gone = |settings: &mut quartermaster_emulator::emulate::EmulatorSettings| {
        settings.faults = FaultPlan::parse("vanish=all").unwrap();
    };
    let vanished = site.servers("gone", 1000, gone).await;
    vanished.wait_until(PATIENCE, |stats| stats.vanished == 1000).await.unwrap();
    let stays = site.servers("web", 50, |_| ()).await;
    // Each of the 64 slots is used for two seconds by a server that doesn't reply, so it takes half a minute until the real ones
    // are reached.
    stays.wait_until_all_provisioned(2 * PATIENCE).await.unwrap();
    assert_eq!(stays.report().duplicate_configures, 0);
}

#[tokio::test]
async fn with_room_for_ten_two_hundred_servers_get_done_once_however_often_their_start_is_replayed() {
    let site = Site::new();
    let runs = site.path("runs");
    site.helper_also(&format!("echo $identity >> {}", runs.display()));
    let listener = publisher(&site).await;
    let mut starts = listener.subscribe(SUBJECT).await.unwrap();
    crate::support::link::settle(&listener).await;
    let inside = site
        .inside(|config| {
            config.roster.queue = 10;
            config.roster.in_flight = 20;
        })
        .await;
    let fleet = site.servers("web", 200, |_| ()).await;
    let mut recorded = Vec::new();
    while recorded.len() < 200 {
        recorded.push(starts.next().await.unwrap().payload);
    }
    let mut numbers = inside.scheduler.subscribe();
    let turned_away = numbers.wait_for(|now| now.turned_away > 0);
    tokio::time::timeout(PATIENCE, turned_away).await.expect("some are turned away").unwrap();
    fleet.wait_until_all_provisioned(2 * PATIENCE).await.unwrap();
    for _ in 0..50 {
        for event in &recorded {
            listener.publish(SUBJECT, event.clone()).await.unwrap();
        }
        listener.flush().await.unwrap();
    }
    // The startup event of this server comes after all repeated ones.
    let last = site.servers("last", 1, |_| ()).await;
    last.wait_until_all_provisioned(2 * PATIENCE).await.unwrap();
    let report = fleet.report();
    assert_eq!((report.totals.configures, report.totals.restarts), (200, 200));
    assert_eq!(report.duplicate_configures, 0);
    assert_eq!(std::fs::read_to_string(&runs).unwrap().lines().count(), 201);
    assert_eq!(inside.scheduler.snapshot().failed, 0);
}

#[tokio::test]
async fn a_server_whose_helper_always_fails_is_tried_ever_more_rarely_and_alone_in_it() {
    let site = Site::new();
    let runs = site.path("runs");
    site.helper_also(&format!(
        "case $identity in bad*) date +%s%N >> {}; echo no such role >&2; exit 1;; esac",
        runs.display()
    ));
    let inside = site
        .inside(|config| {
            config.roster.retry.first = Duration::from_millis(500);
            config.roster.retry.cap = Duration::from_secs(4);
        })
        .await;
    let bad = site.servers("bad", 1, |_| ()).await;
    let good = site.servers("good", 30, |_| ()).await;
    good.wait_until_all_provisioned(PATIENCE).await.unwrap();
    let tries = || -> Vec<u128> {
        let text = std::fs::read_to_string(&runs).unwrap_or_default();
        text.lines().map(|line| line.parse().unwrap()).collect()
    };
    eventually("it was tried five times", || tries().len() >= 5).await;
    let tries = tries();
    let waits: Vec<u128> =
        tries.windows(2).map(|pair| pair.last().unwrap() - pair.first().unwrap()).collect();
    // The delay doubles from 500 ms, and jitter takes off a quarter at most. Load only adds to a wait.
    for (wait, least) in waits.iter().zip([375, 750, 1500, 3000].map(Duration::from_millis)) {
        assert!(*wait >= least.as_nanos(), "waits do not grow: {waits:?}");
    }
    let bad1 = Identity::parse("bad1.example.net").unwrap();
    let view = inside.scheduler.host(bad1).await.unwrap().expect("it is listed");
    let failure = view.failure.expect("with its last failure");
    assert_eq!(failure.cause, "helper");
    assert!(failure.error.contains("exit"), "{}", failure.error);
    let counts = inside.scheduler.snapshot().counts;
    assert!(counts.retrying + counts.failed <= 1, "{counts:?}");
    assert_eq!((good.stats().repeated_configures, bad.stats().configures), (0, 0));
}

#[tokio::test]
async fn steps_that_fail_twice_are_tried_again_however_old_the_process() {
    let site = Site::new();
    site.yaml("helper_timeout: 5s");
    let inside = site.inside(|config| config.broker.connect_timeout = Duration::from_secs(1)).await;
    // Idle for longer than any of these time limits.
    tokio::time::sleep(Duration::from_secs(6)).await;
    let fleet = site
        .servers("web", 3, |settings| {
            settings.faults = FaultPlan::parse("abort_configure:2=all").unwrap();
        })
        .await;
    fleet.wait_until_all_provisioned(PATIENCE).await.unwrap();
    assert_eq!((fleet.stats().configures, fleet.stats().repeated_configures), (3, 0));
    assert_eq!(inside.scheduler.snapshot().failed, 0);
}
