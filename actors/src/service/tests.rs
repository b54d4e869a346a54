//! Tests the NATS service with a fake broker: routing, limits, panics and reconnects.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quartermaster_common::supervise::{
    Ending, Force, RestartPolicy, Slot, Supervisor, SupervisorHandle, SupervisorSettings, Task,
};
use quartermaster_kit::time::WallClock;
use quartermaster_proto::choria::Generation;
use quartermaster_test_support::wait::eventually;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::*;
use crate::broker::fake::{FakeBroker, FakeCredentials, FakeResolver};
use crate::broker::{LinkHandle, LinkParts, LinkSettings, RawMessage, ServerAddress, Servers};

/// A service with a fake broker. The endpoints `echo` (a query) and `change` (a command) respond at once,
/// `slow` and `hold` when permitted, `fail` responds with an error, and `panic` never responds.
struct Rig {
    broker: FakeBroker,
    service: ServiceHandle,
    task: Slot<Task>,
    supervisor: SupervisorHandle,
    gate: Arc<Semaphore>,
}

fn answer(request: &EndpointRequest) -> EndpointReply {
    match request.endpoint {
        "fail" => EndpointReply::Fault {
            status: 404,
            text: "no such\nthing".to_owned(),
            body: Bytes::from_static(b"{\"error\":1}"),
        },
        "panic" => panic!("as asked"),
        _ => EndpointReply::Answer(request.payload.clone()),
    }
}

/// The reply subject with this name.
fn inbox(name: &str) -> String {
    format!("_INBOX.{name}")
}

fn asked(subject: &str, payload: &'static [u8], reply: &str) -> RawMessage {
    RawMessage {
        subject: subject.to_owned(),
        payload: Bytes::from_static(payload),
        reply: (!reply.is_empty()).then(|| inbox(reply)),
    }
}

impl Rig {
    async fn start() -> Self {
        let servers = Servers::List(vec![ServerAddress::new("broker.example.net", 4222)]);
        let mut settings = LinkSettings::new(servers, "prov1.example.net", Generation::V1);
        settings.backoff_scale = 0.01;
        let broker = FakeBroker::new();
        let link = LinkHandle::new(
            settings,
            LinkParts {
                credentials: Arc::new(FakeCredentials::new("choria=test")),
                broker: Arc::new(broker.clone()),
                resolver: Arc::new(FakeResolver::default()),
                clock: Arc::new(|| WallClock::from_seconds(0)),
                random_u32: Arc::new(|| 7),
                observer: Arc::new(|_| ()),
            },
        );
        let gate = Arc::new(Semaphore::new(0));
        let opens = Arc::clone(&gate);
        let handler: RequestHandler = Arc::new(move |request| {
            let opens = Arc::clone(&opens);
            Box::pin(async move {
                if matches!(request.endpoint, "slow" | "hold") {
                    opens.acquire().await.unwrap().forget();
                }
                answer(&request)
            })
        });
        let endpoint = |name, kind| Endpoint {
            name,
            kind,
            metadata: BTreeMap::from([("for".to_owned(), name.to_owned())]),
        };
        let service = ServiceHandle::new(ServiceSettings {
            name: "made-up",
            version: "1.2.3",
            description: "for a test",
            metadata: BTreeMap::from([("site".to_owned(), "lab".to_owned())]),
            prefix: "qm".to_owned(),
            instance: "prov1.example.net".to_owned(),
            started: "2026-01-01T00:00:00Z".to_owned(),
            endpoints: vec![
                endpoint("echo", EndpointKind::Query),
                endpoint("slow", EndpointKind::Query),
                endpoint("fail", EndpointKind::Query),
                endpoint("panic", EndpointKind::Query),
                endpoint("change", EndpointKind::Command),
                endpoint("hold", EndpointKind::Command),
            ],
            handler,
            listeners: None,
            busy: EndpointReply::Fault {
                status: 429,
                text: "busy".to_owned(),
                body: Bytes::from_static(b"busy"),
            },
            link: link.clone(),
        });
        let child = service.child(RestartPolicy::standard().at_once());
        let task = child.slot().clone();
        let children: Vec<Box<dyn quartermaster_common::supervise::SupervisedChild>> =
            vec![Box::new(link.child(RestartPolicy::standard().at_once())), Box::new(child)];
        let supervisor = Supervisor::launch(SupervisorSettings::default(), children, Arc::new(|_| ()));
        let rig = Self { broker, service, task, supervisor, gate };
        rig.listening(true).await;
        rig
    }

    async fn listening(&self, listening: bool) {
        let mut state = self.service.subscribe();
        let wait = state.wait_for(|now| now.listening == listening);
        tokio::time::timeout(Duration::from_secs(20), wait).await.unwrap().unwrap();
    }

    fn ask(&self, subject: &str, payload: &'static [u8], reply: &str) {
        assert!(self.broker.deliver(&asked(subject, payload, reply)), "nobody listens to {subject}");
    }

    /// Sends an echo request as soon as the service has subscribed. The state in between may be too short to
    /// observe.
    async fn asked_once_heard(&self, reply: &str) {
        eventually("somebody listens", || self.broker.deliver(&asked("qm.echo", b"x", reply))).await;
    }

    async fn answered(&self, reply: &str) -> (Bytes, Vec<(&'static str, String)>) {
        for _ in 0..2000 {
            if let Some(found) = self.broker.answers().into_iter().find(|answer| answer.to == inbox(reply)) {
                return (found.payload, found.headers);
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("no answer to {reply}: {:?}", self.broker.answers());
    }

    async fn json(&self, subject: &str) -> Value {
        let reply = format!("to.{subject}");
        self.ask(subject, b"", &reply);
        serde_json::from_slice(&self.answered(&reply).await.0).unwrap()
    }

    async fn close(self) {
        self.supervisor.stop(Duration::from_secs(2)).await;
    }
}

#[actix::test]
async fn requests_to_all_instances_and_to_this_one_are_answered() {
    let rig = Rig::start().await;
    for subject in ["qm.echo", "qm.echo.prov1.example.net"] {
        rig.ask(subject, b"hello", subject);
        assert_eq!(rig.answered(subject).await, (Bytes::from_static(b"hello"), vec![]));
    }
    rig.close().await;
}

#[actix::test]
async fn ping_info_and_stats_are_answered() {
    let rig = Rig::start().await;
    let ping = rig.json("$SRV.PING").await;
    let id = ping["id"].as_str().unwrap().to_owned();
    assert_eq!(
        ping,
        json!({
            "type": "io.nats.micro.v1.ping_response", "name": "made-up", "id": id, "version": "1.2.3",
            "metadata": {"site": "lab"},
        })
    );
    let info = rig.json("$SRV.INFO.made-up").await;
    assert_eq!(info["type"], "io.nats.micro.v1.info_response");
    assert_eq!(info["description"], "for a test");
    let echo = json!({"name": "echo", "subject": "qm.echo", "queue_group": "", "metadata": {"for": "echo"}});
    assert_eq!(info["endpoints"][0], echo);
    rig.ask("qm.fail", b"", "to.fail");
    rig.answered("to.fail").await;
    rig.service.settled(Duration::from_secs(5)).await;
    let stats = rig.json(&format!("$SRV.STATS.made-up.{id}")).await;
    assert_eq!(stats["started"], "2026-01-01T00:00:00Z");
    let fail = &stats["endpoints"][2];
    assert_eq!((&fail["num_requests"], &fail["num_errors"]), (&json!(1), &json!(1)));
    assert_eq!(fail["last_error"], "404:no such\nthing");
    rig.close().await;
}

#[actix::test]
async fn errors_are_sent_in_headers() {
    let rig = Rig::start().await;
    rig.ask("qm.fail", b"", "to");
    let (body, headers) = rig.answered("to").await;
    assert_eq!(body, "{\"error\":1}");
    let expected = [("Nats-Service-Error", "no such\\nthing"), ("Nats-Service-Error-Code", "404")];
    assert_eq!(headers, expected.map(|(name, value)| (name, value.to_owned())));
    rig.close().await;
}

#[actix::test]
async fn slow_requests_and_many_queries_do_not_block_commands() {
    let rig = Rig::start().await;
    for number in 0..200 {
        rig.ask("qm.slow", b"", &format!("slow.{number}"));
    }
    // The first 64 wait; the others are rejected at once.
    assert_eq!(rig.answered("slow.199").await.0, "busy");
    rig.ask("qm.change", b"done", "command");
    assert_eq!(rig.answered("command").await.0, "done");
    eventually("only the slow requests are left", || rig.service.snapshot().under_way == 64).await;
    rig.gate.add_permits(64);
    rig.answered("slow.0").await;
    rig.service.settled(Duration::from_secs(20)).await;
    rig.ask("qm.echo", b"x", "echo");
    assert_eq!(rig.answered("echo").await.0, "x");
    rig.close().await;
}

#[actix::test]
async fn a_panic_only_affects_its_request() {
    let rig = Rig::start().await;
    rig.ask("qm.panic", b"", "panic");
    rig.ask("qm.echo", b"x", "echo");
    assert_eq!(rig.answered("echo").await.0, "x");
    rig.service.settled(Duration::from_secs(20)).await;
    assert_eq!(rig.service.snapshot().under_way, 0);
    assert!(rig.broker.answers().iter().all(|answer| answer.to != inbox("panic")));
    rig.close().await;
}

#[actix::test]
async fn commands_without_reply_subject_are_executed_and_queries_ignored() {
    let rig = Rig::start().await;
    rig.ask("qm.slow", b"", "");
    rig.ask("qm.hold", b"", "");
    let mut state = rig.service.subscribe();
    state.wait_for(|now| now.under_way == 1).await.unwrap();
    rig.gate.add_permits(1);
    state.wait_for(|now| now.under_way == 0).await.unwrap();
    assert_eq!(rig.broker.answers(), vec![]);
    rig.close().await;
}

#[actix::test]
async fn requests_with_a_reply_subject_outside_of_inboxes_are_ignored() {
    let rig = Rig::start().await;
    let subjects = ["$SRV.PING", "qm.echo", "qm.change"];
    for subject in subjects {
        for reply in ["$KV.config.key", "$JS.API.STREAM.PURGE.x", "choria.lifecycle.event.x", "qm.change"] {
            let request = RawMessage { reply: Some(reply.to_owned()), ..asked(subject, b"x", "") };
            assert!(rig.broker.deliver(&request), "nobody listens to {subject}");
        }
        rig.ask(subject, b"x", subject);
    }
    for subject in subjects {
        rig.answered(subject).await;
    }
    assert_eq!(rig.broker.answers().len(), subjects.len(), "{:?}", rig.broker.answers());
    rig.close().await;
}

#[actix::test]
async fn the_id_and_statistics_survive_reconnects_and_restarts() {
    let rig = Rig::start().await;
    rig.ask("qm.echo", b"x", "first");
    rig.answered("first").await;
    let id = rig.json("$SRV.PING").await["id"].clone();
    rig.broker.drop_connections();
    rig.asked_once_heard("second").await;
    rig.answered("second").await;
    let before = rig.task.addr();
    rig.task.try_send(Force(Ending::Panic)).unwrap();
    eventually("it lives again", || rig.task.addr().is_some_and(|now| Some(now) != before)).await;
    // The old task's subscriptions may still be open, but only the new one answers.
    eventually("the new task answers", || {
        rig.broker.deliver(&asked("$SRV.PING", b"", "probe"));
        rig.broker.answers().iter().any(|answer| answer.to == inbox("probe"))
    })
    .await;
    rig.ask("qm.echo", b"x", "third");
    rig.answered("third").await;
    rig.service.settled(Duration::from_secs(5)).await;
    let stats = rig.json("$SRV.STATS").await;
    assert_eq!((&stats["id"], &stats["endpoints"][0]["num_requests"]), (&id, &json!(3)));
    rig.close().await;
}
