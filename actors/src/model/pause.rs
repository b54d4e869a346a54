//! Describes a pause of provisioning: who ordered it, when and why. `control` holds the current pause.
//!
//! The journal stores this type, and a cluster shares it in a bucket, so that a pause survives a restart and
//! reaches all instances. New fields therefore need a default.

use serde::{Deserialize, Serialize};

/// Who paused this instance, when and why.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PausedBy {
    /// The operator, by the name they gave.
    pub who: String,
    /// The reason they gave.
    pub why: String,
    /// Start of the pause, Unix time in seconds.
    pub since: i64,
    /// True if the instance paused itself, because too many servers did not come up after provisioning.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub automatic: bool,
}

impl PausedBy {
    /// The name under which an instance pauses itself after it has found its journal restored or damaged.
    pub const JOURNAL: &str = "quartermaster";
}
