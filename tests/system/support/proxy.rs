//! A proxy between the provisioner and a broker. It can simulate half-open connections and records what was delivered to the
//! provisioner.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// The current time in Unix milliseconds.
pub fn now_ms() -> i64 {
    quartermaster_common::clock::unix_ms()
}

/// Delivery times of messages, by the last part of their subject. For a reply, this is the ID of its request.
#[derive(Debug, Clone, Default)]
pub struct Witness(Arc<Mutex<HashMap<String, i64>>>);

impl Witness {
    /// When the reply to this request was written to the provisioner's socket, in Unix milliseconds; `None` if it wasn't.
    pub fn delivered(&self, request: &str) -> Option<i64> {
        self.0.lock().unwrap().get(request).copied()
    }

    fn note(&self, subject: &str) {
        let id = subject.rsplit('.').next().unwrap_or_default();
        self.0.lock().unwrap().entry(id.to_owned()).or_insert_with(now_ms);
    }
}

/// A running proxy. Its connections close on drop.
pub struct Proxy {
    port: u16,
    /// Connections with a lower number are half open.
    frozen: watch::Sender<u64>,
    next: Arc<Mutex<u64>>,
    task: JoinHandle<()>,
}

impl Proxy {
    /// Forwards connections to this local port. `witness` records the messages to the client, which must use NATS without TLS.
    pub async fn start(target: u16, witness: Option<Witness>) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (frozen, watched) = watch::channel(0);
        let next = Arc::new(Mutex::new(0));
        let numbers = Arc::clone(&next);
        let task = tokio::spawn(async move {
            let mut relays = tokio::task::JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                let number = {
                    let mut next = numbers.lock().unwrap();
                    *next += 1;
                    *next
                };
                relays.spawn(relay(client, target, number, watched.clone(), witness.clone()));
                while relays.try_join_next().is_some() {}
            }
        });
        Self { port, frozen, next, task }
    }

    /// The port to connect to.
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Makes all current connections half open: they stay open but transfer nothing. New connections work.
    pub fn half_open(&self) {
        let latest = *self.next.lock().unwrap();
        self.frozen.send_replace(latest);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn relay(
    client: TcpStream,
    target: u16,
    number: u64,
    frozen: watch::Receiver<u64>,
    witness: Option<Witness>,
) {
    let Ok(server) = TcpStream::connect((Ipv4Addr::LOCALHOST, target)).await else { return };
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_server, mut to_server) = server.into_split();
    let there = carry(&mut from_client, &mut to_server, number, frozen.clone(), None);
    let back = carry(&mut from_server, &mut to_client, number, frozen, witness.map(Reader::new));
    // If one end closes, close the other one too.
    tokio::select! {
        () = there => {}
        () = back => {}
    }
}

async fn carry(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    number: u64,
    mut frozen: watch::Receiver<u64>,
    mut reader: Option<Reader>,
) {
    let mut buffer = vec![0; 64 * 1024];
    loop {
        let read = tokio::select! {
            biased;
            _ = async { frozen.wait_for(|latest| number <= *latest).await.is_ok() } => {
                // Half open: discard all data. When one end gives up, close the other one, so that dead connections don't
                // accumulate.
                while from.read(&mut buffer).await.is_ok_and(|read| read > 0) {}
                return;
            }
            read = from.read(&mut buffer) => read,
        };
        let Ok(read) = read else { return };
        if read == 0 || to.write_all(&buffer[..read]).await.is_err() {
            return;
        }
        if let Some(reader) = &mut reader {
            reader.take(&buffer[..read]);
        }
    }
}

/// Parses the protocol of a NATS server to find the subjects of its messages.
struct Reader {
    witness: Witness,
    line: Vec<u8>,
    /// Remaining bytes of the current payload.
    payload: usize,
    subject: String,
}

impl Reader {
    const fn new(witness: Witness) -> Self {
        Self { witness, line: Vec::new(), payload: 0, subject: String::new() }
    }

    fn take(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            if self.payload > 0 {
                let skipped = self.payload.min(bytes.len());
                self.payload -= skipped;
                bytes = &bytes[skipped..];
                if self.payload == 0 {
                    self.witness.note(&self.subject);
                }
                continue;
            }
            let Some(end) = bytes.iter().position(|byte| *byte == b'\n') else {
                self.line.extend_from_slice(bytes);
                return;
            };
            self.line.extend_from_slice(&bytes[..end]);
            bytes = &bytes[end + 1..];
            let line = String::from_utf8_lossy(&std::mem::take(&mut self.line)).trim_end().to_owned();
            let mut words = line.split_whitespace();
            if let Some("MSG" | "HMSG") = words.next() {
                words.next().unwrap_or_default().clone_into(&mut self.subject);
                let size: usize = words.last().and_then(|size| size.parse().ok()).unwrap_or(0);
                // Includes the line end after the payload.
                self.payload = size + 2;
            }
        }
    }
}
