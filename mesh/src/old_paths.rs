//! Re-exports items that have moved or were renamed, under the paths that earlier releases had, so that programs
//! written against a release still compile. New code uses the current paths.

pub use crate::bus::fetch;
pub use crate::control::service;
pub use crate::files::{archive, check, offline};
pub use crate::machine::{client, engine};

pub mod mesh {
    pub use crate::bus::entries::{BucketEntry, read_entries};
    pub use crate::error::MeshError;
    pub use crate::operator::{
        NewAssignment, OwnBroker, Published, Selection, Site, User, assign, assign_unchecked, bundle,
        configuration, members, modules, needs, paths, prepare, publish_archive, register, registry_faults,
        reports, set_config, unassign,
    };
    pub use crate::signer::SigningNkey;
}

pub mod near {
    pub use quartermaster_runtime::suggest::{hint, near};
}
