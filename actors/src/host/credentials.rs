//! Issues a server's credentials, and builds the input of `configure` from them.
//!
//! The credentials are a certificate or a token for the key that the server has created in this attempt, or a private
//! key from the helper, which is encrypted for the server. `Attempt::provision` issues them with their usual lifetime,
//! and a rollback with the expiry time of the previous ones. The vault does all signing, so an attempt never holds a
//! signing key.

use std::sync::Arc;

use quartermaster_common::text::chain;
use quartermaster_proto::choria::agents::ConfigureInput;
use quartermaster_proto::choria::chain::ServerTokenOrder;
use quartermaster_proto::helper::HelperReply;
use secrecy::{ExposeSecret as _, SecretString};
use tracing::{Instrument as _, info_span};

use super::Material;
use super::attempt::{Attempt, AttemptStop};
use super::configuration::{ProvisionerParts, configure_request};
use super::server_data::ServerKey;
use crate::model::{AttemptError, Step};
use crate::vault::{IssuedCertificate, SealedKey};

/// A configuration together with the credentials that were issued for it.
pub(super) struct IssuedConfiguration {
    /// The helper's response, with the certificate if we have signed one.
    pub(super) reply: Arc<HelperReply>,
    /// The JWT with which the server will authenticate. `None` if servers get no tokens.
    pub(super) token: Option<SecretString>,
    /// The helper's private key for the server, encrypted. `None` if the helper has returned no key.
    pub(super) key: Option<SealedKey>,
}

impl Attempt {
    /// Issues all credentials for the helper's response.
    ///
    /// If the server `upgrades` Choria first, the configuration is not sent, and so is not checked for a lockout.
    pub(super) async fn issue_credentials(
        &mut self,
        reply: Arc<HelperReply>,
        upgrades: bool,
    ) -> Result<IssuedConfiguration, AttemptStop> {
        let has_own_ca_bundle = !reply.ca.is_empty();
        let reply = self.with_certificate(reply, None).await?;
        // If the response has its own CA bundle and we have signed the certificate, the bundle may not trust our CA.
        // The earlier checks of the configuration could not see that without the certificate.
        if has_own_ca_bundle && self.server.is_certified && !upgrades {
            // Fails only for a reprovisioned server that this configuration would lock out.
            self.reject_lockout(&reply, &self.renewal_statuses(&reply))?;
        }

        let token = self.issue_token(&reply, None).await?;
        let key = match &reply.key {
            Some(pem) => Some(self.encrypt_key(pem).await?),
            None => None,
        };
        Ok(IssuedConfiguration { reply, token, key })
    }

    /// Adds a certificate if the response has none and Quartermaster may sign one. `expires_at` replaces the usual
    /// expiry time, in Unix seconds.
    pub(super) async fn with_certificate(
        &mut self,
        reply: Arc<HelperReply>,
        expires_at: Option<i64>,
    ) -> Result<Arc<HelperReply>, AttemptStop> {
        let certifies = self.context.settings.certifies(&self.identity, &reply)?;
        let csr = match &self.server.csr {
            Some(request) if certifies => request.csr.clone(),
            _ => return Ok(reply),
        };

        self.enter(Step::Certificate)?;
        let issued = self.context.vault.sign_certificate(self.identity.clone(), csr, expires_at);
        let issued = self.unless_stopped(issued.instrument(info_span!("step", step = "certificate"))).await?;
        let IssuedCertificate { certificate, ca } =
            issued.map_err(|error| AttemptError::Certificate(error.to_string()))?;
        self.server.is_certified = true;

        let mut reply = Arc::unwrap_or_clone(reply);
        reply.certificate = certificate;
        if reply.ca.is_empty() {
            reply.ca = ca;
        }
        Ok(Arc::new(reply))
    }

    /// Signs the server's token. `None` if servers get no tokens. `expires_at` replaces the usual expiry time, in Unix
    /// seconds.
    pub(super) async fn issue_token(
        &mut self,
        reply: &HelperReply,
        expires_at: Option<i64>,
    ) -> Result<Option<SecretString>, AttemptStop> {
        if !self.context.settings.features.ed25519 {
            return Ok(None);
        }

        self.enter(Step::ServerToken)?;
        let Some(ServerKey { verified_public_key, .. }) = self.server.key else {
            let reason = "the server has not proven possession of a key".to_owned();
            return Err(AttemptError::ServerToken(reason).into());
        };

        let HelperReply { server_claims, configuration, .. } = reply;
        let order =
            ServerTokenOrder::new(&self.identity, verified_public_key, server_claims.as_ref(), configuration);
        let issued = self.context.vault.sign_token(order, expires_at);
        let issued =
            self.unless_stopped(issued.instrument(info_span!("step", step = "server_token"))).await?;
        Ok(Some(issued.map_err(|error| AttemptError::ServerToken(chain(&error)))?))
    }

    /// Encrypts the private key that the helper returned, so that only the server can read it.
    async fn encrypt_key(&mut self, pem: &SecretString) -> Result<SealedKey, AttemptStop> {
        self.enter(Step::SealKey)?;
        if self.server.ecdh_public.is_empty() {
            let reason = "the server sent no ECDH key; set `features.jwt: true` to request one".to_owned();
            return Err(AttemptError::SealKey(reason).into());
        }

        let sealed = self.context.vault.seal(pem.clone(), self.server.ecdh_public.clone());
        let sealed = self.unless_stopped(sealed.instrument(info_span!("step", step = "seal_key"))).await?;
        Ok(sealed.map_err(|error| AttemptError::SealKey(chain(&error)))?)
    }

    /// Builds the input of `configure` as JSON, without the provisioning token, which is added when it is sent.
    ///
    /// It is built only once, so that all tries send the same data, including those of later attempts.
    pub(super) fn material(&self, issued: &IssuedConfiguration) -> Material {
        let (reply, server_token, key) = (&issued.reply, issued.token.as_ref(), issued.key.as_ref());
        let csr_directory = self.server.csr.as_ref().map(|csr| csr.ssldir.as_str());
        let config = ConfigureInput::config_text(&reply.configuration);
        let own = ProvisionerParts {
            server_token: server_token.map_or("", |token| token.expose_secret()),
            encrypted_key: key.map_or("", |key| key.pem.as_str()),
            ecdh_public: key.map_or("", |key| key.ecdh_public.as_str()),
            token: "",
        };
        Material::new(configure_request(reply, &config, csr_directory, own).to_json())
    }
}
