//! Runs a whole mesh as processes on this machine, for its demo and benchmarks: the broker, the vault, and the
//! engine and client of each machine.
//!
//! Starting the vault or an engine only returns when its socket exists, so a client that is started afterwards
//! finds `fill.sock`. The processes are stopped in the reverse order of their start, and killed on drop.

pub(crate) mod bench;
mod cli;
pub(crate) mod demo;
pub mod fleet;

use std::fs;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::select_all;
use quartermaster_mesh::broker::BrokerConnection;
use quartermaster_mesh::client::service::NodeError;
use quartermaster_mesh::operator::Site;
use quartermaster_mesh_proto::accounts::Account;
use rustix::process::Signal;
use tokio::process::Command;

use quartermaster_emulator::stage::{ChildProcess, LabError, Usage, free_port, start_broker};

const STOP_GRACE: Duration = Duration::from_secs(10);

/// What the programs of a mesh have in common.
struct LocalMesh {
    /// `quartermaster-mesh`.
    program: PathBuf,
    /// Contains the operator's directory `mesh`, the vault's directory `vault`, and one directory for each
    /// machine.
    dir: PathBuf,
    /// The operator's directory, with the signing key and the broker credentials.
    site: Site,
    servers: String,
    /// The public half of that key, with which the programs verify what the operator has signed.
    pin: String,
}

impl LocalMesh {
    /// Opens the operator's directory in `dir`, for a broker on this port.
    fn open(program: PathBuf, dir: &Path, port: u16) -> Result<Self, LabError> {
        let site = Site::open(&dir.join("mesh")).map_err(LabError::mesh)?;
        let pin = site.signer().map_err(LabError::mesh)?.public().to_string();
        Ok(Self { program, dir: dir.to_owned(), site, servers: format!("127.0.0.1:{port}"), pin })
    }

    async fn connect(&self, account: &Account) -> Result<BrokerConnection, LabError> {
        let settings = self.site.connection_settings(account, &self.servers).map_err(LabError::mesh)?;
        BrokerConnection::connect(settings).await.map_err(NodeError::from).map_err(LabError::mesh)
    }

    /// The command that starts the client of a machine.
    fn client(&self, machine: &str, credentials: &Path) -> Command {
        let directory = self.dir.join(machine);
        let mut command = self.command("node", credentials);
        command.args(["--node", machine]).arg("--socket").arg(directory.join("fill.sock"));
        command.arg("--state-dir").arg(directory.join("client"));
        command
    }

    fn command(&self, name: &str, credentials: &Path) -> Command {
        let mut command = Command::new(&self.program);
        command.args([name, "--server", &self.servers, "--pin", &self.pin, "--creds"]).arg(credentials);
        command
    }
}

/// Creates the key of the vault in `dir`.
fn write_vault_key(dir: &Path) -> std::io::Result<()> {
    let directory = dir.join("vault");
    fs::create_dir_all(&directory)?;
    let path = directory.join("key");
    fs::write(&path, zeroize::Zeroizing::new(rand::random::<[u8; 32]>()))?;
    fs::set_permissions(&path, Permissions::from_mode(0o600))
}

/// The running programs of a mesh. They are stopped in the reverse order of their start, and killed on drop.
#[derive(Default)]
struct Programs(Vec<ChildProcess>);

impl Programs {
    /// Starts the broker with the accounts in `dir/mesh` and additional settings. Returns its port.
    async fn start_broker(&mut self, nats: &Path, dir: &Path, extra: &str) -> Result<u16, LabError> {
        let port = free_port()?;
        let config = format!(
            "listen: \"127.0.0.1:{port}\"\njetstream {{ store_dir: \"{}\" }}\n{extra}include \"mesh/broker.conf\"\n",
            dir.join("broker").display()
        );
        let file = dir.join("nats.conf");
        fs::write(&file, config).map_err(LabError::setup("the broker's configuration"))?;
        let mut command = Command::new(nats);
        command.arg("--config").arg(file);
        self.0.push(start_broker(command, dir, port).await?);
        Ok(port)
    }

    /// Starts the broker with the configuration that `init --broker` has written.
    async fn start_init_broker(
        &mut self,
        nats: &Path,
        dir: &Path,
        file: &str,
        port: u16,
        extra: &[&str],
    ) -> Result<(), LabError> {
        let mut command = Command::new(nats);
        command.arg("--config").arg(dir.join("mesh").join(file)).args(extra);
        self.0.push(start_broker(command, dir, port).await?);
        Ok(())
    }

    /// Kills a program and waits for its end.
    async fn kill(&mut self, name: &str) {
        for mut program in self.0.extract_if(.., |program| program.name == name) {
            program.kill().await;
        }
    }

    fn signal(&self, name: &str, signal: Signal) {
        for program in self.0.iter().filter(|program| program.name == name) {
            program.signal(signal);
        }
    }

    /// Starts the vault and waits until its admin socket exists.
    async fn start_vault(&mut self, mesh: &LocalMesh) -> Result<(), LabError> {
        let directory = mesh.dir.join("vault");
        let mut command = mesh.command("vault", &mesh.site.path_of(&Account::Vault));
        command.arg("--store").arg(directory.join("store")).arg("--key-file").arg(directory.join("key"));
        command.arg("--audit").arg(directory.join("audit.jsonl"));
        self.start_with_socket("vault", command, mesh, &directory.join("admin.sock")).await
    }

    /// Starts the engine of a machine and waits until its socket exists. `client` is the user that may
    /// connect to it.
    async fn start_engine(
        &mut self,
        mesh: &LocalMesh,
        machine: &str,
        credentials: &Path,
        client: &str,
        user_units: bool,
    ) -> Result<(), LabError> {
        let directory = mesh.dir.join(machine);
        let mut command = mesh.command("engine", credentials);
        command.args(["--node", machine, "--client", client]).arg("--root").arg(directory.join("root"));
        command.arg("--commands").arg(directory.join("commands"));
        command.arg("--state-dir").arg(directory.join("engine"));
        if user_units {
            command.arg("--user-units");
        }
        self.start_with_socket(&format!("engine-{machine}"), command, mesh, &directory.join("fill.sock"))
            .await
    }

    fn push(&mut self, program: ChildProcess) {
        self.0.push(program);
    }

    async fn start_with_socket(
        &mut self,
        name: &str,
        mut command: Command,
        mesh: &LocalMesh,
        socket: &Path,
    ) -> Result<(), LabError> {
        command.arg("--socket").arg(socket);
        self.0.push(ChildProcess::start(name, command, &mesh.dir, false)?);
        let Some(program) = self.0.last_mut() else { return Ok(()) };
        program.wait_until("a mesh service did not open its socket", async || socket.exists()).await
    }

    /// The resource usage of each program with this name.
    fn usages(&self, name: &str) -> impl Iterator<Item = Usage> {
        self.0.iter().filter(move |program| program.name == name).filter_map(ChildProcess::usage)
    }

    /// The resource usage of a program, zero if it isn't running.
    fn usage(&self, name: &str) -> Usage {
        self.usages(name).next().unwrap_or_default()
    }

    /// Completes when one of them ends unexpectedly.
    async fn exited(&mut self) -> LabError {
        select_all(self.0.iter_mut().map(|program| Box::pin(program.exited()))).await.0
    }

    /// The last log lines of each program, to explain a failure.
    fn tails(&self, lines: usize) -> Vec<String> {
        self.0.iter().flat_map(|program| program.tail(lines)).collect()
    }

    async fn stop(&mut self) {
        while let Some(mut program) = self.0.pop() {
            program.stop(STOP_GRACE).await;
        }
    }
}
