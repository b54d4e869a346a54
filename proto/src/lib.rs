//! The Choria protocol and the helper protocol, for the provisioner, the lab and the mesh. This package does no
//! I/O: it uses no async runtime, sockets, clock or files.
//!
//! All received data is treated as hostile: limits are checked before allocating, and decoders return errors
//! instead of panicking.

pub mod choria;
mod date;
pub mod escape;
pub mod fuzzing;
pub mod helper;

/// What our packages share only with each other. Any release may change or remove it.
#[doc(hidden)]
pub mod internal {
    pub use crate::choria::question::{CallAnswer, CallQuestion};
    pub use crate::choria::throwaway::{ThrowawayError, ThrowawayKey, throwaway_ed25519};
    pub use crate::helper::input::{DRY_RUN, dry_run_json, dry_run_obstacle};
    pub use crate::helper::needs::call_back_obstacle;
    pub use crate::helper::needs::{out_of_reach, problems_in_every_network};
    pub use crate::helper::policy::findings::{locked_out_admins, policy_findings};
    pub use crate::helper::policy::{CallAuthority, PolicyCaller, action_policies_allow};
}

// Paths that the examples of earlier releases show.
#[doc(hidden)]
pub use escape as mesh;
#[doc(hidden)]
pub use quartermaster_kit::{provider, text};

// Paths of earlier releases.
#[doc(hidden)]
pub use quartermaster_kit::{json, named_enum, time};
