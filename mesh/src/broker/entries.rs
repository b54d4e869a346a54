//! Reads and writes bucket entries with the rights of an operator or a service. Writes are acknowledged and,
//! if requested, signed.
//!
//! The revision of an entry is its sequence number in the bucket's stream, and a write can demand that it is
//! unchanged (compare-and-swap).

use std::io::Read as _;

use async_nats::HeaderMap;
use async_nats::jetstream::ErrorCode;
use async_nats::jetstream::context::PublishErrorKind;
use async_nats::jetstream::stream::LastRawMessageErrorKind;
use bytes::Bytes;
use quartermaster_common::clock::now;
use quartermaster_mesh_proto::accounts::{WRITTEN_BY_CLIENTS, kv_stream};
use quartermaster_mesh_proto::message::{decode, encode};
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::signature::{HEADER, SignatureError, next_serial, verify};
use quartermaster_mesh_proto::{key, transition};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::broker::request::{refused, repeat_if_lost, stream};
use crate::broker::{BrokerConnection, BrokerError, ConsumerError, StreamEntry, StreamFilter, read_current};
use crate::error::MeshError;
use crate::format::{self, NewerFormat};
use crate::signer::SigningNkey;

/// Most data that is read from a bucket, in bytes.
const MAX_READ: usize = 1024 * 1024 * 1024;

/// Largest record that is unpacked, in bytes.
const MAX_UNPACKED: u64 = 256 * 1024 * 1024;
/// JetStream's error code for "wrong last sequence" in a replicated stream.
const REPLICATED_CONFLICT: u64 = 10_164;
/// The header of [`EntryWrite::mark`].
pub(crate) const MARK: &str = "Mesh-Declared";

/// An entry of a bucket. A deleted key has a marker without a value.
#[derive(Debug, Clone)]
pub struct BucketEntry {
    pub key: String,
    /// Sequence number in the bucket's stream.
    pub revision: u64,
    /// `None` for the marker of a deleted key.
    pub value: Option<Bytes>,
    /// When the broker stored the entry, in nanoseconds since 1970.
    pub(crate) time: u64,
    subject: String,
    pub(crate) signature: Option<String>,
    pub(crate) transition: Option<String>,
    /// See [`EntryWrite::mark`].
    pub(crate) mark: Option<u64>,
    pub(crate) format: Option<u64>,
}

impl BucketEntry {
    fn read(bucket: &str, entry: StreamEntry) -> Option<Self> {
        let key = entry.subject.strip_prefix(&key::kv_subject(bucket, ""))?.to_owned();
        let header = |name| entry.headers.get(name).map(|value| value.as_str().to_owned());
        let signature = header(HEADER);
        let transition = header(transition::HEADER);
        let mark = header(MARK).and_then(|mark| mark.parse().ok());
        let format = format::of_entry(&entry.headers);

        let StreamEntry { revision, body: value, subject, time, .. } = entry;
        Some(Self { key, revision, value, time, subject, signature, transition, mark, format })
    }

    pub(crate) fn check_format(&self, bucket: &str) -> Result<(), NewerFormat> {
        format::check_up_to(format::of_bucket(bucket), self.subject.escape_debug(), self.format)
    }

    /// Verifies that an operator has signed the entry with this key. Returns the signature's serial number,
    /// which rises with each change and so reveals a replay.
    pub fn serial(&self, key: &PublicNkey) -> Result<u64, SignatureError> {
        let body = self.value.as_deref().unwrap_or_default();
        verify(self.signature.as_deref(), std::slice::from_ref(key), &self.subject, body)
    }
}

/// Returns all entries whose keys match a NATS subject filter, including the markers of deleted keys.
///
/// An entry in the format of a newer release is an error. In the buckets that machines write it is skipped,
/// so that no machine can block a command.
pub async fn read_entries(
    connection: &BrokerConnection,
    bucket: &str,
    keys: &str,
) -> Result<Vec<BucketEntry>, MeshError> {
    Ok(read_matching(connection, bucket, keys).await?)
}

async fn read_in_any_format(
    connection: &BrokerConnection,
    bucket: &str,
    keys: &str,
) -> Result<Vec<BucketEntry>, BrokerError> {
    let target = StreamFilter::bucket(bucket, keys);
    let found = read_current(connection, &target, MAX_READ).await;
    let found = found.map_err(|error| match error {
        ConsumerError::NoStream => BrokerError::NoStream(format!("bucket {bucket}")),
        ConsumerError::Unreadable => BrokerError::NoAnswer(format!("reading {bucket}")),
        error @ (ConsumerError::Taken | ConsumerError::Refused { .. }) => {
            BrokerError::Refused { what: format!("reading {bucket}"), why: error.to_string() }
        }
    })?;

    Ok(found.into_iter().filter_map(|entry| BucketEntry::read(bucket, entry)).collect())
}

async fn read_matching(
    connection: &BrokerConnection,
    bucket: &str,
    keys: &str,
) -> Result<Vec<BucketEntry>, BrokerError> {
    let mut found = read_in_any_format(connection, bucket, keys).await?;

    if WRITTEN_BY_CLIENTS.contains(&bucket) {
        found.retain(|entry| {
            let Err(error) = entry.check_format(bucket) else { return true };
            tracing::warn!(component = "mesh", %error, "skipping a bucket entry that cannot be read");
            false
        });
    } else {
        for entry in &found {
            entry.check_format(bucket)?;
        }
    }

    Ok(found)
}

/// The signer and the serial number for a signature.
pub(crate) type Signing<'a> = (&'a SigningNkey, u64);

/// Returns the serial number that follows `last`.
pub(crate) fn serial_after(last: u64) -> u64 {
    next_serial(last, now())
}

/// Returns the value and the revision of a key. The revision is 0 if there never was one.
pub(crate) async fn get(
    connection: &BrokerConnection,
    bucket: &str,
    key: &str,
) -> Result<(Option<Vec<u8>>, u64), BrokerError> {
    match get_entry(connection, bucket, key).await? {
        Some(entry) => Ok((entry.value.map(Vec::from), entry.revision)),
        None => Ok((None, 0)),
    }
}

/// Reads an entry from the leader of its bucket, so it is never out of date.
pub(crate) async fn get_entry(
    connection: &BrokerConnection,
    bucket: &str,
    key: &str,
) -> Result<Option<BucketEntry>, BrokerError> {
    let entry = get_in_any_format(connection, bucket, key).await?;
    if let Some(entry) = &entry {
        entry.check_format(bucket)?;
    }
    Ok(entry)
}

pub(crate) async fn get_in_any_format(
    connection: &BrokerConnection,
    bucket: &str,
    key: &str,
) -> Result<Option<BucketEntry>, BrokerError> {
    repeat_if_lost(connection, || get_entry_once(connection, bucket, key)).await
}

async fn get_entry_once(
    connection: &BrokerConnection,
    bucket: &str,
    key: &str,
) -> Result<Option<BucketEntry>, BrokerError> {
    let subject = key::kv_subject(bucket, key);
    match stream(connection, &kv_stream(bucket)).await?.get_last_raw_message_by_subject(&subject).await {
        Ok(entry) => {
            let time = u64::try_from(entry.time.unix_timestamp_nanos()).unwrap_or_default();
            let body = Some(entry.payload).filter(|body| !body.is_empty());
            let entry = StreamEntry { subject, revision: entry.sequence, time, headers: entry.headers, body };
            Ok(BucketEntry::read(bucket, entry))
        }
        Err(error) => match error.kind() {
            LastRawMessageErrorKind::NoMessageFound => Ok(None),
            LastRawMessageErrorKind::JetStream(why) if why.error_code() == ErrorCode::STREAM_NOT_FOUND => {
                Ok(None)
            }
            LastRawMessageErrorKind::JetStream(why) => {
                Err(refused(format!("reading {key} in {bucket}"), &why))
            }
            _ => Err(BrokerError::no_answer(format!("reading {key} in {bucket}"), &error)),
        },
    }
}

/// Like [`get`], for a record in JSON.
pub(crate) async fn load<T: DeserializeOwned>(
    connection: &BrokerConnection,
    bucket: &str,
    key: &str,
) -> Result<(Option<T>, u64), BrokerError> {
    let (value, revision) = get(connection, bucket, key).await?;
    Ok((value.as_deref().map(decode).transpose()?, revision))
}

/// Reads the records whose keys match a NATS subject filter.
pub(crate) async fn load_all<T: DeserializeOwned>(
    connection: &BrokerConnection,
    bucket: &str,
    keys: &str,
) -> Result<Vec<T>, BrokerError> {
    let rows = read_matching(connection, bucket, keys).await?.into_iter().filter_map(|row| row.value);
    Ok(rows.map(|value| decode(&value)).collect::<Result<_, _>>()?)
}

/// Like [`load_all`], but only warns of the records that it can't read. For revocations, which must not wait.
pub(crate) async fn load_readable<T: DeserializeOwned>(
    connection: &BrokerConnection,
    bucket: &str,
    keys: &str,
) -> Result<Vec<T>, BrokerError> {
    let mut records = Vec::new();
    for entry in read_in_any_format(connection, bucket, keys).await? {
        let Some(value) = &entry.value else { continue };
        let read = || -> Result<T, BrokerError> {
            entry.check_format(bucket)?;
            Ok(decode(value)?)
        };

        match read() {
            Ok(record) => records.push(record),
            Err(error) => tracing::warn!(component = "mesh", key = entry.key, %error, "skipping a bucket \
                entry that cannot be read"),
        }
    }
    Ok(records)
}

/// Writes a record in JSON; see [`put`].
pub(crate) async fn save(
    connection: &BrokerConnection,
    bucket: &str,
    key: &str,
    record: &impl Serialize,
    last: Option<u64>,
) -> Result<u64, BrokerError> {
    put(connection, bucket, key, encode(record), None, last).await
}

/// Encodes a large record as compressed JSON.
pub(crate) fn pack(record: &impl Serialize) -> Vec<u8> {
    let text = serde_json::to_vec(record).unwrap_or_default();
    let mut packed = Vec::new();

    // Reading from memory can't fail.
    let _ =
        flate2::read::GzEncoder::new(text.as_slice(), flate2::Compression::fast()).read_to_end(&mut packed);
    packed
}

/// Decodes the result of [`pack`]. `what` names it in the error.
pub(crate) fn unpack<T: DeserializeOwned>(packed: &[u8], what: &str) -> Result<T, BrokerError> {
    let damaged = |source| BrokerError::Damaged { what: what.to_owned(), source };
    let mut text = String::new();
    flate2::bufread::GzDecoder::new(packed).take(MAX_UNPACKED).read_to_string(&mut text).map_err(damaged)?;
    serde_json::from_str(&text).map_err(|error| damaged(error.into()))
}

/// A change of an entry that can be signed now and written later, without the key.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct EntryWrite {
    pub(crate) bucket: String,
    pub(crate) key: String,
    /// `None` deletes the entry.
    pub(crate) value: Option<String>,
    pub(crate) signature: Option<String>,
    /// Set on the entries that are derived from the operators' description of the mesh, and not written
    /// directly. The number changes when the broker has lost data; entries with another one are then written
    /// again.
    #[serde(default)]
    pub(crate) mark: Option<u64>,
    /// For the assignment of a module: a signed header that says why it changes, and which files move to or
    /// from other modules.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) transition: Option<String>,
}

impl EntryWrite {
    pub(crate) fn new(bucket: &str, key: &str, value: Option<String>, signing: Option<Signing<'_>>) -> Self {
        let body = value.as_deref().unwrap_or_default().as_bytes();
        let signature =
            signing.map(|(signer, serial)| signer.sign(serial, &key::kv_subject(bucket, key), body));
        Self {
            bucket: bucket.to_owned(),
            key: key.to_owned(),
            value,
            signature,
            mark: None,
            transition: None,
        }
    }

    pub(crate) fn is_signed_by(&self, pin: PublicNkey) -> bool {
        let body = self.value.as_deref().unwrap_or_default().as_bytes();
        verify(self.signature.as_deref(), &[pin], &key::kv_subject(&self.bucket, &self.key), body).is_ok()
    }

    /// See [`put`].
    pub(crate) async fn write(
        &self,
        connection: &BrokerConnection,
        last: Option<u64>,
    ) -> Result<u64, BrokerError> {
        let value = self.value.clone().map(String::into_bytes);
        let headers = EntryHeaders {
            signature: self.signature.clone(),
            mark: self.mark,
            transition: self.transition.as_deref(),
        };
        write(connection, &self.bucket, &self.key, value, headers, last).await
    }
}

/// Writes an entry and returns its revision after the broker has stored it.
///
/// With `last`, the write fails if the entry's current revision is another one. 0 means that the entry must
/// not exist.
pub(crate) async fn put(
    connection: &BrokerConnection,
    bucket: &str,
    key: &str,
    value: Vec<u8>,
    signing: Option<Signing<'_>>,
    last: Option<u64>,
) -> Result<u64, BrokerError> {
    let signature =
        signing.map(|(signer, serial)| signer.sign(serial, &key::kv_subject(bucket, key), &value));
    write(connection, bucket, key, Some(value), EntryHeaders { signature, ..EntryHeaders::default() }, last)
        .await
}

/// The optional headers of an entry; see [`EntryWrite`].
#[derive(Default)]
struct EntryHeaders<'a> {
    signature: Option<String>,
    mark: Option<u64>,
    transition: Option<&'a str>,
}

async fn write(
    connection: &BrokerConnection,
    bucket: &str,
    key: &str,
    value: Option<Vec<u8>>,
    EntryHeaders { signature, mark, transition }: EntryHeaders<'_>,
    last: Option<u64>,
) -> Result<u64, BrokerError> {
    let mut headers = HeaderMap::new();
    headers.insert(format::HEADER, format::of_key(bucket, key).to_string());
    if let Some(mark) = mark {
        headers.insert(MARK, mark.to_string());
    }
    if value.is_none() {
        headers.insert("KV-Operation", "DEL");
    }
    if let Some(signature) = signature {
        headers.insert(HEADER, signature);
    }
    if let Some(transition) = transition {
        headers.insert(transition::HEADER, transition);
    }
    if let Some(last) = last {
        headers.insert("Nats-Expected-Last-Subject-Sequence", last.to_string());
    }

    let what = format!("{key} in {bucket}");
    publish(connection, key::kv_subject(bucket, key), headers, value.unwrap_or_default().into(), &what).await
}

/// Deletes an entry by writing a marker, and returns the marker's revision.
pub(crate) async fn delete(
    connection: &BrokerConnection,
    bucket: &str,
    key: &str,
    signing: Option<Signing<'_>>,
) -> Result<u64, BrokerError> {
    EntryWrite::new(bucket, key, None, signing).write(connection, None).await
}

/// A replicated stream has its own code for "wrong last sequence".
fn is_replicated_conflict(error: &dyn std::error::Error) -> bool {
    let refusal = error.source().and_then(|source| source.downcast_ref::<async_nats::jetstream::Error>());
    refusal.is_some_and(|refusal| refusal.error_code().0 == REPLICATED_CONFLICT)
}

/// Publishes to a stream, waits until the message is stored and returns its sequence number.
pub(crate) async fn publish(
    connection: &BrokerConnection,
    subject: String,
    headers: HeaderMap,
    body: Bytes,
    what: &str,
) -> Result<u64, BrokerError> {
    let stored = match connection.jetstream().publish_with_headers(subject, headers, body).await {
        Ok(acknowledgement) => acknowledgement.await,
        Err(error) => Err(error),
    };

    stored.map(|stored| stored.sequence).map_err(|error| match error.kind() {
        PublishErrorKind::StreamNotFound => BrokerError::NoStream(format!("stream for {what}")),
        PublishErrorKind::WrongLastSequence => BrokerError::Changed(what.to_owned()),
        _ if is_replicated_conflict(&error) => BrokerError::Changed(what.to_owned()),
        PublishErrorKind::TimedOut | PublishErrorKind::BrokenPipe => BrokerError::no_answer(what, &error),
        _ => BrokerError::Refused { what: what.to_owned(), why: error.to_string() },
    })
}
