//! Decides whether a request may read or make changes, by its token, session and origin.
//!
//! There are two optional tokens: the admin token allows changes, and the read token only allows reading. Nobody
//! reads without one of them, unless `web.anonymous_read` is set. Programs send a token with each request. Browsers
//! exchange it for a session cookie, and their forms carry the session's CSRF token.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_web::HttpRequest;
use actix_web::http::StatusCode;
use actix_web::http::header::{AUTHORIZATION, AsHeaderName, COOKIE, HOST, ORIGIN};
use parking_lot::Mutex;
use secrecy::{ExposeSecret as _, SecretString};
use subtle::ConstantTimeEq as _;

use super::sessions::{LoginSession, Permission, SecretDigest, Sessions};

/// Random bytes in a session ID and in a CSRF token.
const RANDOM_BYTES: usize = 32;
/// Delay of the response to a wrong token. Correct tokens are never delayed, even if someone guesses tokens from the
/// same address; the length of the tokens protects against guessing.
const WRONG_TOKEN_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Denied {
    /// The `Host` header contains a name that isn't allowed.
    Misdirected,
    NoToken,
    WrongToken,
    /// The token or session only allows reading.
    ReadOnly,
    /// The form was not sent by a page of this session.
    ForeignForm,
    /// No admin token is configured.
    ChangesDisabled,
    /// The token file can't be read; the reason is in the log.
    TokenFileUnusable,
}

impl Denied {
    pub(super) fn message(&self) -> &'static str {
        match self {
            Self::Misdirected => {
                "the host name in the request is not allowed: use the IP address, or add the name to `web.names` in the configuration"
            }
            Self::NoToken => "a token is required, see docs/control.md#access",
            Self::WrongToken => "the token is wrong",
            Self::ReadOnly => "the read token does not allow changes; use the admin token",
            Self::ForeignForm => "the form does not belong to this session: open its page and try again",
            Self::ChangesDisabled => {
                "changes are disabled: no admin token is configured (`web.admin_token_file`)"
            }
            Self::TokenFileUnusable => {
                "this instance cannot use its web token file; see the instance's log for the reason"
            }
        }
    }

    /// A stable code for programs.
    pub(super) const fn code(&self) -> &'static str {
        match self {
            Self::Misdirected => "misdirected",
            Self::NoToken => "no_token",
            Self::WrongToken => "wrong_token",
            Self::ReadOnly => "read_only",
            Self::ForeignForm => "foreign_form",
            Self::ChangesDisabled => "no_admin_token",
            Self::TokenFileUnusable => "token_unusable",
        }
    }

    pub(super) const fn status(&self) -> StatusCode {
        match self {
            Self::Misdirected => StatusCode::MISDIRECTED_REQUEST,
            Self::NoToken | Self::WrongToken => StatusCode::UNAUTHORIZED,
            Self::ReadOnly | Self::ForeignForm | Self::ChangesDisabled => StatusCode::FORBIDDEN,
            Self::TokenFileUnusable => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

/// The sender of a request that may read.
#[derive(Clone, Default)]
pub(super) struct Visitor {
    /// The session, if the request has a valid session cookie.
    pub session: Option<LoginSession>,
}

impl Visitor {
    /// The session if it allows changes.
    pub(super) fn admin(&self) -> Option<&LoginSession> {
        self.session.as_ref().filter(|session| session.permission == Permission::Admin)
    }
}

/// What an event stream was opened with. The stream ends when that is no longer valid.
pub(super) enum StreamCredential {
    Anonymous,
    /// The session ID from the cookie.
    Session(SecretString),
    Token(SecretDigest),
}

#[derive(Clone, Default)]
pub(crate) struct AccessSettings {
    /// The token that allows changes; `None` disables changes.
    pub admin: Option<TokenSource>,
    /// The token that only allows reading.
    pub read: Option<TokenSource>,
    /// Everybody may read without a token.
    pub anonymous_read: bool,
    /// Host names allowed in requests, in addition to IP addresses and `localhost`.
    pub names: Vec<String>,
    /// True if the listener itself uses TLS.
    pub tls: bool,
}

/// Checks requests, and keeps the sessions.
pub(super) struct AccessControl {
    settings: AccessSettings,
    cookie_name: String,
    sessions: Mutex<Sessions>,
}

fn header(request: &HttpRequest, name: impl AsHeaderName) -> Option<&str> {
    request.headers().get(name).and_then(|value| value.to_str().ok())
}

/// The requested host name. An absolute URL in the request line takes precedence over the `Host` header.
fn host(request: &HttpRequest) -> &str {
    let authority = request.uri().authority().map(actix_web::http::uri::Authority::as_str);
    authority.or_else(|| header(request, HOST)).unwrap_or_default()
}

/// The bearer token in the `Authorization` header. Other schemes are ignored, because a proxy may pass on
/// credentials of its own.
fn bearer_token(request: &HttpRequest) -> Option<&str> {
    let (scheme, token) = header(request, AUTHORIZATION)?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(token)
}

fn address(request: &HttpRequest) -> IpAddr {
    request.peer_addr().map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), |address| address.ip())
}

fn random_hex() -> Option<String> {
    let mut bytes = [0_u8; RANDOM_BYTES];
    aws_lc_rs::rand::fill(&mut bytes).ok()?;
    Some(hex::encode(bytes))
}

impl AccessControl {
    /// Starts without sessions. The port is part of the cookie name, because browsers share cookies between
    /// ports of the same host.
    pub(super) fn new(settings: AccessSettings, port: u16) -> Self {
        let prefix = if settings.tls { "__Host-" } else { "" };
        Self { settings, cookie_name: format!("{prefix}quartermaster-{port}"), sessions: Mutex::default() }
    }

    pub(crate) const fn has_admin(&self) -> bool {
        self.settings.admin.is_some()
    }

    pub(super) const fn has_any_token(&self) -> bool {
        self.has_admin() || self.settings.read.is_some()
    }

    /// Refuses unknown host names, which protects against DNS rebinding. With TLS, browsers already check the
    /// name against the certificate.
    pub(crate) fn check_host(&self, request: &HttpRequest) -> Result<(), Denied> {
        let host = host(request);
        if self.settings.tls || is_allowed_host(host, &self.settings.names) {
            Ok(())
        } else {
            Err(Denied::Misdirected)
        }
    }

    /// The visitor of a page, whether or not they may read.
    pub(crate) fn visitor(&self, request: &HttpRequest) -> Result<Visitor, Denied> {
        self.find_visitor(request, true)
    }

    fn find_visitor(&self, request: &HttpRequest, extends_session: bool) -> Result<Visitor, Denied> {
        self.check_host(request)?;

        let session = self.session_id_of(request).and_then(|id| self.find_session(id, extends_session));
        Ok(Visitor { session })
    }

    fn find_session(&self, id: &str, extends_session: bool) -> Option<LoginSession> {
        self.sessions
            .lock()
            .find(id, Instant::now(), extends_session, |permission| self.token_digest(permission))
    }

    /// The visitor, if they may read.
    pub(super) async fn require_reader(&self, request: &HttpRequest) -> Result<Visitor, Denied> {
        // With a valid token, the host name doesn't matter: a DNS rebinding attack doesn't know the token.
        if self.has_any_token() && self.bearer_permission(request).await?.is_some() {
            return Ok(Visitor::default());
        }
        self.require_read_access(self.visitor(request)?)
    }

    /// Like [`AccessControl::require_reader`], but doesn't extend the session.
    pub(super) async fn require_stream_reader(
        &self,
        request: &HttpRequest,
    ) -> Result<(Visitor, StreamCredential), Denied> {
        if let Some(token) = bearer_token(request).filter(|_| self.has_any_token()) {
            self.check_token(request, token).await?;
            return Ok((
                Visitor::default(),
                StreamCredential::Token(SecretDigest::of(token.trim().as_bytes())),
            ));
        }

        let visitor = self.require_read_access(self.find_visitor(request, false)?)?;
        let id = self.session_id_of(request).filter(|_| visitor.session.is_some());
        Ok((visitor, id.map_or(StreamCredential::Anonymous, |id| StreamCredential::Session(id.into()))))
    }

    /// False once the session has ended, or the token has been replaced.
    pub(super) fn is_valid(&self, credential: &StreamCredential) -> bool {
        match credential {
            StreamCredential::Anonymous => self.settings.anonymous_read,
            StreamCredential::Session(id) => self.find_session(id.expose_secret(), false).is_some(),
            StreamCredential::Token(presented) => [Permission::Admin, Permission::Read]
                .into_iter()
                .any(|permission| self.token_digest(permission).is_some_and(|token| token.equals(presented))),
        }
    }

    fn require_read_access(&self, visitor: Visitor) -> Result<Visitor, Denied> {
        if self.settings.anonymous_read || visitor.session.is_some() {
            Ok(visitor)
        } else {
            Err(Denied::NoToken)
        }
    }

    /// The session that sent a form, if it may make changes.
    pub(super) fn require_admin_form(
        &self,
        request: &HttpRequest,
        csrf: &str,
    ) -> Result<LoginSession, Denied> {
        if !self.has_admin() {
            return Err(Denied::ChangesDisabled);
        }

        let session = self.form_session(request, csrf)?;
        match session.permission {
            Permission::Admin => Ok(session),
            Permission::Read => Err(Denied::ReadOnly),
        }
    }

    /// The session that sent a form, checked with its CSRF token.
    fn form_session(&self, request: &HttpRequest, csrf: &str) -> Result<LoginSession, Denied> {
        let session = self.visitor(request)?.session.ok_or(Denied::NoToken)?;
        let is_valid = bool::from(session.csrf.as_bytes().ct_eq(csrf.as_bytes()));
        if is_valid && is_same_site_request(request) { Ok(session) } else { Err(Denied::ForeignForm) }
    }

    /// Checks that an API request has the admin token. Cookies are ignored.
    pub(crate) async fn require_api_admin(&self, request: &HttpRequest) -> Result<(), Denied> {
        if !self.has_admin() {
            return Err(Denied::ChangesDisabled);
        }

        match self.bearer_permission(request).await? {
            Some(Permission::Admin) => Ok(()),
            Some(Permission::Read) => Err(Denied::ReadOnly),
            None => Err(Denied::NoToken),
        }
    }

    /// Creates a session for a token from the login form. Returns the digest of its ID, and the `Set-Cookie` header.
    pub(super) async fn login(
        &self,
        request: &HttpRequest,
        token: &str,
        who: &str,
    ) -> Result<(SecretDigest, String), Denied> {
        self.check_host(request)?;
        if !is_same_site_request(request) {
            return Err(Denied::ForeignForm);
        }
        let permission = self.check_token(request, token).await?;

        if let Some(previous_id) = self.session_id_of(request) {
            self.sessions.lock().close(previous_id);
        }

        let id = random_hex().ok_or(Denied::TokenFileUnusable)?;
        let csrf = random_hex().ok_or(Denied::TokenFileUnusable)?;
        let cookie = self.set_cookie(&id, "");
        let presented = SecretDigest::of(token.trim().as_bytes());
        self.sessions.lock().open(&id, csrf, who, permission, presented, Instant::now());

        tracing::info!(component = "web", address = %address(request), who, right = ?permission, "Logged in");
        Ok((SecretDigest::of(id.as_bytes()), cookie))
    }

    /// Ends the session. Returns the `Set-Cookie` header that deletes the cookie.
    pub(super) fn logout(&self, request: &HttpRequest, csrf: &str) -> Result<String, Denied> {
        let session = self.form_session(request, csrf)?;
        if let Some(id) = self.session_id_of(request) {
            self.sessions.lock().close(id);
        }

        tracing::info!(component = "web", address = %address(request), who = session.who, "Logged out");
        Ok(self.set_cookie("", "; Max-Age=0"))
    }

    /// The permission granted by the bearer token, if the request has one.
    async fn bearer_permission(&self, request: &HttpRequest) -> Result<Option<Permission>, Denied> {
        match bearer_token(request) {
            Some(token) => self.check_token(request, token).await.map(Some),
            None => Ok(None),
        }
    }

    /// The permission granted by this token.
    async fn check_token(&self, request: &HttpRequest, token: &str) -> Result<Permission, Denied> {
        if !self.has_any_token() {
            return Err(Denied::ChangesDisabled);
        }

        let presented = SecretDigest::of(token.trim().as_bytes());
        let admin = self.token_digest(Permission::Admin);
        let read = self.token_digest(Permission::Read);

        // Always compare both, so that the duration reveals nothing.
        let is_admin = admin.is_some_and(|admin| admin.equals(&presented));
        let is_read = read.is_some_and(|read| read.equals(&presented));
        if is_admin || is_read {
            return Ok(if is_admin { Permission::Admin } else { Permission::Read });
        }
        if admin.is_none() && read.is_none() {
            return Err(Denied::TokenFileUnusable);
        }

        tracing::warn!(component = "web", address = %address(request), "Rejected a wrong token");
        tokio::time::sleep(WRONG_TOKEN_DELAY).await;
        Err(Denied::WrongToken)
    }

    /// The digest of the token that currently grants this permission.
    fn token_digest(&self, permission: Permission) -> Option<SecretDigest> {
        let (source, key) = match permission {
            Permission::Admin => (self.settings.admin.as_ref()?, "web.admin_token_file"),
            Permission::Read => (self.settings.read.as_ref()?, "web.read_token_file"),
        };

        match source() {
            Ok(token) => Some(SecretDigest::of(token.expose_secret().as_bytes())),
            Err(error) => {
                let error = quartermaster_common::text::chain(&error);
                tracing::error!(component = "web", key, "The token file cannot be used: {error}");
                None
            }
        }
    }

    /// Whether the browser has had a session, which may have ended.
    pub(super) fn has_session_cookie(&self, request: &HttpRequest) -> bool {
        self.session_id_of(request).is_some()
    }

    fn session_id_of<'a>(&self, request: &'a HttpRequest) -> Option<&'a str> {
        let cookies = header(request, COOKIE)?.split(';').filter_map(|pair| pair.trim().split_once('='));
        let mut session_cookies =
            cookies.filter(|(name, value)| *name == self.cookie_name && value.len() == RANDOM_BYTES * 2);
        session_cookies.next().map(|(_, value)| value)
    }

    fn set_cookie(&self, id: &str, attributes: &str) -> String {
        let secure = if self.settings.tls { "; Secure" } else { "" };
        format!("{}={id}; Path=/; HttpOnly; SameSite=Strict{secure}{attributes}", self.cookie_name)
    }
}

fn is_same_site_request(request: &HttpRequest) -> bool {
    let origin = request.headers().get(ORIGIN).map(|origin| origin.to_str().unwrap_or("null"));
    is_same_site(host(request), origin, header(request, "sec-fetch-site"))
}

/// False if these headers (`Host`, `Origin` and `Sec-Fetch-Site`) show that another site sent the request.
/// Some browsers send none of the last two; then only the CSRF token protects the form.
fn is_same_site(host: &str, origin: Option<&str>, fetch_site: Option<&str>) -> bool {
    let is_same_fetch_site = fetch_site.is_none_or(|site| matches!(site, "same-origin" | "none"));
    let is_same_origin = origin.is_none_or(|origin| {
        // Ignore the scheme, which differs behind a proxy that terminates TLS.
        let authority = origin.strip_prefix("https://").or_else(|| origin.strip_prefix("http://"));
        authority.is_some_and(|authority| authority.eq_ignore_ascii_case(host))
    });
    is_same_fetch_site && is_same_origin
}

/// True if this `Host` header is allowed: an IP address, `localhost` or a configured name. Any other name
/// could belong to a DNS rebinding attack.
fn is_allowed_host(host: &str, names: &[String]) -> bool {
    let host = without_port(host).trim_end_matches('.');
    host.parse::<IpAddr>().is_ok()
        || host.eq_ignore_ascii_case("localhost")
        || names.iter().any(|name| host.eq_ignore_ascii_case(name))
}

/// The name or address in a `Host` header. An IPv6 address is written in brackets there.
fn without_port(host: &str) -> &str {
    if let Some(rest) = host.strip_prefix('[')
        && let Some((address, _)) = rest.split_once(']')
    {
        return address;
    }
    host.split_once(':').map_or(host, |(name, _)| name)
}

/// Minimum length of a token. 16 random characters can't be guessed.
pub(crate) const MIN_TOKEN: usize = 16;
pub(crate) const MAX_TOKEN: usize = 1024;

#[derive(Debug, thiserror::Error)]
pub(crate) enum TokenFileError {
    #[error("the token file cannot be read")]
    Unreadable(#[source] std::io::Error),
    #[error("the path is not a file")]
    NoFile,
    /// The file grants too many permissions: writing for the group, or any access for others.
    #[error("other users on this machine can read or change the token file (mode {mode:04o})")]
    Open { mode: u32 },
    #[error("the token file must contain one line of visible ASCII characters")]
    NoText,
    /// The token is too short to be safe, or too long.
    #[error("the token has {length} characters, but must have {MIN_TOKEN} to {MAX_TOKEN}")]
    Length { length: usize },
}

/// Reads a token for each use, so that changes of its file take effect immediately.
pub(crate) type TokenSource = Arc<dyn Fn() -> Result<SecretString, TokenFileError> + Send + Sync>;

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn addresses_localhost_and_our_names_are_ours() {
        let names = ["prov1.example.net".to_owned()];
        for host in [
            "127.0.0.1:9090",
            "[::1]:9090",
            "localhost",
            "LOCALHOST:1",
            "Prov1.Example.net:9090",
            "prov1.example.net.",
        ] {
            assert!(is_allowed_host(host, &names), "{host}");
        }
        for host in
            ["", "evil.example", "127.0.0.1.evil.example", "localhost.evil.example:9090", "[::1", "prov1"]
        {
            assert!(!is_allowed_host(host, &names), "{host}");
        }
    }

    fn check(origin: Option<&str>, fetch_site: Option<&str>, expected: bool) {
        assert_eq!(is_same_site("prov1:9090", origin, fetch_site), expected, "{origin:?} {fetch_site:?}");
    }

    #[test]
    fn a_form_from_another_site_is_told_apart() {
        check(None, None, true);
        check(Some("http://prov1:9090"), None, true);
        check(Some("https://PROV1:9090"), Some("same-origin"), true);
        check(None, Some("none"), true);
        check(Some("http://evil.example"), None, false);
        check(Some("http://prov1:9091"), None, false);
        check(Some("null"), None, false);
        check(Some("prov1:9090"), None, false);
        check(None, Some("cross-site"), false);
        check(None, Some("same-site"), false);
        check(Some("http://prov1:9090"), Some("cross-site"), false);
    }
}
