//! Answers requests over NATS: the node's tool runner gets config values and is told when they change.
//!
//! Secrets and all other kinds of values are available in files alone.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use async_nats::Message;
use futures::{Stream, StreamExt as _};
use quartermaster_mesh_proto::ask::{
    ConfigChanged, ConfigErrorCode, ConfigRequest, ConfigRequestError, encode_answer,
};
use quartermaster_mesh_proto::value::Json;
use quartermaster_mesh_proto::{Kind, key};
use quartermaster_proto::choria::subject::is_inbox;
use tokio::time::timeout;

use crate::broker::BrokerConnection;
use crate::client::Node;
use crate::local::tasks::TaskError;
use crate::logged::OrLog as _;

/// Maximum number of requests that are answered concurrently. Further ones wait in the subscription.
const MAX_OPEN: usize = 64;
/// How long a request waits until the values are loaded.
const READY_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the connection is checked while changes wait for it.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before a subscription that failed or ended is replaced.
const RESUBSCRIBE_DELAY: Duration = Duration::from_secs(1);

pub(super) async fn serve_requests(node: Arc<Node>, connection: BrokerConnection) -> Result<(), TaskError> {
    let subscribe =
        || async { connection.client().subscribe(key::ask_subject(&node.name)).await.or_log("subscribe") };
    tokio::join!(
        answer_all(subscribe, |request| answer(&node, &connection, request)),
        announce_changes(&node, &connection)
    );
    Ok(())
}

/// Answers each request. A subscription ends when the connection is closed; it is replaced after a delay.
pub(super) async fn answer_all<S: Stream<Item = Message>, A: Future<Output = ()>>(
    subscribe: impl AsyncFn() -> Option<S>,
    answer: impl Fn(Message) -> A,
) {
    loop {
        if let Some(requests) = subscribe().await {
            requests.for_each_concurrent(MAX_OPEN, &answer).await;
        }
        tokio::time::sleep(RESUBSCRIBE_DELAY).await;
    }
}

async fn answer(node: &Node, connection: &BrokerConnection, request: Message) {
    let Some(reply) = request.reply.filter(|reply| is_inbox(reply)) else {
        tracing::warn!("ignoring a request whose reply subject is not a NATS inbox");
        return;
    };

    let value = find(node, &request.payload).await;
    let body = encode_answer(value.as_ref());
    if let Err(error) = connection.client().publish(reply, body.into()).await {
        tracing::debug!(%error, "could not send a response");
    }
}

/// Looks up the config value that a request names.
async fn find(node: &Node, request: &[u8]) -> Result<Json, ConfigRequestError> {
    let refused = ConfigRequestError::new;
    let ConfigRequest { module, kind, key } = ConfigRequest::read(request)?;
    require_config_kind(&kind)?;

    let ready = async {
        let _ = node.has_assignments.subscribe().wait_for(|is_loaded| *is_loaded).await;
        let _ = node.has_config.subscribe().wait_for(|is_loaded| *is_loaded).await;
    };
    if timeout(READY_TIMEOUT, ready).await.is_err() {
        return Err(refused(ConfigErrorCode::NotReady, "the config values have not been loaded yet"));
    }

    let state = node.state();
    if !state.is_assigned(&module) {
        let why = format!("{module} is not assigned to this machine");
        return Err(refused(ConfigErrorCode::Unassigned, &why));
    }

    let undeclared = |why: String| refused(ConfigErrorCode::Undeclared, &why);
    let value = state.config(&module, &key);
    let value = value.map_err(|_| undeclared(format!("{module} has no config value `{key}`")))?;
    Json::from_bucket(value).map_err(|error| undeclared(format!("{module}, `{key}`: {error}")))
}

fn require_config_kind(kind: &str) -> Result<(), ConfigRequestError> {
    let wrong_kind = |why: String| Err(ConfigRequestError::new(ConfigErrorCode::Kind, &why));

    match Kind::from_name(kind) {
        Some(Kind::Config) => Ok(()),
        Some(Kind::Secret) => {
            let why = "secrets are only available in the module's files";
            Err(ConfigRequestError::new(ConfigErrorCode::Secret, why))
        }
        Some(_) => wrong_kind(format!("values of kind {kind} are only available in files")),
        None => wrong_kind(format!("unknown kind {kind}")),
    }
}

/// Tells the tool runner which values have changed. While there is no connection, the changes are collected.
async fn announce_changes(node: &Node, connection: &BrokerConnection) {
    loop {
        while !connection.is_connected() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        let changed = std::mem::take(&mut node.state().announcements);
        for (module, key) in changed {
            let body = ConfigChanged::config(key.as_deref()).encode();
            let subject = key::changed_subject(&node.name, &module);
            if let Err(error) = connection.client().publish(subject, body.into()).await {
                tracing::debug!(%error, "could not publish a notification of changed config values");
            }
        }

        node.wake.announcer.notified().await;
    }
}

#[cfg(test)]
mod tests {

    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::stream;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_subscription_that_ends_is_replaced_after_a_delay() {
        let count = AtomicUsize::new(0);
        let subscribe = || async {
            count.fetch_add(1, Ordering::Relaxed);
            Some(stream::empty())
        };
        let answering = answer_all(subscribe, |_| std::future::ready(()));
        assert!(timeout(Duration::from_millis(9_500), answering).await.is_err());
        assert_eq!(count.into_inner(), 10);
    }
}
