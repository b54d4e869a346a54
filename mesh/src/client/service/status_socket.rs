//! Both ends of the Unix socket behind `quartermaster-mesh node status`.
//!
//! The socket is in the client's state directory, and serves root and the client's own user. There is no request:
//! whoever connects gets the status as JSON, and the connection is closed.

use std::io::{self, Read as _};
use std::os::unix::net::UnixStream as PlainStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::NodeError;
use super::hints::explain;
use super::status::{ModuleState, Status};
use crate::broker::BrokerConnection;
use crate::client::Node;
use crate::local::peers;
use crate::local::tasks::TaskError;
use crate::logged::OrLog as _;

/// File name in the state directory.
pub(super) const STATUS_SOCKET: &str = "status.sock";

/// Maximum number of concurrent connections. Further ones wait.
const MAX_CONNECTIONS: usize = 4;

/// Timeout for a response.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Sends the status to every client that connects.
pub(super) async fn serve_status(
    node: Arc<Node>,
    connection: BrokerConnection,
    path: PathBuf,
) -> Result<(), TaskError> {
    let socket = peers::bind(&path, 0o600, None);
    let socket = socket.map_err(TaskError::StatusSocket)?;

    let handle = |stream| send_status(stream, Arc::clone(&node), connection.clone());
    peers::serve(&socket, MAX_CONNECTIONS, peers::is_root_or_own, handle).await
}

async fn send_status(mut stream: UnixStream, node: Arc<Node>, connection: BrokerConnection) {
    let mut modules = node.statuses.shown();
    for (module, status) in &mut modules {
        explain(&node, module, status);

        // A module only counts as applied when the broker also has its items, the texts that it contributes
        // to the files of other modules.
        if status.state == ModuleState::Applied.name() && !node.records().has_stored_items(module) {
            ModuleState::Writing.name().clone_into(&mut status.state);
        }
    }

    let status = Status {
        node: node.name.clone(),
        run: node.run.clone(),
        connected: connection.is_connected(),
        refused: connection.refused(),
        modules,
    };
    let text = serde_json::to_vec(&status).unwrap_or_default();

    // The reader may have disconnected.
    let sent = timeout(TIMEOUT, async {
        stream.write_all(&text).await?;
        stream.shutdown().await
    });
    sent.await.unwrap_or_else(|late| Err(late.into())).or_log("send the status");
}

/// Asks the client with this state directory for its status. Fails if no client responds.
pub(crate) fn ask_status(state: &Path) -> Result<Status, NodeError> {
    let path = state.join(STATUS_SOCKET);
    let ask = || {
        let mut stream = PlainStream::connect(&path)?;
        stream.set_read_timeout(Some(TIMEOUT))?;

        let mut text = Vec::new();
        stream.read_to_end(&mut text)?;
        serde_json::from_slice(&text).map_err(io::Error::from)
    };

    ask().map_err(|source| NodeError::NoInstance { path: path.display().to_string(), source })
}
