//! The client for the engine's socket. All modules share one connection.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use crate::lines::{LineError, LineReader};
use crate::lock;
use crate::wire::fill::{Body, Failure, Op, PROTOCOL, Reply, Request, RequestCode, Write, Written};
use crate::wire::rollout::ProgramHealth;

/// Capacity of the queue. When it is full, callers wait.
const QUEUE: usize = 64;
/// Maximum number of outstanding requests on the connection.
const MAX_OPEN: usize = 32;
/// Longest line from the engine, in bytes. Replies contain no file contents.
const MAX_LINE: usize = 8 * 1024 * 1024;
/// Timeout for connecting and the handshake.
const HELLO_LIMIT: Duration = Duration::from_secs(5);
/// Timeout for a reply. A restart may take 90 seconds, and several may be processed before this request.
const REPLY_LIMIT: Duration = Duration::from_mins(5);
/// Timeout for a reply, including the time in the queue.
const QUEUE_LIMIT: Duration = Duration::from_mins(15);

/// The engine's reply to a write request.
#[derive(Debug, Clone)]
pub(super) enum EngineReply {
    /// The engine processed the request. Individual files or programs may have failed.
    Written(Written),
    /// The engine rejected the whole request.
    Failed(Failure<RequestCode>),
    /// The engine is unavailable, or the connection broke. It isn't known what was written.
    Unavailable,
}

/// A request with the channel for its reply. If it is dropped, the caller gets [`EngineReply::Unavailable`].
#[derive(Debug)]
pub(super) struct EngineRequest {
    pub(super) write: Write,
    pub(super) reply: oneshot::Sender<EngineReply>,
}

/// The queue of requests to the engine.
#[derive(Debug, Default)]
pub(super) struct EngineClient(Mutex<Option<mpsc::Sender<EngineRequest>>>);

impl EngineClient {
    /// Creates a new queue and drops the previous one.
    pub(super) fn open(&self) -> mpsc::Receiver<EngineRequest> {
        let (sender, queue) = mpsc::channel(QUEUE);
        *lock(&self.0) = Some(sender);
        queue
    }

    /// Sends a write request. A lost connection is only reopened for the next request, so the caller controls the delay between
    /// attempts.
    pub(super) async fn write(&self, write: Write) -> EngineReply {
        let sender = lock(&self.0).clone();
        let (reply, receiver) = oneshot::channel();
        let written = async {
            sender?.send(EngineRequest { write, reply }).await.ok()?;
            receiver.await.ok()
        };
        timeout(QUEUE_LIMIT, written).await.ok().flatten().unwrap_or(EngineReply::Unavailable)
    }

    /// Processes the queue. The engine may be unavailable; that of another node is rejected.
    pub(super) async fn run(&self, socket: &Path, node: &str) {
        let mut queue = self.open();
        let mut is_logged = false;
        while let Some(request) = queue.recv().await {
            let ended = match EngineSession::open(socket, node).await {
                Ok(mut session) => {
                    is_logged = false;
                    session.serve(request, &mut queue).await
                }
                Err(error) => Err(error),
            };
            // Log this once per outage. Meanwhile, the reports of the modules mention it.
            if let Err(error) = ended
                && !std::mem::replace(&mut is_logged, true)
            {
                let why = std::error::Error::source(&error).map(ToString::to_string).unwrap_or_default();
                tracing::warn!(%error, why, "the engine is not available");
            }
        }
    }
}

/// Asks for the state of a module's programs. It uses a connection of its own, so that a slow check doesn't delay files.
pub(super) async fn check_programs(socket: &Path, node: &str, module: String) -> Option<ProgramHealth> {
    let mut session = EngineSession::open(socket, node).await.ok()?;
    session.send(Op::Check { module }).await.ok()?;
    let reply = timeout(REPLY_LIMIT, session.receive()).await.ok()?.ok()?;
    if let Body::Checked(health) = reply.body { Some(health) } else { None }
}

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
enum SessionError {
    #[error("lost the connection to the engine")]
    Io(#[from] io::Error),
    #[error("the engine does not respond")]
    Silent,
    #[error("the engine sent an invalid response: {0}")]
    Invalid(String),
    #[error("the engine belongs to the machine `{node}` and uses protocol {protocol}")]
    Other { node: String, protocol: u64 },
}

/// Requests that were sent: the ID, the channel for the reply, and its deadline.
type OpenRequests = VecDeque<(u64, oneshot::Sender<EngineReply>, Instant)>;

/// A connection after the handshake. Replies arrive in the order of the requests.
struct EngineSession {
    lines: LineReader<OwnedReadHalf>,
    write: OwnedWriteHalf,
    next_id: u64,
}

impl EngineSession {
    async fn open(socket: &Path, node: &str) -> Result<Self, SessionError> {
        let open = async {
            let (read, write) = UnixStream::connect(socket).await?.into_split();
            let mut session = Self { lines: LineReader::new(read, MAX_LINE), write, next_id: 1 };
            session.send(Op::Hello { protocol: PROTOCOL }).await?;
            match session.receive().await?.body {
                Body::Hello(hello) if hello.protocol == PROTOCOL && hello.node == node => Ok(session),
                Body::Hello(hello) => Err(SessionError::Other { node: hello.node, protocol: hello.protocol }),
                _ => Err(SessionError::Invalid("the greeting is missing".to_owned())),
            }
        };
        timeout(HELLO_LIMIT, open).await.map_err(|_| SessionError::Silent)?
    }

    async fn send(&mut self, op: Op) -> Result<(), SessionError> {
        let id = self.next_id;
        self.next_id += 1;
        // The line contains secrets. It is written to the socket without another copy and zeroed afterwards.
        let line = Request { id, op }.encode();
        self.write.write_all(&line).await?;
        Ok(())
    }

    /// Returns the next reply. It is cancel safe.
    async fn receive(&mut self) -> Result<Reply, SessionError> {
        match self.lines.next().await {
            Ok(Some(line)) => Reply::read(&line).map_err(|fault| SessionError::Invalid(fault.to_string())),
            Ok(None) => Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            Err(LineError::Io(error)) => Err(error.into()),
            Err(LineError::TooLong { .. }) => Err(SessionError::Invalid("a line is too long".to_owned())),
        }
    }

    /// Processes requests until the connection ends or the queue is closed.
    async fn serve(
        &mut self,
        first: EngineRequest,
        queue: &mut mpsc::Receiver<EngineRequest>,
    ) -> Result<(), SessionError> {
        let mut open = OpenRequests::new();
        let (mut next, mut is_closed) = (Some(first), false);
        loop {
            if let Some(EngineRequest { write, reply }) = next.take() {
                open.push_back((self.next_id, reply, Instant::now() + REPLY_LIMIT));
                let sent = timeout(REPLY_LIMIT, self.send(Op::Write(write))).await;
                sent.map_err(|_| SessionError::Silent)??;
            }
            if is_closed && open.is_empty() {
                return Ok(());
            }
            let deadline =
                open.front().map_or_else(|| Instant::now() + REPLY_LIMIT, |(_, _, deadline)| *deadline);
            tokio::select! {
                reply = timeout_at(deadline, self.receive()) => match reply {
                    Ok(reply) => hand_over(&mut open, reply?)?,
                    Err(_) if open.is_empty() => {}
                    Err(_) => return Err(SessionError::Silent),
                },
                request = queue.recv(), if !is_closed && open.len() < MAX_OPEN => match request {
                    Some(request) => next = Some(request),
                    None => is_closed = true,
                },
            }
        }
    }
}

/// Gives a reply to the caller that waits for it.
fn hand_over(open: &mut OpenRequests, reply: Reply) -> Result<(), SessionError> {
    let Some((_, caller, _)) = open.pop_front_if(|(id, _, _)| *id == reply.id) else {
        return Err(SessionError::Invalid("a response to an unknown request".to_owned()));
    };
    let reply = match reply.body {
        Body::Written(written) => EngineReply::Written(written),
        Body::Failed(failure) => EngineReply::Failed(failure),
        Body::Checked(_) => return Err(SessionError::Invalid("the result of a check".to_owned())),
        Body::Hello(_) => return Err(SessionError::Invalid("a second greeting".to_owned())),
    };
    // The caller may no longer wait.
    let _ = caller.send(reply);
    Ok(())
}

#[cfg(test)]
mod tests;
