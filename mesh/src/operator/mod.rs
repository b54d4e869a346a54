//! The operator's side of a mesh: setting it up, publishing to it and inspecting it.
//!
//! In reading order: the [`Site`], which is the operator's folder of keys, and the broker's [`configuration`], generated from
//! them; creation of the buckets ([`prepare`]) and the registry ([`register`]); template archives ([`bundle`],
//! [`publish_archive`]); assignments ([`assign()`]); [`set_config`] and [`bind`], which write values in place of their owners;
//! and the state of the [`modules`]. A mesh with its [`OwnBroker`] also has [`members()`] and a declaration, which
//! the `Operator` changes.

mod access;
mod archives;
mod assign;
mod broker;
mod change;
mod convert;
mod declare;
mod kept;
mod kind;
mod members;
mod migrate;
mod nats_conf;
mod serve_settings;
mod session;
mod setup;
mod site;
mod state;
mod succession;
mod unused;
mod values;

pub use crate::members::members;
pub(crate) use archives::object_name;
pub use archives::{Published, bundle, publish_archive};
pub(crate) use assign::{AssignResult, check_assignment, check_names, encode_assignment};
pub use assign::{NewAssignment, assign, assign_unchecked, paths, unassign};
pub use broker::OwnBroker;
pub(crate) use change::{Change, ModuleChange};
pub(crate) use declare::{Declared, StartedRollout};
pub(crate) use kept::{keep_archives, restore_kept};
pub(crate) use kind::MeshKind;
pub(crate) use migrate::{SignedAgain, sign_again};
pub(crate) use serve_settings::{MAX_LOGIN_SECONDS, ServeSettings};
pub(crate) use session::{Intent, Operator};
pub(crate) use setup::{PreparedStore, prepare_service};
pub use setup::{prepare, register};
pub(crate) use site::SiteSettings;
pub use site::{Site, User, configuration};
pub(crate) use state::AssignedModule;
pub use state::{Selection, modules, needs, registry_faults, reports};
pub(crate) use unused::{unused_secrets, unused_values};
pub use values::{bind, set_config};
pub(crate) use values::{unbind, unset_config};
