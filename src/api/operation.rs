//! The type [`Operation`], which describes one operation for operators: where it is offered, and how its requests are
//! validated. `operations.rs` lists all operations.
//!
//! An `Operation` wraps a function that has its own request and response types, so that the control service and the web
//! listener can run any operation with JSON. The function only gets requests that match its schema, and a change
//! always goes through `ApiContext::run_change`, which audits it.

use std::fmt;
use std::future::ready;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use futures::future::BoxFuture;
use quartermaster_actors::service::EndpointKind;
use quartermaster_common::suggest::near;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use utoipa::ToSchema;

use super::change::{ChangeEffect, ChangeReport, Reason};
use super::schema::{RequestField, TypeSchema, kind};
use super::{ApiContext, ApiError, Via};

/// Maximum size of a request in bytes.
const MAX_REQUEST: usize = 64 * 1024;
/// Number of characters of an unknown field's name that the error repeats.
const MAX_QUOTED_NAME: usize = 100;

/// The schema of the response to every change. Generating it is much slower than cloning it, and every command creates
/// all operations when it starts.
static CHANGE_SCHEMA: LazyLock<TypeSchema> = LazyLock::new(TypeSchema::of::<ChangeReport>);

/// The fields of a request.
pub(crate) type RequestFields = Map<String, Value>;

/// The response as JSON.
pub(crate) type OperationFuture = BoxFuture<'static, Result<Bytes, ApiError>>;

type Run = Box<dyn Fn(Arc<ApiContext>, RequestFields, Via) -> OperationFuture + Send + Sync>;

/// An operation that instances offer to operators. Its NATS endpoint, command, HTTP routes, documentation and
/// button in the web UI are generated from this description.
pub struct Operation {
    pub name: &'static str,
    /// What the operation does, without a final period.
    pub about: &'static str,
    /// Whether the operation is a query or a change. Changes need the admin token and are audited.
    pub kind: EndpointKind,
    /// Whether the operation is an endpoint of the control service, through which commands reach instances over
    /// NATS.
    pub is_endpoint: bool,
    /// Whether the operation is a command of `quartermaster`.
    pub is_command: bool,
    /// Whether only admins may send this query, because its response may contain secrets.
    pub is_admin_query: bool,
    /// Exactly one of these options must be on the command line, or at most one together with `--select`. They are
    /// fields of the request, except for `instance` and the `all` of `drain`.
    pub one_of: &'static [&'static str],
    /// HTTP routes below `/api/v1`, with fields of the request in braces. Queries use GET, changes POST.
    pub routes: &'static [&'static str],
    pub button: Option<Button>,
    pub fields: Vec<RequestField>,
    pub request: TypeSchema,
    pub response: TypeSchema,
    pub(super) run: Run,
}

/// A button in the web UI.
#[derive(Debug, Clone, Copy)]
pub struct Button {
    pub place: ButtonPlace,
    pub label: &'static str,
    /// The CSS class: `primary`, `danger` or empty.
    pub class: &'static str,
    /// Whether the operator has to enter a reason.
    pub needs_reason: bool,
}

/// Where a button is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ButtonPlace {
    /// On the overview, while the instance works or is on standby.
    Running,
    /// On the overview, while the instance is paused.
    Paused,
    /// On the page of a host, which is the field `name` of the request.
    Host {
        /// The message after the change.
        done: &'static str,
    },
    /// On the page of a host that is not in service.
    NotServing { done: &'static str },
    /// On the page of a host that is `serving` or `absent`. The button leads to a dry run, which the operator has
    /// to confirm.
    InService { done: &'static str },
    /// On the page of a host whose machine waits for an operator to admit it.
    Pending { done: &'static str },
    /// On the page of a host, if the deployment binds each name to the host key of one machine.
    Bound { done: &'static str },
    /// On the page of the invitations.
    Invitations,
}

impl fmt::Debug for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Verb").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Rejects a request as invalid. `at` is the JSON pointer of the invalid field, or empty for the whole request.
pub(super) fn bad_input<T>(at: &str, what: impl Into<String>) -> Result<T, ApiError> {
    Err(ApiError::BadInput { at: at.to_owned(), what: what.into() })
}

/// Reads the fields of a request. An empty one has none.
pub(crate) fn read_fields(payload: &[u8]) -> Result<RequestFields, ApiError> {
    if payload.len() > MAX_REQUEST {
        return bad_input(
            "",
            format!("the request has {} bytes, the maximum is {MAX_REQUEST}", payload.len()),
        );
    }
    if payload.iter().all(u8::is_ascii_whitespace) {
        return Ok(RequestFields::new());
    }

    match serde_json::from_slice(payload) {
        Ok(Value::Object(fields)) => Ok(fields),
        Ok(other) => bad_input("", format!("the request must be a JSON object but is {}", kind(&other))),
        Err(error) => bad_input("", format!("the request is not a JSON object: {error}")),
    }
}

pub(super) fn parse_request<T: DeserializeOwned>(fields: RequestFields) -> Result<T, ApiError> {
    serde_json::from_value(Value::Object(fields)).or_else(|error| bad_input("", error.to_string()))
}

pub(super) fn encoded(response: &impl Serialize) -> Result<Bytes, ApiError> {
    serde_json::to_vec(response).map(Bytes::from).or_else(|error| bad_input("", error.to_string()))
}

impl Operation {
    /// Creates an operation that changes nothing.
    pub(super) fn query<Q, R, F>(
        name: &'static str,
        about: &'static str,
        routes: &'static [&'static str],
        run: impl Fn(Arc<ApiContext>, Q) -> F + Copy + Send + Sync + 'static,
    ) -> Self
    where
        Q: DeserializeOwned + ToSchema + Send + 'static,
        R: Serialize + ToSchema,
        F: Future<Output = Result<R, ApiError>> + Send + 'static,
    {
        let run = move |api: Arc<ApiContext>, fields: RequestFields, _: Via| -> OperationFuture {
            Box::pin(async move {
                let request = parse_request(fields)?;
                let response = run(api, request).await?;
                encoded(&response)
            })
        };

        let response = TypeSchema::of::<R>();
        Self::new(name, about, EndpointKind::Query, routes, TypeSchema::of::<Q>(), response, Box::new(run))
    }

    /// Turns a query into one that only admins may send. It is an endpoint only: commands and HTTP routes use it in
    /// place of the query for readers.
    pub(super) fn for_admins(self) -> Self {
        Self { is_admin_query: true, is_command: false, ..self }
    }

    /// Creates an operation that changes something. Its request also has the fields of [`Reason`], and its response
    /// is a [`ChangeReport`].
    pub(super) fn change<Q, E, F>(
        name: &'static str,
        about: &'static str,
        routes: &'static [&'static str],
        button: Option<Button>,
        run: impl Fn(Arc<ApiContext>, Q, Reason) -> F + Copy + Send + Sync + 'static,
    ) -> Self
    where
        Q: DeserializeOwned + ToSchema + Send + 'static,
        E: Into<ChangeEffect>,
        F: Future<Output = Result<E, ApiError>> + Send + 'static,
    {
        Self::prepared_change(name, about, routes, button, |_, request: Q| ready(Ok(request)), run)
    }

    /// Like [`Self::change`], with a first step that changes nothing and may be slow. Other changes, such as a pause,
    /// don't have to wait for that step.
    pub(super) fn prepared_change<Q, P, E, Preparing, Changing>(
        name: &'static str,
        about: &'static str,
        routes: &'static [&'static str],
        button: Option<Button>,
        prepare: impl Fn(Arc<ApiContext>, Q) -> Preparing + Copy + Send + Sync + 'static,
        run: impl Fn(Arc<ApiContext>, P, Reason) -> Changing + Copy + Send + Sync + 'static,
    ) -> Self
    where
        Q: DeserializeOwned + ToSchema + Send + 'static,
        P: Send + 'static,
        E: Into<ChangeEffect>,
        Preparing: Future<Output = Result<P, ApiError>> + Send + 'static,
        Changing: Future<Output = Result<E, ApiError>> + Send + 'static,
    {
        let run = move |api: Arc<ApiContext>, mut fields: RequestFields, via| -> OperationFuture {
            Box::pin(async move {
                let reason = Reason::take_from(&mut fields, via)?;
                let request = parse_request(fields.clone())?;
                let prepared = prepare(Arc::clone(&api), request).await;

                // This future only starts when `run_change` holds the lock. A failure of the first step is audited too.
                let (context, requester) = (Arc::clone(&api), reason.clone());
                let changing = async move { run(context, prepared?, requester).await };
                let report = api.run_change(name, &fields, reason, via, changing).await?;
                encoded(&report)
            })
        };

        let request = TypeSchema::of::<Q>().and(TypeSchema::of::<Reason>());
        let response = CHANGE_SCHEMA.clone();
        let operation =
            Self::new(name, about, EndpointKind::Command, routes, request, response, Box::new(run));
        Self { button, ..operation }
    }

    fn new(
        name: &'static str,
        about: &'static str,
        kind: EndpointKind,
        routes: &'static [&'static str],
        request: TypeSchema,
        response: TypeSchema,
        run: Run,
    ) -> Self {
        Self {
            name,
            about,
            kind,
            is_endpoint: true,
            is_command: true,
            is_admin_query: false,
            one_of: &[],
            routes,
            button: None,
            fields: request.fields(),
            request,
            response,
            run,
        }
    }

    pub fn field(&self, name: &str) -> Option<&RequestField> {
        self.fields.iter().find(|field| field.name == name)
    }

    /// Checks a request and handles it. The caller has checked permissions.
    pub fn run(&self, api: &Arc<ApiContext>, mut fields: RequestFields, via: Via) -> OperationFuture {
        match self.check(&mut fields) {
            Ok(()) => (self.run)(Arc::clone(api), fields, via),
            Err(error) => Box::pin(ready(Err(error))),
        }
    }

    /// Checks a request against its schema, so that errors name the wrong field and what is valid. Removes nulls,
    /// which count as missing.
    pub fn check(&self, fields: &mut RequestFields) -> Result<(), ApiError> {
        fields.retain(|_, value| !value.is_null());
        if let Some(unknown) = fields.keys().find(|name| self.field(name).is_none()) {
            return self.refuse_unknown_field(unknown);
        }

        self.fields.iter().try_for_each(|field| field.check(fields.get(&field.name)))
    }

    fn refuse_unknown_field(&self, name: &str) -> Result<(), ApiError> {
        let names = self.fields.iter().map(|field| field.name.as_str());
        let what = match near(name, names.clone().rev()) {
            Some(known) => format!("unknown field: did you mean `{known}`?"),
            None if self.fields.is_empty() => "unknown field: this request has no fields".to_owned(),
            None => format!("unknown field; valid fields: {}", names.collect::<Vec<_>>().join(", ")),
        };

        let name: String = name.chars().take(MAX_QUOTED_NAME).collect();
        let json_pointer = format!("/{}", name.replace('~', "~0").replace('/', "~1"));
        bad_input(&json_pointer, what)
    }
}
