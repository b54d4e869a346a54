//! A client for a Choria Governor, which is a semaphore that several instances share. In a cluster, the canary
//! rollout (`servers/store/bucket.rs`) uses a governor to limit how many servers are configured but not yet
//! confirmed to be in service.
//!
//! A governor is a JetStream stream with a maximum number of messages, so the broker enforces the limit. Publishing
//! a message takes a *slot*, whose number is the message's sequence number, and deleting the message frees the
//! slot. Slots expire, so a crashed instance doesn't keep its slots.
//!
//! The requests share their code and their error type `CasFault` with those for key-value buckets. A missing or
//! inaccessible stream is reported as `NoBucket`, and a slot that another instance has taken first as `Conflict`.

use std::time::Duration;

use async_nats::HeaderMap;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::LinkHandle;
use super::bucket::{Ack, ApiReply, CasFault, CreateFailure, NOT_CLUSTERED};

/// Error code for "maximum messages exceeded".
const MAX_MESSAGES_EXCEEDED: u64 = 10_077;
/// Error codes for a message or stream that does not exist.
const NOT_FOUND_CODES: [u64; 4] = [10_037, 10_043, 10_057, 10_059];

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GovernorError {
    #[error("governor {name}: JetStream has no stream for `{subject}`")]
    NoStream { name: String, subject: String },
    #[error("governor {name}: {fault}")]
    Request { name: String, fault: CasFault },
    #[error("{cause}; enable JetStream and run `{command}`")]
    NotCreated { cause: Box<Self>, command: String },
}

/// The configuration of a governor that is created.
#[derive(Debug, Clone)]
pub struct GovernorSpec {
    pub name: String,
    pub collective: String,
    pub slots: usize,
    /// A slot that nobody frees expires after this time.
    pub max_age: Duration,
    /// `None`: 3 if the broker is part of a cluster, otherwise 1.
    pub replicas: Option<usize>,
}

#[derive(Debug, Clone, Copy, Deserialize)]
pub(crate) struct GovernorUsage {
    /// Slots in use.
    pub messages: usize,
    /// Number of the oldest slot in use, or of the next one.
    pub first_seq: u64,
    /// Number of the slot that was taken last.
    pub last_seq: u64,
}

#[derive(Deserialize)]
struct GovernorInfo {
    state: GovernorUsage,
}

impl GovernorSpec {
    fn subject(&self) -> String {
        format!("{}.governor.{}", self.collective, self.name)
    }

    fn stream_config(&self, replicas: usize) -> Value {
        let max_age_nanos = self.max_age.as_secs().saturating_mul(1_000_000_000);
        json!({
            "name": format!("GOVERNOR_{}", self.name),
            "subjects": [self.subject()],
            "max_msgs": self.slots,
            "discard": "new",
            "max_age": max_age_nanos,
            "storage": "file",
            "num_replicas": replicas,
        })
    }

    fn creation_error(&self, fault: CasFault, replicas: usize) -> GovernorError {
        let Self { name, slots, max_age, .. } = self;
        let command = format!("choria governor add {name} {slots} {}s {replicas}", max_age.as_secs());
        GovernorError::NotCreated { cause: Box::new(self.error(fault)), command }
    }

    fn error(&self, fault: CasFault) -> GovernorError {
        let name = self.name.clone();
        match fault {
            CasFault::NoBucket { .. } => GovernorError::NoStream { name, subject: self.subject() },
            fault => GovernorError::Request { name, fault },
        }
    }
}

impl LinkHandle {
    /// Returns how the governor's slots are used. Creates the governor if it does not exist.
    pub(crate) async fn governor_usage(
        &self,
        spec: &GovernorSpec,
        timeout: Duration,
    ) -> Result<GovernorUsage, GovernorError> {
        match self.request_usage(spec, timeout).await {
            Err(CasFault::NoBucket { .. }) => {}
            usage => return usage.map_err(|fault| spec.error(fault)),
        }

        let create = |replicas: usize| async move {
            let config = spec.stream_config(replicas);
            let reply = self.request_governor::<GovernorInfo>(spec, "CREATE", config, timeout).await;
            let refuses_replicas = reply.as_ref().is_ok_and(|reply| reply.has_error(&[NOT_CLUSTERED]));

            match reply.and_then(|reply| reply.result(&spec.name)) {
                Ok(info) => Ok(info.state),
                Err(fault) => {
                    Err(CreateFailure { error: spec.creation_error(fault, replicas), refuses_replicas })
                }
            }
        };
        self.with_replicas(spec.replicas, create).await
    }

    /// Takes a slot and returns its number.
    ///
    /// `None` if the governor is full, or `expected_last_slot` is not its latest slot. With `expected_last_slot`, a
    /// caller that has counted the slots can keep to a lower limit of its own, because the request fails if another
    /// instance has taken a slot since.
    pub(crate) async fn governor_enter(
        &self,
        spec: &GovernorSpec,
        holder: &str,
        expected_last_slot: Option<u64>,
        timeout: Duration,
    ) -> Result<Option<u64>, GovernorError> {
        let headers = expected_last_slot.map(|expected_last_slot| {
            let mut headers = HeaderMap::new();
            headers.insert("Nats-Expected-Last-Sequence", expected_last_slot.to_string().as_str());
            headers
        });

        let reply =
            self.request_jetstream::<Ack>(spec.subject(), headers, holder.into(), &spec.name, timeout).await;
        let reply = reply.map_err(|fault| spec.error(fault))?;
        if reply.has_error(&[MAX_MESSAGES_EXCEEDED]) {
            return Ok(None);
        }

        match reply.result(&spec.name) {
            Ok(Ack { seq }) => Ok(Some(seq)),
            Err(CasFault::Conflict { .. }) => Ok(None),
            Err(fault) => Err(spec.error(fault)),
        }
    }

    /// Frees a slot, unless it has expired.
    pub(crate) async fn governor_leave(
        &self,
        spec: &GovernorSpec,
        slot: u64,
        timeout: Duration,
    ) -> Result<(), GovernorError> {
        // `no_erase` spares the broker from overwriting the deleted message on disk.
        let request = json!({"seq": slot, "no_erase": true});
        let reply = self.request_governor::<IgnoredAny>(spec, "MSG.DELETE", request, timeout).await;
        let reply = reply.map_err(|fault| spec.error(fault))?;
        if reply.has_error(&NOT_FOUND_CODES) {
            return Ok(());
        }

        reply.result(&spec.name).map(drop).map_err(|fault| spec.error(fault))
    }

    async fn request_usage(&self, spec: &GovernorSpec, timeout: Duration) -> Result<GovernorUsage, CasFault> {
        let reply = self.request_governor::<GovernorInfo>(spec, "INFO", json!({}), timeout).await?;
        Ok(reply.result(&spec.name)?.state)
    }

    async fn request_governor<T: serde::de::DeserializeOwned>(
        &self,
        spec: &GovernorSpec,
        verb: &str,
        request: Value,
        timeout: Duration,
    ) -> Result<ApiReply<T>, CasFault> {
        let subject = format!("$JS.API.STREAM.{verb}.GOVERNOR_{}", spec.name);
        self.request_jetstream(subject, None, request.to_string().into_bytes(), &spec.name, timeout).await
    }
}
