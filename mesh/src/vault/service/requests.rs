//! Receives the vault's requests from NATS: machines get values, and providers deposit credentials.
//!
//! The subject of a request ends with the sender's account. This file limits the concurrent requests, has
//! their signatures verified, and sends the replies; `operations.rs` decides what they say.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_nats::{Message, Subscriber};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use quartermaster_common::text::causes;
use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::key::{VAULT_GET, VAULT_PUT};
use quartermaster_mesh_proto::message::encode;
use quartermaster_mesh_proto::signature::HEADER;
use quartermaster_mesh_proto::vault::{GetReply, GetRequest, PutReply, PutRequest};
use quartermaster_proto::choria::subject::is_inbox;

use super::operations::VaultService;
use crate::broker::BrokerConnection;
use crate::vault::{AuditOutcome, Operation, Requester, RequesterError, SecretError, SignedRequest};

/// Maximum number of concurrent requests. Further ones wait in the NATS client.
const MAX_REQUESTS: usize = 256;
/// Maximum number of concurrent requests per account. Further ones are dropped, so that one account can't
/// block the others.
///
/// A client sends up to 16. After a restart, those of its previous run may still be pending.
const MAX_OF_ACCOUNT: usize = 32;
/// How long a request waits until the vault has the assignments that its sender already knows.
const BEHIND_WAIT: Duration = Duration::from_secs(2);
/// Delay before subscribing again.
const SUBSCRIBE_DELAY: Duration = Duration::from_secs(1);

/// Subscribes to requests and answers them. Never ends.
pub(super) async fn serve_requests(service: &Arc<VaultService>, connection: &BrokerConnection) {
    loop {
        let gets = subscribe(connection, VAULT_GET).await;
        let puts = subscribe(connection, VAULT_PUT).await;
        if let (Some(gets), Some(puts)) = (gets, puts) {
            serve(service, connection, gets, puts).await;
        }
        tokio::time::sleep(SUBSCRIBE_DELAY).await;
    }
}

async fn subscribe(connection: &BrokerConnection, base: &str) -> Option<Subscriber> {
    let subscribed = connection.client().subscribe(format!("{base}.>")).await;
    subscribed.inspect_err(|error| tracing::warn!(%error, "could not subscribe to requests")).ok()
}

/// Answers requests until a subscription ends.
async fn serve(
    service: &Arc<VaultService>,
    connection: &BrokerConnection,
    mut gets: Subscriber,
    mut puts: Subscriber,
) {
    // Each open request resolves to its subject, which stands for its account.
    let mut open: FuturesUnordered<BoxFuture<'static, String>> = FuturesUnordered::new();
    let mut by_account: HashMap<String, usize> = HashMap::new();

    loop {
        let has_room = open.len() < MAX_REQUESTS;
        let (operation, message) = tokio::select! {
            message = gets.next(), if has_room => (Operation::Get, message),
            message = puts.next(), if has_room => (Operation::Put, message),
            Some(subject) = open.next(), if !open.is_empty() => {
                note_finished(&mut by_account, subject);
                continue;
            }
        };
        let Some(message) = message else { return };

        let subject = message.subject.to_string();
        let count = by_account.entry(subject.clone()).or_default();
        if *count == MAX_OF_ACCOUNT {
            tracing::debug!(
                subject,
                "dropped a request, because the account has too many requests in progress"
            );
            service.count("dropped", Instant::now());
            continue;
        }

        *count += 1;
        let answered = answer(Arc::clone(service), connection.clone(), operation, message);
        open.push(Box::pin(answered.map(|()| subject)));
    }
}

/// Counts one open request less. A subject without any is removed, so that the map stays small.
fn note_finished(by_account: &mut HashMap<String, usize>, subject: String) {
    if let Entry::Occupied(mut count) = by_account.entry(subject) {
        *count.get_mut() -= 1;
        if *count.get() == 0 {
            count.remove();
        }
    }
}

/// A label for the metrics, and the encoded reply.
type LabelledReply = (&'static str, Vec<u8>);

async fn answer(
    service: Arc<VaultService>,
    connection: BrokerConnection,
    operation: Operation,
    message: Message,
) {
    let now = service.now();
    let started = Instant::now();

    let base = if operation == Operation::Get { VAULT_GET } else { VAULT_PUT };
    let who = message.subject.strip_prefix(base).and_then(|rest| rest.strip_prefix('.')).unwrap_or_default();

    // Otherwise, a sender could make the vault publish on another subject, with the vault's permissions.
    let reply_to = message.reply.as_ref().filter(|reply| is_inbox(reply)).cloned();
    let (Ok(account), Some(reply_to)) = (Account::parse(who), reply_to) else {
        let reason = "the request has no valid account, or its reply subject is not an inbox";
        tracing::warn!(account = who, reason, "a request was dropped");
        if let Err(error) = service.drop_request(operation, who.to_owned(), reason, now).await {
            tracing::error!(error = causes(&error), "could not write a dropped request to the audit log");
        }
        service.count("dropped", started);
        return;
    };

    let reply = service.process(account, operation, message, now).await.unwrap_or_else(|error| {
        tracing::error!(error = causes(&error), "could not process a request, so no response was sent");
        None
    });

    // Even a read can generate a value: a credential that two modules share is made at the first request.
    // Wake the task that announces new values to machines.
    service.changed.notify_one();

    let Some((outcome, body)) = reply else {
        service.count("none", started);
        return;
    };
    service.count(outcome, started);
    if let Err(error) = connection.client().publish(reply_to, body.into()).await {
        tracing::warn!(%error, "could not send a response");
    }
}

impl VaultService {
    /// Counts a request by its outcome, including `none` for no reply.
    fn count(&self, outcome: &str, started: Instant) {
        if let Some(metrics) = &self.metrics {
            metrics.requests.with_label_values(&[outcome]).inc();
            metrics.seconds.observe(started.elapsed().as_secs_f64());
        }
    }

    /// Records a request that gets no reply because it is invalid.
    async fn drop_request(
        self: &Arc<Self>,
        operation: Operation,
        who: String,
        reason: &'static str,
        now: WallClock,
    ) -> Result<(), SecretError> {
        self.on_vault(move |vault| vault.reject(operation, &who, AuditOutcome::Dropped, reason, now)).await
    }

    /// Processes a request. Returns `None` if no reply is sent, so that the client retries.
    async fn process(
        self: &Arc<Self>,
        account: Account,
        operation: Operation,
        message: Message,
        now: WallClock,
    ) -> Result<Option<LabelledReply>, SecretError> {
        let who = account.name();
        let payload = message.payload.clone();

        let requester = match self.identify(account, operation, message, now).await? {
            Ok(requester) => requester,
            // It is a duplicate, or was signed before the vault started, so it may be a replay. A refusal
            // would be wrong here: the real client just retries with a new signature.
            Err(RequesterError::Repeated) => return Ok(None),
            Err(error) => {
                // The sender's key isn't registered, for example, or its clock is wrong. `Unproven` tells the
                // client that this is about its identity, and not about its right to the value.
                let reason = error.to_string();
                let reply = match operation {
                    Operation::Get => GetReply::Unproven { reason }.encode(),
                    _ => PutReply::Refused { reason }.encode(),
                };
                return Ok(Some(("refused", reply)));
            }
        };

        if operation == Operation::Get {
            if let Ok(request) = GetRequest::read(&payload) {
                return self.process_get(requester, request, now).await;
            }
        } else if let Ok(request) = PutRequest::read(&payload) {
            return self.process_put(requester, request, now).await;
        }

        self.drop_request(operation, who, "the request is not valid", now).await?;
        Ok(None)
    }

    async fn process_get(
        self: &Arc<Self>,
        requester: Requester,
        request: GetRequest,
        now: WallClock,
    ) -> Result<Option<LabelledReply>, SecretError> {
        if !self.wait_for_assignments(request.revision).await || self.require_comparison().await.is_err() {
            return Ok(None);
        }
        self.wait_for_comparison().await;

        let Some(answer) = self.get(requester, request, now).await? else { return Ok(None) };
        let outcome = match &answer.reply {
            GetReply::Sealed { .. } => "sealed",
            GetReply::Absent { .. } => "absent",
            GetReply::Refused { .. } | GetReply::Unproven { .. } => "refused",
        };
        Ok(Some((outcome, encode(&answer))))
    }

    async fn process_put(
        self: &Arc<Self>,
        requester: Requester,
        request: PutRequest,
        now: WallClock,
    ) -> Result<Option<LabelledReply>, SecretError> {
        // A deposit names no revision, so any will do.
        if !self.wait_for_assignments(0).await {
            return Ok(None);
        }

        let reply = self.put(requester, request, now).await?;
        let outcome = match &reply {
            PutReply::Stored { .. } => "stored",
            PutReply::Refused { .. } => "refused",
        };
        Ok(Some((outcome, reply.encode())))
    }

    /// Verifies the sender of a request. A failure is recorded.
    async fn identify(
        self: &Arc<Self>,
        account: Account,
        operation: Operation,
        message: Message,
        now: WallClock,
    ) -> Result<Result<Requester, RequesterError>, SecretError> {
        let identified = self.on_vault(move |vault| {
            let header = message.headers.as_ref().and_then(|headers| headers.get(HEADER));
            let header = header.map(async_nats::HeaderValue::as_str);
            let request = SignedRequest { subject: &message.subject, header, body: &message.payload };

            let found = vault.identify(&account, request, now)?;
            if let Err(error) = &found {
                let outcome = match error {
                    RequesterError::Repeated => AuditOutcome::Dropped,
                    _ => AuditOutcome::Refused,
                };
                vault.reject(operation, &account.name(), outcome, &error.to_string(), now)?;
            }
            Ok(found)
        });
        identified.await
    }

    /// Waits until the assignments, which say what each machine may read, are known up to this `revision` of
    /// their bucket. A machine may learn of a new one before the vault does, and must not be refused for
    /// that. After the timeout, the current ones are used.
    ///
    /// Returns false if the assignments aren't loaded yet.
    pub(super) async fn wait_for_assignments(&self, revision: u64) -> bool {
        let mut assigned = self.assignments_revision.subscribe();
        let known = assigned.wait_for(|known| known.is_some_and(|known| known >= revision));
        let _ = tokio::time::timeout(BEHIND_WAIT, known).await;
        self.assignments_revision.borrow().is_some()
    }
}
