//! The plain data that several parts share. It imports none of them, so `metrics` and `journal` needn't either.

mod link;
mod outcome;
mod pause;
mod result;
mod rollout;
mod states;
mod steps;

pub use link::LinkEvent;
pub use outcome::{CallFailure, CycleError, CycleOutcome, RetryRule};
pub use pause::PausedBy;
pub use result::AttemptResult;
pub use rollout::{CredentialView, CredentialsView, EXPIRY_DAYS, RenewalResult, RolloutView};
pub use states::{Counts, HostState};
pub use steps::{CALLS, RemoteAction, Step};
pub(crate) use steps::{CONFIGURE, GEN25519, GENCSR, INVENTORY, JWT, RESTART, SHUTDOWN, UPDATE};
