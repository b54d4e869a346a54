//! Sends a request to many machines, some at a time. The broker says at once which of them are not connected.
//!
//! Two replies under one name reveal a cloned machine. A request without a reply soon gives its place to the
//! next, so that silent machines don't hold up the others.
//!
//! Each reply has a digest of itself, its `state`. The reply is kept, and the next status poll sends only that
//! digest. If nothing has changed, the machine says so; otherwise it is asked again in full.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use async_nats::Message;
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use quartermaster_mesh_proto::health::is_from_unsupported_client;
use quartermaster_mesh_proto::key::{HEALTH, HEALTH_INBOX};
use quartermaster_mesh_proto::message::{decode, encode};
use quartermaster_mesh_proto::rollout::{HealthRequest, ShortDigest};
use quartermaster_mesh_proto::status_poll::{RecheckReply, StatusPollReply};
use quartermaster_mesh_proto::version::{MachineVersions, ProgramVersion, Release};
use quartermaster_mesh_proto::{esc, unesc};
use tokio::time::{Instant, timeout_at};

use super::RestoreLosses;
use super::question::PolledDeclaration;
use crate::broker::{BrokerConnection, BrokerError};
use crate::control::state::Snapshot;
use crate::error::MeshError;
use crate::logged::OrLog as _;

/// The remaining machines count as offline when none of them has replied for this long.
pub(crate) const SILENCE: Duration = Duration::from_secs(3);
/// How long a status poll waits for a second machine with the same name after the last reply.
pub(super) const GRACE: Duration = Duration::from_millis(50);
const MAX_OPEN_REQUESTS: usize = 256;
/// After this time, a request gives its place to the next. Its machine can still reply.
const WINDOW_TIMEOUT: Duration = Duration::from_millis(200);

/// Asks these machines, and returns the first two replies of each that has any. A message without a body says
/// that its machine is not connected.
pub(super) async fn collect<T>(
    mut unasked: BTreeSet<String>,
    ask: impl AsyncFn(String) -> Result<(), BrokerError>,
    messages: impl Stream<Item = (String, Option<T>)>,
    grace: Duration,
) -> Result<BTreeMap<String, Vec<T>>, BrokerError> {
    let mut messages = std::pin::pin!(messages);
    let mut replies = BTreeMap::new();
    // The requests that count against `MAX_OPEN_REQUESTS`, each with the time at which it stops counting.
    let mut window = VecDeque::<(Instant, String)>::new();
    let mut unanswered = BTreeSet::<String>::new();
    let mut last_activity = Instant::now();

    loop {
        while window.len() < MAX_OPEN_REQUESTS
            && let Some(node) = unasked.pop_first()
        {
            ask(node.clone()).await?;
            last_activity = Instant::now();
            window.push_back((last_activity + WINDOW_TIMEOUT, node.clone()));
            unanswered.insert(node);
        }

        let deadline = match window.front() {
            Some((expiry, _)) if !unasked.is_empty() => *expiry,
            _ if unanswered.is_empty() => last_activity + grace,
            _ => last_activity + SILENCE,
        };
        let Ok(Some((node, body))) = timeout_at(deadline, messages.next()).await else {
            if unasked.is_empty() {
                return Ok(replies);
            }
            window.pop_front();
            continue;
        };

        // Only first replies extend the time, so that no machine can keep a status poll from ending.
        let is_first_reply = unanswered.remove(&node);
        if is_first_reply {
            window.retain(|(_, asked)| *asked != node);
            last_activity = Instant::now();
            if let Some(body) = body {
                replies.insert(node, vec![body]);
            }
        } else if let Some(known) = replies.get_mut(&node)
            && known.len() == 1
        {
            known.extend(body);
        }
    }
}

async fn ask_all<'a>(
    mesh: &BrokerConnection,
    nodes: impl IntoIterator<Item = &'a String>,
    request: impl Fn(&str) -> Vec<u8>,
    grace: Duration,
) -> Result<BTreeMap<String, Vec<Bytes>>, BrokerError> {
    // Silence only says something about a machine while our own connection holds.
    let connection = mesh.connection_number();
    let check_connection = || {
        let is_same_connection = mesh.is_connected() && connection == mesh.connection_number();
        if is_same_connection { Ok(()) } else { Err(BrokerError::NoAnswer(HEALTH.to_owned())) }
    };
    check_connection()?;

    let nonce = format!("{:x}", rand::random::<u128>());
    let subscribed = mesh.client().subscribe(format!("{HEALTH_INBOX}.*.{nonce}")).await;
    let messages = subscribed.map_err(|error| BrokerError::no_answer(HEALTH, &error))?;

    let ask = async |node: String| {
        check_connection()?;
        let token = esc(&node);
        let inbox = format!("{HEALTH_INBOX}.{token}.{nonce}");
        let sent =
            mesh.client().publish_with_reply(format!("{HEALTH}.{token}"), inbox, request(&node).into()).await;
        sent.map_err(|error| BrokerError::no_answer(HEALTH, &error))
    };

    let messages = messages.filter_map(|message| std::future::ready(sender_and_body(message)));
    let replies = collect(nodes.into_iter().cloned().collect(), ask, messages, grace).await?;
    check_connection()?;
    Ok(replies)
}

/// The machine is named in the inbox. A message with a status is the broker's, and says that nobody listens.
fn sender_and_body(message: Message) -> Option<(String, Option<Bytes>)> {
    let node = unesc(message.subject.rsplit('.').nth(1)?)?;
    Some((node, message.status.is_none().then_some(message.payload)))
}

/// The machines whose client responds.
pub(crate) async fn online<'a>(
    mesh: &BrokerConnection,
    nodes: impl IntoIterator<Item = &'a String>,
) -> Result<BTreeSet<String>, MeshError> {
    let request = encode(&HealthRequest::default());
    Ok(ask_all(mesh, nodes, |_| request.clone(), Duration::ZERO).await?.into_keys().collect())
}

/// The releases of the machines whose client responds. Of client and engine, and of clones, the oldest counts.
pub(crate) async fn ask_releases<'a>(
    mesh: &BrokerConnection,
    nodes: impl IntoIterator<Item = &'a String>,
) -> Result<BTreeMap<String, Release>, BrokerError> {
    // A client that doesn't know `wants_versions` reveals its age by the form of its verdict.
    let request = encode(&HealthRequest {
        wants_versions: true,
        wants_verdict: true,
        is_outside_rollout: true,
        ..HealthRequest::default()
    });
    let release = |body: &Bytes| match decode::<MachineVersions>(body) {
        Ok(versions) => Release::Supported(versions.oldest()),
        Err(_) if is_from_unsupported_client(body) => Release::Unsupported,
        Err(_) => Release::Supported(ProgramVersion::UNSTATED),
    };

    let replies = ask_all(mesh, nodes, |_| request.clone(), GRACE).await?;
    Ok(replies
        .into_iter()
        .filter_map(|(node, bodies)| Some((node, bodies.iter().map(release).min()?)))
        .collect())
}

/// The latest replies of the machines that respond, which make the next status poll cheap.
#[derive(Default)]
pub(crate) struct MachineReplies {
    /// The state that the replies confirm.
    asked: Arc<Snapshot>,
    /// A client of an unsupported release gives `None`, and machines that share a name give several.
    pub by_machine: BTreeMap<String, Vec<Option<StatusPollReply>>>,
    /// What a restore has lost, according to the last status poll.
    pub losses: RestoreLosses,
}

impl MachineReplies {
    /// Asks these machines. One whose reply is known only says whether that is still true.
    pub(crate) async fn poll<'a>(
        &mut self,
        mesh: &BrokerConnection,
        snapshot: Arc<Snapshot>,
        nodes: impl IntoIterator<Item = &'a String>,
    ) -> Result<(), MeshError> {
        self.rebase_on(Arc::clone(&snapshot));
        let question = PolledDeclaration::new(&snapshot);
        let mut known_replies = std::mem::take(&mut self.by_machine);
        known_replies.retain(|_, replies| state_of(replies).is_some());

        let request = |node: &str| match known_replies.get(node).and_then(|replies| state_of(replies)) {
            known @ Some(_) => encode(&HealthRequest { known, ..HealthRequest::default() }),
            None => encode(&question.request(node)),
        };
        let mut changed = Vec::new();
        let mut unchanged = Vec::new();
        for (node, bodies) in ask_all(mesh, nodes, request, GRACE).await? {
            match known_replies.remove(&node) {
                None => self.insert(node, &bodies),
                Some(replies) if is_unchanged(&bodies) => unchanged.push((node, replies)),
                Some(_) => changed.push(node),
            }
        }

        if !changed.is_empty() {
            for (node, bodies) in
                ask_all(mesh, &changed, |node| encode(&question.request(node)), GRACE).await?
            {
                self.insert(node, &bodies);
            }
        }

        self.drop_unsupported(mesh).await?;
        self.by_machine.extend(unchanged);
        Ok(())
    }

    /// Discards the replies of clients of an unsupported release. Those have the same form as the replies of 0.6.0.
    async fn drop_unsupported(&mut self, mesh: &BrokerConnection) -> Result<(), MeshError> {
        let unstated =
            self.readable().into_iter().filter(|(_, reply)| reply.version <= ProgramVersion::UNSTATED);
        let nodes: Vec<_> = unstated.map(|(node, _)| node.clone()).collect();
        if nodes.is_empty() {
            return Ok(());
        }

        let releases = ask_releases(mesh, &nodes).await?;
        for node in nodes {
            let Some([slot]) = self.by_machine.get_mut(&node).map(Vec::as_mut_slice) else { continue };
            match (releases.get(&node), slot) {
                (Some(Release::Unsupported), slot) => *slot = None,
                // The next status poll asks again.
                (None, Some(reply)) => reply.state = None,
                _ => {}
            }
        }
        Ok(())
    }

    /// Only a single, readable reply says what a machine has.
    pub(super) fn readable(&self) -> Vec<(&String, &StatusPollReply)> {
        let usable = self.by_machine.iter().filter_map(|(node, replies)| match replies.as_slice() {
            [Some(reply)] => Some((node, reply)),
            _ => None,
        });
        usable.collect()
    }

    fn insert(&mut self, node: String, bodies: &[Bytes]) {
        let read = |body: &Bytes| decode(body).or_log("read the reply of a machine");
        self.by_machine.insert(node, bodies.iter().map(read).collect());
    }

    /// Makes the replies refer to a later state.
    pub(super) fn rebase_on(&mut self, later: Arc<Snapshot>) {
        if Arc::ptr_eq(&self.asked, &later) {
            return;
        }

        let [old, new] = [&self.asked, &later].map(|snapshot| PolledDeclaration::new(snapshot));
        for (node, replies) in &mut self.by_machine {
            for reply in replies.iter_mut().flatten() {
                old.carry_over(&new, node, reply);
            }
        }
        self.asked = later;
    }
}

/// Only the reply of a single machine can be rechecked.
fn state_of(replies: &[Option<StatusPollReply>]) -> Option<ShortDigest> {
    if let [Some(reply)] = replies { reply.state } else { None }
}

fn is_unchanged(bodies: &[Bytes]) -> bool {
    matches!(bodies, [body] if decode(body) == Ok(RecheckReply { unchanged: true }))
}
