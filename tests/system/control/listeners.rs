//! Tests that instances know which others receive the same requests, and that a command waits for all of those.

use std::time::Duration;

use futures::StreamExt as _;
use serde_json::{Value, json};

use super::site::{ask, client, heard, operation};
use crate::support::site::{PATIENCE, Site};

/// Pings the instance until it names these instances.
pub(super) async fn wait_for_names(client: &async_nats::Client, instance: &str, names: &Value) {
    let asking = async {
        while ask(client, &format!("quartermaster.ping.{instance}"), json!({})).await.0["instances"] != *names
        {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::time::timeout(PATIENCE, asking)
        .await
        .unwrap_or_else(|_| panic!("the instance never names {names}"));
}

#[tokio::test]
async fn command_waits_for_a_slower_instance_until_it_is_gone() {
    let site = Site::new();
    let mut process = site.run();
    process.ready().await;
    let client = client(&site).await;
    heard(&client).await;
    let own = ask(&client, "quartermaster.ping", json!({})).await.0["instance"].as_str().unwrap().to_owned();
    wait_for_names(&client, &own, &json!([own])).await;

    // It has the same name, as after a configuration was copied, and is two seconds away.
    let mut requests = client.subscribe("quartermaster.*").await.unwrap();
    let reply = json!({"instance": own, "id": "twin", "config": {}, "instances": [own, own]}).to_string();
    let twin = client.clone();
    let answering = tokio::spawn(async move {
        while let Some(request) = requests.next().await {
            let (twin, reply) = (twin.clone(), reply.clone());
            tokio::spawn(async move {
                if !request.reply.as_ref()?.contains("roll-call") {
                    tokio::time::sleep(Duration::from_secs(2)).await;
                }
                twin.publish(request.reply?, reply.into()).await.ok()
            });
        }
    });
    wait_for_names(&client, &own, &json!([own, own])).await;

    // With this timeout, the command waits for 15 s after the last reply, or for 1 s if it has all.
    let url = site.broker.url();
    let ran = operation(&["config", "--json", "--timeout", "300s", "--server", &url]).await;
    assert_eq!(ran.json()["answers"].as_array().map(Vec::len), Some(2), "{ran:?}");

    answering.abort();
    wait_for_names(&client, &own, &json!([own])).await;
}
