//! Reads and writes bucket entries for an operator. Writes are acknowledged and, if requested, signed.

use async_nats::HeaderMap;
use async_nats::jetstream::{self, context::PublishErrorKind, response::Response};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use quartermaster_kit::time::WallClock;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use time::OffsetDateTime;

use super::MeshError;
use super::assign::check_names;
use super::signer::SigningNkey;
use crate::bus::{Bus, ConsumerError, DeliverPolicy, StreamEntry, StreamFilter, read_all};
use crate::format;
use crate::wire::accounts::{WRITTEN_BY_CLIENTS, kv_stream};
use crate::wire::message::{decode, encode};
use crate::wire::records::Bound;
use crate::wire::signature::{HEADER, PublicNkey, SignatureError, next_serial, verify};
use crate::wire::value::Json;
use crate::wire::vault::Binding;
use crate::wire::{FieldError, is_bucket_name, is_name, key};

/// Timeout of a request.
const REPLY_LIMIT: std::time::Duration = std::time::Duration::from_secs(5);
/// Most data that is read from a bucket, in bytes.
const MAX_READ: usize = 1024 * 1024 * 1024;

/// An entry of a bucket. A deleted key has a marker without a value.
#[derive(Debug, Clone)]
pub struct BucketEntry {
    pub key: String,
    /// Sequence number in the bucket's stream.
    pub revision: u64,
    /// `None` for the marker of a deleted key.
    pub value: Option<Bytes>,
    /// When the broker stored the entry, in nanoseconds since 1970.
    pub(super) time: u64,
    subject: String,
    signature: Option<String>,
}

impl BucketEntry {
    /// Verifies the signature of the controller and returns its serial number.
    pub fn serial(&self, key: &PublicNkey) -> Result<u64, SignatureError> {
        let body = self.value.as_deref().unwrap_or_default();
        verify(self.signature.as_deref(), std::slice::from_ref(key), &self.subject, body)
    }
}

/// Returns all entries whose keys match a NATS subject filter, including the markers of deleted keys.
///
/// An entry of a newer version is an error. In the buckets that machines write it is skipped, so that no machine can block a command.
pub async fn read_entries(bus: &Bus, bucket: &str, keys: &str) -> Result<Vec<BucketEntry>, MeshError> {
    let target = StreamFilter::bucket(bucket, keys);
    let found = read_all(bus, &target, DeliverPolicy::LastPerSubject, u64::MAX, MAX_READ).await;
    let mut found = found.map_err(|error| match error {
        ConsumerError::NoStream => MeshError::NoStream(format!("bucket {bucket}")),
        ConsumerError::Unreadable => MeshError::NoAnswer(format!("reading {bucket}")),
        error @ (ConsumerError::Taken | ConsumerError::Refused { .. }) => {
            MeshError::Broker { what: format!("reading {bucket}"), why: error.to_string() }
        }
    })?;
    let check =
        |entry: &StreamEntry| format::check(entry.subject.escape_debug(), format::of_entry(&entry.headers));
    if WRITTEN_BY_CLIENTS.contains(&bucket) {
        found.retain(|entry| {
            check(entry)
                .inspect_err(|error| tracing::warn!(component = "mesh", %error, "skipping an entry"))
                .is_ok()
        });
    } else {
        found.iter().try_for_each(check)?;
    }
    let prefix = key::kv_subject(bucket, "");
    let row = |entry: StreamEntry| {
        let key = entry.subject.strip_prefix(&prefix)?.to_owned();
        let signature = entry.headers.get(HEADER).map(|value| value.as_str().to_owned());
        let StreamEntry { revision, body: value, subject, time, .. } = entry;
        Some(BucketEntry { key, revision, value, time, subject, signature })
    };
    Ok(found.into_iter().filter_map(row).collect())
}

/// The signer and the serial number for a signature.
pub(super) type Signing<'a> = (&'a SigningNkey, u64);

/// Returns the serial number that follows `last`.
pub(super) fn serial_after(last: u64) -> u64 {
    next_serial(last, now())
}

pub(crate) fn now() -> WallClock {
    WallClock::from_nanos(i64::try_from(OffsetDateTime::now_utc().unix_timestamp_nanos()).unwrap_or_default())
}

/// Sends a request and decodes its reply.
pub(crate) async fn request<T: DeserializeOwned>(
    bus: &Bus,
    subject: &str,
    body: &impl Serialize,
) -> Result<T, MeshError> {
    Ok(decode(&request_bytes(bus, subject.to_owned(), encode(body)).await?)?)
}

async fn request_bytes(bus: &Bus, subject: String, body: Vec<u8>) -> Result<Bytes, MeshError> {
    let reply = tokio::time::timeout(REPLY_LIMIT, bus.client().request(subject.clone(), body.into())).await;
    reply.ok().and_then(Result::ok).map(|reply| reply.payload).ok_or(MeshError::NoAnswer(subject))
}

/// Calls the JetStream API; `null` stands for an empty request. Returns `None` if the stream or consumer doesn't exist.
pub(crate) async fn api(bus: &Bus, what: String, body: Value) -> Result<Option<Value>, MeshError> {
    let body = if body.is_null() { Vec::new() } else { encode(&body) };
    match decode(&request_bytes(bus, format!("$JS.API.{what}"), body).await?)? {
        Response::Ok(reply) => Ok(Some(reply)),
        Response::Err { error } if error.code() == 404 => Ok(None),
        Response::Err { error } => Err(MeshError::Broker { what, why: error.to_string() }),
    }
}

/// Returns the value and the revision of a key. The revision is 0 if there never was one.
pub(crate) async fn get(bus: &Bus, bucket: &str, key: &str) -> Result<(Option<Vec<u8>>, u64), MeshError> {
    let asked = json!({"last_by_subj": key::kv_subject(bucket, key)});
    let reply = api(bus, format!("STREAM.MSG.GET.{}", kv_stream(bucket)), asked).await?.unwrap_or_default();
    let part = |pointer| reply.pointer(pointer).and_then(|data| STANDARD.decode(data.as_str()?).ok());
    let headers = String::from_utf8(part("/message/hdrs").unwrap_or_default()).unwrap_or_default();
    let version = headers.lines().find_map(|line| line.strip_prefix(format::HEADER)?.strip_prefix(':'));
    format::check(key::kv_subject(bucket, key), version.and_then(|version| version.trim().parse().ok()))?;
    Ok((part("/message/data"), reply.pointer("/message/seq").and_then(Value::as_u64).unwrap_or_default()))
}

/// Like [`get`], for a record in JSON.
pub(crate) async fn load<T: DeserializeOwned>(
    bus: &Bus,
    bucket: &str,
    key: &str,
) -> Result<(Option<T>, u64), MeshError> {
    let (value, revision) = get(bus, bucket, key).await?;
    Ok((value.as_deref().map(decode).transpose()?, revision))
}

/// Reads the records whose keys match a NATS subject filter.
pub(crate) async fn load_all<T: DeserializeOwned>(
    bus: &Bus,
    bucket: &str,
    keys: &str,
) -> Result<Vec<T>, MeshError> {
    let rows = read_entries(bus, bucket, keys).await?.into_iter().filter_map(|row| row.value);
    Ok(rows.map(|value| decode(&value)).collect::<Result<_, _>>()?)
}

/// Writes a record in JSON; see [`put`].
pub(crate) async fn save(
    bus: &Bus,
    bucket: &str,
    key: &str,
    record: &impl Serialize,
    last: Option<u64>,
) -> Result<u64, MeshError> {
    put(bus, bucket, key, encode(record), None, last).await
}

/// A change of an entry that can be signed now and written later, without the key.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct EntryWrite {
    pub(crate) bucket: String,
    pub(crate) key: String,
    /// `None` deletes the entry.
    pub(crate) value: Option<String>,
    signature: Option<String>,
}

impl EntryWrite {
    pub(super) fn new(bucket: &str, key: &str, value: Option<String>, signing: Option<Signing<'_>>) -> Self {
        let body = value.as_deref().unwrap_or_default().as_bytes();
        let signature =
            signing.map(|(signer, serial)| signer.sign(serial, &key::kv_subject(bucket, key), body));
        Self { bucket: bucket.to_owned(), key: key.to_owned(), value, signature }
    }

    /// See [`put`].
    pub(crate) async fn write(&self, bus: &Bus, last: Option<u64>) -> Result<u64, MeshError> {
        let Self { bucket, key, value, signature } = self;
        write(bus, bucket, key, value.clone().map(String::into_bytes), signature.clone(), last).await
    }
}

/// Writes an entry and returns its revision after the broker has stored it.
///
/// With `last`, the write fails if the entry's current revision is another one. 0 means that the entry must not exist.
pub(super) async fn put(
    bus: &Bus,
    bucket: &str,
    key: &str,
    value: Vec<u8>,
    signing: Option<Signing<'_>>,
    last: Option<u64>,
) -> Result<u64, MeshError> {
    let signature =
        signing.map(|(signer, serial)| signer.sign(serial, &key::kv_subject(bucket, key), &value));
    write(bus, bucket, key, Some(value), signature, last).await
}

async fn write(
    bus: &Bus,
    bucket: &str,
    key: &str,
    value: Option<Vec<u8>>,
    signature: Option<String>,
    last: Option<u64>,
) -> Result<u64, MeshError> {
    let mut headers = HeaderMap::new();
    headers.insert(format::HEADER, format::CURRENT.to_string());
    if value.is_none() {
        headers.insert("KV-Operation", "DEL");
    }
    if let Some(signature) = signature {
        headers.insert(HEADER, signature);
    }
    if let Some(last) = last {
        headers.insert("Nats-Expected-Last-Subject-Sequence", last.to_string());
    }
    let what = format!("{key} in {bucket}");
    publish(bus, key::kv_subject(bucket, key), headers, value.unwrap_or_default().into(), &what).await
}

/// Deletes an entry by writing a marker, and returns the marker's revision.
pub(super) async fn delete(
    bus: &Bus,
    bucket: &str,
    key: &str,
    signing: Option<Signing<'_>>,
) -> Result<u64, MeshError> {
    EntryWrite::new(bucket, key, None, signing).write(bus, None).await
}

/// Publishes to a stream, waits until the message is stored and returns its sequence number.
pub(crate) async fn publish(
    bus: &Bus,
    subject: String,
    headers: HeaderMap,
    body: Bytes,
    what: &str,
) -> Result<u64, MeshError> {
    let context = jetstream::new(bus.client().clone());
    let stored = async { context.publish_with_headers(subject, headers, body).await?.await }.await;
    stored.map(|stored| stored.sequence).map_err(|error| match error.kind() {
        PublishErrorKind::StreamNotFound => MeshError::NoStream(format!("stream for {what}")),
        PublishErrorKind::WrongLastSequence => MeshError::Changed(what.to_owned()),
        PublishErrorKind::TimedOut | PublishErrorKind::BrokenPipe => MeshError::NoAnswer(what.to_owned()),
        _ => MeshError::Broker { what: what.to_owned(), why: error.to_string() },
    })
}

/// Writes a config value, with the account `mesh-config`.
pub async fn set_config(
    bus: &Bus,
    node: &str,
    module: &str,
    name: &str,
    value: &Json,
) -> Result<u64, MeshError> {
    check_names(node, module)?;
    let key = key::config_key(node, module, name)?;
    put(bus, key::CONFIG, &key, value.get().as_bytes().to_vec(), None, None).await
}

/// Deletes a config value, with the account `mesh-config`.
pub async fn unset_config(bus: &Bus, node: &str, module: &str, name: &str) -> Result<u64, MeshError> {
    check_names(node, module)?;
    delete(bus, key::CONFIG, &key::config_key(node, module, name)?, None).await
}

fn binding_key(binding: &Binding) -> Result<String, FieldError> {
    let Binding { provider, provision, node, module, local } = binding;
    check_names(node, module)?;
    if !is_bucket_name(provider) {
        return Err(FieldError::new("the provider", "must consist of letters, digits, `_` and `-`"));
    }
    if !is_name(provision) || local.as_ref().is_some_and(|local| !is_name(local)) {
        return Err(FieldError::new("the provision", "is not a valid name"));
    }
    key::bound_key(node, module, provision, local.as_deref())
}

/// Writes the values that a provider serves, or its refusal, with the provider's account.
pub async fn bind(bus: &Bus, binding: &Binding, entry: &Bound) -> Result<u64, MeshError> {
    let key = binding_key(binding)?;
    put(bus, &key::bound_bucket(&binding.provider), &key, entry.encode(), None, None).await
}

/// Deletes the values that a provider serves.
pub async fn unbind(bus: &Bus, binding: &Binding) -> Result<u64, MeshError> {
    delete(bus, &key::bound_bucket(&binding.provider), &binding_key(binding)?, None).await
}
