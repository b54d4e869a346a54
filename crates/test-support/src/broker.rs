//! Runs a real nats-server for one test, on a free port. It is stopped on drop.

use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::require;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::authority::Authority;

/// Time limit for a nats-server to become ready.
const READY_LIMIT: Duration = Duration::from_mins(1);

/// Options of the broker. By default it has no TLS and no authentication, and accepts payloads up to 1 MiB.
#[derive(Debug, Clone, Default)]
pub struct BrokerOptions {
    tls: Option<Tls>,
    users: Vec<(String, String)>,
    max_payload: Option<usize>,
    jetstream: bool,
    store: Option<PathBuf>,
    cluster: Option<(u16, Vec<u16>)>,
    is_cut_off: bool,
    extra: String,
}

pub fn free_port() -> u16 {
    quartermaster_common::port::free_port().unwrap()
}

#[derive(Debug, Clone)]
struct Tls {
    certificate: String,
    key: String,
    authority: String,
    verify: bool,
    allow_plain: bool,
}

impl BrokerOptions {
    pub fn new() -> Self {
        Self::default()
    }

    /// Changes a part of the extra configuration, which must be there.
    pub fn replace(&mut self, old: &str, new: &str) {
        assert!(self.extra.contains(old), "the configuration does not contain {old}");
        self.extra = self.extra.replace(old, new);
    }

    /// Enables TLS with a certificate of this authority.
    #[must_use]
    pub fn tls(mut self, authority: &Authority) -> Self {
        let issued = authority.server();
        self.tls = Some(Tls {
            certificate: issued.certificate,
            key: issued.key,
            authority: authority.pem().to_owned(),
            verify: false,
            allow_plain: false,
        });
        self
    }

    /// Requires clients to have a certificate of the same authority. Needs [`Self::tls`].
    #[must_use]
    pub fn verify_clients(mut self) -> Self {
        self.tls.as_mut().expect("tls() comes first").verify = true;
        self
    }

    /// Also accepts clients without TLS. Needs [`Self::tls`].
    #[must_use]
    pub fn allow_plain(mut self) -> Self {
        self.tls.as_mut().expect("tls() comes first").allow_plain = true;
        self
    }

    /// Adds a user. With any user, clients can't connect without credentials.
    #[must_use]
    pub fn user(mut self, name: &str, password: &str) -> Self {
        self.users.push((name.to_owned(), password.to_owned()));
        self
    }

    /// Sets the maximum payload in bytes.
    #[must_use]
    pub fn max_payload(mut self, bytes: usize) -> Self {
        self.max_payload = Some(bytes);
        self
    }

    /// Enables JetStream. Its files survive restarts.
    #[must_use]
    pub fn jetstream(mut self) -> Self {
        self.jetstream = true;
        self
    }

    /// Enables JetStream with its files in this directory, which may have some already.
    #[must_use]
    pub fn store(mut self, folder: &Path) -> Self {
        self.store = Some(folder.to_owned());
        self.jetstream()
    }

    /// Joins a cluster with brokers on this machine, given its own and their cluster ports. Clients aren't
    /// told about the other brokers.
    #[must_use]
    pub fn cluster(mut self, port: u16, peer_ports: &[u16]) -> Self {
        self.cluster = Some((port, peer_ports.to_vec()));
        self
    }

    /// Keeps a member of a cluster from reaching its peers, and from being reached.
    #[must_use]
    pub const fn cut_off(mut self) -> Self {
        self.is_cut_off = true;
        self
    }

    /// Adds lines to the nats-server configuration, for example `accounts { … }`.
    #[must_use]
    pub fn extra(mut self, lines: &str) -> Self {
        self.extra.push_str(lines);
        self.extra.push('\n');
        self
    }

    pub fn start(self) -> Broker {
        self.start_binary(require::nats_server())
    }

    /// Starts it with another nats-server.
    pub fn start_binary(self, program: &Path) -> Broker {
        Broker::start(program, self)
    }

    /// Starts a cluster of three brokers with these options.
    pub fn start_cluster(&self) -> [Broker; 3] {
        let ports = [(); 3].map(|()| free_port());
        ports.map(|port| self.clone().cluster(port, &ports).start())
    }

    fn store_in(&self, dir: &Path) -> PathBuf {
        self.store.clone().unwrap_or_else(|| dir.join("store"))
    }

    fn config(&self, dir: &Path, port: u16, monitor: u16) -> String {
        let number = self.cluster.as_ref().map_or_default(|(port, _)| port.to_string());
        let mut text = format!(
            "listen: \"127.0.0.1:{port}\"\nhttp: \"127.0.0.1:{monitor}\"\nserver_name: test{number}\n"
        );
        if let Some((port, peer_ports)) = &self.cluster {
            let (port, peer_ports) = if self.is_cut_off {
                (-1, std::slice::from_ref(port))
            } else {
                (i32::from(*port), &peer_ports[..])
            };
            let routes: Vec<String> =
                peer_ports.iter().map(|port| format!("\"nats://127.0.0.1:{port}\"")).collect();
            let _ = writeln!(
                text,
                "cluster {{ name: tests, listen: \"127.0.0.1:{port}\", no_advertise: true, routes: [{}] }}",
                routes.join(", ")
            );
        }
        if let Some(tls) = &self.tls {
            for (name, content) in
                [("tls.pem", &tls.certificate), ("tls.key", &tls.key), ("ca.pem", &tls.authority)]
            {
                std::fs::write(dir.join(name), content).unwrap();
            }
            let dir = dir.display();
            let _ = writeln!(
                text,
                "tls {{ cert_file: \"{dir}/tls.pem\", key_file: \"{dir}/tls.key\", ca_file: \"{dir}/ca.pem\", verify: {}, timeout: 10 }}",
                tls.verify
            );
            if tls.allow_plain {
                text.push_str("allow_non_tls: true\n");
            }
        }
        if !self.users.is_empty() {
            text.push_str("authorization { users: [\n");
            for (name, password) in &self.users {
                let _ = writeln!(text, "  {{ user: \"{name}\", password: \"{password}\" }}");
            }
            text.push_str("] }\n");
        }
        if let Some(bytes) = self.max_payload {
            let _ = writeln!(text, "max_payload: {bytes}");
        }
        if self.jetstream {
            let _ = writeln!(
                text,
                "jetstream {{ store_dir: \"{}\", max_memory_store: 64M, max_file_store: 1G }}",
                self.store_in(dir).display()
            );
        }
        text.push_str(&self.extra);
        text
    }
}

pub struct Broker {
    program: PathBuf,
    options: BrokerOptions,
    dir: TempDir,
    port: u16,
    monitor: u16,
    child: Option<Child>,
    starts: usize,
}

impl Broker {
    fn start(program: &Path, options: BrokerOptions) -> Self {
        let dir = TempDir::new().unwrap();
        let mut broker = Self {
            program: program.to_owned(),
            options,
            dir,
            // Reserved, so that no other test takes them while it is stopped.
            port: free_port(),
            monitor: free_port(),
            child: None,
            starts: 0,
        };
        broker.restart();
        broker
    }

    pub const fn port(&self) -> u16 {
        self.port
    }

    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    pub fn url(&self) -> String {
        format!("nats://127.0.0.1:{}", self.port)
    }

    /// `None` while it isn't running.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Kills it. [`Broker::restart`] uses the same files and ports.
    pub fn stop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Stops it if necessary and starts it on the same ports.
    pub fn restart(&mut self) {
        self.stop();
        self.spawn();
        self.wait_ready();
    }

    /// Like [`Broker::restart`], with other options.
    pub fn restart_with(&mut self, options: BrokerOptions) {
        self.options = options;
        self.restart();
    }

    /// Makes it use other options without a restart.
    pub fn reload_with(&self, options: &BrokerOptions) {
        let config = options.config(self.dir.path(), self.port, self.monitor);
        std::fs::write(self.dir.path().join("nats.conf"), config).unwrap();
        self.signal(Signal::HUP);
    }

    /// The directory with the files of JetStream.
    pub fn store(&self) -> PathBuf {
        self.options.store_in(self.dir.path())
    }

    /// Stops its process with SIGSTOP. Connections stay open but get no replies.
    pub fn freeze(&self) {
        self.signal(Signal::STOP);
    }

    /// Continues it after [`Broker::freeze`].
    pub fn thaw(&self) {
        self.signal(Signal::CONT);
    }

    /// Reads a page of the monitoring port, for example `/connz`.
    pub fn monitor(&self, path: &str) -> serde_json::Value {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.monitor)).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        write!(stream, "GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        let (_, body) = answer.split_once("\r\n\r\n").expect("an HTTP answer has a body");
        serde_json::from_str(body).expect("monitoring answers JSON")
    }

    pub fn connections(&self) -> u64 {
        self.monitor("/connz")["num_connections"].as_u64().unwrap()
    }

    /// Number of client subscriptions.
    pub fn subscriptions(&self) -> u64 {
        let connz = self.monitor("/connz");
        connz["connections"].as_array().unwrap().iter().filter_map(|one| one["subscriptions"].as_u64()).sum()
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    fn signal(&self, signal: Signal) {
        crate::process::send_signal(self.child.as_ref().expect("it runs"), signal);
    }

    fn spawn(&mut self) {
        let dir = self.dir.path();
        let config = dir.join("nats.conf");
        std::fs::write(&config, self.options.config(dir, self.port, self.monitor)).unwrap();
        let log = std::fs::OpenOptions::new().create(true).append(true).open(dir.join("log")).unwrap();
        let mut command = Command::new(&self.program);
        command.arg("--config").arg(&config);
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().unwrap();
        self.child = Some(child);
    }

    /// Waits for the line in its log. A test connection would appear in the monitoring data.
    fn wait_ready(&mut self) {
        self.starts += 1;
        let end = Instant::now() + READY_LIMIT;
        while self.log().matches("Server is ready").count() < self.starts {
            self.check_alive(end);
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    fn check_alive(&mut self, end: Instant) {
        let ended = self.child.as_mut().and_then(|child| child.try_wait().ok().flatten());
        assert!(ended.is_none(), "nats-server ended at once ({ended:?}):\n{}", self.log());
        assert!(Instant::now() < end, "nats-server was not ready within {READY_LIMIT:?}:\n{}", self.log());
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        self.stop();
    }
}
