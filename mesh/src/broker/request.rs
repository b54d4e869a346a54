//! Requests to services and to JetStream.

use std::time::Duration;

use async_nats::jetstream::context::GetStreamErrorKind;
use async_nats::jetstream::stream::{self, PurgeErrorKind, Stream};
use async_nats::jetstream::{self, ErrorCode};
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::message::{decode, encode};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{BrokerConnection, BrokerError};

const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before a lost request is repeated. A broker may have said at once that nobody responds.
const REPEAT_DELAY: Duration = Duration::from_millis(250);

/// Sends a request and decodes its reply.
pub(crate) async fn request<T: DeserializeOwned>(
    connection: &BrokerConnection,
    subject: &str,
    body: &impl Serialize,
) -> Result<T, BrokerError> {
    let mut message = async_nats::Request::new().payload(encode(body).into());
    if matches!(connection.account(), Account::Join) {
        // This account only asks for a machine's credentials, and its connection closes at once. For the
        // library's inbox, which has a wildcard, the broker would then search the open requests of all
        // machines.
        message = message.inbox(format!("{}.reply", connection.client().new_inbox()));
    }

    let reply = connection.client().send_request(subject.to_owned(), message);
    match tokio::time::timeout(REPLY_TIMEOUT, reply).await {
        Ok(Ok(reply)) => Ok(decode(&reply.payload)?),
        Ok(Err(error)) => Err(BrokerError::no_answer(subject, &error)),
        Err(elapsed) => Err(BrokerError::no_answer(subject, &elapsed)),
    }
}

pub(super) fn refused(what: String, why: &jetstream::Error) -> BrokerError {
    BrokerError::Refused { what, why: why.to_string() }
}

/// Sends a request again if it gets no answer although the connection holds. NATS delivers at most once, so
/// even a healthy cluster can lose a request. It must do no harm if both arrive.
pub(super) async fn repeat_if_lost<T, F>(
    connection: &BrokerConnection,
    send: impl Fn() -> F,
) -> Result<T, BrokerError>
where
    F: Future<Output = Result<T, BrokerError>>,
{
    let number = connection.connection_number();
    match send().await {
        Err(BrokerError::NoAnswer(_))
            if connection.is_connected() && connection.connection_number() == number => {}
        answered => return answered,
    }

    tokio::time::sleep(REPEAT_DELAY).await;
    send().await
}

/// A handle to a stream. Sends nothing.
pub(crate) async fn stream(connection: &BrokerConnection, name: &str) -> Result<Stream<()>, BrokerError> {
    let stream = connection.jetstream().get_stream_no_info(name).await;
    stream.map_err(|error| BrokerError::Refused { what: name.to_owned(), why: error.to_string() })
}

/// Returns `None` if the stream doesn't exist.
pub(crate) async fn stream_config(
    connection: &BrokerConnection,
    name: &str,
) -> Result<Option<stream::Config>, BrokerError> {
    repeat_if_lost(connection, || stream_config_once(connection, name)).await
}

async fn stream_config_once(
    connection: &BrokerConnection,
    name: &str,
) -> Result<Option<stream::Config>, BrokerError> {
    match connection.jetstream().get_stream(name).await {
        Ok(stream) => Ok(Some(stream.cached_info().config.clone())),
        Err(error) => match error.kind() {
            GetStreamErrorKind::JetStream(why) if why.error_code() == ErrorCode::STREAM_NOT_FOUND => Ok(None),
            GetStreamErrorKind::JetStream(why) => Err(refused(name.to_owned(), &why)),
            _ => Err(BrokerError::no_answer(name, &error)),
        },
    }
}

/// Deletes the messages whose subjects match the filter, if the stream exists.
pub(crate) async fn purge(
    connection: &BrokerConnection,
    name: &str,
    filter: String,
) -> Result<(), BrokerError> {
    repeat_if_lost(connection, || purge_once(connection, name, &filter)).await
}

async fn purge_once(connection: &BrokerConnection, name: &str, filter: &str) -> Result<(), BrokerError> {
    let Err(error) = stream(connection, name).await?.purge().filter(filter).await else { return Ok(()) };
    match error.kind() {
        PurgeErrorKind::JetStream(why) if why.error_code() == ErrorCode::STREAM_NOT_FOUND => Ok(()),
        PurgeErrorKind::JetStream(why) => Err(refused(format!("purging {name}"), &why)),
        PurgeErrorKind::Request | PurgeErrorKind::TimedOut => {
            Err(BrokerError::no_answer(format!("purging {name}"), &error))
        }
    }
}
