//! [`MeshError`], the error type of the operator's commands, of joining a mesh and of rollouts. Its messages are
//! shown to operators, so they say what failed and, where possible, how to fix it.

use std::path::PathBuf;

use async_nats::ConnectError;
use quartermaster_mesh_proto::FieldError;
use quartermaster_mesh_render::archive::FetchError;
use quartermaster_mesh_render::offline::OfflineError;
use quartermaster_proto::choria::authority::AuthorityError;

use crate::format::NewerFormat;

#[derive(Debug, thiserror::Error)]
pub enum MeshError {
    #[error("failed to read {}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error("failed to write {}", path.display())]
    Write { path: PathBuf, source: std::io::Error },
    #[error("{} is not the site directory of a mesh: create one with `quartermaster-mesh init`, or choose \
         another with --site", .0.display())]
    NoSite(PathBuf),
    /// A key file has no valid seed. The message never contains the content of the file.
    #[error("{} does not contain a user seed (a NATS nkey that starts with SU)", .0.display())]
    NoSeed(PathBuf),
    #[error("{} does not contain the settings of a mesh: copy the file from another operator, or restore it \
         from a backup", .0.display())]
    Settings(PathBuf),
    #[error("failed to create the brokers' certificate with the CA in {}", site.display())]
    Certificate { site: PathBuf, source: AuthorityError },
    #[error(
        "no broker is configured: use --server, or save it with `quartermaster-mesh init --server HOST:PORT`"
    )]
    NoServers,
    #[error(
        "this mesh has a fixed list of users, but `status`, `apply`, joining, groups and rollouts need a \
         mesh with its own broker: use `show` and `report` to see the state of this mesh, and `machine add` \
         and `assign` to change it"
    )]
    NoOwnBroker,
    #[error(
        "`quartermaster-mesh serve` does not respond: check that the service is running and connected \
         to the broker"
    )]
    NoService,
    #[error(
        "the vault does not respond: check that `quartermaster-mesh vault` is running and connected to \
         the broker"
    )]
    NoVault,
    #[error("the service cannot continue: {0}")]
    Fatal(String),
    #[error("the account {account} has no credentials: {help}")]
    NoAccount { account: String, help: &'static str },
    #[error("could not connect to the broker at {servers}")]
    Unreachable { servers: String, source: ConnectError },
    #[error(
        "the broker refused the credentials of {account}: start the broker with nats.conf from the site \
         directory, or include that directory's broker.conf in the broker's configuration and reload the \
         broker"
    )]
    CredentialsRefused { account: String },
    #[error(
        "the broker did not acknowledge {0}: the broker is unavailable, or this account lacks the permission"
    )]
    NoAnswer(String),
    #[error(
        "{0} does not exist on the broker: run `quartermaster-mesh init`, or, for a provider's bucket, \
         assign that provider module"
    )]
    NoStream(String),
    #[error("the broker refused {what}: {why}")]
    Broker { what: String, why: String },
    #[error(
        "{} is neither a directory nor a reference to published templates (nats-object:<bucket>/<name>, \
         file:<path> or https://…)",
        .0.display()
    )]
    NoTemplates(PathBuf),
    /// Local module files or templates could not be processed.
    #[error(transparent)]
    Offline(#[from] OfflineError),
    /// Stored data has the format of a later release.
    #[error(transparent)]
    Newer(#[from] NewerFormat),
    #[error(
        "{0} was changed by another operator or process at the same time: check the current state and \
         try again"
    )]
    Changed(String),
    #[error("{what} is damaged")]
    Damaged { what: String, source: std::io::Error },
    #[error(
        "this mesh was set up by an earlier release: upgrade `serve` and every operator's copy of \
         quartermaster-mesh, then run `quartermaster-mesh init` to convert the stored data"
    )]
    NotConverted,
    #[error("refused: {}", .0.join("; "))]
    Refused(Vec<String>),
    /// A field of a message or plan is invalid.
    #[error(transparent)]
    Invalid(#[from] FieldError),
    #[error("the templates {reference} cannot be checked")]
    Templates { reference: String, source: FetchError },
}

impl MeshError {
    pub(crate) fn refused(reason: impl Into<String>) -> Self {
        Self::Refused(vec![reason.into()])
    }

    /// Whether another attempt can succeed: the broker may just be failing over, during which streams can
    /// seem to be missing, or a compare-and-swap was lost.
    pub(crate) const fn is_transient(&self) -> bool {
        matches!(self, Self::NoAnswer(_) | Self::NoStream(_) | Self::Broker { .. } | Self::Changed(_))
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
