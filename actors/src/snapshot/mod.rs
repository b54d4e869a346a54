//! A *snapshot* is a copy of what a server reported when it was last provisioned, and of what it was sent. Each
//! provisioning attempt (`host/snapshot.rs`) takes one, which is stored with the server's record. The preflight
//! check runs the rules or helper on the snapshot to predict the configuration that the server would get now,
//! `quartermaster diff` compares the two, and renewal rollback takes the previous configuration from the snapshot.
//!
//! Facts and provisioning.jwt may be secret, so a snapshot is encrypted (*sealed*) wherever it is stored or sent
//! (`keys.rs`). The facts are most of its size, and are stored separately (`facts.rs`).

mod compression;
mod facts;
mod fingerprint;
mod in_journal;
mod keys;
mod policy_diff;
mod recent;
mod rollback;
mod sent;
pub(crate) mod store;

use quartermaster_kit::json;
use quartermaster_proto::choria::envelope::wipe;
use quartermaster_proto::choria::token::parse_provisioning;
use quartermaster_proto::helper::{HelperInput, ReprovisionAuthority};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use zeroize::Zeroize as _;

pub(crate) use self::facts::{FACTS_LIMIT, SealedFacts};
pub use self::fingerprint::{key_fingerprint, root_fingerprints, signer_fingerprint, token_fingerprint};
pub use self::keys::{SealedSnapshot, SnapshotKeys};
pub(crate) use self::policy_diff::PolicyDiffs;
pub(crate) use self::recent::RecentSnapshots;
pub(crate) use self::rollback::RollbackConfiguration;
pub(crate) use self::sent::{SentParts, Signer};
pub(crate) use crate::digest::short_digest;

#[derive(Default, Serialize, Deserialize)]
pub struct ServerSnapshot {
    /// When the snapshot was taken, in Unix seconds.
    pub taken: i64,
    /// The input of the rules or helper.
    ///
    /// The input lacks the claims, which follow from `provisioning_jwt`. Its field `inventory` is the server's reply to
    /// Choria's action of that name, and has the facts. That field is empty if the facts are stored separately or were
    /// too large.
    pub(crate) input: HelperInput,
    /// The server's token for provisioning mode, which also names its brokers. Empty if the token was not fetched.
    pub(crate) provisioning_jwt: String,
    /// The server's Choria version.
    pub(crate) version: String,
    /// The server has reported that it can upgrade Choria on request.
    pub(crate) is_upgradable: bool,
    /// What we knew about the server's connectivity to the provisioning brokers when the snapshot was taken.
    pub(crate) route: RouteNote,
    /// A summary of what the server was sent, which `diff` compares with what the server would get now.
    pub(crate) sent: SentParts,
    /// Quartermaster signed the server's certificate, and not the helper.
    pub(crate) is_certified: bool,
    /// The action policy that decides who may reprovision the server, if we sent that policy.
    policy: Option<String>,
    /// The server takes a caller's permissions from the caller's token, instead of from a policy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    trusts_tokens: bool,
    /// The configuration for a rollback. Only set with `renewal.put_back`, and if we signed the server's
    /// credentials.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) reply: Option<RollbackConfiguration>,
    /// The encryption key of the facts in Base64, while they are not in `input`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    facts_key: Option<String>,
    /// The facts were not stored, because they exceed [`FACTS_LIMIT`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_oversized_facts: bool,
}

/// What we knew about the brokers in a server's provisioning.jwt when the server last reached us through them.
///
/// The preflight check compares that with the present state, to warn of a server that could not come back.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteNote {
    /// A digest of our own setting for the brokers.
    pub(crate) brokers: u64,
    /// Our own connection to the addresses in provisioning.jwt arrived at our brokers. This probe can fail behind a
    /// load balancer or with other name servers, although the addresses work for the server.
    #[serde(rename = "was_visible")]
    pub(crate) was_verified: bool,
}

impl ServerSnapshot {
    /// What a helper would get for this server. `None` if its facts were not kept.
    pub fn helper_input(&self) -> Option<HelperInput> {
        Some(HelperInput {
            // Without facts, `inventory` is empty and so not valid JSON.
            inventory: json::sorted(&self.input.inventory).ok()?,
            jwt: self.claims(),
            ..self.input.clone()
        })
    }

    /// What the server was sent. Earlier releases kept only the digests of policies and of most settings, whose texts
    /// may still be in the rollback configuration.
    pub(crate) fn sent_with_texts(&self) -> SentParts {
        let mut sent = self.sent.clone();
        if let Some(configuration) = self.reply.as_ref().filter(|_| sent.has_bare_digests()) {
            let mut reply = configuration.reply();
            sent.fill_from(&SentParts::of(&reply));
            reply.configuration.values_mut().for_each(String::zeroize);
        }
        sent
    }

    /// The claims of the server's provisioning.jwt, as a helper gets them.
    pub(crate) fn claims(&self) -> Option<Box<RawValue>> {
        parse_provisioning(&self.provisioning_jwt).ok()?.helper_json().ok()
    }

    /// How the server decides who may reprovision it. `Unknown` if it uses its own files or Rego.
    pub(crate) fn authority(&self) -> ReprovisionAuthority {
        match &self.policy {
            Some(policy) => ReprovisionAuthority::Policy(policy.clone()),
            None if self.trusts_tokens => ReprovisionAuthority::Token,
            None => ReprovisionAuthority::Unknown,
        }
    }

    pub(crate) fn set_authority(&mut self, authority: ReprovisionAuthority) {
        self.trusts_tokens = authority == ReprovisionAuthority::Token;
        self.policy = if let ReprovisionAuthority::Policy(policy) = authority { Some(policy) } else { None };
    }

    /// Whether the server has a configuration to roll back to, but no verified host key. Its rollback is then
    /// refused after any failure that the machine itself could have caused.
    pub(crate) fn has_limited_rollback(&self) -> bool {
        self.reply.is_some() && self.input.machine.as_ref().is_none_or(|machine| machine.key.is_none())
    }

    pub(crate) const fn has_facts(&self) -> bool {
        !self.input.inventory.is_empty()
    }

    /// Completes "facts unknown: " for a snapshot without facts.
    pub(crate) fn why_no_facts(&self) -> String {
        if self.has_oversized_facts {
            format!("they exceed {FACTS_LIMIT}")
        } else if self.has_separate_facts() {
            "the stored facts are missing, or are from a different provisioning attempt".to_owned()
        } else {
            "none were stored when the server was provisioned".to_owned()
        }
    }

    pub(crate) fn drop_facts(&mut self) {
        wipe(std::mem::take(&mut self.input.inventory).into_bytes().into());
    }
}

impl Drop for ServerSnapshot {
    fn drop(&mut self) {
        self.provisioning_jwt.zeroize();
        self.facts_key.zeroize();
        self.drop_facts();
    }
}
