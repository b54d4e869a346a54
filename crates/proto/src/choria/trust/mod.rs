//! Predicts whether Choria accepts a certificate. It finds mistakes, and decides on no access.
//!
//! Brokers and servers verify with Go's `crypto/x509`. The verifier of our TLS library can't stand in for it:
//! Go also applies the dates, usages and path length of a root, evaluates policies, and knows other name
//! constraints.
//!
//! A *path* is a series of CAs from a certificate's issuer to a trusted root. There may be several, and one good path
//! is enough.

mod form;
mod names;
mod paths;
mod patterns;
mod policies;
pub(super) mod signature;

use self::names::{AlternativeName, CaNameConstraints};
use self::paths::{PathSearch, good_paths_or_refusal};
pub use self::patterns::NameCoverage;
use super::authority::CertificateUse;
use super::certificate::{date, parse};
use super::token::bounded_for_message;
use x509_parser::prelude::X509Certificate;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChainRefusal {
    #[error("a certificate in the chain is malformed: replace that certificate")]
    Damaged,
    #[error(
        "the certificate does not chain to the CA in choria.cfg: append the missing intermediate certificates, or \
         add its root CA to the CA files of the broker and of choria.cfg"
    )]
    UnknownIssuer,
    #[error("`{subject}` {defect}")]
    Defect { subject: String, defect: ChainDefect },
}

/// What is wrong with one certificate of a chain. The message continues a sentence that names it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChainDefect {
    #[error("expired on {}: renew it", date(*.0))]
    Expired(i64),
    #[error("is not valid until {}: check the clock of this machine", date(*.0))]
    NotYetValid(i64),
    #[error("has {0}, which Choria does not support: reissue the certificate without it")]
    Unsupported(String),
    #[error("is not allowed to sign certificates: reissue it with CA:TRUE and the key usage keyCertSign")]
    NotAuthority,
    #[error(
        "has pathlen:{0}, but the chain has more intermediate CAs below it: sign with a CA that is higher in \
        the chain"
    )]
    PathLength(u32),
    #[error("lacks the extended key usage {0}: reissue it with that usage, or use another CA")]
    Usage(&'static str),
    #[error("has name constraints that do not allow {0}: use another name, or a CA that allows it")]
    Name(String),
    #[error("has policy constraints that the certificates below it do not meet: use another CA")]
    Policy,
}

impl ChainDefect {
    fn of(self, certificate: &X509Certificate<'_>) -> ChainRefusal {
        ChainRefusal::Defect {
            subject: bounded_for_message(&certificate.subject().to_string()),
            defect: self,
        }
    }
}

/// Verifies the first certificate of `chain`, which is presented with the others. All are DER, and `now` is
/// in Unix seconds.
pub fn verify(
    chain: &[Vec<u8>],
    roots: &[Vec<u8>],
    usage: CertificateUse,
    now: i64,
) -> Result<(), ChainRefusal> {
    let chain = parse_all(chain)?;
    // A certificate that Go can't parse ends the handshake, even if no path needs it.
    chain.iter().try_for_each(form::check_readable)?;
    let (leaf, intermediates) = chain.split_first().ok_or(ChainRefusal::Damaged)?;
    form::check_usable(leaf, usage, now)?;

    // A certificate that is itself trusted needs no path.
    if roots.iter().any(|root| root == leaf.as_raw()) {
        return Ok(());
    }
    signature::check_algorithm(leaf)?;

    let roots: Vec<_> = roots.iter().filter_map(|der| parse(der)).collect();
    let search = PathSearch::new(intermediates, &roots, usage, now);
    let paths = search.paths(&|issuer| signature::has_signed(issuer, leaf))?;

    let results = paths.iter().map(|path| {
        path.iter().try_for_each(|issuer| CaNameConstraints::of(issuer).check_names_of(leaf))?;
        policies::check(path, Some(leaf))
    });
    good_paths_or_refusal(results).map(drop)
}

fn parse_all(chain: &[Vec<u8>]) -> Result<Vec<X509Certificate<'_>>, ChainRefusal> {
    chain.iter().map(|der| parse(der).ok_or(ChainRefusal::Damaged)).collect()
}

/// Which certificates of servers a broker accepts from a CA. Nothing has to be signed to find that out.
#[derive(Debug, Clone)]
pub struct SignerScope {
    /// Each path to a root. There is at least one.
    paths: Vec<ScopePath>,
}

#[derive(Debug, Clone)]
struct ScopePath {
    /// One for each CA on the path.
    limits: Vec<CaNameConstraints>,
    expires: i64,
    /// The result for a certificate that names no policy.
    without_policy: Result<(), ChainRefusal>,
}

impl SignerScope {
    /// `chain` begins with the CA. Fails if the broker would refuse everything that it signs.
    pub fn of(chain: &[Vec<u8>], roots: &[Vec<u8>], now: i64) -> Result<Self, ChainRefusal> {
        let mut chain = parse_all(chain)?;
        let signing_ca = chain.first().ok_or(ChainRefusal::Damaged)?.clone();

        // Roots are not sent with a certificate.
        chain.retain(|certificate| certificate.subject().as_raw() != certificate.issuer().as_raw());
        chain.iter().try_for_each(form::check_readable)?;

        let roots: Vec<_> = roots.iter().filter_map(|der| parse(der)).collect();
        // Choria's servers connect to the broker, so in TLS they are clients.
        let search = PathSearch::new(&chain, &roots, CertificateUse::Client, now);
        let paths = search.paths(&|issuer| paths::is_same_authority(issuer, &signing_ca))?;

        let paths = paths.iter().map(|path| ScopePath {
            limits: path.iter().copied().map(CaNameConstraints::of).collect(),
            expires: path
                .iter()
                .map(|certificate| certificate.validity().not_after.timestamp())
                .min()
                .unwrap_or(now),
            without_policy: policies::check(path, None),
        });
        Ok(Self { paths: paths.collect() })
    }

    /// Narrows it to certificates that name no policy, such as those that Quartermaster signs.
    pub fn without_policies(self) -> Result<Self, ChainRefusal> {
        let results = self.paths.into_iter().map(|path| path.without_policy.clone().map(|()| path));
        Ok(Self { paths: good_paths_or_refusal(results)? })
    }

    /// When its last path to a root ends, in Unix seconds.
    pub fn expires(&self) -> i64 {
        self.paths.iter().map(|path| path.expires).max().unwrap_or_default()
    }

    pub fn check_name(&self, host: &str) -> Result<(), ChainRefusal> {
        let name = AlternativeName::of_host(host);
        let check = |path: &ScopePath| path.limits.iter().try_for_each(|limits| limits.check(&name));
        good_paths_or_refusal(self.paths.iter().map(check)).map(drop)
    }

    /// How many of the names that match `pattern` it may sign. `*` stands for any text.
    pub fn coverage(&self, pattern: &str) -> NameCoverage {
        // The strictest CA limits a path, and the best path counts.
        let of_path = |path: &ScopePath| path.limits.iter().map(|limits| limits.coverage(pattern)).min();
        self.paths.iter().filter_map(of_path).max().unwrap_or(NameCoverage::None)
    }
}
