//! Keeps the link connected, and dispatches incoming messages. The actor runs [`LinkIncarnation::stay_connected`] for its
//! whole life.
//!
//! Each *round* tries all brokers once, with freshly resolved addresses and freshly loaded credentials, and a
//! backoff separates the rounds. The link also gives up a working connection in two cases: the broker denies the
//! subjects for replies (`reply_digest.rs`), or JetStream on that broker keeps failing (`isolation.rs`).
//!
//! A supervisor replaces the actor if it fails or blocks. A blocked incarnation may still be running, but only the
//! newest may stay connected.
//!
//! Choria brokers allow a client all subjects below the digest of its caller ID. With `Inbox::OwnCalls`, which
//! clusters use, servers reply on `<collective>.reply.<digest>.<link>.<request>`. `<link>` is random, so that
//! processes with the same caller ID don't get each other's replies. The inboxes for JetStream have another random
//! token in place of `<link>`. With `Inbox::Calls`, the subjects have no `<link>`. A link with `Inbox::Plain` makes no
//! calls to servers, and uses the usual `_INBOX` subjects of NATS.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{BoxStream, SelectAll};
use tokio::time::Instant;

use super::JetStreamHealth;
use super::condition::{LinkCondition, Refusal};
use super::incarnation::{Connected, LinkIncarnation};
use super::messages::LinkState;
use super::servers::{ServerAddress, candidates};
use super::settings::{ConnectFailure, EventSubscription, Inbox, MAX_EVENT_BYTES};
use crate::broker::transport::{
    Attempt, ConnectFault, CredentialsFuture, PublishFault, RawMessage, printable,
};
use crate::model::LinkEvent;
use crate::vault::PresentedCertificate;

/// Timeout for loading credentials and for subscribing.
const SETUP_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a new connection waits to learn whether it may receive replies. A later refusal is handled too.
const FIRST_ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// Timeout for closing the connection of the previous actor incarnation.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// After a connection that lasted at least this long, the link reconnects without a wait and the backoff
/// starts again.
const STABLE_CONNECTION_AFTER: Duration = Duration::from_secs(10);

/// Minimum time between two log messages of the same kind.
const LOG_PERIOD: Duration = Duration::from_mins(1);

/// Waits between connection rounds, in milliseconds. The last one repeats.
const RETRY_WAITS_MS: [u64; 44] = [
    500, 750, 1_000, 1_500, 2_000, 2_500, 3_000, 3_500, 4_000, 4_500, 5_000, 5_500, 5_750, 6_000, 6_500,
    7_000, 7_500, 8_000, 8_500, 9_000, 9_500, 10_000, 10_500, 10_750, 11_000, 11_500, 12_000, 12_500, 13_000,
    13_500, 14_000, 14_500, 15_000, 15_500, 15_750, 16_000, 16_500, 17_000, 17_500, 18_000, 18_500, 19_000,
    19_500, 20_000,
];

/// The wait before round `round` (0 is the first wait): up to 20 s, with a jitter of ±50 %. `random` is
/// uniform over all of `u32`.
pub(crate) fn retry_wait(round: usize, random: u32) -> Duration {
    let base = RETRY_WAITS_MS.get(round).copied().unwrap_or(20_000);
    let jitter = base.saturating_mul(u64::from(random)) / u64::from(u32::MAX);
    Duration::from_millis(base / 2 + jitter)
}

/// Limits repeated log messages: the first one of each kind is logged at once, then at most one per minute
/// with the number of suppressed ones.
#[derive(Debug, Default)]
pub(super) struct RepeatedMessages(BTreeMap<&'static str, LoggedKind>);

#[derive(Debug)]
struct LoggedKind {
    logged_at: Instant,
    /// Number of messages since then.
    suppressed: u64,
}

impl RepeatedMessages {
    /// Returns the line to log now, or `None` if it is suppressed.
    pub(super) fn line_to_log(&mut self, kind: &'static str, text: &str, now: Instant) -> Option<String> {
        let Some(LoggedKind { logged_at, suppressed }) = self.0.get_mut(kind) else {
            self.0.insert(kind, LoggedKind { logged_at: now, suppressed: 0 });
            return Some(text.to_owned());
        };
        if now.saturating_duration_since(*logged_at) < LOG_PERIOD {
            *suppressed += 1;
            return None;
        }

        *logged_at = now;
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
    /// Contains the index of its subscription in the settings.
    Event(usize, RawMessage),
    /// A report of the client library about the open connection, for the log.
    Notice(String),
    /// The broker has denied a subscription or a publication.
    Refused(Refusal),
    /// The subscription for replies has ended, and so has the connection.
    Ended,
}

/// All streams of a session, merged.
type Arrivals = SelectAll<BoxStream<'static, Arrived>>;

/// Why the link gives up a connection.
enum ConnectionEnd {
    /// A new incarnation of the actor has taken over.
    Replaced,
    /// Contains the message for the log.
    Lost(String),
    /// Reply subjects contain a digest of our caller ID. A broker may allow only MD5 or only SHA-256 without
    /// saying which, so the other one may work.
    RepliesRefused,
}

/// Why a round has found no connection.
struct RoundFailure {
    /// The broker with the most relevant fault; `None` if none was tried.
    address: Option<ServerAddress>,
    fault: ConnectFault,
}

impl LinkIncarnation {
    /// Connects and reconnects until a new incarnation of the link actor takes over.
    pub(super) async fn stay_connected(self: Rc<Self>) {
        self.close_predecessor().await;

        let mut failed_rounds: usize = 0;
        let mut advertised = Vec::new();
        let mut avoided: Option<String> = None;

        while self.shared.is_current(self.number) {
            match self.try_all_brokers(&advertised, avoided.as_deref()).await {
                Ok(connected) => {
                    let began = Instant::now();
                    advertised = connected.session.advertised();
                    let end = self.run_connection(&connected).await;

                    let is_isolated = self.shared.note_disconnect(&connected.server);
                    avoided = is_isolated.then(|| connected.server.clone());
                    self.disconnect(&connected, &end).await;

                    match end {
                        ConnectionEnd::Replaced => return,
                        ConnectionEnd::RepliesRefused => continue,
                        ConnectionEnd::Lost(detail) => {
                            self.reply_digests.borrow_mut().connection_lost();
                            self.shared.set_state(LinkState::disconnected(&detail));
                            self.log_limited("lost", &detail);
                        }
                    }

                    if began.elapsed() >= STABLE_CONNECTION_AFTER {
                        failed_rounds = 0;
                        continue;
                    }
                }
                Err(RoundFailure { address, fault }) => {
                    self.report_fault(address.as_ref(), &fault, failed_rounds);
                }
            }

            let random = (self.parts.random_u32)();
            let wait = retry_wait(failed_rounds, random).mul_f64(self.settings.backoff_scale);
            failed_rounds = failed_rounds.saturating_add(1);
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                () = self.shared.wait_until_replaced(self.number) => return,
            }
        }
    }

    /// Shortens the deadlines of open requests and interrupts running scans, withdraws the session from the handle, and
    /// closes it.
    async fn disconnect(&self, connected: &Connected, end: &ConnectionEnd) {
        self.connection_lost();

        // After a replacement, the shared session belongs to the new incarnation.
        if !matches!(end, ConnectionEnd::Replaced) {
            self.shared.session.send_replace(None);
        }
        connected.session.close().await;
    }

    /// Closes the connection that the previous incarnation left behind. If that incarnation is blocked, it can't
    /// close the connection itself, and the connection would still receive all replies and events.
    async fn close_predecessor(&self) {
        let abandoned = self.shared.session.send_replace(None);
        if let Some(session) = abandoned {
            // A blocked thread processes the close request later, or ends.
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, session.close()).await;
        }
    }

    /// Tries every broker once, and the `avoided` one last. Returns the first connection that succeeds.
    ///
    /// If all fail, the most relevant fault is returned: refused credentials, then a problem with TLS or our own
    /// files, and then a network error.
    async fn try_all_brokers(
        &self,
        advertised: &[ServerAddress],
        avoided: Option<&str>,
    ) -> Result<Connected, RoundFailure> {
        let caller = load_with_timeout(self.parts.credentials.caller()).await;
        let caller = caller.map_err(|fault| RoundFailure { address: None, fault })?;

        let found =
            candidates(&self.settings.servers, self.parts.resolver.as_ref(), &*self.parts.random_u32).await;

        // No server may get a certificate for the name of a broker, so these names are *reserved*. After trouble
        // with DNS, the addresses are only a guess, and are not reserved until a broker answers there.
        match &found.dns_problem {
            Some(dns_problem) => self.log_limited("resolve", dns_problem),
            None => self.reserve_names(&found.addresses),
        }
        self.reserve_names(advertised);

        let mut addresses = connection_order(found.addresses, advertised, avoided);
        let reason = found.dns_problem.unwrap_or_else(|| "no broker is configured".to_owned());
        let mut failure = RoundFailure { address: None, fault: ConnectFault::Network(reason) };

        // `next_broker` prefers the broker of another link of this process, and otherwise keeps the order.
        while let Some(address) = self.shared.next_broker(&mut addresses, avoided) {
            match self.connect_to(&address, &caller).await {
                Ok(connected) => {
                    self.settings.reserved_names.add(address.host());
                    return Ok(connected);
                }
                Err(fault) if fault.relevance() >= failure.fault.relevance() => {
                    failure = RoundFailure { address: Some(address), fault };
                }
                Err(_) => {}
            }
        }

        Err(failure)
    }

    fn reserve_names(&self, brokers: &[ServerAddress]) {
        for broker in brokers {
            self.settings.reserved_names.add(broker.host());
        }
    }

    /// Connects and authenticates to one broker, without subscribing to anything.
    pub(super) async fn connect_to(
        &self,
        address: &ServerAddress,
        caller: &str,
    ) -> Result<Connected, ConnectFault> {
        let tls = load_with_timeout(self.parts.credentials.tls_config()).await?;
        let server = address.to_string();
        let caller_prefix = self.reply_digests.borrow().of(&server).prefix(&self.settings.collective, caller);
        let attempt = Attempt {
            address: address.clone(),
            tls,
            require_tls: self.settings.require_tls,
            name: self.settings.identity.clone(),
            inbox_prefix: self.inbox_prefix(&caller_prefix),
            timeout: self.settings.connect_timeout,
            ping_interval: self.settings.ping_interval,
            credentials: Arc::clone(&self.parts.credentials),
        };

        let (session, certificate) = PresentedCertificate::observe(self.parts.broker.connect(attempt)).await;

        let reply_prefix = match self.settings.inbox {
            Inbox::OwnCalls => format!("{caller_prefix}.{}", self.inbox_name),
            Inbox::Calls | Inbox::Plain => caller_prefix.clone(),
        };
        Ok(Connected {
            session: session?,
            server,
            caller_prefix,
            reply_prefix,
            caller: caller.to_owned(),
            certificate,
        })
    }

    /// Prefix of the client library's own inboxes. The library appends a random token.
    fn inbox_prefix(&self, caller_prefix: &str) -> String {
        match self.settings.inbox {
            Inbox::Calls | Inbox::OwnCalls => caller_prefix.to_owned(),
            Inbox::Plain => format!("_INBOX.{}", self.inbox_name),
        }
    }

    /// Subscribes, announces the connection, and handles incoming messages until the connection has to end.
    async fn run_connection(&self, connected: &Connected) -> ConnectionEnd {
        let (first, rest) = match self.subscribe(connected).await {
            Ok(subscribed) => subscribed,
            Err(detail) => return ConnectionEnd::Lost(detail),
        };
        if let Some(Arrived::Refused(refusal)) = &first {
            let has_switched = self.switch_digest(connected, refusal);
            if has_switched {
                return ConnectionEnd::RepliesRefused;
            }
        }
        if !self.shared.is_current(self.number) {
            return ConnectionEnd::Replaced;
        }

        self.announce(connected);

        let mut arriving = futures::stream::iter(first).chain(rest);
        let mut jetstream = self.shared.jetstream.subscribe();
        let mut certificate_checks = std::pin::pin!(self.follow_certificate(connected));
        loop {
            tokio::select! {
                never = &mut certificate_checks => match never {},
                _ = jetstream.wait_for(|health| *health == JetStreamHealth::Lost) => {
                    let detail = format!("disconnecting from {}, because JetStream on that broker does not answer", connected.server);
                    return ConnectionEnd::Lost(detail);
                }
                arrived = arriving.next() => {
                    if let Err(end) = self.dispatch(connected, arrived) {
                        return end;
                    }
                }
                () = self.shared.wait_until_replaced(self.number) => return ConnectionEnd::Replaced,
            }
        }
    }

    /// Handles the next item of the session's streams. Fails if the connection has to end.
    fn dispatch(&self, connected: &Connected, arrived: Option<Arrived>) -> Result<(), ConnectionEnd> {
        // Any item proves that the connection still works.
        if arrived.is_some() {
            self.note_arrival();
        }

        match arrived {
            Some(Arrived::Reply(message)) => self.handle_reply(&message, &connected.reply_prefix),
            Some(Arrived::Event(index, message)) => self.handle_event(index, message),
            Some(Arrived::Notice(notice)) => self.report_notice(&notice),
            Some(Arrived::Refused(refusal)) => {
                let has_switched = self.switch_digest(connected, &refusal);
                if has_switched {
                    self.shared.set_state(LinkState::disconnected(
                        "the broker denies access to this instance's reply subject",
                    ));
                    return Err(ConnectionEnd::RepliesRefused);
                }
                self.note_refusal(refusal);
            }
            Some(Arrived::Ended) | None => {
                return Err(ConnectionEnd::Lost(format!("lost the connection to {}", connected.server)));
            }
        }

        Ok(())
    }

    /// Returns true if the broker has denied the subscription for replies, and the next connection will try the
    /// other digest of our caller ID.
    fn switch_digest(&self, connected: &Connected, refusal: &Refusal) -> bool {
        if *refusal != Refusal::Subscription(connected.permitted_replies()) {
            return false;
        }

        self.reply_digests.borrow_mut().switch(&connected.server)
    }

    /// Returns the broker's first reaction to the subscription for replies, and all that arrives after it.
    async fn subscribe(&self, connected: &Connected) -> Result<(Option<Arrived>, Arrivals), String> {
        let subscribing = async {
            let mut streams = self.subscribe_to_replies(connected).await?;
            let first = self.probe_reply_subscription(connected, &mut streams).await;
            self.subscribe_to_events(connected, &mut streams).await?;

            // The broker processes a connection's commands in order, so it knows the subscriptions before it
            // sees the first request.
            connected.session.flush().await?;
            Ok::<_, PublishFault>((first, streams))
        };

        match tokio::time::timeout(SETUP_TIMEOUT, subscribing).await {
            Ok(done) => done.map_err(|fault| format!("could not subscribe at {}: {fault}", connected.server)),
            Err(_) => Err(format!("could not subscribe at {}: timed out", connected.server)),
        }
    }

    /// Returns the replies of servers, together with the subjects that the broker refuses.
    async fn subscribe_to_replies(&self, connected: &Connected) -> Result<Arrivals, PublishFault> {
        let mut streams = SelectAll::new();

        // There is always one subscription, because the end of its stream signals the end of the connection.
        let own_replies = format!("{}.>", connected.reply_prefix);
        let subject = match self.settings.inbox {
            Inbox::Calls | Inbox::OwnCalls => own_replies.clone(),
            Inbox::Plain => format!("{}.end", self.inbox_prefix(&connected.caller_prefix)),
        };
        let replies = connected.session.subscribe(subject).await?;
        streams.push(replies.map(Arrived::Reply).chain(futures::stream::iter([Arrived::Ended])).boxed());

        // The exact subject changes with every start, so report the stable pattern that operators have to allow:
        // all subjects below the digest of our caller ID.
        let permitted = connected.permitted_replies();
        let refusals = connected.session.refusals().map(move |refusal| match refusal {
            Refusal::Subscription(subject) if subject == own_replies => {
                Refusal::Subscription(permitted.clone())
            }
            other => other,
        });
        streams.push(refusals.map(Arrived::Refused).boxed());

        Ok(streams)
    }

    /// Sends a message to ourselves and returns whatever arrives first.
    ///
    /// A broker doesn't confirm a subscription, but if it refuses one, the refusal arrives before the broker
    /// delivers or refuses that message.
    async fn probe_reply_subscription(
        &self,
        connected: &Connected,
        streams: &mut Arrivals,
    ) -> Option<Arrived> {
        if self.settings.inbox == Inbox::Plain {
            return None;
        }

        self.send_echo(connected).await;
        tokio::time::timeout(FIRST_ANSWER_WITHIN, streams.next()).await.ok()?
    }

    /// Adds the events that the settings ask for, and the broker's notices.
    async fn subscribe_to_events(
        &self,
        connected: &Connected,
        streams: &mut Arrivals,
    ) -> Result<(), PublishFault> {
        for (index, event) in self.settings.events.iter().enumerate() {
            let events = connected.session.subscribe(event.subject.clone()).await?;
            streams.push(events.map(move |message| Arrived::Event(index, message)).boxed());
        }

        streams.push(connected.session.notices().map(Arrived::Notice).boxed());
        Ok(())
    }

    /// Makes the connection available to the handle and to waiting requests, and reports it.
    fn announce(&self, connected: &Connected) {
        self.update_counters(|counters| counters.connects += 1);
        self.shared.condition.send_replace(LinkCondition {
            broker: connected.server.clone(),
            certificate: connected.certificate,
            reply_subject: connected.permitted_replies(),
            ..LinkCondition::default()
        });

        let server_name = connected.session.server_name();
        let detail = format!("connected to {} (broker {})", connected.server, printable(&server_name));
        self.repeated_messages.borrow_mut().reset();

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

    fn handle_event(&self, index: usize, message: RawMessage) {
        let Some(EventSubscription { stage, sink, .. }) = self.settings.events.get(index) else { return };
        if message.payload.len() > MAX_EVENT_BYTES {
            let error = format!("an event of {} bytes exceeds the size limit", message.payload.len());
            self.parts.report(LinkEvent::EventRejected { error });
            return;
        }

        // The sink fails if its receiver can't take the event.
        let delivered = sink(message.payload);
        if delivered.is_err() {
            self.update_counters(|counters| counters.dropped += 1);
            self.parts.report(LinkEvent::SightingDropped { stage });
        }
    }

    /// Publishes and logs why a round has failed, with a hint at the setting that may be wrong.
    fn report_fault(&self, address: Option<&ServerAddress>, fault: &ConnectFault, failed_rounds: usize) {
        let refused = fault.is_refusal();
        if refused {
            self.update_counters(|counters| counters.refused_logins += 1);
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
            // The message already names the file or says what to do.
            ConnectFault::Credentials(_) | ConnectFault::TlsDefect(_) => None,
        };
        let is_unreachable = matches!(fault, ConnectFault::Network(_) | ConnectFault::TimedOut(_));
        let failure = ConnectFailure { what: text.clone(), hint, is_unreachable };
        self.shared.last_failure.send_replace(Some(failure));

        if let Some(hint) = hint
            && !hint.help.is_empty()
        {
            text = format!("{text}; {}", hint.help);
        }
        let rounds = u32::try_from(failed_rounds).unwrap_or(u32::MAX).saturating_add(1);
        self.shared.set_state(LinkState::Connecting { rounds, last_error: text.clone(), refused });
        self.log_limited(fault.kind(), &text);
    }

    /// Passes on a notice about the open connection, rate-limited.
    fn report_notice(&self, notice: &str) {
        let line = self.repeated_messages.borrow_mut().line_to_log("notice", notice, Instant::now());
        let Some(detail) = line else { return };

        match self.shared.notice_sink.get() {
            Some(sink) => sink(&detail),
            None => self.parts.report(LinkEvent::ConnectionChanged { connected: true, detail }),
        }
    }

    /// Logs a problem, rate-limited.
    fn log_limited(&self, kind: &'static str, text: &str) {
        let line = self.repeated_messages.borrow_mut().line_to_log(kind, text, Instant::now());
        if let Some(detail) = line {
            let connected = self.connected.borrow().is_some();
            self.parts.report(LinkEvent::ConnectionChanged { connected, detail });
        }
    }
}

/// Appends the advertised brokers that are not among `addresses`, and moves the `avoided` one to the end.
fn connection_order(
    mut addresses: Vec<ServerAddress>,
    advertised: &[ServerAddress],
    avoided: Option<&str>,
) -> Vec<ServerAddress> {
    let additional: Vec<_> =
        advertised.iter().filter(|address| !addresses.contains(address)).cloned().collect();
    addresses.extend(additional);

    if let Some(avoided) = avoided {
        // The sort is stable, so the others keep their order.
        addresses.sort_by_key(|address| address.to_string() == avoided);
    }
    addresses
}

/// Waits for a part of the credentials, with a timeout.
async fn load_with_timeout<T>(credentials: CredentialsFuture<T>) -> Result<T, ConnectFault> {
    match tokio::time::timeout(SETUP_TIMEOUT, credentials).await {
        Ok(loaded) => loaded.map_err(|error| ConnectFault::Credentials(error.to_string())),
        Err(_) => Err(ConnectFault::Credentials("load the credentials: timed out".to_owned())),
    }
}
