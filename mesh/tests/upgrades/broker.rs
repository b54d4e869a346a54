//! The entries on the broker, and the operator's folder.

use std::collections::BTreeMap;
use std::fs;

use async_nats::{HeaderMap, jetstream};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use nkeys::KeyPair;
use quartermaster_common::clock::now;
use quartermaster_mesh::broker::entries::read_entries;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::key::{self, ASSIGNMENTS, CONFIG, REGISTRY};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::sample::{FIRST, RELEASES, SECOND, Sample};
use crate::support::engine::eventually_blocking;

const MOTD: &str = "web1/root/etc/motd.d/motd";

fn with_broker(release: &'static str) -> Sample {
    let mut sample = Sample::unpack(release);
    sample.start_broker();
    sample
}

fn controller(sample: &Sample) -> KeyPair {
    KeyPair::from_seed(sample.read("site/controller.nk").trim()).unwrap()
}

/// A signature as the protocol's documentation of the first release describes it.
fn old_signature(signer: &KeyPair, bucket: &str, key: &str, value: &[u8]) -> String {
    let text = format!("mesh-sig/1\n$KV.{bucket}.{key}\n{}", hex::encode(Sha256::digest(value)));
    format!("v1.{}.{}", signer.public_key(), STANDARD.encode(signer.sign(text.as_bytes()).unwrap()))
}

async fn put(sample: &Sample, bucket: &str, key: &str, (name, header): (&str, &str), value: &[u8]) {
    let connection =
        sample.connect(if bucket == CONFIG { &Account::Config } else { &Account::Controller }).await;
    let mut headers = HeaderMap::new();
    headers.insert(name, header);
    let context = jetstream::new(connection.client().clone());
    let stored = context.publish_with_headers(key::kv_subject(bucket, key), headers, value.to_vec().into());
    stored.await.unwrap().await.unwrap();
}

async fn values(sample: &Sample, bucket: &str) -> BTreeMap<String, Option<Bytes>> {
    let entries = read_entries(&sample.connect(&Account::Controller).await, bucket, ">").await.unwrap();
    entries.into_iter().map(|entry| (entry.key, entry.value)).collect()
}

/// One member of each module in the output of `show`.
fn each(shown: &Value, member: &str) -> Vec<Value> {
    shown["modules"].as_array().unwrap().iter().map(|module| module[member].clone()).collect()
}

#[tokio::test]
async fn init_keeps_values_and_serials() {
    for release in RELEASES {
        let sample = with_broker(release);
        // Without it, a registry that was reset to its defaults has no key for deposits.
        fs::write(sample.at("site/site.json"), "{}").unwrap();
        let before = (values(&sample, ASSIGNMENTS).await, values(&sample, REGISTRY).await);
        let done = sample.operate_json("init");
        let counts = ["assignments", "registry"].map(|what| done["signed"][what].as_array().unwrap().len());
        assert_eq!(counts, if release == FIRST { [5, 13] } else { [0, 0] });
        assert_eq!((&done["not_signed"], &done["registered"]), (&json!([]), &json!([])));
        assert_eq!((values(&sample, ASSIGNMENTS).await, values(&sample, REGISTRY).await), before);

        let (shown, stored) = (sample.operate_json("show"), sample.json("seen/show.json"));
        for member in ["module", "serial", "provisioning", "disbelieved", "needs", "report"] {
            assert_eq!(each(&shown, member), each(&stored, member), "{release} {member}");
        }
        assert_eq!(shown["registry"], json!([]));
        assert_eq!(sample.operate_json("init")["signed"], json!({"assignments": [], "registry": []}));
        assert_eq!(sample.json("site/site.json")["format"], 2);
    }
}

#[test]
fn machine_asks_for_init_and_then_follows() {
    let sample = with_broker(FIRST);
    assert_eq!(each(&sample.operate_json("show"), "state"), ["rejected"; 5]);
    let _programs = [sample.engine(), sample.client()].map(|line| sample.start(&line));
    eventually_blocking("the report says what to do", || {
        sample.report("motd").to_string().contains("run `quartermaster-mesh init`")
    });
    assert_eq!(sample.files("web1/root"), sample.files("seen/root-web1"));

    let said = sample.operate("init");
    for machine in ["db1", "web1"] {
        assert!(
            said.contains(&format!("quartermaster-mesh vault register provisioner.{machine} KEY")),
            "{said}"
        );
    }
    sample.operate("config set web1 motd greeting changed");
    eventually_blocking("the value reaches its file", || sample.read(MOTD) == "changed\n");
    sample.operate("unassign web1 motd");
    eventually_blocking("the file is removed", || !sample.at(MOTD).exists());
}

#[tokio::test]
async fn init_signs_nothing_doubtful() {
    let sample = with_broker(FIRST);
    let (ours, millis) = (controller(&sample), now().nanos() / 1_000_000);
    let assignment = |module: &str, serial: i64| {
        json!({"node": "web1", "module": module, "serial": serial}).to_string().into_bytes()
    };
    let signed = |signer, key, value: Vec<u8>| (old_signature(signer, ASSIGNMENTS, key, &value), value);
    let stranger = KeyPair::new_user();
    let changed =
        (signed(&ours, "web1.changed", assignment("changed", millis)).0, assignment("changed", millis + 1));
    let entries = [
        ("web1.changed", changed, "not valid"),
        ("web1.foreign", signed(&stranger, "web1.foreign", assignment("foreign", millis)), "not trusted"),
        ("web1.gone", signed(&ours, "web1.gone", assignment("gone", millis - 3_600_000)), "replay"),
        ("web1.good", signed(&ours, "web1.good", assignment("good", millis)), ""),
        ("web1.newer", ("v2.a.b.c".to_owned(), assignment("newer", millis)), "newer version"),
        ("web2.moved", signed(&ours, "web1.moved", assignment("moved", millis)), "not valid"),
    ];
    for (key, (signature, value), _) in &entries {
        put(&sample, ASSIGNMENTS, key, ("Mesh-Sig", signature), value).await;
    }
    let done = sample.operate_json("init");
    for (key, _, why) in entries {
        let refusal = done["not_signed"].as_array().unwrap().iter().find(|refusal| refusal["key"] == key);
        assert!(
            refusal.map_or("", |refusal| refusal["why"].as_str().unwrap()).contains(why),
            "{key}: {done}"
        );
        let is_signed = done["signed"]["assignments"].as_array().unwrap().contains(&json!(key));
        assert_eq!(is_signed, why.is_empty(), "{key}");
    }
    let shown = sample.operate_json("show");
    assert_eq!(each(&shown, "disbelieved").iter().filter(|why| !why.is_null()).count(), 4, "{shown}");
}

#[tokio::test]
async fn replayed_registry_entry_is_not_signed() {
    let sample = Sample::upgraded(FIRST);
    let value = values(&sample, REGISTRY).await["secret"].clone().unwrap();
    let signature = old_signature(&controller(&sample), REGISTRY, "secret", &value);
    put(&sample, REGISTRY, "secret", ("Mesh-Sig", &signature), &value).await;
    let done = sample.operate_json("init");
    assert_eq!((&done["signed"]["registry"], &done["registered"]), (&json!([]), &json!(["secret"])));
}

#[tokio::test]
async fn newer_entries_are_not_used() {
    let sample = Sample::upgraded(SECOND);
    let _programs = [sample.engine(), sample.client()].map(|line| sample.start(&line));
    sample.operate("config set web1 motd greeting first");
    eventually_blocking("the value reaches its file", || sample.read(MOTD) == "first\n");
    put(&sample, CONFIG, "web1.motd.greeting", ("Mesh-Format", "3"), b"\"newer\"").await;
    // A later change of the same module shows which value the client has.
    fs::write(sample.at("catalogue/motd/templates/t"), "${config:greeting} ${config:name}\n").unwrap();
    sample.operate("config set web1 motd name ann");
    sample
        .operate("assign web1 motd --module catalogue/motd/module.json --templates catalogue/motd/templates");
    eventually_blocking("the file is written again", || sample.read(MOTD).contains("ann"));
    assert_eq!(sample.read(MOTD), "first ann\n");

    let refusal = |line| String::from_utf8(sample.run(&sample.operator(line)).stderr).unwrap();
    put(&sample, REGISTRY, "secret", ("Mesh-Sig", "v2.a.b.c"), b"{}").await;
    assert!(refusal("init").contains("its signature has version 2"));
    put(&sample, ASSIGNMENTS, "web1.motd", ("Mesh-Format", "3"), b"{}").await;
    for line in ["init", "show", "unassign web1 motd"] {
        assert!(refusal(line).contains("web1.motd has format 3"), "{line}");
    }
}
