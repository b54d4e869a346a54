//! The engine's socket: accepts connections of the client and processes their requests.

use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{BoxFuture, FutureExt as _};
use futures::stream::FuturesOrdered;
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;
use tokio::sync::{Semaphore, mpsc};

use super::Engine;
use crate::lines::{LineError, LineReader};
use crate::peers;
use crate::wire::fill::{Body, Failure, Hello, LIMITS, Op, PROTOCOL, Reply, Request, RequestCode};

/// Maximum number of connections. Further ones wait until one is closed.
const MAX_CONNECTIONS: usize = 8;
/// Maximum number of concurrent requests per connection.
const MAX_AHEAD: usize = 16;
/// Maximum total size of a connection's pending requests, in KiB.
const MAX_KIB: usize = 192 * 1024;
/// Timeout of a request. Long, because it may restart several units, each with its own timeout.
const WRITE_DEADLINE: Duration = Duration::from_mins(10);

/// Accepts connections from the user ID `client`. Never ends without an error.
pub(super) async fn serve(socket: Arc<UnixListener>, client: u32, engine: Arc<Engine>) -> Result<(), String> {
    let handle = |stream| serve_connection(stream, Arc::clone(&engine));
    peers::serve(&socket, MAX_CONNECTIONS, |uid| uid == client, handle).await
}

/// Serves one connection. Requests run concurrently, and replies are sent in the order of the requests.
async fn serve_connection(stream: UnixStream, engine: Arc<Engine>) {
    let (read, mut write) = stream.into_split();
    let (sender, mut receiver) = mpsc::channel::<BoxFuture<'static, Reply>>(1);
    let reading = async move {
        let mut lines = LineReader::new(read, LIMITS.max_bytes);
        let room = Arc::new(Semaphore::new(MAX_KIB));
        loop {
            let line = match lines.next().await {
                Ok(Some(line)) => line,
                Ok(None) => return,
                Err(LineError::Io(error)) => {
                    tracing::debug!(%error, "lost a connection");
                    return;
                }
                Err(error @ LineError::TooLong { .. }) => {
                    let body = Body::Failed(Failure::new(RequestCode::TooLarge, error.to_string()));
                    // The start of the next request can't be found, so the connection ends after this reply.
                    let _ = sender.send(std::future::ready(Reply { id: 0, body }).boxed()).await;
                    return;
                }
            };
            let kib = u32::try_from(line.len() / 1024 + 1).unwrap_or(u32::MAX);
            let Ok(permit) = Arc::clone(&room).acquire_many_owned(kib).await else { return };
            let engine = Arc::clone(&engine);
            let reply = async move {
                let request = Request::read(&line);
                drop(line);
                let reply = match request {
                    Ok(Request { id, op }) => Reply { id, body: answer(op, engine).await },
                    Err((id, fault)) => {
                        let failure = Failure::new(RequestCode::BadRequest, fault.to_string());
                        Reply { id: id.unwrap_or_default(), body: Body::Failed(failure) }
                    }
                };
                drop(permit);
                reply
            };
            if sender.send(reply.boxed()).await.is_err() {
                return;
            }
        }
    };
    let writing = async move {
        let mut replies = FuturesOrdered::new();
        let mut is_open = true;
        while is_open || !replies.is_empty() {
            tokio::select! {
                next = receiver.recv(), if is_open && replies.len() < MAX_AHEAD => match next {
                    Some(reply) => replies.push_back(reply),
                    None => is_open = false,
                },
                Some(reply) = replies.next(), if !replies.is_empty() => {
                    if write.write_all(&reply.encode()).await.is_err() {
                        return;
                    }
                }
            }
        }
    };
    // If writing fails, stop reading too. If reading ends, the writer still sends the remaining replies.
    tokio::select! {
        () = writing => {}
        () = async { reading.await; std::future::pending::<()>().await } => {}
    }
}

async fn answer(op: Op, engine: Arc<Engine>) -> Body {
    let failed = |code, reason: String| Body::Failed(Failure::new(code, reason));
    match op {
        Op::Hello { protocol: PROTOCOL } => {
            Body::Hello(Hello { protocol: PROTOCOL, node: engine.node.clone() })
        }
        Op::Hello { .. } => failed(RequestCode::BadRequest, format!("uses protocol {PROTOCOL}")),
        Op::Check { module } => engine.check(&module).await,
        Op::Write(request) => {
            // In its own task, so that a client that disconnects doesn't interrupt the restart of a program.
            match tokio::time::timeout(WRITE_DEADLINE, tokio::spawn(engine.write(request))).await {
                Ok(Ok(body)) => body,
                Ok(Err(_)) => failed(RequestCode::Behind, "the request failed unexpectedly".to_owned()),
                Err(_) => failed(RequestCode::Behind, "the request is not finished yet".to_owned()),
            }
        }
    }
}
