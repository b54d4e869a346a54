//! Tests that there is only one leader at a time, using the bucket and subjects that a Choria broker opens to provisioners.

use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::{self, kv};
use futures::StreamExt as _;
use quartermaster_actors::cluster::election::{ElectionHandle, ElectionState, ElectorSettings};
use quartermaster_actors::control::{ControlHandle, LeadingUntil, RunState, RunStateReceiver};
use quartermaster_actors::journal::JournalHandle;
use quartermaster_actors::metrics::{EventLog, Recorder};
use quartermaster_common::supervise::{
    Ending, Force, RestartPolicy, Slot, Supervisor, SupervisorHandle, SupervisorSettings, Task,
};
use tokio::sync::watch;

use crate::support::link::{Link, TestCredentials, at};
use crate::support::site::PATIENCE;
use crate::support::{Broker, BrokerOptions, eventually};

/// TTL of the test's bucket. On a real broker it is one minute.
const TTL: Duration = Duration::from_secs(3);

/// Two accounts connected like in a Choria broker: of JetStream, only the two subjects of the election are reachable.
const ACCOUNTS: &str = r#"
accounts {
  choria {
    jetstream: enabled
    users: [ { user: choria, password: choria } ]
    exports: [ { service: "$JS.API.>" }, { service: "$KV.>" } ]
  }
  provisioning {
    users: [ { user: provisioner, password: s3cret } ]
    imports: [
      { service: { account: choria, subject: "$JS.API.STREAM.INFO.KV_CHORIA_LEADER_ELECTION" }, to: "choria.streams.STREAM.INFO.KV_CHORIA_LEADER_ELECTION" }
      { service: { account: choria, subject: "$KV.CHORIA_LEADER_ELECTION.provisioner" }, to: "choria.streams.$KV.CHORIA_LEADER_ELECTION.provisioner" }
    ]
  }
}
"#;

/// One instance: a link, the run state and an elector.
struct Member {
    link: Link,
    state: RunStateReceiver,
    election: ElectionHandle,
    slot: Slot<Task>,
    log: EventLog,
    supervisor: SupervisorHandle,
}

impl Member {
    async fn start(broker: &Broker, name: &str) -> Self {
        let credentials = TestCredentials::default();
        credentials.set_password("provisioner", "s3cret");
        let link = Link::start(credentials, |settings| settings.servers = at(&[broker]));
        link.ready().await;
        let state = Arc::new(watch::Sender::new(RunState { leading: false, ..RunState::working() }));
        let (recorder, log) = Recorder::logged().unwrap();
        let control = ControlHandle::new(state, recorder.clone(), JournalHandle::in_memory());
        let receiver = control.subscribe();
        let mut settings = ElectorSettings::like_choria_provisioner(
            name,
            link.handle.clone(),
            control,
            LeadingUntil::new(),
            recorder,
        );
        settings.delay_factor = 0.1;
        settings.request_timeout = Duration::from_secs(10);
        let election = ElectionHandle::new(settings);
        let (first, cap) = (Duration::from_millis(10), Duration::from_secs(1));
        let owned = election.child(RestartPolicy { first, cap, at_once: false });
        let slot = owned.slot().clone();
        let supervisor =
            Supervisor::launch(SupervisorSettings::default(), vec![Box::new(owned)], Arc::new(|_| {}));
        Self { link, state: receiver, election, slot, log, supervisor }
    }

    fn leads(&self) -> bool {
        self.state.borrow().leading
    }

    fn leader(&self) -> Option<String> {
        self.election.snapshot().leader.map(|leader| leader.name)
    }

    async fn stop(self) {
        self.supervisor.stop(Duration::from_secs(5)).await;
        self.link.stop().await;
    }
}

async fn create_bucket(broker: &Broker) -> kv::Store {
    create_bucket_with(broker, TTL, None).await
}

async fn as_choria(broker: &Broker) -> async_nats::Client {
    let options =
        async_nats::ConnectOptions::with_user_and_password("choria".to_owned(), "choria".to_owned());
    options.connect(broker.url()).await.unwrap()
}

/// Creates a bucket whose values expire after `lives`. They are replaced by a delete marker that expires after `markers`.
async fn create_bucket_with(broker: &Broker, lives: Duration, markers: Option<Duration>) -> kv::Store {
    let config = kv::Config {
        bucket: "CHORIA_LEADER_ELECTION".to_owned(),
        storage: jetstream::stream::StorageType::File,
        max_age: lives,
        max_value_size: 1024,
        limit_markers: markers,
        ..kv::Config::default()
    };
    jetstream::new(as_choria(broker).await).create_key_value(config).await.unwrap()
}

fn cluster() -> BrokerOptions {
    BrokerOptions::new().jetstream().extra(ACCOUNTS)
}

#[actix::test]
async fn one_of_two_leads_and_the_other_takes_over_when_it_is_gone() {
    // A leader gives up after three quarters of the TTL without a renewal, so this must outlast a stall.
    const LONG_TTL: Duration = Duration::from_secs(8);
    let broker = cluster().start();
    let store = create_bucket_with(&broker, LONG_TTL, None).await;
    let first = Member::start(&broker, "p1.example.net").await;
    eventually("the first one leads", || first.leads()).await;
    let second = Member::start(&broker, "p2.example.net").await;
    eventually("the second one competes", || second.election.snapshot().campaigns > 0).await;

    // The first one renews the key for two more TTLs, and nobody else writes it.
    let mut writes = store.watch_with_history("provisioner").await.unwrap();
    let mut next_renewal = async || {
        let write = tokio::time::timeout(PATIENCE, writes.next()).await.unwrap().unwrap().unwrap();
        assert_eq!(write.value.as_ref(), b"p1.example.net");
        write.created
    };
    let end = next_renewal().await + 2 * LONG_TTL;
    while next_renewal().await < end {
        assert!(!second.leads());
    }
    assert!(first.leads() && !second.leads());

    first.stop().await;
    eventually("the second one leads", || second.leads()).await;
    assert_eq!(store.get("provisioner").await.unwrap().as_deref(), Some(b"p2.example.net".as_slice()));
}

#[actix::test]
async fn the_delete_marker_of_an_expired_value_is_replaced() {
    let broker = cluster().start();
    let store = create_bucket_with(&broker, TTL, Some(TTL)).await;
    let choria = jetstream::new(as_choria(&broker).await);

    // The broker's own marker lasts for one TTL. This one stays, so nobody leads without replacing it.
    let mut headers = async_nats::HeaderMap::new();
    headers.insert("Nats-Marker-Reason", "MaxAge");
    headers.insert("Nats-TTL", "never");
    let key = "$KV.CHORIA_LEADER_ELECTION.provisioner";
    choria.publish_with_headers(key, headers, "".into()).await.unwrap().await.unwrap();
    let marker = store.entry("provisioner").await.unwrap().unwrap();
    assert_eq!(marker.operation, kv::Operation::Purge);
    let mut writes = choria.client().subscribe(key).await.unwrap();
    crate::support::link::settle(&choria.client()).await;

    let member = Member::start(&broker, "p1.example.net").await;
    eventually("it leads", || member.leads()).await;

    let mut next_replaced = async || -> u64 {
        let headers = writes.next().await.unwrap().headers.unwrap();
        headers.get("Nats-Expected-Last-Subject-Sequence").unwrap().as_str().parse().unwrap()
    };
    let mut replaced = next_replaced().await;
    assert_eq!(replaced, 0, "at first it expects no key");
    while replaced == 0 {
        replaced = next_replaced().await;
    }
    assert_eq!(replaced, marker.revision);
}

#[actix::test]
async fn a_leader_that_stops_is_followed_at_once_and_others_know_it_by_name() {
    let broker = cluster().start();
    // The key outlasts the test, so only a handover can make the second one lead.
    let store = create_bucket_with(&broker, Duration::from_hours(1), None).await;
    let first = Member::start(&broker, "p1.example.net").await;
    eventually("the first one leads", || first.leads()).await;
    let second = Member::start(&broker, "p2.example.net").await;
    for member in [&first, &second] {
        eventually("the leader is known", || member.leader().as_deref() == Some("p1.example.net")).await;
    }
    let written = store.entry("provisioner").await.unwrap().unwrap().revision;

    assert!(first.election.hand_over(Duration::from_secs(5)).await);
    eventually("the first one leads no more", || !first.leads()).await;
    eventually("the second one leads", || second.leads()).await;

    let entry = store.entry("provisioner").await.unwrap().unwrap();
    assert_eq!(entry.value.as_ref(), b"p2.example.net");
    assert!(entry.revision > written);
    eventually("the new leader is known", || second.leader().as_deref() == Some("p2.example.net")).await;
}

#[actix::test]
async fn a_leader_that_somebody_overwrites_stops_at_once() {
    let broker = cluster().start();
    let store = create_bucket(&broker).await;
    let member = Member::start(&broker, "p1.example.net").await;
    eventually("it leads", || member.leads()).await;
    store.put("provisioner", "intruder".into()).await.unwrap();
    eventually("it has stopped leading", || !member.leads()).await;
    assert!(member.log.lock().unwrap().iter().any(|message| message == "Lost leadership"));
    eventually("it leads again once the intruder's value has expired", || member.leads()).await;
}

#[actix::test]
async fn a_restart_of_the_broker_costs_leadership_only_for_a_moment() {
    let mut broker = cluster().start();
    create_bucket(&broker).await;
    let member = Member::start(&broker, "p1.example.net").await;
    eventually("it leads", || member.leads()).await;
    broker.stop();
    eventually("without a broker it does not lead", || !member.leads()).await;
    broker.restart();
    eventually("it leads again", || member.leads()).await;
}

#[actix::test]
async fn a_bucket_that_comes_late_is_taken_up() {
    let broker = cluster().start();
    let member = Member::start(&broker, "p1.example.net").await;
    eventually("it says what is missing", || {
        let trouble = member.election.snapshot().trouble;
        trouble.is_some_and(|trouble| trouble.contains("CHORIA_LEADER_ELECTION"))
    })
    .await;
    assert!(!member.leads());
    create_bucket(&broker).await;
    eventually("it leads", || member.leads() && member.election.snapshot().state == ElectionState::Leader)
        .await;
    assert_eq!(member.election.snapshot().trouble, None);
}

#[actix::test]
async fn an_elector_that_dies_gives_leadership_up_and_its_next_life_wins_it_again() {
    let broker = cluster().start();
    create_bucket(&broker).await;
    let member = Member::start(&broker, "p1.example.net").await;
    eventually("it leads", || member.leads()).await;
    for ending in [Ending::Panic, Ending::Stop] {
        member.slot.addr().expect("it lives").do_send(Force(ending));
        eventually("leadership is given up", || !member.leads()).await;
        eventually("it leads again", || member.leads()).await;
    }
}
