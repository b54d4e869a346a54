//! Stores values in the key-value store (version 2) of OpenBao or HashiCorp Vault. `wire` builds and parses
//! messages, and [`KvClient`] sends them over HTTPS.

pub(super) mod wire;

#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
pub(crate) use quartermaster_vault_client::SetupError as KvConfigError;
pub use quartermaster_vault_client::VaultAuth as KvAuth;
use quartermaster_vault_client::{HttpResponse, Method, TokenLife, VaultAccess, VaultClient};
use url::Url;

use crate::local::private::is_private;
use crate::vault::service::{ExternalStore, StoreReply};
use crate::vault::{ExternalError, ExternalMetadata, ExternalValue, ExternalVersion, SecretValue};

/// Timeout of a request. Below the five seconds that the vault's clients wait.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// A client for the key-value store.
pub struct KvClient {
    client: VaultClient,
    pub settings: KvSettings,
}

impl KvClient {
    /// Creates a client. Doesn't connect yet, but checks that the credential file can be read.
    pub fn new(settings: KvSettings) -> Result<Self, KvConfigError> {
        let KvSettings { address, mount, auth, ca, namespace, .. } = settings.clone();
        let access = VaultAccess {
            address,
            path: mount,
            auth,
            namespace,
            ca,
            timeout: REQUEST_TIMEOUT,
            is_private,
            // A token that may not look itself up is refused.
            needs_lookup: true,
        };
        Ok(Self { client: VaultClient::new(access)?, settings })
    }

    /// The URL of a name below `endpoint`, which is `data` or `metadata`.
    fn url(&self, endpoint: &str, name: &str) -> Result<Url, ExternalError> {
        // Dots would lead to another path, and the store trims whitespace.
        let is_plain = |part: &str| !matches!(part, "" | "." | "..") && part.trim() == part;
        if !name.split('/').all(is_plain) {
            return Err(ExternalError::Refused(format!("{name} is not a valid name in the key-value store")));
        }

        Ok(self.client.url(&[endpoint, name]))
    }

    async fn send(
        &self,
        method: Method,
        url: &Url,
        body: Option<Bytes>,
    ) -> Result<HttpResponse, ExternalError> {
        self.client.send(method, url, body).await.map_err(|error| ExternalError::Unavailable(error.0))
    }

    /// Renews the token once. Returns a warning if that fails, or if the token will expire anyway.
    async fn renew_token(&self) -> Option<String> {
        let has_fixed_token = matches!(self.settings.auth, KvAuth::Token { .. });

        match self.client.keep_alive().await {
            Err(error) => Some(format!("could not renew the token for the key-value store: {error}")),
            // Other methods can log in again when their token ends.
            Ok(TokenLife::EndsIn(_)) if has_fixed_token => Some(
                "the token for the key-value store will expire despite renewals: use a periodic token"
                    .to_owned(),
            ),
            Ok(_) => None,
        }
    }
}

impl ExternalStore for KvClient {
    fn read<'a>(&'a self, name: &'a str) -> StoreReply<'a, ExternalValue> {
        Box::pin(async move {
            let (status, body) = self.send(Method::Get, &self.url("data", name)?, None).await?;
            wire::read(status, &body)
        })
    }

    fn metadata<'a>(&'a self, name: &'a str) -> StoreReply<'a, ExternalMetadata> {
        Box::pin(async move {
            let (status, body) = self.send(Method::Get, &self.url("metadata", name)?, None).await?;
            wire::metadata(status, &body)
        })
    }

    fn list<'a>(&'a self, directory: &'a str) -> StoreReply<'a, Vec<String>> {
        Box::pin(async move {
            let mut url = self.url("metadata", directory)?;
            url.set_query(Some("list=true"));

            let (status, body) = self.send(Method::Get, &url, None).await?;
            wire::names(status, &body)
        })
    }

    /// Writes with compare-and-set: it fails unless `last` is still the latest version.
    fn write<'a>(
        &'a self,
        name: &'a str,
        value: &'a SecretValue,
        last: u64,
    ) -> StoreReply<'a, ExternalVersion> {
        Box::pin(async move {
            // The buffer is wiped when its last reference is dropped.
            let body = Bytes::from_owner(wire::write(value, last));
            let (status, body) = self.send(Method::Post, &self.url("data", name)?, Some(body)).await?;
            wire::written(status, &body)
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> StoreReply<'a, ()> {
        Box::pin(async move {
            // Deleting the metadata removes all versions. Below `data`, the latest would only be hidden.
            let (status, body) = self.send(Method::Delete, &self.url("metadata", name)?, None).await?;
            wire::done(status, &body)
        })
    }

    fn poll_interval(&self) -> Duration {
        self.settings.poll
    }

    fn keep_token_valid(&self) -> StoreReply<'_, ()> {
        Box::pin(async move {
            let mut last_warning = None;
            loop {
                let warning = self.renew_token().await;
                if warning != last_warning
                    && let Some(warning) = &warning
                {
                    tracing::warn!("{warning}");
                }

                last_warning = warning;
                tokio::time::sleep(self.client.keep_alive_interval().await).await;
            }
        })
    }
}

/// Default interval between checks for changes made by others.
const POLL_EVERY: Duration = Duration::from_secs(30);

#[derive(Debug, Clone)]
pub struct KvSettings {
    /// `https://HOST:PORT`. `http://` is only allowed for this machine.
    pub address: String,
    /// Mount path of the key-value store (version 2).
    pub mount: String,
    pub auth: KvAuth,
    pub namespace: Option<String>,
    /// PEM file with the trusted certificate authorities. If `None`, those of the system are used.
    pub ca: Option<PathBuf>,
    /// Interval between checks for changes made by others.
    pub poll: Duration,
}

impl KvSettings {
    /// Settings with defaults for the other fields.
    pub const fn new(address: String, mount: String, auth: KvAuth) -> Self {
        Self { address, mount, auth, namespace: None, ca: None, poll: POLL_EVERY }
    }
}
