//! Stores values in the key-value store (version 2) of OpenBao or HashiCorp Vault. `wire` builds and parses messages, and
//! [`KvClient`] sends them over HTTPS.

pub(super) mod wire;

#[cfg(test)]
mod tests;

use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use quartermaster_runtime::text::causes;
use reqwest::header::HeaderValue;
use reqwest::redirect::Policy;
use reqwest::{Client, Method, Response};
use serde::Serialize;
use tokio::sync::Mutex;
use tokio::time::Instant;
use url::Url;
use zeroize::{Zeroize as _, Zeroizing};

use self::wire::OwnToken;
use crate::files::is_private;
use crate::vault::service::{ExternalStore, StoreReply};
use crate::vault::{ExternalError, ExternalMetadata, ExternalValue, ExternalVersion, SecretValue};

/// Timeout of a request. Below the five seconds that the vault's clients wait.
const LIMIT: Duration = Duration::from_secs(4);
const CONNECT_LIMIT: Duration = Duration::from_secs(2);
/// Maximum size of a response, in bytes.
const MAX_BODY: usize = 16 * 1024 * 1024;
/// Initial buffer size if the response has no content length.
const USUAL_BODY: usize = 64 * 1024;

/// The status and the body of a response.
type HttpResult = Result<(u16, Zeroizing<Vec<u8>>), ExternalError>;

/// A client for the key-value store.
pub struct KvClient {
    http: Client,
    pub settings: KvSettings,
    base: Url,
    session: Mutex<Option<KvSession>>,
}

#[derive(Clone)]
struct KvSession {
    token: HeaderValue,
    /// When to renew the token or log in again.
    until: Option<Instant>,
    is_renewable: bool,
}

#[derive(Serialize)]
struct AppRole<'a> {
    role_id: &'a str,
    secret_id: &'a str,
}

impl KvClient {
    /// Creates a client. Doesn't connect yet, but checks that the credential file can be read.
    pub fn new(settings: KvSettings) -> Result<Self, KvConfigError> {
        // Fails if another part of the process has already installed a provider.
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let base = base(&settings.address)?;
        let is_mount = |part: &str| !matches!(part, "" | "." | "..");
        if !settings.mount.split('/').all(is_mount) {
            return Err(KvConfigError::Mount(settings.mount));
        }
        let (KvAuth::Token { file } | KvAuth::AppRole { secret: file, .. }) = &settings.auth;
        drop(credential(file)?);
        // A redirect would send the token to another server, and a proxy would learn the names of secrets.
        let mut http = Client::builder()
            .redirect(Policy::none())
            .referer(false)
            .no_proxy()
            .connect_timeout(CONNECT_LIMIT)
            .timeout(LIMIT);
        if let Some(path) = &settings.ca {
            let name = || path.display().to_string();
            let pem = std::fs::read(path).map_err(|source| KvConfigError::File { path: name(), source })?;
            let found = reqwest::Certificate::from_pem_bundle(&pem).unwrap_or_default();
            if found.is_empty() {
                return Err(KvConfigError::Certificates { path: name() });
            }
            http = http.tls_certs_only(found);
        }
        let http = http.build().map_err(|error| KvConfigError::Client(error.to_string()))?;
        Ok(Self { http, settings, base, session: Mutex::default() })
    }

    fn url(&self, verb: &str, name: &str) -> Result<Url, ExternalError> {
        // Dots would lead to another path, and the store trims whitespace.
        let is_plain = |part: &str| !matches!(part, "" | "." | "..") && part.trim() == part;
        if !name.split('/').all(is_plain) {
            return Err(ExternalError::Refused(format!("{name} is not a valid name in the key-value store")));
        }
        Ok(self.api_url(&[&self.settings.mount, verb, name]))
    }

    /// Sends a request. If it is forbidden, logs in again and retries once, because the token may have expired.
    async fn send(&self, method: Method, url: &Url, body: Option<Bytes>) -> HttpResult {
        let token = self.token().await?;
        let answer = self.send_request(method.clone(), url, Some(&token), body.clone()).await?;
        if answer.0 != 403 {
            return Ok(answer);
        }
        self.session.lock().await.take_if(|session| session.token == token);
        let token = self.token().await?;
        self.send_request(method, url, Some(&token), body).await
    }

    async fn send_request(
        &self,
        method: Method,
        url: &Url,
        token: Option<&HeaderValue>,
        body: Option<Bytes>,
    ) -> HttpResult {
        let mut request = self.http.request(method, url.clone()).header("x-vault-request", "true");
        if let Some(token) = token {
            request = request.header("x-vault-token", token.clone());
        }
        if let Some(body) = body {
            request = request.header("content-type", "application/json").body(body);
        }
        let answer = request.send().await.map_err(unavailable)?;
        let status = answer.status().as_u16();
        Ok((status, read_body(answer).await?))
    }

    /// Returns the session's token. Renews it or logs in again if necessary.
    async fn token(&self) -> Result<HeaderValue, ExternalError> {
        let mut session = self.session.lock().await;
        if let Some(held) =
            session.as_ref().filter(|held| held.until.is_none_or(|until| Instant::now() < until))
        {
            return Ok(held.token.clone());
        }
        if let Some(held) = session.as_ref().filter(|held| held.is_renewable) {
            let url = self.api_url(&["auth", "token", "renew-self"]);
            let renewed = self
                .send_request(Method::POST, &url, Some(&held.token), Some(Bytes::from_static(b"{}")))
                .await?;
            if let Ok(lease) = wire::login(renewed.0, &renewed.1) {
                let renewed = KvSession { until: renewal_time(lease.lease_duration), ..held.clone() };
                drop(Zeroizing::new(lease.client_token));
                return Ok(session.insert(renewed).token.clone());
            }
        }
        let made = self.login().await?;
        Ok(session.insert(made).token.clone())
    }

    async fn login(&self) -> Result<KvSession, ExternalError> {
        let unreadable = |error: KvConfigError| ExternalError::unavailable(error.to_string());
        match &self.settings.auth {
            KvAuth::Token { file } => {
                let token = header(&credential(file).map_err(unreadable)?)?;
                let url = self.api_url(&["auth", "token", "lookup-self"]);
                let (status, body) = self.send_request(Method::GET, &url, Some(&token), None).await?;
                let OwnToken { ttl, renewable } = wire::own_token(status, &body)?;
                Ok(KvSession { token, until: renewal_time(ttl), is_renewable: renewable })
            }
            KvAuth::AppRole { mount, role, secret } => {
                let secret = credential(secret).map_err(unreadable)?;
                let mut body = Zeroizing::new(Vec::with_capacity(role.len() + secret.len() * 6 + 64));
                let _ = serde_json::to_writer(&mut *body, &AppRole { role_id: role, secret_id: &secret });
                let url = self.api_url(&["auth", mount.as_str(), "login"]);
                let (status, body) =
                    self.send_request(Method::POST, &url, None, Some(Bytes::from_owner(body))).await?;
                let lease = wire::login(status, &body)?;
                let token = header(&Zeroizing::new(lease.client_token))?;
                Ok(KvSession { token, until: renewal_time(lease.lease_duration), is_renewable: false })
            }
        }
    }

    fn api_url(&self, parts: &[&str]) -> Url {
        let mut url = self.base.clone();
        if let Ok(mut path) = url.path_segments_mut() {
            path.pop_if_empty().extend(parts.iter().flat_map(|part| part.split('/')));
        }
        url
    }
}

impl ExternalStore for KvClient {
    fn read<'a>(&'a self, name: &'a str) -> StoreReply<'a, ExternalValue> {
        Box::pin(async move {
            let (status, body) = self.send(Method::GET, &self.url("data", name)?, None).await?;
            wire::read(status, &body)
        })
    }

    fn metadata<'a>(&'a self, name: &'a str) -> StoreReply<'a, ExternalMetadata> {
        Box::pin(async move {
            let (status, body) = self.send(Method::GET, &self.url("metadata", name)?, None).await?;
            wire::metadata(status, &body)
        })
    }

    fn list<'a>(&'a self, folder: &'a str) -> StoreReply<'a, Vec<String>> {
        Box::pin(async move {
            let mut url = self.url("metadata", folder)?;
            url.set_query(Some("list=true"));
            let (status, body) = self.send(Method::GET, &url, None).await?;
            wire::names(status, &body)
        })
    }

    fn write<'a>(
        &'a self,
        name: &'a str,
        value: &'a SecretValue,
        last: u64,
    ) -> StoreReply<'a, ExternalVersion> {
        Box::pin(async move {
            // The buffer is wiped when its last reference is dropped.
            let body = Bytes::from_owner(wire::write(value, last));
            let (status, body) = self.send(Method::POST, &self.url("data", name)?, Some(body)).await?;
            wire::written(status, &body)
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> StoreReply<'a, ()> {
        Box::pin(async move {
            let (status, body) = self.send(Method::DELETE, &self.url("metadata", name)?, None).await?;
            wire::done(status, &body)
        })
    }

    fn poll_interval(&self) -> Duration {
        self.settings.poll
    }
}

/// When to renew a token with this lifetime: after two thirds of it. `None` if it doesn't expire.
fn renewal_time(seconds: u64) -> Option<Instant> {
    (seconds > 0).then(|| Instant::now() + Duration::from_secs(seconds) * 2 / 3)
}

fn header(token: &str) -> Result<HeaderValue, ExternalError> {
    let mut value =
        HeaderValue::from_str(token).map_err(|_| ExternalError::unavailable("the token is not valid"))?;
    value.set_sensitive(true);
    Ok(value)
}

fn base(address: &str) -> Result<Url, KvConfigError> {
    let bad = || KvConfigError::Address(address.to_owned());
    let mut url = Url::parse(address).map_err(|_| bad())?;
    let is_here = match url.host() {
        Some(url::Host::Ipv4(host)) => host.is_loopback(),
        Some(url::Host::Ipv6(host)) => host.is_loopback(),
        Some(url::Host::Domain(host)) => host == "localhost",
        None => false,
    };
    let is_plain = url.username().is_empty() && url.password().is_none() && url.query().is_none();
    if !(url.scheme() == "https" || url.scheme() == "http" && is_here) || !is_plain {
        return Err(bad());
    }
    url.path_segments_mut().map_err(|()| bad())?.pop_if_empty().push("v1");
    Ok(url)
}

/// Reads the whole body into a buffer that is wiped when dropped. The HTTP library's own buffers are wiped where possible.
async fn read_body(mut answer: Response) -> Result<Zeroizing<Vec<u8>>, ExternalError> {
    let room = answer.content_length().and_then(|length| usize::try_from(length).ok()).unwrap_or(USUAL_BODY);
    let mut body = Zeroizing::new(Vec::with_capacity(room.min(MAX_BODY)));
    while let Some(chunk) = answer.chunk().await.map_err(unavailable)? {
        if body.len() + chunk.len() > MAX_BODY {
            return Err(ExternalError::unavailable("its response is too large"));
        }
        body.extend_from_slice(&chunk);
        if let Ok(mut chunk) = chunk.try_into_mut() {
            chunk.as_mut().zeroize();
        }
    }
    Ok(body)
}

fn unavailable(error: reqwest::Error) -> ExternalError {
    // The URL may contain the name of a secret.
    ExternalError::unavailable(causes(&error.without_url()))
}

/// Maximum size of a credential file, in bytes.
const MAX_CREDENTIAL: u64 = 64 * 1024;
/// Default interval between checks for changes made by others.
const POLL_EVERY: Duration = Duration::from_secs(30);

#[derive(Debug, Clone)]
pub struct KvSettings {
    /// `https://HOST:PORT`. `http://` is only allowed for this machine.
    pub address: String,
    /// Mount path of the key-value store (version 2).
    pub mount: String,
    pub auth: KvAuth,
    /// PEM file with the trusted certificate authorities. If `None`, those of the system are used.
    pub ca: Option<PathBuf>,
    /// Interval between checks for changes made by others.
    pub poll: Duration,
}

impl KvSettings {
    /// Settings with defaults for the other fields.
    pub const fn new(address: String, mount: String, auth: KvAuth) -> Self {
        Self { address, mount, auth, ca: None, poll: POLL_EVERY }
    }
}

/// How the vault logs in. Credentials are read from files at each login and never passed as arguments.
#[derive(Debug, Clone)]
pub enum KvAuth {
    /// With a token, which is renewed if possible.
    Token { file: PathBuf },
    AppRole {
        /// The mount path, usually `approle`.
        mount: String,
        role: String,
        /// The file with the secret ID.
        secret: PathBuf,
    },
}

/// Errors in the configuration of the key-value store.
#[derive(Debug, thiserror::Error)]
pub enum KvConfigError {
    /// The address is invalid, or would send secrets without encryption.
    #[error(
        "`{0}` is not a valid address of a key-value store: write https://HOST:PORT, or http:// for one on this machine"
    )]
    Address(String),
    #[error("`{0}` is not a valid mount of a key-value store")]
    Mount(String),
    #[error("cannot use {path}")]
    File { path: String, source: std::io::Error },
    /// Other users have access to the credential file.
    #[error("{path} has mode {mode:04o}, but a credential's file must have 0400 or 0600")]
    TooOpen { path: String, mode: u32 },
    /// The file contains no valid certificates.
    #[error("{path} does not contain PEM certificates")]
    Certificates { path: String },
    #[error("could not set up the HTTPS client: {0}")]
    Client(String),
}

/// Reads a credential from a file with a single line. Only the owner may have access.
fn credential(path: &Path) -> Result<Zeroizing<String>, KvConfigError> {
    let file = |source| KvConfigError::File { path: path.display().to_string(), source };
    let handle = std::fs::File::open(path).map_err(file)?;
    let about = handle.metadata().map_err(file)?;
    let mode = about.permissions().mode() & 0o7777;
    if !is_private(path, mode) {
        return Err(KvConfigError::TooOpen { path: path.display().to_string(), mode });
    }
    // Reserve one extra byte, so that the buffer doesn't grow and leave copies in memory.
    let room = usize::try_from(about.len().min(MAX_CREDENTIAL)).unwrap_or_default() + 1;
    let mut text = Zeroizing::new(String::with_capacity(room));
    handle.take(MAX_CREDENTIAL).read_to_string(&mut text).map_err(file)?;
    let length = text.trim_end_matches(['\r', '\n']).len();
    text.truncate(length);
    Ok(text)
}
