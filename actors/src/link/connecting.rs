//! Keeps the link connected. Each round tries all brokers once, with freshly resolved addresses and freshly loaded
//! credentials.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{BoxStream, SelectAll};
use quartermaster_proto::choria::subject;
use tokio::time::Instant;

use super::JetStreamHealth;
use super::broker::{Attempt, ConnectFault, CredentialsFuture, PublishFault, RawMessage, printable};
use super::condition::{LinkCondition, Refusal};
use super::instance::{Connected, LinkInstance};
use super::messages::LinkState;
use super::servers::{ServerAddress, candidates};
use super::settings::ConnectFailure;
use super::settings::{EventSubscription, Inbox, MAX_EVENT_BYTES};
use crate::model::LinkEvent;
use crate::vault::PresentedCertificate;

/// Timeout for loading credentials and for subscribing.
const CREDENTIALS_LIMIT: Duration = Duration::from_secs(10);

/// Timeout for closing the connection of the previous actor instance.
const CLOSE_LIMIT: Duration = Duration::from_secs(1);

/// After a connection that lasted at least this long, the link reconnects without a wait and the backoff starts again.
const GOOD_CONNECTION: Duration = Duration::from_secs(10);

/// Minimum time between two log messages of the same kind.
const LOG_PERIOD: Duration = Duration::from_mins(1);

/// Waits between connection rounds, in milliseconds. The last one repeats.
const WAITS: [u64; 44] = [
    500, 750, 1_000, 1_500, 2_000, 2_500, 3_000, 3_500, 4_000, 4_500, 5_000, 5_500, 5_750, 6_000, 6_500,
    7_000, 7_500, 8_000, 8_500, 9_000, 9_500, 10_000, 10_500, 10_750, 11_000, 11_500, 12_000, 12_500, 13_000,
    13_500, 14_000, 14_500, 15_000, 15_500, 15_750, 16_000, 16_500, 17_000, 17_500, 18_000, 18_500, 19_000,
    19_500, 20_000,
];

/// The wait before round `round` (0 is the first wait): up to 20 s, with a jitter of ±50 %. `random` is uniform over all of `u32`.
pub(crate) fn retry_wait(round: usize, random: u32) -> Duration {
    let base = WAITS.get(round).copied().unwrap_or(20_000);
    Duration::from_millis(base / 2 + base.saturating_mul(u64::from(random)) / u64::from(u32::MAX))
}

/// Limits repeated log messages: the first one of each kind is logged at once, then at most one per minute with the number of
/// suppressed ones.
#[derive(Debug, Default)]
pub(super) struct RepeatedMessages(BTreeMap<&'static str, (Instant, u64)>);

impl RepeatedMessages {
    /// Returns the line to log now, or `None` if it is suppressed.
    pub(super) fn line(&mut self, kind: &'static str, text: &str, now: Instant) -> Option<String> {
        let Some((logged, suppressed)) = self.0.get_mut(kind) else {
            self.0.insert(kind, (now, 0));
            return Some(text.to_owned());
        };
        if now.saturating_duration_since(*logged) < LOG_PERIOD {
            *suppressed += 1;
            return None;
        }
        *logged = now;
        Some(match std::mem::take(suppressed) {
            0 => text.to_owned(),
            suppressed => format!("{text} ({suppressed} similar messages suppressed)"),
        })
    }

    /// Forgets all kinds, so that the next message is logged at once. Called when the problem is solved.
    pub(super) fn reset(&mut self) {
        self.0.clear();
    }
}

/// An item from one of the session's streams.
enum Arrived {
    Reply(RawMessage),
    Event(usize, RawMessage),
    Notice(String),
    Refused(Refusal),
    Ended,
}

impl LinkInstance {
    /// Connects and reconnects until a new instance of the link actor takes over.
    pub(super) async fn stay_connected(self: Rc<Self>) {
        self.close_predecessor().await;
        let mut failed: usize = 0;
        let (mut advertised, mut left) = (Vec::new(), None);
        while self.shared.is_current(self.number) {
            match self.round(&advertised, left.as_deref()).await {
                Ok(connected) => {
                    let began = Instant::now();
                    advertised = connected.session.advertised();
                    let end = self.serve(&connected).await;
                    left = self.shared.has_left(&connected.server).then(|| connected.server.clone());
                    self.lost();
                    let Err(detail) = end else { return connected.session.close().await };
                    self.shared.session.send_replace(None);
                    connected.session.close().await;
                    self.shared.set_state(LinkState::disconnected(&detail));
                    self.log_limited("lost", &detail);
                    if began.elapsed() >= GOOD_CONNECTION {
                        failed = 0;
                        continue;
                    }
                }
                Err((address, fault)) => self.report_fault(address.as_ref(), &fault, failed),
            }
            let wait = retry_wait(failed, (self.parts.random_u32)()).mul_f64(self.settings.backoff_scale);
            failed = failed.saturating_add(1);
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                () = self.shared.replaced(self.number) => return,
            }
        }
    }

    /// Closes the connection that the previous instance left behind. If that instance is blocked, it can't close the
    /// connection itself, and the connection would still receive all replies and events.
    async fn close_predecessor(&self) {
        let left = self.shared.session.send_replace(None);
        if let Some(session) = left {
            // A blocked thread processes the close request later, or ends.
            let _ = tokio::time::timeout(CLOSE_LIMIT, session.close()).await;
        }
    }

    /// Tries every broker once, and the one that was `left` last. Returns the first connection, or the most informative error.
    async fn round(
        &self,
        advertised: &[ServerAddress],
        left: Option<&str>,
    ) -> Result<Connected, (Option<ServerAddress>, ConnectFault)> {
        let caller = load(self.parts.credentials.caller()).await.map_err(|fault| (None, fault))?;
        let found =
            candidates(&self.settings.servers, self.parts.resolver.as_ref(), &*self.parts.random_u32).await;
        if let Some(trouble) = &found.trouble {
            self.log_limited("resolve", trouble);
        }
        // The fallback is a guess, until a broker answers there.
        for address in found.addresses.iter().filter(|_| found.trouble.is_none()).chain(advertised) {
            self.settings.reserved_names.add(address.host());
        }
        let mut addresses = found.addresses;
        let unknown: Vec<_> =
            advertised.iter().filter(|address| !addresses.contains(address)).cloned().collect();
        addresses.extend(unknown);
        addresses.sort_by_key(|address| Some(address.to_string().as_str()) == left);
        let nowhere = found.trouble.unwrap_or_else(|| "no broker is configured".to_owned());
        let mut last = (None, ConnectFault::Network(nowhere));
        while let Some(address) = self.shared.next_broker(&mut addresses, left) {
            match self.attempt(&address, &caller).await {
                Ok(connected) => {
                    self.settings.reserved_names.add(address.host());
                    return Ok(connected);
                }
                Err(fault) if fault.weight() >= last.1.weight() => last = (Some(address), fault),
                Err(_) => {}
            }
        }
        Err(last)
    }

    pub(super) async fn attempt(
        &self,
        address: &ServerAddress,
        caller: &str,
    ) -> Result<Connected, ConnectFault> {
        let tls = load(self.parts.credentials.tls_config()).await?;
        let attempt = Attempt {
            address: address.clone(),
            tls,
            require_tls: self.settings.require_tls,
            name: self.settings.identity.clone(),
            inbox_prefix: self.inbox(caller),
            timeout: self.settings.connect_timeout,
            ping_interval: self.settings.ping_interval,
            credentials: Arc::clone(&self.parts.credentials),
        };

        let (session, certificate) = PresentedCertificate::observe(self.parts.broker.connect(attempt)).await;
        Ok(Connected {
            session: session?,
            server: address.to_string(),
            caller: caller.to_owned(),
            certificate,
        })
    }

    /// Prefix of the client library's own inboxes.
    fn inbox(&self, caller: &str) -> String {
        let calls = subject::reply_prefix(&self.settings.collective, caller);
        match self.settings.inbox {
            Inbox::Calls => calls,
            Inbox::Plain => format!("_INBOX.{}", self.inbox_name),
        }
    }

    /// Subscribes and handles incoming messages until a new instance of the actor takes over. Fails when the connection is
    /// lost.
    async fn serve(&self, connected: &Connected) -> Result<(), String> {
        let mut arriving = self.subscribe(connected).await?;
        if !self.shared.is_current(self.number) {
            return Ok(());
        }
        let prefix = subject::reply_prefix(&self.settings.collective, &connected.caller);
        self.count(|now| now.connects += 1);
        self.shared.condition.send_replace(LinkCondition {
            broker: connected.server.clone(),
            certificate: connected.certificate,
            replies: format!("{prefix}.>"),
            ..LinkCondition::default()
        });
        self.announce(connected);
        if self.settings.inbox == Inbox::Calls {
            self.send_echo(connected).await;
        }
        let mut jetstream = self.shared.jetstream.subscribe();
        let mut following = std::pin::pin!(self.follow_certificate(connected));
        loop {
            tokio::select! {
                never = &mut following => match never {},
                _ = jetstream.wait_for(|health| *health == JetStreamHealth::Lost) => {
                    return Err(format!("leaving {}, because its JetStream does not answer", connected.server));
                }
                arrived = arriving.next() => match arrived.inspect(|_| self.note_arrival()) {
                    Some(Arrived::Reply(message)) => self.handle_reply(&message, &prefix),
                    Some(Arrived::Event(index, message)) => self.event(index, message),
                    Some(Arrived::Notice(notice)) => self.log_limited("notice", &notice),
                    Some(Arrived::Refused(refusal)) => self.note_refusal(refusal),
                    Some(Arrived::Ended) | None => {
                        return Err(format!("lost the connection to {}", connected.server));
                    }
                },
                () = self.shared.replaced(self.number) => return Ok(()),
            }
        }
    }

    async fn subscribe(
        &self,
        connected: &Connected,
    ) -> Result<SelectAll<BoxStream<'static, Arrived>>, String> {
        let session = &connected.session;
        let making = async {
            let mut streams = SelectAll::new();
            // There is always one subscription, because the end of its stream signals the end of the connection.
            let own = if self.settings.inbox == Inbox::Calls { ">" } else { "end" };
            let replies = format!("{}.{own}", self.inbox(&connected.caller));
            let replies = session.subscribe(replies).await?;
            streams.push(replies.map(Arrived::Reply).chain(futures::stream::iter([Arrived::Ended])).boxed());
            for (index, event) in self.settings.events.iter().enumerate() {
                let events = session.subscribe(event.subject.clone()).await?;
                streams.push(events.map(move |message| Arrived::Event(index, message)).boxed());
            }
            streams.push(session.notices().map(Arrived::Notice).boxed());
            streams.push(session.refusals().map(Arrived::Refused).boxed());
            // The broker processes a connection's commands in order, so it knows the subscriptions before it sees the
            // first request.
            session.flush().await?;
            Ok::<_, PublishFault>(streams)
        };
        match tokio::time::timeout(CREDENTIALS_LIMIT, making).await {
            Ok(done) => done.map_err(|fault| format!("could not subscribe at {}: {fault}", connected.server)),
            Err(_) => Err(format!("could not subscribe at {}: timed out", connected.server)),
        }
    }

    fn announce(&self, connected: &Connected) {
        let server_name = connected.session.server_name();
        let detail = format!("connected to {} (broker {})", connected.server, printable(&server_name));
        self.repeated.borrow_mut().reset();
        // Set the session before the state: whoever sees the state "connected" must find the session.
        self.shared.session.send_replace(Some(Arc::clone(&connected.session)));
        self.shared.set_state(LinkState::Connected {
            server: connected.server.clone(),
            server_name,
            max_payload: connected.session.max_payload(),
        });
        self.connected.replace(Some(connected.clone()));
        self.connection_changed.notify_waiters();
        self.parts.report(LinkEvent::ConnectionChanged { connected: true, detail });
    }

    fn event(&self, index: usize, message: RawMessage) {
        let Some(EventSubscription { stage, sink, .. }) = self.settings.events.get(index) else { return };
        if message.payload.len() > MAX_EVENT_BYTES {
            let error = format!("an event of {} bytes exceeds the limit", message.payload.len());
            self.parts.report(LinkEvent::EventRejected { error });
            return;
        }
        if sink(message.payload).is_err() {
            self.count(|now| now.dropped += 1);
            self.parts.report(LinkEvent::SightingDropped { stage });
        }
    }

    fn report_fault(&self, address: Option<&ServerAddress>, fault: &ConnectFault, failed: usize) {
        let refused = fault.is_refusal();
        if refused {
            self.count(|now| now.refused_logins += 1);
        }
        let mut text = match address {
            Some(address) => format!("could not connect to {address}: {fault}"),
            None => format!("could not connect: {fault}"),
        };
        let hints = &self.settings.hints;
        let hint = match fault {
            ConnectFault::Network(_) | ConnectFault::TimedOut(_) => Some(hints.address),
            ConnectFault::Tls(_) => Some(hints.tls),
            ConnectFault::NoTls => Some(hints.no_tls),
            ConnectFault::Refused(_) => Some(hints.login),
            // The message already names the file or the cure.
            ConnectFault::Credentials(_) | ConnectFault::TlsDefect(_) => None,
        };
        let is_unreachable = matches!(fault, ConnectFault::Network(_) | ConnectFault::TimedOut(_));
        let failure = ConnectFailure { what: text.clone(), hint, is_unreachable };
        self.shared.last_failure.send_replace(Some(failure));

        if let Some(hint) = hint.filter(|hint| !hint.help.is_empty()) {
            text = format!("{text}; {}", hint.help);
        }
        let rounds = u32::try_from(failed).unwrap_or(u32::MAX).saturating_add(1);
        self.shared.set_state(LinkState::Connecting { rounds, last_error: text.clone(), refused });
        self.log_limited(fault.kind(), &text);
    }

    /// Logs a problem, rate-limited.
    fn log_limited(&self, kind: &'static str, text: &str) {
        let line = self.repeated.borrow_mut().line(kind, text, Instant::now());
        if let Some(detail) = line {
            let connected = self.connected.borrow().is_some();
            self.parts.report(LinkEvent::ConnectionChanged { connected, detail });
        }
    }
}

async fn load<T>(credentials: CredentialsFuture<T>) -> Result<T, ConnectFault> {
    match tokio::time::timeout(CREDENTIALS_LIMIT, credentials).await {
        Ok(loaded) => loaded.map_err(|error| ConnectFault::Credentials(error.to_string())),
        Err(_) => Err(ConnectFault::Credentials("load the credentials: timed out".to_owned())),
    }
}
