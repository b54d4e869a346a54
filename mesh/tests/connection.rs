//! Tests our bucket watchers with a real broker whose users have exactly the permissions of the mesh's
//! accounts.

use std::time::Duration;

use async_nats::{Client, jetstream};
use base64::Engine as _;
use bytes::Bytes;
use futures::StreamExt as _;
use quartermaster_common::clock::now;
use quartermaster_mesh::broker::fetch::Fetcher;
use quartermaster_mesh::broker::{BrokerConnection, StreamEvent, StreamFilter, watch};
use quartermaster_mesh::client::vault::{VaultClient, VaultReply};
use quartermaster_mesh::sealed::seal;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::key;
use quartermaster_mesh_proto::plan::Reference;
use quartermaster_mesh_proto::registry::{RegistryEntry, ValueSource, VaultSource};
use quartermaster_mesh_proto::report::MissingReason;
use quartermaster_mesh_proto::signature::next_serial;
use quartermaster_mesh_proto::vault::{GetReply, GetRequest};
use quartermaster_mesh_render::archive::FetchError;
use tokio::sync::mpsc;

use crate::support::{MeshBroker, vault_site::machine_key};

/// Time limit for expected messages.
const LIMIT: Duration = Duration::from_mins(1);

fn node(name: &str) -> Account {
    Account::Client { node: name.to_owned() }
}

/// Creates a bucket as controller.
async fn bucket(controller: &Client, name: &str) {
    let config = jetstream::stream::Config {
        name: format!("KV_{name}"),
        subjects: vec![format!("$KV.{name}.>")],
        max_messages_per_subject: 1,
        allow_rollup: true,
        deny_delete: true,
        allow_direct: true,
        ..jetstream::stream::Config::default()
    };
    jetstream::new(controller.clone()).create_stream(config).await.unwrap();
}

/// Writes an entry and waits until it is stored.
async fn put(client: &Client, bucket: &str, key: &str, body: &str) {
    let context = jetstream::new(client.clone());
    let body = Bytes::copy_from_slice(body.as_bytes());
    context.publish(key::kv_subject(bucket, key), body).await.unwrap().await.unwrap();
}

async fn delete(client: &Client, bucket: &str, key: &str) {
    let mut headers = async_nats::HeaderMap::new();
    headers.insert("KV-Operation", "DEL");
    let context = jetstream::new(client.clone());
    context
        .publish_with_headers(key::kv_subject(bucket, key), headers, Bytes::new())
        .await
        .unwrap()
        .await
        .unwrap();
}

/// A watcher and its events in short form.
struct Watcher(mpsc::Receiver<StreamEvent>);

impl Watcher {
    async fn start(broker: &MeshBroker, account: &Account, target: StreamFilter) -> Self {
        let (sender, receiver) = mpsc::channel(16);
        let connection = broker.connect(account).await;
        tokio::spawn(watch(connection, target, sender));
        Self(receiver)
    }

    async fn next(&mut self) -> String {
        let told = tokio::time::timeout(LIMIT, self.0.recv()).await.expect("nothing came").expect("it ended");
        let shown = |entry: &quartermaster_mesh::broker::StreamEntry| {
            let key = entry.subject.splitn(3, '.').nth(2).unwrap().to_owned();
            let body = entry.body.as_ref().map(|body| String::from_utf8_lossy(body).into_owned());
            body.map_or(format!("{key} deleted"), |body| format!("{key}={body}"))
        };
        match &told {
            StreamEvent::Begun(entries) => format!("begun {entries}"),
            StreamEvent::Entry(entry) => shown(entry),
            StreamEvent::Misdirected(entry) => format!("misdirected {}", shown(entry)),
            StreamEvent::Lost => "lost".to_owned(),
            StreamEvent::NoBucket => "no bucket".to_owned(),
        }
    }

    async fn expect(&mut self, expected: &[&str]) {
        for text in expected {
            assert_eq!(self.next().await, *text);
        }
    }
}

#[tokio::test]
async fn a_client_watches_its_own_keys_of_any_bucket_and_hears_what_changes() {
    let accounts = [node("web1"), node("web2"), Account::Config, Account::Controller];
    let broker = MeshBroker::start(&accounts);
    let controller = broker.connect(&Account::Controller).await;
    let config = broker.connect(&Account::Config).await;
    let mut own = Watcher::start(&broker, &node("web1"), StreamFilter::bucket(key::CONFIG, "web1.>")).await;
    own.expect(&["no bucket"]).await;
    bucket(controller.client(), key::CONFIG).await;
    loop {
        match own.next().await.as_str() {
            "no bucket" => {}
            other => break assert_eq!(other, "begun 0"),
        }
    }
    put(config.client(), key::CONFIG, "web2.forge.port", "1").await;
    // One after the other, because the bucket only keeps the last value of each key.
    put(config.client(), key::CONFIG, "web1.forge.port", "3000").await;
    own.expect(&["web1.forge.port=3000"]).await;
    put(config.client(), key::CONFIG, "web1.forge.port", "3001").await;
    own.expect(&["web1.forge.port=3001"]).await;
    delete(config.client(), key::CONFIG, "web1.forge.port").await;
    own.expect(&["web1.forge.port deleted"]).await;
    put(config.client(), key::CONFIG, "web1.forge.name", "\"x\"").await;
    // An account may only have one consumer there, so the second watcher takes it over.
    let mut second =
        Watcher::start(&broker, &node("web1"), StreamFilter::bucket(key::CONFIG, "web1.>")).await;
    second.expect(&["begun 2", "web1.forge.port deleted", "web1.forge.name=\"x\""]).await;
}

#[tokio::test]
async fn first_connection_is_not_taken_for_a_reconnect() {
    let broker = MeshBroker::start(&[node("web1"), Account::Controller]);
    bucket(broker.connect(&Account::Controller).await.client(), key::CONFIG).await;
    let (sender, receiver) = mpsc::channel(16);
    let mut watcher = Watcher(receiver);
    // On this single thread, the watch begins before the task runs that announces the connection.
    let connection = BrokerConnection::connect_once(broker.settings(&node("web1"))).await.unwrap();
    assert_eq!((connection.is_connected(), *connection.connects().borrow()), (true, 0));
    tokio::select! {
        () = watch(connection.clone(), StreamFilter::bucket(key::CONFIG, "web1.>"), sender) => panic!("the watch ended"),
        () = watcher.expect(&["begun 0"]) => {}
    }
    let requests = connection.client().statistics().out_messages.load(std::sync::atomic::Ordering::Relaxed);
    assert_eq!(requests, 1, "the first consumer is kept");
}

#[tokio::test]
async fn snapshot_begins_again_if_its_rest_is_purged() {
    let broker = MeshBroker::start(&[Account::Config, Account::Controller]);
    let (config, controller) =
        (broker.connect(&Account::Config).await, broker.connect(&Account::Controller).await);
    bucket(controller.client(), key::CONFIG).await;
    // More than flow control lets the broker send to a watcher that is not read.
    let value = "x".repeat(50_000);
    for number in 0..200 {
        put(config.client(), key::CONFIG, &format!("web{number}.forge.name"), &value).await;
    }
    let mut all = Watcher::start(&broker, &Account::Controller, StreamFilter::bucket(key::CONFIG, ">")).await;
    all.expect(&["begun 200"]).await;
    let stream = controller.jetstream().get_stream(format!("KV_{}", key::CONFIG)).await.unwrap();
    assert_eq!(stream.purge().await.unwrap().purged, 200);
    while all.next().await != "lost" {}
    all.expect(&["begun 0"]).await;
}

#[tokio::test]
async fn client_may_read_archive_from_object_store() {
    let broker = MeshBroker::start(&[node("web1"), Account::Controller]);
    let controller = broker.connect(&Account::Controller).await;
    let client = broker.connect(&node("web1")).await;
    let fetcher = Fetcher::new(Some(client));
    let reference: Reference = "nats-object:mesh-templates/forge/1.4 é.tar".parse().unwrap();
    assert_eq!(fetcher.fetch(&reference).await, Err(FetchError::Waiting(MissingReason::NoBucket)));
    let config = jetstream::stream::Config {
        name: "OBJ_mesh-templates".to_owned(),
        subjects: vec!["$O.mesh-templates.C.>".to_owned(), "$O.mesh-templates.M.>".to_owned()],
        allow_rollup: true,
        allow_direct: true,
        ..jetstream::stream::Config::default()
    };
    let context = jetstream::new(controller.client().clone());
    context.create_stream(config).await.unwrap();
    assert_eq!(fetcher.fetch(&reference).await, Err(FetchError::Waiting(MissingReason::Absent)));
    // Written like by any client of an object store: first the chunks, then the metadata.
    let archive: Vec<u8> = (0..300_000_u32).map(|at| u8::try_from(at % 251).unwrap()).collect();
    let chunks: Vec<&[u8]> = archive.chunks(128 * 1024).collect();
    for chunk in &chunks {
        let stored = context.publish("$O.mesh-templates.C.n1", Bytes::copy_from_slice(chunk)).await.unwrap();
        stored.await.unwrap();
    }
    let about = |more: &str| {
        let name = base64::engine::general_purpose::URL_SAFE.encode("forge/1.4 é.tar");
        let (size, chunks) = (archive.len(), chunks.len());
        let body = format!(
            r#"{{"name":"x","bucket":"mesh-templates","nuid":"n1","size":{size},"chunks":{chunks}{more}}}"#
        );
        (format!("$O.mesh-templates.M.{name}"), Bytes::from(body))
    };
    for (more, expected) in [
        ("", Ok(archive.clone())),
        (r#","deleted":true"#, Err(FetchError::Waiting(MissingReason::Absent))),
        (r#","size":300001"#, Err(FetchError::Waiting(MissingReason::NoAnswer))),
    ] {
        let (subject, body) = about(more);
        context.publish(subject, body).await.unwrap().await.unwrap();
        assert_eq!(fetcher.fetch(&reference).await, expected, "{more}");
    }
}

/// The default registry entry of the vault.
fn vault_source() -> VaultSource {
    let sources = RegistryEntry::defaults(None).into_iter().map(|entry| entry.source);
    let mut vaults =
        sources.filter_map(|source| if let ValueSource::Vault(vault) = source { Some(vault) } else { None });
    vaults.next().unwrap()
}

/// The reply in short form.
fn shown(answer: &VaultReply) -> String {
    match answer {
        VaultReply::Value(value, version) => {
            format!("{}@{version}", String::from_utf8_lossy(value.as_bytes()))
        }
        VaultReply::Absent => "absent".to_owned(),
        VaultReply::Refused(reason) => format!("refused {reason}"),
        VaultReply::Unproven(reason) => format!("unproven {reason}"),
        VaultReply::NoReply => "nothing".to_owned(),
    }
}

#[tokio::test]
async fn secret_request_names_its_sender_and_reply_is_encrypted() {
    let broker = MeshBroker::start(&[node("web1"), Account::Vault, Account::Controller]);
    let vault = broker.connect(&Account::Vault).await;
    let mut asked = vault.client().subscribe("mesh-vault.get.>").await.unwrap();
    let answers = vault.client().clone();
    let serving = tokio::spawn(async move {
        let mut boxes = Vec::new();
        let mut first_box = Vec::new();
        for round in 0..9 {
            let message = asked.next().await.unwrap();
            assert_eq!(message.subject.as_str(), "mesh-vault.get.provisioner.web1");
            let request = GetRequest::read(&message.payload).unwrap();
            assert_eq!((request.name.to_string().as_str(), request.revision), ("own/forge/pw", 81));
            let seal_version = |version| seal(&request.key, &request.answer(version, b"s3cret")).unwrap();
            let sealed = seal_version(3);
            let body = match round {
                0 => GetReply::Sealed { sealed: sealed.clone(), version: 3 }.encode(),
                1 => GetReply::Absent { reason: String::new() }.encode(),
                2 => GetReply::Refused { reason: "no".to_owned() }.encode(),
                // Encrypted for somebody else.
                3 => GetReply::Sealed {
                    sealed: seal(&[9; 32], &request.answer(3, b"s3cret")).unwrap(),
                    version: 3,
                }
                .encode(),
                4 => b"{}".to_vec(),
                5 => GetReply::Sealed { sealed: sealed.clone(), version: 4 }.encode(),
                6 => GetReply::Sealed { sealed: seal_version(u64::MAX), version: u64::MAX }.encode(),
                // The reply to the first request, repeated for this client and after its restart.
                _ => GetReply::Sealed { sealed: first_box.clone(), version: 3 }.encode(),
            };
            if round == 0 {
                first_box = sealed;
            }
            boxes.push(body.clone());
            answers.publish(message.reply.unwrap(), body.into()).await.unwrap();
        }
        boxes
    });
    let (source, name) = (vault_source(), "own/forge/pw".parse().unwrap());
    let client = VaultClient::new(broker.connect(&node("web1")).await, machine_key());
    let at = now();
    let latest = format!("s3cret@{}", next_serial(0, at) + 5 * 60 * 1_000);
    // The broker may not have the subscription yet.
    let first = || async { shown(&client.ask(&source, &name, 81, at).await) };
    quartermaster_test_support::wait::eventually_equals("s3cret@3".to_owned(), first).await;
    for expected in ["absent", "refused no", "nothing", "nothing", "nothing", &latest, "nothing"] {
        assert_eq!(shown(&client.ask(&source, &name, 81, at).await), expected);
    }
    let restarted = VaultClient::new(broker.connect(&node("web1")).await, machine_key());
    assert_ne!(client.public_key(), restarted.public_key());
    assert_eq!(shown(&restarted.ask(&source, &name, 81, now()).await), "nothing", "an old box does not open");
    let boxes = serving.await.unwrap();
    assert!(boxes.iter().all(|body| !body.windows(6).any(|part| part == b"s3cret")));
    assert_eq!(shown(&restarted.ask(&source, &name, 81, now()).await), "nothing", "nobody answers");
}
