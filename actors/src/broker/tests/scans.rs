//! Tests that a fleet scan receives every reply, or reports why it is incomplete.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use super::support::Rig;
use crate::broker::ScanLoss;
use crate::broker::fake::reply_to;

async fn connected() -> Rig {
    tokio::time::pause();
    let rig = Rig::start(|_| {});
    rig.ready().await;
    rig
}

/// Lets one server reply to the latest request at each of these times, in milliseconds from now.
async fn reply_at(rig: &Rig, times: impl IntoIterator<Item = u64>) {
    let began = Instant::now();
    for time in times {
        sleep_until(began + Duration::from_millis(time)).await;
        let request = rig.broker.published().pop().unwrap();
        rig.broker.deliver(&reply_to(&request.payload, &format!("n{time}.example.net"), b"pong").unwrap());
    }
    sleep(Duration::from_millis(1)).await;
}

/// Returns the number of servers found, the duration in seconds, and the loss that is known at the end.
async fn scan(rig: &Rig, meanwhile: impl Future<Output = ()>) -> (usize, u64, Option<ScanLoss>) {
    let found = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&found);
    let scanning = async {
        let began = Instant::now();
        let scanned = rig.link.scan(move |_, _| {
            counter.fetch_add(1, Ordering::SeqCst);
        });
        (scanned.await.unwrap().loss, began.elapsed().as_secs())
    };

    let ((loss, seconds), ()) = tokio::join!(scanning, meanwhile);
    (found.load(Ordering::SeqCst), seconds, loss)
}

#[actix::test]
async fn scan_continues_until_replies_stop() {
    let rig = connected().await;
    assert_eq!(scan(&rig, async {}).await, (0, 2, None));
    assert_eq!(scan(&rig, reply_at(&rig, (1..=40).map(|second| second * 1000 + 300))).await, (40, 42, None));
    assert_eq!(rig.link.scan_loss(), None);
}

#[actix::test]
async fn endless_replies_cut_the_scan_off() {
    let rig = connected().await;
    let (_, seconds, loss) = scan(&rig, reply_at(&rig, (1..=400).map(|half| half * 500))).await;
    assert_eq!((seconds, loss), (180, Some(ScanLoss::CutOff)));
    assert_eq!(rig.link.scan_loss(), Some(ScanLoss::CutOff));
}

#[actix::test]
async fn suspended_process_does_not_end_the_scan() {
    let rig = connected().await;
    let suspended = async {
        reply_at(&rig, [100]).await;
        sleep(Duration::from_millis(500)).await;
        tokio::time::advance(Duration::from_secs(20)).await;
        reply_at(&rig, [100]).await;
    };
    let (_, _, loss) = scan(&rig, suspended).await;
    assert_eq!((loss, rig.link.scan_loss(), rig.link.snapshot().late), (None, None, 0));
}

#[actix::test]
async fn late_reply_is_a_loss_and_the_next_scan_waits_for_it() {
    let rig = connected().await;
    assert_eq!(scan(&rig, reply_at(&rig, [100, 7_000])).await, (1, 2, None));
    assert_eq!(rig.link.scan_loss(), Some(ScanLoss::LateReplies));

    let (found, ..) = scan(&rig, reply_at(&rig, [100, 7_000])).await;
    assert_eq!((found, rig.link.scan_loss()), (2, None));

    // No scan waits this long, so that server counts as not responding.
    let (found, ..) = scan(&rig, reply_at(&rig, [100, 40_000])).await;
    assert_eq!((found, rig.link.scan_loss()), (1, None));
}

#[actix::test]
async fn dropped_reply_is_a_loss() {
    let rig = connected().await;
    let overflow = async {
        reply_at(&rig, [100]).await;
        rig.broker.overflow();
    };
    assert_eq!(scan(&rig, overflow).await, (1, 2, Some(ScanLoss::Overloaded)));
    assert_eq!(scan(&rig, reply_at(&rig, [100])).await, (1, 2, None));
}

#[actix::test]
async fn lost_connection_is_a_loss_if_it_may_have_been_dead_during_the_scan() {
    let rig = connected().await;
    let lost = Some(ScanLoss::ConnectionLost);
    for (seconds, at_the_end, later) in [(1, &lost, &lost), (12, &None, &lost), (60, &None, &None)] {
        let disconnect = async {
            sleep(Duration::from_secs(seconds)).await;
            rig.broker.drop_connections();
            sleep(Duration::from_mins(1)).await;
        };
        let (_, _, loss) = scan(&rig, disconnect).await;
        assert_eq!((&loss, &rig.link.scan_loss()), (at_the_end, later), "after {seconds} s");
    }
}
