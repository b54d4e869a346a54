//! The public items of `preflight`, under the module name with which they were released. A rehearsal is a preflight
//! check. The daemon imports them from here, and no path may be removed.

pub use crate::preflight::{BindingLookup, Rehearser};
pub use crate::released::admission::RehearsalSite;
