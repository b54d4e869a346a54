//! The dates of a server's token or certificate. They are a part of its record, and decide when it gets a new
//! one.

use std::cmp::Ordering;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use quartermaster_proto::choria::token::{ProvisioningClaims, StandardClaims, parse_server};
use quartermaster_proto::choria::{certificate, version};
use quartermaster_proto::helper::HelperReply;
use serde::{Deserialize, Serialize};

use crate::rollout::settings::Percent;
use crate::rollout::time::UnixSeconds;
use crate::snapshot::short_digest;
use crate::vault::VerifiedServerToken;

/// A certificate that expires at most this long before its CA counts as cut short by it. The
/// gap is also limited to a tenth of its life.
const MAX_GAP_TO_CA: Duration = Duration::from_mins(10);
/// From this version on, Choria enters provisioning mode when it starts with an expired token.
const RETURNS_BY_ITSELF_FROM: &str = "0.30.0";

/// What is known of a server's token or certificate. Contains no secret.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerCredential {
    pub issued: UnixSeconds,
    pub expires: Option<UnixSeconds>,
    /// If it only stands in for an earlier one with the same end: when that was issued.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_issued: Option<UnixSeconds>,
    /// Tells the token from others, if the server signs its replies with it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_id: Option<u64>,
    /// Whether its version of Choria returns to provisioning mode with an expired token. `None` if unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub returns_by_itself: Option<bool>,
    /// Expiry of the server's provisioning.jwt, which it needs to return for a renewal. `None` if unknown.
    pub provisioning_expires: Option<UnixSeconds>,
    /// When the first of the CAs in its certificate's chain expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_expires: Option<UnixSeconds>,
    /// It resulted from a renewal, but expires no later than the one before, and not because of the CA.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub not_extended: bool,
}

impl ServerCredential {
    /// Describes what a server is about to get: the certificate in the `reply` of the site's helper, and its
    /// new `token`. It expires with the first of these or of their CAs. `issued` is not set here.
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
            provisioning_expires: provisioning
                .map(|claims| token_expiry(&claims.standard).unwrap_or(UnixSeconds::END)),
            ca_expires: ca,
            ..Self::default()
        }
    }

    /// Adds what follows from the server's version of Choria, which is empty if it is unknown.
    pub fn of_version(self, version: &str) -> Self {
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

    /// Whether this is the token that `shown` describes. Earlier releases only noted its dates.
    pub fn is_same_as(&self, shown: &Self) -> bool {
        match self.token_id {
            Some(id) => shown.token_id == Some(id),
            None => self.expires == shown.expires,
        }
    }

    /// Whether it has expired by this time.
    pub(crate) fn has_expired(&self, at: UnixSeconds) -> bool {
        self.expires.is_some_and(|expires| expires <= at)
    }

    /// When its life began, by which its renewal is timed.
    pub fn began(&self) -> UnixSeconds {
        self.first_issued.unwrap_or(self.issued)
    }

    pub fn life(&self) -> Option<Duration> {
        Some(self.expires?.since(self.began()))
    }

    /// Whether it lasts about as long as a CA with this expiry, so that a renewal by that CA can't extend it.
    /// There is a tolerance, because certificates from HashiCorp Vault end just before their CA.
    pub(crate) fn ends_with(&self, ca_expires: UnixSeconds) -> bool {
        let Some((expires, life)) = self.expires.zip(self.life()) else { return false };
        ca_expires <= expires + (life / 10).min(MAX_GAP_TO_CA)
    }

    /// The time at which this share of its life is over.
    pub fn at(&self, share: Percent) -> Option<UnixSeconds> {
        Some(self.began() + self.life()?.saturating_mul(share.0.into()) / 100)
    }
}

/// A token is also refused once the token of its signer has expired.
fn token_expiry(claims: &StandardClaims) -> Option<UnixSeconds> {
    claims.exp.into_iter().chain(claims.issexp).min().map(UnixSeconds)
}

/// Lets a record recognise a token without containing it.
pub fn token_digest(token: &str) -> String {
    hex::encode(digest(&SHA256, token.as_bytes()))
}

/// The short form of that, which a record keeps for as long as the server has the token.
pub fn token_id(token: &str) -> u64 {
    short_digest(token.as_bytes())
}
