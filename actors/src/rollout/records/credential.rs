//! The dates of a server's token or certificate.

use aws_lc_rs::digest::{SHA256, digest};
use quartermaster_proto::choria::certificate;
use quartermaster_proto::choria::token::{ProvisioningClaims, StandardClaims, parse_server};
use quartermaster_proto::helper::HelperReply;
use serde::{Deserialize, Serialize};

use crate::rollout::Percent;

/// What is known of a server's token or certificate. Contains no secret. Times are Unix seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerCredential {
    pub issued: i64,
    pub expires: Option<i64>,
    /// Expiry of the server's provisioning.jwt: `i64::MAX` for never, `None` if unknown.
    pub provisioning_expires: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_expires: Option<i64>,
    /// It resulted from a renewal, but expires no later than the one before, and not because of the CA.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub not_extended: bool,
}

impl ServerCredential {
    /// Describes what a server is about to get.
    pub fn new(reply: &HelperReply, token: Option<&str>, provisioning: Option<&ProvisioningClaims>) -> Self {
        let token = token.and_then(|token| token_expiry(&parse_server(token).ok()?.standard));
        let mut chain = certificate::expiry_dates(&reply.certificate);
        let certificate = chain.next();
        // A bundle may still contain the old CA next to the new one.
        let ca = certificate.and_then(|_| chain.chain(certificate::expiry_dates(&reply.ca).max()).min());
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

pub fn token_digest(token: &str) -> String {
    hex::encode(digest(&SHA256, token.as_bytes()))
}
