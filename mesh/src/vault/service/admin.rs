//! The operator socket: requests and replies as JSON Lines. Only root and the vault's own user account have access.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt as _;
use zeroize::Zeroizing;

use super::operations::VaultService;
use crate::lines::LineReader;
use crate::peers;
use crate::vault::SecretValue;

/// Maximum number of connections. Further ones wait until one is closed.
const MAX_CONNECTIONS: usize = 8;
/// Maximum size of a request or reply, in bytes. Allows for a value in base64, or a long list.
const MAX_LINE: usize = 16 * 1024 * 1024;
/// Timeout for the vault's reply.
const REPLY_LIMIT: Duration = Duration::from_secs(30);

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
    /// Store several values as one change. Those that are the same as before are left alone, unless `at_once` is set.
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
    /// Leaves room for a line end.
    pub(crate) fn encode(&self) -> Zeroizing<Vec<u8>> {
        // Reserve enough space for the values, so that the buffer doesn't grow and leave a copy in memory.
        let room = |name: &str, value: &SecretValue| value.expose().len() / 3 * 4 + name.len() * 6 + 16;
        let room = match self {
            Self::Set { name, value, .. } => room(name, value),
            Self::SetAll { values, .. } => values.iter().map(|(name, value)| room(name, value)).sum(),
            _ => 0,
        };
        let mut line = Zeroizing::new(Vec::with_capacity(room + 1_024));
        // Writing to memory can't fail.
        let _ = serde_json::to_writer(&mut *line, self);
        line
    }
}

/// A connection to a running vault.
#[derive(Debug)]
pub struct AdminClient(UnixStream);

impl AdminClient {
    /// Connects to a vault's operator socket.
    pub fn connect(socket: &Path) -> io::Result<Self> {
        let stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(REPLY_LIMIT))?;
        stream.set_write_timeout(Some(REPLY_LIMIT))?;
        Ok(Self(stream))
    }

    /// Sends a request and waits for the reply.
    pub fn ask(mut self, request: &AdminRequest) -> io::Result<AdminReply> {
        let mut line = request.encode();
        line.push(b'\n');
        self.0.write_all(&line)?;
        let mut reply = String::new();
        if BufReader::new(self.0.take(MAX_LINE as u64)).read_line(&mut reply)? == 0 {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "it closed the connection"));
        }
        Ok(serde_json::from_str(&reply)?)
    }
}

/// Serves the operator socket. Never ends without an error.
pub(super) async fn serve(socket: Arc<UnixListener>, service: Arc<VaultService>) -> Result<(), String> {
    let handle = |stream| serve_connection(stream, &service);
    peers::serve(&socket, MAX_CONNECTIONS, peers::is_root_or_own, handle).await
}

async fn serve_connection(stream: tokio::net::UnixStream, service: &Arc<VaultService>) {
    let (read, mut write) = stream.into_split();
    let mut lines = LineReader::new(read, MAX_LINE);
    while let Ok(Some(line)) = lines.next().await {
        let request = serde_json::from_slice::<AdminRequest>(&line);
        drop(line);
        let reply = match request {
            Ok(request) => service.administrate(request).await,
            // Don't include the parser's error, because it may quote the request.
            Err(_) => AdminReply::Error("the request is not valid".to_owned()),
        };
        let mut text = serde_json::to_vec(&reply).unwrap_or_default();
        text.push(b'\n');
        if write.write_all(&text).await.is_err() {
            return;
        }
    }
}
