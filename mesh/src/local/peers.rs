//! Unix sockets that only permitted users can connect to.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _, chown};
use std::path::Path;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{Instant, sleep_until};

use super::tasks::TaskError;

/// Mode of a socket's directory.
const DIRECTORY_MODE: u32 = 0o755;

/// Pause after a failed accept, to avoid a busy loop when file descriptors run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

/// Listens on `path`. As root, also sets the group of the socket.
///
/// The socket is created under a temporary name and renamed once its group and mode are set. This also
/// replaces a socket that a killed process left behind.
pub(crate) fn bind(
    path: &Path,
    mode: u32,
    group: Option<u32>,
) -> io::Result<std::os::unix::net::UnixListener> {
    if let Some(directory) = path.parent() {
        DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(directory)?;
    }

    let mut temporary = path.as_os_str().to_owned();
    temporary.push(format!(".{:08x}", rand::random::<u32>()));
    let listener = std::os::unix::net::UnixListener::bind(&temporary)?;

    let publish = || {
        fs::set_permissions(&temporary, Permissions::from_mode(mode))?;
        if group.is_some() && rustix::process::geteuid().is_root() {
            chown(&temporary, None, group)?;
        }
        fs::rename(&temporary, path)
    };
    if let Err(error) = publish() {
        // The original error matters more.
        let _ = fs::remove_file(&temporary);
        return Err(error);
    }

    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Returns true for root and for the user that runs this program.
pub(crate) fn is_root_or_own(uid: u32) -> bool {
    uid == 0 || uid == rustix::process::geteuid().as_raw()
}

/// Accepts up to `max_connections` at once; others wait in the listen backlog. A connection is closed without
/// being read if `is_allowed` rejects the user ID of its process. Never ends without an error.
pub(crate) async fn serve<F: Future<Output = ()>>(
    socket: &std::os::unix::net::UnixListener,
    max_connections: usize,
    is_allowed: impl Fn(u32) -> bool,
    handle: impl Fn(UnixStream) -> F,
) -> Result<(), TaskError> {
    let listener = socket.try_clone().and_then(UnixListener::from_std);
    let listener = listener.map_err(TaskError::Listen)?;

    let accept = || async { listener.accept().await.map(|(stream, _)| stream) };
    let begin = |stream: UnixStream| match stream.peer_cred() {
        Ok(peer) if is_allowed(peer.uid()) => Some(handle(stream)),
        Ok(peer) => {
            tracing::warn!(
                uid = peer.uid(),
                "closed a socket connection from a user who is not allowed to connect"
            );
            None
        }
        Err(error) => {
            tracing::warn!(%error, "closed a socket connection, because its user could not be identified");
            None
        }
    };

    serve_with(accept, max_connections, begin).await;
    Ok(())
}

/// Like [`serve`], with any source of connections.
async fn serve_with<S, A: Future<Output = io::Result<S>>, F: Future<Output = ()>>(
    accept: impl Fn() -> A,
    max_connections: usize,
    begin: impl Fn(S) -> Option<F>,
) {
    let mut connections = FuturesUnordered::new();
    let mut paused_until: Option<Instant> = None;
    loop {
        let accepted = async {
            // Open connections continue during the pause.
            if let Some(end) = paused_until {
                sleep_until(end).await;
            }
            accept().await
        };
        tokio::select! {
            accepted = accepted, if connections.len() < max_connections => match accepted {
                Ok(stream) => {
                    paused_until = None;
                    connections.extend(begin(stream));
                }
                Err(error) => {
                    tracing::warn!(%error, "could not accept a connection");
                    paused_until = Some(Instant::now() + ACCEPT_PAUSE);
                }
            },
            Some(()) = connections.next(), if !connections.is_empty() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// One connection is accepted; then there are no more file descriptors.
    #[tokio::test(start_paused = true)]
    async fn open_connections_continue_while_none_can_be_accepted() {
        let (accepted, is_done) = (Cell::new(0), Cell::new(false));
        let accept = || {
            accepted.set(accepted.get() + 1);
            let result = if accepted.get() == 1 { Ok(()) } else { Err(io::ErrorKind::Other.into()) };
            std::future::ready(result)
        };
        let begin = |()| {
            Some(async {
                tokio::time::sleep(ACCEPT_PAUSE / 4).await;
                is_done.set(true);
            })
        };
        let _ = tokio::time::timeout(ACCEPT_PAUSE / 2, serve_with(accept, 8, begin)).await;
        assert!(is_done.get());
        assert_eq!(accepted.get(), 2, "there is a pause after a failure");
    }
}
