//! Access to JetStream key-value buckets: opening or creating a bucket, and compare-and-set (`cas`) on one key. The
//! instances of a cluster use these methods for leader election, claims on servers and shared server records.
//!
//! Compare-and-set uses plain requests to the JetStream API, so that leader election needs only the two subjects
//! that a Choria broker opens to provisioners: the stream's information and the write to the key itself. Every
//! request has a timeout. Only [`CasFault::Conflict`] says that another client has written the key; after
//! [`CasFault::Other`], the write may or may not have succeeded.

use std::error::Error as _;
use std::time::Duration;

use async_nats::jetstream::context::{
    CreateKeyValueError, CreateStreamError, CreateStreamErrorKind, GetStreamError, GetStreamErrorKind,
};
use async_nats::jetstream::kv;
use async_nats::{HeaderMap, RequestErrorKind, jetstream};
use base64::Engine as _;
use quartermaster_common::text::chain;
use quartermaster_kit::time::rounded;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::LinkHandle;
use super::client::client_of;
use crate::broker::transport::printable;

/// The default number of replicas in a cluster of brokers.
const CLUSTER_REPLICAS: usize = 3;

/// The configuration of a bucket that is created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BucketSpec {
    /// Letters, digits, `-` and `_`.
    pub name: String,
    pub description: String,
    /// TTL of the values.
    pub ttl: Duration,
    /// `None`: 3 if the broker is part of a cluster, otherwise 1.
    pub replicas: Option<usize>,
}

/// Actual configuration of the bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BucketProperties {
    /// TTL of the values; zero means that they never expire.
    pub ttl: Duration,
    pub replicas: usize,
    /// True if this call created the bucket.
    pub made: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BucketFault {
    /// The broker could not be queried, which may be temporary.
    #[error("the broker did not answer: {0}")]
    Asking(String),
    /// The bucket does not exist and could not be created.
    #[error(
        "the bucket does not exist and could not be created ({reason}); create it as a user with the necessary \
         permissions: {command}"
    )]
    Missing {
        /// The broker's error message.
        reason: String,
        /// The `nats` command that creates the bucket.
        command: String,
    },
}

/// A failed attempt to create a stream.
pub struct CreateFailure<E> {
    pub error: E,
    /// The broker is not part of a cluster, and so refuses more than one replica (`NOT_CLUSTERED`).
    pub refuses_replicas: bool,
}

impl<E> CreateFailure<E> {
    const fn other(error: E) -> Self {
        Self { error, refuses_replicas: false }
    }
}

impl BucketSpec {
    /// The `nats` command that creates this bucket.
    pub fn command(&self, replicas: usize) -> String {
        let name = &self.name;
        let seconds = self.ttl.as_secs();
        format!("nats kv add {name} --history=1 --ttl={seconds}s --replicas={replicas} --storage=file")
    }

    fn missing_fault(&self, replicas: usize, reason: &str) -> BucketFault {
        BucketFault::Missing { reason: printable(reason), command: self.command(replicas) }
    }

    fn config(&self, replicas: usize) -> kv::Config {
        kv::Config {
            bucket: self.name.clone(),
            description: self.description.clone(),
            history: 1,
            max_age: self.ttl,
            storage: jetstream::stream::StorageType::File,
            num_replicas: replicas,
            ..kv::Config::default()
        }
    }
}

impl LinkHandle {
    /// Returns the bucket's configuration. Creates the bucket if it does not exist.
    pub(crate) async fn open_bucket(
        &self,
        spec: &BucketSpec,
        timeout: Duration,
    ) -> Result<BucketProperties, BucketFault> {
        let client =
            client_of(self).ok_or_else(|| BucketFault::Asking("not connected to the broker".to_owned()))?;
        let opened = self.with_replicas(spec.replicas, |replicas| client.open_bucket(spec, replicas));

        // Opening takes up to three requests. A broker that denies one of them does not reply.
        let timeout = 3 * timeout;
        let response = tokio::time::timeout(timeout, opened).await;
        response
            .unwrap_or_else(|_| Err(BucketFault::Asking(format!("no answer within {}", rounded(timeout)))))
    }

    /// Calls `create` with the `wanted` number of replicas, or else with 3 in a cluster of brokers and 1
    /// otherwise.
    pub(super) async fn with_replicas<T, E, F: Future<Output = Result<T, CreateFailure<E>>>>(
        &self,
        wanted: Option<usize>,
        create: impl Fn(usize) -> F,
    ) -> Result<T, E> {
        let reports_cluster = client_of(self).is_some_and(|client| client.reports_cluster());
        if wanted.is_none() && reports_cluster {
            match create(CLUSTER_REPLICAS).await {
                // A Choria broker reports a cluster name even if it has no peers.
                Err(failure) if failure.refuses_replicas => {}
                result => return result.map_err(|failure| failure.error),
            }
        }

        create(wanted.unwrap_or(1)).await.map_err(|failure| failure.error)
    }
}

/// Looks the bucket up on a real broker, and creates it with this number of replicas if it does not exist.
/// `LinkHandle::open_bucket` gets here through the trait `BrokerClient`, which the simulation replaces.
pub(super) async fn open(
    client: &async_nats::Client,
    spec: &BucketSpec,
    replicas: usize,
) -> Result<BucketProperties, CreateFailure<BucketFault>> {
    let context = jetstream::new(client.clone());
    // JetStream stores a bucket as the stream `KV_<name>`.
    let found = context.get_stream(format!("KV_{}", spec.name)).await;
    match found {
        Ok(stream) => {
            let config = &stream.cached_info().config;
            return Ok(BucketProperties { ttl: config.max_age, replicas: config.num_replicas, made: false });
        }
        Err(error) if is_not_found(&error) => {}
        Err(error) => return Err(CreateFailure::other(lookup_fault(&error, spec, replicas))),
    }

    if !client.is_server_compatible(2, 10, 8) {
        let version = client.server_info().version;
        let reason = format!("creating it needs nats-server 2.10.8 or later, and the broker has {version}");
        return Err(CreateFailure::other(spec.missing_fault(replicas, &reason)));
    }

    let created = context.create_key_value(spec.config(replicas)).await;
    let store = created.map_err(|error| CreateFailure {
        error: spec.missing_fault(replicas, &chain(&error)),
        refuses_replicas: is_not_clustered(&error),
    })?;

    let config = &store.stream.cached_info().config;
    Ok(BucketProperties { ttl: config.max_age, replicas: config.num_replicas, made: true })
}

fn is_not_clustered(error: &CreateKeyValueError) -> bool {
    let cause = error.source().and_then(|source| source.downcast_ref::<CreateStreamError>());
    let kind = cause.map(CreateStreamError::kind);
    matches!(kind, Some(CreateStreamErrorKind::JetStream(reason)) if reason.error_code().0 == NOT_CLUSTERED)
}

fn is_not_found(error: &GetStreamError) -> bool {
    matches!(error.kind(), GetStreamErrorKind::JetStream(reason) if reason.code() == 404)
}

/// Classifies a failed lookup of the stream: `Missing` needs an operator, while `Asking` may be a temporary outage.
fn lookup_fault(error: &GetStreamError, spec: &BucketSpec, replicas: usize) -> BucketFault {
    if let GetStreamErrorKind::JetStream(reason) = error.kind() {
        // Status 503 means "unavailable". That is only permanent if JetStream is disabled for the account.
        let is_temporary = reason.code() == 503 && reason.error_code() != NOT_ENABLED;
        if !is_temporary {
            return spec.missing_fault(replicas, &reason.to_string());
        }
    }

    // The broker has no responder for the JetStream API if JetStream is disabled for the account.
    let reason = chain(error);
    let cause = error.source().and_then(|source| source.downcast_ref::<jetstream::context::RequestError>());
    let is_disabled =
        cause.is_some_and(|cause| cause.kind() == jetstream::context::RequestErrorKind::NoResponders);
    if is_disabled { spec.missing_fault(replicas, &reason) } else { BucketFault::Asking(printable(&reason)) }
}

const NOT_ENABLED: jetstream::ErrorCode = jetstream::ErrorCode::JETSTREAM_NOT_ENABLED_FOR_ACCOUNT;

/// Header with the expected sequence number of the key's last write; 0 means that the key must not exist.
pub(super) const EXPECTED_SEQUENCE: &str = "Nats-Expected-Last-Subject-Sequence";

/// Error codes for a failed compare-and-set: "wrong last sequence", and its variant for replicated streams.
const CONFLICTS: [u64; 2] = [10_071, 10_164];

/// Error code for "JetStream system temporarily unavailable".
const NO_QUORUM: u64 = 10_008;

/// Error code for "replicas > 1 not supported in non-clustered mode".
pub(super) const NOT_CLUSTERED: u64 = 10_074;

/// Error code for "no message found".
const NO_MESSAGE: u64 = 10_037;

const MAX_RESPONSE_BYTES: usize = 256 * 1024;

/// The address of a key for compare-and-set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CasKey {
    /// Prefix of the JetStream API and of the key's subject: `choria.streams` on a Choria broker, empty if
    /// the bucket is in our own account.
    pub prefix: String,
    pub bucket: String,
    pub key: String,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CasFault {
    /// Another instance wrote the key first.
    #[error("another instance has written the key")]
    Conflict {
        /// Sequence number of the key's last write, if the broker reports it; 0 if there is none.
        last: Option<u64>,
    },
    /// No responder: the bucket does not exist, or this account has no access to it.
    #[error("no response for bucket {bucket}: it does not exist, or this account has no permission")]
    NoBucket { bucket: String },
    /// Any other error. The write may or may not have succeeded.
    #[error("{0}")]
    Other(String),
}

/// A response of the JetStream API.
#[derive(Deserialize)]
pub(super) struct ApiReply<T> {
    error: Option<ApiError>,
    #[serde(flatten)]
    result: Option<T>,
}

/// The broker's confirmation of a write.
#[derive(Deserialize)]
pub(super) struct Ack {
    pub(super) seq: u64,
}

#[derive(Deserialize)]
struct ApiError {
    #[serde(default)]
    code: u64,
    #[serde(default)]
    err_code: u64,
    #[serde(default)]
    description: String,
}

#[derive(Deserialize)]
struct StreamInfo {
    config: StreamConfig,
    #[serde(default)]
    state: StreamState,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StreamState {
    bytes: u64,
}

/// The size of a bucket, and its limit.
pub(crate) struct BucketUsage {
    pub bytes: u64,
    pub max_bytes: Option<u64>,
}

#[derive(Deserialize)]
struct StreamConfig {
    /// Nanoseconds; 0 for no limit.
    #[serde(default)]
    max_age: u64,
    /// 0 or less for no limit.
    #[serde(default)]
    max_bytes: i64,
}

#[derive(Deserialize)]
struct StoredMessageReply {
    message: StoredMessage,
}

#[derive(Deserialize)]
struct StoredMessage {
    seq: u64,
    #[serde(default)]
    data: String,
}

impl CasKey {
    /// The subject to publish writes to.
    pub fn subject(&self) -> String {
        let own = self.subject_in_account();
        if self.prefix.is_empty() { own } else { format!("{}.{own}", self.prefix) }
    }

    /// The key's subject within the account that owns the bucket.
    fn subject_in_account(&self) -> String {
        format!("$KV.{}.{}", self.bucket, self.key)
    }

    /// The subject of a request about the stream that holds the bucket.
    fn api_subject(&self, verb: &str) -> String {
        let prefix = if self.prefix.is_empty() { "$JS.API" } else { &self.prefix };
        format!("{prefix}.{verb}.KV_{}", self.bucket)
    }
}

impl ApiError {
    /// The sequence number that a conflict names. The JetStream API has that number only in the description.
    fn last_sequence(&self) -> Option<u64> {
        self.description.strip_prefix("wrong last sequence: ")?.parse().ok()
    }

    fn fault(&self, bucket: &str) -> CasFault {
        if CONFLICTS.contains(&self.err_code) {
            CasFault::Conflict { last: self.last_sequence() }
        } else if self.code == 404 {
            CasFault::NoBucket { bucket: bucket.to_owned() }
        } else {
            let reason = printable(&self.description);
            CasFault::Other(format!(
                "the broker responded with error {} ({}): {reason}",
                self.code, self.err_code
            ))
        }
    }
}

impl LinkHandle {
    /// TTL of the values in the key's bucket; zero means that they never expire.
    pub(crate) async fn cas_ttl(&self, key: &CasKey, timeout: Duration) -> Result<Duration, CasFault> {
        let reply = self
            .request_jetstream(key.api_subject("STREAM.INFO"), None, Vec::new(), &key.bucket, timeout)
            .await?;
        let info: StreamInfo = reply.result(&key.bucket)?;
        Ok(Duration::from_nanos(info.config.max_age))
    }

    pub(crate) async fn bucket_usage(
        &self,
        bucket: &str,
        timeout: Duration,
    ) -> Result<BucketUsage, CasFault> {
        let subject = format!("$JS.API.STREAM.INFO.KV_{bucket}");
        let reply = self.request_jetstream(subject, None, Vec::new(), bucket, timeout).await?;
        let StreamInfo { config, state } = reply.result(bucket)?;

        let max_bytes = u64::try_from(config.max_bytes).ok().filter(|max| *max > 0);
        Ok(BucketUsage { bytes: state.bytes, max_bytes })
    }

    /// Writes the key if its last write has the sequence number `expected_sequence`; 0 means that the key does not
    /// exist or has expired. Returns the sequence number of this write.
    pub(crate) async fn cas_write(
        &self,
        key: &CasKey,
        value: &[u8],
        expected_sequence: u64,
        timeout: Duration,
    ) -> Result<u64, CasFault> {
        let subject = key.subject();
        let mut headers = HeaderMap::new();
        headers.insert(EXPECTED_SEQUENCE, expected_sequence.to_string().as_str());

        let reply =
            self.request_jetstream(subject, Some(headers), value.to_vec(), &key.bucket, timeout).await?;
        let Ack { seq } = reply.result(&key.bucket)?;
        Ok(seq)
    }

    /// Returns the sequence number and value of the key's last write, or `None` if the key does not exist or
    /// has expired. The request goes to the stream leader, not to a replica that may be behind.
    pub(crate) async fn cas_read(
        &self,
        key: &CasKey,
        timeout: Duration,
    ) -> Result<Option<(u64, Vec<u8>)>, CasFault> {
        let request = serde_json::json!({"last_by_subj": key.subject_in_account()}).to_string().into_bytes();
        let reply: ApiReply<StoredMessageReply> = self
            .request_jetstream(key.api_subject("STREAM.MSG.GET"), None, request, &key.bucket, timeout)
            .await?;
        if reply.has_error(&[NO_MESSAGE]) {
            return Ok(None);
        }

        let StoredMessageReply { message } = reply.result(&key.bucket)?;
        let value = base64::engine::general_purpose::STANDARD
            .decode(message.data)
            .map_err(|_| unreadable_response())?;
        Ok(Some((message.seq, value)))
    }

    /// Publishes directly, without the link's queue, and waits until the message has been sent. Returns false
    /// on an error or timeout.
    pub(crate) async fn publish_and_flush(
        &self,
        subject: String,
        payload: Vec<u8>,
        timeout: Duration,
    ) -> bool {
        let Some(session) = self.shared.session.borrow().clone() else { return false };

        let sent =
            async { session.publish(subject, payload.into()).await.is_ok() && session.flush().await.is_ok() };
        tokio::time::timeout(timeout, sent).await.unwrap_or(false)
    }

    /// Removes the values of a key up to and including the sequence number `up_to`. Unlike a delete, this writes no
    /// delete marker, so no watch reports the removal.
    pub(crate) async fn purge_key(
        &self,
        bucket: &str,
        key: &str,
        up_to: u64,
        timeout: Duration,
    ) -> Result<(), CasFault> {
        // JetStream purges the messages before `seq`.
        let request =
            serde_json::json!({"filter": format!("$KV.{bucket}.{key}"), "seq": up_to + 1}).to_string();
        let subject = format!("$JS.API.STREAM.PURGE.KV_{bucket}");

        let reply = self.request_jetstream(subject, None, request.into(), bucket, timeout).await?;
        purge_result(&reply, bucket)
    }

    /// Sends a request to JetStream and decodes the response. Also notes whether JetStream answers, so that the
    /// link can leave a broker that has lost its peers.
    pub(super) async fn request_jetstream<T: DeserializeOwned>(
        &self,
        subject: String,
        headers: Option<HeaderMap>,
        payload: Vec<u8>,
        bucket: &str,
        timeout: Duration,
    ) -> Result<ApiReply<T>, CasFault> {
        let client =
            client_of(self).ok_or_else(|| CasFault::Other("not connected to the broker".to_owned()))?;
        let mut request = async_nats::Request::new().payload(payload.into()).timeout(Some(timeout));
        if let Some(headers) = headers {
            request = request.headers(headers);
        }

        // The library's timeout covers only the reply; sending can block too.
        let total_timeout = timeout + timeout / 2;
        let response = tokio::time::timeout(total_timeout, client.request(subject, request)).await;
        let is_timeout = match &response {
            Ok(Ok(_)) => false,
            Ok(Err(error)) => error.kind() == RequestErrorKind::TimedOut,
            Err(_) => true,
        };

        let reply: Result<ApiReply<T>, _> = match response {
            Ok(Ok(message)) if message.payload.len() > MAX_RESPONSE_BYTES => {
                Err(CasFault::Other("the broker's response is too large".to_owned()))
            }
            Ok(Ok(message)) => serde_json::from_slice(&message.payload).map_err(|_| unreadable_response()),
            Ok(Err(error)) if error.kind() == RequestErrorKind::NoResponders => {
                Err(CasFault::NoBucket { bucket: bucket.to_owned() })
            }
            Ok(Err(error)) => Err(CasFault::Other(printable(&error.to_string()))),
            Err(_) => Err(CasFault::Other(format!("no answer within {}", rounded(total_timeout)))),
        };

        let has_no_quorum = reply.as_ref().is_ok_and(|reply| reply.has_error(&[NO_QUORUM]));
        if is_timeout || has_no_quorum {
            let has_peers = client.reports_cluster();
            // A lack of quorum is an answer of the broker, whereas a timeout is none. `isolation.rs` decides from these
            // failures whether to leave the broker.
            self.shared.jetstream_failed(has_no_quorum, has_peers);
        } else if reply.is_ok() {
            self.shared.jetstream_answered();
        }
        reply
    }
}

impl<T> ApiReply<T> {
    pub(super) fn has_error(&self, codes: &[u64]) -> bool {
        self.error.as_ref().is_some_and(|error| codes.contains(&error.err_code))
    }

    pub(super) fn result(self, bucket: &str) -> Result<T, CasFault> {
        match self.error {
            Some(error) => Err(error.fault(bucket)),
            None => self.result.ok_or_else(unreadable_response),
        }
    }
}

fn purge_result(reply: &ApiReply<serde::de::IgnoredAny>, bucket: &str) -> Result<(), CasFault> {
    match reply.error.as_ref().map(|error| error.fault(bucket)) {
        // The values of a missing bucket are gone. A retry could remove those of a new bucket with the same name.
        None | Some(CasFault::NoBucket { .. }) => Ok(()),
        Some(fault) => Err(fault),
    }
}

fn unreadable_response() -> CasFault {
    CasFault::Other("the broker's response cannot be read".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_creates_the_same_bucket() {
        let spec = BucketSpec {
            name: "QUARTERMASTER_CLAIMS".to_owned(),
            description: String::new(),
            ttl: Duration::from_mins(1),
            replicas: None,
        };
        assert_eq!(
            spec.command(3),
            "nats kv add QUARTERMASTER_CLAIMS --history=1 --ttl=60s --replicas=3 --storage=file"
        );
    }

    #[test]
    fn lookup_without_responders_needs_an_operator() {
        use jetstream::context::{RequestError, RequestErrorKind as Kind};

        let spec = BucketSpec {
            name: "B".to_owned(),
            description: String::new(),
            ttl: Duration::ZERO,
            replicas: None,
        };
        let fault = |kind| {
            let error = GetStreamError::with_source(GetStreamErrorKind::Request, RequestError::new(kind));
            lookup_fault(&error, &spec, 1)
        };

        assert!(matches!(fault(Kind::NoResponders), BucketFault::Missing { .. }));
        assert!(matches!(fault(Kind::TimedOut), BucketFault::Asking(_)));
    }

    #[test]
    fn refused_replicas_are_recognized_by_code() {
        for (code, expected) in [(10_074, true), (10_008, false)] {
            let answer = serde_json::json!({"code": 500, "err_code": code, "description": "any text"});
            let cause = CreateStreamError::new(CreateStreamErrorKind::JetStream(
                serde_json::from_value(answer).unwrap(),
            ));
            let kind = jetstream::context::CreateKeyValueErrorKind::BucketCreate;
            assert_eq!(is_not_clustered(&CreateKeyValueError::with_source(kind, cause)), expected);
        }
    }

    fn check_fault(answer: &str, expected: &CasFault) {
        let reply: ApiReply<Ack> = serde_json::from_str(answer).unwrap();
        assert_eq!(&reply.result("B").err().unwrap(), expected);
    }

    #[test]
    fn both_error_codes_for_a_conflict_are_recognized() {
        for (code, description, last) in
            [("10071", "wrong last sequence: 5", Some(5)), ("10164", "wrong last sequence", None)]
        {
            let answer = format!(
                r#"{{"error":{{"code":400,"err_code":{code},"description":"{description}"}},"stream":"KV_B"}}"#
            );
            check_fault(&answer, &CasFault::Conflict { last });
        }
    }

    #[test]
    fn a_missing_stream_is_recognized() {
        let answer = r#"{"type":"x","error":{"code":404,"err_code":10059,"description":"stream not found"}}"#;
        check_fault(answer, &CasFault::NoBucket { bucket: "B".to_owned() });
    }

    #[test]
    fn other_errors_are_escaped() {
        let answer = r#"{"error":{"code":503,"err_code":10008,"description":"temporarily\nunavailable"}}"#;
        let reason = r"the broker responded with error 503 (10008): temporarily\nunavailable".to_owned();
        check_fault(answer, &CasFault::Other(reason));
    }

    #[test]
    fn refused_purge_is_an_error() {
        let result = |answer: &str| purge_result(&serde_json::from_str(answer).unwrap(), "B");
        assert!(result(r#"{"error":{"code":503,"err_code":10008}}"#).is_err());
        assert_eq!(result(r#"{"error":{"code":404,"err_code":10059}}"#), Ok(()));
        assert_eq!(result(r#"{"success":true,"purged":1}"#), Ok(()));
    }
}
