//! The items that this package shares with the daemon, the commands and their tests, but doesn't offer to other
//! programs. Any release may change or remove them.
//!
//! Everything else that is public stays compatible with all releases, so a new public method could never change again.
//! Such a method therefore belongs to an extension trait (`RulesExt` for `Rules`), or to a type that has no other
//! public path than this module. The current forms of the types in `released` are exported here too.

mod handles;
mod network;
mod preflight;
mod rollout;
mod rules;

pub use self::handles::{ElectionExt, JournalExt};
pub use self::network::{KnownNetworkExt, ReplyCheckExt};
pub use self::rollout::{CallPlanExt, RolloutOperations};
pub use self::rules::RulesExt;
pub use crate::admission::settings::AdmissionSettings;
pub use crate::discovery::clock_check::DiscovererExt;
pub use crate::fleet::handle::FleetQueries;
pub use crate::fleet::roster::{RetryPolicy, RosterSettings};
pub use crate::fleet::view::{FailureGroup, FleetOverview, HostPage, HostQuery, HostView};
pub use crate::helper::command::{HelperWords, HelperWrapper};
pub use crate::host::ports::{ClaimEnd, ClaimedHost};
pub use crate::host::provider_steps::step_of_server;
pub use crate::host::reply_check::key_problem;
pub use crate::host::step_roots::{helper_root, roots_of_row, unknown_roots};
pub use crate::journal::attempts::{ExplainedAttempt, StepFailure};
pub use crate::journal::origin::MOVED_FILE;
pub use crate::link::seams::*;
pub use crate::model::clock_skew::{ClockSkew, ClockSkewSummary};
pub use crate::model::conditions::{
    CONDITION_REASONS, ConditionGap, ConditionKind, ConditionStatus, RenewalCondition,
};
pub use crate::model::failure::{decider, shown_cause};
pub use crate::model::network::{NetworkDirectory, NetworkName, NetworkProblem, how_to_declare};
pub use crate::model::preflight::{Variants, detail_for, gaps_of, policy_warnings};
pub use crate::model::reason::FailureReason;
pub use crate::model::shutdowns::{HostShutdown, RecentShutdowns};
pub use crate::model::skew_table::ClockSkews;
pub use crate::model::states::{STATE_GROUPS, state_group};
pub use crate::preflight::programs::ExternalPrograms;
pub use crate::preflight::site::RehearsalSite;
pub use crate::rollout::servers::{AuthorizationChecker, FactReader};
pub use crate::rollout::settings::{RenewalSettings, StagingSettings};
pub use crate::rollout::wiring::RolloutSettings;
pub use crate::rules::fleet::AdminList;
pub use crate::rules::table::fuzz_inventory;
pub use crate::rules::validate::{RowCounts, validate_rules};
pub use crate::vault::certificates::{CertificateSettings, LocalCa, VaultPki};
pub use crate::vault::examine::{examine_keys, examine_name};
pub use crate::vault::networks::DeclaredNetworks;
pub use crate::vault::settings::VaultSettings;
