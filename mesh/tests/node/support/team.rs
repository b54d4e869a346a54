//! A mesh as a team runs it: brokers with the files that `init` writes, services with folders of their own,
//! and commands whose exit codes and warnings count.

use std::collections::BTreeMap;
use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use quartermaster_lab::mesh::fleet::EmulatedMachines;
use quartermaster_mesh_proto::join::NamePattern;
use quartermaster_mesh_proto::key::HEALTH_INBOX;
use quartermaster_mesh_proto::rollout::HealthRequest;
use quartermaster_test_support::broker::free_port;
pub use quartermaster_test_support::process::Ran;
use quartermaster_test_support::require;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::AsyncWriteExt as _;

use super::{Fleet, Program, Ready};

pub struct Team {
    pub programs: BTreeMap<String, Program>,
    pub ports: Vec<u16>,
    /// `quartermaster-mesh` and `nats-server`.
    pub program: PathBuf,
    pub nats: PathBuf,
    pub dir: TempDir,
}

/// The file of the module `app` in a machine's folder; empty if there is none.
pub fn file_of(folder: &Path) -> String {
    fs::read_to_string(folder.join("root/etc/app.conf")).unwrap_or_default()
}

impl Team {
    /// Runs `init` for this many brokers, with these further words.
    pub async fn init(brokers: usize, more: &str) -> Self {
        let team = Self::empty(brokers);
        team.ok(format!("init --broker {} {more}", team.servers()).trim()).await;
        team
    }

    pub fn empty(brokers: usize) -> Self {
        let _ = tracing_subscriber::fmt().with_max_level(tracing::Level::ERROR).with_test_writer().try_init();
        // The ports for the routes are 2,000 higher, where `free_port` gives none. They are reserved in the
        // same way.
        let is_free = |port: &u16| {
            brokers == 1
                || [0, 2_000].iter().all(|more| {
                    let address = ("127.0.0.1", port + more);
                    UdpSocket::bind(address).map(std::mem::forget).is_ok()
                        && TcpListener::bind(address).is_ok()
                })
        };
        let next = || if brokers == 1 { free_port() } else { rand::random_range(5_000..7_000) };
        let mut ports = std::collections::BTreeSet::new();
        while ports.len() < brokers {
            ports.extend(Some(next()).filter(is_free));
        }
        let (program, nats) = (
            quartermaster_emulator::program("quartermaster-mesh").unwrap(),
            require::nats_server().to_owned(),
        );
        Self {
            programs: BTreeMap::new(),
            ports: ports.into_iter().collect(),
            program,
            nats,
            dir: tempfile::tempdir().unwrap(),
        }
    }

    /// A running mesh with one broker, `serve` with these further words, and a vault.
    pub async fn running(serve: &str) -> Self {
        let mut team = Self::init(1, "").await;
        team.start_brokers();
        team.start("serve", format!("serve --state-dir serve {serve}").trim());
        team.start("vault", "vault");
        team.wait_for(Ready::Vault).await;
        team.logged("serve", "machines can join").await;
        team
    }

    pub fn servers(&self) -> String {
        self.ports.iter().map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>().join(",")
    }

    pub fn at(&self, path: &str) -> PathBuf {
        self.dir.path().join(path)
    }

    pub fn write(&self, path: &str, content: impl AsRef<[u8]>) {
        fs::create_dir_all(self.at(path).parent().unwrap()).unwrap();
        fs::write(self.at(path), content).unwrap();
    }

    /// Runs a shell command on the test's own files.
    pub fn sh(&self, script: &str) {
        assert!(
            Command::new("sh").args(["-ec", script]).current_dir(self.dir.path()).status().unwrap().success(),
            "{script}"
        );
    }

    /// Gives another operator the keys, and nothing else.
    pub fn copy_keys(&self, to: &str) {
        self.sh(&format!("mkdir {to}; cd mesh; cp -a accounts controller.nk site.json ../{to}"));
    }

    /// Writes the module `app` into the folder `site`. Its check fails if its file contains `bad`.
    pub fn write_app(&self, site: &str, template: &str, mut policy: Value) {
        if let Some(policy) = policy.as_object_mut() {
            policy.insert("check".to_owned(), json!(["app-healthy"]));
        }
        let file = json!({"path": "/etc/app.conf", "template": "app.conf", "owner-at-runtime": "owned"});
        let secrets = ["cert", "key"].into_iter().filter(|name| template.contains(&format!("secret:{name}")));
        let secrets: Value = secrets.map(|name| json!({"name": name})).collect();
        self.write(&format!("{site}/modules/app/templates/app.conf"), template);
        self.write(
            &format!("{site}/modules/app/module.json"),
            json!({"files": [file], "secrets": secrets, "rollout": policy}).to_string(),
        );
    }

    /// Declares `app` with this title for the group `web` in the folder `site`.
    pub fn write_site(&self, machines: &str, title: &str) {
        self.write("site/mesh.yaml", format!("groups:\n  web: ['{machines}']\nassignments:\n  '@web': [app]\nvalues:\n  '@web':\n    app: {{title: {title}}}\n"));
    }

    pub fn command(&self, line: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.args(line.split(' ')).current_dir(self.dir.path());
        command
            .env("QM_MESH_SITE", self.at("mesh"))
            .env_remove("QM_MESH_SERVER")
            .env_remove("STATE_DIRECTORY")
            .envs(Some(("SSL_CERT_FILE", self.at("authority.pem"))).filter(|(_, path)| path.exists()));
        command
    }

    /// Starts a command of `quartermaster-mesh`, after killing the program with this name.
    pub fn start(&mut self, name: &str, line: &str) {
        self.programs.remove(name);
        self.programs.insert(name.to_owned(), Program::start(self.command(line), self.dir.path(), name));
    }

    /// The first has the number 1.
    pub fn start_broker(&mut self, number: usize) {
        let (name, mut command) = (format!("broker{number}"), Command::new(&self.nats));
        command.args([
            "-c",
            &if self.ports.len() == 1 {
                "mesh/nats.conf".to_owned()
            } else {
                format!("mesh/nats-{number}.conf")
            },
        ]);
        self.programs.remove(&name);
        self.programs.insert(name.clone(), Program::start(command, self.dir.path(), &name));
    }

    pub fn start_brokers(&mut self) {
        (1..=self.ports.len()).for_each(|number| self.start_broker(number));
    }

    /// Kills the programs whose names begin like this.
    pub fn kill(&mut self, start: &str) {
        self.programs.retain(|name, _| !name.starts_with(start));
    }

    /// Waits until a program has logged this, and returns the rest of the last such line.
    pub async fn logged(&self, name: &str, text: &str) -> String {
        let find = || {
            Some(self.programs[name].log().rsplit_once(text)?.1.lines().next().unwrap_or_default().to_owned())
        };
        super::eventually(&format!("{name} logs {text}"), find).await
    }

    /// Starts a command. Words are separated by spaces; text after ` < ` is its input.
    pub fn run(&self, line: &str) -> impl Future<Output = Ran> + use<> {
        let (words, input) = line.split_once(" < ").unwrap_or((line, ""));
        let (mut command, input) = (tokio::process::Command::from(self.command(words)), input.to_owned());
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        async move {
            let _ = child.stdin.take().unwrap().write_all(input.as_bytes()).await;
            Ran::from(child.wait_with_output().await.unwrap())
        }
    }

    pub async fn ok(&self, line: &str) -> String {
        let ran = self.run(line).await;
        assert_eq!(ran.code, Some(0), "{line}: {}{}", ran.out, ran.err);
        ran.out.trim_end().to_owned()
    }

    pub async fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} --json")).await).unwrap()
    }

    /// Expects the exit code 1 and this text.
    pub async fn fails(&self, line: &str, says: &str) {
        let Ran { code, out, err } = self.run(line).await;
        assert!(code == Some(1) && format!("{out}{err}").contains(says), "{line}: {code:?} {out}{err}");
    }

    /// Starts machines in the folder `place`. New ones join with an invitation with these further words.
    pub async fn machines_in(&self, place: &str, names: &str, more: &str) -> EmulatedMachines {
        let token = self.ok(format!("invite {names} {more}").trim()).await;
        let names: Vec<_> = names.parse::<NamePattern>().unwrap().names().collect();
        fs::create_dir_all(self.at(place)).unwrap();
        EmulatedMachines::start(&self.at(place), &token, &names).unwrap()
    }

    /// Starts machines and waits until their files have this content.
    pub async fn machines(&self, names: &str, content: &str) -> EmulatedMachines {
        let machines = self.machines_in("machines", names, "").await;
        Fleet::all_have(&machines, content).await;
        machines
    }

    /// The state of each module on each machine, as `show` has it.
    pub async fn states(&self) -> Vec<String> {
        let shown = self.json("show").await;
        shown["modules"]
            .as_array()
            .unwrap()
            .iter()
            .map(|one| one["state"].as_str().unwrap().to_owned())
            .collect()
    }

    /// Sends a machine a request as `serve` does, and returns its reply.
    pub async fn ask_machine(&self, name: &str, request: &HealthRequest) -> Option<Vec<u8>> {
        let connections = self.broker().service().connect(false).await.ok()?;
        let body = serde_json::to_vec(request).unwrap();
        let request =
            async_nats::Request::new().inbox(format!("{HEALTH_INBOX}.{name}.test")).payload(body.into());

        let reply =
            connections.mesh.client().send_request(format!("prov.health.{name}"), request).await.ok()?;
        Some(reply.payload.to_vec())
    }

    /// Whether the client that has joined in this folder can log in to each broker.
    pub async fn may_log_in(&self, node: &str, folder: &str) -> Vec<bool> {
        let mut results = Vec::new();
        for port in &self.ports {
            let options = async_nats::ConnectOptions::with_credentials_file(
                self.at(folder).join(node).join("provisioner-broker"),
            )
            .await
            .unwrap();
            results
                .push(options.ignore_discovered_servers().connect(format!("127.0.0.1:{port}")).await.is_ok());
        }
        results
    }
}
