//! Commands that a broker delivers late.

use async_nats::{Client, HeaderMap};
use futures::StreamExt as _;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::site::{Instance, ask, by, client, good, heard, verb};
use crate::support::site::Site;

async fn order(site: &Site, name: &str) -> Value {
    let ran =
        verb(&[name, "--reason=a move", "--json", "--timeout=20s", "--server", &site.broker.url()]).await;
    assert_eq!(ran.code, Some(0), "{ran:?}");
    ran.json()
}

#[tokio::test]
async fn late_command_does_not_undo_a_newer_one() {
    let site = Site::new();
    let client = client(&site).await;
    let mut instance = Instance::start(&site, "prov1.example.net", "");
    instance.answers(&client).await;

    for (earlier, later) in [("pause", "resume"), ("resume", "pause")] {
        let subject = format!("quartermaster.{earlier}");
        let mut copies = client.subscribe(subject.clone()).await.unwrap();
        heard(&client).await;
        order(&site, earlier).await;
        let copy = serde_json::from_slice(&copies.next().await.unwrap().payload).unwrap();
        order(&site, later).await;

        let (reply, code) = ask(&client, &subject, copy).await;

        assert_eq!(code.as_deref(), Some("409"), "{earlier} after {later}: {reply}");
        assert_eq!(instance.audited().last().unwrap()["outcome"], "not_now");
        let status = good(&client, "quartermaster.status", json!({})).await;
        assert_eq!(status["run_state"]["paused"].is_object(), later == "pause", "{status}");
    }

    let sender = instance.audited()[0]["who"].clone();
    let without_time = by(sender.as_str().unwrap(), "a script");
    assert_eq!(good(&client, "quartermaster.resume", without_time).await["changed"], true);
}

/// Answers like an instance of 0.2.0, which refuses fields that it doesn't know. Returns the subject of the
/// first `pause` that it follows.
async fn old_instance(client: &Client) -> JoinHandle<String> {
    let mut requests = client.subscribe("quartermaster.>").await.unwrap();
    let responder = client.clone();

    let answering = tokio::spawn(async move {
        loop {
            let request = requests.next().await.unwrap();
            let Some(inbox) = request.reply else { continue };
            let fields: Value = serde_json::from_slice(&request.payload).unwrap_or_default();
            let has_time = fields.get("sent_ms").is_some();

            let mut headers = HeaderMap::new();
            let mut body = json!({
                "instance": "old.example.net", "verb": "pause", "changed": true, "in_flight": 0,
                "run_state": {"paused": null, "leading": true, "draining": false, "says": "paused"},
            });
            if has_time {
                headers.insert("Nats-Service-Error", "unknown field");
                body["error"] =
                    json!({"code": "bad_input", "status": 400, "message": "unknown field", "at": "/sent_ms"});
            }
            responder.publish_with_headers(inbox, headers, body.to_string().into()).await.unwrap();

            if request.subject.starts_with("quartermaster.pause") && !has_time {
                return request.subject.to_string();
            }
        }
    });

    heard(client).await;
    answering
}

#[tokio::test]
async fn only_old_instances_get_the_repeat() {
    let site = Site::new();
    let client = client(&site).await;
    let mut instance = Instance::start(&site, "prov1.example.net", "");
    instance.answers(&client).await;
    let old = old_instance(&client).await;

    // The command waits a twentieth of its timeout for instances that it hasn't heard of.
    let url = site.broker.url();
    let ran = verb(&["pause", "--reason=a move", "--json", "--timeout=100s", "--server", &url]).await;

    assert_eq!(ran.code, Some(0), "{ran:?}");
    let repeated = tokio::time::timeout(crate::support::site::PATIENCE, old).await.expect("it is repeated");
    assert_eq!(repeated.unwrap(), "quartermaster.pause.old.example.net");
    assert_eq!(instance.audited().len(), 1);
}

/// Only a request to all is stored for the instances that start later.
#[tokio::test]
async fn old_cluster_is_paused_as_a_whole() {
    let site = Site::new();
    let client = client(&site).await;
    let old = old_instance(&client).await;

    order(&site, "pause").await;

    assert_eq!(old.await.unwrap(), "quartermaster.pause");
}

#[tokio::test]
async fn repeat_does_not_hide_a_silent_instance() {
    let site = Site::new();
    let client = client(&site).await;
    let _old = old_instance(&client).await;

    // This instance answers the first ping, and nothing after it.
    let mut pings = client.subscribe("quartermaster.ping").await.unwrap();
    client.flush().await.unwrap();
    let stuck = client.clone();
    tokio::spawn(async move {
        let inbox = pings.next().await.unwrap().reply.unwrap();
        stuck.publish(inbox, r#"{"instance": "stuck.example.net"}"#.into()).await.unwrap();
    });
    let ran = verb(&["pause", "--reason=a move", "--timeout=20s", "--server", &site.broker.url()]).await;

    assert_eq!(ran.code, Some(1), "{ran:?}");
    assert!(format!("{ran:?}").contains("stuck.example.net"), "{ran:?}");
}
