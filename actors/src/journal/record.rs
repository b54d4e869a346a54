//! The records of finished attempts, as stored in the journal and published by all interfaces.

use quartermaster_proto::named_enum;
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
    /// The colour on the web page.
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

/// One attempt to provision a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AttemptRecord {
    /// Number of the attempt, starting at 1 after each success. Only failed and lost attempts increase it.
    pub attempt: u32,
    /// Number of the provisioning cycle, unique within the instance.
    pub cycle: u64,
    /// Start time, as Unix time in milliseconds.
    pub began_ms: i64,
    /// Duration in milliseconds. For an attempt in progress, the time so far.
    pub took_ms: u64,
    /// Result of the attempt.
    pub ending: AttemptResult,
    /// Cause of the failure, one of a fixed set. Missing if the attempt did not fail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// Full error message, limited in length and without control characters. Missing if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Steps of the attempt, in order of execution.
    #[serde(default)]
    pub steps: Vec<StepRecord>,
    /// Run of the helper. Missing if the helper was not run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub helper: Option<HelperRecord>,
}

/// One step of an attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StepRecord {
    /// Name of the step, as in logs and failure causes.
    pub step: String,
    /// Number of times the step was tried.
    pub tries: u32,
    /// Start time, as Unix time in milliseconds.
    pub began_ms: i64,
    /// Duration in milliseconds. For a step in progress, the time so far.
    pub took_ms: u64,
    /// Error of the last failed try, even if a later one succeeded. Missing if no try failed. If the attempt was lost,
    /// it may say that no reply is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// One run of the helper.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HelperRecord {
    /// Exit status. Missing if the helper did not exit by itself, for example because it was killed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit: Option<i32>,
    /// How the run ended, as text: for example `exited with status 1`, `killed by signal 9` or `timed out`.
    pub ending: String,
    /// Duration in milliseconds. If the helper returned no decision, this includes the time before its start.
    pub took_ms: u64,
    /// Last lines of the helper's standard error, oldest first. Escaped and limited in length.
    #[serde(default)]
    pub stderr: Vec<String>,
}
