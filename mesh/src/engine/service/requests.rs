//! The engine's socket: accepts connections of the client, and processes its requests.
//!
//! Each request and each reply is one line. A connection has two halves: one reads lines and turns each into
//! a future, and the other runs these futures and writes their replies.

use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{BoxFuture, FutureExt as _};
use futures::stream::{FuturesOrdered, FuturesUnordered};
use quartermaster_mesh_proto::engine_socket::{
    Body, CheckReply, Failure, Hello, LIMITS, Op, PROTOCOL, RemainingReply, Reply, Request, RequestCode,
    SealedReply,
};
use quartermaster_mesh_proto::version::ProgramVersion;
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{Semaphore, mpsc};

use super::Engine;
use crate::local::lines::{LineError, LineReader};
use crate::local::peers;
use crate::local::tasks::TaskError;
use crate::logged::OrLog as _;

/// Maximum number of connections. Further ones wait until one is closed.
const MAX_CONNECTIONS: usize = 128;
/// Maximum number of concurrent requests per connection.
const MAX_AHEAD: usize = 128;
/// Maximum total size of all pending requests, in KiB.
const MAX_KIB: usize = 192 * 1024;
/// Timeout of a request. Long, because it may wait for several programs.
const WRITE_DEADLINE: Duration = Duration::from_mins(10);

/// Processes a request and returns the line of its reply.
type ReplyFuture = BoxFuture<'static, Vec<u8>>;

enum PendingReply {
    /// It waits for the replies to earlier requests.
    InOrder(ReplyFuture),
    Unordered(ReplyFuture),
}

/// Accepts connections from the user ID `client`. Never ends without an error.
pub(super) async fn serve(
    socket: Arc<UnixListener>,
    client: u32,
    engine: Arc<Engine>,
) -> Result<(), TaskError> {
    let free_kib = Arc::new(Semaphore::new(MAX_KIB));
    let handle = |stream| serve_connection(stream, Arc::clone(&engine), Arc::clone(&free_kib));
    peers::serve(&socket, MAX_CONNECTIONS, |uid| uid == client, handle).await
}

/// Serves one connection. Its requests run concurrently.
async fn serve_connection(stream: UnixStream, engine: Arc<Engine>, free_kib: Arc<Semaphore>) {
    let (read, write) = stream.into_split();
    let (sender, receiver) = mpsc::channel(1);

    // If reading ends, the remaining replies are still sent. If writing fails, reading stops too.
    let reading = async move {
        read_requests(read, sender, engine, free_kib).await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = write_replies(write, receiver) => {}
        () = reading => {}
    }
}

async fn read_requests(
    read: OwnedReadHalf,
    sender: mpsc::Sender<PendingReply>,
    engine: Arc<Engine>,
    free_kib: Arc<Semaphore>,
) {
    let mut lines = LineReader::new(read, LIMITS.max_bytes);
    let mut is_unordered = false;

    loop {
        let line = match lines.next().await {
            Ok(Some(line)) => line,
            Ok(None) => return,
            Err(LineError::Io(error)) => {
                tracing::debug!(%error, "lost a client connection");
                return;
            }
            Err(error @ LineError::TooLong { .. }) => {
                let body = Body::Failed(Failure::new(RequestCode::TooLarge, error.to_string()));
                let reply = std::future::ready(Reply { id: 0, body }.encode());
                // The start of the next request can't be found, so the connection ends after this reply.
                let _ = sender.send(PendingReply::InOrder(reply.boxed())).await;
                return;
            }
        };

        // A request counts against the memory until it is answered.
        let kib = u32::try_from(line.len() / 1024 + 1).unwrap_or(u32::MAX);
        let Ok(permit) = Arc::clone(&free_kib).acquire_many_owned(kib).await else { return };

        let request = Request::read(&line);
        // The line may contain secrets, so it is wiped before the request runs.
        drop(line);
        is_unordered |= matches!(request, Ok(Request { op: Op::Hello { unordered: true, .. }, .. }));

        let engine = Arc::clone(&engine);
        let reply = async move {
            let reply = match request {
                Ok(Request { id, op }) => answer(id, op, engine).await,
                Err((id, fault)) => {
                    let failure = Failure::new(RequestCode::BadRequest, fault.to_string());
                    Reply { id: id.unwrap_or_default(), body: Body::Failed(failure) }.encode()
                }
            };
            drop(permit);
            reply
        };
        let pending = if is_unordered { PendingReply::Unordered } else { PendingReply::InOrder };
        if sender.send(pending(reply.boxed())).await.is_err() {
            return;
        }
    }
}

async fn write_replies(mut write: OwnedWriteHalf, mut receiver: mpsc::Receiver<PendingReply>) {
    let mut ordered = FuturesOrdered::new();
    let mut unordered = FuturesUnordered::new();
    let mut is_open = true;

    loop {
        let has_room = is_open && ordered.len() + unordered.len() < MAX_AHEAD;
        let reply = tokio::select! {
            next = receiver.recv(), if has_room => {
                match next {
                    Some(PendingReply::InOrder(reply)) => ordered.push_back(reply),
                    Some(PendingReply::Unordered(reply)) => unordered.push(reply),
                    None => is_open = false,
                }
                continue;
            }
            Some(reply) = ordered.next() => reply,
            Some(reply) = unordered.next() => reply,
            else => return,
        };

        let sent = write.write_all(&reply).await.or_log("send a reply");
        if sent.is_none() {
            return;
        }
    }
}

/// Returns the line of the reply.
async fn answer(id: u64, op: Op, engine: Arc<Engine>) -> Vec<u8> {
    let failed = |code, reason: String| Body::Failed(Failure::new(code, reason));
    let body = match op {
        Op::Hello { protocol: PROTOCOL, .. } => Body::Hello(Hello {
            protocol: PROTOCOL,
            node: engine.node.clone(),
            version: ProgramVersion::CURRENT,
        }),
        Op::Hello { .. } => failed(RequestCode::BadRequest, format!("uses protocol version {PROTOCOL}")),
        Op::Check { module } => match engine.observe(&module).await {
            Ok(observed) => return CheckReply::encode(id, observed),
            Err(failure) => Body::Failed(failure),
        },
        Op::Remaining => return RemainingReply::new(id, engine.remaining().await).encode(),
        Op::Preview { preview } => match engine.preview(preview).await {
            Ok(sealed) => return SealedReply::encode(id, sealed),
            Err(reason) => failed(RequestCode::Other, reason),
        },
        Op::Revision { notice } => detached(engine.notice(notice)).await,
        Op::Write(request) => detached(engine.write(request)).await,
    };
    Reply { id, body }.encode()
}

/// Runs a request in its own task, so that a client that disconnects doesn't interrupt the restart of a
/// program.
async fn detached(request: impl Future<Output = Body> + Send + 'static) -> Body {
    let reason = match tokio::time::timeout(WRITE_DEADLINE, tokio::spawn(request)).await {
        Ok(Ok(body)) => return body,
        Ok(Err(_)) => "the request failed unexpectedly",
        Err(_) => "the request is not finished yet",
    };
    // With this code, the client tries again and doesn't report the module as failed.
    Body::Failed(Failure::new(RequestCode::Behind, reason))
}
