//! The logic of the operator's commands in `cli`: setting up a mesh, publishing to it and inspecting it.
//!
//! In reading order: the [`Site`], which is the operator's directory of keys, and the broker's [`configuration`],
//! generated from them; creation of the buckets ([`prepare`]) and the registry ([`write_registry`]); template archives
//! ([`bundle`], [`publish_archive`]); assignments of modules to machines ([`assign()`]); [`set_config`] and
//! `bind`, which write values on behalf of their owners; and the state of the [`modules`]. A mesh with its
//! [`OwnBrokerSite`] also has [`members()`] and a declared state, which the `Operator` changes.

mod access;
mod assign;
mod broker;
mod certificates;
mod change;
pub(crate) mod config_dir;
mod declare;
mod jinja_rules;
mod kind;
mod links;
pub(crate) mod live;
mod members;
mod migrate;
mod nats_conf;
mod old_peers;
pub(crate) mod preview;
mod removal;
mod restore_guard;
mod scopes;
mod session;
mod site;
mod state;
mod succession;
mod unreadable;
mod unused;
mod values;

pub(crate) use crate::control::archives::object_name;
pub use crate::control::archives::{Published, bundle, publish_archive};
pub(crate) use crate::control::copies::{copy_archives, restore_copies};
pub use crate::control::members::members;
pub(crate) use crate::control::serve_settings::{MAX_JWT_SECONDS, ServeSettings};
pub(crate) use crate::control::setup::{PreparedStore, create_missing_stores};
pub use crate::control::setup::{prepare, write_registry};
pub(crate) use assign::{
    AssignResult, assign_with, assigned_plans, check_assignment, check_names, encode_assignment, paths,
    remove_assignment,
};
pub use assign::{NewAssignment, assign, assign_unchecked, unassign};
pub use broker::OwnBrokerSite;
pub(crate) use certificates::{
    BROKER_CERTIFICATE, BROKER_KEY, CA_CERTIFICATE, CertificateChange, TlsRequest,
};
pub(crate) use change::{Change, ChangeOrigin, ModuleChange};
pub(crate) use declare::{ChangeOutcome, StartedRollout};
pub(crate) use jinja_rules::{EarlierJinjaFile, StoredPlans};
pub(crate) use kind::MeshKind;
pub(crate) use migrate::{SignedAgain, sign_again};
pub(crate) use removal::Removal;
pub(crate) use restore_guard::check_secret_losses;
pub(crate) use session::{Intent, Operator};
pub(crate) use site::SiteSettings;
pub use site::{Site, User, configuration};
pub(crate) use state::AssignedModule;
pub use state::{Selection, modules, needs, registry_faults, reports};
pub(crate) use unused::unused_values;
pub use values::set_config;
pub(crate) use values::{bind, unbind, unset_config};
