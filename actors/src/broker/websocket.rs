//! Reads the greeting (the NATS `INFO` line) of a broker's WebSocket port, for the preflight check in
//! `broker_probe.rs`.
//!
//! Unlike a NATS port, a WebSocket port only sends its greeting after the TLS and HTTP handshakes. The greeting
//! only identifies the broker and no credentials are sent, so the broker's certificate is not verified.

use std::net::SocketAddr;
use std::sync::Arc;

use futures::StreamExt as _;
use quartermaster_common::USER_AGENT;
use quartermaster_common::tls::Unverified;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_websockets::{ClientBuilder, Limits};

use super::ServerAddress;

/// Maximum size of the greeting, in bytes.
const MAX_GREETING: usize = 16 << 10;
/// Maximum size of the HTTP response and the greeting together, in bytes.
const MAX_RECEIVED: u64 = 64 << 10;

/// The first message that `broker` sends at this socket address. Choria servers use TLS with `ws://` too,
/// unless their network has none, so both are tried for that scheme.
pub(super) async fn first_message(broker: &ServerAddress, socket: SocketAddr) -> Option<String> {
    match over_tls(broker, socket).await {
        None if !broker.wants_tls() => upgrade(broker, TcpStream::connect(socket).await.ok()?).await,
        found => found,
    }
}

async fn over_tls(broker: &ServerAddress, socket: SocketAddr) -> Option<String> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .ok()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Unverified::new(provider)))
        .with_no_client_auth();

    // A load balancer may choose the broker by this name.
    let name = ServerName::try_from(broker.host().to_owned()).ok()?;
    let stream = TcpStream::connect(socket).await.ok()?;
    let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await.ok()?;
    upgrade(broker, stream).await
}

async fn upgrade(broker: &ServerAddress, stream: impl AsyncRead + AsyncWrite + Unpin) -> Option<String> {
    let (reader, writer) = tokio::io::split(stream);
    let stream = tokio::io::join(reader.take(MAX_RECEIVED), writer);

    let client = ClientBuilder::new().limits(Limits::default().max_payload_len(Some(MAX_GREETING)));
    let client = client.add_header("user-agent".parse().ok()?, USER_AGENT.parse().ok()?).ok()?;
    let client = client.uri(&broker.to_string()).ok()?;
    let (mut messages, _) = client.connect_on(stream).await.ok()?;

    let message = messages.next().await?.ok()?;
    String::from_utf8(message.as_payload().to_vec()).ok()
}
