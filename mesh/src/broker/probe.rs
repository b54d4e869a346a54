//! Asks brokers about their TLS, without logging in.
//!
//! `status` reports the certificate that each broker presents. That is not the one in the site directory until
//! the broker has loaded it, nor that of a connection that is older than the broker's last reload.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_nats::ServerAddr;
use futures::future::join_all;
use parking_lot::Mutex;
use quartermaster_common::clock::rfc3339;
use quartermaster_proto::choria::certificate::validity;
use rustls::pki_types::ServerName;
use rustls::{CertificateError, ClientConfig};
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;

use super::addresses;
use crate::logged::OrLog as _;

const TIMEOUT: Duration = Duration::from_secs(3);
/// Longest first line of a broker, in bytes.
const MAX_GREETING: u64 = 64 * 1024;
/// How long a result is used again.
const MAX_AGE: Duration = Duration::from_mins(1);
/// A certificate is reported this many seconds before it expires.
const EXPIRY_WARNING_SECONDS: i64 = 90 * 86_400;

/// The part of a broker's first line that is about TLS.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Greeting {
    tls_required: bool,
    tls_available: bool,
}

async fn greet(address: &ServerAddr) -> io::Result<(TcpStream, Greeting)> {
    let mut stream = TcpStream::connect((address.host(), address.port())).await?;
    let mut line = String::new();
    BufReader::new((&mut stream).take(MAX_GREETING)).read_line(&mut line).await?;
    Ok((stream, serde_json::from_str(line.trim_start_matches("INFO"))?))
}

/// Asks all brokers at once, and leaves out those that don't respond.
async fn ask_each<T, F: Future<Output = io::Result<T>>>(
    servers: &str,
    ask: impl Fn(ServerAddr) -> F,
) -> Vec<T> {
    let all: Vec<_> = addresses(servers).into_iter().filter_map(|address| address.parse().ok()).collect();
    let replies = join_all(all.into_iter().map(|address| timeout(TIMEOUT, ask(address)))).await;
    replies.into_iter().filter_map(|reply| reply.or_log("probe a broker")?.or_log("probe a broker")).collect()
}

/// Whether one of these brokers is running, and already has a certificate.
pub(crate) async fn offers_tls(servers: &str) -> bool {
    let greetings = ask_each(servers, |address| async move { Ok(greet(&address).await?.1) }).await;
    greetings.iter().any(|greeting| greeting.tls_required || greeting.tls_available)
}

#[derive(Debug, Clone)]
struct CertificateExpiry {
    broker: String,
    /// In Unix seconds.
    expires: i64,
}

async fn certificate_expiry(address: ServerAddr, config: Arc<ClientConfig>) -> io::Result<CertificateExpiry> {
    let (stream, _) = greet(&address).await?;
    let name = ServerName::try_from(address.host().to_owned()).map_err(io::Error::other)?;

    let expires = match TlsConnector::from(config).connect(name, stream).await {
        Ok(stream) => {
            let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
            certificate.and_then(|der| validity(der)).ok_or(io::ErrorKind::InvalidData)?.1
        }
        Err(error) => match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext {
                not_after, ..
            })) => i64::try_from(not_after.as_secs()).map_err(io::Error::other)?,
            _ => return Err(error),
        },
    };
    Ok(CertificateExpiry { broker: format!("{}:{}", address.host(), address.port()), expires })
}

/// Observes the certificates that the mesh's CA has issued.
#[derive(Debug)]
pub(crate) struct CertificateProbe {
    servers: String,
    config: Arc<ClientConfig>,
    /// When the brokers were last asked, and their certificates.
    last: Mutex<Option<(Instant, Vec<CertificateExpiry>)>>,
}

impl CertificateProbe {
    pub(super) fn new(servers: &str, config: ClientConfig) -> Self {
        Self { servers: servers.to_owned(), config: Arc::new(config), last: Mutex::default() }
    }

    /// Describes the certificate that expires first, if it is time to renew it.
    pub(crate) async fn problem(&self, now: i64) -> Option<String> {
        let expiries = self.expiries().await;
        let CertificateExpiry { broker, expires } =
            expiries.into_iter().min_by_key(|expiry| expiry.expires)?;

        let verb = if expires < now { "expired" } else { "expires" };
        (expires.saturating_sub(now) < EXPIRY_WARNING_SECONDS).then(|| {
            format!(
                "the certificate of the broker {broker} {verb} at {}; renew it, and reload the brokers with the \
                 new files",
                rfc3339(expires)
            )
        })
    }

    async fn expiries(&self) -> Vec<CertificateExpiry> {
        let recent = self.last.lock().clone().filter(|(at, _)| at.elapsed() < MAX_AGE);
        if let Some((_, expiries)) = recent {
            return expiries;
        }

        let expiries =
            ask_each(&self.servers, |address| certificate_expiry(address, Arc::clone(&self.config))).await;
        *self.last.lock() = Some((Instant::now(), expiries.clone()));
        expiries
    }
}
