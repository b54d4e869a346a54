//! Why an exchange with the broker has failed.

use async_nats::{ConnectError, ConnectErrorKind};
use quartermaster_mesh_proto::FieldError;
use quartermaster_mesh_proto::accounts::Account;

use crate::error::MeshError;
use crate::format::NewerFormat;

/// The cause of a failed request, read or write. It becomes a [`MeshError`], which adds what an operator can
/// do.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BrokerError {
    #[error("could not connect to the broker at {servers}")]
    Unreachable { servers: String, source: ConnectError },
    #[error("the broker rejected the credentials of {account}")]
    CredentialsRefused { account: String },
    /// The broker's version of nats-server is too old for this mesh.
    #[error("{0}")]
    TooOld(String),
    #[error("the broker did not acknowledge {0}")]
    NoAnswer(String),
    #[error("{0} does not exist on the broker")]
    NoStream(String),
    #[error("the broker refused {what}: {why}")]
    Refused { what: String, why: String },
    /// A compare-and-swap was lost.
    #[error("{0} was changed by another client at the same time")]
    Changed(String),
    #[error("{what} is damaged")]
    Damaged { what: String, source: std::io::Error },
    /// An entry was written in the format of a later release.
    #[error(transparent)]
    Newer(#[from] NewerFormat),
    #[error(transparent)]
    Invalid(#[from] FieldError),
}

impl BrokerError {
    pub(crate) fn connect(servers: &str, account: &Account, source: ConnectError) -> Self {
        match source.kind() {
            ConnectErrorKind::AuthorizationViolation => Self::CredentialsRefused { account: account.name() },
            _ => Self::Unreachable { servers: servers.to_owned(), source },
        }
    }

    /// Logs what the NATS client says, which operators only need for debugging.
    pub(crate) fn no_answer(what: impl Into<String>, cause: &dyn std::fmt::Display) -> Self {
        let what = what.into();
        tracing::debug!(component = "mesh", what, %cause, "a request to the broker got no response");
        Self::NoAnswer(what)
    }
}

impl From<BrokerError> for MeshError {
    fn from(error: BrokerError) -> Self {
        match error {
            BrokerError::Unreachable { servers, source } => Self::Unreachable { servers, source },
            BrokerError::CredentialsRefused { account } => Self::CredentialsRefused { account },
            BrokerError::TooOld(why) => Self::refused(why),
            BrokerError::NoAnswer(what) => Self::NoAnswer(what),
            BrokerError::NoStream(what) => Self::NoStream(what),
            BrokerError::Refused { what, why } => Self::Broker { what, why },
            BrokerError::Changed(what) => Self::Changed(what),
            BrokerError::Damaged { what, source } => Self::Damaged { what, source },
            BrokerError::Newer(newer) => Self::Newer(newer),
            BrokerError::Invalid(fault) => Self::Invalid(fault),
        }
    }
}
