//! The dates of a server's token or certificate. They are a part of what is stored of the server, its
//! *record*, and decide when it gets a new one.

use aws_lc_rs::digest::{SHA256, digest};
use quartermaster_proto::choria::certificate;
use quartermaster_proto::choria::token::{ProvisioningClaims, StandardClaims, parse_server};
use quartermaster_proto::helper::HelperReply;
use serde::{Deserialize, Serialize};

use crate::rollout::Percent;

/// A certificate that expires at most this many seconds before its CA counts as cut short by it. The
/// gap is also limited to a tenth of its life.
const MAX_GAP_TO_CA: i64 = 600;

/// What is known of a server's token or certificate. Contains no secret. Times are Unix seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerCredential {
    pub issued: i64,
    pub expires: Option<i64>,
    /// Expiry of the server's provisioning.jwt, which it needs to return for a renewal: `i64::MAX` for never,
    /// `None` if unknown.
    pub provisioning_expires: Option<i64>,
    /// When the first of the CAs in its certificate's chain expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_expires: Option<i64>,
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
        let mut chain = certificate::expiry_dates(&reply.certificate);
        let certificate = chain.next();
        let ca = if certificate.is_some() {
            // A bundle may still contain the old CA next to the new one.
            let root = certificate::expiry_dates(&reply.ca).max();
            chain.chain(root).min()
        } else {
            None
        };

        Self {
            expires: [token, certificate, ca].into_iter().flatten().min(),
            provisioning_expires: provisioning
                .map(|claims| token_expiry(&claims.standard).unwrap_or(i64::MAX)),
            ca_expires: ca,
            ..Self::default()
        }
    }

    /// Describes the token of a running server.
    pub fn discovered(claims: &StandardClaims) -> Option<Self> {
        Some(Self { issued: claims.iat?, expires: token_expiry(claims), ..Self::default() })
    }

    /// Whether it has expired by this time.
    pub(crate) fn has_expired(&self, at: i64) -> bool {
        self.expires.is_some_and(|expires| expires <= at)
    }

    /// Whether it lasts about as long as a CA with this expiry, so that a renewal by that CA can't extend it.
    /// There is a tolerance, because certificates from HashiCorp Vault end just before their CA.
    pub(crate) fn ends_with(&self, ca_expires: i64) -> bool {
        let Some(expires) = self.expires else { return false };

        let life = expires.saturating_sub(self.issued);
        let tolerance = (life / 10).clamp(0, MAX_GAP_TO_CA);
        ca_expires <= expires.saturating_add(tolerance)
    }

    /// The time at which this share of its life is over.
    pub fn at(&self, share: Percent) -> Option<i64> {
        let life = self.expires?.saturating_sub(self.issued).max(0);
        Some(self.issued.saturating_add(life.saturating_mul(share.0.into()) / 100))
    }
}

/// A token is also refused once the token of its signer has expired.
fn token_expiry(claims: &StandardClaims) -> Option<i64> {
    claims.exp.into_iter().chain(claims.issexp).min()
}

/// Lets a record recognise a token without containing it.
pub fn token_digest(token: &str) -> String {
    hex::encode(digest(&SHA256, token.as_bytes()))
}
