//! The API types that describe servers with clock skew, which makes Choria ignore our requests. `skew_table.rs`
//! produces them, and `status` and `host` display them.
//!
//! The values come from startup events, which can be forged, so no decision depends on them.

use std::fmt;
use std::time::Duration;

use quartermaster_kit::time::rounded;
use quartermaster_proto::choria::Identity;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Clock skew that a server's startup event has shown. Events can be forged, so it is only a hint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClockSkew {
    /// Name of the server.
    #[schema(value_type = String)]
    pub host: Identity,
    /// How far its clock was ahead of the instance's, in seconds. Negative if it was behind.
    pub ahead_seconds: i64,
}

impl ClockSkew {
    pub const FIX: &str = "synchronize the clocks of the server and of this instance, for example with `timedatectl set-ntp true`";

    /// The skew as text, such as `2 min ahead`. An event has whole seconds and takes time to arrive, so minutes are
    /// rounded.
    pub fn amount(&self) -> String {
        let exact = self.ahead_seconds.unsigned_abs();
        let seconds = if exact < 110 { exact } else { (exact + 30) / 60 * 60 };
        let direction = if self.ahead_seconds > 0 { "ahead" } else { "behind" };

        format!("{} {direction}", rounded(Duration::from_secs(seconds)))
    }
}

impl fmt::Display for ClockSkew {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "the clock of {} is {} according to its startup event, so Choria ignores Quartermaster's requests",
            self.host,
            self.amount()
        )
    }
}

/// The servers that have started with a wrong clock within the last day, and have not answered since.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClockSkewSummary {
    /// Number of these servers.
    pub hosts: usize,
    /// True if there were too many to remember, so that `hosts` is too low.
    pub is_truncated: bool,
    /// The latest three.
    pub latest: Vec<ClockSkew>,
}
