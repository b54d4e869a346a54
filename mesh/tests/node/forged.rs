//! Tests that a stolen client account can't affect other machines.

use std::time::Duration;

use async_nats::HeaderMap;
use bytes::Bytes;
use quartermaster_mesh_proto::key;
use quartermaster_mesh_proto::signature::{HEADER, sign};

use crate::support::{Site, eventually, never};

/// Misdirected replies and assignments that are unsigned, signed for another key or outdated have no effect
/// and are logged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stolen_account_cannot_change_another_machine() {
    let mut site = Site::running(&["web1", "web2"], 1).await;
    site.store("own/forge/pw", b"t58-secret");
    site.config("web2", "forge", "a", "\"right\"").await;
    let old = site.web2().module("forge").file("old", "${config:a}");
    site.assign(&old).await;
    site.says("web2", "forge", "applied old=written").await;
    let old_value = site.connection.get(key::ASSIGNMENTS, "web2.forge").await.unwrap();
    let module = site.web2().module("forge").file("a", "${config:a}");
    site.assign(&module).await;
    site.says("web2", "forge", "applied a=written").await;
    let right = site.connection.get(key::ASSIGNMENTS, "web2.forge").await.unwrap();

    // The serial was stored before the assignment was applied, so that a client killed now doesn't accept an
    // older assignment later.
    let seen = std::fs::read(site.web2().state().join("seen.json")).unwrap();
    let seen: serde_json::Value = serde_json::from_slice(&seen).unwrap();
    let next = site.next_serial();
    assert_eq!(seen["serials"]["web2.forge"], next - 1);

    // With web1's account, request replies that would be delivered to web2.
    let thief = site.broker.connect(&site.web1().account()).await;
    for elsewhere in [
        key::kv_subject(key::ASSIGNMENTS, "web2.forge"),
        key::kv_subject(key::CONFIG, "web2.forge.a"),
        key::kv_subject(key::APPLIED, "web2.forge"),
    ] {
        let own = key::kv_subject(key::NEEDS, "web1.x.config.a");
        thief.publish_with_reply(own, elsewhere, Bytes::from_static(b"x")).await.unwrap();
    }
    thief.flush().await.unwrap();
    site.tap
        .until(0, "the broker's answer lands as a value", |heard| {
            (heard.subject == key::kv_subject(key::CONFIG, "web2.forge.a")
                && heard.text().contains("\"seq\""))
            .then_some(())
        })
        .await;

    // Assignments that got past the broker's permissions but lack a valid signature.
    let subject = key::kv_subject(key::ASSIGNMENTS, "web2.forge");
    let forged = String::from_utf8(right.to_vec()).unwrap().replace("a.tpl", "b.tpl");
    let mut copied = HeaderMap::new();
    let other = key::kv_subject(key::ASSIGNMENTS, "web1.forge");
    copied.insert(HEADER, sign(&[7; 32], next, &other, forged.as_bytes()).as_str());
    let mut stranger = HeaderMap::new();
    stranger.insert(HEADER, sign(&[8; 32], next, &subject, forged.as_bytes()).as_str());
    let mut older = HeaderMap::new();
    older.insert(HEADER, sign(&[7; 32], next - 2, &subject, &old_value).as_str());
    let place = site.tap.here();
    for (headers, body, says) in [
        (HeaderMap::new(), Bytes::from(forged.clone()), "it is not signed"),
        (copied, Bytes::from(forged.clone()), "its signature is not valid"),
        (stranger, Bytes::from(forged), "it is signed with a key that is not trusted"),
        (older, old_value, "serial"),
    ] {
        site.connection.publish(&subject, headers, body).await;
        // The bucket only keeps the last one, so wait for each.
        eventually(&format!("the log says: {says}"), || site.web2().log().contains(says).then_some(())).await;
    }
    never(Duration::from_secs(2), || {
        let files = site.web2().files().into_iter().collect::<Vec<_>>();
        (files != [("a".to_owned(), "right".to_owned())]).then(|| format!("{files:?}"))
    })
    .await;
    assert_eq!(site.published(place, "web2", "forge"), Vec::<String>::new());
    // A restarted client doesn't accept them either. Properly signed assignments and values still work.
    site.machines[1].restart_client();
    site.config("web2", "forge", "a", "\"right\"").await;
    site.assign(&module.file("b", "more")).await;
    site.says("web2", "forge", "applied a=unchanged, b=written").await;
    site.check_secrets();
}
