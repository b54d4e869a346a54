//! What a server reported in its last cycle, and what it was sent. A rehearsal repeats the cycle's decisions from it.
//!
//! Facts and provisioning.jwt may be secret, so a snapshot is encrypted wherever it is kept or sent (`keys.rs`).

mod fingerprint;
mod keys;
mod recent;
mod sent;

use quartermaster_kit::json;
use quartermaster_proto::choria::token::parse_provisioning;
use quartermaster_proto::helper::HelperInput;
use serde::{Deserialize, Serialize};
use zeroize::Zeroize as _;

pub use self::fingerprint::{key_fingerprint, root_fingerprints, signer_fingerprint, token_fingerprint};
pub use self::keys::{SealedSnapshot, SnapshotKeys};
pub(crate) use self::recent::RecentSnapshots;
pub(crate) use self::sent::{SentParts, Signer};

#[derive(Default, Serialize, Deserialize)]
pub struct ServerSnapshot {
    /// Unix seconds.
    pub taken: i64,
    /// Without the claims, which follow from `provisioning_jwt`. The inventory is as the server sent it, or empty if
    /// there was no room for it.
    pub(crate) input: HelperInput,
    /// Empty if the cycle did not fetch it.
    pub(crate) provisioning_jwt: String,
    pub(crate) version: String,
    pub(crate) is_upgradable: bool,
    pub(crate) route: RouteNote,
    pub(crate) sent: SentParts,
    /// Its certificate came from us, and not from the helper.
    pub(crate) is_certified: bool,
    /// The policy that decides who may call it back, if we have sent it.
    pub(crate) policy: Option<String>,
}

/// How the way from a provisioning.jwt to our brokers looked when its server last took it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteNote {
    /// A digest of our own setting for the brokers.
    pub(crate) brokers: u64,
    /// We could see that it leads to them. Behind a load balancer or with other name servers, we can't.
    pub(crate) was_visible: bool,
}

impl ServerSnapshot {
    /// What a helper would get for this server. `None` if its facts were not kept.
    pub fn helper_input(&self) -> Option<HelperInput> {
        let claims = parse_provisioning(&self.provisioning_jwt).ok();
        Some(HelperInput {
            inventory: json::sorted(&self.input.inventory).ok()?,
            jwt: claims.and_then(|claims| claims.helper_json().ok()),
            ..self.input.clone()
        })
    }

    pub(crate) fn drop_facts(&mut self) {
        self.input.inventory.zeroize();
    }
}

impl Drop for ServerSnapshot {
    fn drop(&mut self) {
        self.provisioning_jwt.zeroize();
        self.drop_facts();
    }
}

/// Enough of a SHA-256 digest to tell whether something has changed.
pub(crate) fn short_digest(bytes: &[u8]) -> u64 {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes);
    digest.as_ref().first_chunk().map_or(0, |start| u64::from_be_bytes(*start))
}
