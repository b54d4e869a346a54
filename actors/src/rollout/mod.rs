//! Staged provisioning and renewal. Both follow one rule: only a limited number of servers is unconfirmed at any time,
//! that is, called back or configured and not yet seen serving.
//!
//! Each of these servers holds a *slot*. `slots.rs` hands them out, `stages.rs` decides how many there are and when to
//! pause, and `confirm.rs` frees them. `credentials.rs` decides which server is renewed next, and `renew.rs` calls it
//! back. In a cluster, `shared.rs` keeps slots and state in JetStream.
mod confirm;
mod credentials;
mod handle;
mod renew;
mod report;
mod servers;
mod shared;
mod slots;
mod stages;
#[cfg(test)]
mod tests;

pub use credentials::{RenewalSettings, ServerCredential};
pub use handle::{Rollout, RolloutSettings, SignerExpiry};
pub use renew::{LeftOut, RenewalResult, ReprovisionPlan};
pub use report::{CredentialView, CredentialsView, EXPIRY_DAYS, RolloutView};
pub use servers::{FleetLogin, RunningServers};
pub use shared::SharedStore;
pub use slots::{AUTOMATIC_PAUSE, PlannedChange};
pub use stages::{Percent, StagingSettings};
