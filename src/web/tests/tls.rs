//! Tests the web pages over TLS.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, StreamOwned};

use super::support::*;
use crate::web::AccessSettings;

/// Starts a listener with a certificate for `localhost` and returns both.
pub(crate) async fn open_with_tls() -> (TestServer, CertificateDer<'static>) {
    let issued = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let certificate = issued.cert.der().clone();
    let key = PrivateKeyDer::try_from(issued.signing_key.serialize_der()).unwrap();
    let server = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.clone()], key)
        .unwrap();
    let access = AccessSettings { tls: true, ..tokens(true, false) };
    (TestServer::open_with(access, Some(server)).await, certificate)
}

/// Sends a request over TLS, consisting of this request line and these headers, and returns the whole
/// response.
pub(crate) async fn ask(
    site: &TestServer,
    trusted: CertificateDer<'static>,
    line: &str,
    rest: &str,
) -> String {
    let mut roots = RootCertStore::empty();
    roots.add(trusted).unwrap();
    let client = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let address = site.address;
    let request = format!("{line} HTTP/1.1\r\nHost: localhost:{}\r\n{rest}", address.port());
    let answer = tokio::task::spawn_blocking(move || {
        let connection = ClientConnection::new(Arc::new(client), "localhost".try_into().unwrap()).unwrap();
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(SOON)).unwrap();
        let mut stream = StreamOwned::new(connection, stream);
        stream.write_all(request.as_bytes()).unwrap();
        let mut text = String::new();
        // The server may close the connection without a TLS close notification. Use what was received before.
        let _ = stream.read_to_string(&mut text);
        text
    });
    answer.await.unwrap()
}

#[actix_web::test]
async fn pages_are_served_over_tls_and_the_cookie_never_leaves_it() {
    let (site, certificate) = open_with_tls().await;
    let form = format!("who=kim&token={ADMIN}");
    let rest = format!(
        "Content-Type: application/x-www-form-urlencoded\r\nContent-Length: {}\r\n\r\n{form}",
        form.len()
    );
    let text = ask(&site, certificate, "POST /login", &rest).await;
    assert!(text.starts_with("HTTP/1.1 303"), "{text}");
    let cookie = text.lines().find(|line| line.to_lowercase().starts_with("set-cookie:")).unwrap();
    assert!(cookie.contains("__Host-quartermaster-") && cookie.contains("; Secure"), "{cookie}");
    site.close().await;
}
