//! Follows `docs/mesh/programs.md` in a mesh with its own broker, like a program that uses none of our types.

use std::fs;

use async_nats::{Client, ConnectOptions, HeaderMap};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use crypto_box::aead::OsRng;
use futures::StreamExt as _;
use nkeys::KeyPair;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::support::{Fleet, Ready, Team};

async fn log_in(team: &Team, account: &str) -> Client {
    let credentials = fs::read_to_string(team.at(&format!("mesh/accounts/{account}"))).unwrap();
    let options = ConnectOptions::with_credentials(&credentials).unwrap();
    options.custom_inbox_prefix(format!("_INBOX_{account}")).connect(team.servers()).await.unwrap()
}

#[tokio::test]
async fn tool_runner_reads_and_follows_values() {
    let team = Team::running("").await;
    team.write_app("site", "${config:title}", Value::Null);
    team.write_site("web1", "first");
    team.ok("apply site").await;
    let _machine = team.machines("web1", "first").await;
    team.ok("machine add web1").await;

    let runner = log_in(&team, "toolrunner.web1").await;
    let mut changes = runner.subscribe("prov.changed.web1.>").await.unwrap();
    let title = async || {
        let request = r#"{"module":"app","kind":"config","key":"title"}"#;
        runner.request("prov.ask.web1", request.into()).await.ok().map(|reply| reply.payload)
    };
    Fleet::until(Some(r#"{"value":"first"}"#.into()), &title).await;

    team.ok("config set web1 app title second").await;
    let mut change = changes.next().await.unwrap();
    while change.payload == r#"{"kind":"config"}"# {
        change = changes.next().await.unwrap();
    }
    assert_eq!(change.subject.as_str(), "prov.changed.web1.app");
    assert_eq!(change.payload, r#"{"kind":"config","key":"title"}"#);
    assert_eq!(title().await.unwrap(), r#"{"value":"second"}"#);
}

#[tokio::test]
async fn helper_deposits_a_credential() {
    let mut team = Team::running("").await;
    let provision = json!({
        "provision": "postgres", "provider": "db", "credential": "issued", "name": "token", "path": "/etc/app.conf",
    });
    team.write("site/modules/app/module.json", json!({"provisions": [provision]}).to_string());
    team.write("site/modules/db/module.json", json!({"provides": ["postgres"]}).to_string());
    team.sh("mkdir site/modules/app/templates site/modules/db/templates");
    team.write("site/mesh.yaml", "assignments: {web1: [app], db1: [db]}\n");
    team.ok("apply site").await;
    team.ok("machine add db1 --provider db").await;

    team.kill("vault");
    let box_key = team.ok("vault init --store mesh/vault/store --key-file mesh/vault/key").await;
    let box_key = crypto_box::PublicKey::from_slice(&STANDARD.decode(box_key).unwrap()).unwrap();
    team.start("vault", "vault");
    team.wait_for(Ready::Vault).await;

    let helper = log_in(&team, "provider.db1.db").await;
    let signer = KeyPair::new_user();
    let deposit = async |consumer: &str| -> Value {
        let subject = "mesh-vault.put.provider.db1.db";
        let sealed = STANDARD.encode(box_key.seal(&mut OsRng, b"issued token").unwrap());
        let body = json!({"name": format!("provision/db/postgres/{consumer}"), "box": sealed}).to_string();

        let time = quartermaster_common::clock::now().nanos() / 1_000_000;
        let text = format!("mesh-sig/1\n{time}\n{subject}\n{}", hex::encode(Sha256::digest(&body)));
        let signature = STANDARD.encode(signer.sign(text.as_bytes()).unwrap());
        let mut headers = HeaderMap::new();
        headers.insert("Mesh-Sig", format!("v1.{}.{time}.{signature}", signer.public_key()));

        let reply = helper.request_with_headers(subject, headers, body.into()).await.unwrap();
        serde_json::from_slice(&reply.payload).unwrap()
    };

    assert!(deposit("web1/app").await["refused"].as_str().unwrap().contains("vault register"));
    team.ok(&format!("vault register provider.db1.db {}", signer.public_key())).await;
    assert!(
        deposit("web2/app").await["refused"]
            .as_str()
            .unwrap()
            .contains("does not request an issued credential")
    );
    assert!(deposit("web1/app").await["version"].is_u64());

    team.ok(r#"bind web1 app postgres {"state":"bound","as":"app","user":"app","values":{}}"#).await;
    team.machines("web1", "issued token").await;
}
