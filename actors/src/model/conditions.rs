//! The conditions that must hold for a server to be renewed, like the status conditions of a Kubernetes object.
//! Each is true, false or unknown, and a condition that could not be checked is never reported as true.
//!
//! A preflight check collects its raw results in `PreflightChecks`. `renewal/assessment` turns those into the
//! `RenewalCondition` values that the command line, the API and the web UI show.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::PreflightReason;
use super::network::Departure;

/// The values of [`RenewalCondition::reason`] that are not names of a [`PreflightReason`].
pub const CONDITION_REASONS: [&str; 15] = [
    // The condition is true. The server passed an authorization check.
    "answered",
    // True: there is no such answer, but the action policy that the server was sent allows our request.
    "sent_policy",
    // True: the preflight check passed.
    "rehearsed",
    // True: the server was confirmed in service after its last attempt.
    "confirmed",
    // The condition is unknown. The server has had no recent authorization check.
    "not_asked",
    // Unknown: the latest authorization check got no clear answer.
    "no_answer",
    // Unknown: authorization checks are off, and the server's last answer was a refusal or unclear.
    "did_not_agree",
    // The information that the check needs is missing, such as the server's provisioning.jwt.
    "not_observed",
    // The condition is false. New credentials would not last longer, or the last renewal did not extend them.
    "gains_no_time",
    // False: Quartermaster's own credentials expire before the renewal is due.
    "login_ends",
    // False: the rules or the helper would shut the server down.
    "shuts_down",
    // False: renewal is stopped, and a failed server received the change that this one would get.
    "change_is_held",
    // False: the server's broker network, or the one to which it would move, is unreachable.
    "network_unreachable",
    // False: the server's broker network is not monitored.
    "not_monitored",
    // False: any other obstacle, such as a failed last attempt or a lockout.
    "failed",
];

/// What a renewal depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ConditionKind {
    /// The server accepts reprovision requests.
    Obeys,
    /// The server can reach the provisioning broker with its provisioning.jwt.
    Returns,
    /// The rules or the helper produce a usable configuration for the server.
    Decided,
    /// Credentials with a later expiry can be signed for the server.
    Signed,
    /// The provider steps are valid for the server.
    Steps,
    /// The server's last provisioning attempt succeeded.
    LastAttempt,
    /// A condition from a newer release.
    #[serde(other)]
    Other,
}

impl ConditionKind {
    /// The label of the condition in the command line and the web UI.
    pub const fn statement(self) -> &'static str {
        match self {
            Self::Obeys => "Accepts reprovision requests",
            Self::Returns => "Can reach the provisioning broker",
            Self::Decided => "Rules produce a configuration",
            Self::Signed => "Credentials can be signed",
            Self::Steps => "Provider steps are valid",
            Self::LastAttempt => "Last provisioning succeeded",
            Self::Other => "Condition from a newer release",
        }
    }

    /// The condition that a preflight check result with this reason concerns.
    pub(crate) const fn of(reason: PreflightReason) -> Self {
        use PreflightReason as Reason;

        match reason {
            // The server expects another provisioning token, its policy denies our request, or a clone of the machine
            // answers under the same name.
            Reason::OtherToken | Reason::CallerDenied | Reason::WouldRefuse | Reason::Cloned => Self::Obeys,
            Reason::ProvisioningJwt | Reason::BrokerGone | Reason::BrokerSilent | Reason::RouteUnknown => {
                Self::Returns
            }
            Reason::HelperFails
            | Reason::LabelsUnknown
            | Reason::LookupFailed
            | Reason::NotAdmitted
            | Reason::RulesFail
            | Reason::WouldDefer
            | Reason::ReplyUnfit
            | Reason::FactsChanged
            | Reason::FactsUnknown
            | Reason::HelperDecides
            | Reason::NotChecked => Self::Decided,
            Reason::NameRefused | Reason::CannotSign => Self::Signed,
            Reason::ProviderDown | Reason::StepFails => Self::Steps,
            // The last renewal was rolled back, or the server refused the last reprovision request.
            Reason::RolledBack | Reason::CallRefused => Self::LastAttempt,
        }
    }
}

/// Whether a condition is met.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ConditionStatus {
    /// There is a known obstacle.
    False,
    /// The condition could not be checked.
    Unknown,
    /// The condition was checked and is met.
    True,
}

impl ConditionStatus {
    pub const fn word(self) -> &'static str {
        match self {
            Self::False => "no",
            Self::Unknown => "unknown",
            Self::True => "yes",
        }
    }
}

/// One condition for the renewal of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RenewalCondition {
    /// Which condition this is.
    pub kind: ConditionKind,
    /// Whether the condition is met.
    pub status: ConditionStatus,
    /// Machine-readable reason for the status.
    pub reason: String,
    /// The reason as text.
    pub detail: String,
    /// The fix. Empty if the condition is met.
    #[serde(rename = "remedy")]
    pub fix: String,
    /// Time of the observation, Unix time in seconds. Null if there is none.
    pub observed: Option<i64>,
}

/// Hosts for which a condition is not true, for the same reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ConditionGap {
    /// Number of hosts.
    pub hosts: usize,
    /// Name of the first of these hosts.
    pub example: String,
    /// The condition of that host.
    pub condition: RenewalCondition,
}

/// Why the inventory service could not be queried. An outage says nothing about the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum InventoryOutage {
    /// The service's quota is used up for now, perhaps by our own lookups.
    Limited,
    /// The service is unreachable, fails, or refuses our credentials.
    Down,
}

/// Identifies the facts that a running server has reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FactsVersion {
    /// In Unix milliseconds.
    pub fetched_ms: i64,
    /// A digest of the facts that differ from the stored ones. Zero if none does.
    pub digest: u64,
}

/// Everything that one preflight check has found. The published result only names the most severe problem.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PreflightChecks {
    /// The reason and message of each check that failed or had no result.
    pub problems: Vec<(PreflightReason, String)>,
    /// The conditions that were checked with complete input. For `Obeys`, this only means that the server's
    /// provisioning token was checked. The result for its action policy is `is_allowed`.
    pub observed: Vec<ConditionKind>,
    /// The action policy that the server was sent allows our reprovision request.
    pub is_allowed: bool,
    /// The server's Choria version supports an authorization check.
    pub supports_authorization_check: bool,
    /// The server could be rolled back in more cases if it had a verified host key.
    pub has_limited_rollback: bool,
    /// Warnings about the policies that the server would get.
    pub warnings: Vec<String>,
    /// The unified diff of each changed policy, by the name of its change. Only admins may see them.
    pub policy_diffs: BTreeMap<String, Arc<str>>,
    /// Set if the configuration is refused only because it would take the server out of our reach.
    pub departure: Option<Departure>,
    /// Set if the inventory lookup failed because of an outage.
    pub outage: Option<InventoryOutage>,
    /// When the server's facts and provisioning.jwt were stored, in Unix seconds. `None` if they are unknown.
    pub stored_at: Option<i64>,
    /// The conditions whose checks may have read the server's facts.
    pub reads_facts: Vec<ConditionKind>,
    /// The server's current facts, if the check used them on top of the stored ones.
    pub current_facts: Option<FactsVersion>,
}

impl PreflightChecks {
    /// Whether a failure with this reason might not occur with other facts.
    ///
    /// Facts must be able to cause such a failure, as they can a deferral or an error in the rules, and the failed
    /// check must have read them. An outage of the inventory service occurs with any facts.
    pub(crate) fn depends_on_facts(&self, reason: PreflightReason) -> bool {
        let is_outage = reason == PreflightReason::LookupFailed && self.outage.is_some();
        reason.may_depend_on_facts() && !is_outage && self.reads_facts.contains(&ConditionKind::of(reason))
    }

    /// Whether the result may rest on the facts from the server's last attempt, which can be out of date.
    pub(crate) const fn uses_stored_facts(&self) -> bool {
        !self.reads_facts.is_empty() && self.current_facts.is_none()
    }

    /// Differs between two checks of one snapshot if they have used other facts. Zero for the stored ones.
    pub(crate) fn facts_digest(&self) -> u64 {
        self.current_facts.map_or(0, |facts| facts.digest)
    }

    /// The reason as the renewal forecast counts it. An exhausted inventory quota delays a renewal but recovers by
    /// itself, so the server counts as not checked yet, and not as failing.
    pub(crate) fn for_renewal_forecast(&self, reason: PreflightReason) -> PreflightReason {
        let is_postponed =
            reason == PreflightReason::LookupFailed && self.outage == Some(InventoryOutage::Limited);
        if is_postponed { PreflightReason::NotChecked } else { reason }
    }
}
