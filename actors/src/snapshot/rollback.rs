//! The configuration that a server was last provisioned with, kept in its encrypted snapshot for renewal rollback.
//! `host/rollback.rs` sends it again if a reprovisioned server can't get a new configuration.
//!
//! Only settings, policies, CA certificates and token claims are kept. A rollback always issues new credentials,
//! and never repeats an upgrade.

use std::collections::BTreeMap;

use quartermaster_proto::choria::chain::ServerClaimsOrder;
use quartermaster_proto::choria::token::ServerPermissions;
use quartermaster_proto::helper::HelperReply;
use serde::{Deserialize, Serialize};
use zeroize::Zeroize as _;

/// The reusable part of a response of the rules or helper. There is no field for a key, a certificate, an upgrade
/// or the expiry of a token, so a rollback can't restore any of them.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct RollbackConfiguration {
    /// When the credentials that came with this configuration expire, in Unix seconds.
    ///
    /// A rollback is refused from then on. Before that, the credentials that a rollback issues expire by this time.
    pub expires: i64,
    /// A digest of Quartermaster's broker addresses and SRV domain when the configuration was sent.
    ///
    /// If it has changed since, a rollback is refused unless the configuration leads to one of the current brokers.
    pub own_brokers: u64,
    configuration: BTreeMap<String, String>,
    action_policies: BTreeMap<String, String>,
    opa_policies: BTreeMap<String, String>,
    /// Empty if the server got our own root CAs. A rollback then sends the current ones.
    ca: String,
    /// The directory in which the server keeps its key and certificates.
    ssldir: String,
    claims: Option<RollbackClaims>,
}

/// The claims that the rules or the helper have chosen for the server's token. `ou` is its organization.
#[derive(Clone, Serialize, Deserialize)]
struct RollbackClaims {
    collectives: Vec<String>,
    ou: Option<String>,
    permissions: Option<ServerPermissions>,
    pub_subjects: Vec<String>,
}

impl RollbackConfiguration {
    /// `reply` is what the rules or the helper have returned, before anything was signed.
    pub(crate) fn new(reply: &HelperReply, expires: i64, own_brokers: u64) -> Self {
        let claims = reply.server_claims.clone().map(|claims| {
            let ServerClaimsOrder { collectives, ou, permissions, pub_subjects, exp: _ } = claims;
            RollbackClaims { collectives, ou, permissions, pub_subjects }
        });

        Self {
            expires,
            own_brokers,
            configuration: reply.configuration.clone(),
            action_policies: reply.action_policies.clone(),
            opa_policies: reply.opa_policies.clone(),
            ca: reply.ca.clone(),
            ssldir: reply.ssldir.clone(),
            claims,
        }
    }

    /// The configuration as a response of the rules or helper, for which credentials still have to be signed.
    pub(crate) fn reply(&self) -> HelperReply {
        let server_claims =
            self.claims.clone().map(|RollbackClaims { collectives, ou, permissions, pub_subjects }| {
                ServerClaimsOrder { exp: None, collectives, ou, permissions, pub_subjects }
            });

        HelperReply {
            configuration: self.configuration.clone(),
            action_policies: self.action_policies.clone(),
            opa_policies: self.opa_policies.clone(),
            ca: self.ca.clone(),
            ssldir: self.ssldir.clone(),
            server_claims,
            ..HelperReply::default()
        }
    }
}

impl Drop for RollbackConfiguration {
    fn drop(&mut self) {
        for value in self.configuration.values_mut() {
            value.zeroize();
        }
    }
}
