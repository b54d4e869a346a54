//! Predicts which servers can get a certificate that their broker accepts, without signing one.
//!
//! The signing CA is either a local one or the PKI of HashiCorp Vault. The dates and name constraints of its chain
//! limit what it can issue. Preflight checks, `quartermaster check` and requests to Vault all use these limits.
//!
//! A limit is only reported if it is certain, so anything unknown counts as allowed. What Vault's roles and policies
//! allow can only be learned from a trial certificate (`trial.rs`).

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::certificate::{CERTIFICATE, blocks, validity};
use quartermaster_proto::choria::trust::{ChainRefusal, NameCoverage, SignerScope};

use crate::vault::VaultSeverity;

/// The names and dates for which the signing CA can issue certificates.
#[derive(Debug, Default)]
pub(crate) struct CaLimits {
    /// A digest of Vault's role and CAs, as far as our token may read them. A change invalidates earlier trials.
    pub(super) config_digest: u64,
    /// From Vault's role. They suggest names for a trial.
    pub(super) allowed_domains: Vec<String>,
    /// Vault may not show which of its CAs signs. So a limit is only certain if all of these have it.
    pub(super) possible_issuers: Vec<PossibleIssuer>,
}

/// A CA that may be the one that signs.
#[derive(Debug)]
pub(super) struct PossibleIssuer {
    /// What this CA may sign, or why the broker would refuse all of its certificates.
    pub scope: Result<SignerScope, ChainRefusal>,
    /// Unix seconds.
    pub expires: i64,
}

impl PossibleIssuer {
    /// `chain` and `roots` are PEM. `adds_policies` says that issued certificates may name X.509 certificate
    /// policies. Otherwise a chain that requires one is unusable.
    pub(super) fn new(chain: &str, roots: &str, adds_policies: bool, now: i64) -> Option<Self> {
        let chain = blocks(chain, CERTIFICATE);
        let (_, own_end) = validity(chain.first()?)?;

        let mut scope = SignerScope::of(&chain, &blocks(roots, CERTIFICATE), now);
        if !adds_policies {
            scope = scope.and_then(SignerScope::without_policies);
        }
        // A CA higher in the chain may expire before the signing CA does.
        let expires = scope.as_ref().map_or(own_end, |scope| scope.expires().min(own_end));
        Some(Self { scope, expires })
    }
}

impl CaLimits {
    /// The limits of a CA on this machine. `chain` and `roots` are PEM.
    pub(in crate::vault) fn of_local(chain: &str, roots: &str, now: i64) -> Self {
        Self {
            possible_issuers: Vec::from_iter(PossibleIssuer::new(chain, roots, false, now)),
            ..Self::default()
        }
    }

    fn scopes(&self) -> impl Iterator<Item = &SignerScope> {
        self.possible_issuers.iter().filter_map(|issuer| issuer.scope.as_ref().ok())
    }

    /// When the last usable CA expires, or the last of all if none is usable. Unix seconds.
    pub(super) fn expires(&self) -> Option<i64> {
        let best =
            self.possible_issuers.iter().max_by_key(|issuer| (issuer.scope.is_ok(), issuer.expires))?;
        Some(best.expires)
    }

    /// Why the broker would refuse whatever the CA signs.
    pub(in crate::vault) fn refusal(&self) -> Option<&ChainRefusal> {
        if self.scopes().next().is_some() {
            return None;
        }
        self.possible_issuers.first()?.scope.as_ref().err()
    }

    /// Why no server can get a usable certificate.
    pub(crate) fn defect(&self) -> Option<String> {
        self.refusal()
            .map(|why| format!("the broker would refuse every certificate that this CA issues: {why}"))
    }

    /// Why this server gets no usable certificate, although others may.
    pub(crate) fn name_refusal(&self, name: &Identity) -> Option<String> {
        // It is enough that one of the CAs may sign the name.
        let name_check = self.scopes().map(|scope| scope.check_name(name.as_str())).reduce(Result::or)?;
        name_check.err().map(|refusal| format!("the CA {refusal}"))
    }

    /// Reports each pattern of `certificates.names` that matches names which the CA may not sign. These are warnings,
    /// or errors if the CA allows no name of any pattern.
    pub(in crate::vault) fn pattern_faults(&self, patterns: &[String]) -> Vec<(VaultSeverity, String)> {
        let mut severity = VaultSeverity::Refuse;
        let mut messages = Vec::new();

        for pattern in patterns {
            // The most permissive CA counts. Without a usable CA nothing is reported here, because `defect` reports
            // that case.
            let coverage =
                self.scopes().map(|scope| scope.coverage(pattern)).max().unwrap_or(NameCoverage::All);
            if coverage > NameCoverage::None {
                severity = VaultSeverity::Warn;
            }

            let share = match coverage {
                NameCoverage::All => continue,
                NameCoverage::Part => "only some",
                NameCoverage::None => "none",
            };
            messages.push(format!(
                "the name constraints of the CA allow {share} of the names `{pattern}`: use another CA, or correct \
                 `certificates.names`"
            ));
        }

        messages.into_iter().map(|message| (severity, message)).collect()
    }
}
