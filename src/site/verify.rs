//! Verifies each certificate that `init`, `site` or `rotate` makes as Choria will, before it is written.
//!
//! An existing CA can have constraints that signing doesn't check. Without this, the operator would only
//! learn of them when a broker refuses a connection.

use quartermaster_common::clock;
use quartermaster_proto::choria::authority::CertificateUse;
use quartermaster_proto::choria::certificate::{CERTIFICATE, CertificateFacts, blocks};
use quartermaster_proto::choria::trust::{NameCoverage, SignerScope, verify};

use super::{Site, SiteError};

/// Fails if Choria would refuse this chain. For a CA, it returns what that may sign.
///
/// `chain` and `roots` are PEM, and `file` names the certificate in the error.
pub(super) fn require_accepted(
    file: &str,
    chain: &str,
    roots: &str,
) -> Result<Option<SignerScope>, SiteError> {
    let facts = CertificateFacts::first(chain);
    let chain = blocks(chain, CERTIFICATE);
    let roots = blocks(roots, CERTIFICATE);
    let is_root = chain.first().is_some_and(|own| roots.contains(own));
    let now = clock::now().seconds();

    let result = match facts {
        Some(facts) if facts.is_authority || is_root => {
            // The certificates that Quartermaster signs name no X.509 policy, so the chain must not require
            // one.
            SignerScope::of(&chain, &roots, now).and_then(SignerScope::without_policies).map(Some)
        }
        Some(facts) if facts.is_for_brokers => {
            verify(&chain, &roots, CertificateUse::Broker, now).map(|()| None)
        }
        _ => verify(&chain, &roots, CertificateUse::Client, now).map(|()| None),
    };
    result.map_err(|source| SiteError::Unaccepted { file: file.to_owned(), source })
}

impl Site {
    /// Verifies a certificate, and adds it as `STEM.pem` to the files that will be written.
    pub(super) fn add_certificate(&mut self, stem: &str, chain: String) -> Result<(), SiteError> {
        let file = format!("{stem}.pem");
        require_accepted(&file, &chain, self.shared.trusted.as_deref().unwrap_or_default())?;
        self.files.put_public(file, chain);
        Ok(())
    }

    /// Requires that brokers accept what this CA signs, for at least some of the site's servers.
    pub(super) fn check_signer(&mut self, chain: &str) -> Result<(), SiteError> {
        let roots = self.shared.trusted.as_deref().unwrap_or(chain);
        let Some(scope) = require_accepted("the server certificates that this CA signs", chain, roots)?
        else {
            return Ok(());
        };

        // A CA may allow only a part of a pattern.
        let names = &self.description.names;
        let allows_no_name = names.iter().all(|pattern| scope.coverage(pattern) == NameCoverage::None);
        if !names.is_empty() && allows_no_name {
            return Err(SiteError::Refused(format!(
                "nothing was written, because the name constraints of the CA allow none of the names {}: use other \
                 names, or another CA",
                names.join(", ")
            )));
        }

        for pattern in names.iter().filter(|pattern| scope.coverage(pattern) != NameCoverage::All) {
            self.notes.push(format!(
                "Warning: the name constraints of the CA do not allow every name that matches \
                     {pattern}."
            ));
        }
        Ok(())
    }
}
