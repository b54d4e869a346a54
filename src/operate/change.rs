//! Who requests a change and why, and its result.

use quartermaster_actors::fleet::RetriedHosts;
use quartermaster_actors::rollout::ReprovisionPlan;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::OperateError;
use super::report::RunStateView;
use super::verb::bad;

/// Maximum length of the requester's name, in characters.
pub const MAX_WHO: usize = 200;

/// How a change was requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Via {
    /// Through the control service.
    Message,
    Web,
}

impl Via {
    /// The name in the audit log.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Message => "message",
            Self::Web => "web",
        }
    }
}

/// Who requests a change, and why.
#[derive(Debug, Clone, PartialEq, Eq, ToSchema)]
pub struct Reason {
    /// Person or program that requests the change, in one line. Logged and audited.
    #[schema(min_length = 1, max_length = 200)]
    pub who: String,
    /// Reason for the change, in one line. Logged and audited.
    #[schema(min_length = 1, max_length = 1000)]
    pub why: String,
}

impl Reason {
    /// Fails if a text is missing or contains a control character. The schema limits their length.
    pub fn new(who: &str, why: &str) -> Result<Self, OperateError> {
        Ok(Self { who: line("/who", who)?, why: line("/why", why)? })
    }
}

fn line(at: &str, text: &str) -> Result<String, OperateError> {
    let text = text.trim();
    if text.is_empty() {
        return bad(at, "it is required, because every change is logged with a name and a reason");
    }
    if text.chars().any(char::is_control) {
        return bad(at, "it contains a line break or another control character");
    }
    Ok(text.to_owned())
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChangeEffect {
    /// False if there was nothing to do.
    pub changed: bool,
    pub retried: Option<RetriedHosts>,
    pub reprovision: Option<ReprovisionPlan>,
}

impl From<bool> for ChangeEffect {
    fn from(changed: bool) -> Self {
        Self { changed, ..Self::default() }
    }
}

/// Result of a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ChangeReport {
    /// Identity of the instance that made the change.
    pub instance: String,
    /// Name of the change, such as `pause` or `retry`.
    pub verb: String,
    /// Names of the changed hosts, separated by spaces. Missing if the request names none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// Result of retrying all hosts that fail with one cause. Missing for other changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retried: Option<RetriedHosts>,
    /// Result of `reprovision`. Missing for other changes, and if another instance calls the hosts back.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reprovision: Option<ReprovisionPlan>,
    /// False if there was nothing to do, for example because the instance was already paused.
    pub changed: bool,
    /// Run state after the change.
    pub run_state: RunStateView,
    /// Number of hosts being provisioned. After a pause, they stop at the next safe point; during a drain, they are
    /// finished.
    pub in_flight: usize,
}

/// Describes the result of retrying all servers that fail with one cause, without a final period.
pub fn retry_summary(retried: RetriedHosts) -> String {
    let RetriedHosts { hosts, undecided, unfinished } = retried;
    let tried = match hosts {
        0 if undecided == 0 => return "no server fails for this cause".to_owned(),
        0 => "no server is retried".to_owned(),
        1 => "1 server is being retried".to_owned(),
        many => format!("{many} servers are being retried"),
    };
    let decide = match undecided {
        0 => String::new(),
        1 => "; 1 needs your decision: retry or forget it by name".to_owned(),
        many => format!("; {many} need your decision: retry or forget each by name"),
    };
    let repeat =
        if unfinished { "; there may be more, because the instance was too busy: try again" } else { "" };
    format!("{tried}{decide}{repeat}")
}
