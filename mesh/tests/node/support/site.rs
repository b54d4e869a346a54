//! A complete mesh: broker, vault and machines, and everything that the controller and the owners of values
//! write.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};

use base64::Engine as _;
use ed25519_dalek::SigningKey;
use quartermaster_common::clock::now;
use quartermaster_mesh::client::service::machine_key;
use quartermaster_mesh::sealed::seal;
use quartermaster_mesh::signer::SigningNkey;
use quartermaster_mesh::vault::service::{AdminClient, AdminReply, AdminRequest};
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::key;
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::registry::RegistryEntry;
use quartermaster_mesh_proto::vault::{GetReply, GetRequest, PutReply, PutRequest};
use quartermaster_test_support::files::write_private;
use serde_json::Value;
use tempfile::TempDir;
use zeroize::Zeroizing;

use super::connection::{BrokerConnection, SEED};
use super::{ANY_PORT, Canary, Machine, MeshBroker, Module, Program, Tap, eventually, eventually_equals};

/// Options of a site.
#[derive(Debug, Clone)]
pub struct Options {
    /// Names of the machines. Their programs aren't started yet.
    pub nodes: Vec<&'static str>,
    /// Providers: machine and module.
    pub providers: Vec<(&'static str, &'static str)>,
    /// Speed of the clients' timers, relative to real time.
    pub pace: u32,
    /// Lines of the vault's access rules.
    pub rules: Option<&'static str>,
    /// Additional arguments of the vault.
    pub vault: Vec<String>,
    /// The series of an old nats-server to use.
    pub nats: Option<&'static str>,
}

impl Default for Options {
    fn default() -> Self {
        Self { nodes: vec!["web1"], providers: vec![], pace: 1, rules: None, vault: vec![], nats: None }
    }
}

pub struct Site {
    // Programs come first, so that they end before the directory is deleted.
    /// In the order of the options.
    pub machines: Vec<Machine>,
    vault: Option<Program>,
    vault_also: Vec<String>,
    pub broker: MeshBroker,
    /// All messages on the bus.
    pub tap: Tap,
    /// A connection with full access.
    pub connection: BrokerConnection,
    /// The secrets, which may only appear in certain files.
    pub canary: Canary,
    accounts: Vec<Account>,
    serial: AtomicU64,
    dir: TempDir,
}

impl Site {
    /// Starts a broker with all buckets, a registry and a vault. No modules are assigned and no machines are
    /// started.
    pub async fn start(options: Options) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut accounts = vec![Account::Vault, Account::Config, Account::Controller];
        for node in &options.nodes {
            let node = || (*node).to_owned();
            accounts.push(Account::Client { node: node() });
            accounts.push(Account::Engine { node: node() });
            accounts.push(Account::ToolRunner { node: node() });
        }
        for (node, module) in &options.providers {
            accounts.push(Account::Provider { node: (*node).to_owned(), module: (*module).to_owned() });
        }
        let folder = dir.path().join("broker");
        let broker = match options.nats {
            Some(series) => MeshBroker::start_binary(
                &quartermaster_test_support::require::old_nats_server(series),
                &folder,
                &accounts,
            ),
            None => MeshBroker::start(&folder, &accounts),
        };
        let client = broker.connect_tester().await;
        let tap = Tap::start(&client).await;
        let connection = BrokerConnection::new(client);
        for bucket in [key::ASSIGNMENTS, key::REGISTRY, key::NEEDS, key::COLLECT, key::APPLIED, key::CONFIG] {
            connection.make_bucket(bucket).await;
        }
        connection.make_templates().await;
        connection.make_stream(key::CHANGED_STREAM, vec![format!("{}.>", key::SECRET_CHANGED)]).await;
        let pin = Self::pin();
        let machines = options
            .nodes
            .iter()
            .map(|node| {
                let own = dir.path().join(node);
                Machine::new(node, &own, &broker.address(), &pin, &folder, options.pace)
            })
            .collect();
        let mut site = Self {
            machines,
            vault: None,
            vault_also: options.vault,
            broker,
            tap,
            connection,
            canary: Canary::default(),
            accounts,
            serial: AtomicU64::new(1),
            dir,
        };
        write_private(site.at("vault.key"), [1; 32]);
        if let Some(rules) = options.rules {
            fs::write(site.at("rules"), rules).unwrap();
        }
        let init = site.vault_verb(&["init"], &["--store", "store", "--key-file", "vault.key"], b"");
        assert!(init.status.success(), "{init:?}");
        let box_key = String::from_utf8(init.stdout).unwrap().trim().to_owned();
        for entry in RegistryEntry::defaults(Some(&box_key)) {
            site.register(&entry).await;
        }
        site.start_vault().await;
        for machine in &site.machines {
            site.register_key(&machine.account(), &machine_key(&machine.state()).unwrap());
        }
        site
    }

    /// Registers the key that an account signs with.
    fn register_key(&self, account: &Account, key: &SigningNkey) {
        let request = AdminRequest::Register { account: account.name(), key: key.public().to_string() };
        assert!(matches!(self.admin(&request), AdminReply::Registered(_)));
    }

    /// Starts a site with these machines and all their programs. `pace` is the speed of the clients' timers.
    pub async fn running(nodes: &[&'static str], pace: u32) -> Self {
        let mut site = Self::start(Options { nodes: nodes.to_vec(), pace, ..Options::default() }).await;
        site.start_machines().await;
        site
    }

    /// Starts the engine and the client of every machine.
    pub async fn start_machines(&mut self) {
        for machine in &mut self.machines {
            machine.start().await;
        }
    }

    pub fn pin() -> String {
        PublicNkey::user(SigningKey::from_bytes(&SEED).verifying_key().to_bytes()).to_string()
    }

    /// The site's directory.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// A path in the site's directory.
    pub fn at(&self, rest: &str) -> PathBuf {
        self.dir.path().join(rest)
    }

    pub fn web1(&self) -> &Machine {
        &self.machines[0]
    }

    pub fn web1_mut(&mut self) -> &mut Machine {
        &mut self.machines[0]
    }

    pub fn web2(&self) -> &Machine {
        &self.machines[1]
    }

    fn machine(&self, node: &str) -> &Machine {
        self.machines.iter().find(|machine| machine.name == node).unwrap()
    }

    /// All accounts, to configure the broker again.
    pub fn accounts(&self) -> &[Account] {
        &self.accounts
    }

    /// Writes an entry of the registry.
    pub async fn register(&self, entry: &RegistryEntry) {
        let body = String::from_utf8(entry.encode()).unwrap();
        self.connection.put_signed(key::REGISTRY, entry.kind.name(), self.next_serial(), &body).await;
    }

    /// Removes an entry of the registry.
    pub async fn unregister(&self, kind: &str) {
        self.connection.delete_signed(key::REGISTRY, kind, self.next_serial()).await;
    }

    /// Publishes a module's templates and assigns it. Returns the revision.
    pub async fn assign(&self, module: &Module) -> u64 {
        self.connection.put_object(&module.object(), &module.bytes()).await;
        self.assign_only(module).await
    }

    /// Assigns a module without publishing its templates.
    pub async fn assign_only(&self, module: &Module) -> u64 {
        let key = key::module_key(&module.node, &module.name).unwrap();
        self.assign_text(&key, &module.assignment().to_string()).await
    }

    /// Writes any text as the signed assignment with this key.
    pub async fn assign_text(&self, key: &str, text: &str) -> u64 {
        self.connection.put_signed(key::ASSIGNMENTS, key, self.next_serial(), text).await
    }

    /// The next serial number for a signed entry.
    pub fn next_serial(&self) -> u64 {
        self.serial.fetch_add(1, Ordering::Relaxed)
    }

    /// Removes a module from its machine.
    pub async fn unassign(&self, node: &str, module: &str) {
        let key = key::module_key(node, module).unwrap();
        self.connection.delete_signed(key::ASSIGNMENTS, &key, self.next_serial()).await;
    }

    /// Sets a config value. `stored` is its JSON text.
    pub async fn config(&self, node: &str, module: &str, name: &str, stored: &str) {
        let key = key::config_key(node, module, name).unwrap();
        self.connection.put(key::CONFIG, &key, stored.to_owned()).await;
    }

    pub async fn no_config(&self, node: &str, module: &str, name: &str) {
        self.connection.delete(key::CONFIG, &key::config_key(node, module, name).unwrap()).await;
    }

    /// Writes the values that a provider gives to a module.
    pub async fn bind(&self, provider: &str, parts: &[&str], entry: &str) {
        self.connection.put(&key::bound_bucket(provider), &key::key(parts).unwrap(), entry.to_owned()).await;
    }

    /// The stored report of a module in short form; empty if there is none.
    pub async fn said(&self, node: &str, module: &str) -> String {
        self.report(node, module).await.map_or_default(|report| self.machine(node).short(&report))
    }

    /// The stored report of a module.
    pub async fn report(&self, node: &str, module: &str) -> Option<Value> {
        let body = self.connection.get(key::APPLIED, &key::module_key(node, module).unwrap()).await?;
        Some(serde_json::from_slice(&body).unwrap())
    }

    /// Waits until the stored report is exactly this, in short form.
    #[track_caller]
    pub fn says<'a>(
        &'a self,
        node: &'a str,
        module: &'a str,
        wanted: &'a str,
    ) -> impl Future<Output = ()> + use<'a> {
        let said = eventually_equals(wanted.to_owned(), move || self.said(node, module));
        async move {
            said.await;
            self.tap.caught_up().await;
        }
    }

    /// Waits until the stored report has this state. Returns its short form.
    #[track_caller]
    pub fn is<'a>(
        &'a self,
        node: &'a str,
        module: &'a str,
        state: &'a str,
    ) -> impl Future<Output = String> + use<'a> {
        let waited = eventually_equals(state.to_owned(), move || async move {
            self.said(node, module).await.split(' ').next().unwrap_or_default().to_owned()
        });
        async move {
            waited.await;
            self.tap.caught_up().await;
            self.said(node, module).await
        }
    }

    /// The published reports of a module since position `place`, in short form.
    pub fn published(&self, place: usize, node: &str, module: &str) -> Vec<String> {
        let subject = key::applied_subject(node, module);
        let machine = self.machine(node);
        let heard = self.tap.since(place, &subject);
        heard.iter().filter(|one| one.subject == subject).map(|one| machine.short(&one.json())).collect()
    }

    /// The needs recorded for a module: kind and name of each.
    pub async fn needs(&self, node: &str, module: &str) -> Vec<String> {
        let prefix = format!("{}.", key::module_key(node, module).unwrap());
        let found = self.connection.entries(key::NEEDS, &prefix).await;
        found.into_keys().map(|key| key[prefix.len()..].to_owned()).collect()
    }

    /// The vault's command line.
    pub fn vault_arguments(&self) -> Vec<String> {
        let text = |name: &str| self.at(name).to_str().unwrap().to_owned();
        let credentials = self.broker.credentials(&Account::Vault).to_str().unwrap().to_owned();
        let mut arguments =
            vec!["--server".to_owned(), self.broker.address(), "--creds".to_owned(), credentials];
        for (name, file) in [
            ("--store", "store"),
            ("--key-file", "vault.key"),
            ("--audit", "audit"),
            ("--socket", "vault.sock"),
        ] {
            arguments.extend([name.to_owned(), text(file)]);
        }
        if self.at("rules").exists() {
            arguments.extend(["--rules".to_owned(), text("rules")]);
        }
        arguments.extend(["--metrics".to_owned(), ANY_PORT.to_owned()]);
        arguments.extend(["--pin".to_owned(), Self::pin()]);
        arguments.extend(self.vault_also.iter().cloned());
        arguments
    }

    /// Starts the vault and waits until its admin socket is open.
    pub async fn start_vault(&mut self) {
        let arguments = self.vault_arguments();
        let _ = fs::remove_file(self.at("vault.sock"));
        let mut vault = Program::quartermaster("vault", &arguments, &[], self.dir.path());
        let socket = self.at("vault.sock");
        eventually("the vault is listening", || {
            vault.assert_running();
            socket.exists().then_some(())
        })
        .await;
        self.vault = Some(vault);
    }

    pub fn kill_vault(&mut self) {
        self.vault = None;
    }

    /// Stops the vault with SIGTERM, which closes its store properly.
    pub async fn stop_vault(&mut self) {
        if let Some(vault) = self.vault.take() {
            vault.stop().await;
        }
    }

    /// `None` while it isn't running.
    pub fn vault(&self) -> Option<&Program> {
        self.vault.as_ref()
    }

    fn vault_verb(&self, verb: &[&str], more: &[&str], input: &[u8]) -> Output {
        let mut command = Command::new(quartermaster_emulator::program("quartermaster-mesh").unwrap());
        command.arg("vault").args(verb).args(more).current_dir(self.dir.path());
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(input).unwrap();
        child.wait_with_output().unwrap()
    }

    /// Runs a command of the running vault. Returns its output.
    #[track_caller]
    pub fn ask_vault(&self, verb: &[&str], input: &[u8]) -> String {
        let run = self.vault_verb(verb, &["--socket", "vault.sock"], input);
        assert!(run.status.success(), "{verb:?}: {}", String::from_utf8_lossy(&run.stderr));
        String::from_utf8(run.stdout).unwrap()
    }

    /// The output of `quartermaster-mesh node key` on a machine.
    pub fn node_key(&self, node: &str) -> String {
        let mut command = Command::new(quartermaster_emulator::program("quartermaster-mesh").unwrap());
        let run =
            command.args(["node", "key", "--state-dir"]).arg(self.machine(node).state()).output().unwrap();
        assert!(run.status.success(), "{run:?}");
        String::from_utf8(run.stdout).unwrap().trim().to_owned()
    }

    /// Restarts the broker, and holds web1's client until the tap listens again. Returns the tap's position
    /// at that time.
    pub async fn restart_broker_under_the_tap(&mut self) -> usize {
        self.web1().client.as_ref().unwrap().signal(rustix::process::Signal::STOP);
        self.broker.start_again();
        self.tap.caught_up().await;
        let place = self.tap.here();
        self.web1().client.as_ref().unwrap().signal(rustix::process::Signal::CONT);
        place
    }

    /// Stores a secret and includes it in the search for leaks.
    #[track_caller]
    pub fn store(&mut self, name: &str, value: &[u8]) -> u64 {
        self.canary.watch(name, value);
        let said = self.ask_vault(&["set", name], value);
        said.trim().strip_prefix("version ").unwrap().parse().unwrap()
    }

    /// Stores a secret that is already included in the search. Returns whether the vault reported success.
    pub fn try_store(&self, name: &str, value: &[u8]) -> bool {
        self.vault_verb(&["set", name], &["--socket", "vault.sock"], value).status.success()
    }

    /// Makes the vault generate a new value for a secret.
    #[track_caller]
    pub fn rotate(&self, name: &str) -> u64 {
        let said = self.ask_vault(&["rotate", name], b"");
        said.trim().strip_prefix("version ").unwrap().parse().unwrap()
    }

    /// Sends a request to the vault's admin socket directly, which is faster than a process per request.
    pub fn admin(&self, request: &AdminRequest) -> AdminReply {
        AdminClient::connect(&self.at("vault.sock")).unwrap().ask(request).unwrap()
    }

    /// Requests a secret with a machine's login and key, without its client. Repeats the request until there
    /// is a reply.
    pub async fn get(&self, node: &str, name: &str) -> GetReply {
        let machine = self.machine(node);
        let (client, key) =
            (self.broker.connect(&machine.account()).await, machine_key(&machine.state()).unwrap());
        let subject = format!("{}.{}", key::VAULT_GET, machine.account().name());
        loop {
            let name = name.parse().unwrap();
            let body = GetRequest { name, key: [9; 32], revision: 0, nonce: rand::random() }.encode();
            let headers = key.sign_request(now(), &subject, &body);
            let asked = client.request_with_headers(subject.clone(), headers, body.into());
            if let Ok(Ok(reply)) = tokio::time::timeout(std::time::Duration::from_secs(1), asked).await {
                return GetReply::read(&reply.payload).unwrap();
            }
        }
    }

    /// Deposits a credential like a provider's helper. Returns the vault's reply.
    pub async fn deposit(&mut self, node: &str, provider: &str, name: &str, value: &[u8]) -> PutReply {
        self.canary.watch(name, value);
        let AdminReply::BoxKey(key) = self.admin(&AdminRequest::Key) else { panic!("the vault has no key") };
        let key = base64::engine::general_purpose::STANDARD.decode(key).unwrap();
        let sealed = seal(&key.try_into().unwrap(), value).unwrap();
        let request = PutRequest { name: name.parse().unwrap(), sealed };
        let account = Account::Provider { node: node.to_owned(), module: provider.to_owned() };
        let helper = self.broker.connect(&account).await;
        let key = SigningNkey::from_seed(Zeroizing::new([5; 32]));
        self.register_key(&account, &key);
        let (subject, body) = (format!("{}.{}", key::VAULT_PUT, account.name()), request.encode());
        let headers = key.sign_request(now(), &subject, &body);
        let reply = helper.request_with_headers(subject, headers, body.into()).await.unwrap();
        PutReply::read(&reply.payload).unwrap()
    }

    /// The lines of the audit log: operation, account, name and outcome.
    pub fn audit(&self) -> Vec<String> {
        let text = fs::read_to_string(self.at("audit")).unwrap_or_default();
        let word = |line: &Value, name: &str| line[name].as_str().unwrap_or_default().to_owned();
        text.lines()
            .map(|line| {
                let line: Value = serde_json::from_str(line).unwrap();
                ["op", "account", "name", "outcome"].map(|name| word(&line, name)).join(" ")
            })
            .collect()
    }

    /// All running programs.
    pub fn programs(&self) -> Vec<&Program> {
        let machines = self.machines.iter().flat_map(|machine| machine.engine.iter().chain(&machine.client));
        self.vault.iter().chain(machines).collect()
    }

    /// Fails if a secret appears anywhere but in the machines' files.
    pub fn check_secrets(&self) {
        self.canary.check(self.dir.path(), &self.tap, &self.programs(), self.told());
    }
}
