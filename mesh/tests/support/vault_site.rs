//! A vault on its own real broker, with one client account.
#![allow(dead_code, reason = "several test programs share this and each uses a part of it")]

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use async_nats::{HeaderMap, jetstream};
use quartermaster_common::clock::now;
use quartermaster_mesh::broker::{BrokerConnection, ConnectionSettings};
use quartermaster_mesh::sealed::BoxKey;
use quartermaster_mesh::signer::SigningNkey;
use quartermaster_mesh::vault::SecretValue;
use quartermaster_mesh::vault::kv::{KvClient, KvSettings};
use quartermaster_mesh::vault::service::{
    AdminClient, AdminReply, AdminRequest, ServiceError, VaultConfig, VaultOptions, run,
};
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::key;
use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_proto::signature::{HEADER, next_serial, public_key_of_seed, sign};
use quartermaster_mesh_proto::vault::{GetReply, GetRequest, SecretChanged};
use quartermaster_test_support::files::write_private;
use tokio::{sync::oneshot, task::JoinHandle};
use zeroize::Zeroizing;

use super::MeshBroker;

/// The seed of the controller's signing key.
const SEED: [u8; 32] = [7; 32];

pub const CANARY: &str = "canary-7f3a9c";
pub const NAME: &str = "own/forge/pw";

/// The key with which the client signs its requests.
pub fn machine_key() -> SigningNkey {
    SigningNkey::from_seed(Zeroizing::new([5; 32]))
}

pub fn client_account() -> Account {
    Account::Client { node: "web1".to_owned() }
}

/// A vault that runs until it is stopped.
pub struct VaultTask {
    stop: oneshot::Sender<()>,
    ended: JoinHandle<Result<(), ServiceError>>,
}

impl VaultTask {
    pub async fn stop(self) {
        self.stop.send(()).unwrap();
        self.ended.await.unwrap().unwrap();
    }
}

/// A broker and everything needed to send requests to a vault.
pub struct VaultSite {
    pub broker: MeshBroker,
    pub folder: tempfile::TempDir,
    pub controller: jetstream::Context,
    pub client: BrokerConnection,
    pub key: BoxKey,
    /// The store for the values, instead of the vault's own.
    pub kv: Option<KvSettings>,
    /// The audit log, instead of the default file.
    pub audit: Option<PathBuf>,
}

impl VaultSite {
    pub async fn start() -> Self {
        let broker = MeshBroker::start(&[Account::Controller, Account::Vault, client_account()]);
        let connection = broker.connect(&Account::Controller).await;
        let controller = jetstream::new(connection.client().clone());
        let bucket = jetstream::kv::Config { bucket: key::ASSIGNMENTS.to_owned(), ..Default::default() };
        controller.create_key_value(bucket).await.unwrap();
        let folder = tempfile::tempdir().unwrap();
        let site = Self {
            client: broker.connect(&client_account()).await,
            broker,
            folder,
            controller,
            key: BoxKey::generate(),
            kv: None,
            audit: None,
        };
        write_private(site.at("key"), [1; 32]);
        site
    }

    pub async fn make_stream(&self) {
        let stream = jetstream::stream::Config {
            name: key::CHANGED_STREAM.to_owned(),
            subjects: vec![format!("{}.>", key::SECRET_CHANGED)],
            max_messages_per_subject: 1,
            ..Default::default()
        };
        self.controller.create_stream(stream).await.unwrap();
    }

    pub fn at(&self, rest: &str) -> PathBuf {
        self.folder.path().join(rest)
    }

    pub async fn vault(&self) -> VaultTask {
        let (stop, stopped) = oneshot::channel();
        let stopped = async move { drop(stopped.await) };
        let ended = actix::spawn(run(self.settings(), Arc::new(now), |_| (), stopped));
        while !self.at("vault.sock").exists() {
            assert!(!ended.is_finished(), "the vault did not start");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.register().await;
        VaultTask { stop, ended }
    }

    /// Registers the client's key at the vault.
    pub async fn register(&self) {
        let key = machine_key().public().to_string();
        self.admin(AdminRequest::Register { account: client_account().name(), key }).await;
    }

    pub fn settings(&self) -> VaultConfig {
        let connection = self.broker.settings(&Account::Vault);
        let settings =
            Self::settings_in(self.folder.path(), connection.servers, connection.credentials.unwrap());
        let audit = self.audit.clone().unwrap_or(settings.options.audit);
        let options = VaultOptions { audit, ..settings.options };
        let external = self.kv.clone().map(|kv| Box::new(KvClient::new(kv).unwrap()) as _);
        VaultConfig { options, external, ..settings }
    }

    /// Settings of a vault in this directory.
    pub fn settings_in(folder: &Path, servers: String, credentials: PathBuf) -> VaultConfig {
        VaultConfig {
            store: folder.join("store"),
            key_file: folder.join("key"),
            trust: quartermaster_mesh::join::JoinTrust::default(),
            options: VaultOptions {
                pins: vec![public_key_of_seed(&SEED)],
                audit: folder.join("audit"),
                rules: None,
                socket: folder.join("vault.sock"),
            },
            connection: ConnectionSettings {
                servers,
                account: Account::Vault,
                credentials: Some(credentials),
            },
            external: None,
            metrics: None,
        }
    }

    /// Assigns a module with this secret. Returns the revision.
    pub async fn assign(&self, secret: &str) -> u64 {
        self.assign_plan(&format!(r#""secrets":[{{"name":"{secret}"}}]"#)).await
    }

    /// Assigns a module whose plan has these members. Returns the revision.
    pub async fn assign_plan(&self, members: &str) -> u64 {
        let text = format!(
            r#"{{"node":"web1","module":"forge","provisioning":{{"templates":{{"reference":"file:/t","digest":"{}"}},{members}}}}}"#,
            Digest::of(b""),
        );
        let subject = key::kv_subject(key::ASSIGNMENTS, "web1.forge");
        let mut headers = HeaderMap::new();
        headers.insert(HEADER, sign(&SEED, next_serial(0, now()), &subject, text.as_bytes()).as_str());
        let ack = self.controller.publish_with_headers(subject, headers, text.into()).await.unwrap();
        ack.await.unwrap().sequence
    }

    /// Requests the secret once; `None` without a reply.
    pub async fn get(&self, revision: u64) -> Option<GetReply> {
        self.get_name(NAME, revision).await
    }

    /// Whether there is no reply within a second, which is much longer than a reply takes.
    pub async fn is_silent(&self, revision: u64) -> bool {
        tokio::time::timeout(Duration::from_secs(1), self.get(revision)).await.ok().flatten().is_none()
    }

    /// Requests a secret once; `None` without a reply.
    pub async fn get_name(&self, name: &str, revision: u64) -> Option<GetReply> {
        let (subject, body) = self.request(name, revision);
        let headers = machine_key().sign_request(now(), &subject, &body);
        let asked = self.client.client().request_with_headers(subject, headers, body.into());
        let reply = tokio::time::timeout(Duration::from_secs(5), asked).await.ok()?.ok()?;
        assert!(!reply.payload.windows(CANARY.len()).any(|part| part == CANARY.as_bytes()));
        Some(GetReply::read(&reply.payload).unwrap())
    }

    /// The subject and body of a request for a secret.
    pub fn request(&self, name: &str, revision: u64) -> (String, Vec<u8>) {
        let (name, key) = (name.parse().unwrap(), self.key.public());
        let request = GetRequest { name, key, revision, nonce: rand::random() };
        (format!("{}.{}", key::VAULT_GET, client_account().name()), request.encode())
    }

    /// Repeats the request until the vault replies. After its start it may not be subscribed yet, or still
    /// load assignments.
    pub async fn answer(&self, revision: u64) -> GetReply {
        loop {
            if let Some(reply) = self.get(revision).await {
                return reply;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub fn open(&self, reply: &GetReply) -> (String, u64) {
        let GetReply::Sealed { sealed, version } = reply else { panic!("{reply:?}") };
        // The value follows the request's nonce and the version, 8 bytes each.
        let opened = self.key.open(sealed).unwrap();
        assert_eq!(opened[8..16], version.to_be_bytes());
        (String::from_utf8(opened[16..].to_vec()).unwrap(), *version)
    }

    pub async fn admin(&self, request: AdminRequest) -> AdminReply {
        let socket = self.at("vault.sock");
        tokio::task::spawn_blocking(move || AdminClient::connect(&socket).unwrap().ask(&request).unwrap())
            .await
            .unwrap()
    }

    pub async fn set(&self, value: &str) -> u64 {
        let value = SecretValue::new(value.as_bytes().to_vec());
        let AdminReply::Version(version) =
            self.admin(AdminRequest::Set { name: NAME.to_owned(), value, at_once: true }).await
        else {
            panic!("it was not set")
        };
        version
    }

    /// The latest notification that the secret has changed.
    pub async fn said(&self) -> Option<SecretChanged> {
        let stream = self.controller.get_stream(key::CHANGED_STREAM).await.ok()?;
        let subject = key::secret_changed_subject(key::SECRET_CHANGED, &client_account().name(), NAME);
        let message = stream.get_last_raw_message_by_subject(&subject).await.ok()?;
        Some(SecretChanged::read(&message.payload).unwrap())
    }
}
