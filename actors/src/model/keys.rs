//! The API types that report which keys an instance uses and which keys each server has. Keys only appear as
//! fingerprints.
//!
//! `quartermaster rotate` reads these reports to find the instances and servers that still have old keys. A running
//! server only receives new keys when it is reprovisioned.
//!
//! "Keys" are the three things that can be rotated: the `signer` of servers' credentials, the trusted CAs (`roots`),
//! and the provisioning `token`. That token is the shared secret that authorizes our requests to a server, and not
//! the signed token with which a server connects to its broker.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::HostState;

/// Fingerprints of the keys of a host, or of those that an instance gives out.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
pub struct KeySet {
    /// The key or CA that signed the token or certificate. Null if it is unknown.
    pub signer: Option<String>,
    /// The trusted CAs, separated by commas. Null if there are none, or if they are unknown.
    pub roots: Option<String>,
    /// The provisioning token: `short` if a fingerprint could reveal it, `other` if the instance does not have it.
    /// Null if it is unknown.
    pub token: Option<String>,
}

/// The keys in the configuration and the files of an instance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InstanceKeys {
    /// Its signing key or CA, the CAs with which it verifies brokers, and `token`.
    pub keys: KeySet,
    /// Fingerprint of `previous_token`. Null if it is not set.
    pub previous_token: Option<String>,
    /// The CA that signed its own certificate. Null if it has none.
    pub login_signer: Option<String>,
    /// Why it cannot sign or log in with these keys.
    pub problems: Vec<String>,
}

/// What a host had when it was last provisioned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostKeys {
    /// Name of the host.
    pub name: String,
    /// Only a host that is `serving` or `absent` has been seen working with these keys.
    pub state: HostState,
    /// Its keys.
    pub keys: KeySet,
    /// When it was provisioned, in Unix seconds. Null if that is unknown.
    pub provisioned: Option<i64>,
    /// True if its provisioning.jwt is unknown, as for the hosts of another provisioner.
    pub is_foreign: bool,
    /// True if an operator has asked for it to be reprovisioned.
    pub is_requested: bool,
    /// Why it is not reprovisioned. Null if nothing is known to prevent that.
    pub obstacle: Option<String>,
    /// True if it did not answer when it was last asked.
    #[serde(default)]
    pub is_silent: bool,
}
