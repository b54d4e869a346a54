//! Passes the machines' reads on to the broker, as [`quartermaster_mesh_proto::relay`] describes. Every instance does
//! this.
//!
//! A machine asks `serve` for entries. `serve` checks that it may read them, and sends the broker a direct
//! get with the machine's inbox as the reply subject, so the entries themselves don't pass through here.
//!
//! Machines may not send direct gets themselves, because permissions don't apply to the subjects in their
//! bodies. Without this relay, they fall back to NATS consumers, which cost the broker more.

mod queue;

use async_nats::{Client, HeaderMap, Message};
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _};
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::relay::{QUEUED, READ};
use serde_json::Value;

use self::queue::{MachineRead, ReadQueue};
use super::Service;
use crate::broker::BrokerConnection;
use crate::broker::auth::unverified_claims;
use crate::local::tasks::TaskError;
use crate::logged::OrLog as _;

/// Number of reads that wait in the broker. The others wait here, where repeated ones are merged.
const IN_FLIGHT: usize = 32;

impl Service {
    pub(super) async fn relay_reads(&self) -> Result<(), TaskError> {
        let settings = &self.settings;
        let subject = format!("{READ}.>");
        if !may_subscribe(&settings.mesh_jwt, &subject) {
            tracing::warn!(
                "service.json is from an earlier release, so machines read through JetStream consumers, \
                 which put more load on the broker: run `quartermaster-mesh init`, and restart `serve` with \
                 the new file"
            );
            return std::future::pending().await;
        }

        // This needs a connection of its own: the broker answers a direct get before it reads on from that
        // connection, which would delay other tasks.
        let credentials = settings.credentials(&settings.mesh_jwt);
        let connection =
            BrokerConnection::connect_as(&settings.servers, Account::Service, credentials, true).await;
        let connection = connection.map_err(TaskError::other)?;

        let client = connection.client();
        let requests = client.queue_subscribe(subject, "serve".to_owned()).await;
        let mut requests = requests?;

        let mut queue = ReadQueue::default();
        let mut in_flight = 0;
        loop {
            // Take in all that has arrived, so that the queue can merge repeated reads and let accounts take
            // turns.
            while let Some(Some(message)) = requests.next().now_or_never() {
                enqueue(client, &mut queue, &message).await;
            }
            let Some(read) = queue.pop() else {
                let message = requests.next().await.ok_or(TaskError::SubscriptionEnded)?;
                enqueue(client, &mut queue, &message).await;
                continue;
            };

            let (subject, body) = read.request.direct_get();
            client
                .publish_with_reply(subject, read.inbox, body.into())
                .await
                .or_log("forward a machine's read request");

            in_flight += 1;
            if in_flight == IN_FLIGHT {
                wait_for_broker(&connection).await;
                in_flight = 0;
            }
        }
    }
}

fn may_subscribe(jwt: &str, subject: &str) -> bool {
    let claims: Value = unverified_claims(jwt);
    let allowed = claims.pointer("/nats/sub/allow").and_then(Value::as_array);
    allowed.is_some_and(|allowed| allowed.iter().any(|one| one == subject))
}

async fn enqueue(client: &Client, queue: &mut ReadQueue, message: &Message) {
    let inbox = message.reply.as_deref().unwrap_or_default();
    let checked = MachineRead::check(&message.subject, inbox, &message.payload);
    let Some(read) = checked.or_log("validate a machine's read request") else { return };

    // Without a reply, the machine would fall back to a consumer just when the broker is busiest.
    let is_repeated = queue.push(read);
    if is_repeated {
        let mut headers = HeaderMap::new();
        headers.insert(QUEUED, "true");
        client.publish_with_headers(inbox.to_owned(), headers, Bytes::new()).await.or_log("send a reply");
    }
}

/// Returns when the broker has handled what was sent before: it then says that nobody listens on a new inbox.
async fn wait_for_broker(connection: &BrokerConnection) {
    tokio::select! {
        _ = connection.client().request(connection.client().new_inbox(), Bytes::new()) => {}
        () = connection.reconnected() => {}
    }
}
