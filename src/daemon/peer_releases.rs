//! Asks the other instances of a cluster for their versions, so that `run` and `check --connect` can refuse to join
//! instances of an unsupported release.
//!
//! `run` asks before it opens the journal, so a refused start converts no stored data. An unreachable broker doesn't
//! prevent the start. The health summary reports an unsupported instance that appears later.

use std::time::Duration;

use futures::StreamExt as _;
use tokio::time::timeout;

use super::ControlClient;
use super::network::NetworkAccess;
use crate::api::HealthProblem;
use crate::api::client::{Pong, ping};
use crate::config::ClusterMode;
use crate::config::settings::Config;

const CONNECT_WITHIN: Duration = Duration::from_secs(2);
const FIRST_REPLY_WITHIN: Duration = Duration::from_secs(1);
const NEXT_REPLY_WITHIN: Duration = Duration::from_millis(300);
const MAX_REPLIES: usize = 64;

/// A problem for each other instance of this deployment that runs an unsupported release.
pub(crate) fn unsupported_peers(config: &Config) -> Vec<HealthProblem> {
    let shares_state = config.cluster.mode != ClusterMode::Off || config.canary.shared;
    if !shares_state || !config.control.enabled {
        return Vec::new();
    }

    let replies = actix_rt::System::new().block_on(async {
        let connection =
            ControlClient::open_as_instance(config, &NetworkAccess::real(), CONNECT_WITHIN).await.ok()?;
        let replies = pongs(&connection, &config.control.subject_prefix).await;
        connection.close().await;
        replies
    });

    // An instance with our own identity is the process that this one replaces.
    let is_peer = |reply: &Pong| reply.site == config.site && reply.instance != config.identity;
    let peers = replies.into_iter().flatten().filter(is_peer);
    peers.filter_map(|peer| HealthProblem::unsupported_release(&peer.instance, &peer.version)).collect()
}

/// The replies to a ping to all instances. `None` if the ping could not be sent.
async fn pongs(connection: &ControlClient, prefix: &str) -> Option<Vec<Pong>> {
    let client = connection.client()?;
    let mut messages = ping(client.as_ref(), prefix).await?.take(MAX_REPLIES);

    let mut replies = Vec::new();
    let mut limit = FIRST_REPLY_WITHIN;
    while let Ok(Some(message)) = timeout(limit, messages.next()).await {
        // The broker sends an empty message if no instance is running.
        if message.payload.is_empty() {
            break;
        }
        replies.extend(serde_json::from_slice::<Pong>(&message.payload).ok());
        limit = NEXT_REPLY_WITHIN;
    }
    Some(replies)
}
