//! Finds out from its TLS handshake which certificate and which CAs a running broker uses.
//!
//! A broker only reads its files when it starts, so they don't tell whether it has reached a phase of a rotation. The
//! handshake accepts any certificate, to be judged afterwards, and no credentials are sent.

use std::io::{self, BufRead as _, BufReader, Read as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quartermaster_common::clock;
use quartermaster_common::tls::Unverified;
use quartermaster_proto::choria::certificate::{CERTIFICATE, blocks, chains_to_root};
use rustls::client::ResolvesClientCert;
use rustls::pki_types::ServerName;
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, ClientConnection, SignatureScheme};
use x509_parser::parse_x509_certificate;

/// Maximum size of the line that a broker sends before TLS, in bytes.
const MAX_GREETING: u64 = 64 << 10;

/// What a broker has shown in a handshake.
pub(super) struct Handshake {
    /// The broker's certificate and the intermediate ones, in DER.
    presented: Vec<Vec<u8>>,
    /// The names of the CAs whose clients it accepts, in DER.
    accepted: Vec<Vec<u8>>,
}

impl Handshake {
    /// Connects to a broker, and hangs up after the handshake.
    pub(super) fn perform(host: &str, port: u16, timeout: Duration) -> io::Result<Self> {
        let mut stream = connect(host, port, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;

        // NATS sends one line in plain text before TLS begins.
        BufReader::new((&stream).take(MAX_GREETING)).skip_until(b'\n')?;

        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let accepted = Arc::new(AcceptedNames::default());
        let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Unverified::new(provider)))
            .with_client_cert_resolver(Arc::clone(&accepted) as _);

        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let mut connection = ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;
        connection.complete_io(&mut stream)?;
        if connection.is_handshaking() {
            return Err(io::ErrorKind::TimedOut.into());
        }

        let presented = connection.peer_certificates().unwrap_or_default();
        Ok(Self {
            presented: presented.iter().map(|der| der.to_vec()).collect(),
            accepted: accepted.0.get().cloned().unwrap_or_default(),
        })
    }

    /// Whether its certificate comes from this root, which is PEM.
    pub(crate) fn presents(&self, root: &str) -> bool {
        chains_to_root(&self.presented, &blocks(root, CERTIFICATE), clock::now().seconds())
    }

    /// Whether it accepts the clients of this root. Each root of a site has a name of its own.
    pub(crate) fn accepts(&self, root: &str) -> bool {
        blocks(root, CERTIFICATE).iter().any(|der| {
            let Ok((_, certificate)) = parse_x509_certificate(der) else { return false };
            self.accepted.iter().any(|name| name == certificate.subject().as_raw())
        })
    }
}

/// Tries each address of the host in turn.
fn connect(host: &str, port: u16, timeout: Duration) -> io::Result<TcpStream> {
    let mut last_error = io::ErrorKind::AddrNotAvailable.into();
    for address in (host, port).to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, timeout) {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Notes the CAs in the broker's request for a certificate, and sends none.
#[derive(Debug, Default)]
struct AcceptedNames(OnceLock<Vec<Vec<u8>>>);

impl ResolvesClientCert for AcceptedNames {
    fn resolve(&self, names: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.0.get_or_init(|| names.iter().map(|name| name.to_vec()).collect());
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}
