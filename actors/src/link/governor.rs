//! A Choria Governor: a stream with a limited number of messages. Publishing one takes a slot, deleting it frees the slot.

use std::time::Duration;

use async_nats::HeaderMap;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::LinkHandle;
use super::bucket::{Ack, ApiReply, CasFault};

/// Error code for "maximum messages exceeded".
const FULL: u64 = 10_077;
/// Error codes for a message or stream that does not exist.
const GONE: [u64; 4] = [10_037, 10_043, 10_057, 10_059];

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
pub struct GovernorUsage {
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

    fn error(&self, fault: &CasFault) -> String {
        match fault {
            CasFault::NoBucket { .. } => {
                format!("governor {}: JetStream has no stream for `{}`", self.name, self.subject())
            }
            fault => format!("governor {}: {fault}", self.name),
        }
    }
}

impl LinkHandle {
    /// Creates the governor if it does not exist.
    pub(crate) async fn governor_usage(
        &self,
        spec: &GovernorSpec,
        limit: Duration,
    ) -> Result<GovernorUsage, String> {
        let GovernorSpec { name, slots, max_age, .. } = spec;
        let ask = async |verb, request| {
            let info: GovernorInfo = self.ask_governor(spec, verb, request, limit).await?.result(name)?;
            Ok(info.state)
        };
        match ask("INFO", json!({})).await {
            Err(CasFault::NoBucket { .. }) => {}
            usage => return usage.map_err(|fault| spec.error(&fault)),
        }
        let seconds = max_age.as_secs();
        let create = |replicas: usize| async move {
            let config = json!({
                "name": format!("GOVERNOR_{name}"), "subjects": [spec.subject()], "max_msgs": slots, "discard": "new",
                "max_age": seconds.saturating_mul(1_000_000_000), "storage": "file", "num_replicas": replicas,
            });
            ask("CREATE", config).await.map_err(|fault| {
            let error = spec.error(&fault);
            format!(
                "{error}; enable JetStream and run `choria governor add {name} {slots} {seconds}s {replicas}`"
            )
        })
        };
        self.with_replicas(spec.replicas, create).await
    }

    /// Takes the slot after number `last`. Returns false if somebody else has taken it, or the governor is full.
    pub(crate) async fn governor_enter(
        &self,
        spec: &GovernorSpec,
        holder: &str,
        last: u64,
        limit: Duration,
    ) -> Result<bool, String> {
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Expected-Last-Sequence", last.to_string().as_str());
        let reply =
            self.ask_broker::<Ack>(spec.subject(), Some(headers), holder.into(), &spec.name, limit).await;
        let reply = reply.map_err(|fault| spec.error(&fault))?;
        if reply.has_error(&[FULL]) {
            return Ok(false);
        }
        match reply.result(&spec.name) {
            Ok(_) => Ok(true),
            Err(CasFault::Conflict { .. }) => Ok(false),
            Err(fault) => Err(spec.error(&fault)),
        }
    }

    /// Frees a slot, unless it has expired.
    pub(crate) async fn governor_leave(
        &self,
        spec: &GovernorSpec,
        slot: u64,
        limit: Duration,
    ) -> Result<(), String> {
        let request = json!({"seq": slot, "no_erase": true});
        let reply = self.ask_governor::<IgnoredAny>(spec, "MSG.DELETE", request, limit).await;
        let freed = reply
            .and_then(|reply| if reply.has_error(&GONE) { Ok(IgnoredAny) } else { reply.result(&spec.name) });
        freed.map(drop).map_err(|fault| spec.error(&fault))
    }

    async fn ask_governor<T: serde::de::DeserializeOwned>(
        &self,
        spec: &GovernorSpec,
        verb: &str,
        request: Value,
        limit: Duration,
    ) -> Result<ApiReply<T>, CasFault> {
        let subject = format!("$JS.API.STREAM.{verb}.GOVERNOR_{}", spec.name);
        self.ask_broker(subject, None, request.to_string().into_bytes(), &spec.name, limit).await
    }
}
