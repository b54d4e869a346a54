//! The operator's side of a mesh: setting it up, publishing to it and inspecting it.
//!
//! In reading order: the [`Site`], which is the operator's folder of keys, and the broker's [`configuration`], generated from
//! them; creation of the buckets ([`prepare`]) and the registry ([`register`]); template archives ([`bundle`],
//! [`publish_archive`]); assignments ([`assign()`]); [`set_config`] and [`bind`], which write values in place of their owners;
//! and the state of the [`modules`]. A mesh with its [`OwnBroker`] also has [`members()`], and groups ([`DeclaredState`]).

mod archives;
mod assign;
mod broker;
mod checks;
mod declared;
mod entries;
mod error;
mod groups;
mod members;
mod setup;
mod signer;
mod site;
mod state;

pub use archives::{Published, bundle, object_name, publish_archive};
pub(crate) use assign::check_assignment;
pub use assign::{AssignResult, NewAssignment, assign, assign_unchecked, unassign};
pub use broker::{BrokerSettings, OwnBroker};
pub(crate) use broker::{LoginClaims, MachineRole, connect};
pub use checks::{paths, plan_faults, plan_for, provision_faults};
pub(crate) use declared::{Edit, declare};
pub use entries::{BucketEntry, bind, read_entries, set_config, unbind, unset_config};
pub(crate) use entries::{EntryWrite, api, get, load, load_all, now, publish, request, save};
pub use error::MeshError;
pub use groups::{DeclaredState, MachineGroup, ModuleSetting};
pub use members::{accept, members, remove_member};
pub(crate) use members::{member_key, pending_key};
pub(crate) use setup::prepare_service;
pub use setup::{BUCKETS, PreparedStore, prepare, prepare_bound, register};
pub use signer::SigningNkey;
pub use site::{Site, SiteSettings, User, configuration};
pub use state::{AssignedModule, Selection, modules, needs, registry_faults, reports};
