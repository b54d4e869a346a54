//! The dates of a server's token or certificate, from which `renewal/schedule.rs` computes when the server is renewed.
//!
//! A [`ServerCredential`] is created when a provisioning attempt issues credentials, or when a running server
//! presents a token that it got elsewhere. It is a part of the server's record, which others may be able to read, so
//! it contains only dates and digests, and never a secret.

use std::cmp::Ordering;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use quartermaster_proto::choria::token::{ProvisioningClaims, StandardClaims, parse_server};
use quartermaster_proto::choria::{certificate, version};
use quartermaster_proto::helper::HelperReply;
use serde::{Deserialize, Serialize};

use crate::servers::settings::Percent;
use crate::servers::time::UnixSeconds;
use crate::snapshot::short_digest;
use crate::vault::VerifiedServerToken;

/// A certificate that expires at most this long before its CA counts as cut short by the CA. The gap is also limited
/// to a tenth of the certificate's lifetime.
const MAX_GAP_TO_CA: Duration = Duration::from_mins(10);
/// From this version on, Choria enters provisioning mode when it starts with an expired token.
const RETURNS_BY_ITSELF_FROM: &str = "0.30.0";

/// What is known of a server's token or certificate. Contains no secret.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerCredential {
    pub issued: UnixSeconds,
    pub expires: Option<UnixSeconds>,
    /// After a rollback, which reissues a credential with the same expiry: when the original was issued.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_issued: Option<UnixSeconds>,
    /// Identifies the token, if the server signs its replies with it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_id: Option<u64>,
    /// Whether the server's version of Choria returns to provisioning mode with an expired token. `None` if unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub returns_by_itself: Option<bool>,
    /// Expiry of the server's provisioning.jwt, which it needs to return for a renewal. `None` if unknown.
    #[serde(rename = "provisioning_expires")]
    pub provisioning_jwt_expires: Option<UnixSeconds>,
    /// The earliest expiry of the CAs in the certificate's chain.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_expires: Option<UnixSeconds>,
    /// The credential resulted from a renewal, but expires at the same time as the previous one, and the CA is not
    /// the cause. This blocks further automatic renewals.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub not_extended: bool,
}

impl ServerCredential {
    /// Describes what a server is about to get: the certificate in the helper's `reply`, and the new `token`. The
    /// expiry is the earliest of these and of their CAs. `issued` is not set here.
    ///
    /// If the server's provisioning.jwt never expires, its expiry is `END`.
    pub fn new(reply: &HelperReply, token: Option<&str>, provisioning: Option<&ProvisioningClaims>) -> Self {
        let token = token.and_then(|token| token_expiry(&parse_server(token).ok()?.standard));

        // The server's own certificate comes first, and those of intermediate CAs follow.
        let mut chain = certificate::expiry_dates(&reply.certificate).map(UnixSeconds);
        let certificate = chain.next();
        let ca = if certificate.is_some() {
            // A bundle may still contain the old CA next to the new one.
            let root = certificate::expiry_dates(&reply.ca).max().map(UnixSeconds);
            chain.chain(root).min()
        } else {
            None
        };

        Self {
            expires: [token, certificate, ca].into_iter().flatten().min(),
            provisioning_jwt_expires: provisioning
                .map(|claims| token_expiry(&claims.standard).unwrap_or(UnixSeconds::END)),
            ca_expires: ca,
            ..Self::default()
        }
    }

    /// Adds what follows from the server's version of Choria, which is empty if it is unknown.
    pub(crate) fn with_choria_version(self, version: &str) -> Self {
        let is_known = version.starts_with(|first: char| first.is_ascii_digit());
        let returns = version::compare(version, RETURNS_BY_ITSELF_FROM) != Ordering::Less;
        Self { returns_by_itself: is_known.then_some(returns), ..self }
    }

    /// Describes the token of a running server.
    pub(crate) fn discovered(token: VerifiedServerToken) -> Self {
        Self {
            issued: UnixSeconds(token.issued),
            expires: token.expires.map(UnixSeconds),
            token_id: Some(token.id),
            ..Self::default()
        }
    }

    /// Whether this recorded credential is the token that a running server has presented. Records of earlier releases
    /// have no `token_id`, so their expiry is compared instead.
    pub(crate) fn is_same_as(&self, shown: &Self) -> bool {
        match self.token_id {
            Some(id) => shown.token_id == Some(id),
            None => self.expires == shown.expires,
        }
    }

    pub(crate) fn has_expired(&self, at: UnixSeconds) -> bool {
        self.expires.is_some_and(|expires| expires <= at)
    }

    /// The start of the lifetime by which the renewal is timed.
    pub fn began(&self) -> UnixSeconds {
        self.first_issued.unwrap_or(self.issued)
    }

    pub fn life(&self) -> Option<Duration> {
        Some(self.expires?.since(self.began()))
    }

    /// Whether the credential expires about when this CA does, so that a renewal by that CA can't extend it.
    ///
    /// There is a tolerance, because certificates from HashiCorp Vault expire just before their CA.
    pub(crate) fn ends_with(&self, ca_expires: UnixSeconds) -> bool {
        let Some((expires, life)) = self.expires.zip(self.life()) else { return false };
        ca_expires <= expires + (life / 10).min(MAX_GAP_TO_CA)
    }

    /// The time at which this share of the lifetime is over.
    pub fn at(&self, share: Percent) -> Option<UnixSeconds> {
        Some(self.began() + self.life()?.saturating_mul(share.0.into()) / 100)
    }
}

/// The effective expiry of a token. Brokers also refuse a token once the token that signed it has expired, which is
/// the claim `issexp`.
fn token_expiry(claims: &StandardClaims) -> Option<UnixSeconds> {
    claims.exp.into_iter().chain(claims.issexp).min().map(UnixSeconds)
}

/// The SHA-256 of a token. A record keeps it to confirm a provisioning: only a reply that carries the new token counts.
pub(crate) fn token_digest(token: &str) -> String {
    hex::encode(digest(&SHA256, token.as_bytes()))
}

/// A 64-bit digest of a token, for `ServerCredential::token_id`. A record keeps it for as long as the server has the
/// token, so that a fleet scan notices a server with a different one.
pub(crate) fn token_id(token: &str) -> u64 {
    short_digest(token.as_bytes())
}
