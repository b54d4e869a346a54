//! The data types that several parts of the provisioner share: server states, attempt outcomes, failure reasons,
//! preflight check results and the types of the API.
//!
//! This module performs no I/O, and imports none of the actors. Low-level parts such as `metrics` and `journal` can
//! therefore use these types without depending on the actors that produce them.

pub(crate) mod clock_skew;
pub(crate) mod conditions;
pub(crate) mod failure;
mod keys;
mod link;
mod migrate;
pub(crate) mod network;
mod outcome;
mod pause;
mod peer_deadlines;
pub(crate) mod preflight;
pub(crate) mod reason;
mod result;
mod rollout;
pub(crate) mod shutdowns;
pub(crate) mod skew_table;
pub(crate) mod states;
mod steps;

pub use clock_skew::{ClockSkew, ClockSkewSummary};
pub use conditions::{CONDITION_REASONS, ConditionGap, ConditionKind, ConditionStatus, RenewalCondition};
pub use failure::{decider, shown_cause};
pub use keys::{HostKeys, InstanceKeys, KeySet};
pub use link::LinkEvent;
pub use network::{NetworkDirectory, NetworkName, NetworkProblem, how_to_declare};
pub(crate) use outcome::CallFailure;
pub use outcome::{CycleError, CycleOutcome, PendingMachine, RetryRule};
pub use pause::PausedBy;
pub(crate) use peer_deadlines::PeerDeadlines;
pub use preflight::{FleetOutlook, PartChange, Rehearsal, RehearsalGroup, RehearsalReason, RehearsalResult};
pub use preflight::{detail_for, gaps_of, policy_warnings};
pub use reason::FailureReason;
pub(crate) use reason::WRONG_TOKEN;
pub use result::AttemptResult;
pub(crate) use rollout::EXPIRY_DAYS;
pub use rollout::{CredentialView, OwnCredential, RolloutView};
pub(crate) use rollout::{CredentialsView, RenewalResult};
pub(crate) use rollout::{RENEW_CREDENTIALS_FIX, VAULT_CA, VAULT_TOKEN, expiry_fix};
pub use shutdowns::{HostShutdown, RecentShutdowns};
pub use skew_table::ClockSkews;
pub use states::{Counts, HostState};
pub(crate) use steps::RemoteAction;
pub use steps::{CALLS, Step};
pub(crate) use steps::{CONFIGURE, GEN25519, GENCSR, INVENTORY, JWT, RESTART, SHUTDOWN, UPDATE};
