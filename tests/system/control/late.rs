//! Commands that a broker delivers late.

use futures::StreamExt as _;
use serde_json::{Value, json};

use super::site::{Instance, ask, by, client, good, heard, operation};
use crate::support::site::Site;

async fn order(site: &Site, name: &str) -> Value {
    let ran =
        operation(&[name, "--reason=a move", "--json", "--timeout=20s", "--server", &site.broker.url()])
            .await;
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
