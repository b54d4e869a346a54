//! Broadcast discovery of servers in provisioning mode: sends the request, validates the replies and decides when
//! to stop waiting. The `Discoverer` actor starts each discovery through `LinkHandle::discover`.
//!
//! A discovery pings all servers that have the provisioning agent, and passes each server that replies to the
//! caller's sink, at most once. The number of replies is not known in advance, so a discovery ends when the replies
//! stop, or at its timeout. Missing a server is harmless, because the next discovery finds it. The fleet scan in
//! `scan.rs` is the variant for running servers, which must not miss any.

use std::collections::{BTreeSet, HashSet};
use std::rc::Rc;
use std::time::Duration;

use quartermaster_proto::choria::filter::Filter;
use quartermaster_proto::choria::{Identity, discovery, envelope, subject};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::incarnation::LinkIncarnation;
use super::{Discovered, IdentitySink, LinkError, LinkSettings};
use crate::broker::transport::printable;
use crate::model::LinkEvent;

/// Maximum number of replies to one broadcast, as a protection against floods. No real fleet is this large.
pub(super) const MAX_REPLIES: usize = 500_000;

/// Maximum size of a discovery reply, in bytes. Real ones have a few hundred.
const MAX_REPLY_BYTES: usize = 64 * 1024;

/// A discovery that is collecting replies.
pub(super) struct DiscoveryRun {
    window: ReplyWindow,
    sink: IdentitySink,
    /// Number of hosts for which the sink had no room.
    dropped: usize,
    first_reply: Rc<Notify>,
}

impl LinkIncarnation {
    /// Broadcasts a discovery request and collects replies until the discovery window closes.
    pub(super) async fn discover(self: Rc<Self>, sink: IdentitySink) -> Result<Discovered, LinkError> {
        let connected = self.wait_for_connection(self.settings.reconnect_grace).await?;
        let ping = discovery::PING.to_vec().into();
        let filter = Filter::for_agent("choria_provision");
        // A broadcast goes to no single server, so it has no clock offset.
        let (id, bytes) = self.signed_request(&connected, None, filter, ping, 0).await?;

        let window =
            ReplyWindow::new(Instant::now(), self.settings.discovery_window, self.settings.discovery_timeout);
        let first_reply = Rc::new(Notify::new());
        let run = DiscoveryRun { window, sink, dropped: 0, first_reply: Rc::clone(&first_reply) };
        self.discoveries.borrow_mut().insert(id.clone(), run);

        let target = subject::broadcast(&self.settings.collective, discovery::AGENT);
        if let Err(fault) = connected.session.publish(target, bytes.into()).await {
            self.discoveries.borrow_mut().remove(&id);
            return Err(fault.into());
        }

        self.wait_for_replies(&id, &first_reply).await;

        // The run is gone if this incarnation of the link has ended.
        let Some(run) = self.discoveries.borrow_mut().remove(&id) else { return Err(LinkError::Down) };
        let took = run.window.started.elapsed();
        Ok(Discovered {
            found: run.window.found_count(),
            dropped: run.dropped,
            duplicate_names: run.window.duplicate_names,
            took,
        })
    }

    /// Waits until the window of this discovery has closed, or the discovery is gone.
    async fn wait_for_replies(&self, id: &str, first_reply: &Notify) {
        loop {
            let end = self.discoveries.borrow().get(id).map(|run| run.window.ends_at());
            let Some(end) = end else { return };
            if end <= Instant::now() {
                return;
            }

            // The first reply shortens the window; each later one extends it.
            tokio::select! {
                () = tokio::time::sleep_until(end) => {}
                () = first_reply.notified() => {}
            }
        }
    }

    /// Handles a reply to a broadcast.
    pub(super) fn handle_discovery_reply(&self, id: &str, payload: &[u8]) {
        let (identity, _) = match verify_discovery_reply(payload, id, &self.settings) {
            Ok(sender) => sender,
            Err(RejectedReply { host, reason }) => return self.report_rejected(&host, reason),
        };
        // A server that answers is no longer listed for clock skew.
        self.shared.note_answer(&identity);

        let mut runs = self.discoveries.borrow_mut();
        let Some(run) = runs.get_mut(id) else { return };
        if run.window.found_count() == 0 {
            run.first_reply.notify_one();
        }

        let is_new = run.window.record_reply(&identity, Instant::now());
        if !is_new {
            return;
        }

        let delivered = (run.sink)(identity);
        if delivered.is_err() {
            run.dropped += 1;
            self.update_counters(|counters| counters.dropped += 1);
            self.parts.report(LinkEvent::SightingDropped { stage: "discovery" });
        }
    }
}

/// Why a discovery reply is ignored.
pub(super) struct RejectedReply {
    /// The sender that the reply names; empty if the reply could not be decoded.
    pub(super) host: String,
    pub(super) reason: String,
}

/// Validates a discovery reply. Returns its sender, and the server token whose key has signed it, if any.
pub(super) fn verify_discovery_reply(
    payload: &[u8],
    id: &str,
    settings: &LinkSettings,
) -> Result<(Identity, Option<String>), RejectedReply> {
    let undecodable = |reason: String| RejectedReply { host: String::new(), reason };
    if payload.len() > MAX_REPLY_BYTES {
        return Err(undecodable(format!("a discovery reply of {} bytes is too large", payload.len())));
    }
    let open = envelope::open_reply(payload).map_err(|error| undecodable(printable(&error.to_string())))?;

    let host = open.reply.sender;
    let fault = |reason: &str| RejectedReply { host: host.clone(), reason: reason.to_owned() };
    if open.generation != settings.generation {
        return Err(fault("the reply uses the wrong protocol version"));
    }
    if open.reply.request != id || open.reply.agent != discovery::AGENT {
        return Err(fault("the reply belongs to another request"));
    }
    // A Choria message names its sender twice: in the transport envelope, and in the reply inside it.
    if open.transport_sender != host {
        return Err(fault("the reply and its transport envelope name different senders"));
    }

    let identity = Identity::parse(&host).map_err(|error| fault(&error.to_string()))?;
    Ok((identity, open.token))
}

/// The time in which replies are accepted, and who has replied. The window closes when no reply has arrived for
/// `quiet_limit`, or at `deadline`. Before the first reply, only `deadline` applies.
#[derive(Debug)]
struct ReplyWindow {
    quiet_limit: Duration,
    deadline: Instant,
    started: Instant,
    last_reply: Option<Instant>,
    replies: usize,
    found: HashSet<Identity>,
    /// The names that have replied more than once.
    duplicate_names: BTreeSet<Identity>,
}

impl ReplyWindow {
    /// Starts a discovery that ends after `quiet_limit` without a reply, and after `timeout` at the latest.
    fn new(now: Instant, quiet_limit: Duration, timeout: Duration) -> Self {
        Self {
            quiet_limit,
            deadline: now + timeout,
            started: now,
            last_reply: None,
            replies: 0,
            found: HashSet::new(),
            duplicate_names: BTreeSet::new(),
        }
    }

    /// Records a reply from `identity`. Returns true if it is the host's first one and within
    /// [`MAX_REPLIES`].
    fn record_reply(&mut self, identity: &Identity, now: Instant) -> bool {
        if self.replies >= MAX_REPLIES {
            return false;
        }

        self.replies += 1;
        self.last_reply = Some(now);

        let is_first = self.found.insert(identity.clone());
        if !is_first {
            self.duplicate_names.insert(identity.clone());
        }
        is_first
    }

    /// When the discovery ends if no further reply arrives.
    fn ends_at(&self) -> Instant {
        match self.last_reply {
            Some(last_reply) => self.deadline.min(last_reply + self.quiet_limit),
            None => self.deadline,
        }
    }

    /// Number of different hosts so far.
    fn found_count(&self) -> usize {
        self.found.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Duration = Duration::from_millis(300);
    const LIMIT: Duration = Duration::from_secs(2);

    /// Checks the end and the number of hosts for these replies, given as (milliseconds after the start,
    /// identity).
    fn check(replies: &[(u64, &str)], end_ms: u64, found: usize) {
        let start = Instant::now();
        let mut window = ReplyWindow::new(start, WINDOW, LIMIT);
        for (at, name) in replies {
            let now = start + Duration::from_millis(*at);
            assert!(now < window.ends_at(), "a reply after {at} ms comes too late");
            window.record_reply(&Identity::parse(name).unwrap(), now);
        }
        assert_eq!(window.ends_at(), start + Duration::from_millis(end_ms));
        assert_eq!(window.found_count(), found);
    }

    #[test]
    fn a_discovery_without_replies_lasts_until_the_limit() {
        check(&[], 2000, 0);
    }

    #[test]
    fn a_discovery_ends_a_window_after_the_last_reply() {
        check(&[(10, "a.example.net"), (200, "b.example.net")], 500, 2);
    }

    #[test]
    fn a_host_that_answers_twice_is_found_once() {
        check(&[(10, "a.example.net"), (20, "a.example.net")], 320, 1);
    }

    #[test]
    fn steady_replies_do_not_extend_the_limit() {
        check(
            &[
                (250, "a.b"),
                (500, "b.b"),
                (750, "c.b"),
                (1000, "d.b"),
                (1250, "e.b"),
                (1500, "f.b"),
                (1790, "g.b"),
            ],
            2000,
            7,
        );
    }
}
