//! [`VaultClient`], which authenticates to Vault or OpenBao and keeps its token valid.
//!
//! The token comes from a file, or from an `AppRole` login with a role ID and a secret ID.
//!
//! `keep_alive` renews a renewable token after a third of its lifetime at the latest. After two thirds, a request
//! renews it first. The lock on `session` is held during each login and renewal, so concurrent requests wait for
//! the same token.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quartermaster_common::address::without_credentials;
use quartermaster_common::clock;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::Instant;
use url::Url;
use zeroize::Zeroizing;

use crate::lease::{LastRenewal, TokenLease, TokenLife, TokenProperties};
use crate::{
    HttpClient, HttpLimits, HttpResponse, IsPrivate, Method, RequestError, SetupError, is_confidential,
    read_credential,
};

/// Maximum size of a response, in bytes.
const MAX_BODY: usize = 16 * 1024 * 1024;
/// Maximum length of the server's messages in errors, in characters.
const MAX_MESSAGE: usize = 200;

/// The pause after a refused login. It grows up to the longest, because five failures in a row lock a role
/// for 15 minutes.
const FIRST_LOGIN_PAUSE: Duration = Duration::from_secs(30);
const MAX_LOGIN_PAUSE: Duration = Duration::from_mins(16);
/// The bounds of [`VaultClient::keep_alive_interval`].
const MIN_INTERVAL: Duration = Duration::from_millis(500);
const MAX_INTERVAL: Duration = Duration::from_secs(10);

/// How to log in. Credentials are read from files at each login and never passed as arguments.
#[derive(Debug, Clone)]
pub enum VaultAuth {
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

#[derive(Debug, Clone)]
pub struct VaultAccess {
    /// `https://HOST:PORT`. `http://` is only allowed for this machine.
    pub address: String,
    /// The mount or path that requests go to.
    pub path: String,
    pub auth: VaultAuth,
    pub namespace: Option<String>,
    /// PEM file with the trusted certificate authorities. If `None`, those of the system are used.
    pub ca: Option<PathBuf>,
    pub timeout: Duration,
    /// Decides whether a file with these permissions may hold a credential.
    pub is_private: IsPrivate,
    /// Whether a token has to be allowed to look itself up.
    pub needs_lookup: bool,
}

pub struct VaultClient {
    http: HttpClient,
    access: VaultAccess,
    base: Url,
    session: Mutex<Option<TokenLease>>,
    refused: Mutex<Option<RefusedLogin>>,
}

/// The last login with an `AppRole`, if the server refused it.
struct RefusedLogin {
    secret: Zeroizing<String>,
    error: RequestError,
    at: Instant,
    pause: Duration,
}

#[derive(Serialize)]
struct AppRole<'a> {
    role_id: &'a str,
    secret_id: &'a str,
}

impl VaultClient {
    /// Doesn't connect yet, but checks that the credential file can be read.
    pub fn new(access: VaultAccess) -> Result<Self, SetupError> {
        let base = api_base_url(&access.address)
            .ok_or_else(|| SetupError::Address(without_credentials(&access.address)))?;
        if access.path.split('/').any(|part| matches!(part, "" | "." | "..")) {
            return Err(SetupError::Mount(access.path));
        }
        let (VaultAuth::Token { file } | VaultAuth::AppRole { secret: file, .. }) = &access.auth;
        drop(read_credential(file, access.is_private)?);
        let http = HttpClient::new(
            &base,
            access.ca.as_deref(),
            HttpLimits { timeout: access.timeout, max_body: MAX_BODY },
        )?;
        Ok(Self { http, access, base, session: Mutex::default(), refused: Mutex::default() })
    }

    /// The address of something below [`VaultAccess::path`].
    pub fn url(&self, parts: &[&str]) -> Url {
        self.api_url(&[&[self.access.path.as_str()], parts].concat())
    }

    /// The address of any path of the API.
    pub fn api_url(&self, parts: &[&str]) -> Url {
        let mut url = self.base.clone();
        if let Ok(mut path) = url.path_segments_mut() {
            path.pop_if_empty().extend(parts.iter().flat_map(|part| part.split('/')));
        }
        url
    }

    /// Sends a request. If it is forbidden, logs in again and retries once, because the token may have
    /// expired.
    pub async fn send(
        &self,
        method: Method,
        url: &Url,
        body: Option<Bytes>,
    ) -> Result<HttpResponse, RequestError> {
        let token = self.token().await?;
        let response = self.request(method, url, Some(&token), body.clone()).await?;
        if response.0 != 403 {
            return Ok(response);
        }
        // Another request may have replaced the token already.
        self.session.lock().await.take_if(|session| session.token == token);
        let token = self.token().await?;
        self.request(method, url, Some(&token), body).await
    }

    async fn request(
        &self,
        method: Method,
        url: &Url,
        token: Option<&str>,
        body: Option<Bytes>,
    ) -> Result<HttpResponse, RequestError> {
        let headers: Vec<_> = [("x-vault-request", "true")]
            .into_iter()
            .chain(token.map(|token| ("x-vault-token", token)))
            .chain(self.access.namespace.as_deref().map(|namespace| ("x-vault-namespace", namespace)))
            .collect();

        let response = self.http.send(method, url, &headers, body).await?;
        if (300..400).contains(&response.0) {
            return Err(RequestError(format!(
                "Vault responded with a redirect (status {}), as a standby node does, and redirects are not \
                    followed, to protect the token: use the address of the active node or of a load balancer, \
                    or enable request forwarding on the standby",
                response.0
            )));
        }
        Ok(response)
    }

    /// For optional reads: the token may lack the permission, so a refusal causes no new login.
    pub async fn get_if_allowed(&self, url: &Url) -> Result<HttpResponse, RequestError> {
        let token = self.token().await?;
        self.request(Method::Get, url, Some(&token), None).await
    }

    /// Needs no token. False if the server doesn't say, as behind a proxy that only passes some paths.
    pub async fn is_sealed(&self) -> Result<bool, RequestError> {
        #[derive(Deserialize)]
        struct SealStatus {
            sealed: bool,
        }
        let (_, body) = self.request(Method::Get, &self.api_url(&["sys", "seal-status"]), None, None).await?;
        Ok(serde_json::from_slice::<SealStatus>(&body).is_ok_and(|status| status.sealed))
    }

    /// Renews the token if that is due. Call it again after [`Self::keep_alive_interval`], or an idle token
    /// expires.
    pub async fn keep_alive(&self) -> Result<TokenLife, RequestError> {
        let mut session = self.session.lock().await;
        let lease = match session.as_ref() {
            Some(current) => self.changed_token_from_file(current).await.unwrap_or_else(|| current.clone()),
            None => self.login().await?,
        };

        let lease = session.insert(lease);
        if lease.is_renewal_due() {
            *lease = self.refresh(lease).await?;
        }
        Ok(lease.life(clock::now().seconds()))
    }

    /// It leaves time for several attempts before the token expires.
    pub async fn keep_alive_interval(&self) -> Duration {
        match self.session.lock().await.as_ref() {
            Some(lease) if !lease.time_left().is_zero() => (lease.ttl / 6).clamp(MIN_INTERVAL, MAX_INTERVAL),
            _ => MAX_INTERVAL,
        }
    }

    /// A changed token is adopted at once, because it would expire unused while the old one works.
    async fn changed_token_from_file(&self, current: &TokenLease) -> Option<TokenLease> {
        let VaultAuth::Token { file } = &self.access.auth else { return None };
        if read_credential(file, self.access.is_private).ok()? == *current.token {
            return None;
        }

        // The file may be half written, so a token whose lookup has succeeded is only replaced by another such token.
        let new = self.login().await.ok()?;
        (new.properties.is_some() || current.properties.is_none()).then_some(new)
    }

    /// Returns the session's token. Renews it or logs in again if necessary.
    async fn token(&self) -> Result<Arc<Zeroizing<String>>, RequestError> {
        let mut session = self.session.lock().await;
        let lease = match session.as_ref() {
            Some(current) if current.is_about_to_expire() => self.refresh(current).await?,
            Some(current) => return Ok(Arc::clone(&current.token)),
            None => self.login().await?,
        };
        Ok(Arc::clone(&session.insert(lease).token))
    }

    /// Renews the token, or else logs in again.
    async fn refresh(&self, current: &TokenLease) -> Result<TokenLease, RequestError> {
        if current.may_be_renewable() {
            let url = self.api_url(&["auth", "token", "renew-self"]);
            let response = self
                .request(Method::Post, &url, Some(&current.token), Some(Bytes::from_static(b"{}")))
                .await?;

            // Near its maximum life, a token is renewed for less and less. An `AppRole` can get a new one.
            let is_role = matches!(self.access.auth, VaultAuth::AppRole { .. });
            let first_ttl = current.properties.map_or(0, |properties| properties.ttl);
            if let Ok(TokenLease { since, ttl, .. }) = parse_issued_token(&response)
                && (!is_role || ttl.as_secs() > first_ttl / 2)
            {
                return Ok(TokenLease { since, ttl, renewal: LastRenewal::Granted, ..current.clone() });
            }

            // Each login may use up a secret ID, so it waits until it is needed.
            if is_role && !current.is_about_to_expire() {
                return Ok(TokenLease { renewal: LastRenewal::Refused, ..current.clone() });
            }
        }

        let new = self.login().await?;
        // A token that is `NotTried` is due at once, because only a renewal shows whether renewal works. The
        // same token must not count as new, or it would be tried on every call.
        let renewal = if new.token == current.token { LastRenewal::Refused } else { LastRenewal::NotTried };
        Ok(TokenLease { renewal, ..new })
    }

    async fn login(&self) -> Result<TokenLease, RequestError> {
        let read = |file| {
            read_credential(file, self.access.is_private).map_err(|error| RequestError(error.to_string()))
        };
        match &self.access.auth {
            VaultAuth::Token { file } => {
                let token = read(file)?;
                let url = self.api_url(&["auth", "token", "lookup-self"]);
                let properties = match self.request(Method::Get, &url, Some(&token), None).await? {
                    (403, _) if !self.access.needs_lookup => None,
                    (status, body) => Some(parse_token_lookup(status, &body)?),
                };
                Ok(TokenLease::new(token, properties))
            }
            VaultAuth::AppRole { mount, role, secret } => {
                let secret = read(secret)?;
                let mut refused = self.refused.lock().await;
                // The pause only applies to the secret that was refused, so a corrected one is tried at once.
                let last = refused.as_ref().filter(|last| last.secret == secret);
                if let Some(last) = last.filter(|last| last.at.elapsed() < last.pause) {
                    return Err(last.error.clone());
                }
                let pause = last.map_or(FIRST_LOGIN_PAUSE, |last| (last.pause * 6).min(MAX_LOGIN_PAUSE));
                // JSON needs up to six bytes for one. A buffer that grows would leave an unwiped copy.
                let mut body = Zeroizing::new(Vec::with_capacity(role.len() + secret.len() * 6 + 64));
                // Writing to a vector cannot fail.
                let _ = serde_json::to_writer(&mut *body, &AppRole { role_id: role, secret_id: &secret });
                let url = self.api_url(&["auth", mount.as_str(), "login"]);
                let response = self.request(Method::Post, &url, None, Some(Bytes::from_owner(body))).await?;
                let session = parse_issued_token(&response);
                let error = session.as_ref().err().filter(|_| matches!(response.0, 400 | 403)).cloned();
                *refused = error.map(|error| RefusedLogin { secret, error, at: Instant::now(), pause });
                session
            }
        }
    }
}

fn api_base_url(address: &str) -> Option<Url> {
    let mut url = Url::parse(address).ok()?;
    let is_plain = url.username().is_empty() && url.password().is_none() && url.query().is_none();
    url.path_segments_mut().ok()?.pop_if_empty().push("v1");
    (is_plain && is_confidential(&url)).then_some(url)
}

/// The messages in an error response, in one line.
pub fn error_text(body: &[u8]) -> String {
    #[derive(Deserialize, Default)]
    struct Errors {
        errors: Option<Vec<String>>,
    }
    let errors = serde_json::from_slice::<Errors>(body).unwrap_or_default().errors.unwrap_or_default();
    errors.join("; ").chars().filter(|c| !c.is_control()).take(MAX_MESSAGE).collect()
}

fn parse_issued_token((status, body): &HttpResponse) -> Result<TokenLease, RequestError> {
    #[derive(Deserialize)]
    struct LoginReply {
        auth: IssuedToken,
    }
    #[derive(Deserialize)]
    struct IssuedToken {
        client_token: String,
        /// In seconds; 0 if the token doesn't expire.
        #[serde(default)]
        lease_duration: u64,
        #[serde(default)]
        renewable: bool,
    }
    match serde_json::from_slice(body) {
        Ok(LoginReply { auth }) if *status == 200 => {
            let properties = TokenProperties {
                ttl: auth.lease_duration,
                renewable: auth.renewable,
                ..TokenProperties::default()
            };
            Ok(TokenLease::new(Zeroizing::new(auth.client_token), Some(properties)))
        }
        _ => Err(RequestError(format!("the Vault login failed with status {status}"))),
    }
}

fn parse_token_lookup(status: u16, body: &[u8]) -> Result<TokenProperties, RequestError> {
    #[derive(Deserialize)]
    struct LookupReply {
        data: TokenProperties,
    }
    Err(RequestError(match (status, serde_json::from_slice(body)) {
        (200, Ok(LookupReply { data })) => return Ok(data),
        (200, Err(_)) => {
            "the response does not look like one from Vault or OpenBao; check the address".to_owned()
        }
        (403, _) => {
            "the Vault token is not valid, or its policy does not allow auth/token/lookup-self".to_owned()
        }
        (429, _) => "Vault is rate-limiting the client: too many requests".to_owned(),
        (503, _) => format!("Vault is sealed or not ready ({})", error_text(body)),
        _ => format!("Vault responded with status {status} ({})", error_text(body)),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_lookup_names_the_missing_permission() {
        let error = parse_token_lookup(403, br#"{"errors":["permission denied"]}"#).unwrap_err();
        assert!(error.0.ends_with("does not allow auth/token/lookup-self"), "{error}");
        let found = parse_token_lookup(200, br#"{"data":{"ttl":60,"renewable":true}}"#);
        assert_eq!(found, Ok(TokenProperties { ttl: 60, renewable: true, ..TokenProperties::default() }));
    }
}
