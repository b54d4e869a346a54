//! Reports fingerprints of the keys that this instance uses, and of those that each server has. `servers/keys.rs`
//! compares them, so that `quartermaster rotate` can tell who still has an old key.
//!
//! Our signing key is identified by signing a trial token or certificate, which also shows that it works. A server's
//! keys come from its snapshot, the stored copy of what it was sent. No secret leaves this file.

use quartermaster_common::text::chain;
use quartermaster_proto::choria::token::parse_provisioning;
use secrecy::ExposeSecret as _;

use crate::model::{InstanceKeys, KeySet};
use crate::preflight::settings::PreflightSettings;
use crate::snapshot::{ServerSnapshot, Signer, root_fingerprints, signer_fingerprint, token_fingerprint};
use crate::vault::VaultError;

impl PreflightSettings {
    /// The keys that provisioning would use now. A key that can't be read is listed in `problems`.
    pub(super) async fn own_keys(&self) -> InstanceKeys {
        let mut own = InstanceKeys::default();
        own.keys.token = Some(token_fingerprint(self.attempt.token.expose_secret()));
        own.previous_token = self.attempt.previous().map(token_fingerprint);

        match self.signer().await {
            Ok(signer) => own.keys.signer = signer.map(String::from),
            Err(error) => own.problems.push(chain(&error)),
        }

        match self.vault.tls_certificates().await {
            Ok(found) => {
                own.keys.roots = found.roots.map(|pem| root_fingerprints(&pem).join(", "));
                own.login_signer = found.own.as_deref().and_then(signer_fingerprint);
            }
            Err(error) => own.problems.push(chain(&error)),
        }

        own
    }

    /// The key that signs the credentials of servers. `None` if the helper or HashiCorp Vault signs them.
    async fn signer(&self) -> Result<Option<Signer>, VaultError> {
        if self.attempt.features.ed25519 {
            let token = self.vault.trial_token().await?;
            Ok(Signer::of_token(token.expose_secret()))
        } else if self.attempt.certified_names.is_some() {
            let trial = self.vault.trial_certificate().await?;
            Ok(Signer::of_certificate(&trial.certificate))
        } else {
            Ok(None)
        }
    }

    /// The keys that a server has according to its snapshot. A provisioning token that we don't know is reported as
    /// `other`.
    pub(super) fn keys_in(&self, snapshot: &ServerSnapshot) -> KeySet {
        // The claim `cht` of the server's provisioning.jwt is its provisioning token.
        let token = match parse_provisioning(&snapshot.provisioning_jwt) {
            Ok(claims) if self.attempt.knows_token(&claims.token) => Some(token_fingerprint(&claims.token)),
            Ok(_) => Some("other".to_owned()),
            Err(_) => None,
        };
        KeySet { signer: snapshot.sent.signer(), roots: snapshot.sent.roots(), token }
    }
}
