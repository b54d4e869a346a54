//! Tests what a backup must not contain, and who can't get one.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};

use async_nats::RequestErrorKind;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use super::{backup, names_in, unpack};
use crate::admission::single::{TOKEN, start};
use crate::control::site::{client, good};
use crate::slow::runbooks::scene::Scene;
use crate::support::site::Site;

/// The forms in which a key from this seed or PEM file could be stored.
fn forms_of(key: &str) -> [Vec<u8>; 2] {
    let lines: Vec<_> = key.lines().filter(|line| !line.starts_with('-')).collect();
    let bytes = hex::decode(key.trim()).unwrap_or_else(|_| STANDARD.decode(lines.concat()).unwrap());
    [lines[1.min(lines.len() - 1)].into(), bytes]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn archive_has_no_signing_or_root_key() {
    for (mut scene, keys, list) in [
        (Scene::tokens(), &["issuer.seed", "signer.seed"][..], "issued-tokens.jsonl"),
        (Scene::certificates(), &["ca.key"], "issued-certificates.jsonl"),
    ] {
        let _machine = scene.serving().await;
        let (state, file, unpacked) = (scene.path("state"), scene.path("backup"), scene.path("unpacked"));
        for key in keys {
            fs::copy(scene.path(key), state.join(key)).unwrap();
        }
        symlink(scene.path(keys[0]), state.join("audit.log")).unwrap();

        // The command finds the state through the configuration in the current directory.
        let ran = scene.try_run(&format!("quartermaster backup {}", file.display())).await;
        assert!(
            ran.code == Some(0) && ran.err.contains(&format!("audit.log, {}", keys.join(", "))),
            "{ran:?}"
        );

        unpack(&file, &unpacked);
        let expected = ["journal.key", "journal.redb", "restored", list].map(str::to_owned);
        assert_eq!(names_in(&unpacked), BTreeSet::from(expected));
        assert!(fs::read_to_string(unpacked.join(list)).unwrap().contains("web1.example.net"));

        let content: Vec<u8> =
            names_in(&unpacked).iter().flat_map(|name| fs::read(unpacked.join(name)).unwrap()).collect();
        let content = hex::encode(content);
        for key in keys {
            assert!(
                forms_of(&scene.read(key)).iter().all(|form| !content.contains(&hex::encode(form))),
                "{key}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn neither_admin_token_nor_broker_gets_a_backup() {
    let site = Site::new();
    let process = start(&site, "").await;
    let body = r#"{"who": "ann", "why": "test"}"#;
    assert_eq!(process.post("/api/v1/pause", TOKEN, body).unwrap().0, 200);

    assert_eq!(process.post("/api/v1/backup", TOKEN, body).unwrap().0, 404);
    assert_eq!(process.get("/api/v1/backup").unwrap().0, 404);

    let client = client(&site).await;
    let endpoints = good(&client, "$SRV.INFO.quartermaster", json!({})).await["endpoints"].take();
    let subjects: Vec<_> =
        endpoints.as_array().unwrap().iter().map(|it| it["subject"].as_str().unwrap()).collect();
    assert!(
        subjects.contains(&"quartermaster.pause") && !subjects.concat().contains("backup"),
        "{subjects:?}"
    );
    let refused = client.request("quartermaster.backup", body.into()).await.unwrap_err();
    assert_eq!(refused.kind(), RequestErrorKind::NoResponders);

    let socket = fs::metadata(site.path("state/backup.sock")).unwrap();
    assert_eq!(socket.permissions().mode() & 0o777, 0o600);
    backup(&site.path("state"), &site.path("backup")).await;
}
