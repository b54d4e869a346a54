//! Broadcast discovery: sends the request, checks the replies and decides when it ends.

use std::collections::{BTreeSet, HashSet};
use std::rc::Rc;
use std::time::Duration;

use quartermaster_proto::choria::filter::Filter;
use quartermaster_proto::choria::{Identity, discovery, envelope, subject};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::broker::printable;
use super::instance::LinkInstance;
use super::{Discovered, IdentitySink, LinkError, LinkSettings};
use crate::model::LinkEvent;

/// Maximum number of replies to one broadcast, as a protection against floods. No real fleet is this large.
const MAX_REPLIES: usize = 500_000;

/// Maximum size of a discovery reply, in bytes. Real ones have a few hundred.
const MAX_REPLY_BYTES: usize = 64 * 1024;

pub(super) struct DiscoveryRun {
    window: Window,
    sink: IdentitySink,
    dropped: usize,
    first_reply: Rc<Notify>,
}

impl LinkInstance {
    /// Broadcasts a discovery request and collects replies until the discovery window closes.
    pub(super) async fn discover(self: Rc<Self>, sink: IdentitySink) -> Result<Discovered, LinkError> {
        let connected = self.connection(self.settings.reconnect_grace).await?;
        let ping = discovery::PING.to_vec().into();
        let filter = Filter::for_agent("choria_provision");
        let (id, bytes) = self.request(&connected, discovery::AGENT, filter, ping, 0).await?;
        let window =
            Window::new(Instant::now(), self.settings.discovery_window, self.settings.discovery_timeout);
        let first_reply = Rc::new(Notify::new());
        let run = DiscoveryRun { window, sink, dropped: 0, first_reply: Rc::clone(&first_reply) };
        self.discoveries.borrow_mut().insert(id.clone(), run);
        let target = subject::broadcast(&self.settings.collective, discovery::AGENT);
        if let Err(fault) = connected.session.publish(target, bytes.into()).await {
            self.discoveries.borrow_mut().remove(&id);
            return Err(fault.into());
        }
        loop {
            let end = self.discoveries.borrow().get(&id).map(|run| run.window.ends_at());
            let Some(end) = end else { return Err(LinkError::Down) };
            if end <= Instant::now() {
                break;
            }
            // The first reply shortens the window; each later one extends it.
            tokio::select! {
                () = tokio::time::sleep_until(end) => {}
                () = first_reply.notified() => {}
            }
        }
        let Some(run) = self.discoveries.borrow_mut().remove(&id) else { return Err(LinkError::Down) };
        let took = run.window.started.elapsed();
        Ok(Discovered { found: run.window.found(), dropped: run.dropped, twice: run.window.twice, took })
    }

    /// Handles a reply to a broadcast.
    pub(super) fn handle_discovery_reply(&self, id: &str, payload: &[u8]) {
        let (identity, token) = match verify_discovery_reply(payload, id, &self.settings) {
            Ok(sender) => sender,
            Err((host, reason)) => return self.report_rejected(&host, reason),
        };
        let mut runs = self.discoveries.borrow_mut();
        let Some(run) = runs.get_mut(id) else { return };
        if run.window.found() == 0 {
            run.first_reply.notify_one();
        }
        if run.window.handle(&identity, Instant::now()) && (run.sink)(identity, token).is_err() {
            run.dropped += 1;
            self.count(|now| now.dropped += 1);
            self.parts.report(LinkEvent::SightingDropped { stage: "discovery" });
        }
    }
}

/// Validates a discovery reply and returns its sender and token. On an error, returns the claimed sender and the reason.
fn verify_discovery_reply(
    payload: &[u8],
    id: &str,
    settings: &LinkSettings,
) -> Result<(Identity, Option<String>), (String, String)> {
    if payload.len() > MAX_REPLY_BYTES {
        return Err((String::new(), format!("a discovery reply of {} bytes is too large", payload.len())));
    }
    let open =
        envelope::open_reply(payload).map_err(|error| (String::new(), printable(&error.to_string())))?;
    let host = open.reply.sender;
    let fault = |reason: &str| (host.clone(), reason.to_owned());
    if open.generation != settings.generation {
        return Err(fault("it uses the wrong protocol version"));
    }
    if open.reply.request != id || open.reply.agent != discovery::AGENT {
        return Err(fault("it belongs to another request"));
    }
    if open.transport_sender != host {
        return Err(fault("its layers have different senders"));
    }
    Ok((Identity::parse(&host).map_err(|error| fault(&error.to_string()))?, open.token))
}

/// A running discovery. It ends when no reply has arrived for `quiet`, or at `limit`. Before the first reply, only
/// `limit` applies.
#[derive(Debug)]
struct Window {
    quiet: Duration,
    limit: Instant,
    started: Instant,
    last: Option<Instant>,
    replies: usize,
    found: HashSet<Identity>,
    twice: BTreeSet<Identity>,
}

impl Window {
    /// Starts a discovery that ends after `quiet` without a reply, and after `limit` at the latest.
    fn new(now: Instant, quiet: Duration, limit: Duration) -> Self {
        Self {
            quiet,
            limit: now + limit,
            started: now,
            last: None,
            replies: 0,
            found: HashSet::new(),
            twice: BTreeSet::new(),
        }
    }

    /// Records a reply from `identity`. Returns true if it is the host's first one and within the limit.
    fn handle(&mut self, identity: &Identity, now: Instant) -> bool {
        if self.replies >= MAX_REPLIES {
            return false;
        }
        self.replies += 1;
        self.last = Some(now);
        let is_first = self.found.insert(identity.clone());
        self.twice.extend((!is_first).then(|| identity.clone()));
        is_first
    }

    /// When the discovery ends if no further reply arrives.
    fn ends_at(&self) -> Instant {
        self.last.map_or(self.limit, |last| self.limit.min(last + self.quiet))
    }

    /// Number of different hosts so far.
    fn found(&self) -> usize {
        self.found.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Duration = Duration::from_millis(300);
    const LIMIT: Duration = Duration::from_secs(2);

    /// Checks the end and the number of hosts for these replies, given as (milliseconds after the start, identity).
    fn check(replies: &[(u64, &str)], end_ms: u64, found: usize) {
        let start = Instant::now();
        let mut window = Window::new(start, WINDOW, LIMIT);
        for (at, name) in replies {
            let now = start + Duration::from_millis(*at);
            assert!(now < window.ends_at(), "a reply after {at} ms comes too late");
            window.handle(&Identity::parse(name).unwrap(), now);
        }
        assert_eq!(window.ends_at(), start + Duration::from_millis(end_ms));
        assert_eq!(window.found(), found);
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
