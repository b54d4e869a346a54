//! How a machine becomes a member of a mesh.
//!
//! It makes its keys and sends their public halves with a proof of its name ([`join`]). `quartermaster-mesh serve` checks the proof
//! ([`JoinTrust`]) and replies with logins for the broker, which client and engine renew from then on (`Membership`).

mod machine;
mod membership;
mod proof;

pub use machine::{InvitationToken, JoinSettings, MeshAddress, join, run_machine};
pub(crate) use membership::Membership;
pub use proof::{JoinTrust, MachineIdentity};
