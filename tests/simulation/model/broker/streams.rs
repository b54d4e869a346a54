//! The streams and buckets of JetStream. They answer in its JSON, so the product's own requests run.

use std::collections::BTreeMap;
use std::time::Duration;

use async_nats::Message;
use async_nats::jetstream::kv;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use time::OffsetDateTime;
use tokio::time::Instant;

use super::subjects::matches;

/// The default of a Choria broker, which creates this bucket and imports its subjects below this prefix.
const ELECTION_TTL: Duration = Duration::from_mins(1);
const ELECTION_BUCKET: &str = "CHORIA_LEADER_ELECTION";
const IMPORTED: &str = "choria.streams.";

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StreamConfig {
    subjects: Vec<String>,
    /// Nanoseconds. For each limit, 0 means none.
    pub max_age: u64,
    max_msgs: usize,
    max_msgs_per_subject: usize,
    pub num_replicas: usize,
}

impl StreamConfig {
    pub fn of_bucket(name: &str, ttl: Duration, num_replicas: usize) -> Self {
        let max_age = ttl.as_nanos().try_into().unwrap();
        Self {
            subjects: vec![format!("$KV.{name}.>")],
            max_age,
            max_msgs: 0,
            max_msgs_per_subject: 1,
            num_replicas,
        }
    }
}

#[derive(Clone)]
struct Stored {
    subject: String,
    payload: Bytes,
    at: Instant,
}

impl Stored {
    /// `None` outside of a bucket.
    fn entry(&self, revision: u64, delta: usize) -> Option<kv::Entry> {
        let (bucket, key) = self.subject.strip_prefix("$KV.")?.split_once('.')?;
        Some(kv::Entry {
            bucket: bucket.to_owned(),
            key: key.to_owned(),
            value: self.payload.clone(),
            revision,
            delta: delta as u64,
            created: OffsetDateTime::UNIX_EPOCH,
            operation: kv::Operation::Put,
            seen_current: delta == 0,
        })
    }
}

#[derive(Clone, Default)]
struct Stream {
    config: StreamConfig,
    messages: BTreeMap<u64, Stored>,
    last: u64,
}

fn error(code: u16, number: u32, description: &str) -> Value {
    json!({"error": {"code": code, "err_code": number, "description": description}})
}

impl Stream {
    fn takes(&self, subject: &str) -> bool {
        self.config.subjects.iter().any(|pattern| matches(pattern, subject))
    }

    fn expire(&mut self) -> &mut Self {
        let max_age = Duration::from_nanos(self.config.max_age);
        while !max_age.is_zero()
            && let Some(oldest) =
                self.messages.first_entry().filter(|oldest| oldest.get().at.elapsed() >= max_age)
        {
            oldest.remove();
        }
        self
    }

    fn last_of(&self, subject: &str) -> Option<u64> {
        self.messages.iter().rfind(|(_, stored)| stored.subject == subject).map(|(sequence, _)| *sequence)
    }

    fn write(&mut self, subject: &str, request: &Message) -> Result<u64, Value> {
        let previous = self.last_of(subject).unwrap_or(0);
        let conditions =
            [("Nats-Expected-Last-Subject-Sequence", previous), ("Nats-Expected-Last-Sequence", self.last)];
        for (header, actual) in conditions {
            let expected = request.headers.as_ref().and_then(|headers| headers.get(header));
            if expected.is_some_and(|expected| expected.as_str() != actual.to_string()) {
                return Err(error(400, 10_071, &format!("wrong last sequence: {actual}")));
            }
        }
        if self.config.max_msgs > 0 && self.messages.len() >= self.config.max_msgs {
            return Err(error(503, 10_077, "maximum messages exceeded"));
        }

        if self.config.max_msgs_per_subject == 1 {
            self.messages.remove(&previous);
        }
        self.last += 1;
        let stored =
            Stored { subject: subject.to_owned(), payload: request.payload.clone(), at: Instant::now() };
        self.messages.insert(self.last, stored);
        Ok(self.last)
    }

    fn answer(&mut self, verb: &str, request: &Value) -> Value {
        let sequence = request["seq"].as_u64().unwrap_or_default();
        match verb {
            "CREATE" | "INFO" => {
                let next = if self.last == 0 { 0 } else { self.last + 1 };
                let first = self.messages.keys().next().unwrap_or(&next);
                let state =
                    json!({"messages": self.messages.len(), "first_seq": first, "last_seq": self.last});
                json!({"config": self.config, "state": state})
            }
            "MSG.GET" => match self.last_of(request["last_by_subj"].as_str().unwrap()) {
                Some(last) => {
                    json!({"message": {"seq": last, "data": STANDARD.encode(&self.messages[&last].payload)}})
                }
                None => error(404, 10_037, "no message found"),
            },
            "MSG.DELETE" => match self.messages.remove(&sequence) {
                Some(_) => json!({"success": true}),
                None => error(500, 10_057, "no message found"),
            },
            "PURGE" => {
                self.messages.retain(|own, stored| *own >= sequence || request["filter"] != stored.subject);
                json!({"success": true})
            }
            _ => panic!("the model lacks STREAM.{verb}"),
        }
    }
}

/// The verb and the stream of a request to the API.
fn api_call(subject: &str) -> Option<(&str, &str)> {
    let call = subject.strip_prefix("$JS.API.").or_else(|| subject.strip_prefix(IMPORTED))?;
    call.strip_prefix("STREAM.")?.rsplit_once('.')
}

#[derive(Clone)]
pub struct Streams(BTreeMap<String, Stream>);

impl Streams {
    pub fn new() -> Self {
        let config = StreamConfig::of_bucket(ELECTION_BUCKET, ELECTION_TTL, 1);
        Self([(format!("KV_{ELECTION_BUCKET}"), Stream { config, ..Stream::default() })].into())
    }

    pub fn listens_on(&self, subject: &str, has_leaders: bool) -> bool {
        let own = subject.strip_prefix(IMPORTED).unwrap_or(subject);
        api_call(subject).is_some() || (has_leaders && self.0.values().any(|stream| stream.takes(own)))
    }

    /// The answer of a broker without a quorum. A write gets none.
    pub fn refuse(subject: &str) -> Option<Value> {
        api_call(subject).map(|_| error(503, 10_008, "JetStream system temporarily unavailable"))
    }

    /// Returns the answer, and the new entry of a bucket.
    pub fn handle(&mut self, request: &Message, brokers: usize) -> (Value, Option<kv::Entry>) {
        if let Some((verb, name)) = api_call(&request.subject) {
            let body = serde_json::from_slice(&request.payload).unwrap_or_default();
            return (self.answer(verb, name, &body, brokers), None);
        }

        let subject = request.subject.strip_prefix(IMPORTED).unwrap_or(&request.subject);
        let stream = self.0.values_mut().find(|stream| stream.takes(subject)).unwrap().expire();
        match stream.write(subject, request) {
            Ok(sequence) => (json!({"seq": sequence}), stream.messages[&sequence].entry(sequence, 0)),
            Err(refusal) => (refusal, None),
        }
    }

    fn answer(&mut self, verb: &str, name: &str, request: &Value, brokers: usize) -> Value {
        if verb == "CREATE" {
            let config = StreamConfig::deserialize(request).unwrap();
            if config.num_replicas > brokers {
                return error(500, 10_074, "replicas > 1 not supported in non-clustered mode");
            }
            self.0.entry(name.to_owned()).or_insert_with(|| Stream { config, ..Stream::default() });
        }

        match self.0.get_mut(name) {
            Some(stream) => stream.expire().answer(verb, request),
            None => error(404, 10_059, "stream not found"),
        }
    }

    /// What a new watch begins with. `None` if there is no such bucket.
    pub fn entries(&mut self, bucket: &str, subjects: &str) -> Option<Vec<kv::Entry>> {
        let stream = self.0.get_mut(&format!("KV_{bucket}"))?.expire();
        let found: Vec<_> =
            stream.messages.iter().filter(|(_, stored)| matches(subjects, &stored.subject)).collect();
        let deltas = (0..found.len()).rev();
        found
            .into_iter()
            .zip(deltas)
            .map(|((revision, stored), delta)| stored.entry(*revision, delta))
            .collect()
    }
}
