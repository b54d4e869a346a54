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
mod entries;
mod members;
mod migrate;
mod setup;
mod signer;
mod site;
mod state;

pub use archives::{Published, bundle, object_name, publish_archive};
pub(crate) use assign::check_assignment;
pub use assign::{
    AssignResult, NewAssignment, assign, assign_unchecked, paths, plan_faults, plan_for, provision_faults,
    unassign,
};
pub use broker::{BrokerSettings, OwnBroker};
pub(crate) use broker::{LoginClaims, MachineRole, connect};
pub use declared::{DeclaredState, MachineGroup, ModuleSetting};
pub(crate) use declared::{Edit, declare};
pub use entries::{BucketEntry, bind, read_entries, set_config, unbind, unset_config};
pub(crate) use entries::{EntryWrite, api, get, load, load_all, now, publish, request, save};
pub use members::{accept, members, remove_member};
pub(crate) use members::{member_key, pending_key};
pub(crate) use migrate::serial_in_assignment;
pub use migrate::{SignedAgain, sign_again};
pub(crate) use setup::prepare_service;
pub use setup::{BUCKETS, PreparedStore, prepare, prepare_bound, register};
pub use signer::SigningNkey;
pub use site::{Site, SiteSettings, User, configuration};
pub use state::{AssignedModule, Selection, modules, needs, registry_faults, reports};

use std::path::PathBuf;

use async_nats::ConnectError;

use crate::client::templates::FetchError;
use crate::format::NewerFormat;
use crate::offline::OfflineError;
use crate::wire::FieldError;
use crate::wire::accounts::Account;

#[derive(Debug, thiserror::Error)]
pub enum MeshError {
    #[error("failed to read {}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error("failed to write {}", path.display())]
    Write { path: PathBuf, source: std::io::Error },
    #[error("{} is not the folder of a mesh: create one with `quartermaster-mesh init`, or choose another with --site", .0.display())]
    NoSite(PathBuf),
    /// A key file has no valid seed. The message never contains the content of the file.
    #[error("{} does not contain a user seed", .0.display())]
    NoSeed(PathBuf),
    #[error("{} does not contain the settings of a mesh", .0.display())]
    Settings(PathBuf),
    #[error("no broker is configured: use --server, or save it with `quartermaster-mesh init --server`")]
    NoServers,
    #[error(
        "joining, groups and rollouts need a mesh with its own broker: run `quartermaster-mesh init --broker HOST:PORT`"
    )]
    NoOwnBroker,
    #[error("`quartermaster-mesh serve` does not respond")]
    NoService,
    #[error("the vault does not respond")]
    NoVault,
    #[error("the service cannot continue: {0}")]
    Fatal(String),
    #[error("the account {account} has no credentials: {help}")]
    NoAccount { account: String, help: &'static str },
    #[error("could not connect to the broker at {servers}")]
    Away { servers: String, source: ConnectError },
    #[error(
        "the broker refused the login of {account}: start it with the folder's nats.conf, or include the folder's broker.conf in the broker's configuration and reload it"
    )]
    Login { account: String },
    #[error(
        "the broker did not acknowledge {0}: it is not available, or this account does not have the permission"
    )]
    NoAnswer(String),
    #[error(
        "{0} does not exist on the broker: run `quartermaster-mesh init`, or assign the provider that it belongs to"
    )]
    NoStream(String),
    #[error("the broker refused {what}: {why}")]
    Broker { what: String, why: String },
    #[error(
        "{} is neither a folder nor a reference (nats-object:<bucket>/<name>, file:<path> or https://…)",
        .0.display()
    )]
    NoTemplates(PathBuf),
    #[error(transparent)]
    Offline(#[from] OfflineError),
    #[error(transparent)]
    Newer(#[from] NewerFormat),
    #[error("{0} was changed by somebody else at the same time: check it and try again")]
    Changed(String),
    #[error("refused: {}", .0.join("; "))]
    Refused(Vec<String>),
    #[error(transparent)]
    Fault(#[from] FieldError),
    #[error("the templates {reference} cannot be checked")]
    Templates { reference: String, source: FetchError },
}

impl MeshError {
    pub(crate) fn refused(reason: impl Into<String>) -> Self {
        Self::Refused(vec![reason.into()])
    }

    pub(crate) fn connect(servers: &str, account: &Account, source: ConnectError) -> Self {
        match source.kind() {
            async_nats::ConnectErrorKind::AuthorizationViolation => Self::Login { account: account.name() },
            _ => Self::Away { servers: servers.to_owned(), source },
        }
    }

    pub(crate) fn read(path: impl Into<PathBuf>) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.into();
        |source| Self::Read { path, source }
    }

    pub(crate) fn write(path: impl Into<PathBuf>) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.into();
        |source| Self::Write { path, source }
    }
}
