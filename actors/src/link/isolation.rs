//! Notices a broker that has lost its peers. It still accepts connections and answers some requests from its own replicas, but
//! others keep failing.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::Instant;

use super::{LinkHandle, LinkShared, LinkState, ServerAddress};

/// A broker is left if requests fail for this long, with no longer gap between them. An election among brokers takes less.
const LEAVE_AFTER: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum JetStreamHealth {
    /// It has never answered, so another broker is unlikely to help.
    Unused,
    Works,
    Fails {
        since: Instant,
        last: Instant,
    },
    /// The link is to connect to another broker.
    Lost,
}

impl LinkShared {
    pub(super) fn jetstream_answered(&self) {
        if *self.jetstream.borrow() == JetStreamHealth::Unused {
            self.jetstream.send_replace(JetStreamHealth::Works);
        }
    }

    /// `has_answered`: with an error, and not by silence.
    pub(super) fn jetstream_failed(&self, has_answered: bool, has_peers: bool) {
        let now = Instant::now();
        self.jetstream.send_modify(|health| {
            *health = match *health {
                JetStreamHealth::Unused if !has_answered => JetStreamHealth::Unused,
                JetStreamHealth::Lost => JetStreamHealth::Lost,
                JetStreamHealth::Fails { since, last } if now < last + LEAVE_AFTER && has_peers => {
                    if now > since + LEAVE_AFTER {
                        JetStreamHealth::Lost
                    } else {
                        JetStreamHealth::Fails { since, last: now }
                    }
                }
                _ => JetStreamHealth::Fails { since: now, last: now },
            };
        });
    }

    /// Removes the broker to try next: that of a companion, unless it was `left`, or else the first. A link that doesn't use
    /// JetStream is thereby rarely alone on a broker.
    pub(super) fn next_broker(
        &self,
        untried: &mut Vec<ServerAddress>,
        left: Option<&str>,
    ) -> Option<ServerAddress> {
        self.aim.send_replace(None);
        let mut companions = self.companions.get().into_iter().flatten().filter_map(Weak::upgrade);
        let shared = companions.find_map(|link| {
            let aim = link.aim.borrow().clone().filter(|aim| Some(aim.to_string().as_str()) != left)?;
            untried.iter().position(|address| *address == aim)
        });
        let next = (!untried.is_empty()).then(|| untried.remove(shared.unwrap_or(0)));
        self.aim.send_replace(next.clone());
        next
    }

    /// Whether the connection to this broker has ended because of its JetStream. Then the companions leave it too.
    pub(super) fn has_left(&self, broker: &str) -> bool {
        self.aim.send_replace(None);
        let is_lost = *self.jetstream.borrow() == JetStreamHealth::Lost;
        if is_lost {
            for link in self.companions.get().into_iter().flatten().filter_map(Weak::upgrade) {
                if matches!(&link.status.borrow().0.state, LinkState::Connected { server, .. } if server == broker)
                {
                    link.jetstream.send_replace(JetStreamHealth::Lost);
                }
            }
            self.jetstream.send_replace(JetStreamHealth::Works);
        }
        is_lost
    }
}

impl LinkHandle {
    /// Makes these links prefer one broker, and leave it together. Those that don't use JetStream would not notice that it has lost its peers.
    pub fn leave_together(links: &[&Self]) {
        for link in links {
            link.shared
                .companions
                .get_or_init(|| links.iter().map(|link| Arc::downgrade(&link.shared)).collect());
        }
    }
}
