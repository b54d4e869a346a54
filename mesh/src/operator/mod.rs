//! The operator's side of a mesh: setting it up, publishing to it and inspecting it.
//!
//! In reading order: the [`Site`], which is the operator's folder of keys, and the broker's [`configuration`], generated from
//! them; creation of the buckets ([`prepare`]) and the registry ([`register`]); template archives ([`bundle`],
//! [`publish_archive`]); assignments ([`assign()`]); [`set_config`] and [`bind`], which write values in place of their owners;
//! and the state of the [`modules`]. A mesh with its [`OwnBroker`] also has [`members()`], and groups (`DeclaredState`).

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

pub(crate) use archives::object_name;
pub use archives::{Published, bundle, publish_archive};
pub(crate) use assign::{AssignResult, check_assignment};
pub use assign::{NewAssignment, assign, assign_unchecked, paths, unassign};
pub(crate) use broker::BrokerSettings;
pub use broker::OwnBroker;
pub(crate) use declared::{DeclaredState, Edit, ModuleSetting, declare};
pub(crate) use members::remove_member;
pub use members::{accept, members};
pub(crate) use members::{member_key, pending_key};
pub(crate) use migrate::{SignedAgain, sign_again};
pub(crate) use serve_settings::{MAX_LOGIN_SECONDS, ServeSettings};
pub(crate) use setup::{PreparedStore, prepare_service};
pub use setup::{prepare, register};
pub(crate) use site::SiteSettings;
pub use site::{Site, User, configuration};
pub(crate) use state::AssignedModule;
pub use state::{Selection, modules, needs, registry_faults, reports};
pub use values::{bind, set_config};
pub(crate) use values::{unbind, unset_config};
