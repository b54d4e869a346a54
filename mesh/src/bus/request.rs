//! Requests to services and to JetStream, with errors for the operator.

use std::time::Duration;

use async_nats::jetstream::context::GetStreamErrorKind;
use async_nats::jetstream::stream::{self, PurgeErrorKind, Stream};
use async_nats::jetstream::{self, ErrorCode};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Bus;
use crate::error::MeshError;
use crate::wire::message::{decode, encode};

const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before a lost request is repeated. A broker may have said at once that nobody responds.
const REPEAT_DELAY: Duration = Duration::from_millis(250);

/// Sends a request and decodes its reply.
pub(crate) async fn request<T: DeserializeOwned>(
    bus: &Bus,
    subject: &str,
    body: &impl Serialize,
) -> Result<T, MeshError> {
    let reply = bus.client().request(subject.to_owned(), encode(body).into());
    let reply = tokio::time::timeout(REPLY_TIMEOUT, reply).await.ok().and_then(Result::ok);
    Ok(decode(&reply.ok_or_else(|| MeshError::NoAnswer(subject.to_owned()))?.payload)?)
}

/// The error of a request to JetStream: its refusal, or no answer.
pub(crate) fn failed(what: String, refusal: Option<jetstream::Error>) -> MeshError {
    match refusal {
        Some(why) => MeshError::Broker { what, why: why.to_string() },
        None => MeshError::NoAnswer(what),
    }
}

/// Sends a request again if it gets no answer although the connection holds. NATS delivers at most once, so even a
/// healthy cluster can lose a request. It must do no harm if both arrive.
pub(super) async fn repeat_if_lost<T, F>(bus: &Bus, send: impl Fn() -> F) -> Result<T, MeshError>
where
    F: Future<Output = Result<T, MeshError>>,
{
    let connection = bus.connection_number();
    match send().await {
        Err(MeshError::NoAnswer(_)) if bus.is_connected() && bus.connection_number() == connection => {}
        answered => return answered,
    }

    tokio::time::sleep(REPEAT_DELAY).await;
    send().await
}

/// A handle to a stream. Sends nothing.
pub(crate) async fn stream(bus: &Bus, name: &str) -> Result<Stream<()>, MeshError> {
    let stream = bus.jetstream().get_stream_no_info(name).await;
    stream.map_err(|error| MeshError::Broker { what: name.to_owned(), why: error.to_string() })
}

/// Returns `None` if the stream doesn't exist.
pub(crate) async fn stream_config(bus: &Bus, name: &str) -> Result<Option<stream::Config>, MeshError> {
    repeat_if_lost(bus, || stream_config_once(bus, name)).await
}

async fn stream_config_once(bus: &Bus, name: &str) -> Result<Option<stream::Config>, MeshError> {
    match bus.jetstream().get_stream(name).await {
        Ok(stream) => Ok(Some(stream.cached_info().config.clone())),
        Err(error) => match error.kind() {
            GetStreamErrorKind::JetStream(why) if why.error_code() == ErrorCode::STREAM_NOT_FOUND => Ok(None),
            GetStreamErrorKind::JetStream(why) => Err(failed(name.to_owned(), Some(why))),
            _ => Err(failed(name.to_owned(), None)),
        },
    }
}

/// Deletes the messages whose subjects match the filter, if the stream exists.
pub(crate) async fn purge(bus: &Bus, name: &str, filter: String) -> Result<(), MeshError> {
    repeat_if_lost(bus, || purge_once(bus, name, &filter)).await
}

async fn purge_once(bus: &Bus, name: &str, filter: &str) -> Result<(), MeshError> {
    let Err(error) = stream(bus, name).await?.purge().filter(filter).await else { return Ok(()) };
    match error.kind() {
        PurgeErrorKind::JetStream(why) if why.error_code() == ErrorCode::STREAM_NOT_FOUND => Ok(()),
        PurgeErrorKind::JetStream(why) => Err(failed(format!("purging {name}"), Some(why))),
        PurgeErrorKind::Request | PurgeErrorKind::TimedOut => Err(failed(format!("purging {name}"), None)),
    }
}
