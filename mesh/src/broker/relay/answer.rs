//! Puts the messages of a batched direct get together, and notices if one is missing.
//!
//! With a direct get, the broker sends entries of a stream without a consumer: one message for each, which
//! names the sequence number of the one before, and then a status that ends the batch. A batch with a gap
//! never completes, so the caller asks again after its timeout.

use async_nats::{HeaderMap, Message};
use quartermaster_mesh_proto::relay::{MAX_ANSWER, QUEUED};
use quartermaster_mesh_proto::stamp;

use crate::broker::StreamEntry;

const SUBJECT: &str = "Nats-Subject";
const SEQUENCE: &str = "Nats-Sequence";
const TIME: &str = "Nats-Time-Stamp";
const PREVIOUS: &str = "Nats-Last-Sequence";
const PENDING: &str = "Nats-Num-Pending";
/// The broker appends these to the stored headers, which may have the same names.
const APPENDED: [&str; 6] = ["Nats-Stream", SUBJECT, SEQUENCE, TIME, PREVIOUS, PENDING];

const END_OF_BATCH: u16 = 204;
const NOT_FOUND: u16 = 404;
const TOO_MANY: u16 = 413;
const NO_RESPONDERS: u16 = 503;

#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::broker) struct RelayedAnswer {
    /// In the order of the stream.
    pub entries: Vec<StreamEntry>,
    /// The end of the stream on the broker that has answered; 0 if no subject matches.
    pub up_to: u64,
}

/// What a message means for its answer.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AnswerPart {
    Complete(RelayedAnswer),
    Incomplete,
    /// The broker could not load the entries.
    Failed,
    /// `quartermaster-mesh serve`, which checks machines' requests and passes them to the broker, still has
    /// this one in its queue.
    Queued,
    NoResponders,
    TooLarge,
}

#[derive(Debug, Default)]
pub(super) struct PartialAnswer {
    entries: Vec<StreamEntry>,
    bytes: usize,
    has_gap: bool,
}

impl PartialAnswer {
    pub(super) fn add(&mut self, message: Message) -> AnswerPart {
        self.bytes += message.length;
        if self.bytes >= MAX_ANSWER {
            return AnswerPart::TooLarge;
        }

        let headers = message.headers.unwrap_or_default();
        let last = self.entries.last().map_or(0, |entry| entry.revision);
        let is_next = !self.has_gap && number(&headers, PREVIOUS) == Some(last);

        if let Some(EntryPlace { subject, sequence, time }) = EntryPlace::read(&headers) {
            // A client can make the broker write into a bucket, by naming the bucket's subject for the reply
            // to a request. An entry with a status is such a reply, and no real value. It keeps the broker's
            // headers, by which readers recognise it.
            let stored = if message.status.is_some() { headers } else { stored_headers(&headers) };
            self.entries.push(StreamEntry::new(subject, sequence, time, stored, message.payload));
            self.has_gap = !is_next;
            return AnswerPart::Incomplete;
        }

        // `NOT_FOUND` is also the code for an entry that the broker could not load, so the text must decide.
        let is_empty = message.description.as_deref() == Some("No Results");
        let has_more = number(&headers, PENDING).is_some_and(|pending| pending > 0);
        match message.status.map(|status| status.as_u16()) {
            Some(END_OF_BATCH) if has_more => AnswerPart::TooLarge,
            Some(END_OF_BATCH) if is_next => AnswerPart::Complete(RelayedAnswer {
                entries: std::mem::take(&mut self.entries),
                up_to: number(&headers, "Nats-UpTo-Sequence").unwrap_or(last),
            }),
            Some(NOT_FOUND) if is_empty => AnswerPart::Complete(RelayedAnswer::default()),
            Some(TOO_MANY) => AnswerPart::TooLarge,
            Some(NO_RESPONDERS) => AnswerPart::NoResponders,
            None if headers.get(QUEUED).is_some() => AnswerPart::Queued,
            // A batch with a gap never completes. The caller asks again after its timeout.
            Some(END_OF_BATCH) | None => AnswerPart::Incomplete,
            Some(_) => AnswerPart::Failed,
        }
    }
}

/// Where and when an entry was stored, according to an answer or to the broker's notice of a new entry.
#[derive(Debug)]
pub(super) struct EntryPlace {
    pub subject: String,
    pub sequence: u64,
    /// In nanoseconds since 1970.
    pub time: u64,
}

impl EntryPlace {
    pub(super) fn read(headers: &HeaderMap) -> Option<Self> {
        let time = stamp::unix_nanos(headers.get_last(TIME)?.as_str())?;
        Some(Self {
            subject: headers.get_last(SUBJECT)?.as_str().to_owned(),
            sequence: number(headers, SEQUENCE)?,
            time: time.try_into().ok()?,
        })
    }
}

fn number(headers: &HeaderMap, name: &str) -> Option<u64> {
    headers.get_last(name)?.as_str().parse().ok()
}

/// The headers as they were stored, without the values that the broker has appended.
fn stored_headers(headers: &HeaderMap) -> HeaderMap {
    let mut stored = HeaderMap::new();
    for (name, values) in headers.iter() {
        let text: &str = name.as_ref();
        let count = if APPENDED.contains(&text) { values.len().saturating_sub(1) } else { values.len() };
        for value in values.iter().take(count) {
            stored.append(name.clone(), value.clone());
        }
    }
    stored
}
