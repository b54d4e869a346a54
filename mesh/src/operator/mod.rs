//! The operator's side of a mesh: setting it up, publishing to it and inspecting it.
//!
//! In reading order: the [`Site`], which is the operator's folder of keys, and the broker's [`configuration`], generated from
//! them; creation of the buckets ([`prepare`]) and the registry ([`register`]); template archives ([`bundle`],
//! [`publish_archive`]); assignments ([`assign()`]); [`set_config`] and [`bind`], which write values in place of their owners;
//! and the state of the [`modules`]. A mesh with its [`OwnBroker`] also has [`members()`], and groups ([`DeclaredState`]).

mod archives;
mod assign;
mod broker;
mod declared;
mod members;
mod migrate;
mod serve_settings;
mod setup;
mod site;
mod state;
mod values;

pub use archives::{Published, bundle, object_name, publish_archive};
pub(crate) use assign::check_assignment;
pub use assign::{AssignResult, NewAssignment, assign, assign_unchecked, paths, unassign};
pub use broker::{BrokerSettings, OwnBroker};
pub use declared::{DeclaredState, MachineGroup, ModuleSetting};
pub(crate) use declared::{Edit, declare};
pub use members::{accept, members, remove_member};
pub(crate) use members::{member_key, pending_key};
pub use migrate::{SignedAgain, sign_again};
pub use serve_settings::{MAX_LOGIN_SECONDS, ServeSettings};
pub(crate) use setup::prepare_service;
pub use setup::{BUCKETS, PreparedStore, prepare, prepare_bound, register};
pub use site::{Site, SiteSettings, User, configuration};
pub use state::{AssignedModule, Selection, modules, needs, registry_faults, reports};
pub use values::{bind, set_config, unbind, unset_config};
