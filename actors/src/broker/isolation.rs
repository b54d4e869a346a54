//! Detects a broker that is cut off from the rest of its cluster, so that the link can move to another broker. An
//! isolated broker still accepts connections and answers some JetStream requests from its own replicas, while other
//! requests keep failing.
//!
//! `bucket.rs` reports the result of each JetStream request, which updates a [`JetStreamHealth`]. When requests
//! have failed for `LEAVE_AFTER`, the health becomes `Lost`, and `connecting.rs` disconnects. The link's
//! *companions*, which are other links of this process, prefer the same broker and leave it too, because a link
//! that doesn't use JetStream can't notice the failure by itself.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::Instant;

use super::{LinkHandle, LinkShared, LinkState, ServerAddress};

/// The link leaves a broker if requests fail for this long, with no longer gap between them. An election among
/// brokers takes less time.
const LEAVE_AFTER: Duration = Duration::from_secs(10);

/// How JetStream has responded to the requests of one link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum JetStreamHealth {
    /// JetStream has never answered, so another broker is unlikely to help.
    Unused,
    Works,
    /// Contains the times of the first and the last of a series of failures.
    Fails {
        since: Instant,
        last: Instant,
    },
    /// The link has to connect to another broker.
    Lost,
}

impl JetStreamHealth {
    /// The health after one more failed request. `LinkShared::jetstream_failed` explains the flags.
    fn after_failure(self, has_answered: bool, has_peers: bool, now: Instant) -> Self {
        match self {
            Self::Unused if !has_answered => Self::Unused,
            Self::Lost => Self::Lost,
            // The series continues, and there is another broker to go to.
            Self::Fails { since, last } if now < last + LEAVE_AFTER && has_peers => {
                if now > since + LEAVE_AFTER { Self::Lost } else { Self::Fails { since, last: now } }
            }
            // A new series begins. Without peers, every failure begins one, so the link never leaves its only broker.
            _ => Self::Fails { since: now, last: now },
        }
    }
}

impl LinkShared {
    /// Notes an answer from JetStream. An answer doesn't end a series of failures, because an isolated broker
    /// answers some requests.
    pub(super) fn jetstream_answered(&self) {
        if *self.jetstream.borrow() == JetStreamHealth::Unused {
            self.jetstream.send_replace(JetStreamHealth::Works);
        }
    }

    /// Notes a failed request. `has_answered` is true for an error and false for a timeout, and `has_peers`
    /// says that the broker is part of a cluster.
    pub(super) fn jetstream_failed(&self, has_answered: bool, has_peers: bool) {
        let now = Instant::now();
        self.jetstream.send_modify(|health| *health = health.after_failure(has_answered, has_peers, now));
    }

    /// Removes and returns the broker to try next: that of a companion, or else the first. A link that doesn't use
    /// JetStream is thereby rarely alone on a broker.
    ///
    /// `avoided` is the broker that this link has just left because JetStream kept failing there. The link doesn't
    /// follow a companion back to that broker.
    pub(super) fn next_broker(
        &self,
        untried: &mut Vec<ServerAddress>,
        avoided: Option<&str>,
    ) -> Option<ServerAddress> {
        // A link is among its own companions, and must not follow itself.
        self.chosen_broker.send_replace(None);
        if untried.is_empty() {
            return None;
        }

        let preferred = self.live_companions().find_map(|link| {
            let chosen = link.chosen_broker.borrow().clone()?;
            if avoided == Some(chosen.to_string().as_str()) {
                return None;
            }
            untried.iter().position(|address| *address == chosen)
        });

        let next = untried.remove(preferred.unwrap_or(0));
        self.chosen_broker.send_replace(Some(next.clone()));
        Some(next)
    }

    /// Notes that the connection to this broker has ended. Returns true if JetStream failures were the reason, and
    /// then makes the companions leave that broker too.
    pub(super) fn note_disconnect(&self, broker: &str) -> bool {
        self.chosen_broker.send_replace(None);
        if *self.jetstream.borrow() != JetStreamHealth::Lost {
            return false;
        }

        for link in self.live_companions() {
            if link.is_connected_to(broker) {
                link.jetstream.send_replace(JetStreamHealth::Lost);
            }
        }

        // The next broker starts without failures.
        self.jetstream.send_replace(JetStreamHealth::Works);
        true
    }

    fn live_companions(&self) -> impl Iterator<Item = Arc<Self>> {
        self.companions.get().into_iter().flatten().filter_map(Weak::upgrade)
    }

    fn is_connected_to(&self, broker: &str) -> bool {
        let status = self.status.borrow();
        matches!(&status.snapshot.state, LinkState::Connected { server, .. } if server == broker)
    }
}

impl LinkHandle {
    /// Makes these links prefer one broker, and leave it together. A link that doesn't use JetStream would not
    /// notice that the broker has lost its peers.
    pub fn leave_together(links: &[&Self]) {
        let companions: Vec<_> = links.iter().map(|link| Arc::downgrade(&link.shared)).collect();
        for link in links {
            link.shared.companions.get_or_init(|| companions.clone());
        }
    }
}
