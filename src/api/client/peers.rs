//! Finds the other instances of a cluster, and sends requests to their control service over NATS.
//!
//! `cluster_requests.rs` needs this to show the whole fleet in the web UI and the HTTP API. Instances are found by
//! a broadcast ping, which is only sent while there are requests. This instance answers its own ping too, so it can
//! tell a broker that doesn't deliver messages from a cluster without other members. Missing replies are
//! remembered, so that an incomplete view is reported as such.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_nats::{Request, RequestErrorKind};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::join_all;
use quartermaster_actors::broker::{BrokerClient, LinkHandle, client_of};
use quartermaster_common::threads::spawn;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::{InstanceReply, Pong, inbox, ping, send};
use crate::api::{HealthProblem, ProblemKind, RequestFields};

/// Timeout for the reply to a query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the reply to a change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// While there are requests, the instances are pinged this often.
const PING_INTERVAL: Duration = Duration::from_secs(2);
/// A list of instances that is older than this is not used.
const PEER_LIST_MAX_AGE: Duration = Duration::from_secs(10);
/// How long to wait for slower instances after this instance has answered its own ping.
const SLOW_PEER_WAIT: Duration = Duration::from_millis(150);
/// How long an instance that has stopped answering is still reported.
const REPORT_SILENT_FOR: Duration = Duration::from_mins(1);
const MAX_PEERS: usize = 64;
/// Starts the warnings about incomplete responses. A waiting server is only listed by the instance that works on it.
const INCOMPLETE: &str = "servers in provisioning mode may be missing from this view, because";

/// What the pings and requests so far have shown.
#[derive(Default)]
struct KnownPeers {
    /// When the last ping was sent.
    pinged_at: Option<Instant>,
    /// When this instance last answered its own ping, which shows that the broker permits its requests.
    heard_self_at: Option<Instant>,
    /// When this instance first answered its own ping after the list of instances had expired.
    first_heard_self_at: Option<Instant>,
    /// Since when this instance's pings have been neither answered nor refused.
    unanswered_since: Option<Instant>,
    /// When the broker last refused a request.
    refused: Option<Instant>,
    heard_other_site_at: Option<Instant>,
    /// The members of the cluster that a ping has looked for.
    members: Vec<String>,
    /// The other instances, each with the time since when it has not responded, or `None` if it responds.
    names: BTreeMap<String, Option<Instant>>,
}

impl KnownPeers {
    fn answering(&self) -> Vec<String> {
        self.names.iter().filter(|(_, since)| since.is_none()).map(|(name, _)| name.clone()).collect()
    }

    fn silent(&self) -> Vec<String> {
        self.names.iter().filter(|(_, since)| since.is_some()).map(|(name, _)| name.clone()).collect()
    }

    /// Notes a reply to a ping. `own` is what this instance replies.
    fn note_pong(&mut self, pong: Pong, own: &Pong) {
        let has_room = self.names.len() < MAX_PEERS || self.names.contains_key(&pong.instance);

        if pong.site != own.site {
            self.heard_other_site_at = Some(Instant::now());
        } else if pong.instance == own.instance {
            self.heard_self_at = Some(Instant::now());
            self.first_heard_self_at = self.first_heard_self_at.or(self.heard_self_at);
            self.unanswered_since = None;
        } else if has_room && fits_in_subject(&pong.instance) {
            self.names.insert(pong.instance, None);
        }
    }
}

fn is_recent(time: Option<Instant>) -> bool {
    time.is_some_and(|time| time.elapsed() < PEER_LIST_MAX_AGE)
}

/// The client for the other instances of a cluster.
pub struct Peers {
    link: LinkHandle,
    prefix: String,
    own: Pong,
    known: watch::Sender<KnownPeers>,
}

impl Peers {
    /// Instances with another `site` in their configuration may use the same subject `prefix`. They are ignored.
    pub fn new(link: LinkHandle, prefix: String, instance: String, site: String) -> Self {
        Self {
            link,
            prefix,
            own: Pong { instance, site, version: env!("CARGO_PKG_VERSION").to_owned() },
            known: watch::Sender::default(),
        }
    }

    /// Why the latest responses were incomplete.
    pub fn warning(&self) -> Option<String> {
        self.silence_problem().map(|problem| problem.text).or_else(|| self.refusal())
    }

    /// A warning if the broker has recently refused a request. A deployment need not permit requests between
    /// instances, so this is only advice.
    pub(crate) fn refusal(&self) -> Option<String> {
        let prefix = &self.prefix;
        is_recent(self.known.borrow().refused).then(|| {
            format!(
                "{INCOMPLETE} this instance cannot query the other instances: allow its broker user to \
                publish on `{prefix}.>`"
            )
        })
    }

    /// Reports a broker that doesn't deliver, or else the instances that don't answer.
    pub(crate) fn silence_problem(&self) -> Option<HealthProblem> {
        let known = self.known.borrow();
        if !is_recent(known.pinged_at) || !self.link.is_connected() {
            return None;
        }

        if known.unanswered_since.is_some_and(|since| since.elapsed() >= QUERY_TIMEOUT) {
            let problem =
                HealthProblem::bad(ProblemKind::BrokerSilent, "the broker is not delivering messages")
                    .text(format!("{INCOMPLETE} the broker did not respond"));
            return Some(problem.fix("check the broker and the network: quartermaster check --connect"));
        }

        let silent = known.silent();
        (!silent.is_empty()).then(|| HealthProblem::silent(&silent))
    }

    /// Whether every running instance of the cluster would have been found and asked.
    pub(crate) fn reaches_all(&self) -> bool {
        let known = self.known.borrow();
        let has_settled = known.first_heard_self_at.is_some_and(|first| first.elapsed() >= SLOW_PEER_WAIT);
        // An instance with another `site` is never asked, although it may be a member of this cluster.
        let is_limited = is_recent(known.refused) || is_recent(known.heard_other_site_at);
        has_settled && is_recent(known.heard_self_at) && !is_limited
    }

    /// Makes the next request wait for a ping if one of these members of the cluster is new.
    pub(crate) fn expect_members(&self, members: Vec<String>) {
        self.known.send_modify(|known| {
            if members.iter().any(|member| !known.members.contains(member)) {
                known.pinged_at = None;
            }
            known.members = members;
        });
    }

    fn note_refusal(&self) {
        self.known.send_modify(|known| {
            known.refused = Some(Instant::now());
            known.unanswered_since = None;
        });
    }

    /// The instances that answer.
    pub async fn names(self: &Arc<Self>) -> Vec<String> {
        let Some(client) = client_of(&self.link) else { return Vec::new() };

        // Deciding and recording the ping are one step, so that concurrent requests send only one.
        let mut is_due = false;
        let mut is_outdated = false;
        self.known.send_modify(|known| {
            is_outdated = !is_recent(known.pinged_at);
            is_due = known.pinged_at.is_none_or(|pinged_at| pinged_at.elapsed() > PING_INTERVAL);

            if is_outdated {
                known.first_heard_self_at = None;
                known.unanswered_since = None;
            }
            if is_due {
                known.pinged_at = Some(Instant::now());
                known.unanswered_since = known.unanswered_since.or(known.pinged_at);
            }
            known.names.retain(|_, since| since.is_none_or(|since| since.elapsed() < REPORT_SILENT_FOR));
        });

        if is_due {
            let peers = Arc::clone(self);
            spawn(async move { timeout(PING_INTERVAL, peers.ping(client.as_ref())).await });
        }
        if is_outdated {
            self.wait_for_pongs().await;
        }

        self.known.borrow().answering()
    }

    /// Whether an instance of this deployment answers a ping with an earlier major and minor version than `release`.
    pub(crate) async fn has_release_before(&self, release: (u64, u64)) -> bool {
        let is_earlier = |pong: Pong| {
            let mut numbers = pong.version.split('.').map_while(|number| number.parse::<u64>().ok());
            pong.site == self.own.site
                && numbers.next().zip(numbers.next()).is_some_and(|found| found < release)
        };
        let search = async {
            let client = client_of(&self.link)?;
            let mut replies = ping(client.as_ref(), &self.prefix).await?;
            while !serde_json::from_slice(&replies.next().await?.payload).is_ok_and(is_earlier) {}
            Some(())
        };
        timeout(QUERY_TIMEOUT, search).await.is_ok_and(|found| found.is_some())
    }

    /// Waits until the ping is answered or refused, and a little longer for slower instances.
    async fn wait_for_pongs(&self) {
        let mut known = self.known.subscribe();
        let heard = async { known.wait_for(|known| known.unanswered_since.is_none()).await.is_ok() };
        if timeout(QUERY_TIMEOUT, heard).await.is_ok() {
            sleep(SLOW_PEER_WAIT).await;
        }
    }

    /// Sends a ping and notes all instances that answer, until the future is dropped. [`Self::warning`] shows a
    /// failure.
    async fn ping(&self, client: &dyn BrokerClient) {
        let subject = format!("{}.ping", self.prefix);
        let inbox = inbox();

        // The broker can refuse the ping, the subscription to it, and the reply.
        if self.link.condition().denied_subscriptions.contains(&subject) {
            return self.note_refusal();
        }
        tokio::select! {
            () = self.link.refusal_of(vec![subject.clone(), inbox.clone()]) => self.note_refusal(),
            _ = self.collect_pongs(client, subject, inbox) => {}
        }
    }

    async fn collect_pongs(&self, client: &dyn BrokerClient, subject: String, inbox: String) -> Option<()> {
        let mut replies = send(client, subject, inbox, Bytes::new()).await.ok()?;
        while let Some(reply) = replies.next().await {
            match serde_json::from_slice::<Pong>(&reply.payload) {
                Ok(pong) => self.known.send_modify(|known| known.note_pong(pong, &self.own)),
                // An error also shows that the broker delivers.
                Err(_) => self.known.send_modify(|known| known.unanswered_since = None),
            }
        }
        None
    }

    /// The replies of all instances that answer, also their errors.
    pub(crate) async fn ask_all(
        self: &Arc<Self>,
        operation: &'static str,
        fields: &RequestFields,
        is_change: bool,
    ) -> Vec<InstanceReply> {
        let names = self.names().await;
        let replies =
            join_all(names.into_iter().map(|name| self.ask(name, operation, fields.clone(), is_change)));
        replies.await.into_iter().flatten().collect()
    }

    /// The reply of one instance. An instance that doesn't respond is not asked again until it answers a ping.
    pub(crate) async fn ask(
        self: &Arc<Self>,
        name: String,
        operation: &'static str,
        fields: RequestFields,
        is_change: bool,
    ) -> Option<InstanceReply> {
        let client = client_of(&self.link)?;
        let limit = if is_change { CHANGE_TIMEOUT } else { QUERY_TIMEOUT };
        let request =
            Request::new().inbox(inbox()).timeout(None).payload(Value::from(fields).to_string().into());

        // The request has a task of its own, so that silence is noted even if the caller gives up earlier.
        let peers = Arc::clone(self);
        let task = spawn(async move { peers.send(client.as_ref(), name, operation, request, limit).await });
        task.await.ok().flatten()
    }

    /// Sends a request to one instance, and notes a refusal, its silence, or that it is gone.
    async fn send(
        &self,
        client: &dyn BrokerClient,
        name: String,
        operation: &str,
        request: Request,
        limit: Duration,
    ) -> Option<InstanceReply> {
        let subject = format!("{}.{operation}.{name}", self.prefix);
        let reply = tokio::select! {
            () = self.link.refusal_of(vec![subject.clone()]) => {
                self.note_refusal();
                return None;
            }
            reply = timeout(limit, client.request(subject, request)) => reply,
        };

        match reply {
            Ok(Ok(reply)) => InstanceReply::of(&reply).ok(),
            Ok(Err(error)) if error.kind() == RequestErrorKind::NoResponders => {
                self.known.send_modify(|known| {
                    known.names.remove(&name);
                });
                None
            }
            _ => {
                self.note_silent(name);
                None
            }
        }
    }

    /// Notes an instance whose answer is missing or can't be used.
    pub fn note_silent(&self, name: String) {
        self.known.send_modify(|known| {
            known.names.entry(name).and_modify(|since| *since = since.or_else(|| Some(Instant::now())));
        });
    }
}

fn fits_in_subject(name: &str) -> bool {
    name.len() <= 255 && name.bytes().all(|byte| byte.is_ascii_graphic() && !b"*>".contains(&byte))
}
