use async_nats::HeaderMap;
use proptest::prelude::*;

use super::*;

fn arrived(key: &str, revision: u64, body: Option<&'static str>) -> StreamEntry {
    let subject = key::kv_subject("b", key);
    StreamEntry { subject, revision, time: revision, headers: HeaderMap::new(), body: body.map(Into::into) }
}

fn entry(key: &str, revision: u64) -> StreamEvent {
    StreamEvent::Entry(arrived(key, revision, Some("v")))
}

fn marker(key: &str, revision: u64) -> StreamEvent {
    StreamEvent::Entry(arrived(key, revision, None))
}

fn shown(changes: impl IntoIterator<Item = BucketEvent>) -> String {
    let shown = changes.into_iter().map(|change| match change {
        BucketEvent::Put { key, revision, .. } => format!("+{key}@{revision}"),
        BucketEvent::Deleted(key) => format!("-{key}"),
        BucketEvent::Outdated(key) => format!("outdated {key}"),
        BucketEvent::Loaded => "loaded".to_owned(),
        BucketEvent::NoBucket => "no bucket".to_owned(),
        BucketEvent::Held { keys, wait, .. } => format!("held {keys} for {}", wait.as_secs()),
    });
    shown.collect::<Vec<_>>().join(" ")
}

/// Returns the changes in short form.
fn run(entries: &mut Entries, seconds: u64, events: impl IntoIterator<Item = StreamEvent>) -> String {
    let now = Duration::from_secs(seconds);
    shown(events.into_iter().flat_map(|event| entries.handle(now, event)))
}

fn release(entries: &mut Entries, seconds: u64) -> String {
    shown(entries.release(Duration::from_secs(seconds)))
}

/// Returns the state of a new watcher if an earlier run saw this revision.
fn started(highest: u64) -> Entries {
    let seen_versions = SeenVersions::open("/does/not/exist".into());
    seen_versions.note_highest_revision("b", highest);
    Entries::new("b".to_owned(), seen_versions)
}

fn loaded() -> Entries {
    let mut entries = started(0);
    let events = [StreamEvent::Begun(2), entry("a", 1), entry("b", 2)];
    assert_eq!(run(&mut entries, 0, events), "+a@1 +b@2 loaded");
    entries
}

#[test]
fn a_snapshot_is_whole_when_all_of_it_came() {
    let mut entries = started(0);
    assert_eq!(run(&mut entries, 0, [StreamEvent::Begun(2), entry("a", 1)]), "+a@1");
    assert_eq!(run(&mut entries, 0, [marker("b", 2)]), "loaded");
}

#[test]
fn an_empty_bucket_is_whole_at_once() {
    assert_eq!(run(&mut started(0), 0, [StreamEvent::Begun(0)]), "loaded");
}

#[test]
fn a_bucket_with_deleted_keys_alone_is_empty() {
    let mut entries = started(0);
    assert_eq!(run(&mut entries, 0, [StreamEvent::Begun(1), marker("a", 3)]), "loaded");
    assert_eq!(run(&mut entries, 0, [entry("a", 4)]), "+a@4");
}

#[test]
fn changes_come_after_the_snapshot() {
    let mut entries = loaded();
    let events = [entry("a", 3), marker("b", 4), marker("c", 5), entry("b", 6)];
    assert_eq!(run(&mut entries, 0, events), "+a@3 -b +b@6");
    assert_eq!(entries.seen_versions.highest_revision("b"), 6);
}

#[test]
fn a_new_snapshot_is_compared_with_what_is_held() {
    let mut entries = loaded();
    let events = [StreamEvent::Lost, StreamEvent::Begun(3), entry("a", 1), entry("c", 3), marker("b", 4)];
    assert_eq!(run(&mut entries, 0, events), "+c@3 -b loaded");
}

#[test]
fn a_snapshot_that_was_cut_short_removes_nothing() {
    let mut entries = loaded();
    let events = [
        StreamEvent::Begun(2),
        entry("a", 1),
        StreamEvent::Lost,
        StreamEvent::Begun(2),
        entry("a", 1),
        entry("b", 2),
    ];
    assert_eq!(run(&mut entries, 0, events), "loaded");
}

#[test]
fn a_bucket_that_is_lost_is_no_removal_for_ten_minutes() {
    let mut entries = loaded();
    assert_eq!(run(&mut entries, 100, [StreamEvent::Lost, StreamEvent::Begun(0)]), "held 2 for 600");
    assert_eq!(entries.held_until(), Some(Duration::from_secs(700)));
    assert_eq!(run(&mut entries, 300, [StreamEvent::Lost, StreamEvent::Begun(0)]), "held 2 for 400");
    assert_eq!(run(&mut entries, 400, [entry("a", 1)]), "", "it is back as it was");
    assert_eq!(release(&mut entries, 699), "");
    assert_eq!(release(&mut entries, 700), "-b loaded");
    assert_eq!((entries.held_until(), entries.seen_versions.highest_revision("b")), (None, 1));
    assert_eq!(run(&mut entries, 701, [entry("b", 2), marker("a", 3)]), "+b@2 -a");
}

#[test]
fn another_content_under_the_revision_of_before_is_news() {
    let mut entries = loaded();
    let other = StreamEvent::Entry(arrived("a", 1, Some("other")));
    let events = [StreamEvent::Lost, StreamEvent::Begun(1), other.clone()];
    assert_eq!(run(&mut entries, 100, events), "+a@1 held 1 for 600");
    assert_eq!(run(&mut entries, 101, [other]), "", "once");
}

#[test]
fn an_old_value_of_a_restored_bucket_is_told_once_and_not_taken() {
    let mut entries = loaded();
    run(&mut entries, 0, [entry("a", 9)]);
    let events = [StreamEvent::Lost, StreamEvent::Begun(2), entry("a", 1), entry("b", 2)];
    assert_eq!(run(&mut entries, 100, events), "outdated a held 0 for 600");
    // Its revision is lower than before the restore, but its time is later.
    let next = StreamEvent::Entry(StreamEntry { time: 10, ..arrived("a", 3, Some("v")) });
    assert_eq!(run(&mut entries, 101, [entry("a", 1), next]), "+a@3", "what is set afterwards is taken");
}

#[test]
fn a_bucket_that_came_back_whole_is_believed_at_once() {
    let mut entries = loaded();
    run(&mut entries, 100, [StreamEvent::Lost, StreamEvent::Begun(0)]);
    let events = [StreamEvent::Lost, StreamEvent::Begun(2), entry("a", 1), entry("b", 2)];
    assert_eq!(run(&mut entries, 200, events), "loaded");
    assert_eq!(release(&mut entries, 700), "");
}

#[test]
fn what_an_earlier_run_saw_counts() {
    let mut entries = started(9);
    assert_eq!(run(&mut entries, 0, [StreamEvent::Begun(1), entry("a", 3)]), "+a@3 held 0 for 600");
}

proptest! {
    #[test]
    fn what_is_held_follows_the_bucket(steps in prop::collection::vec((0..5_u8, 0..4_u8), 0..80)) {
        // A bucket that is only written to, and a watcher that loses its consumer from time to time.
        let mut bucket: BTreeMap<String, (u64, bool)> = BTreeMap::new();
        let mut entries = started(0);
        let mut view: BTreeMap<String, u64> = BTreeMap::new();
        let mut revision = 0;
        let mut is_listening = false;
        let mut feed = |event: StreamEvent| {
            for change in entries.handle(Duration::ZERO, event) {
                match change {
                    BucketEvent::Put { key, revision, .. } => drop(view.insert(key, revision)),
                    BucketEvent::Deleted(key) => drop(view.remove(&key)),
                    BucketEvent::Loaded => {}
                    other => panic!("{other:?}"),
                }
            }
        };
        for (step, key) in steps.into_iter().chain([(4, 0)]) {
            let key = format!("k{key}");
            match step {
                0..=2 => {
                    revision += 1;
                    bucket.insert(key.clone(), (revision, step < 2));
                    if is_listening {
                        feed(if step < 2 { entry(&key, revision) } else { marker(&key, revision) });
                    }
                }
                3 => {
                    is_listening = false;
                    feed(StreamEvent::Lost);
                }
                _ => {
                    is_listening = true;
                    feed(StreamEvent::Begun(bucket.len() as u64));
                    for (key, (revision, is_there)) in &bucket {
                        feed(if *is_there { entry(key, *revision) } else { marker(key, *revision) });
                    }
                }
            }
        }
        let there = bucket.into_iter().filter(|(_, (_, is_there))| *is_there);
        prop_assert_eq!(view, there.map(|(key, (revision, _))| (key, revision)).collect::<BTreeMap<_, _>>());
    }
}
