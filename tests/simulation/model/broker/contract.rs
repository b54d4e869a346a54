//! What the product relies on in a broker. Each test runs against the model and against nats-server, so the
//! expected values are those of the real one. Each surprise from a real broker belongs here.

use std::sync::Arc;
use std::time::Duration;

use async_nats::{HeaderMap, Request, RequestErrorKind, StatusCode};
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use quartermaster_actors::broker::fake::FakeCredentials;
use quartermaster_actors::broker::{
    Attempt, Broker as _, BrokerClient, BucketSpec, NatsBroker, ServerAddress, Session, ValueWatch,
};
use quartermaster_test_support::broker::{Broker, BrokerOptions};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::Brokers;
use crate::stage::{Dialler, Fault, identity};

const PATIENCE: Duration = Duration::from_mins(2);
const AFTER_KEY: &str = "Nats-Expected-Last-Subject-Sequence";
const AFTER_SLOT: &str = "Nats-Expected-Last-Sequence";

macro_rules! contracts {
    ($($name:ident: $brokers:literal,)*) => {
        mod model {
            $(#[tokio::test(start_paused = true)]
            async fn $name() {
                super::in_time(super::$name(super::Candidate::Model(super::Brokers::start($brokers)))).await;
            })*
        }

        mod nats_server {
            $(#[tokio::test]
            async fn $name() {
                super::in_time(super::$name(super::Candidate::real($brokers))).await;
            })*
        }
    };
}

contracts! {
    subjects_select_messages_in_order: 1,
    requests_tell_silence_from_absence: 1,
    keys_are_compared_and_set: 1,
    values_expire: 1,
    governor_counts_slots: 1,
    watch_has_latest_values_and_changes: 1,
    restart_ends_connections_and_keeps_values: 1,
    partition_delivers_late: 1,
    lost_bucket_ends_its_watch_slow: 1,
    minority_cannot_write_slow: 3,
}

async fn in_time(test: impl Future<Output = ()>) {
    timeout(PATIENCE, test).await.expect("what the test waits for has not happened");
}

enum Candidate {
    Model(Brokers),
    Real(Vec<Broker>),
}

impl Candidate {
    fn real(count: usize) -> Self {
        let options = BrokerOptions::new().jetstream();
        Self::Real(if count == 1 { vec![options.start()] } else { options.start_cluster().into() })
    }

    /// Connects to the first broker.
    async fn connect(&self) -> Connection {
        let attempt = |url: &str| Attempt {
            address: ServerAddress::parse(url).unwrap(),
            tls: None,
            require_tls: false,
            name: identity(0),
            inbox_prefix: "_INBOX".to_owned(),
            timeout: PATIENCE,
            ping_interval: PATIENCE,
            credentials: Arc::new(FakeCredentials::new("choria=test")),
        };
        let connecting = match self {
            Self::Model(brokers) => {
                let urls = brokers.lock().urls(Dialler::Anybody);
                brokers.access(&identity(0)).broker.connect(attempt(&urls[0]))
            }
            Self::Real(brokers) => NatsBroker.connect(attempt(&brokers[0].url())),
        };

        let session = connecting.await.unwrap();
        Connection { client: Arc::clone(&session).broker_client().unwrap(), session }
    }

    fn set(&mut self, fault: Fault, is_present: bool) {
        match (self, fault, is_present) {
            (Self::Model(brokers), ..) => brokers.lock().set(fault, is_present),
            (Self::Real(brokers), Fault::BrokerDown(broker), true) => brokers[broker].stop(),
            (Self::Real(brokers), Fault::BrokerDown(broker), false) => brokers[broker].restart(),
            // Its client can't tell a frozen broker from a partition.
            (Self::Real(brokers), _, true) => brokers[0].freeze(),
            (Self::Real(brokers), _, false) => brokers[0].thaw(),
        }
    }
}

struct Connection {
    session: Arc<dyn Session>,
    client: Arc<dyn BrokerClient>,
}

fn bucket(ttl: Duration) -> BucketSpec {
    BucketSpec { name: "B".to_owned(), description: String::new(), ttl, replicas: None }
}

impl Connection {
    async fn with_bucket(self, ttl: Duration) -> Self {
        assert!(self.client.open_bucket(&bucket(ttl), 1).await.ok().unwrap().made);
        self
    }

    async fn ask(&self, subject: &str, request: Request) -> Result<Value, RequestErrorKind> {
        let reply = self.client.request(subject.to_owned(), request).await.map_err(|error| error.kind())?;
        Ok(serde_json::from_slice(&reply.payload).unwrap())
    }

    /// Waits only briefly, because no reply is expected.
    async fn probe(&self, subject: &str) -> Result<Value, RequestErrorKind> {
        self.ask(subject, Request::new().timeout(Some(Duration::from_millis(500)))).await
    }

    async fn api(&self, call: &str, body: Value) -> Value {
        let request = Request::new().timeout(None).payload(body.to_string().into());
        self.ask(&format!("$JS.API.STREAM.{call}"), request).await.unwrap()
    }

    async fn write(&self, subject: &str, header: &'static str, after: u64) -> Value {
        let mut headers = HeaderMap::new();
        headers.insert(header, after.to_string().as_str());
        self.ask(subject, Request::new().timeout(None).headers(headers).payload("x".into())).await.unwrap()
    }

    async fn read(&self, subject: &str) -> Value {
        self.api("MSG.GET.KV_B", json!({"last_by_subj": subject})).await
    }
}

async fn take<T>(items: impl Stream<Item = T>, count: usize) -> Vec<T> {
    items.take(count).collect().await
}

async fn subjects_select_messages_in_order(broker: Candidate) {
    let Connection { session, .. } = broker.connect().await;
    let cases = [
        ("a.b", ["a.b", "a.b"]),
        ("a.*", ["a.c", "a.b"]),
        ("a.>", ["a.b.c", "a.c"]),
        ("*.b.>", ["a.b.c", "z.b.c.d"]),
    ];

    for (pattern, expected) in cases {
        let messages = session.subscribe(format!("{}.{pattern}", hex::encode(pattern))).await.unwrap();
        for subject in ["a", "ab.b", "a.b.c", "a.c", "a.b", "a.b", "z.b.c.d"] {
            session.publish(format!("{}.{subject}", hex::encode(pattern)), Bytes::new()).await.unwrap();
        }
        let subjects = messages.map(|message| message.subject.split_once('.').unwrap().1.to_owned());
        assert_eq!(take(subjects, 2).await, expected, "{pattern}");
    }
    assert!(session.publish("a".to_owned(), vec![0; session.max_payload() + 1].into()).await.is_err());
}

async fn requests_tell_silence_from_absence(broker: Candidate) {
    let connection = broker.connect().await;
    let Connection { session, client } = &connection;
    assert_eq!(connection.ask("a", Request::new().timeout(None)).await, Err(RequestErrorKind::NoResponders));

    let inbox = client.new_inbox();
    let mut replies = client.subscribe(inbox.clone()).await.unwrap();
    client.publish_with_reply("a".to_owned(), inbox.clone(), Bytes::new()).await.unwrap();
    assert_eq!(replies.next().await.unwrap().status, Some(StatusCode::NO_RESPONDERS));

    let mut requests = session.subscribe("a".to_owned()).await.unwrap();
    client.publish_with_reply("a".to_owned(), inbox, Bytes::new()).await.unwrap();
    let to = requests.next().await.unwrap().reply.unwrap();
    session.answer(to, vec![("Code", "7".to_owned())], Bytes::new()).await.unwrap();
    assert_eq!(replies.next().await.unwrap().headers.unwrap().get("Code").unwrap().as_str(), "7");
    assert_eq!(connection.probe("a").await, Err(RequestErrorKind::TimedOut));
}

async fn keys_are_compared_and_set(broker: Candidate) {
    let connection = broker.connect().await;
    assert!(!connection.client.reports_cluster());
    assert_eq!(connection.read("$KV.B.a").await["error"]["err_code"], 10_059);
    assert_eq!(
        connection.ask("$KV.B.a", Request::new().timeout(None)).await,
        Err(RequestErrorKind::NoResponders)
    );
    assert!(connection.client.open_bucket(&bucket(Duration::ZERO), 3).await.err().unwrap().refuses_replicas);

    let connection = connection.with_bucket(Duration::ZERO).await;
    let attempts = connection.client.subscribe("$KV.B.a".to_owned()).await.unwrap();
    assert_eq!(connection.write("$KV.B.a", AFTER_KEY, 0).await["seq"], 1);
    assert_eq!(connection.write("$KV.B.b", AFTER_KEY, 0).await["seq"], 2);
    let conflict = json!({"code": 400, "err_code": 10_071, "description": "wrong last sequence: 1"});
    assert_eq!(connection.write("$KV.B.a", AFTER_KEY, 2).await["error"], conflict);
    assert_eq!(connection.write("$KV.B.a", AFTER_KEY, 1).await["seq"], 3);

    // The election listens to all attempts, also to those that fail.
    let conditions = attempts.map(|attempt| attempt.headers.unwrap().get(AFTER_KEY).unwrap().to_string());
    assert_eq!(take(conditions, 3).await, ["0", "2", "1"]);

    connection.api("PURGE.KV_B", json!({"filter": "$KV.B.a", "seq": 3})).await;
    assert_eq!(connection.read("$KV.B.a").await["message"]["data"], "eA==");
    connection.api("PURGE.KV_B", json!({"filter": "$KV.B.a", "seq": 4})).await;
    assert_eq!(connection.read("$KV.B.a").await["error"]["err_code"], 10_037);
    assert_eq!(connection.read("$KV.B.b").await["message"]["seq"], 2);
}

async fn values_expire(broker: Candidate) {
    let ttl = Duration::from_secs(1);
    let connection = broker.connect().await.with_bucket(ttl).await;
    let found = connection.client.open_bucket(&bucket(Duration::ZERO), 1).await.ok().unwrap();
    assert_eq!((found.ttl, found.replicas, found.made), (ttl, 1, false));

    connection.write("$KV.B.a", AFTER_KEY, 0).await;
    while connection.read("$KV.B.a").await["error"].is_null() {
        sleep(ttl / 10).await;
    }
    assert_eq!(
        connection.write("$KV.B.a", AFTER_KEY, 1).await["error"]["description"],
        "wrong last sequence: 0"
    );
    assert_eq!(connection.write("$KV.B.a", AFTER_KEY, 0).await["seq"], 2);
}

async fn governor_counts_slots(broker: Candidate) {
    let connection = broker.connect().await;
    let usage =
        |info: Value| ["messages", "first_seq", "last_seq"].map(|key| info["state"][key].as_u64().unwrap());
    let config =
        json!({"name": "G", "subjects": ["slot"], "max_msgs": 2, "discard": "new", "num_replicas": 1});
    assert_eq!(usage(connection.api("CREATE.G", config).await), [0, 0, 0]);

    assert_eq!(connection.write("slot", AFTER_SLOT, 0).await["seq"], 1);
    assert_eq!(connection.write("slot", AFTER_SLOT, 0).await["error"]["err_code"], 10_071);
    assert_eq!(connection.write("slot", AFTER_SLOT, 1).await["seq"], 2);
    assert_eq!(connection.write("slot", AFTER_SLOT, 2).await["error"]["err_code"], 10_077);

    for (slot, left) in [(1, [1, 2, 2]), (2, [0, 3, 2])] {
        connection.api("MSG.DELETE.G", json!({"seq": slot, "no_erase": true})).await;
        assert_eq!(usage(connection.api("INFO.G", json!({})).await), left);
    }
    assert_eq!(
        connection.api("MSG.DELETE.G", json!({"seq": 1, "no_erase": true})).await["error"]["err_code"],
        10_057
    );
}

async fn watch_has_latest_values_and_changes(broker: Candidate) {
    let connection = broker.connect().await;
    assert!(connection.client.watch("B".to_owned(), ">".to_owned()).await.is_err());

    let connection = connection.with_bucket(Duration::ZERO).await;
    for (subject, after) in [("$KV.B.k.a", 0), ("$KV.B.k.b", 0), ("$KV.B.other", 0), ("$KV.B.k.a", 1)] {
        connection.write(subject, AFTER_KEY, after).await;
    }
    let entries =
        connection.client.watch("B".to_owned(), "k.>".to_owned()).await.unwrap().map(Result::unwrap);
    let mut entries = entries.map(|entry| format!("{} {} {}", entry.key, entry.revision, entry.delta));
    let mut values = connection
        .client
        .watch_values(ValueWatch::new("B"))
        .await
        .unwrap()
        .map(|value| value.unwrap().revision);
    assert_eq!(take(&mut entries, 2).await, ["k.b 2 1", "k.a 4 0"]);
    assert_eq!(take(&mut values, 3).await, [2, 3, 4]);

    // No watch reports a purge.
    connection.api("PURGE.KV_B", json!({"filter": "$KV.B.k.b", "seq": 5})).await;
    connection.write("$KV.B.k.c", AFTER_KEY, 0).await;
    assert_eq!(take(entries, 1).await, ["k.c 5 0"]);
    assert_eq!(take(values, 1).await, [5]);
}

async fn restart_ends_connections_and_keeps_values(mut broker: Candidate) {
    let connection = broker.connect().await.with_bucket(Duration::ZERO).await;
    let mut messages = connection.session.subscribe("a".to_owned()).await.unwrap();
    connection.write("$KV.B.a", AFTER_KEY, 0).await;

    broker.set(Fault::BrokerDown(0), true);
    assert!(messages.next().await.is_none());
    assert_eq!(connection.probe("a").await, Err(RequestErrorKind::Other));

    broker.set(Fault::BrokerDown(0), false);
    assert_eq!(broker.connect().await.read("$KV.B.a").await["message"]["seq"], 1);
}

async fn partition_delivers_late(mut broker: Candidate) {
    let connection = broker.connect().await.with_bucket(Duration::ZERO).await;
    let mut entries = connection.client.watch("B".to_owned(), ">".to_owned()).await.unwrap();

    broker.set(Fault::CutOff(0), true);
    // A signal takes a moment to arrive.
    while connection.probe("nobody").await != Err(RequestErrorKind::TimedOut) {}
    assert_eq!(connection.probe("$KV.B.a").await, Err(RequestErrorKind::TimedOut));

    broker.set(Fault::CutOff(0), false);
    assert_eq!(entries.next().await.unwrap().unwrap().key, "a");
}

async fn lost_bucket_ends_its_watch_slow(broker: Candidate) {
    let connection = broker.connect().await.with_bucket(Duration::ZERO).await;
    connection.write("$KV.B.a", AFTER_KEY, 0).await;
    let mut entries = connection.client.watch("B".to_owned(), ">".to_owned()).await.unwrap();
    let mut values = connection.client.watch_values(ValueWatch::new("B")).await.unwrap();
    assert!(entries.next().await.unwrap().is_ok() && values.next().await.unwrap().is_ok());

    match &broker {
        Candidate::Model(brokers) => brokers.lock().lose_buckets(),
        Candidate::Real(_) => drop(connection.api("DELETE.KV_B", json!({})).await),
    }
    // An instance creates it again at once, and it counts from the beginning.
    let connection = connection.with_bucket(Duration::ZERO).await;
    assert_eq!(connection.write("$KV.B.b", AFTER_KEY, 0).await["seq"], 1);

    let (entry, value) = tokio::join!(entries.next(), values.next());
    assert!(entry.is_none_or(|entry| entry.is_err()));
    assert!(value.is_none_or(|value| value.is_err()));
}

async fn minority_cannot_write_slow(mut broker: Candidate) {
    let connection = broker.connect().await;
    assert!(connection.client.reports_cluster());
    while connection.client.open_bucket(&bucket(Duration::ZERO), 3).await.is_err() {
        sleep(Duration::from_millis(200)).await;
    }

    // A replica that stops before it has any entry may be unable to vote afterwards.
    let is_written = async || connection.probe("$KV.B.a").await.is_ok_and(|reply| reply["error"].is_null());
    while !is_written().await {
        sleep(Duration::from_millis(200)).await;
    }
    sleep(Duration::from_secs(2)).await;

    eprintln!("two brokers stop");
    broker.set(Fault::BrokerDown(1), true);
    broker.set(Fault::BrokerDown(2), true);
    // Only a stream's leader listens. It stays silent until it steps down.
    while connection.probe("$KV.B.a").await != Err(RequestErrorKind::NoResponders) {
        assert!(!is_written().await);
    }

    eprintln!("one of them returns");
    broker.set(Fault::BrokerDown(1), false);
    while !is_written().await {
        sleep(Duration::from_millis(200)).await;
    }
}
