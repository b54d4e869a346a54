//! Predicts which servers can get a certificate that their broker accepts, without signing one.
//!
//! The signer is a local CA or the PKI of HashiCorp Vault. Two things limit it: the CA's chain, with its
//! dates and name constraints, and in Vault the *role*, which says what may be signed. What is unknown limits
//! nothing.

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::certificate::{CERTIFICATE, blocks, validity};
use quartermaster_proto::choria::trust::{ChainRefusal, NameCoverage, SignerScope};

use super::role::PkiRole;
use crate::vault::VaultSeverity;

const CHANGE_ROLE: &str = "change its `allowed_domains`, `allow_subdomains` or `enforce_hostnames`";

#[derive(Debug, Default)]
pub(crate) struct SignerLimits {
    /// `None` for a local CA, and if Vault doesn't show it.
    pub(super) role: Option<PkiRole>,
    /// Vault may not show which of its CAs signs. So a limit is only certain if all of these have it.
    pub(super) issuers: Vec<PossibleIssuer>,
}

#[derive(Debug)]
pub(super) struct PossibleIssuer {
    /// What it may sign, or why the broker would refuse everything from it.
    pub scope: Result<SignerScope, ChainRefusal>,
    /// Unix seconds.
    pub expires: i64,
}

impl PossibleIssuer {
    /// `chain` and `roots` are PEM. `adds_policies`: what it signs may name X.509 certificate policies.
    /// Otherwise a chain that requires one is unusable.
    pub fn new(chain: &str, roots: &str, adds_policies: bool, now: i64) -> Option<Self> {
        let chain = blocks(chain, CERTIFICATE);
        let (_, own_end) = validity(chain.first()?)?;

        let mut scope = SignerScope::of(&chain, &blocks(roots, CERTIFICATE), now);
        if !adds_policies {
            scope = scope.and_then(SignerScope::without_policies);
        }
        let expires = scope.as_ref().map_or(own_end, |scope| scope.expires().min(own_end));
        Some(Self { scope, expires })
    }
}

impl SignerLimits {
    /// The limits of a CA on this machine. `chain` and `roots` are PEM.
    pub(in crate::vault) fn of_local(chain: &str, roots: &str, now: i64) -> Self {
        Self { role: None, issuers: Vec::from_iter(PossibleIssuer::new(chain, roots, false, now)) }
    }

    fn scopes(&self) -> impl Iterator<Item = &SignerScope> {
        self.issuers.iter().filter_map(|issuer| issuer.scope.as_ref().ok())
    }

    /// When the last usable CA expires, or the last of all if none is usable. Unix seconds.
    pub(super) fn expires(&self) -> Option<i64> {
        let best = self.issuers.iter().max_by_key(|issuer| (issuer.scope.is_ok(), issuer.expires))?;
        Some(best.expires)
    }

    /// Why the broker would refuse whatever the CA signs.
    pub(in crate::vault) fn refusal(&self) -> Option<&ChainRefusal> {
        if self.scopes().next().is_some() {
            return None;
        }
        self.issuers.first()?.scope.as_ref().err()
    }

    /// Why no server can get a usable certificate.
    pub(crate) fn defects(&self) -> Vec<String> {
        let of_role =
            self.role.iter().flat_map(PkiRole::defects).map(|defect| format!("the role in Vault {defect}"));
        let of_ca =
            self.refusal().map(|why| format!("the broker would refuse every certificate of this CA: {why}"));
        of_role.chain(of_ca).collect()
    }

    /// Why this server gets no usable certificate, although others may.
    pub(crate) fn name_refusal(&self, name: &Identity) -> Option<String> {
        if self.role.as_ref().is_some_and(|role| role.coverage(name.as_str()) == NameCoverage::None) {
            return Some(format!("the role in Vault does not allow {name}: {CHANGE_ROLE}"));
        }

        // It is enough that one of the CAs may sign the name.
        let verdict = self.scopes().map(|scope| scope.check_name(name.as_str())).reduce(Result::or)?;
        verdict.err().map(|refusal| format!("the CA {refusal}"))
    }

    /// The patterns of `certificates.names`, the servers that should get certificates, which match names that
    /// the signer doesn't allow. It is an error if no name at all is left.
    pub(in crate::vault) fn pattern_faults(&self, patterns: &[String]) -> Vec<(VaultSeverity, String)> {
        let mut severity = VaultSeverity::Refuse;
        let mut messages = Vec::new();

        for pattern in patterns {
            let of_role = self.role.as_ref().map_or(NameCoverage::All, |role| role.coverage(pattern));
            let of_ca = self.scopes().map(|scope| scope.coverage(pattern)).max().unwrap_or(NameCoverage::All);
            if of_role.min(of_ca) > NameCoverage::None {
                severity = VaultSeverity::Warn;
            }

            for (coverage, limit, remedy) in [
                (of_role, "the role in Vault allows", CHANGE_ROLE),
                (of_ca, "the name constraints of the CA allow", "use another CA"),
            ] {
                let share = match coverage {
                    NameCoverage::All => continue,
                    NameCoverage::Part => "only some",
                    NameCoverage::None => "none",
                };
                messages.push(format!(
                    "{limit} {share} of the names `{pattern}`: {remedy}, or correct `certificates.names`"
                ));
            }
        }

        messages.into_iter().map(|message| (severity, message)).collect()
    }
}
