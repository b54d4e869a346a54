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
pub(crate) mod redaction;
mod result;
mod selector;
pub(crate) mod shutdowns;
pub(crate) mod skew_table;
pub(crate) mod states;
mod steps;
mod tracker;

pub use clock_skew::{ClockSkew, ClockSkewSummary};
pub use conditions::{CONDITION_REASONS, ConditionGap, ConditionStatus, RenewalCondition};
pub use failure::{decider, shown_cause};
pub use keys::{HostKeys, InstanceKeys, KeySet};
pub use link::LinkEvent;
pub use network::{NetworkDirectory, NetworkFigures, NetworkName, NetworkProblem, how_to_declare};
pub use outcome::{AttemptError, AttemptOutcome, RetryRule};
pub(crate) use outcome::{CallFailure, HelperDetails, PendingMachine};
pub use pause::PausedBy;
pub(crate) use peer_deadlines::PeerDeadlines;
pub(crate) use preflight::PartChange;
pub use preflight::{
    PreflightGroup, PreflightOutcome, PreflightReason, PreflightResult, RecordedAttention, RenewalForecast,
    detail_for, policy_warnings, unmet_conditions_of,
};
pub(crate) use reason::WRONG_TOKEN;
pub use reason::{FailureReason, RESET_SERVER};
pub use result::AttemptResult;
pub use selector::{InvalidSelector, SelectedServers, SelectionError, Selector, SelectorKey, Selectors};
pub use shutdowns::{HostShutdown, RecentShutdowns};
pub use states::{Counts, HostState};
pub use steps::Step;
pub(crate) use steps::{
    CALLS, CONFIGURE, GEN25519, GENCSR, INVENTORY, JWT, RESTART, RemoteAction, SHUTDOWN, UPDATE,
};
pub use tracker::{CredentialView, OwnCredential, TrackerView, UnknownExpiry};
pub(crate) use tracker::{
    CredentialsView, EXPIRY_DAYS, RENEW_CREDENTIALS_FIX, RenewalResult, VAULT_CA, VAULT_TOKEN, expiry_fix,
};
