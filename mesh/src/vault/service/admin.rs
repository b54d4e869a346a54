//! The vault's Unix socket for operators: its requests and replies, its client, and its server.
//!
//! Each message is one line of JSON. Only root and the vault's own user account have access.

use std::collections::BTreeSet;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_kit::json::to_secret_bytes;
use quartermaster_mesh_proto::message::encode;
use quartermaster_mesh_proto::revision::SecretBatchId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt as _;
use zeroize::Zeroizing;

use super::SecretPace;
use super::operations::VaultService;
use super::queries::{KnownLosses, QueryResponder, SocketQuery, VaultIdentity};
use crate::local::lines::LineReader;
use crate::local::peers;
use crate::local::tasks::TaskError;
use crate::logged::OrLog as _;
use crate::vault::SecretValue;

/// Maximum number of connections. Further ones wait until one is closed.
const MAX_CONNECTIONS: usize = 8;
/// Maximum size of a request or reply, in bytes. Allows for a value in base64, or a long list.
const MAX_LINE: usize = 16 * 1024 * 1024;
/// Timeout for the vault's reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "lowercase", deny_unknown_fields)]
pub enum AdminRequest {
    /// Store a value.
    Set {
        name: String,
        value: SecretValue,
        /// Skip the rollout, if the module has a policy for one.
        #[serde(default)]
        at_once: bool,
    },
    /// Store several values as one change. Those that are the same as before are left alone, unless `at_once`
    /// is set.
    #[serde(rename = "set-all")]
    SetAll {
        values: Vec<(String, SecretValue)>,
        at_once: bool,
        /// The sender starts the rollout, together with a change of its own.
        is_held: bool,
    },
    /// Replace a value with a new random one.
    Rotate {
        name: String,
        /// Number of random bytes.
        random: usize,
        /// Skip the rollout, if the module has a policy for one.
        #[serde(default)]
        at_once: bool,
    },
    /// Delete a value for all machines at once.
    Delete { name: String },
    /// List the names and versions of all values.
    List,
    /// Get the public key for encrypting deposits.
    Key,
    /// Register the key with which an account signs its requests.
    Register { account: String, key: String },
    /// Remove an account's key.
    Unregister { account: String },
    /// List all accounts and their keys.
    Keys,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AdminReply {
    /// The value was stored with this version.
    Version(u64),
    /// The value with this name will reach its machines in a rollout.
    Staged(String),
    /// Names and versions: of the values that all machines get at once, and of those that need a rollout.
    Changed { stored: Vec<(String, u64)>, staged: Vec<(String, u64)> },
    /// Like `Changed`, for an undo. The `kept` secrets keep their stored values, because their latest changes
    /// were only staged or rolled back.
    Undone { kept: Vec<String>, stored: Vec<(String, u64)>, staged: Vec<(String, u64)> },
    /// The value with this name was deleted.
    Deleted(String),
    /// Names and versions.
    Values(Vec<(String, u64)>),
    /// The public key for encrypting deposits, in base64.
    BoxKey(String),
    /// The key of this account was registered.
    Registered(String),
    /// The key of this account was removed.
    Unregistered(String),
    /// Accounts and their public keys.
    Keys(Vec<(String, String)>),
    /// The request failed. Contains the reason.
    Error(String),
}

impl AdminRequest {
    pub(crate) fn encode(&self) -> Zeroizing<Vec<u8>> {
        // Reserve enough space for the values, so that the buffer doesn't grow and leave a copy in memory.
        // Base64 takes 4 bytes for 3, and an escape in a name takes up to 6.
        let encoded_size =
            |name: &str, value: &SecretValue| value.expose().len() / 3 * 4 + name.len() * 6 + 16;
        let capacity = match self {
            Self::Set { name, value, .. } => encoded_size(name, value),
            Self::SetAll { values, .. } => values.iter().map(|(name, value)| encoded_size(name, value)).sum(),
            _ => 0,
        };

        let mut line = Zeroizing::new(Vec::with_capacity(capacity + 1_024));
        // Writing to memory can't fail.
        let _ = serde_json::to_writer(&mut *line, self);
        line
    }
}

/// The requests of operators that are not part of the public [`AdminRequest`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "lowercase", deny_unknown_fields)]
pub(crate) enum RevisionRequest {
    /// Keep values of one module aside. They take effect together with its other changes, when the operator's
    /// signed description of the mesh names this `batch`.
    Prepare { module: String, values: Vec<(String, SecretValue)>, batch: SecretBatchId, pace: SecretPace },
    /// Reverse the latest change of these secrets.
    Undo { names: Vec<String>, at_once: bool },
    /// Delete a value, in a rollout if machines with a policy would get another in its place.
    Withdraw { name: String },
}

/// Any request of an operator.
#[derive(Debug)]
pub(crate) enum OperatorRequest {
    Admin(AdminRequest),
    Revision(RevisionRequest),
}

impl From<AdminRequest> for OperatorRequest {
    fn from(request: AdminRequest) -> Self {
        Self::Admin(request)
    }
}

impl From<RevisionRequest> for OperatorRequest {
    fn from(request: RevisionRequest) -> Self {
        Self::Revision(request)
    }
}

impl OperatorRequest {
    /// Decodes a request. The parser's error is dropped, because it may quote a secret.
    pub(super) fn read(text: &[u8]) -> Option<Self> {
        let admin = serde_json::from_slice(text).map(Self::Admin);
        admin.or_else(|_| serde_json::from_slice(text).map(Self::Revision)).ok()
    }

    pub(super) fn encode(&self) -> Zeroizing<Vec<u8>> {
        match self {
            Self::Admin(request) => request.encode(),
            Self::Revision(request) => to_secret_bytes(request),
        }
    }

    /// The names of the values that the request contains.
    pub(crate) fn new_names(&self) -> Vec<&str> {
        match self {
            Self::Admin(AdminRequest::Set { name, .. }) => vec![name],
            Self::Admin(AdminRequest::SetAll { values, .. })
            | Self::Revision(RevisionRequest::Prepare { values, .. }) => {
                values.iter().map(|(name, _)| name.as_str()).collect()
            }
            _ => Vec::new(),
        }
    }
}

/// A connection to a running vault.
#[derive(Debug)]
pub struct AdminClient(UnixStream);

impl AdminClient {
    /// Connects to a vault's operator socket.
    pub fn connect(socket: &Path) -> io::Result<Self> {
        let stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        stream.set_write_timeout(Some(REPLY_TIMEOUT))?;
        Ok(Self(stream))
    }

    /// Sends a request and waits for the reply.
    pub fn ask(self, request: &AdminRequest) -> io::Result<AdminReply> {
        self.exchange(&request.encode())
    }

    pub(crate) fn send(self, request: &OperatorRequest) -> io::Result<AdminReply> {
        self.exchange(&request.encode())
    }

    /// Returns `None` for a vault of 0.6.0 or older, which replies with an error.
    pub(crate) fn identity(self) -> io::Result<Option<VaultIdentity>> {
        let reply: serde_json::Value = self.exchange(&encode(&SocketQuery::Identity))?;
        Ok(serde_json::from_value(reply).ok())
    }

    /// Asks what a restore has lost of these modules.
    pub(crate) fn losses(self, modules: BTreeSet<String>) -> io::Result<KnownLosses> {
        self.exchange(&encode(&SocketQuery::Losses { modules }))
    }

    fn exchange<T: DeserializeOwned>(mut self, line: &[u8]) -> io::Result<T> {
        self.0.write_all(line)?;
        self.0.write_all(b"\n")?;

        let mut reply = String::new();
        let length = BufReader::new(self.0.take(MAX_LINE as u64)).read_line(&mut reply)?;
        if length == 0 {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the vault closed the connection"));
        }
        Ok(serde_json::from_str(&reply)?)
    }
}

/// Serves the operator socket. Never ends without an error.
pub(super) async fn serve(
    socket: Arc<UnixListener>,
    service: Arc<VaultService>,
    queries: QueryResponder,
) -> Result<(), TaskError> {
    let handle = |stream| serve_connection(stream, &service, &queries);
    peers::serve(&socket, MAX_CONNECTIONS, peers::is_root_or_own, handle).await
}

async fn serve_connection(
    stream: tokio::net::UnixStream,
    service: &Arc<VaultService>,
    queries: &QueryResponder,
) {
    let (read, mut write) = stream.into_split();
    let mut lines = LineReader::new(read, MAX_LINE);

    while let Some(Some(line)) = lines.next().await.or_log("read a request") {
        let request = OperatorRequest::read(&line);
        let query = serde_json::from_slice(&line).ok();
        // The line may contain a secret, so it isn't kept while the request runs.
        drop(line);

        let mut text = match (request, query) {
            (Some(request), _) => encode(&service.administrate(request).await),
            (None, Some(query)) => queries.answer(service, query).await,
            (None, None) => encode(&AdminReply::Error("the request is not valid".to_owned())),
        };
        text.push(b'\n');
        let sent = write.write_all(&text).await.or_log("send a reply");
        if sent.is_none() {
            return;
        }
    }
}
