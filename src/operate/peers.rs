//! The other instances of a cluster, asked through their control service.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_nats::{Client, Request, RequestErrorKind};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::join_all;
use quartermaster_actors::link::LinkHandle;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::RequestFields;

/// Timeout for the reply to a query.
const QUERY_LIMIT: Duration = Duration::from_secs(1);
/// Timeout for the reply to a change.
const CHANGE_LIMIT: Duration = Duration::from_secs(10);
/// While somebody looks, the instances are pinged this often. Otherwise, nothing is sent.
const PING_EVERY: Duration = Duration::from_secs(2);
/// A list of instances that is older than this is not used.
const OUTDATED: Duration = Duration::from_secs(10);
/// How long to wait for the others after this instance has answered its own ping.
const STRAGGLERS: Duration = Duration::from_millis(150);
/// How long an instance that has stopped answering is reported.
const MISSED_FOR: Duration = Duration::from_mins(1);
const MAX_PEERS: usize = 64;

#[derive(Default)]
struct KnownPeers {
    pinged: Option<Instant>,
    /// When this instance last answered its own ping, which shows that it may ask.
    heard_self: Option<Instant>,
    /// Each with the time since when it has been silent.
    names: BTreeMap<String, Option<Instant>>,
}

fn is_recent(time: Option<Instant>) -> bool {
    time.is_some_and(|time| time.elapsed() < OUTDATED)
}

/// Why the servers of other instances are missing from an answer.
pub(super) enum PeerGap {
    /// A site need not grant this permission, so it is no fault.
    MayNotAsk {
        prefix: String,
    },
    Silent(Vec<String>),
}

impl fmt::Display for PeerGap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("servers in provisioning mode may be missing here, because ")?;
        match self {
            Self::MayNotAsk { prefix } => {
                write!(f, "this instance cannot ask the others: let its login publish on `{prefix}.>`")
            }
            Self::Silent(names) => write!(f, "{} did not answer", names.join(", ")),
        }
    }
}

pub struct Peers {
    link: LinkHandle,
    prefix: String,
    own: Pong,
    known: watch::Sender<KnownPeers>,
}

#[derive(Deserialize)]
struct Pong {
    instance: String,
    site: String,
}

impl Peers {
    /// Instances of other sites may use the same `prefix`. They are left out.
    pub fn new(link: LinkHandle, prefix: String, instance: String, site: String) -> Self {
        Self { link, prefix, own: Pong { instance, site }, known: watch::Sender::default() }
    }

    /// Why the latest answers were incomplete.
    pub fn warning(&self) -> Option<String> {
        self.gap().map(|gap| gap.to_string())
    }

    pub(super) fn gap(&self) -> Option<PeerGap> {
        let known = self.known.borrow();
        if !is_recent(known.pinged) || !self.link.is_connected() {
            return None;
        }
        if !is_recent(known.heard_self) {
            return Some(PeerGap::MayNotAsk { prefix: self.prefix.clone() });
        }

        let silent: Vec<_> =
            known.names.iter().filter(|(_, since)| since.is_some()).map(|(name, _)| name.clone()).collect();
        (!silent.is_empty()).then_some(PeerGap::Silent(silent))
    }

    /// The instances that answer.
    pub async fn names(self: &Arc<Self>) -> Vec<String> {
        let Some(client) = self.link.client() else { return Vec::new() };
        let (mut is_due, mut is_outdated) = (false, false);
        self.known.send_modify(|known| {
            is_outdated = !is_recent(known.pinged);
            is_due = known.pinged.is_none_or(|pinged| pinged.elapsed() > PING_EVERY);
            known.pinged = if is_due { Some(Instant::now()) } else { known.pinged };
            known.names.retain(|_, since| since.is_none_or(|since| since.elapsed() < MISSED_FOR));
        });
        if is_due {
            let peers = Arc::clone(self);
            tokio::spawn(async move { timeout(PING_EVERY, peers.ping(client)).await });
        }
        if is_outdated {
            let mut known = self.known.subscribe();
            let heard = async { known.wait_for(|known| is_recent(known.heard_self)).await.is_ok() };
            if timeout(QUERY_LIMIT, heard).await.is_ok() {
                sleep(STRAGGLERS).await;
            }
        }
        let known = self.known.borrow();
        known.names.iter().filter(|(_, since)| since.is_none()).map(|(name, _)| name.clone()).collect()
    }

    /// Notes all instances that answer, until it is dropped. [`Self::warning`] shows a failure.
    async fn ping(&self, client: Client) -> Option<()> {
        let inbox = inbox();
        let mut replies = client.subscribe(inbox.clone()).await.ok()?;
        client.publish_with_reply(format!("{}.ping", self.prefix), inbox, Bytes::new()).await.ok()?;
        while let Some(reply) = replies.next().await {
            let pong = serde_json::from_slice::<Pong>(&reply.payload).ok();
            let Some(Pong { instance, .. }) = pong.filter(|pong| pong.site == self.own.site) else {
                continue;
            };
            self.known.send_modify(|known| {
                if instance == self.own.instance {
                    known.heard_self = Some(Instant::now());
                } else if is_token(&instance)
                    && (known.names.len() < MAX_PEERS || known.names.contains_key(&instance))
                {
                    known.names.insert(instance, None);
                }
            });
        }
        None
    }

    /// The replies of all instances that answer, also their errors.
    pub async fn ask_all(
        self: &Arc<Self>,
        verb: &'static str,
        fields: &RequestFields,
        is_change: bool,
    ) -> Vec<Value> {
        let names = self.names().await;
        let replies = join_all(names.into_iter().map(|name| self.ask(name, verb, fields.clone(), is_change)));
        replies.await.into_iter().flatten().collect()
    }

    /// The reply of one instance. One that is silent is not asked again until it answers a ping.
    pub async fn ask(
        self: &Arc<Self>,
        name: String,
        verb: &'static str,
        fields: RequestFields,
        is_change: bool,
    ) -> Option<Value> {
        let (peers, client) = (Arc::clone(self), self.link.client()?);
        let limit = if is_change { CHANGE_LIMIT } else { QUERY_LIMIT };
        let request =
            Request::new().inbox(inbox()).timeout(None).payload(Value::from(fields).to_string().into());
        // In a task of its own, so that the silence is noted even if the caller gives up earlier.
        let asked = tokio::spawn(async move {
            let subject = format!("{}.{verb}.{name}", peers.prefix);
            match timeout(limit, client.send_request(subject, request)).await {
                Ok(Ok(reply)) => return serde_json::from_slice(&reply.payload).ok(),
                Ok(Err(error)) if error.kind() == RequestErrorKind::NoResponders => {
                    peers.known.send_modify(|known| {
                        known.names.remove(&name);
                    });
                }
                _ => peers.missed(name),
            }
            None
        });
        asked.await.ok().flatten()
    }

    /// Notes an instance whose answer is missing or can't be used.
    pub fn missed(&self, name: String) {
        self.known.send_modify(|known| {
            known.names.entry(name).and_modify(|since| *since = since.or_else(|| Some(Instant::now())));
        });
    }
}

/// Whether a name can be the end of a subject.
fn is_token(name: &str) -> bool {
    name.len() <= 255 && name.bytes().all(|byte| byte.is_ascii_graphic() && !b"*>".contains(&byte))
}

/// The control service only replies to such subjects.
fn inbox() -> String {
    format!("_INBOX.{}", uuid::Uuid::new_v4().simple())
}
