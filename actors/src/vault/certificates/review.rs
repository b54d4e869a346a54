//! What `quartermaster check --connect` says when HashiCorp Vault signs the certificates of servers.
//!
//! It examines our token for Vault, the *role* that says what may be signed, and the CA. Each is either
//! listed as tested, or gets a fault that says what to do.

use std::time::Duration;

use quartermaster_kit::time::rounded;
use quartermaster_vault_client::TokenLife;

use super::limits::SignerLimits;
use super::remote::RemoteCa;
use crate::model::{VAULT_CA, VAULT_TOKEN, expiry_remedy};
use crate::vault::{VaultError, VaultFault, VaultHandle, VaultSeverity};

#[derive(Debug, Default)]
#[non_exhaustive]
pub struct PkiReview {
    /// What could not be checked is among the warnings.
    pub faults: Vec<VaultFault>,
    /// What was found in order.
    pub tested: Vec<String>,
}

impl VaultHandle {
    /// Examines `certificates.vault`, if it is set. The token is renewed, but no certificate is issued.
    pub async fn review_pki(&self) -> Result<PkiReview, VaultError> {
        let mut review = PkiReview::default();
        let Some(remote) = self.remote_ca().await? else { return Ok(review) };
        remote.probe().await?;

        let token_life = remote.client.keep_alive().await.map_err(VaultError::PkiRequest)?;
        review.check_token(token_life);

        // Read role and CA afresh. A defect concerns all servers, and a pattern's fault some of their names.
        let limits = remote.limits(Duration::ZERO).await?;
        for defect in limits.defects() {
            review.add(VaultSeverity::Refuse, VAULT_CA, defect);
        }
        for (severity, message) in limits.pattern_faults(&remote.settings.names) {
            review.add(severity, VAULT_CA, message);
        }

        review.check_role(&remote, &limits);
        review.check_issuer(&remote, &limits);
        Ok(review)
    }
}

impl PkiReview {
    fn add(&mut self, severity: VaultSeverity, key: &'static str, message: String) {
        self.faults.push(VaultFault { severity, key, path: None, message });
    }

    fn check_token(&mut self, life: TokenLife) {
        let remedy = expiry_remedy(VAULT_TOKEN);
        let warning = match life {
            TokenLife::Endless => {
                self.tested.push("token for Vault, which does not expire".to_owned());
                return;
            }
            TokenLife::Periodic(period) => {
                self.tested.push(format!("token for Vault, renewed for {} at a time", rounded(period)));
                return;
            }
            TokenLife::EndsIn(left) => {
                format!("the token expires in {}, and renewal cannot extend that: {remedy}", rounded(left))
            }
            TokenLife::Renewed => {
                format!("the token shows no period, so it may expire at Vault's maximum TTL: {remedy}")
            }
            _ => "the token's expiry was not checked, and it cannot be renewed: allow it `auth/token/lookup-self` \
                  and `auth/token/renew-self`, as the policy `default` does"
                .to_owned(),
        };
        self.add(VaultSeverity::Warn, VAULT_TOKEN, warning);
    }

    fn check_role(&mut self, remote: &RemoteCa, limits: &SignerLimits) {
        let unchecked = "the role's key size, usages (`server_flag`) and domains were not checked";
        let warning = match (&remote.mount, &limits.role) {
            (None, _) => format!("{unchecked}: use a path such as `pki/sign/ROLE`"),
            (Some(mount), None) => format!("{unchecked}: allow the token to read `{}`", mount.role_path()),
            (_, Some(role)) if role.has_unknown_names() => {
                "the role's domains were not checked, because it has templates or `cn_validations=disabled`"
                    .to_owned()
            }
            (Some(mount), Some(_)) => {
                self.tested.push(format!("role {} in Vault", mount.role_path()));
                return;
            }
        };
        self.add(VaultSeverity::Warn, VAULT_CA, warning);
    }

    fn check_issuer(&mut self, remote: &RemoteCa, limits: &SignerLimits) {
        let [issuer] = limits.issuers.as_slice() else {
            let warning = "the CA was not checked, because Vault does not show which one signs: see that the role's \
                           `issuer_ref` exists, and that the token may read the role";
            self.add(VaultSeverity::Warn, VAULT_CA, warning.to_owned());
            return;
        };

        // An expired CA is among the defects.
        let Some(left) = remote.time_until(issuer.expires) else { return };
        if left >= remote.settings.validity {
            self.tested.push(format!("CA in Vault, valid for {}", rounded(left)));
            return;
        }

        let warning = format!(
            "the CA in Vault expires in {}, and all new certificates expire with it: {}",
            rounded(left),
            expiry_remedy(VAULT_CA)
        );
        self.add(VaultSeverity::Warn, VAULT_CA, warning);
    }
}
