//! A TCP relay on loopback, with which a test can partition its network.

use std::net::Ipv4Addr;
use std::sync::LazyLock;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// The relays have a thread of their own, or the network would stand still whenever the test computes.
static RELAYS: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());

/// Forwards connections to a port until it is dropped.
#[derive(Debug)]
pub struct Relay {
    port: u16,
    is_open: watch::Sender<bool>,
    hang_up: watch::Sender<()>,
    _task: JoinSet<()>,
}

impl Relay {
    pub async fn start(target: u16) -> Self {
        let listener = RELAYS.spawn(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).await.unwrap().unwrap();
        let port = listener.local_addr().unwrap().port();
        let (is_open, gate) = watch::channel(true);
        let (hang_up, mut hang_ups) = watch::channel(());

        let serve = async move {
            let mut connections = JoinSet::new();
            loop {
                tokio::select! {
                    accepted = listener.accept() => {
                        connections.spawn(forward(accepted.unwrap().0, target, gate.clone()));
                    }
                    Ok(()) = hang_ups.changed() => connections.abort_all(),
                    Some(_) = connections.join_next() => {}
                }
            }
        };
        let mut task = JoinSet::new();
        task.spawn_on(serve, RELAYS.handle());
        Self { port, is_open, hang_up, _task: task }
    }

    pub const fn port(&self) -> u16 {
        self.port
    }

    /// While it is not open, it holds back all data.
    pub fn set_open(&self, is_open: bool) {
        self.is_open.send_replace(is_open);
    }

    /// Ends all connections.
    pub fn hang_up(&self) {
        self.hang_up.send_replace(());
    }
}

async fn forward(mut client: TcpStream, target: u16, mut gate: watch::Receiver<bool>) -> Option<()> {
    gate.wait_for(|is_open| *is_open).await.ok()?;
    let mut server = TcpStream::connect((Ipv4Addr::LOCALHOST, target)).await.ok()?;
    client.set_nodelay(true).ok()?;
    server.set_nodelay(true).ok()?;

    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();
    tokio::select! {
        end = copy_while_open(from_client, to_server, gate.clone()) => end,
        end = copy_while_open(from_server, to_client, gate) => end,
    }
}

/// As with TCP, data and the end of a connection arrive when the partition is over.
async fn copy_while_open(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    mut gate: watch::Receiver<bool>,
) -> Option<()> {
    let mut buffer = vec![0; 64 * 1024];
    loop {
        let length = from.read(&mut buffer).await.unwrap_or(0);
        gate.wait_for(|is_open| *is_open).await.ok()?;
        if length == 0 {
            return None;
        }
        to.write_all(&buffer[..length]).await.ok()?;
    }
}
