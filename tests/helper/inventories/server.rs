//! An inventory on the loopback interface, with or without TLS.

use std::fmt::Display;
use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

pub struct Request {
    pub target: String,
    pub login: String,
    pub user_agent: String,
}

pub struct Inventory {
    pub origin: String,
}

/// A response without its `HTTP/1.0`.
pub fn ok(body: impl Display) -> String {
    format!("200 OK\r\n\r\n{body}")
}

/// Like those of `openssl req -x509`.
pub fn self_signed(names: &[&str]) -> CertificateParams {
    let mut params =
        CertificateParams::new(names.iter().map(ToString::to_string).collect::<Vec<_>>()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

impl Inventory {
    pub fn start(answer: impl Fn(&Request) -> String + Send + 'static) -> Self {
        Self::listen(None, answer)
    }

    /// Also returns its certificate.
    pub fn with_tls(
        params: &CertificateParams,
        answer: impl Fn(&Request) -> String + Send + 'static,
    ) -> (Self, String) {
        let key = KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        let tls = ServerConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(
                vec![certificate.der().clone()],
                PrivateKeyDer::try_from(key.serialize_der()).unwrap(),
            )
            .unwrap();
        (Self::listen(Some(Arc::new(tls)), answer), certificate.pem())
    }

    /// The keys of `lookup` for a search, and further ones.
    pub fn lookup(&self, keys: &str) -> String {
        format!("url: '{}/?name={{key}}', timeout: 1m, {keys}", self.origin)
    }

    fn listen(tls: Option<Arc<ServerConfig>>, answer: impl Fn(&Request) -> String + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let scheme = if tls.is_some() { "https" } else { "http" };
        let origin = format!("{scheme}://{}", listener.local_addr().unwrap());

        std::thread::spawn(move || {
            for stream in listener.incoming().map(Result::unwrap) {
                match &tls {
                    Some(tls) => serve(
                        StreamOwned::new(ServerConnection::new(Arc::clone(tls)).unwrap(), stream),
                        &answer,
                    ),
                    None => serve(stream, &answer),
                }
            }
        });
        Self { origin }
    }
}

fn serve(mut stream: impl Read + Write, answer: &impl Fn(&Request) -> String) {
    let lines = BufReader::new(&mut stream).lines().map_while(Result::ok);
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    let Some(target) = head.first().and_then(|line| line.split(' ').nth(1)) else { return };
    let header = |name| head.iter().find_map(|line| line.strip_prefix(name)).unwrap_or_default().to_owned();

    let response = answer(&Request {
        target: target.to_owned(),
        login: header("authorization: "),
        user_agent: header("user-agent: "),
    });
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let response = format!("HTTP/1.0 {head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(response.as_bytes()).and_then(|()| stream.flush()).unwrap();
}
