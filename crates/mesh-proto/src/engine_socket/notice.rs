//! The request `revision` on the engine's socket. With it the client tells the engine which revision a module
//! has and whether it can be written.
//!
//! A revision that can't be written leaves the files of an earlier one in place. The client can't render those
//! again after a rollback, so the engine keeps them. The reply is that of a `write`.

use serde::{Deserialize, Serialize};

use crate::rollout::ShortDigest;

/// The inputs of a module on a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevisionId {
    pub plan: ShortDigest,
    /// The digest of the manifest's values and batch; `None` if the result doesn't depend on them.
    pub values: Option<ShortDigest>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevisionNotice {
    pub module: String,
    /// The SHA-256 of the bucket entry with the plan.
    pub plan: String,
    /// The sequence number of that entry. It shows whether the client or the engine is behind.
    pub revision: u64,
    /// See [`RevisionId::values`].
    pub values: Option<ShortDigest>,
    /// The manifest is that of a rollback.
    pub is_rollback: bool,
    /// The module waits or has failed. Otherwise its files follow.
    pub is_blocked: bool,
    /// A digest of everything that the files were rendered from. Only set if that includes secrets or the
    /// items of other modules.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inputs: Option<ShortDigest>,
    /// Like `inputs`, but only set if the files change for no other reason than that secrets or items were
    /// rolled back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undone_files: Option<ShortDigest>,
}
