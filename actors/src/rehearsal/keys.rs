//! Finds out which keys this instance uses, by using them.

use quartermaster_proto::choria::token::parse_provisioning;
use quartermaster_runtime::text::chain;
use secrecy::ExposeSecret as _;

use super::RehearsalSite;
use crate::model::{InstanceKeys, KeySet};
use crate::snapshot::{ServerSnapshot, Signer, root_fingerprints, signer_fingerprint, token_fingerprint};
use crate::vault::VaultError;

impl RehearsalSite {
    pub(super) async fn own_keys(&self) -> InstanceKeys {
        let mut own = InstanceKeys::default();
        own.keys.token = Some(token_fingerprint(self.cycle.token.expose_secret()));
        own.previous_token = self.cycle.previous().map(token_fingerprint);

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

    /// `None` if a helper or Vault signs.
    async fn signer(&self) -> Result<Option<Signer>, VaultError> {
        if self.cycle.features.ed25519 {
            Ok(Signer::of_token(self.vault.trial_token().await?.expose_secret()))
        } else if self.cycle.certified_names.is_some() {
            Ok(Signer::of_certificate(&self.vault.trial_certificate().await?.certificate))
        } else {
            Ok(None)
        }
    }

    pub(super) fn keys_in(&self, snapshot: &ServerSnapshot) -> KeySet {
        let token = match parse_provisioning(&snapshot.provisioning_jwt) {
            Ok(claims) if self.cycle.knows_token(&claims.cht) => Some(token_fingerprint(&claims.cht)),
            Ok(_) => Some("other".to_owned()),
            Err(_) => None,
        };
        KeySet { signer: snapshot.sent.signer(), roots: snapshot.sent.roots(), token }
    }
}
