//! A mesh with its own broker, and emulated machines that join it.

use std::time::Duration;

use quartermaster_lab::mesh::fleet::{APP, EmulatedMachines, FleetMesh, write_app};
use quartermaster_mesh::broker::{BrokerConnection, ConnectionSettings};
use quartermaster_mesh::operator::{OwnBrokerSite, Site};
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_test_support::require;
use serde_json::Value;
use tempfile::TempDir;

use super::eventually_equals;

/// The size of a test: `long` in `make test-long`.
pub fn sized<T>(short: T, long: T) -> T {
    if std::env::var_os("QM_LONG").is_some() { long } else { short }
}

pub struct Fleet {
    pub mesh: FleetMesh,
    _dir: TempDir,
}

impl Fleet {
    pub async fn start() -> Self {
        let _ = tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_test_writer().try_init();
        let dir = tempfile::tempdir().unwrap();
        Self { mesh: FleetMesh::start(require::nats_server(), dir.path(), &[]).await.unwrap(), _dir: dir }
    }

    /// Gives `web1` and the following machines the module `app`, whose file contains `first good`.
    pub async fn with_app(machines: usize, policy: Value) -> Self {
        let fleet = Self::start().await;
        fleet.run(&format!("group add web web[1-{machines}]")).await;
        fleet.run("config set @web app title first").await;
        fleet.run("vault set own/app/password < good").await;
        fleet.assign("@web", "${config:title} ${secret:password}", policy).await;
        fleet
    }

    pub async fn assign(&self, target: &str, template: &str, policy: Value) {
        write_app(&self.mesh.dir, template, policy).unwrap();
        self.run(&format!("assign {target} {APP}")).await;
    }

    pub async fn run(&self, line: &str) -> String {
        self.mesh.run(line).await.unwrap_or_else(|error| panic!("{error}"))
    }

    pub async fn fails(&self, line: &str, says: &str) {
        let error = self.mesh.run(line).await.expect_err(line).to_string();
        assert!(error.split_once('\n').unwrap().1.contains(says), "{error}");
    }

    /// Starts machines and waits until their files have this content.
    pub async fn machines(&self, names: &str, content: &str) -> EmulatedMachines {
        let machines = self.mesh.machines(names).await.unwrap();
        for some in (1..machines.directories.len()).step_by(100) {
            Self::until(true, async || machines.count(content) >= some).await;
        }
        Self::all_have(&machines, content).await;
        machines
    }

    pub async fn all_have(machines: &EmulatedMachines, content: &str) {
        Self::until((content, machines.directories.len()), async || (content, machines.count(content))).await;
    }

    /// Like [`eventually_equals`], for expensive checks.
    pub async fn until<T: PartialEq + std::fmt::Debug>(wanted: T, look: impl AsyncFn() -> T) {
        eventually_equals(wanted, || async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            look().await
        })
        .await;
    }

    /// The output of `rollout status app`.
    pub async fn rollout(&self) -> Value {
        serde_json::from_str(&self.run("rollout status app --json").await).unwrap()
    }

    pub fn broker(&self) -> OwnBrokerSite {
        OwnBrokerSite::open(&Site::open(&self.mesh.dir.join("mesh")).unwrap()).unwrap().unwrap()
    }

    /// Connects with the credentials of the client that has joined in this folder.
    pub async fn login(
        &self,
        node: &str,
        folder: &str,
    ) -> Result<BrokerConnection, async_nats::ConnectError> {
        let credentials = Some(self.mesh.dir.join(folder).join("provisioner-broker"));
        BrokerConnection::connect_once(ConnectionSettings {
            servers: self.broker().servers,
            account: Account::Client { node: node.to_owned() },
            credentials,
        })
        .await
    }

    /// Number of connections of machines whose names contain this text.
    pub async fn connections(&self, name: &str) -> usize {
        let page = self.mesh.broker_page("/connz").await;
        page["connections"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|one| one["name"].as_str().is_some_and(|its| its.contains(name)))
            .count()
    }
}
