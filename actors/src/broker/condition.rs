//! Tracks the problems that a broker connection can have while it is up: the broker denies access to a subject, or
//! the broker's certificate is about to expire.
//!
//! The link records both in a [`LinkCondition`], which status reports read through the handle. The condition always
//! describes the current connection, and is empty while there is none. A broker doesn't answer a request that it
//! denies, so a caller can wait for [`LinkHandle::refusal_of`] instead of running into a timeout.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use tokio::sync::broadcast::error::RecvError;

use super::incarnation::{Connected, LinkIncarnation};
use super::{LinkHandle, ServerAddress};
use crate::vault::PresentedCertificate;

/// How many refused subscriptions are remembered for one connection.
const MAX_REFUSED: usize = 32;

/// What is known about the current connection. Empty while there is none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkCondition {
    /// The address of the broker.
    pub broker: String,
    /// `None` without TLS, or if the CAs of the system verify the broker.
    pub certificate: Option<PresentedCertificate>,
    /// Only a new connection subscribes to these subjects again.
    pub denied_subscriptions: BTreeSet<String>,
    /// The subject on which the replies of servers arrive.
    pub reply_subject: String,
}

/// A subject that the broker doesn't allow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    Subscription(String),
    Publication(String),
}

impl Refusal {
    /// Reads an `-ERR` of the NATS protocol, which has fixed texts instead of codes.
    pub(super) fn parse(error: &str) -> Option<Self> {
        let (operation, rest) = error.strip_prefix("Permissions Violation for ")?.split_once(" to ")?;
        let subject = crate::broker::transport::printable(rest.split(' ').next()?.trim_matches('"'));

        match operation {
            "Subscription" => Some(Self::Subscription(subject)),
            "Publish" => Some(Self::Publication(subject)),
            _ => None,
        }
    }
}

impl LinkHandle {
    /// What is known about the current connection. Does not wait for the actor.
    pub fn condition(&self) -> LinkCondition {
        if self.is_connected() { self.shared.condition.borrow().clone() } else { LinkCondition::default() }
    }

    /// Completes when the broker refuses one of these subjects, at any time after this call.
    pub fn refusal_of(&self, subjects: Vec<String>) -> impl Future<Output = ()> + Send + use<> {
        let mut refusals = self.shared.refusals.subscribe();

        async move {
            loop {
                match refusals.recv().await {
                    Ok(subject) if subjects.contains(&subject) => return,
                    Ok(_) | Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => pending().await,
                }
            }
        }
    }
}

impl LinkIncarnation {
    /// Remembers a refused subscription, and tells those who wait in [`LinkHandle::refusal_of`].
    pub(super) fn note_refusal(&self, refusal: Refusal) {
        if let Refusal::Subscription(subject) = &refusal {
            self.shared.condition.send_modify(|condition| {
                // The link's own subscriptions matter most, so the maximum doesn't apply to them.
                let is_own = *subject == condition.reply_subject
                    || self.settings.events.iter().any(|event| event.subject == *subject);
                if is_own || condition.denied_subscriptions.len() < MAX_REFUSED {
                    condition.denied_subscriptions.insert(subject.clone());
                }
            });
        }

        let (Refusal::Subscription(subject) | Refusal::Publication(subject)) = refusal;
        // Sending fails if no request is waiting.
        let _ = self.shared.refusals.send(subject);
    }

    /// Keeps the broker's certificate in the condition up to date. Never ends.
    ///
    /// A broker can reload its certificate and keep its connections, so only another handshake shows the new
    /// one.
    pub(super) async fn follow_certificate(&self, connected: &Connected) -> Infallible {
        let Ok(address) = ServerAddress::parse(&connected.server) else { pending::<!>().await };
        let Some(mut certificate) = connected.certificate else { pending::<!>().await };

        loop {
            let now = (self.parts.clock)().seconds();
            tokio::time::sleep(check_interval(&certificate, now)).await;

            let Ok(probe) = self.connect_to(&address, &connected.caller).await else { continue };
            probe.session.close().await;

            certificate = probe.certificate.unwrap_or(certificate);
            self.shared.condition.send_modify(|condition| condition.certificate = Some(certificate));
        }
    }
}

/// The time until the next handshake. `now` is in Unix seconds.
///
/// Within 30 days of the expiry, operators are warned about the certificate. The interval is then short, and shrinks
/// towards the expiry, so that a replacement is noticed quickly.
fn check_interval(certificate: &PresentedCertificate, now: i64) -> Duration {
    if certificate.expires_soon(now) {
        let to_expiry = certificate.expires.abs_diff(now);
        Duration::from_secs((to_expiry / 100).clamp(5, 300))
    } else {
        Duration::from_hours(24)
    }
}
