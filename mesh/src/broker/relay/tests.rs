use std::collections::BTreeMap;

use async_nats::{HeaderMap, Message, StatusCode};
use proptest::prelude::*;

use super::answer::{AnswerPart, PartialAnswer};
use super::cursor::StreamCursor;
use crate::broker::consumer::bucket_event;
use crate::broker::{StreamEntry, StreamEvent};

fn message(status: Option<(u16, &str)>, lines: &str) -> Message {
    let mut headers = HeaderMap::new();
    for (name, value) in lines.split_whitespace().filter_map(|line| line.split_once('=')) {
        headers.append(name, value);
    }
    Message {
        subject: "inbox".into(),
        reply: None,
        payload: "1".into(),
        headers: Some(headers),
        status: status.map(|(code, _)| StatusCode::from_u16(code).unwrap()),
        description: status.map(|(_, text)| text.to_owned()),
        length: 100,
    }
}

fn entry(stored: &str, sequence: u64, previous: u64) -> Message {
    let fixed = "Nats-Stream=s Nats-Subject=real Nats-Time-Stamp=1970-01-01T00:00:01.5Z";
    message(None, &format!("{stored} {fixed} Nats-Sequence={sequence} Nats-Last-Sequence={previous}"))
}

fn end(previous: u64, pending: u64) -> Message {
    message(
        Some((204, "EOB")),
        &format!("Nats-Num-Pending={pending} Nats-Last-Sequence={previous} Nats-UpTo-Sequence=20"),
    )
}

fn outcome(messages: Vec<Message>) -> AnswerPart {
    let mut answer = PartialAnswer::default();
    messages.into_iter().fold(AnswerPart::Incomplete, |_, message| answer.add(message))
}

#[test]
fn answer_with_a_gap_is_incomplete() {
    let whole = vec![entry("", 3, 0), entry("", 7, 3), entry("", 9, 7), end(9, 0)];
    for lost in 0..whole.len() {
        let mut rest = whole.clone();
        rest.remove(lost);
        assert_eq!(outcome(rest), AnswerPart::Incomplete, "{lost}");
    }

    let AnswerPart::Complete(answer) = outcome(whole) else { panic!("incomplete") };
    assert_eq!((answer.entries.len(), answer.up_to, answer.entries[0].time), (3, 20, 1_500_000_000));
}

#[test]
fn failures_are_not_empty_answers() {
    let status = |code, text| outcome(vec![message(Some((code, text)), "")]);
    assert!(matches!(status(404, "No Results"), AnswerPart::Complete(_)));
    assert_eq!(status(404, "Message Not Found"), AnswerPart::Failed);
    assert_eq!(status(500, "closed"), AnswerPart::Failed);
    assert_eq!(outcome(vec![entry("", 3, 0), end(3, 1)]), AnswerPart::TooLarge);
}

#[test]
fn stored_headers_cannot_move_an_entry() {
    let messages =
        vec![entry("Nats-Subject=other Nats-Sequence=99", 3, 0), entry("KV-Operation=DEL", 4, 3), end(4, 0)];
    let AnswerPart::Complete(answer) = outcome(messages) else { panic!("incomplete") };
    let events: Vec<_> = answer.entries.into_iter().map(bucket_event).collect();

    let [StreamEvent::Misdirected(forged), StreamEvent::Entry(deleted)] = events.as_slice() else {
        panic!("{events:?}")
    };
    assert_eq!((forged.subject.as_str(), forged.revision), ("real", 3));
    assert_eq!(deleted.body, None);
}

/// The last entry of each subject, in a stream of subjects with the times of their writes.
fn last_entries(stream: &[(u8, u64)]) -> BTreeMap<String, StreamEntry> {
    let entries = (1..).zip(stream).map(|(sequence, (subject, time))| {
        StreamEntry::new(subject.to_string(), sequence, *time, HeaderMap::new(), "1".into())
    });
    entries.map(|entry| (entry.subject.clone(), entry)).collect()
}

proptest! {
    /// The stream is cut back to `kept` entries, as by a restore or a loss, and then grows again.
    #[test]
    fn accepted_changes_give_the_whole_state(
        before in prop::collection::vec((0..8_u8, Just(1_u64)), 0..20),
        later in prop::collection::vec((0..8_u8, Just(2_u64)), 0..20),
        kept in 0..25_usize,
        overlap in 1..5_usize,
    ) {
        let mut known = last_entries(&before);
        let mut cursor = StreamCursor::default();
        for entry in known.values() {
            cursor.advance(entry);
        }

        let stream: Vec<_> = before.iter().take(kept).chain(&later).copied().collect();
        let truth = last_entries(&stream);
        let from = cursor.start(overlap);
        let answer: Vec<_> = truth.values().filter(|entry| entry.revision >= from).cloned().collect();

        if cursor.is_continued_by(from, &answer) {
            known.extend(answer.into_iter().map(|entry| (entry.subject.clone(), entry)));
            prop_assert_eq!(known, truth);
        } else {
            prop_assert!(kept < before.len() || later.len() >= overlap, "a small change needs no snapshot");
        }
    }
}
