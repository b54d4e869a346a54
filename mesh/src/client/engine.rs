//! The client's side of the engine's socket.
//!
//! The write requests of all modules go through one queue and share one connection. Every other request opens
//! a connection of its own, so that it doesn't wait behind them. Each request and each reply is one line.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use quartermaster_mesh_proto::engine_socket::{
    Body, CheckReply, Failure, Op, PROTOCOL, RemainingModules, RemainingReply, Reply, Request, RequestCode,
    RevisionNotice, SealedReply, Write, Written,
};
use quartermaster_mesh_proto::health::Observation;
use quartermaster_mesh_proto::live_preview::{PreviewReply, RenderedPreview};
use quartermaster_mesh_proto::version::{MachineVersions, ProgramVersion};
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use crate::local::lines::{LineError, LineReader};
use crate::logged::OrLog as _;

/// Capacity of the queue. When it is full, callers wait.
const QUEUE: usize = 64;
/// Maximum number of outstanding requests on the connection.
const MAX_OPEN: usize = 128;
/// The engine accepts 128 connections, and writes and checks need some too.
const MAX_NOTICE_CONNECTIONS: usize = 32;
/// Longest line from the engine, in bytes. Replies contain no file contents.
const MAX_LINE: usize = 8 * 1024 * 1024;
/// Timeout for connecting and the handshake.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a handshake that only asks for the version. A status poll must not take the machine for
/// offline.
const VERSION_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a reply. A command may take a minute, and several may be processed before this request.
const REPLY_TIMEOUT: Duration = Duration::from_mins(5);
/// Timeout for a preview. Its operator has given up by then.
const PREVIEW_TIMEOUT: Duration = Duration::from_mins(1);
/// Timeout for a reply, including the time in the queue.
const QUEUE_TIMEOUT: Duration = Duration::from_mins(15);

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
    /// Told when the request has been sent to an engine.
    pub(super) sent: oneshot::Sender<()>,
    pub(super) reply: oneshot::Sender<EngineReply>,
}

/// The queue of requests to the engine.
#[derive(Debug)]
pub(super) struct EngineClient {
    queue: Mutex<Option<mpsc::Sender<EngineRequest>>>,
    socket: OnceLock<PathBuf>,
    notice_permits: Semaphore,
    /// The engine's version in the last handshake.
    version: Mutex<Option<ProgramVersion>>,
}

impl Default for EngineClient {
    fn default() -> Self {
        Self {
            queue: Mutex::default(),
            socket: OnceLock::new(),
            notice_permits: Semaphore::new(MAX_NOTICE_CONNECTIONS),
            version: Mutex::default(),
        }
    }
}

impl EngineClient {
    /// Creates a new queue and drops the previous one.
    pub(super) fn open(&self) -> mpsc::Receiver<EngineRequest> {
        let (sender, queue) = mpsc::channel(QUEUE);
        *self.queue.lock() = Some(sender);
        queue
    }

    /// Sends a write request. A lost connection is only reopened for the next request, so the caller controls
    /// the delay between attempts. `on_sent` is called if the request reaches an engine.
    pub(super) async fn write(&self, write: Write, on_sent: impl FnOnce()) -> EngineReply {
        let sender = self.queue.lock().clone();
        let (sent, when_sent) = oneshot::channel();
        let (reply, receiver) = oneshot::channel();

        let written = async {
            sender?.send(EngineRequest { write, sent, reply }).await.ok()?;
            if when_sent.await.is_ok() {
                on_sent();
            }
            receiver.await.ok()
        };

        match timeout(QUEUE_TIMEOUT, written).await {
            Ok(Some(reply)) => reply,
            Ok(None) | Err(_) => EngineReply::Unavailable,
        }
    }

    /// Sends a notice: which revision a module has, and whether its files can be rendered. If a rollback
    /// leads to a revision that can't be rendered, the engine restores the files that it has saved, and so
    /// replies as to a write. The notice uses a connection of its own, so that it doesn't wait while the
    /// programs of other modules are restarted.
    pub(super) async fn announce(&self, node: &str, notice: RevisionNotice) -> EngineReply {
        let Some(socket) = self.socket.get() else { return EngineReply::Unavailable };
        let Ok(_permit) = self.notice_permits.acquire().await else { return EngineReply::Unavailable };

        let exchange = async {
            let mut session = self.connect(socket, node).await?;
            session.send(Op::Revision { notice }).await?;
            timeout(REPLY_TIMEOUT, session.receive()).await.map_err(|_| SessionError::Silent)?
        };

        match exchange.await.or_log("send a request to the engine").map(|reply| reply.body) {
            Some(Body::Written(written)) => EngineReply::Written(written),
            Some(Body::Failed(failure)) => EngineReply::Failed(failure),
            _ => EngineReply::Unavailable,
        }
    }

    async fn connect(&self, socket: &Path, node: &str) -> Result<EngineSession, SessionError> {
        let session = EngineSession::open(socket, node).await?;
        *self.version.lock() = Some(session.version);
        Ok(session)
    }

    /// The versions of this client, and of the engine when it was last reached.
    pub(super) fn versions(&self) -> MachineVersions {
        MachineVersions { client: ProgramVersion::CURRENT, engine: *self.version.lock() }
    }

    /// Like [`Self::versions`], after a new handshake, because the engine may have been replaced.
    pub(super) async fn ask_versions(&self, socket: &Path, node: &str) -> MachineVersions {
        if let Ok(session) = timeout(VERSION_TIMEOUT, self.connect(socket, node)).await {
            session.or_log("connect to the engine");
        }
        self.versions()
    }

    /// Sends the queued requests, and connects whenever that is needed. It refuses the engine of another
    /// node.
    pub(super) async fn run(&self, socket: &Path, node: &str) {
        self.socket.get_or_init(|| socket.to_owned());
        let mut queue = self.open();
        let mut is_logged = false;

        while let Some(request) = queue.recv().await {
            let ended = match self.connect(socket, node).await {
                Ok(mut session) => {
                    is_logged = false;
                    session.serve(request, &mut queue).await
                }
                Err(error) => Err(error),
            };

            // Log this once per outage. Meanwhile, the reports of the modules mention it.
            if let Err(error) = ended
                && !is_logged
            {
                is_logged = true;
                let why = std::error::Error::source(&error).map_or_default(ToString::to_string);
                tracing::warn!(%error, why, "cannot reach the engine, the service that writes this machine's files");
            }
        }
    }
}

/// Asks for the state of a module's programs. It uses a connection of its own, so that a slow check doesn't
/// delay files.
pub(super) async fn observe_programs(socket: &Path, node: &str, module: String) -> Option<Observation> {
    let mut session = EngineSession::open(socket, node).await.or_log("connect to the engine")?;
    session.send(Op::Check { module }).await.or_log("send a request to the engine")?;

    let line = timeout(REPLY_TIMEOUT, session.lines.next())
        .await
        .or_log("read the engine's reply")?
        .or_log("read the engine's reply")??;
    CheckReply::read(&line)
}

/// Asks which modules have a plan or aren't completely removed. Returns `None` if the engine can't say.
pub(super) async fn remaining_modules(socket: &Path, node: &str) -> Option<RemainingModules> {
    let mut session = EngineSession::open(socket, node).await.or_log("connect to the engine")?;
    session.send(Op::Remaining).await.or_log("send a request to the engine")?;

    let line = timeout(HELLO_TIMEOUT, session.lines.next())
        .await
        .or_log("read the engine's reply")?
        .or_log("read the engine's reply")??;
    RemainingReply::read(&line)
}

/// Asks what an operator's change would do. Returns `None` if the engine doesn't reply.
pub(super) async fn ask_for_preview(
    socket: &Path,
    node: &str,
    preview: RenderedPreview,
) -> Option<PreviewReply> {
    let exchange = async {
        let mut session = EngineSession::open(socket, node).await.or_log("connect to the engine")?;
        session.send(Op::Preview { preview }).await.or_log("send a request to the engine")?;
        SealedReply::read(&session.lines.next().await.or_log("read the engine's reply")??)
    };
    timeout(PREVIEW_TIMEOUT, exchange).await.or_log("read the engine's reply")?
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
    #[error(
        "the engine is configured for the machine `{node}` and protocol version {protocol}, which does \
        not match this client"
    )]
    Other { node: String, protocol: u64 },
}

/// A request that was sent and waits for its reply.
struct InFlightWrite {
    id: u64,
    caller: oneshot::Sender<EngineReply>,
    deadline: Instant,
}

/// A connection after the handshake. Replies may arrive in any order.
struct EngineSession {
    lines: LineReader<OwnedReadHalf>,
    write: OwnedWriteHalf,
    next_id: u64,
    version: ProgramVersion,
}

impl EngineSession {
    async fn open(socket: &Path, node: &str) -> Result<Self, SessionError> {
        let open = async {
            let (read, write) = UnixStream::connect(socket).await?.into_split();
            let mut session = Self {
                lines: LineReader::new(read, MAX_LINE),
                write,
                next_id: 1,
                version: ProgramVersion::UNSTATED,
            };
            session.send(Op::Hello { protocol: PROTOCOL, unordered: true }).await?;

            match session.receive().await?.body {
                Body::Hello(hello) if hello.protocol == PROTOCOL && hello.node == node => {
                    Ok(Self { version: hello.version, ..session })
                }
                Body::Hello(hello) => Err(SessionError::Other { node: hello.node, protocol: hello.protocol }),
                _ => Err(SessionError::Invalid("the handshake is missing".to_owned())),
            }
        };
        timeout(HELLO_TIMEOUT, open).await.map_err(|_| SessionError::Silent)?
    }

    async fn send(&mut self, op: Op) -> Result<(), SessionError> {
        let id = self.next_id;
        self.next_id += 1;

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
        let mut in_flight = VecDeque::<InFlightWrite>::new();
        let mut next = Some(first);
        let mut is_closed = false;

        loop {
            if let Some(EngineRequest { write, sent, reply }) = next.take() {
                let deadline = Instant::now() + REPLY_TIMEOUT;
                in_flight.push_back(InFlightWrite { id: self.next_id, caller: reply, deadline });
                let sending = timeout(REPLY_TIMEOUT, self.send(Op::Write(write)));
                sending.await.map_err(|_| SessionError::Silent)??;
                // The caller may have been cancelled.
                let _ = sent.send(());
            }

            if is_closed && in_flight.is_empty() {
                return Ok(());
            }

            // An idle connection is read too, to notice when the engine closes it.
            let deadline = match in_flight.front() {
                Some(oldest) => oldest.deadline,
                None => Instant::now() + REPLY_TIMEOUT,
            };
            tokio::select! {
                reply = timeout_at(deadline, self.receive()) => match reply {
                    Ok(reply) => deliver_reply(&mut in_flight, reply?)?,
                    Err(_) if in_flight.is_empty() => {}
                    Err(_) => return Err(SessionError::Silent),
                },
                request = queue.recv(), if !is_closed && in_flight.len() < MAX_OPEN => match request {
                    Some(request) => next = Some(request),
                    None => is_closed = true,
                },
            }
        }
    }
}

/// Gives a reply to the caller that waits for it.
fn deliver_reply(in_flight: &mut VecDeque<InFlightWrite>, reply: Reply) -> Result<(), SessionError> {
    let position = in_flight.iter().position(|sent| sent.id == reply.id);
    let Some(InFlightWrite { caller, .. }) = position.and_then(|position| in_flight.remove(position)) else {
        return Err(SessionError::Invalid("a response to an unknown request".to_owned()));
    };

    let reply = match reply.body {
        Body::Written(written) => EngineReply::Written(written),
        Body::Failed(failure) => EngineReply::Failed(failure),
        Body::Hello(_) => return Err(SessionError::Invalid("a second handshake".to_owned())),
    };

    // The caller may no longer wait.
    let _ = caller.send(reply);
    Ok(())
}

#[cfg(test)]
mod tests;
