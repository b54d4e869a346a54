//! The client of the control service, which commands, the web listener and a starting instance share: it sends
//! requests and pings, parses the replies, and reads a list of servers page by page.
//!
//! Commands and instances only differ in whom they address. A command runs once, so it broadcasts its request
//! (`cli/control/ask.rs`). An instance serves many requests, so it remembers its [`Peers`] and asks each by name.

mod peers;
mod reply;

use async_nats::Message;
use bytes::Bytes;
use futures::stream::BoxStream;
use quartermaster_actors::broker::BrokerClient;
use serde::Deserialize;
use serde_json::Value;

pub(crate) use self::peers::Peers;
pub(crate) use self::reply::{ErrorBody, ErrorReply, InstanceReplies, InstanceReply, NotAReply};
use super::RequestFields;

/// Hosts per request, few enough for the default message size limit of brokers.
pub(crate) const HOSTS_PER_MESSAGE: usize = 500;

/// The reply to a ping.
#[derive(Deserialize)]
pub(crate) struct Pong {
    pub instance: String,
    pub site: String,
    #[serde(default)]
    pub version: String,
}

/// A new subject for replies. The control service only replies to subjects of this form.
fn inbox() -> String {
    format!("_INBOX.{}", uuid::Uuid::new_v4().simple())
}

/// Sends one message, and returns the subscription to its replies.
pub(crate) async fn send(
    client: &dyn BrokerClient,
    subject: String,
    inbox: String,
    body: Bytes,
) -> Result<BoxStream<'static, Message>, async_nats::Error> {
    let replies = client.subscribe(inbox.clone()).await?;
    client.publish_with_reply(subject, inbox, body).await?;
    Ok(replies)
}

/// Pings all instances. `None` if the ping could not be sent.
pub(crate) async fn ping(client: &dyn BrokerClient, prefix: &str) -> Option<BoxStream<'static, Message>> {
    send(client, format!("{prefix}.ping"), inbox(), Bytes::new()).await.ok()
}

/// The request for the first of `wanted` hosts, as many as fit into one message.
pub(crate) fn first_page_request(fields: &RequestFields, wanted: usize) -> RequestFields {
    let mut request = fields.clone();
    request.insert("most".to_owned(), wanted.min(HOSTS_PER_MESSAGE).into());
    request
}

/// Extends an instance's response to `hosts` by its further pages, up to `wanted` hosts. All other fields, such as
/// the cursor, become those of the last page. The error is the reply that had no page, or `None` if no reply came.
pub(crate) async fn append_pages<Reply: Future<Output = Option<InstanceReply>>>(
    body: &mut Value,
    fields: &RequestFields,
    wanted: usize,
    ask: impl Fn(RequestFields) -> Reply,
) -> Result<(), Option<InstanceReply>> {
    loop {
        let remaining = wanted.saturating_sub(hosts_on_page(body).len());
        let cursor = body.get("next").filter(|cursor| !cursor.is_null() && remaining > 0);
        let Some(cursor) = cursor else { return Ok(()) };

        let mut request = first_page_request(fields, remaining);
        request.insert("after".to_owned(), cursor.clone());
        let mut page = match ask(request).await {
            Some(InstanceReply { body: Ok(page), .. }) => page,
            failure => return Err(failure),
        };

        // A cursor on an empty page would never end the list.
        let is_empty = hosts_on_page(&page).is_empty();
        let mut hosts = take_hosts(body);
        hosts.append(&mut take_hosts(&mut page));
        if let Some(fields) = page.as_object_mut() {
            fields.insert("hosts".to_owned(), hosts.into());
        }
        *body = page;
        if is_empty {
            return Ok(());
        }
    }
}

fn take_hosts(page: &mut Value) -> Vec<Value> {
    page.get_mut("hosts").and_then(Value::as_array_mut).map_or_default(std::mem::take)
}

fn hosts_on_page(page: &Value) -> &[Value] {
    page.get("hosts").and_then(Value::as_array).map_or_default(Vec::as_slice)
}
