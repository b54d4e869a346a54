//! A network of the lab: its directory, broker, tap and servers.
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use quartermaster_test_support::require;
use serde_json::Value;
use tempfile::TempDir;

use super::choria;
use super::lab::Lab;
use super::process::Process;
use super::server::Server;
use super::tap::Tap;

/// The kind of network.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// A plain nats-server; protocol 1 without signatures.
    Plain,
    /// The Choria broker with certificates; protocol 1 with signatures.
    X509,
    /// The Choria broker with an Organization Issuer; protocol 2.
    Issuer,
}

/// A running network. All its processes end on drop. After a failure its directory is kept and the last log lines are printed.
pub struct Network {
    lab: &'static Lab,
    kind: Kind,
    port: u64,
    monitor_port: u16,
    servers: BTreeMap<&'static str, Process>,
    tap: Tap,
    _broker: Process,
    folder: Option<TempDir>,
}

/// A broker that has the keys of a [`Network`], but exchanges no messages with it. It ends on drop.
pub struct UnconnectedBroker {
    pub url: String,
    pub tap: Tap,
    _process: Process,
}

impl Network {
    /// Prepares a network with a directory for each of `servers` and starts its broker and tap, but no servers.
    pub fn prepare(lab: &'static Lab, kind: Kind, servers: &[&'static str]) -> Self {
        let folder = tempfile::Builder::new().prefix("choria-").tempdir().expect("a folder");
        let path = folder.path();
        let word = match kind {
            Kind::Plain => "plain",
            Kind::X509 => "x509",
            Kind::Issuer => "issuer",
        };
        let dir = path.to_str().expect("a path in UTF-8");
        let [port, monitor] = [(); 2].map(|()| quartermaster_test_support::broker::free_port().to_string());
        lab.run(path, &[&["network", word, dir, &port, &monitor], servers].concat());
        let facts: Value =
            serde_json::from_slice(&fs::read(path.join("network.json")).expect("network.json"))
                .expect("JSON");
        let (program, words) = match kind {
            Kind::Plain => (require::nats_server().to_owned(), &[][..]),
            Kind::X509 | Kind::Issuer => (choria::program(choria::NEW), &["broker", "run"][..]),
        };
        let mut broker = Lab::run_in(path, &program);
        let broker = Process::start(broker.args(words).arg("--config=broker.conf"), &path.join("broker.log"));
        let tap = Tap::start(lab.command(path).args(["tap", dir]), &path.join("tap.log"));
        Self {
            lab,
            kind,
            port: facts["port"].as_u64().expect("a port"),
            monitor_port: facts["monitor_port"].as_u64().and_then(|p| u16::try_from(p).ok()).expect("a port"),
            servers: BTreeMap::new(),
            tap,
            _broker: broker,
            folder: Some(folder),
        }
    }

    /// Starts another broker for an issuer network, with a tap of its own.
    pub fn start_unconnected_broker(&self, name: &str) -> UnconnectedBroker {
        let directory = self.file(name);
        fs::create_dir(&directory).unwrap();
        for file in ["signer.jwt", "signer.seed", "tap.jwt", "tap.seed"] {
            fs::copy(self.file(file), directory.join(file)).unwrap();
        }

        let port = quartermaster_test_support::broker::free_port();
        let description = serde_json::json!({"kind": "issuer", "port": port});
        fs::write(directory.join("network.json"), description.to_string()).unwrap();

        let settings = fs::read_to_string(self.file("broker.conf")).unwrap();
        let kept =
            settings.lines().filter(|line| !line.contains(".stream.") && !line.contains(".client_port"));
        let port_line = format!("plugin.choria.network.client_port = {port}\n");
        let settings: Vec<_> = kept.chain([port_line.as_str()]).collect();
        fs::write(directory.join("broker.conf"), settings.join("\n")).unwrap();

        let mut broker = Lab::run_in(&directory, &choria::program(choria::NEW));
        broker.args(["broker", "run", "--config=broker.conf"]);
        let process = Process::start(&mut broker, &self.file(&format!("{name}-broker.log")));

        let mut tap = self.lab.command(&directory);
        let tap = Tap::start(tap.arg("tap").arg(&directory), &self.file(&format!("{name}-tap.log")));
        UnconnectedBroker { url: format!("nats://localhost:{port}"), tap, _process: process }
    }

    /// Starts a server and waits until it has announced itself in provisioning mode.
    pub fn start_server(&mut self, name: &'static str) {
        self.start_binary(name, choria::NEW);
    }

    pub fn start_binary(&mut self, name: &'static str, version: &str) {
        let build = if self.kind == Kind::Plain { choria::without_tls } else { choria::program };
        self.start_server_from(name, &build(version));
    }

    /// The same with this `choria`.
    pub fn start_server_from(&mut self, name: &'static str, program: &Path) {
        let server = self.server(name);
        let mut command = Lab::run_in(self.path(), &choria::on_machine());
        command.args([server.folder(), program]).args([
            "server",
            "run",
            "--config",
            &server.path("server.conf"),
        ]);

        let process = Process::start(&mut command, &self.path().join(format!("{name}.log")));
        self.servers.insert(name, process);
        self.tap.startup(name, "provision_mode_server", 1);
    }

    /// Kills a server, like a power cut.
    pub fn cut_power(&mut self, name: &str) {
        self.servers.remove(name).expect("a server that was started");
    }

    pub fn process(&mut self, name: &str) -> &mut Process {
        self.servers.get_mut(name).expect("a server that was started")
    }

    pub fn server(&self, name: &'static str) -> Server {
        Server::new(name, &self.path().join("servers").join(name))
    }

    /// The recorded messages of the network.
    pub fn tap(&self) -> &Tap {
        &self.tap
    }

    /// Starts a candidate for the provisioners' election that uses the Choria Provisioner's own library.
    pub fn start_candidate(&self, name: &str) -> Process {
        let mut command = self.lab.command(self.path());
        let log = self.path().join(format!("candidate-{name}.log"));
        Process::start(command.arg("candidate").arg(self.path()).arg(name), &log)
    }

    /// Runs `choria` as an operator: `choria=operator` with an issuer, and otherwise `choria=tap.mcollective`.
    pub fn client(&self, collective: &str, words: &str) -> Output {
        let login = fs::read_to_string(self.file("choria.cfg")).unwrap();
        let login = login.replace("signer.jwt", "operator.jwt").replace("signer.seed", "fleet.seed");
        let login = login.replace("provisioner.", "tap.");
        fs::write(self.file("client.cfg"), format!("{login}collectives = {collective}\nloglevel = error\n"))
            .unwrap();

        let mut command = Lab::run_in(self.path(), &choria::program(choria::NEW));
        command
            .args(words.split(' '))
            .arg("--config=client.cfg")
            .env("MCOLLECTIVE_CERTNAME", "tap.mcollective");
        if self.kind == Kind::Plain {
            command.env("INSECURE_YES_REALLY", "true");
        }
        command.stdin(Stdio::null()).output().unwrap()
    }

    /// Runs a command of the lab for this network.
    pub fn lab(&self, command: &str, server: &str) -> String {
        self.lab.run(self.path(), &[command, self.path().to_str().expect("a path in UTF-8"), server])
    }

    /// Lets a token or the authority's certificate expire after `life`, such as `5m`.
    pub fn expire(&self, file: &str, life: &str) {
        self.lab.run(self.path(), &["expire", ".", file, life]);
    }

    /// The network's directory.
    pub fn path(&self) -> &Path {
        self.folder.as_ref().expect("the folder stays until drop").path()
    }

    /// The path of a file in it.
    pub fn file(&self, name: &str) -> PathBuf {
        self.path().join(name)
    }

    pub fn port(&self) -> u64 {
        self.port
    }

    /// The port of the provisioner's metrics.
    pub fn monitor_port(&self) -> u16 {
        self.monitor_port
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let Some(folder) = self.folder.take() else { return };
        let path = folder.keep();
        eprintln!("everything of the failed network is in {}", path.display());
        for file in fs::read_dir(&path).into_iter().flatten().flatten() {
            if file.path().extension().is_some_and(|e| e == "log") {
                let text = String::from_utf8_lossy(&fs::read(file.path()).unwrap_or_default()).into_owned();
                let lines: Vec<_> = text.lines().collect();
                let tail = lines.len().saturating_sub(40);
                eprintln!("--- {} ---\n{}", file.path().display(), lines[tail..].join("\n"));
            }
        }
    }
}
