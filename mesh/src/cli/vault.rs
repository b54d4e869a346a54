//! `quartermaster-mesh vault`: runs the vault. Its subcommands send requests to a running vault, and never
//! print secret values.
//!
//! Only `init` and `rekey` work on the vault's store directly.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quartermaster_common::cli::LogArgs;
use quartermaster_common::cli::out::Out;
use quartermaster_common::exit::Exit;
use quartermaster_mesh_proto::accounts::Account;

use super::arrival::UncheckedArgs;
use super::secret_input::{SecretFile, TrimArgs, secret_file};
use super::site::{SITE, SiteArgs, block_on, exit_code, fail};
use super::vault_route::SocketArgs;
use crate::broker::ConnectionSettings;
use crate::cli::daemon::{
    MetricsServer, print_config_error, print_error, run_until_stopped, start_systemd_reporter,
    systemd_credential,
};
use crate::error::MeshError;
use crate::join::JoinTrust;
use crate::vault::kv::{KvAuth, KvClient, KvConfigError, KvSettings};
use crate::vault::service;
use crate::vault::service::{
    AdminRequest, ExternalStore, RevisionRequest, RunningVault, ServiceError, VaultConfig, VaultMetrics,
    VaultOptions,
};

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
    /// The site directory. Without --server, all settings come from there, and the vault's files are in
    /// DIR/vault
    #[arg(long, value_name = "DIR", env = "QM_MESH_SITE", default_value = SITE)]
    pub site: PathBuf,
    #[command(flatten)]
    pub trust: JoinTrust,
    /// Addresses of the NATS brokers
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
    /// File in which the vault stores its secrets
    #[arg(long, value_name = "FILE", default_value = STORE)]
    pub store: PathBuf,
    /// File with the store's key: 32 bytes or 64 hexadecimal digits, mode 0400 or 0600 [default: vault-key of
    /// the systemd credentials]
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
}

#[derive(Debug, Clone, clap::Subcommand)]
pub enum VaultCommand {
    /// Create the store, and print the public key for `init --box-key`
    Init(StoreArgs),
    /// Encrypt the whole store with a new key; the vault must not be running
    Rekey {
        #[command(flatten)]
        store: StoreArgs,
        /// File with the new key
        #[arg(long, value_name = "FILE")]
        new_key_file: PathBuf,
    },
    /// Store a secret from standard input, or several from files as one change
    Set {
        /// Name of the secret: `own/MODULE/NAME[/MACHINE|/@GROUP]`, provision/... or pair/...
        #[arg(required_unless_present = "files")]
        name: Option<String>,
        /// A name and the file with its value; may be given more than once. Unchanged values are skipped
        #[arg(long = "file", value_name = "NAME=FILE", value_parser = secret_file, conflicts_with = "name")]
        files: Vec<SecretFile>,
        /// Wait for the change; exit with 1 if a rollout or machine fails, and warn about offline machines
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        unchecked: UncheckedArgs,
        /// Send the secret to all machines at once, without a rollout
        #[arg(long)]
        now: bool,
        #[command(flatten)]
        trim: TrimArgs,
        #[command(flatten)]
        socket: SocketArgs,
    },
    /// Set a secret to a new random value (base64url)
    Rotate {
        /// Name of the secret
        name: String,
        /// Number of random bytes
        #[arg(long, value_name = "BYTES", default_value_t = 32)]
        random: usize,
        /// Wait for the change; exit with 1 if a rollout or machine fails, and warn about offline machines
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        unchecked: UncheckedArgs,
        /// Send the secret to all machines at once, without a rollout
        #[arg(long)]
        now: bool,
        #[command(flatten)]
        socket: SocketArgs,
    },
    /// Reverse the latest `set` or `rotate` of secrets
    Undo {
        /// Names of the secrets
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
        /// Wait for the change; exit with 1 if a rollout or machine fails, and warn about offline machines
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        unchecked: UncheckedArgs,
        /// Send the secrets to all machines at once, without a rollout
        #[arg(long)]
        now: bool,
        #[command(flatten)]
        socket: SocketArgs,
    },
    /// Delete a secret and its previous value
    Delete {
        /// Name of the secret
        name: String,
        /// Wait for the change; exit with 1 if a rollout or machine fails, and warn about offline machines
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        unchecked: UncheckedArgs,
        /// Delete the secret for all machines at once, without a rollout, even if they get another value in
        /// its place
        #[arg(long)]
        now: bool,
        #[command(flatten)]
        socket: SocketArgs,
    },
    /// Register or replace the key with which an account signs its requests
    Register {
        /// The account: provisioner.MACHINE, or provider.MACHINE.MODULE for a provider's helper
        account: String,
        /// The account's public key, as printed by `quartermaster-mesh node key` on the machine
        key: String,
        #[command(flatten)]
        socket: SocketArgs,
    },
    /// Delete an account's key, so that the vault refuses its requests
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
    /// List the names and versions of the secrets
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
    /// Address of OpenBao or HashiCorp Vault, whose key-value store (version 2) keeps the values instead of
    /// the vault's own file
    #[arg(long, value_name = "https://HOST:PORT")]
    pub kv: Option<String>,
    /// Mount path of the key-value store
    #[arg(long, value_name = "PATH", default_value = "secret", requires = "kv")]
    pub kv_mount: String,
    /// File with the token for OpenBao or HashiCorp Vault, mode 0400 or 0600 [default: vault-kv-token of the
    /// systemd credentials]
    #[arg(long, value_name = "FILE", requires = "kv", conflicts_with = "kv_role")]
    pub kv_token_file: Option<PathBuf>,
    /// Role ID for AppRole authentication, instead of a token
    #[arg(long, value_name = "ID", requires = "kv", requires = "kv_secret_file")]
    pub kv_role: Option<String>,
    /// File with the AppRole's secret ID, mode 0400 or 0600
    #[arg(long, value_name = "FILE", requires = "kv_role")]
    pub kv_secret_file: Option<PathBuf>,
    /// Mount path of the AppRole auth method
    #[arg(long, value_name = "PATH", default_value = "approle", requires = "kv")]
    pub kv_role_mount: String,
    /// Namespace of the key-value store and the auth method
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

        let settings = KvSettings {
            ca: self.kv_ca.clone(),
            namespace: self.kv_namespace.clone(),
            ..KvSettings::new(address, self.kv_mount.clone(), auth)
        };
        let client = KvClient::new(settings)?;
        Ok(Some(Box::new(client)))
    }
}

pub(super) fn vault(args: &VaultArgs, log: &LogArgs, out: &mut Out) -> Exit {
    let (socket, request, json) = match &args.command {
        None if args.servers.is_none() => {
            return match from_site(args) {
                Ok(args) => run(&args, log),
                Err(error) => print_config_error(&error),
            };
        }
        None => return run(args, log),
        Some(VaultCommand::Init(store)) => {
            return run_on_stopped_vault(store, out, |store, key| {
                Ok(format!("{}\n", service::init(store, key)?))
            });
        }
        Some(VaultCommand::Rekey { store, new_key_file }) => {
            return run_on_stopped_vault(store, out, |store, key| {
                service::rekey(store, key, new_key_file)?;
                Ok(format!("{} is encrypted with the new key\n", store.display()))
            });
        }
        Some(VaultCommand::Set { name: Some(name), now, trim, socket, .. }) => {
            match trim.read(name, io::stdin().lock()) {
                Ok(value) => (socket, AdminRequest::Set { name: name.clone(), value, at_once: *now }, false),
                Err(error) => return fail(&error.to_string()),
            }
        }
        Some(VaultCommand::Set { files, now, trim, socket, .. }) => match trim.read_files(files) {
            Ok(values) => (socket, AdminRequest::SetAll { values, at_once: *now, is_held: false }, false),
            Err(error) => return exit_code(Err(error)),
        },
        Some(VaultCommand::Rotate { name, random, now, socket, .. }) => {
            (socket, AdminRequest::Rotate { name: name.clone(), random: *random, at_once: *now }, false)
        }
        Some(VaultCommand::Undo { names, wait, unchecked, now, socket }) => {
            let request = RevisionRequest::Undo { names: names.clone(), at_once: *now };
            return block_on(socket.ask(request.into(), false, wait.then_some(*unchecked), out));
        }
        Some(VaultCommand::Delete { name, wait, unchecked, now: false, socket }) => {
            let request = RevisionRequest::Withdraw { name: name.clone() };
            return block_on(socket.ask(request.into(), false, wait.then_some(*unchecked), out));
        }
        Some(VaultCommand::Delete { name, socket, .. }) => {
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

    let wait = match &args.command {
        Some(
            VaultCommand::Set { wait: true, unchecked, .. }
            | VaultCommand::Rotate { wait: true, unchecked, .. }
            | VaultCommand::Delete { wait: true, unchecked, .. },
        ) => Some(*unchecked),
        _ => None,
    };
    block_on(socket.ask(request.into(), json, wait, out))
}

/// Completes the arguments from the site directory.
fn from_site(args: &VaultArgs) -> Result<VaultArgs, MeshError> {
    let site_args = SiteArgs { site: args.site.clone(), servers: None };
    let broker = site_args.own_broker().map_err(|error| match error {
        MeshError::NoOwnBroker => MeshError::refused(
            "this mesh has no broker of its own: give the vault the broker's address with --server",
        ),
        error => error,
    })?;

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
        credentials: Some(broker.site.path_of(&Account::Vault)),
        trust: broker.settings.trust,
        ..args.clone()
    })
}

fn run(args: &VaultArgs, log: &LogArgs) -> Exit {
    let Some(servers) = args.servers.clone() else { return Exit::Usage };
    let external = match args.kv.store() {
        Ok(external) => external,
        Err(error) => return print_config_error(&error),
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
        connection: ConnectionSettings {
            servers,
            account: Account::Vault,
            credentials: args.credentials.clone(),
        },
        external,
        metrics,
        trust: args.trust.clone(),
    };

    // The reporter notifies systemd until it is dropped.
    let mut reporter = None;
    let on_start = |running: RunningVault| {
        if let Some(server) = server {
            server.serve(|| {});
        }
        reporter = start_systemd_reporter(running.heartbeat.clone(), move || running.status().to_owned());
    };

    let work = |stop| service::run(settings, Arc::new(quartermaster_common::clock::now), on_start, stop);
    let exit_for = |error: &ServiceError| if error.is_configuration() { Exit::Config } else { Exit::Failure };
    let exit = run_until_stopped(log, None, work, exit_for);
    drop(reporter);
    exit
}

fn key_file(args: &StoreArgs) -> PathBuf {
    args.key_file.clone().or_else(|| systemd_credential("vault-key")).unwrap_or_else(|| "vault-key".into())
}

/// Runs an operation on the store, and prints its result.
fn run_on_stopped_vault(
    args: &StoreArgs,
    out: &mut Out,
    act: impl FnOnce(&Path, &Path) -> Result<String, ServiceError>,
) -> Exit {
    match act(&args.store, &key_file(args)) {
        Ok(text) => {
            out.text(&text);
            Exit::Success
        }
        Err(error) => print_error(&error),
    }
}
