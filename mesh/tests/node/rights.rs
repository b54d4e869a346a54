//! Tests the permissions of the mesh's accounts on a real broker: each account tries everything that any
//! account may do.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_nats::{Client, ConnectOptions, Event};
use quartermaster_mesh::broker::{BrokerConnection, ConnectionSettings};
use quartermaster_mesh::operator::prepare;
use quartermaster_mesh_proto::accounts::{self, Account, matches};
use quartermaster_mesh_proto::key;
use tempfile::TempDir;

use crate::support::MeshBroker;

/// Connects with an account. Also returns the list of operations that the broker rejects.
async fn connect(broker: &MeshBroker, account: &Account) -> (Client, Refusals) {
    let seed = std::fs::read_to_string(broker.credentials(account)).unwrap();
    let refused: Refusals = Arc::default();
    let hear = Arc::clone(&refused);
    let client = ConnectOptions::with_nkey(seed)
        .custom_inbox_prefix(account.inbox_prefix())
        .event_callback(move |event| {
            let hear = Arc::clone(&hear);
            async move {
                if let Event::ServerError(error) = event {
                    hear.lock().unwrap().push(error.to_string());
                }
            }
        })
        .connect(broker.address())
        .await
        .unwrap();
    (client, refused)
}

type Refusals = Arc<Mutex<Vec<String>>>;

fn accounts() -> Vec<Account> {
    let node = |node: &str| node.to_owned();
    vec![
        Account::Client { node: node("web1.example") },
        Account::Client { node: node("web2") },
        Account::Engine { node: node("web1.example") },
        Account::Engine { node: node("web2") },
        Account::ToolRunner { node: node("web1.example") },
        Account::ToolRunner { node: node("web2") },
        Account::Vault,
        Account::Config,
        Account::Provider { node: node("web1.example"), module: "postgres".to_owned() },
        Account::Provider { node: node("web2"), module: "hub".to_owned() },
        Account::Controller,
    ]
}

/// A subject that matches a pattern.
fn example(pattern: &str) -> String {
    pattern
        .split('.')
        .map(|token| match token {
            "*" => "x",
            ">" => "y.z",
            token => token,
        })
        .collect::<Vec<_>>()
        .join(".")
}

/// Publishes a message that is certainly rejected and waits for the rejection. By then, all earlier
/// operations have been checked.
async fn judged(client: &Client, refused: &Refusals, last: &str) {
    client.publish(last.to_owned(), "".into()).await.unwrap();
    client.flush().await.unwrap();
    while !refused.lock().unwrap().iter().any(|text| text.contains(last)) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Accounts may publish and subscribe exactly as listed in the table of accounts.
#[tokio::test]
async fn accounts_have_exactly_their_permissions() {
    let dir = TempDir::new().unwrap();
    let broker = MeshBroker::start(dir.path(), &accounts());
    let grants: Vec<_> = accounts().iter().map(Account::grant).collect();
    let published: BTreeSet<String> =
        grants.iter().flat_map(|grant| &grant.publish).map(|pattern| example(pattern)).collect();
    let heard: BTreeSet<String> = grants.iter().flat_map(|grant| grant.subscribe.clone()).collect();
    for account in accounts() {
        let grant = account.grant();
        let (client, refused) = connect(&broker, &account).await;
        for subject in &published {
            client.publish(subject.clone(), "{}".into()).await.unwrap();
        }
        let mut subscribers = Vec::new();
        for subject in &heard {
            subscribers.push(client.subscribe(subject.clone()).await.unwrap());
        }
        judged(&client, &refused, "nobody.may.do.this").await;
        let refused = refused.lock().unwrap().clone();
        let is_refused = |what: &str, subject: &str| {
            let quoted = format!("\"{}\"", subject.to_lowercase());
            refused.iter().any(|text| {
                let text = text.to_lowercase();
                text.contains(what) && text.contains(&quoted)
            })
        };
        for subject in &published {
            let may = grant.publish.iter().any(|pattern| matches(pattern, subject));
            assert_eq!(
                !is_refused("publish", subject),
                may,
                "{} publishes {subject}: {refused:?}",
                account.name()
            );
        }
        for subject in &heard {
            let may = grant.subscribe.contains(subject);
            assert_eq!(!is_refused("subscription", subject), may, "{} hears {subject}", account.name());
        }
    }
}

/// Creates a consumer. Returns the broker's reply, or `None` if it rejects the request.
async fn consumer(
    client: &Client,
    stream: &str,
    (subject_name, subject_filter): (&str, &str),
    (name, filter): (&str, &str),
) -> Option<serde_json::Value> {
    let request = serde_json::json!({
        "stream_name": stream,
        "action": "create",
        "config": {
            "name": name, "deliver_subject": client.new_inbox(), "filter_subject": filter, "ack_policy": "none",
            "deliver_policy": "last_per_subject", "mem_storage": true, "inactive_threshold": 60_000_000_000_u64,
        },
    });
    let subject = accounts::create(stream, subject_name, subject_filter);
    let reply = client.request(subject, request.to_string().into()).await.ok()?;
    serde_json::from_slice(&reply.payload).ok()
}

/// The reply to a request that should get none.
async fn briefly<T>(asked: impl Future<Output = Option<T>>) -> Option<T> {
    tokio::time::timeout(Duration::from_secs(1), asked).await.ok().flatten()
}

/// Connects as controller and creates the streams, like `init`.
async fn initialised(broker: &MeshBroker) -> BrokerConnection {
    let settings = ConnectionSettings {
        servers: broker.address(),
        account: Account::Controller,
        credentials: Some(broker.credentials(&Account::Controller)),
    };
    let controller = BrokerConnection::connect_once(settings).await.unwrap();
    prepare(&controller, 1).await.unwrap();
    controller
}

/// The broker rejects a consumer request whose filter differs from the one in its subject.
#[tokio::test]
async fn consumer_reads_only_its_subject() {
    let dir = TempDir::new().unwrap();
    let broker = MeshBroker::start(dir.path(), &accounts());
    initialised(&broker).await;
    let web2 = Account::Client { node: "web2".to_owned() };
    let (client, _) = connect(&broker, &web2).await;
    let (stream, name) = (accounts::kv_stream(key::CONFIG), web2.follower());
    let [own, others, all] =
        ["web2.>", "web1=2Eexample.>", ">"].map(|keys| key::kv_subject(key::CONFIG, keys));
    for filter in [&others, &all] {
        let reply = consumer(&client, &stream, (&name, &own), (&name, filter)).await.unwrap();
        assert!(reply["error"]["err_code"].is_number(), "{reply}");
        assert_eq!(briefly(consumer(&client, &stream, (&name, filter), (&name, filter))).await, None);
    }
    assert!(consumer(&client, &stream, (&name, &own), (&name, &own)).await.unwrap()["error"].is_null());
}

/// A machine's account may only have one consumer of assignments, with a fixed name, so it can't use up the
/// consumers of others. More than 500 machines can read a bucket, even if it was created with the broker's
/// default limit.
#[tokio::test]
async fn account_has_one_consumer_and_thousand_machines_can_read() {
    let dir = TempDir::new().unwrap();
    let broker = MeshBroker::start(dir.path(), &accounts());
    let (client, _) = connect(&broker, &Account::Controller).await;
    let before =
        async_nats::jetstream::kv::Config { bucket: key::ASSIGNMENTS.to_owned(), ..Default::default() };
    async_nats::jetstream::new(client).create_key_value(before).await.unwrap();
    let controller = initialised(&broker).await;

    let web2 = Account::Client { node: "web2".to_owned() };
    let (thief, refused) = connect(&broker, &web2).await;
    let (stream, all) = (accounts::kv_stream(key::ASSIGNMENTS), key::kv_subject(key::ASSIGNMENTS, ">"));
    let own = web2.follower();
    let made = consumer(&thief, &stream, (&own, &all), (&own, &all)).await.unwrap();
    assert_eq!(made["name"], own, "{made}");
    let second = consumer(&thief, &stream, (&own, &all), ("second", &all)).await.unwrap();
    assert!(second["error"].is_object(), "its name is the one in the subject: {second}");
    let others = Account::Engine { node: "web1.example".to_owned() }.follower();
    for name in ["second", &web2.reader(), &others] {
        assert_eq!(briefly(consumer(&thief, &stream, (name, &all), (name, &all))).await, None, "{name}");
    }
    thief.publish(accounts::delete(&stream, &others), "".into()).await.unwrap();
    judged(&thief, &refused, "nobody.may.do.this").await;
    let refused = refused.lock().unwrap().join("\n").to_lowercase();
    assert!(refused.contains(&accounts::delete(&stream, &others).to_lowercase()), "{refused}");

    for machine in 0..600 {
        let node = format!("machine{machine}");
        for account in [Account::Client { node: node.clone() }, Account::Engine { node: node.clone() }] {
            let name = account.follower();
            let made = consumer(controller.client(), &stream, (&name, &all), (&name, &all)).await.unwrap();
            assert!(made["error"].is_null(), "{name}: {made}");
        }
    }
}
