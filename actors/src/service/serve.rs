//! The task of a service: subscribes again on every new connection, passes requests to the handler and sends the responses.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::{BoxStream, SelectAll};
use quartermaster_proto::choria::subject::is_inbox;
use quartermaster_proto::text::escape_bounded;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::handle::ServiceShared;
use super::messages::{EndpointKind, EndpointReply, EndpointRequest, OPEN_TO_ALL, ServiceSettings};
use super::micro::{ERROR, ERROR_CODE, ServiceVerb};
use crate::link::{PublishFault, RawMessage, Session};

/// Maximum number of concurrent commands. Further ones are rejected and can be retried.
const COMMANDS: usize = 32;
/// Maximum number of concurrent queries.
const QUERIES: usize = 64;
const SUBSCRIBE_LIMIT: Duration = Duration::from_secs(10);
/// Wait before subscribing again after an error.
const SUBSCRIBE_AGAIN: Duration = Duration::from_secs(1);
/// The longest text in a header.
const MAX_HEADER: usize = 300;

/// What a request is addressed to.
#[derive(Debug, Clone, Copy)]
enum Target {
    Protocol(ServiceVerb),
    /// An index into the endpoints of the service.
    Endpoint(usize),
}

type Requests = SelectAll<BoxStream<'static, (Target, RawMessage)>>;

/// The subscriptions of one connection, by [`EndpointKind`].
#[derive(Default)]
struct Subscriptions {
    commands: Requests,
    queries: Requests,
}

struct Server {
    service: Arc<ServiceShared>,
    commands: Arc<Semaphore>,
    queries: Arc<Semaphore>,
}

/// Answers requests on every new connection. Returns only if the link has shut down.
pub(super) async fn serve(service: Arc<ServiceShared>) -> Result<(), String> {
    let server = Server {
        service,
        commands: Arc::new(Semaphore::new(COMMANDS)),
        queries: Arc::new(Semaphore::new(QUERIES)),
    };
    let mut sessions = server.service.settings.link.watch_client();
    while let Some(session) = sessions.session().await {
        let subscribed = tokio::time::timeout(SUBSCRIBE_LIMIT, server.subscribe(session.as_ref())).await;
        let why = match subscribed {
            Ok(Ok(subscriptions)) => {
                let _listening = Listening::begin(&server.service);
                tokio::select! {
                    () = sessions.changed() => {}
                    () = server.answer(subscriptions, &session) => {}
                }
                continue;
            }
            Ok(Err(fault)) => fault.to_string(),
            Err(_) => "no response from the broker".to_owned(),
        };
        tracing::warn!(component = "control", "The control service could not subscribe: {why}");
        tokio::time::sleep(SUBSCRIBE_AGAIN).await;
    }
    Err("the connection to the broker has ended for good".to_owned())
}

impl Server {
    async fn subscribe(&self, session: &dyn Session) -> Result<Subscriptions, PublishFault> {
        let mut subscriptions = Subscriptions::default();
        let ServiceSettings { name, prefix, instance, endpoints, .. } = &self.service.settings;
        for (number, endpoint) in endpoints.iter().enumerate() {
            let everybody = format!("{prefix}.{}", endpoint.name);
            for subject in [format!("{everybody}.{instance}"), everybody] {
                let requests = session.subscribe(subject).await?;
                let requests = requests.map(move |request| (Target::Endpoint(number), request)).boxed();
                match endpoint.kind {
                    EndpointKind::Command => subscriptions.commands.push(requests),
                    EndpointKind::Query => subscriptions.queries.push(requests),
                }
            }
        }
        let id = self.service.record().id().to_owned();
        for verb in ServiceVerb::ALL {
            for subject in verb.subjects(name, &id) {
                let requests = session.subscribe(subject).await?;
                subscriptions
                    .queries
                    .push(requests.map(move |request| (Target::Protocol(verb), request)).boxed());
            }
        }
        session.flush().await?;
        Ok(subscriptions)
    }

    /// Answers requests until the connection changes. The queues are independent, so that neither blocks the other. Never returns:
    /// the caller watches the connection.
    async fn answer(&self, subscriptions: Subscriptions, session: &Arc<dyn Session>) {
        futures::join!(
            self.answer_queue(subscriptions.commands, session),
            self.answer_queue(subscriptions.queries, session),
            self.check_permissions(),
        );
        std::future::pending::<()>().await;
    }

    /// Warns if clients without a login may send commands.
    async fn check_permissions(&self) {
        let ServiceSettings { prefix, instance, endpoints, link, .. } = &self.service.settings;
        let Some(command) = endpoints.iter().find(|endpoint| endpoint.kind == EndpointKind::Command) else {
            return;
        };
        let open = link.is_open_to_all(format!("{prefix}.{}.{instance}", command.name)).await;
        self.service.state.send_modify(|state| state.open_to_all = open);
        if open {
            tracing::warn!(component = "control", "{OPEN_TO_ALL}");
        }
    }

    async fn answer_queue(&self, mut requests: Requests, session: &Arc<dyn Session>) {
        while let Some((target, request)) = requests.next().await {
            // The sender may not be permitted to publish to the reply subject, but we are.
            if let Some(reply) = request.reply.as_deref().filter(|reply| !is_inbox(reply)) {
                tracing::warn!(
                    component = "control",
                    reply = escape_bounded(reply, MAX_HEADER),
                    "Ignored a request whose reply subject is not an inbox: it must begin with _INBOX. or _INBOX_"
                );
                continue;
            }
            match target {
                Target::Protocol(verb) => {
                    let response = self.service.record().response(verb);
                    respond(session.as_ref(), request.reply, EndpointReply::Answer(response)).await;
                }
                Target::Endpoint(number) => self.start_request(number, request, session).await,
            }
        }
    }

    /// Starts a task that handles a request, or rejects it if there are too many.
    async fn start_request(&self, number: usize, request: RawMessage, session: &Arc<dyn Session>) {
        let ServiceSettings { endpoints, handler, busy, .. } = &self.service.settings;
        let Some(endpoint) = endpoints.get(number) else { return };
        let limit = match endpoint.kind {
            EndpointKind::Command => &self.commands,
            // Nobody would receive the response.
            EndpointKind::Query if request.reply.is_none() => return,
            EndpointKind::Query => &self.queries,
        };
        let Ok(permit) = Arc::clone(limit).try_acquire_owned() else {
            self.service.record().note(number, Duration::ZERO, Some("too many open requests".to_owned()));
            return respond(session.as_ref(), request.reply, busy.clone()).await;
        };
        let in_progress = InProgress::begin(&self.service, permit);
        let response = handler(EndpointRequest {
            endpoint: endpoint.name,
            payload: request.payload,
            most: session.max_payload(),
        });
        let session = Arc::clone(session);
        // A separate task, so that a panic only affects this request.
        actix_rt::spawn(async move {
            let began = Instant::now();
            let response = response.await;
            let error = match &response {
                EndpointReply::Answer(_) => None,
                EndpointReply::Fault { status, text, .. } => Some(format!("{status}:{text}")),
            };
            in_progress.service.record().note(number, began.elapsed(), error);
            respond(session.as_ref(), request.reply, response).await;
            // Flush before the request counts as done: the process may be waiting for that in order to exit.
            if session.flush().await.is_err() {
                tracing::debug!(component = "control", "the connection was lost before a response was sent");
            }
            drop(in_progress);
        });
    }
}

/// Reports in the service's state that it is subscribed, until dropped.
struct Listening<'a>(&'a ServiceShared);

impl<'a> Listening<'a> {
    fn begin(service: &'a ServiceShared) -> Self {
        service.state.send_modify(|state| state.listening = true);
        tracing::info!(component = "control", "The control service listens on {}.>", service.settings.prefix);
        Self(service)
    }
}

impl Drop for Listening<'_> {
    fn drop(&mut self) {
        self.0.state.send_modify(|state| state.listening = false);
    }
}

/// Counts a request as in progress, until dropped.
struct InProgress {
    service: Arc<ServiceShared>,
    _permit: OwnedSemaphorePermit,
}

impl InProgress {
    fn begin(service: &Arc<ServiceShared>, permit: OwnedSemaphorePermit) -> Self {
        service.state.send_modify(|state| state.under_way = state.under_way.saturating_add(1));
        Self { service: Arc::clone(service), _permit: permit }
    }
}

impl Drop for InProgress {
    fn drop(&mut self) {
        self.service.state.send_modify(|state| state.under_way = state.under_way.saturating_sub(1));
    }
}

/// Sends a response. Errors are only logged: if the connection is lost, the sender of the request notices it.
async fn respond(session: &dyn Session, to: Option<String>, response: EndpointReply) {
    let Some(to) = to else { return };
    let (headers, payload) = match response {
        EndpointReply::Answer(payload) => (Vec::new(), payload),
        EndpointReply::Fault { status, text, body } => {
            (vec![(ERROR, escape_bounded(&text, MAX_HEADER)), (ERROR_CODE, status.to_string())], body)
        }
    };
    if let Err(fault) = session.answer(to, headers, payload).await {
        tracing::debug!(component = "control", "could not send a response: {fault}");
    }
}
