//! Tests shared records when a new watch of the bucket delivers low sequence numbers, because its broker lags or the
//! bucket was recreated.

use super::*;
use crate::cluster::mirror::BucketCopy as _;
use crate::servers::record::ReprovisionRequest;
use crate::servers::replication::{RECORD, RecordStamp};

fn record() -> Vec<u8> {
    let mut record = ServerRecord::default();
    record.version = 1;
    crate::cluster::stored::encode(&record).unwrap()
}

fn deliver(site: &SimulatedTracker, number: usize, sequence: u64, value: &[u8]) {
    site.tracker().store.delivered(&format!("{RECORD}{}", host(number)), sequence, value);
}

fn is_listed(site: &SimulatedTracker, number: usize) -> bool {
    site.tracker().store.lock().records.get(&host(number)).is_some()
}

/// Server 1 was forgotten, and server 2 has come back after that.
fn reconnected() -> SimulatedTracker {
    let site = SimulatedTracker::start(|_| {});
    deliver(&site, 1, 5, &record());
    deliver(&site, 1, 6, b"");
    deliver(&site, 2, 7, b"");
    deliver(&site, 2, 8, &record());
    site.tracker().store.watch_restarted();
    site
}

#[actix::test]
async fn forgotten_server_stays_forgotten() {
    let site = reconnected();

    deliver(&site, 1, 5, &record());
    assert!(!is_listed(&site, 1));

    site.tracker().store.note_reread(&host(1), 5, 0, b"");
    assert!(!is_listed(&site, 1));
}

#[actix::test]
async fn request_joins_a_record_that_arrives_late() {
    let site = SimulatedTracker::start(|_| {});
    let store = &site.tracker().store;
    let request = ReprovisionRequest { at: store.now_ms(), ..ReprovisionRequest::default() };
    store.store_request(&mut store.lock_mut(), &host(1), request);

    let mut late = ServerRecord::default();
    (late.version, late.credential) = (1, credential(START));
    deliver(&site, 1, 5, &crate::cluster::stored::encode(&late).unwrap());

    let record = store.lock().records.get(&host(1)).cloned().unwrap();
    assert_eq!((record.credential, record.request), (late.credential, Some(request)));
}

#[actix::test]
async fn old_removal_is_ignored() {
    let site = reconnected();

    deliver(&site, 2, 7, b"");
    assert!(is_listed(&site, 2));

    site.tracker().store.note_reread(&host(2), 7, 8, &record());
    assert!(is_listed(&site, 2));
}

#[actix::test]
async fn new_bucket_is_followed() {
    let site = reconnected();

    deliver(&site, 3, 1, &record());
    site.tracker().store.note_reread(&host(3), 1, 1, &record());
    assert!(is_listed(&site, 3));

    deliver(&site, 4, 2, &record());
    assert!(is_listed(&site, 4));
}

#[actix::test]
async fn write_back_respects_removal() {
    let site = reconnected();
    let store = &site.tracker().store;

    store.queue_missing_keys(&[].into());
    store.note_reread(&host(2), 0, 9, b"");

    assert!(!is_listed(&site, 2));
    assert!(store.lock().records.unwritten().is_empty());
}

#[actix::test]
async fn lost_record_is_written_back() {
    let site = reconnected();
    let store = &site.tracker().store;

    store.queue_missing_keys(&[].into());
    store.note_reread(&host(2), 0, 0, b"");

    assert!(store.lock().records.unwritten().contains(&host(2)));
}

#[actix::test]
async fn record_that_overtakes_our_removal_is_read_again() {
    let site = SimulatedTracker::start(|_| {});
    let store = &site.tracker().store;

    store.lock_mut().mark_unwritten(&host(1));
    deliver(&site, 1, 7, &record());
    assert!(!is_listed(&site, 1));

    store.lock_mut().note_own_write(&host(1), RecordStamp { sequence: 6, version: 0 });
    store.lock_mut().mark_written(&host(1));
    assert_eq!(store.lock().bucket.to_reread().get(&host(1)), Some(&7));

    store.note_reread(&host(1), 7, 7, &record());
    assert!(is_listed(&site, 1));
}
