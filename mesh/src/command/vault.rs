//! `quartermaster-mesh vault`: runs the vault. Its subcommands send requests to a running vault, and never print secret values.

use std::io;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quartermaster_runtime::cli::out::Out;
use quartermaster_runtime::cli::{LogArgs, list, table};
use quartermaster_runtime::exit::Exit;
use serde_json::json;
use zeroize::Zeroizing;

use super::site::{SITE, fail};
use crate::bus::BusSettings;
use crate::command::daemon::{MetricsServer, failed, misconfigured, serve, systemd_credential, watched};
use crate::error::MeshError;
use crate::join::JoinTrust;
use crate::operator::{OwnBroker, Site};
use crate::vault::kv::{KvAuth, KvClient, KvConfigError, KvSettings};
use crate::vault::service::{
    AdminClient, AdminReply, AdminRequest, ExternalStore, RunningVault, SOCKET, ServiceError, VaultConfig,
    VaultMetrics, VaultOptions,
};
use crate::vault::{SecretValue, StoreKey, service};
use crate::wire::accounts::Account;
use crate::wire::vault::MAX_VALUE;
use quartermaster_runtime::cli::out::say;

const STORE: &str = "/var/lib/quartermaster-vault/store";
/// Name of the systemd credential with the token for an external store.
const TOKEN: &str = "vault-kv-token";

#[derive(Debug, Clone, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
#[command(group = clap::ArgGroup::new("own-settings")
    .args(["store", "key_file", "credentials", "pins", "audit", "socket", "issuers", "authorities"])
    .multiple(true).requires("servers"))]
pub struct VaultArgs {
    #[command(subcommand)]
    pub command: Option<VaultCommand>,
    #[command(flatten)]
    pub store: StoreArgs,
    /// Without --server: the operator's folder. All settings come from there, and the vault's files are in DIR/vault
    #[arg(long, value_name = "DIR", env = "QM_MESH_SITE", default_value = SITE)]
    pub site: PathBuf,
    #[command(flatten)]
    pub trust: JoinTrust,
    /// Brokers
    #[arg(long = "server", value_name = "HOST:PORT,...")]
    pub servers: Option<String>,
    /// Credentials file of the account mesh-vault, read again for every connection
    #[arg(long = "creds", value_name = "FILE")]
    pub credentials: Option<PathBuf>,
    #[command(flatten)]
    pub options: VaultOptions,
    /// Address for Prometheus metrics (path /metrics) [default: none]
    #[arg(long, value_name = "HOST:PORT")]
    pub metrics: Option<String>,
    #[command(flatten)]
    pub kv: KvArgs,
}

/// The store, and its key.
#[derive(Debug, Clone, clap::Args)]
pub struct StoreArgs {
    /// File of the store
    #[arg(long, value_name = "FILE", default_value = STORE)]
    pub store: PathBuf,
    /// File with the store's key: 32 bytes or 64 hexadecimal digits, mode 0400 or 0600 [default: vault-key of the systemd credentials]
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
}

/// How a running vault is reached.
#[derive(Debug, Clone, clap::Args)]
pub struct SocketArgs {
    /// Socket of the running vault [default: vault/admin.sock in --site if it exists, or /run/quartermaster-vault/admin.sock]
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// The operator's folder
    #[arg(long, value_name = "DIR", env = "QM_MESH_SITE", default_value = SITE)]
    site: PathBuf,
}

impl SocketArgs {
    fn path(&self) -> PathBuf {
        let in_site = Some(self.site.join("vault/admin.sock")).filter(|path| path.exists());
        self.socket.clone().or(in_site).unwrap_or_else(|| SOCKET.into())
    }
}

#[derive(Debug, Clone, clap::Subcommand)]
pub enum VaultCommand {
    /// Create the store and print the public key for deposits
    Init(StoreArgs),
    /// Encrypt the whole store with a new key; the vault must not be running
    Rekey {
        #[command(flatten)]
        store: StoreArgs,
        /// File with the new key
        #[arg(long, value_name = "FILE")]
        new_key_file: PathBuf,
    },
    /// Store a value from standard input
    Set {
        /// Its name: own/MODULE/NAME[/MACHINE], provision/... or pair/...
        name: String,
        /// Give it to all machines at once, without a rollout
        #[arg(long)]
        now: bool,
        /// Remove spaces and line breaks from its start and end
        #[arg(long)]
        trim: bool,
        #[command(flatten)]
        socket: SocketArgs,
    },
    /// Generate a random value (base64url)
    Rotate {
        /// Its name
        name: String,
        /// How many random bytes
        #[arg(long, value_name = "BYTES", default_value_t = 32)]
        random: usize,
        /// Give it to all machines at once, without a rollout
        #[arg(long)]
        now: bool,
        #[command(flatten)]
        socket: SocketArgs,
    },
    /// Delete a value
    Delete {
        /// Its name
        name: String,
        #[command(flatten)]
        socket: SocketArgs,
    },
    /// Register the key with which an account signs its requests; it replaces an earlier one
    Register {
        /// The account: provisioner.MACHINE, or provider.MACHINE.MODULE for a provider's helper
        account: String,
        /// Its public key, as printed by `quartermaster-mesh node key` on the machine
        key: String,
        #[command(flatten)]
        socket: SocketArgs,
    },
    /// Delete the key of an account; its requests are no longer answered
    Unregister {
        /// The account
        account: String,
        #[command(flatten)]
        socket: SocketArgs,
    },
    /// List accounts and their keys
    Keys {
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        socket: SocketArgs,
    },
    /// List names and versions
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        socket: SocketArgs,
    },
}

/// A key-value store that keeps the values.
#[derive(Debug, Clone, clap::Args)]
pub struct KvArgs {
    /// Address of OpenBao or HashiCorp Vault, whose key-value store (version 2) keeps the values instead of the vault's own file
    #[arg(long, value_name = "https://HOST:PORT")]
    pub kv: Option<String>,
    /// Mount of the key-value store
    #[arg(long, value_name = "PATH", default_value = "secret", requires = "kv")]
    pub kv_mount: String,
    /// File with the token for the login, mode 0400 or 0600 [default: vault-kv-token of the systemd credentials]
    #[arg(long, value_name = "FILE", requires = "kv", conflicts_with = "kv_role")]
    pub kv_token_file: Option<PathBuf>,
    /// Role id of an AppRole for the login, instead of a token
    #[arg(long, value_name = "ID", requires = "kv", requires = "kv_secret_file")]
    pub kv_role: Option<String>,
    /// File with the AppRole's secret id, mode 0400 or 0600
    #[arg(long, value_name = "FILE", requires = "kv_role")]
    pub kv_secret_file: Option<PathBuf>,
    /// Mount of the AppRole
    #[arg(long, value_name = "PATH", default_value = "approle", requires = "kv")]
    pub kv_role_mount: String,
    /// Namespace of the store and of the login
    #[arg(long, value_name = "PATH", requires = "kv")]
    pub kv_namespace: Option<String>,
    /// File with the CA certificates (PEM) to trust instead of the system's
    #[arg(long, value_name = "FILE", requires = "kv")]
    pub kv_ca: Option<PathBuf>,
}

impl KvArgs {
    /// Creates the client. Returns `None` without `--kv`.
    fn store(&self) -> Result<Option<Box<dyn ExternalStore>>, KvConfigError> {
        let Some(address) = self.kv.clone() else { return Ok(None) };
        let auth = if let (Some(role), Some(secret)) = (&self.kv_role, &self.kv_secret_file) {
            let mount = self.kv_role_mount.clone();
            KvAuth::AppRole { mount, role: role.clone(), secret: secret.clone() }
        } else {
            let file = self.kv_token_file.clone().or_else(|| systemd_credential(TOKEN));
            KvAuth::Token { file: file.unwrap_or_else(|| TOKEN.into()) }
        };
        let settings = KvSettings::new(address, self.kv_mount.clone(), auth);
        Ok(Some(Box::new(KvClient::new(KvSettings {
            ca: self.kv_ca.clone(),
            namespace: self.kv_namespace.clone(),
            ..settings
        })?)))
    }
}

pub fn vault(args: &VaultArgs, log: &LogArgs, out: &mut Out) -> Exit {
    let (socket, request, json) = match &args.command {
        None if args.servers.is_none() => {
            return from_site(args).map_or_else(|error| misconfigured(&error), |args| run(&args, log));
        }
        None => return run(args, log),
        Some(VaultCommand::Init(store)) => {
            return offline(store, out, |store, key| Ok(format!("{}\n", service::init(store, key)?)));
        }
        Some(VaultCommand::Rekey { store, new_key_file }) => {
            return offline(store, out, |store, key| {
                let new = StoreKey::from_file(new_key_file)?;
                service::open_store(store, key)?.rekey(new)?;
                Ok("encrypted with the new key\n".to_owned())
            });
        }
        Some(VaultCommand::Set { name, now, trim, socket }) => match read_value(io::stdin().lock()) {
            Ok(value) => {
                let value = if *trim { SecretValue::new(trimmed(value.expose()).to_vec()) } else { value };
                if let Some(doubt) = doubt(value.expose()) {
                    say(&format!("warning: {doubt}\n"));
                }
                (socket, AdminRequest::Set { name: name.clone(), value, at_once: *now }, false)
            }
            Err(error) => return fail(&error),
        },
        Some(VaultCommand::Rotate { name, random, now, socket }) => {
            (socket, AdminRequest::Rotate { name: name.clone(), random: *random, at_once: *now }, false)
        }
        Some(VaultCommand::Delete { name, socket }) => {
            (socket, AdminRequest::Delete { name: name.clone() }, false)
        }
        Some(VaultCommand::Register { account, key, socket }) => {
            (socket, AdminRequest::Register { account: account.clone(), key: key.clone() }, false)
        }
        Some(VaultCommand::Unregister { account, socket }) => {
            (socket, AdminRequest::Unregister { account: account.clone() }, false)
        }
        Some(VaultCommand::Keys { json, socket }) => (socket, AdminRequest::Keys, *json),
        Some(VaultCommand::List { json, socket }) => (socket, AdminRequest::List, *json),
    };
    match ask(&socket.path(), &request) {
        Ok(reply) => {
            out.text(&reply_text(reply, json));
            Exit::Success
        }
        Err(error) => fail(&error),
    }
}

/// Completes the arguments from the operator's folder.
fn from_site(args: &VaultArgs) -> Result<VaultArgs, MeshError> {
    let site = Site::open(&args.site)?;
    let broker = OwnBroker::open(&site)?
        .ok_or_else(|| MeshError::refused("this mesh has no broker of its own: use --server"))?;
    let file = |name| args.site.join("vault").join(name);
    Ok(VaultArgs {
        store: StoreArgs { store: file("store"), key_file: Some(file("key")) },
        options: VaultOptions {
            pins: vec![broker.controller.public()],
            audit: file("audit.jsonl"),
            socket: file("admin.sock"),
            ..args.options.clone()
        },
        servers: Some(broker.servers),
        credentials: Some(site.path_of(&Account::Vault)),
        trust: broker.settings.trust,
        ..args.clone()
    })
}

fn run(args: &VaultArgs, log: &LogArgs) -> Exit {
    let Some(servers) = args.servers.clone() else { return Exit::Usage };
    let external = match args.kv.store() {
        Ok(external) => external,
        Err(error) => return misconfigured(&error),
    };
    let bind = |address: &str| MetricsServer::bind(address, VaultMetrics::new);
    let (server, metrics) = match args.metrics.as_deref().map(bind).transpose() {
        Ok(bound) => bound.unzip(),
        Err(exit) => return exit,
    };
    let settings = VaultConfig {
        store: args.store.store.clone(),
        key_file: key_file(&args.store),
        options: args.options.clone(),
        bus: BusSettings { servers, account: Account::Vault, credentials: args.credentials.clone() },
        external,
        metrics,
        trust: args.trust.clone(),
    };
    let exit = |error: &ServiceError| if error.is_configuration() { Exit::Config } else { Exit::Failure };
    let mut reporter = None;
    let begun = |running: RunningVault| {
        if let Some(server) = server {
            server.serve(|| {});
        }
        reporter = watched(running.heartbeat.clone(), move || running.status().to_owned());
    };
    let work = |stop| service::run(settings, Arc::new(quartermaster_runtime::clock::now), begun, stop);
    let exit = serve(log, None, work, exit);
    drop(reporter);
    exit
}

fn key_file(args: &StoreArgs) -> PathBuf {
    args.key_file.clone().or_else(|| systemd_credential("vault-key")).unwrap_or_else(|| "vault-key".into())
}

/// Runs an operation on the store of a vault that isn't running, and prints its result.
fn offline(
    args: &StoreArgs,
    out: &mut Out,
    act: impl FnOnce(&Path, &Path) -> Result<String, ServiceError>,
) -> Exit {
    match act(&args.store, &key_file(args)) {
        Ok(text) => {
            out.text(&text);
            Exit::Success
        }
        Err(error) => failed(&error),
    }
}

/// Reads a value. It reads up to one byte more than allowed, to detect values that are too long.
fn read_value(input: impl Read) -> Result<SecretValue, String> {
    let mut bytes = Zeroizing::new(Vec::with_capacity(MAX_VALUE + 1));
    let read = input.take(MAX_VALUE as u64 + 1).read_to_end(&mut bytes);
    read.map_err(|error| format!("could not read the value: {error}"))?;
    if bytes.len() > MAX_VALUE {
        return Err(format!("a value can have at most {MAX_VALUE} bytes"));
    }
    Ok(SecretValue::new(bytes))
}

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

fn trimmed(value: &[u8]) -> &[u8] {
    value.strip_prefix(BYTE_ORDER_MARK).unwrap_or(value).trim_ascii()
}

/// What `echo` and editors add to a value. Several lines, such as PEM, usually end with a newline.
fn doubt(value: &[u8]) -> Option<&'static str> {
    if value.trim_ascii().is_empty() {
        Some("the value is empty or only white space")
    } else if value.starts_with(BYTE_ORDER_MARK) {
        Some("the value begins with a byte order mark, which is stored too; --trim removes it")
    } else if value.ends_with(b"\n") && !value.trim_ascii_end().contains(&b'\n') {
        Some("the value ends with a newline, which is stored too; --trim removes it")
    } else {
        None
    }
}

/// Sends a request to a running vault.
fn ask(socket: &Path, request: &AdminRequest) -> Result<AdminReply, String> {
    let path = socket.display();
    let client = AdminClient::connect(socket);
    let client = client.map_err(|error| format!("could not connect to the vault on {path}: {error}"))?;
    match client.ask(request) {
        Ok(AdminReply::Error(reason)) => Err(reason),
        Ok(reply) => Ok(reply),
        Err(error) => Err(format!("the vault on {path} did not reply: {error}")),
    }
}

fn reply_text(reply: AdminReply, json: bool) -> String {
    match reply {
        AdminReply::Version(version) => format!("version {version}\n"),
        AdminReply::Staged(name) => format!(
            "rolling out: see `quartermaster-mesh rollout status {} --watch`\n",
            name.split('/').nth(1).unwrap_or_default()
        ),
        AdminReply::Deleted(name) => format!("{name} was deleted\n"),
        AdminReply::BoxKey(key) => format!("{key}\n"),
        AdminReply::Registered(account) => format!("the key of {account} was registered\n"),
        AdminReply::Unregistered(account) => format!("the key of {account} was deleted\n"),
        AdminReply::Error(reason) => format!("{reason}\n"),
        AdminReply::Keys(keys) => rows(["account", "key"], keys, json),
        AdminReply::Values(values) => rows(["name", "version"], values, json),
    }
}

/// Shows rows with these column names.
fn rows<T: ToString + serde::Serialize>(names: [&str; 2], rows: Vec<(String, T)>, json: bool) -> String {
    if json {
        let [first, second] = names;
        let row = |(name, value): (String, T)| json!({ first: name, second: value });
        return format!("{}\n", rows.into_iter().map(row).collect::<serde_json::Value>());
    }
    let mut table = table(&names);
    table.add_rows(rows.into_iter().map(|(name, value)| [name, value.to_string()]));
    list(table)
}
