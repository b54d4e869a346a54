//! An HTTP server that slow clients can't block. The provisioner and the mesh serve their web UIs and metrics with
//! it.
//!
//! The server of actix-web stops accepting connections at its limit. This one closes the oldest connection
//! instead. So a request that only takes milliseconds is answered, however many slow ones are open. Each
//! connection carries one request, so the age of a connection is that of its request.

use std::collections::VecDeque;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use actix_http::{HttpServiceBuilder, KeepAlive};
use actix_rt::Arbiter;
use actix_service::map_config;
use actix_web::body::MessageBody;
use actix_web::dev::{AppConfig, Service, ServiceFactory as _, ServiceRequest, ServiceResponse};
use actix_web::error::ErrorRequestTimeout;
use actix_web::http::header::{CONTENT_SECURITY_POLICY, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS};
use actix_web::middleware::{DefaultHeaders, Next, from_fn};
use actix_web::web::ServiceConfig;
use actix_web::{App, Error};
use futures::future::join_all;
use tokio::net::TcpStream;
use tokio::task::AbortHandle;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

/// Maximum number of concurrent requests per listener. The next one replaces the oldest.
// limit: an HTTP request: {} at once for each listener
pub const MAX_REQUESTS: usize = 256;
/// Timeout for the TLS handshake, and again for the request head.
// limit: an HTTP request: {} s each for TLS and the header
const HEAD_LIMIT: Duration = Duration::from_secs(10);
/// Timeout for receiving the body and preparing the response.
// limit: an HTTP request: {} s for the body and the response
const BODY_LIMIT: Duration = Duration::from_secs(20);
/// Maximum duration of a connection, for clients that read the response slowly.
pub const CONNECTION_LIMIT: Duration = Duration::from_mins(2);
/// How long to read the rest of a refused body, so that the client gets the response instead of a connection
/// reset.
const LINGER: Duration = Duration::from_secs(1);
/// Delay after a connection could not be accepted, usually because too many files are open.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);

type Stream = Either<TcpStream, TlsStream<TcpStream>>;

/// Serves the routes on a separate thread until that thread or the actix system stops.
pub fn serve_http(
    listeners: Vec<TcpListener>,
    tls: Option<rustls::ServerConfig>,
    routes: impl FnOnce(&mut ServiceConfig) + Send + 'static,
) -> io::Result<Arbiter> {
    for listener in &listeners {
        listener.set_nonblocking(true)?;
    }
    let tls = tls.map(|tls| TlsAcceptor::from(Arc::new(tls)));

    let thread = Arbiter::try_new()?;
    thread.spawn_fn(move || {
        actix_rt::spawn(serve(listeners, tls, routes));
    });
    Ok(thread)
}

async fn serve(
    listeners: Vec<TcpListener>,
    tls: Option<TlsAcceptor>,
    routes: impl FnOnce(&mut ServiceConfig) + 'static,
) {
    let app = App::new().wrap(from_fn(limit_body)).wrap(security_headers()).configure(routes);
    let http = HttpServiceBuilder::<Stream, _>::default()
        .keep_alive(KeepAlive::Disabled)
        .client_request_timeout(HEAD_LIMIT)
        .client_disconnect_timeout(LINGER)
        .h1(map_config(app, |()| AppConfig::default()));

    // The library has logged the error.
    let Ok(http) = http.new_service(()).await else { return };
    let http = Rc::new(http);
    join_all(listeners.into_iter().map(|listener| accept(listener, tls.clone(), Rc::clone(&http)))).await;
}

async fn limit_body(
    request: ServiceRequest,
    next: Next<impl MessageBody>,
) -> Result<ServiceResponse<impl MessageBody>, Error> {
    let response = timeout(BODY_LIMIT, next.call(request)).await;
    response.unwrap_or_else(|_| Err(ErrorRequestTimeout("the request body did not arrive in time\n")))
}

async fn accept<S>(listener: TcpListener, tls: Option<TlsAcceptor>, http: Rc<S>)
where
    S: Service<(Stream, Option<SocketAddr>)> + 'static,
{
    let listener = match tokio::net::TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => return tracing::error!(component = "web", "could not use the web listener: {error}"),
    };

    let mut open: VecDeque<AbortHandle> = VecDeque::new();
    loop {
        let (stream, client) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(component = "web", "could not accept a connection: {error}");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };

        open.retain(|request| !request.is_finished());
        if open.len() >= MAX_REQUESTS
            && let Some(oldest) = open.pop_front()
        {
            oldest.abort();
        }

        let answered =
            timeout(CONNECTION_LIMIT, handle_connection(stream, client, tls.clone(), Rc::clone(&http)));
        open.push_back(actix_rt::spawn(answered).abort_handle());
    }
}

/// Handles one connection. Errors are ignored, because they are caused by the client and end the connection.
async fn handle_connection<S>(stream: TcpStream, client: SocketAddr, tls: Option<TlsAcceptor>, http: Rc<S>)
where
    S: Service<(Stream, Option<SocketAddr>)>,
{
    let stream = match tls {
        None => Either::Left(stream),
        Some(tls) => match timeout(HEAD_LIMIT, tls.accept(stream)).await {
            Ok(Ok(stream)) => Either::Right(stream),
            Ok(Err(_)) | Err(_) => return,
        },
    };

    drop(http.call((stream, Some(client))).await);
}

/// Only allows content from this origin, no inline scripts and no frames. Scripts can only insert markup
/// through one Trusted Types policy.
const SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
                      trusted-types quartermaster";

fn security_headers() -> DefaultHeaders {
    DefaultHeaders::new()
        .add((X_CONTENT_TYPE_OPTIONS, "nosniff"))
        .add((CONTENT_SECURITY_POLICY, SECURITY_POLICY))
        .add((REFERRER_POLICY, "same-origin"))
        .add(("x-frame-options", "DENY"))
        .add(("cross-origin-opener-policy", "same-origin"))
        .add(("cross-origin-resource-policy", "same-origin"))
        .add(("permissions-policy", "camera=(), geolocation=(), microphone=(), payment=(), usb=()"))
}
