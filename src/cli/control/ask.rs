//! Sends the requests of a command to instances, and collects their replies with [`crate::api::client`].
//!
//! The number of instances is not known in advance. So a request to all of them is sent together with a ping, whose
//! replies name the instances that each one has heard of. The request ends when all of those have replied. If they
//! don't, or if an instance names none, it ends when everybody who answered the ping has replied and nothing more
//! arrives. With the credentials of an admin
//! or reader, requests and replies are encrypted with that operator's key.
//!
//! Only one instance reprovisions servers, so only its reply to `reprovision` has a plan.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_nats::{Message, StatusCode};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use quartermaster_actors::broker::BrokerClient;
use quartermaster_actors::preflight::ROW_LOOKUPS_WITHIN;
use quartermaster_common::telemetry::plain_text;
use serde::Deserialize as _;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;

use super::args::AccessArgs;
use crate::api::client::{
    ErrorBody, InstanceReplies, InstanceReply, NotAReply, append_pages, first_page_request, send,
};
use crate::api::{
    ADMIN_HOSTS, AmbiguousName, RequestFields, Spellings, named_servers, selects_all_spellings,
    selects_by_column,
};
use crate::config::settings::Config;
use crate::daemon::network::NetworkAccess;
use crate::daemon::operators::{OperatorFileError, OperatorKey, REPLIES};
use crate::daemon::{BrokerUnreachable, ControlClient, Route};

/// A request is complete when every known instance has replied, and no reply has arrived for this long. A long timeout
/// extends the period, for instances that are too slow to answer the ping within it.
const QUIET_PERIOD: Duration = Duration::from_millis(300);
/// The quiet period is at least the timeout divided by this.
const QUIET_DIVISOR: u32 = 20;
/// The quiet period is divided by this once all instances that the others know have replied. The rest is for one that
/// has only just started.
const ALL_HEARD_DIVISOR: u32 = 15;
/// How many servers of each instance `hosts` lists without `--limit`.
const DEFAULT_HOSTS: u64 = 100;
/// Maximum number of replies, far above any real number of instances.
const MAX_REPLIES: usize = 1000;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AskFault {
    /// No instance is listening, or none replied in time.
    #[error("no instance responded: {0}")]
    NoReply(&'static str),
    #[error("could not send the request to the broker: {0}")]
    Broker(String),
    /// The text says what the broker or an instance has answered.
    #[error("selecting by column needs an admin's credentials, and instances of release 0.7.0 or later: {0}")]
    ColumnsRefused(String),
}

impl From<async_nats::Error> for AskFault {
    fn from(error: async_nats::Error) -> Self {
        Self::Broker(quartermaster_common::text::chain(error.as_ref()))
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectFault {
    /// The options or the configuration name no usable broker. The text is the complete error message.
    #[error("{}", .0.trim())]
    NoRoute(String),
    #[error(transparent)]
    Key(#[from] OperatorFileError),
    #[error(transparent)]
    Broker(#[from] BrokerUnreachable),
}

/// One instance has not given the expected response.
#[derive(Debug, thiserror::Error)]
#[error("{}", plain_text(&format!("{instance}: {source}"), false))]
pub(crate) struct InstanceFault {
    instance: String,
    source: NoResponse,
}

#[derive(Debug, thiserror::Error)]
enum NoResponse {
    #[error(transparent)]
    Request(AskFault),
    #[error("the instance did not respond")]
    Silent,
    #[error("{}", .0.message)]
    Refused(ErrorBody),
    #[error("the instance's reply cannot be parsed: {0}")]
    Unreadable(#[source] serde_json::Error),
}

/// A connection to running instances.
pub(crate) struct Instances<'a> {
    pub access: &'a AccessArgs,
    /// The configuration whose credentials are used. `None` with `--server` or an operator's own configuration.
    pub config: Option<Arc<Config>>,
    /// The prefix of the subjects of requests.
    prefix: String,
    /// Set for an admin or reader with credentials of their own.
    key: Option<OperatorKey>,
    pub client: ControlClient,
}

impl<'a> Instances<'a> {
    /// Connects. Requires a running actix system.
    pub(crate) async fn connect(
        access: &'a AccessArgs,
        route: &Route,
        prefix: String,
    ) -> Result<Self, ConnectFault> {
        Self::connect_over(&NetworkAccess::real(), access, route, prefix).await
    }

    pub(crate) async fn connect_over(
        network: &NetworkAccess,
        access: &'a AccessArgs,
        route: &Route,
        prefix: String,
    ) -> Result<Self, ConnectFault> {
        let (config, key) = match route {
            Route::Instance(config) => match &config.control.operator_key {
                // An operator's file has only credentials, and none of an instance's settings.
                Some(file) => (None, Some(OperatorKey::read(file)?)),
                None => (Some(Arc::clone(config)), None),
            },
            Route::Server(_) => (None, None),
        };

        let client = ControlClient::open(route, network, access.timeout).await?;
        Ok(Self { access, config, prefix, key, client })
    }

    fn subject(&self, instance: Option<&str>, operation: &str) -> String {
        match instance {
            Some(instance) => format!("{}.{operation}.{instance}", self.prefix),
            None => format!("{}.{operation}", self.prefix),
        }
    }

    /// The timeout for a request, which is longer if the instance has to ask the inventory.
    fn timeout_for(&self, fields: &RequestFields) -> Duration {
        self.access.timeout + if selects_by_column(fields) { ROW_LOOKUPS_WITHIN } else { Duration::ZERO }
    }

    /// Sends an empty query for admins, so that a refusal or an instance without that query is noticed without the long
    /// timeout of the real request. The error says who has refused.
    pub(super) async fn try_admin_query(
        &self,
        instance: Option<&str>,
        operation: &str,
    ) -> Result<(), String> {
        // No name is this late in the order of names.
        let fields = RequestFields::from_iter([("after".to_owned(), "~".into())]);
        let subject = self.subject(instance, operation);
        let replies = tokio::select! {
            biased;
            () = self.client.refusal_of(subject.clone()) => return Err(format!("the broker refuses `{subject}`")),
            replies = self.request(instance, operation, fields, self.access.timeout) => replies,
        };

        let replies = replies.map_err(|_| format!("no instance answers on `{subject}`"))?;
        let error = replies
            .replies
            .iter()
            .find_map(|reply| Some(format!("{}: {}", reply.instance, reply.body.as_ref().err()?.message)));
        let silence = replies.silent.first().map(|name| format!("{name} does not answer on `{subject}`"));
        error.or(silence).map_or(Ok(()), |why| Err(plain_text(&why, false)))
    }

    /// Sends one message, and returns the subscription to its replies.
    async fn send(
        &self,
        client: &dyn BrokerClient,
        instance: Option<&str>,
        operation: &str,
        fields: RequestFields,
    ) -> Result<BoxStream<'static, Message>, AskFault> {
        let subject = self.subject(instance, operation);
        let (inbox, body) = match &self.key {
            Some(key) => {
                let inbox = format!("{REPLIES}.{}", uuid::Uuid::new_v4().simple());
                let sealed = key.seal_request(&inbox, operation, instance, fields);
                let body = sealed
                    .ok_or_else(|| AskFault::Broker("the request could not be encrypted".to_owned()))?;
                (inbox, body)
            }
            None => (client.new_inbox(), Value::from(fields).to_string().into_bytes()),
        };

        Ok(send(client, subject, inbox, body.into()).await?)
    }

    /// Decrypts and parses a reply. `None` if the operator's key doesn't open it: anybody could have sent
    /// that.
    fn open(&self, message: &Message) -> Option<Result<InstanceReply, NotAReply>> {
        let Some(key) = &self.key else { return Some(InstanceReply::of(message)) };
        let (body, is_error) = key.open_reply(&message.subject, &message.payload)?;
        Some(InstanceReply::parse(&body, is_error))
    }

    /// Sends a request to the instances that the options select. If one of them knows a host, the others'
    /// `unknown_host` errors are removed.
    pub(crate) async fn ask(
        &self,
        operation: &'static str,
        fields: RequestFields,
    ) -> Result<InstanceReplies, AskFault> {
        let timeout = self.timeout_for(&fields);
        let mut replies = self.request(self.access.instance.as_deref(), operation, fields, timeout).await?;

        let has_response = replies.bodies().next().is_some();
        if has_response {
            replies.replies.retain(|reply| !reply.is_unknown_host());
        }
        Ok(replies)
    }

    /// Replaces the servers' names in a request by the spellings that the instances know.
    pub(crate) async fn resolve_names(
        &self,
        operation: &str,
        fields: &mut RequestFields,
    ) -> Result<(), AmbiguousName> {
        let mut spellings = Spellings::default();
        let instance = self.access.instance.as_deref();
        let needs_all = selects_all_spellings(operation, fields);

        for request in Spellings::requests(&named_servers(operation, fields)) {
            let names = named_servers(operation, &request);
            let has_all = |reply: &InstanceReply| {
                spellings.add_reply(reply);
                !needs_all && spellings.has_all(&names)
            };

            let replies = self.request_until(instance, "hosts", request, self.access.timeout, has_all).await;
            // The names stay as they are, and the request itself reports why no instance can be reached.
            let Ok(replies) = replies else { return Ok(()) };
            spellings.is_incomplete |= !replies.silent.is_empty() && !spellings.has_all(&names);
        }
        spellings.apply(operation, fields)
    }

    /// Asks one instance, which may need `extra` time.
    pub(crate) async fn ask_one<T: DeserializeOwned>(
        &self,
        instance: &str,
        operation: &str,
        fields: &RequestFields,
        extra: Duration,
    ) -> Result<T, InstanceFault> {
        let failed = |source| InstanceFault { instance: instance.to_owned(), source };
        let replies =
            self.request(Some(instance), operation, fields.clone(), self.timeout_for(fields) + extra).await;
        let reply = replies.map_err(|fault| failed(NoResponse::Request(fault)))?.replies.pop();

        let body = reply.ok_or_else(|| failed(NoResponse::Silent))?.body;
        let body = body.map_err(|error| failed(NoResponse::Refused(error)))?;
        serde_json::from_value(body).map_err(|error| failed(NoResponse::Unreadable(error)))
    }

    /// Sends a request to one instance, or to all, and collects the replies. A request to all instances is
    /// accompanied by a ping, which shows which instances exist. So slow instances are waited for, and those
    /// that don't reply are reported.
    pub(super) async fn request(
        &self,
        instance: Option<&str>,
        operation: &str,
        fields: RequestFields,
        timeout: Duration,
    ) -> Result<InstanceReplies, AskFault> {
        self.request_until(instance, operation, fields, timeout, |_| false).await
    }

    /// Like [`Self::request`], but passes each reply to `is_enough`, and ends as soon as that returns true.
    async fn request_until(
        &self,
        instance: Option<&str>,
        operation: &str,
        fields: RequestFields,
        timeout: Duration,
        mut is_enough: impl FnMut(&InstanceReply) -> bool,
    ) -> Result<InstanceReplies, AskFault> {
        let disconnected = || AskFault::Broker("the connection was lost".to_owned());
        let client = self.client.client().ok_or_else(disconnected)?;
        let needs_plan = needs_plan(operation, &fields);

        let mut messages = self.send(client.as_ref(), instance, operation, fields).await?;
        let mut pings = futures::stream::empty().boxed();
        if instance.is_none() && operation != "ping" {
            pings = self.send(client.as_ref(), None, "ping", RequestFields::new()).await?;
        }
        client.flush().await?;

        let deadline = Instant::now() + timeout;
        let quiet = QUIET_PERIOD.max(self.access.timeout / QUIET_DIVISOR);
        let mut last_heard = Instant::now();
        let mut replies: Vec<InstanceReply> = Vec::new();
        let mut present: BTreeMap<String, Option<Vec<String>>> = BTreeMap::new();
        let mut no_reply_reason = "the request timed out";

        loop {
            let all_known_replied = present.keys().all(|name| has_replied(&replies, name));
            // The instance that makes the plan may be too slow even for the ping.
            let awaits_plan = needs_plan && replies.iter().all(InstanceReply::is_without_plan);
            let is_complete = !replies.is_empty() && all_known_replied && !awaits_plan;
            let quiet = if are_all_heard(&present, &replies) { quiet / ALL_HEARD_DIVISOR } else { quiet };
            let until = if is_complete { deadline.min(last_heard + quiet) } else { deadline };

            tokio::select! {
                () = tokio::time::sleep_until(until) => break,
                Some(message) = messages.next() => {
                    if message.status == Some(StatusCode::NO_RESPONDERS) {
                        return Err(AskFault::NoReply(
                            "no instance is running with this subject prefix or instance name",
                        ));
                    }
                    let Some(reply) = self.open(&message) else {
                        no_reply_reason = "your control.key was not accepted, because your access was removed or \
                            operators.json on the instances is outdated";
                        continue;
                    };
                    if let (Ok(reply), "ping") = (&reply, operation) {
                        present.insert(reply.instance.clone(), named_instances(reply));
                    }
                    replies.push(reply.unwrap_or_else(|why| {
                        InstanceReply::unreadable(instance.unwrap_or("unknown instance"), why)
                    }));
                    if replies.last().is_some_and(&mut is_enough) {
                        break;
                    }
                }
                Some(message) = pings.next() => {
                    if let Some(Ok(reply)) = self.open(&message) {
                        present.insert(reply.instance.clone(), named_instances(&reply));
                    }
                }
                else => return Err(disconnected()),
            }
            last_heard = Instant::now();

            // A request to one instance has one reply.
            if (instance.is_some() && !replies.is_empty()) || replies.len() >= MAX_REPLIES {
                break;
            }
        }

        for error in replies.iter_mut().filter_map(|reply| reply.body.as_mut().err()) {
            super::flags::name_flags(operation, error);
        }

        replies.sort_by(|a, b| a.instance.cmp(&b.instance));
        let silent: Vec<_> = present.into_keys().filter(|name| !has_replied(&replies, name)).collect();
        if replies.is_empty() && silent.is_empty() {
            return Err(AskFault::NoReply(no_reply_reason));
        }
        Ok(InstanceReplies { replies, silent, asked_all: instance.is_none() })
    }

    /// Lists the hosts of every instance, page by page.
    pub(crate) async fn hosts(&self, fields: RequestFields) -> Result<InstanceReplies, AskFault> {
        let wanted = match fields.get("most").and_then(Value::as_u64).unwrap_or(DEFAULT_HOSTS) {
            0 => usize::MAX,
            limit => usize::try_from(limit).unwrap_or(usize::MAX),
        };
        let operation = if selects_by_column(&fields) { ADMIN_HOSTS } else { "hosts" };
        if operation == ADMIN_HOSTS {
            let instance = self.access.instance.as_deref();
            self.try_admin_query(instance, operation).await.map_err(AskFault::ColumnsRefused)?;
        }
        let mut replies = self.ask(operation, first_page_request(&fields, wanted)).await?;

        // If a later page fails, the hosts so far are kept, and the failure is reported beside them.
        let mut errors = Vec::new();
        for InstanceReply { instance, body } in &mut replies.replies {
            let Ok(body) = body else { continue };
            let ask = |request| async {
                let answer =
                    self.request(Some(instance), operation, request, self.timeout_for(&fields)).await;
                answer.ok()?.replies.pop()
            };

            match append_pages(body, &fields, wanted, ask).await {
                Ok(()) => {}
                Err(Some(error)) => errors.push(error),
                Err(None) => replies.silent.push(instance.clone()),
            }
        }

        replies.replies.extend(errors);
        Ok(replies)
    }
}

/// Whether one of the instances must answer this request with a plan for reprovisioning.
pub(super) fn needs_plan(operation: &str, fields: &RequestFields) -> bool {
    operation == "reprovision" && fields.get("cancel") != Some(&Value::Bool(true))
}

/// The instances that a reply to a ping names.
fn named_instances(reply: &InstanceReply) -> Option<Vec<String>> {
    Vec::deserialize(reply.body.as_ref().ok()?.get("instances")?).ok()
}

/// Whether each instance that has replied has also said which instances there are, and all of those have replied.
fn are_all_heard(present: &BTreeMap<String, Option<Vec<String>>>, replies: &[InstanceReply]) -> bool {
    // Two instances may have the same name by mistake.
    let have_replied = |named: &Vec<String>| {
        named
            .chunk_by(String::eq)
            .all(|same| replies.iter().filter(|reply| same.contains(&reply.instance)).count() >= same.len())
    };
    replies
        .iter()
        .all(|reply| present.get(&reply.instance).and_then(Option::as_ref).is_some_and(have_replied))
}

fn has_replied(replies: &[InstanceReply], instance: &str) -> bool {
    replies.iter().any(|reply| reply.instance == instance)
}
