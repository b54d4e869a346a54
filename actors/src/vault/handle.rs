//! The public interface of the vault.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_proto::choria::chain::ServerTokenOrder;
use quartermaster_proto::choria::envelope::Proof;
use quartermaster_proto::choria::token::{ProvisioningClaims, ServerClaims};
use secrecy::SecretString;
use zeroize::Zeroizing;

use super::actor::VaultRequest;
use super::store::Store;
use super::{VaultError, VaultKeeper};
use crate::supervise::Slot;

/// How long callers wait for a response. Many times what a full queue needs.
const ANSWER_DEADLINE: Duration = Duration::from_secs(20);

/// The credentials in a NATS CONNECT message. Missing fields are not sent.
#[derive(Clone, Default)]
pub struct Login {
    pub user: Option<String>,
    pub password: Option<SecretString>,
    /// The `auth_token` field. The client token in networks with an organization issuer.
    pub token: Option<SecretString>,
    /// The `jwt` field. The same token in networks with an organization issuer, or that of the NATS credentials.
    pub jwt: Option<SecretString>,
    /// The signature of the broker's nonce, 64 bytes.
    pub signature: Option<Vec<u8>>,
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login")
            .field("user", &self.user)
            .field("password", &self.password.is_some())
            .field("token", &self.token.is_some())
            .field("signature", &self.signature.is_some())
            .finish_non_exhaustive()
    }
}

/// A private key encrypted for one host.
#[derive(Clone)]
pub struct SealedKey {
    /// The encrypted PEM block: `key` of the `configure` action.
    pub pem: String,
    /// Our public key of the exchange, 64 hexadecimal digits: `ecdh_public` of the `configure` action.
    pub ecdh_public: String,
}

impl fmt::Debug for SealedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SealedKey").field("ecdh_public", &self.ecdh_public).finish_non_exhaustive()
    }
}

/// A handle to the vault. Stays valid when the vault is restarted.
#[derive(Debug, Clone)]
pub struct VaultHandle {
    slot: Slot<VaultKeeper>,
    /// Whether requests are sent without a signature.
    unsigned: bool,
}

impl VaultHandle {
    /// Creates a handle. `unsigned` is for networks whose requests carry no signature.
    pub(super) const fn new(slot: Slot<VaultKeeper>, unsigned: bool) -> Self {
        Self { slot, unsigned }
    }

    pub const fn slot(&self) -> &Slot<VaultKeeper> {
        &self.slot
    }

    /// Runs `request` on a signing thread.
    async fn ask<T: Send + 'static>(
        &self,
        request: impl FnOnce(&Store) -> Result<T, VaultError> + Send + 'static,
    ) -> Result<T, VaultError> {
        self.slot
            .ask(VaultRequest(Box::new(request)), ANSWER_DEADLINE)
            .await
            .map_err(VaultError::Unanswered)?
    }

    /// Signs the body of a request. The request has to be sent with exactly these bytes.
    pub async fn sign_request(
        &self,
        body: impl Into<Zeroizing<Vec<u8>>> + Send,
    ) -> Result<Proof, VaultError> {
        if self.unsigned {
            // There is nothing to sign. Answering here avoids two thread switches per request.
            return Ok(Proof::Insecure);
        }
        let body = body.into();
        self.ask(move |store| store.sign_request(&body)).await
    }

    /// The credentials for the next connect. `nonce` is the broker's challenge.
    pub async fn login(&self, nonce: Option<Vec<u8>>) -> Result<Login, VaultError> {
        self.ask(move |store| store.login(nonce.as_deref())).await
    }

    /// The TLS configuration for the next connect, built from the current files. `None` if TLS is off.
    pub async fn tls_config(&self) -> Result<Option<Arc<rustls::ClientConfig>>, VaultError> {
        self.ask(Store::tls_config).await
    }

    /// Our caller id: `choria=<certname>` in protocol 1, `callerid` of the token in protocol 2.
    pub async fn caller(&self) -> Result<String, VaultError> {
        self.ask(Store::caller).await
    }

    /// The token that servers expect in every request. Secret.
    pub async fn provisioning_token(&self) -> Result<SecretString, VaultError> {
        self.ask(|store| Ok(store.provisioning_token())).await
    }

    /// Verifies the provisioning token of a host with the configured key.
    pub async fn verify_provisioning(
        &self,
        jwt: impl Into<String> + Send,
    ) -> Result<ProvisioningClaims, VaultError> {
        let jwt = jwt.into();
        self.ask(move |store| store.verify_provisioning(&jwt)).await
    }

    /// Verifies that a server token was valid when it was issued. It may have expired since.
    pub async fn verify_server_token(&self, jwt: String) -> Result<ServerClaims, VaultError> {
        self.ask(move |store| store.verify_server_token(&jwt)).await
    }

    /// Expiry of `jwt_signing_token` in Unix seconds.
    pub async fn signer_expires(&self) -> Result<Option<i64>, VaultError> {
        self.ask(Store::signer_expires).await
    }

    /// Issues a server token. Logs a warning for the host if the validity had to be corrected.
    pub async fn issue_server_token(&self, order: ServerTokenOrder) -> Result<SecretString, VaultError> {
        let cycle = tracing::Span::current();
        self.ask(move |store| cycle.in_scope(|| store.issue_server_token(&order))).await
    }

    /// Encrypts a private key (PEM) for the host with this public key (64 hexadecimal digits).
    pub async fn seal_private_key(
        &self,
        pem: SecretString,
        node_public: impl Into<String> + Send,
    ) -> Result<SealedKey, VaultError> {
        let node_public = node_public.into();
        self.ask(move |store| store.seal_private_key(&pem, &node_public)).await
    }
}
