//! The daemon's HTTP listener: metrics, health checks, the web UI and the HTTP API.
//!
//! Handlers read the state that actors have published, and only wait for an actor for a limited time. Endpoints for
//! monitoring only wait for the metrics actor. This file binds and starts the listener; `routes` lists all paths
//! with their handlers.

mod access;
mod api;
mod browse;
mod change;
mod confirm;
mod feedback;
mod form;
mod list;
mod live;
mod login;
mod outdated;
pub(crate) mod pages;
mod rate;
mod reprovision;
mod retry;
mod routes;
mod selectors;
mod sessions;
#[cfg(test)]
mod tests;
mod visit;

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Instant;

use actix_rt::Arbiter;
use actix_web::web;
use parking_lot::Mutex;
use quartermaster_actors::metrics::MetricsHandle;
use quartermaster_common::http::serve_http;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use self::access::AccessControl;
pub(crate) use self::access::{AccessSettings, MAX_TOKEN, MIN_TOKEN, TokenFileError, TokenSource};
use self::feedback::{Outcome, Outcomes};
use self::live::LivePages;
use self::sessions::SecretDigest;
use crate::api::{ApiContext, ApiError, Operation, OperationFuture, RequestFields, Via, find_operation};
use crate::config::ListenAddress;

/// Runs an operation for the listener.
pub(crate) type RunOperation =
    Arc<dyn Fn(&'static Operation, RequestFields) -> OperationFuture + Send + Sync>;

/// The parts of the instance that the web listener uses.
pub(crate) struct WebState {
    pub metrics: MetricsHandle,
    /// Status, health and readiness, which need no waiting.
    pub api: Arc<ApiContext>,
    /// Runs the operations, which may have to wait for an actor.
    pub run: RunOperation,
    /// Tokens and allowed host names.
    pub access: AccessSettings,
}

impl WebState {
    /// Asks for what a page shows. Pages use the same requests and responses as all other clients.
    async fn ask<T: DeserializeOwned>(
        &self,
        operation: &str,
        request: &impl Serialize,
    ) -> Result<T, ApiError> {
        let invalid = |what: String| ApiError::BadInput { at: String::new(), what };
        let operation =
            find_operation(operation).ok_or_else(|| invalid(format!("unknown request `{operation}`")))?;
        let fields = match serde_json::to_value(request) {
            Ok(Value::Object(fields)) => fields,
            _ => RequestFields::new(),
        };

        let response = (self.run)(operation, fields).await?;
        serde_json::from_slice(&response)
            .map_err(|error| invalid(format!("could not read the response: {error}")))
    }
}

struct WebApp {
    pub state: WebState,
    pub access: AccessControl,
    pub live: LivePages,
    pub outcomes: Mutex<Outcomes>,
}

impl WebApp {
    /// Keeps the outcome of a form until this session loads `page`.
    fn keep_outcome(&self, session: SecretDigest, page: &str, outcome: Outcome) {
        self.outcomes.lock().keep(session, page, outcome, Instant::now());
    }

    /// Audits a change that was requested with the read token, which names nobody.
    async fn note_refusal(&self, operation: &'static Operation, fields: &RequestFields) {
        self.state.api.note_refusal(operation.name, fields, "the read token", Via::Web).await;
    }
}

#[derive(Debug, thiserror::Error)]
pub enum WebError {
    #[error("could not listen for web requests on {address}")]
    Bind {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("could not use the certificate of the web listener")]
    Tls(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("could not start the web server")]
    Start(#[source] io::Error),
}

/// A bound listener that doesn't serve yet. New connections wait in its backlog.
#[derive(Debug)]
pub(crate) struct BoundWeb {
    listeners: Vec<TcpListener>,
    pub addresses: Vec<SocketAddr>,
}

impl BoundWeb {
    /// Binds the addresses and logs them. With port 0, the system chooses a free port.
    pub(crate) fn bind(listen: ListenAddress, tls: bool) -> Result<Self, WebError> {
        let listeners = match listen {
            ListenAddress::At(address) => vec![bind_address(address)?],
            ListenAddress::Everywhere { port } => bind_all_addresses(port)?,
        };

        let addresses: Vec<_> = listeners.iter().filter_map(|listener| listener.local_addr().ok()).collect();
        let scheme = if tls { "https" } else { "http" };
        for address in &addresses {
            tracing::info!(component = "web", "Listening for web requests on {scheme}://{address}");
        }
        Ok(Self { listeners, addresses })
    }

    /// Starts to serve. Requires a running actix system. Stop the returned arbiter to end it.
    pub(crate) fn serve(
        self,
        state: WebState,
        tls: Option<rustls::ServerConfig>,
    ) -> Result<Arbiter, WebError> {
        let port = self.addresses.first().map_or(0, SocketAddr::port);
        let access = AccessControl::new(state.access.clone(), port);
        let app =
            web::Data::new(WebApp { state, access, live: LivePages::new(), outcomes: Mutex::default() });
        actix_rt::spawn(live::keep_updated(Arc::downgrade(&app), app.state.api.control.subscribe()));

        let routes = move |service: &mut web::ServiceConfig| {
            service.app_data(app);
            routes::configure(service);
        };
        serve_http(self.listeners, tls, routes).map_err(WebError::Start)
    }
}

fn bind_address(address: SocketAddr) -> Result<TcpListener, WebError> {
    TcpListener::bind(address).map_err(|source| WebError::Bind { address, source })
}

/// Binds all addresses of the machine, like `monitor_port` of the Choria Provisioner. An IPv6 listener
/// usually accepts IPv4 as well. If it doesn't, or without IPv6, this adds an IPv4 listener.
fn bind_all_addresses(port: u16) -> Result<Vec<TcpListener>, WebError> {
    let Ok(ipv6) = bind_address((Ipv6Addr::UNSPECIFIED, port).into()) else {
        return Ok(vec![bind_address((Ipv4Addr::UNSPECIFIED, port).into())?]);
    };

    // With port 0, both listeners must have the one that the system has chosen.
    let port = ipv6.local_addr().map_or(port, |bound| bound.port());
    match TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)) {
        Ok(listener) => Ok(vec![ipv6, listener]),
        Err(_) => Ok(vec![ipv6]),
    }
}
