//! Sets up what is measured: a mesh with one machine, whose programs run in a temporary directory.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use quartermaster_mesh::broker::BrokerConnection;
use quartermaster_mesh::client::service::machine_key;
use quartermaster_mesh::operator::{Site, assign_unchecked, bundle, prepare, set_config, write_registry};
use quartermaster_mesh::signer::SigningNkey;
use quartermaster_mesh::vault::SecretValue;
use quartermaster_mesh::vault::service::{AdminClient, AdminReply, AdminRequest};
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_proto::value::Json;
use quartermaster_mesh_render::archive::Templates;
use tempfile::TempDir;

use crate::mesh::{LocalMesh, Programs, write_vault_key};
use quartermaster_emulator::program;
use quartermaster_emulator::stage::{ChildProcess, LabError, free_port};

pub(super) const NODE: &str = "bench";

/// Number of modules, and files per module.
#[derive(Debug, Clone, Copy)]
pub(super) struct BenchSize {
    pub(super) modules: u32,
    pub(super) files: u32,
}

/// A mesh without its client, which the measurement starts.
pub(super) struct BenchMesh {
    pub(super) size: BenchSize,
    mesh: LocalMesh,
    /// Port of the broker's monitoring page.
    pub(super) monitor: u16,
    /// A connection with the account that writes assignments and the registry.
    pub(super) controller: BrokerConnection,
    /// A connection with the account that writes config values.
    pub(super) configurer: BrokerConnection,
    pub(super) programs: Programs,
    /// Deleted on drop.
    _dir: TempDir,
}

pub(super) fn module(number: u32) -> String {
    format!("m{number:05}")
}

/// The name of a module's secret in the vault.
pub(super) fn secret(number: u32) -> String {
    format!("own/{}/pw", module(number))
}

impl BenchMesh {
    /// Starts broker, vault and engine, and creates buckets, registry, assignments, config values and
    /// secrets.
    pub(super) async fn start(size: BenchSize, nats: &Path) -> Result<Self, LabError> {
        let temporary = tempfile::tempdir().map_err(LabError::setup("a temporary directory"))?;
        let dir = temporary.path();
        let keys = Site::create(&dir.join("mesh")).map_err(LabError::mesh)?;
        for account in [client_account(), Account::Engine { node: NODE.to_owned() }] {
            keys.add(&account).map_err(LabError::mesh)?;
        }
        keys.write_broker().map_err(LabError::mesh)?;
        let monitor = free_port()?;
        let mut programs = Programs::default();
        let port = programs.start_broker(nats, dir, &format!("http: \"127.0.0.1:{monitor}\"\n")).await?;
        let program = program("quartermaster-mesh").map_err(LabError::Program)?;
        let mesh = LocalMesh::open(program, dir, port)?;
        let controller = mesh.connect(&Account::Controller).await?;
        let configurer = mesh.connect(&Account::Config).await?;
        // Create the buckets with one replica, and then the registry with its default entries.
        prepare(&controller, 1).await.map_err(LabError::mesh)?;
        let signer = keys.signer().map_err(LabError::mesh)?;
        write_registry(&controller, &signer, None, true).await.map_err(LabError::mesh)?;

        write_vault_key(dir).map_err(LabError::setup("the vault's key"))?;
        programs.start_vault(&mesh).await?;
        for directory in ["root", "commands"] {
            fs::create_dir_all(dir.join(NODE).join(directory))
                .map_err(LabError::setup("the machine's directory"))?;
        }
        let user = rustix::process::geteuid().as_raw().to_string();
        let credentials = keys.path_of(&Account::Engine { node: NODE.to_owned() });
        programs.start_engine(&mesh, NODE, &credentials, &user, false).await?;
        let bench = Self { size, mesh, monitor, controller, configurer, programs, _dir: temporary };
        bench.fill_vault().await?;
        bench.assign_all(&signer).await?;
        Ok(bench)
    }

    pub(super) fn file(&self, number: u32, file: u32) -> PathBuf {
        self.mesh.dir.join(NODE).join("root").join(module(number)).join(format!("f{file}"))
    }

    /// The directory with the state of the client.
    pub(super) fn client_state(&self) -> PathBuf {
        self.mesh.dir.join(NODE).join("client")
    }

    pub(super) async fn connect_as_client(&self) -> Result<BrokerConnection, LabError> {
        self.mesh.connect(&client_account()).await
    }

    pub(super) fn start_client(&self) -> Result<ChildProcess, LabError> {
        let mut command = self.mesh.client(NODE, &self.mesh.site.path_of(&client_account()));
        command.arg("--allow-root");
        ChildProcess::start("client", command, &self.mesh.dir, false)
    }

    /// Registers the machine's public key, so that the vault answers it, and stores a secret for each module.
    async fn fill_vault(&self) -> Result<(), LabError> {
        let (socket, modules) = (self.mesh.dir.join("vault").join("admin.sock"), self.size.modules);
        let key = machine_key(&self.client_state()).map_err(LabError::mesh)?.public().to_string();
        let store = move || {
            let request = AdminRequest::Register { account: client_account().name(), key };
            if !matches!(AdminClient::connect(&socket)?.ask(&request)?, AdminReply::Registered(_)) {
                return Err(io::Error::other("the vault did not register the machine's key"));
            }
            for number in 0..modules {
                let value = SecretValue::new(format!("secret-{number}").into_bytes());
                let request = AdminRequest::Set { name: secret(number), value, at_once: true };
                if !matches!(AdminClient::connect(&socket)?.ask(&request)?, AdminReply::Version(_)) {
                    return Err(io::Error::other("the vault did not store a value"));
                }
            }
            Ok(())
        };
        let stored = tokio::task::spawn_blocking(store).await;
        stored.unwrap_or_else(|error| Err(error.into())).map_err(LabError::setup("the vault's values"))
    }

    /// Assigns all modules. A module's first file contains its secret and its own config value; its other
    /// files share one template.
    async fn assign_all(&self, signer: &SigningNkey) -> Result<(), LabError> {
        let filler =
            "# a line as long as lines of configuration are, so that a file has a usual size\n".repeat(12);
        let first = format!("{filler}value = ${{config:first}}\npassword = ${{secret:pw}}\n");
        let other = format!("{filler}value = ${{config:other}}\ndata = ${{dir:data}}\n");
        let templates: Templates = [("first", first), ("other", other)]
            .into_iter()
            .map(|(name, text)| (name.to_owned(), Arc::from(text.into_bytes())))
            .collect();
        let bytes = bundle(&templates).map_err(LabError::mesh)?;
        let archive = self.mesh.dir.join("templates.tar");
        fs::write(&archive, &bytes).map_err(LabError::setup("the templates"))?;
        let digest = Digest::of(&bytes);
        for number in 0..self.size.modules {
            let name = module(number);
            for key in ["first", "other"] {
                set_config(&self.configurer, NODE, &name, key, &Json::string("0"))
                    .await
                    .map_err(LabError::mesh)?;
            }
            let mut files = String::new();
            for file in 0..self.size.files {
                let (path, template) = (self.file(number, file), if file == 0 { "first" } else { "other" });
                let comma = if file == 0 { "" } else { "," };
                let _ = write!(
                    files,
                    r#"{comma}{{"path":"{}","template":"{template}","owner-at-runtime":"owned"}}"#,
                    path.display()
                );
            }
            // The placement value is that of `${dir:data}`.
            let value = format!(
                r#"{{"node":"{NODE}","module":"{name}","provisioning":{{"templates":{{"reference":"file:{}","digest":"{digest}"}},"files":[{files}],"placement":{{"dir":{{"data":"/srv"}}}},"secrets":[{{"name":"pw"}}]}}}}"#,
                archive.display()
            );
            assign_unchecked(&self.controller, signer, NODE, &name, value.into_bytes())
                .await
                .map_err(LabError::mesh)?;
        }
        Ok(())
    }
}

/// The broker credentials of the machine's client.
fn client_account() -> Account {
    Account::Client { node: NODE.to_owned() }
}
