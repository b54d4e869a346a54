//! The checks of `quartermaster check --connect` for deployments in which HashiCorp Vault signs server certificates.
//!
//! They cover our Vault token, the CA, and a trial certificate for a throwaway key. Each of the three is either
//! listed as tested or gets a problem with a fix, so that nothing unchecked looks healthy. No server gets a
//! certificate.

use std::time::Duration;

use quartermaster_kit::time::rounded;
use quartermaster_vault_client::TokenLife;

use super::limits::CaLimits;
use super::remote::RemoteCa;
use crate::model::{VAULT_CA, VAULT_TOKEN, expiry_fix};
use crate::vault::{VaultError, VaultFault, VaultHandle, VaultSeverity};

/// The result of checking `certificates.vault`.
#[derive(Debug, Default)]
pub struct PkiReview {
    /// The problems. Anything that could not be checked is a warning.
    pub faults: Vec<VaultFault>,
    /// A description of each check that passed.
    pub tested: Vec<String>,
}

impl VaultHandle {
    /// Examines `certificates.vault`, if it is set. The token is renewed, and no server gets a certificate.
    pub async fn review_pki(&self) -> Result<PkiReview, VaultError> {
        let mut review = PkiReview::default();
        let Some(remote) = self.remote_ca().await? else { return Ok(review) };

        let token_life = remote.client.keep_alive().await.map_err(VaultError::PkiRequest)?;
        review.check_token(token_life);

        // Bypass the cache. A defect of the CA affects all servers, and a problem with a pattern only some names.
        let limits = remote.limits(Duration::ZERO).await?;
        if let Some(defect) = limits.defect() {
            review.add(VaultSeverity::Refuse, VAULT_CA, defect);
        } else {
            review.check_signing(&remote, &limits).await;
        }
        for (severity, message) in limits.pattern_faults(&remote.settings.names) {
            review.add(severity, VAULT_CA, message);
        }

        review.check_issuer(&remote, &limits);
        Ok(review)
    }
}

impl PkiReview {
    fn add(&mut self, severity: VaultSeverity, key: &'static str, message: String) {
        self.faults.push(VaultFault { severity, key, path: None, message });
    }

    fn check_token(&mut self, life: TokenLife) {
        let fix = expiry_fix(VAULT_TOKEN);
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
                format!("the token expires in {}, and renewal cannot extend that: {fix}", rounded(left))
            }
            TokenLife::Renewed => {
                format!(
                    "the Vault token does not appear to be periodic, so it may expire at Vault's maximum TTL: \
                    {fix}"
                )
            }
            TokenLife::Unknown => {
                "the Vault token cannot be renewed, and its expiry was not checked: grant it \
                `auth/token/lookup-self` and `auth/token/renew-self`, as Vault's `default` policy does"
                    .to_owned()
            }
        };
        self.add(VaultSeverity::Warn, VAULT_TOKEN, warning);
    }

    /// Requests trial certificates for names that `certificates.names` allows, until Vault signs one.
    async fn check_signing(&mut self, remote: &RemoteCa, limits: &CaLimits) {
        // A certificate that Vault has signed recently is not enough here.
        let refused_names = match remote.try_any_name(limits, Duration::ZERO).await {
            Ok(refused_names) => refused_names,
            Err(refusal) => {
                let help = if refusal.may_depend_on_name() {
                    "; if Vault only signs for certain servers, put one of them first in `certificates.names`"
                } else {
                    ""
                };
                return self.add(
                    VaultSeverity::Refuse,
                    VAULT_CA,
                    format!("a trial certificate has failed: {refusal}{help}"),
                );
            }
        };

        self.tested.push("trial certificate from Vault".to_owned());
        // Vault refused the trial's short `ttl`. A rollback needs a shorter certificate than usual too.
        if remote.has_fixed_ttl() {
            let warning = "Vault's policy allows only the `ttl` of `certificates.validity`, so renewal rollback \
                cannot work, and no certificate can be issued shortly before the CA expires: allow any `ttl` in the \
                policy";
            self.add(VaultSeverity::Warn, VAULT_CA, warning.to_owned());
        }
        if let Some((name, refusal)) = refused_names.first() {
            let warning =
                format!("Vault signs only some of the names in `certificates.names`; for {name}, {refusal}");
            self.add(VaultSeverity::Warn, VAULT_CA, warning);
        }
    }

    /// Checks when the signing CA expires. That is only possible if exactly one CA may be the one that signs.
    fn check_issuer(&mut self, remote: &RemoteCa, limits: &CaLimits) {
        let [issuer] = limits.possible_issuers.as_slice() else {
            let warning = "the CA was not checked, because Vault does not show which issuer signs: check that the role's \
                           `issuer_ref` exists, and that the token may read the role";
            self.add(VaultSeverity::Warn, VAULT_CA, warning.to_owned());
            return;
        };

        // `review_pki` has already reported an expired CA.
        let Some(left) = remote.time_until(issuer.expires) else { return };
        if left >= remote.settings.validity {
            self.tested.push(format!("CA in Vault, valid for {}", rounded(left)));
            return;
        }

        let warning = format!(
            "the CA in Vault expires in {}, and all new certificates expire with it: {}",
            rounded(left),
            expiry_fix(VAULT_CA)
        );
        self.add(VaultSeverity::Warn, VAULT_CA, warning);
    }
}
