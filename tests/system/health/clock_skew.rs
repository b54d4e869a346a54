//! Tests the note about servers whose startup event shows a wrong clock.

use quartermaster_common::clock;
use quartermaster_emulator::emulate::FaultPlan;
use quartermaster_proto::choria::event::{self, Event, EventFormat, EventKind};
use quartermaster_proto::choria::subject;

use super::servers::site_with_rules;
use super::{everywhere, on_the_web, run, start};
use crate::support::eventually;
use crate::support::site::Site;

const PROVISIONING: &str = "provision_mode_server";

/// Publishes these events, each with its server's name and the skew of its clock in seconds.
async fn announce(site: &Site, component: &str, events: &[(EventKind, &str, i64)]) {
    let client = async_nats::connect(site.broker.url()).await.unwrap();
    for &(kind, name, ahead) in events {
        let event = Event {
            kind,
            id: uuid::Uuid::new_v4().to_string(),
            identity: name.to_owned(),
            component: component.to_owned(),
            timestamp: clock::now().seconds() + ahead,
            version: None,
            new_version: None,
        };
        let payload = event::encode(&event, EventFormat::CloudEvent);
        client.publish(subject::event(kind, component), payload.into()).await.unwrap();
    }
    client.flush().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn slow_server_is_named_although_it_is_never_listed() {
    let site = Site::new();
    let process = start(&site).await;
    let faults = FaultPlan::parse("clock:-120m=all").unwrap();
    let _fleet = site.servers("web", 1, |settings| settings.faults = faults).await;

    everywhere(&site, &process, r"^\? no server has responded yet; clock skew on 1 server$").await;
    for text in [run(&site, "status").await.out, process.get("/").unwrap().1] {
        assert!(text.contains("web1.example.net is 2 h behind") && text.contains("set-ntp"), "{text}");
    }
    eventually("the log names it", || process.log().contains("clock of web1.example.net is 2 h behind"))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn fast_server_is_explained_by_host() {
    let site = Site::new();
    let process = start(&site).await;
    let faults = FaultPlan::parse("clock:120m=all").unwrap();
    let _fleet = site.servers("web", 1, |settings| settings.faults = faults).await;

    let page = || process.get("/hosts/web1.example.net").unwrap().1;
    eventually("the server's page has the skew", || page().contains("is 2 h ahead")).await;

    let text = run(&site, "host web1.example.net").await.out;
    assert!(text.contains("web1.example.net is 2 h ahead") && text.contains("set-ntp"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn answer_in_provisioning_mode_ends_the_note() {
    let site = Site::new();
    // The server stays in provisioning mode, and so publishes no further event.
    site.helper_also("exit 3");
    let process = start(&site).await;
    let _fleet = site.servers("web", 1, |_| ()).await;
    eventually("it fails", || process.fleet("retrying") == 1).await;

    announce(&site, PROVISIONING, &[(EventKind::Startup, "web1.example.net", -7200)]).await;
    eventually("the skew is noted", || process.log().contains("2 h behind")).await;

    run(&site, "discover --reason test").await;
    eventually("the note ends", || process.status()["clock_skews"]["hosts"] == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn false_events_change_no_exit_code_and_end_with_an_answer() {
    let site = site_with_rules();
    let process = start(&site).await;
    let _fleet = site.servers("web", 1, |_| ()).await;
    on_the_web(&process, "^✓ Healthy: 1 server in service, ready for renewal$").await;

    let events = [
        (EventKind::Alive, "old.example.net", -7200),
        (EventKind::Startup, "near.example.net", 20),
        (EventKind::Startup, "<b>\u{1b}[2J", 7200),
        (EventKind::Startup, "web1.example.net", 7200),
    ];
    announce(&site, "server", &events).await;
    on_the_web(&process, "^✓ 1 server in service.*clock skew on 1 server").await;
    assert_eq!(process.status()["clock_skews"]["latest"][0]["host"], "web1.example.net");

    let states = "any,bad,failing,renewal,deferred,outdated,unbound,absent,missing,broker,paused,unknown";
    assert_eq!(run(&site, &format!("status --fail-on {states}")).await.code, Some(0));

    // This sends the authorization check, which the server answers.
    run(&site, "diff web1.example.net").await;
    eventually("the note ends", || process.status()["clock_skews"]["hosts"] == 0).await;
}
