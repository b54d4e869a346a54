//! The result of a provisioning attempt, as the journal stores it and the API and the web UI show it.
//!
//! `AttemptResult` is the serialized summary of an `AttemptOutcome` (`outcome.rs`), without its details. `Lost` and
//! `Running` describe attempts that have no outcome. The names are part of the API, so they never change.

use quartermaster_kit::named_enum;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

named_enum! {
    /// How an attempt ended.
    #[derive(Serialize, Deserialize, ToSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum AttemptResult {
        /// The host was configured and told to restart.
        Provisioned = "provisioned",
        /// The host was told to update itself.
        Updating = "updating",
        /// The host was told to shut down, at the helper's request.
        ShutDown = "shut_down",
        /// The host was no longer in provisioning mode.
        Serving = "serving",
        /// The helper deferred the host.
        Deferred = "deferred",
        /// Another provisioner held the host's lock.
        Busy = "busy",
        /// The instance was paused or stopped, and the host was not changed.
        Interrupted = "interrupted",
        /// Another instance of the cluster had claimed the host.
        Elsewhere = "elsewhere",
        /// Provider steps of an earlier attempt were undone.
        Undone = "undone",
        /// The attempt failed.
        Failed = "failed",
        /// The instance or one of its parts ended during the attempt.
        Lost = "lost",
        /// The attempt is in progress.
        Running = "running",
    }
}

impl AttemptResult {
    /// The color in the web UI.
    pub const fn colour(self) -> &'static str {
        match self {
            Self::Serving => "good",
            Self::Running => "busy",
            Self::Failed | Self::Lost => "bad",
            // Neutral for provisioned hosts, too: their state shows whether they came up.
            Self::Provisioned
            | Self::Updating
            | Self::ShutDown
            | Self::Deferred
            | Self::Busy
            | Self::Interrupted
            | Self::Elsewhere
            | Self::Undone => "idle",
        }
    }
}
