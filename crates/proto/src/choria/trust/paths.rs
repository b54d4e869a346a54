//! Finds the paths from a certificate to a root. There are several if a CA was renewed or cross-signed.
//!
//! The search follows Go's `crypto/x509`, in order to predict whether Choria accepts the certificate.

use std::cell::Cell;

use x509_parser::prelude::X509Certificate;

use super::names::CaNameConstraints;
use super::{ChainRefusal, form, signature};
use crate::choria::authority::CertificateUse;

/// Go gives up after this many issuers.
const MAX_ISSUERS_TRIED: usize = 100;

/// The issuers of a certificate, with the root last.
type IssuerPath<'a> = Vec<&'a X509Certificate<'a>>;
type IsIssuer<'a> = &'a dyn Fn(&X509Certificate<'_>) -> bool;

pub(super) struct PathSearch<'a> {
    intermediates: &'a [X509Certificate<'a>],
    roots: &'a [X509Certificate<'a>],
    usage: CertificateUse,
    now: i64,
    tried: Cell<usize>,
}

impl<'a> PathSearch<'a> {
    pub(super) const fn new(
        intermediates: &'a [X509Certificate<'a>],
        roots: &'a [X509Certificate<'a>],
        usage: CertificateUse,
        now: i64,
    ) -> Self {
        Self { intermediates, roots, usage, now, tried: Cell::new(0) }
    }

    /// The paths without a defect whose first certificate passes `is_issuer`.
    pub(super) fn paths(&self, is_issuer: IsIssuer<'_>) -> Result<Vec<IssuerPath<'a>>, ChainRefusal> {
        let linked = self.extend_to_roots(&[], is_issuer);
        good_paths_or_refusal(linked.into_iter().map(|path| self.check(&path).map(|()| path)))
    }

    /// All ways to extend `below`, the issuers found so far, up to a root. `is_issuer` selects the next
    /// certificate. Other defects are left to `check`, so that a refusal can name them.
    fn extend_to_roots(
        &self,
        below: &[&'a X509Certificate<'a>],
        is_issuer: IsIssuer<'_>,
    ) -> Vec<IssuerPath<'a>> {
        let roots = self.roots.iter().map(|root| (root, true));
        let intermediates = self.intermediates.iter().map(|intermediate| (intermediate, false));
        let mut found = Vec::new();

        for (candidate, is_root) in roots.chain(intermediates) {
            let is_loop = below.iter().any(|one| is_same_authority(one, candidate));
            if self.tried.get() >= MAX_ISSUERS_TRIED || is_loop || !is_issuer(candidate) {
                continue;
            }
            self.tried.set(self.tried.get() + 1);

            let path = [below, &[candidate]].concat();
            if is_root {
                found.push(path);
            } else {
                found.extend(self.extend_to_roots(&path, &|next| signature::has_signed(next, candidate)));
            }
        }

        found
    }

    fn check(&self, path: &[&X509Certificate<'_>]) -> Result<(), ChainRefusal> {
        for (below, issuer) in path.iter().enumerate() {
            let is_root = below + 1 == path.len();
            form::check_readable(issuer)?;
            form::check_usable(issuer, self.usage, self.now)?;
            form::check_authority(issuer, below, is_root)?;
            // A root is trusted as it is, so its own signature doesn't matter.
            if !is_root {
                signature::check_algorithm(issuer)?;
            }

            // An issuer's name constraints also apply to the intermediates below it.
            let limits = CaNameConstraints::of(issuer);
            path.iter().take(below).try_for_each(|lower| limits.check_names_of(lower))?;
        }

        Ok(())
    }
}

pub(super) fn is_same_authority(one: &X509Certificate<'_>, other: &X509Certificate<'_>) -> bool {
    one.subject().as_raw() == other.subject().as_raw() && one.public_key().raw == other.public_key().raw
}

/// One good path is enough. Without any, the first refusal is the reason.
pub(super) fn good_paths_or_refusal<T>(
    results: impl Iterator<Item = Result<T, ChainRefusal>>,
) -> Result<Vec<T>, ChainRefusal> {
    let mut good = Vec::new();
    let mut first_refusal = None;
    for result in results {
        match result {
            Ok(path) => good.push(path),
            Err(refusal) => first_refusal = first_refusal.or(Some(refusal)),
        }
    }

    if good.is_empty() { Err(first_refusal.unwrap_or(ChainRefusal::UnknownIssuer)) } else { Ok(good) }
}
