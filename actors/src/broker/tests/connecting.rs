//! Tests of connecting and reconnecting: backoff, refused credentials, SRV lookups and lost connections.

use std::collections::HashSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use super::support::{HOST, Rig, jwt_call};
use crate::broker::connecting::RepeatedMessages;
use crate::broker::fake::{FakeCredentials, reply_to};
use crate::broker::transport::ConnectFault;
use crate::broker::{
    BrokerCredentialsError, ConflictFlag, LinkError, LinkState, ServerAddress, Servers, SrvTarget, retry_wait,
};

fn refusal() -> ConnectFault {
    ConnectFault::Refused("authorization violation".to_owned())
}

#[actix::test]
async fn connecting_is_retried_forever_with_backoff() {
    tokio::time::pause();
    let rig = Rig::start(|_| {});
    rig.broker.fail_next((0..12).map(|_| ConnectFault::Network("connection refused".to_owned())));
    let began = Instant::now();
    rig.ready().await;
    // The first twelve waits of the backoff table, with the jitter fixed at its middle.
    assert_eq!(began.elapsed().as_secs(), 33);
    assert_eq!(rig.broker.attempts().len(), 13);
}

#[actix::test]
async fn refused_credentials_are_logged_once_a_minute_and_shown_until_they_work() {
    tokio::time::pause();
    let rig = Rig::start(|_| {});
    rig.broker.fail_next((0..60).map(|_| refusal()));
    tokio::time::sleep(Duration::from_mins(5)).await;
    let snapshot = rig.link.snapshot();
    match &snapshot.state {
        LinkState::Connecting { refused: true, last_error, .. } => {
            assert!(last_error.contains("refused the credentials"));
        }
        other => panic!("{other:?}"),
    }
    assert!(snapshot.refused_logins > 15, "{}", snapshot.refused_logins);
    let said = rig.said();
    assert!((5..=6).contains(&said.len()), "five minutes, one line each: {said:?}");
    assert!(said[1].contains("similar messages suppressed"), "{}", said[1]);
    rig.ready().await;
    assert!(rig.said().last().unwrap().starts_with("connected to"));
}

#[actix::test]
async fn all_brokers_of_a_round_are_tried_before_any_wait() {
    tokio::time::pause();
    let rig = Rig::start(|settings| {
        settings.servers =
            Servers::List((1..=3).map(|n| ServerAddress::new(format!("b{n}"), 4222)).collect());
    });
    rig.broker.fail_next([refusal(), ConnectFault::TimedOut(Duration::from_secs(2))]);
    let began = Instant::now();
    rig.ready().await;
    assert!(began.elapsed() < Duration::from_millis(100));
    let tried: HashSet<_> = rig.broker.attempts().into_iter().collect();
    assert_eq!(tried.len(), 3);
}

#[actix::test]
async fn srv_records_are_looked_up_for_every_connect() {
    tokio::time::pause();
    let rig = Rig::start(|settings| {
        settings.servers = Servers::Srv {
            domain: "example.net".to_owned(),
            services: vec!["_mcollective-server._tcp".to_owned()],
            fallback: vec![ServerAddress::new("puppet", 4222)],
        };
    });
    let target = |host: &str| SrvTarget { host: host.to_owned(), port: 4222, priority: 0, weight: 0 };
    // The name servers don't respond at first, so the fallback is tried; it fails too.
    rig.broker.fail_next([ConnectFault::Network("no such host".to_owned())]);
    tokio::time::sleep(Duration::from_millis(1)).await;
    rig.resolver.set(Some(vec![target("first")]));
    rig.ready().await;
    tokio::time::sleep(Duration::from_mins(1)).await;
    rig.resolver.set(Some(vec![target("second")]));
    rig.broker.drop_connections();
    tokio::time::sleep(Duration::from_mins(1)).await;
    rig.ready().await;
    let hosts: Vec<_> = rig.broker.attempts().iter().map(|address| address.host().to_owned()).collect();
    assert_eq!(hosts, ["puppet", "first", "second"]);
    let reserved =
        ["puppet.example.net", "first", "second"].map(|name| rig.link.reserved_names().contains(name));
    assert_eq!(reserved, [false, true, true], "the fallback was only a guess");
}

#[actix::test]
async fn fallback_is_reserved_when_a_broker_answers_there() {
    tokio::time::pause();
    let fallback = vec![ServerAddress::new("puppet", 4222)];
    let rig = Rig::start(|settings| {
        settings.servers = Servers::Srv { domain: String::new(), services: Vec::new(), fallback }
    });
    rig.ready().await;
    assert!(rig.link.reserved_names().contains("puppet.example.net"));
}

#[actix::test]
async fn a_reply_that_comes_after_a_short_reconnect_still_counts() {
    tokio::time::pause();
    let rig = Rig::start(|_| {});
    rig.ready().await;
    tokio::time::sleep(Duration::from_mins(1)).await;
    let waiting = {
        let link = rig.link.clone();
        actix::spawn(async move { link.call(jwt_call(&ConflictFlag::new())).await })
    };
    tokio::time::sleep(Duration::from_millis(10)).await;
    rig.broker.drop_connections();
    tokio::time::sleep(Duration::from_secs(2)).await;
    let request = rig.broker.published()[0].payload.clone();
    assert!(rig.broker.deliver(&reply_to(&request, HOST, b"pong").unwrap()));
    assert_eq!(waiting.await.unwrap().unwrap().payload, b"pong");
}

#[actix::test]
async fn requests_expire_sooner_after_the_connection_is_lost() {
    tokio::time::pause();
    let rig = Rig::start(|_| {});
    rig.ready().await;
    let began = Instant::now();
    let waiting = {
        let link = rig.link.clone();
        actix::spawn(async move { link.call(jwt_call(&ConflictFlag::new())).await })
    };
    tokio::time::sleep(Duration::from_secs(1)).await;
    rig.broker.drop_connections();
    assert_eq!(waiting.await.unwrap(), Err(LinkError::ConnectionLost));
    assert_eq!(began.elapsed().as_secs(), 9);
}

#[actix::test]
async fn a_call_waits_for_the_connection_and_then_fails_with_the_reason() {
    tokio::time::pause();
    let rig = Rig::start(|_| {});
    rig.broker.fail_next((0..60).map(|_| refusal()));
    let began = Instant::now();
    match rig.link.call(jwt_call(&ConflictFlag::new())).await.unwrap_err() {
        LinkError::NotConnected { detail } => assert!(detail.contains("refused the credentials"), "{detail}"),
        other => panic!("{other:?}"),
    }
    assert_eq!(began.elapsed().as_secs(), 5);
}

#[actix::test]
async fn short_connections_increase_the_backoff() {
    tokio::time::pause();
    let rig = Rig::start(|_| {});
    for _ in 0..600 {
        rig.broker.drop_connections();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!((5..30).contains(&rig.broker.connections()), "a minute of it: {}", rig.broker.connections());
}

#[actix::test]
async fn a_replaced_incarnation_closes_its_connection() {
    tokio::time::pause();
    let rig = Rig::start(|_| {});
    rig.ready().await;
    let old = rig.link.slot().addr().unwrap();
    rig.live();
    tokio::time::sleep(Duration::from_millis(10)).await;
    assert!(!old.connected());
    assert_eq!(rig.broker.subscriptions().len(), 1);
    assert!(rig.link.is_connected());
}

#[actix::test]
async fn the_caller_id_is_read_again_for_each_connect() {
    tokio::time::pause();
    let renewals = AtomicUsize::new(0);
    let caller = move || Ok(format!("caller{}", renewals.fetch_add(1, Ordering::SeqCst)));
    let rig = Rig::with_credentials(FakeCredentials::with(caller), |_| {});
    rig.ready().await;
    let first = rig.broker.subscriptions();
    rig.broker.drop_connections();
    tokio::time::sleep(Duration::from_mins(1)).await;
    rig.ready().await;
    let second = rig.broker.subscriptions();
    assert_ne!(first, second);
    rig.broker.respond(|_, request| reply_to(request, HOST, b"pong").into_iter().collect());
    assert!(rig.link.call(jwt_call(&ConflictFlag::new())).await.is_ok());
}

#[actix::test]
async fn unreadable_credentials_are_reported() {
    tokio::time::pause();
    let error = BrokerCredentialsError { doing: "read the client token", reason: "no such file".to_owned() };
    let rig = Rig::with_credentials(FakeCredentials::with(move || Err(error.clone())), |_| {});
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(rig.said(), ["could not connect: could not read the client token: no such file"]);
}

#[test]
fn waits_grow_from_half_a_second_to_twenty_seconds_with_jitter() {
    const MIDDLE: u32 = u32::MAX / 2;
    assert_eq!(
        [0, 4, 43, 9_999].map(|round| retry_wait(round, MIDDLE).as_millis()),
        [499, 1_999, 19_999, 19_999]
    );
    assert!((0..99).all(|round| retry_wait(round, MIDDLE) <= retry_wait(round + 1, MIDDLE)));
    for round in 0..99 {
        let [least, middle, most] = [0, MIDDLE, u32::MAX].map(|random| retry_wait(round, random).as_millis());
        assert!(least.abs_diff(middle / 2) <= 1 && most.abs_diff(middle * 3 / 2) <= 2, "{round}");
    }
}

#[test]
fn repeated_messages_are_logged_once_a_minute_by_kind_with_a_count() {
    let start = Instant::now();
    let mut repeated = RepeatedMessages::default();
    let logged: Vec<_> = (0..130)
        .filter_map(|second| repeated.line_to_log("refused", "refused", start + Duration::from_secs(second)))
        .collect();
    let again = "refused (59 similar messages suppressed)";
    assert_eq!(logged, ["refused", again, again]);
    assert!(repeated.line_to_log("unreachable", "unreachable", start).is_some(), "another kind");
    assert!(repeated.line_to_log("unreachable", "unreachable", start).is_none());
    repeated.reset();
    assert!(repeated.line_to_log("refused", "refused", start).is_some(), "it was solved in between");
}

#[actix::test]
async fn diverted_notice_is_no_new_connection() {
    tokio::time::pause();
    let rig = Rig::start(|_| {});
    let (sink, mut notices) = tokio::sync::mpsc::unbounded_channel();
    rig.link.divert_notices(move |notice| sink.send(notice.to_owned()).unwrap());
    rig.broker.add_notice("the broker is shutting down");
    rig.ready().await;

    let notice = tokio::time::timeout(Duration::from_mins(1), notices.recv()).await.unwrap();
    assert_eq!(notice.as_deref(), Some("the broker is shutting down"));
    assert_eq!(rig.said(), ["connected to nats://broker.example.net:4222 (broker fake)"]);
}
