//! Tests of calls to a single server: replies, timeouts, forged replies and limits.

use std::time::Duration;

use tokio::time::Instant;
use zeroize::Zeroizing;

use super::support::{HOST, Rig, call_to, jwt_call};
use crate::broker::fake::reply_to;
use crate::broker::{ConflictFlag, LinkError, RawMessage};
use crate::model::LinkEvent;

#[actix::test]
async fn a_call_is_sent_to_the_host_and_returns_its_reply() {
    tokio::time::pause();
    let rig = Rig::start(|_| {});
    rig.broker.respond(|_, request| reply_to(request, HOST, b"pong").into_iter().collect());
    let answer = rig.link.call(jwt_call(&ConflictFlag::new())).await.unwrap();
    assert_eq!(answer.payload, b"pong");
    let published = rig.broker.published();
    assert_eq!(published[0].subject, "provisioning.node.n1.example.net");
    let open = quartermaster_proto::choria::envelope::open_request(&published[0].payload).unwrap();
    assert_eq!(open.request.caller, "choria=test");
    assert_eq!(open.request.sender, "provisioner.example.net");
    assert_eq!(open.request.ttl, 60);
    assert!(open.reply_to.starts_with("provisioning.reply.") && open.reply_to.ends_with(&open.request.id));
}

#[actix::test]
async fn a_call_without_reply_times_out_at_the_agents_deadline() {
    tokio::time::pause();
    let rig = Rig::start(|_| {});
    rig.ready().await;
    for (agent, seconds) in [("choria_provision", 22), ("rpcutil", 4)] {
        let began = Instant::now();
        let mut call = jwt_call(&ConflictFlag::new());
        call.agent = agent;
        let error = rig.link.call(call).await.unwrap_err();
        assert!(matches!(error, LinkError::TimedOut { .. }), "{error:?}");
        assert_eq!(began.elapsed().as_secs(), seconds);
    }
    assert_eq!(rig.link.snapshot().pending, 0);
}

#[actix::test]
async fn a_thousand_calls_at_once_each_get_their_own_answer() {
    tokio::time::pause();
    let rig = Rig::start(|_| {});
    rig.broker.respond(|subject, request| {
        let host = subject.strip_prefix("provisioning.node.").unwrap();
        reply_to(request, host, host.as_bytes()).into_iter().collect()
    });
    let flag = ConflictFlag::new();
    let calls = (0..1000).map(|n| {
        let (link, flag) = (rig.link.clone(), flag.clone());
        async move {
            let host = format!("n{n}.example.net");
            let answer = link.call(call_to(&host, &flag)).await.unwrap();
            assert_eq!(answer.payload, host.as_bytes());
        }
    });
    futures::future::join_all(calls).await;
    assert_eq!(rig.link.snapshot().replies, 1000);
}

#[actix::test]
async fn a_request_that_is_too_large_fails_at_once() {
    tokio::time::pause();
    let rig = Rig::start(|_| {});
    rig.broker.respond(|_, request| reply_to(request, HOST, b"pong").into_iter().collect());
    rig.broker.set_max_payload(10_000);
    let mut call = jwt_call(&ConflictFlag::new());
    call.data = Zeroizing::new(format!(r#"{{"token":"{}"}}"#, "x".repeat(20_000)));
    match rig.link.call(call).await.unwrap_err() {
        LinkError::TooLarge { size, limit: 10_000 } => assert!(size > 20_000),
        other => panic!("{other:?}"),
    }
    assert_eq!(rig.broker.published().len(), 0);
    assert!(rig.link.call(jwt_call(&ConflictFlag::new())).await.is_ok());
    assert_eq!(rig.broker.connections(), 1);
}

#[actix::test]
async fn forged_replies_are_reported_and_do_not_end_a_call() {
    tokio::time::pause();
    let rig = Rig::start(|_| {});
    rig.broker.respond(|_, request| {
        let subject = reply_to(request, HOST, b"").unwrap().subject;
        let forged = reply_to(request, "evil.example.net", b"forged");
        let broken = RawMessage { subject, payload: "{}".into(), reply: None };
        forged.into_iter().chain([broken]).chain(reply_to(request, HOST, b"true")).collect()
    });
    let flag = ConflictFlag::new();
    let answer = rig.link.call(jwt_call(&flag)).await.unwrap();
    assert_eq!(answer.payload, b"true");
    assert!(!flag.is_raised());
    assert_eq!(rig.link.snapshot().rejected, 2);
    let told = rig.events().iter().filter(|event| matches!(event, LinkEvent::ReplyRejected { .. })).count();
    assert_eq!(told, 2);
}

#[actix::test]
async fn a_call_with_only_forged_replies_ends_after_two_seconds() {
    tokio::time::pause();
    let rig = Rig::start(|_| {});
    rig.ready().await;
    rig.broker.respond(|_, request| reply_to(request, "evil.example.net", b"forged").into_iter().collect());
    let began = Instant::now();
    let error = rig.link.call(jwt_call(&ConflictFlag::new())).await.unwrap_err();
    assert!(matches!(&error, LinkError::Malformed { reason } if reason.contains("evil")), "{error:?}");
    assert_eq!(began.elapsed().as_secs(), 2);
}

#[actix::test]
async fn two_different_replies_set_the_conflict_flag() {
    tokio::time::pause();
    let rig = Rig::start(|_| {});
    rig.broker.respond(|_, request| {
        let replies = [&b"one"[..], b"one", b"two"].map(|payload| reply_to(request, HOST, payload));
        replies.into_iter().flatten().collect()
    });
    let flag = ConflictFlag::new();
    let answer = rig.link.call(jwt_call(&flag)).await.unwrap();
    assert_eq!(answer.payload, b"one");
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert!(flag.is_raised());
    assert_eq!(rig.link.snapshot().conflicts, 1);
    let told = |event: &LinkEvent| matches!(event, LinkEvent::ReplyConflict { action: "jwt", .. });
    assert!(rig.events().iter().any(told));
}

#[actix::test]
async fn a_silent_server_and_a_silent_broker_cause_different_errors() {
    tokio::time::pause();
    let rig = Rig::start(|_| {});
    rig.ready().await;
    let error = rig.link.call(jwt_call(&ConflictFlag::new())).await.unwrap_err();
    assert!(matches!(error, LinkError::TimedOut { .. }), "{error:?}");
    rig.broker.fall_silent();
    let error = rig.link.call(jwt_call(&ConflictFlag::new())).await.unwrap_err();
    assert_eq!(error, LinkError::ConnectionLost);
}

#[actix::test]
async fn open_calls_fail_at_once_when_the_link_ends() {
    tokio::time::pause();
    let rig = Rig::start(|_| {});
    rig.ready().await;
    let waiting = {
        let link = rig.link.clone();
        actix::spawn(async move { link.call(jwt_call(&ConflictFlag::new())).await })
    };
    tokio::time::sleep(Duration::from_millis(10)).await;
    assert_eq!(rig.link.snapshot().pending, 1);
    let began = Instant::now();
    let addr = rig.link.slot().addr().unwrap();
    addr.do_send(quartermaster_common::supervise::Force(quartermaster_common::supervise::Ending::Panic));
    assert_eq!(waiting.await.unwrap(), Err(LinkError::Down));
    assert!(began.elapsed() < Duration::from_secs(1));
    rig.broker.respond(|_, request| reply_to(request, HOST, b"pong").into_iter().collect());
    rig.live();
    assert!(rig.link.call(jwt_call(&ConflictFlag::new())).await.is_ok(), "the next life works");
}

#[actix::test]
async fn a_call_fails_while_the_link_is_not_running() {
    tokio::time::pause();
    let rig = Rig::start(|_| {});
    rig.link.slot().clear();
    assert_eq!(rig.link.call(jwt_call(&ConflictFlag::new())).await, Err(LinkError::Down));
}

#[actix::test]
async fn requests_over_the_limit_are_rejected() {
    tokio::time::pause();
    let rig = Rig::start(|settings| settings.max_pending = 3);
    rig.ready().await;
    let flag = ConflictFlag::new();
    let calls = (0..5).map(|_| {
        let (link, flag) = (rig.link.clone(), flag.clone());
        async move { link.call(jwt_call(&flag)).await.unwrap_err() }
    });
    let errors = futures::future::join_all(calls).await;
    assert_eq!(errors.iter().filter(|error| **error == LinkError::QueueFull).count(), 2);
}
