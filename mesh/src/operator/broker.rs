//! Keys, JWTs and `nats.conf` for the mesh's own NATS server. The server trusts JWTs, so its configuration never changes.
//!
//! It has two NATS accounts besides the system's: one for machines and everything they read, and one for groups, members and
//! rollouts. They are separate because any user can make the broker write into its account's buckets, by naming them as reply subject.
//! Machines get their JWTs from *scoped* signing keys, whose permissions the account fixes.

use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use nkeys::KeyPairType;
use quartermaster_runtime::clock::now;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::{ServeSettings, Site, SiteSettings};
use crate::bus::login::{MachineRole, connect, unverified_claims};
use crate::bus::{Bus, Credentials, is_local, wants_tls};
use crate::error::MeshError;
use crate::join::{JoinTrust, MeshAddress};
use crate::signer::SigningNkey;
use crate::wire::accounts::{Account, CLAIMS_UPDATE, Grant, claims_lookup};
use crate::wire::esc;
use crate::wire::message::{decode, encode};
use crate::wire::nkey::PublicNkey;
use crate::wire::plan::Digest;

/// The time of issue of JWTs that are the same whenever they are created. The broker keeps the latest JWT of an account, so the one
/// in its configuration doesn't replace a later one.
const LONG_AGO: i64 = 1;
/// Attempts to send the accounts while another operator overwrites them.
const UPDATE_TRIES: usize = 10;
/// The wait before they are read back, so that another operator's update can arrive first.
const SETTLE: Duration = Duration::from_millis(100);
/// How often other copies of the folder may have replaced the service's keys since this one was used.
const MAX_MISSED_GENERATIONS: u32 = 100;
/// Limits for each connection of a machine.
const MAX_SUBSCRIPTIONS: i64 = 64;
/// Largest request to join, in bytes.
const MAX_JOIN: i64 = 32 * 1024;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerSettings {
    pub trust: JoinTrust,
    pub replicas: usize,
    /// Increases when the keys of `quartermaster-mesh serve` are replaced.
    pub generation: u32,
    /// Revoked keys, with the Unix time at which their JWTs have expired.
    revoked: BTreeMap<PublicNkey, i64>,
    /// The time of issue of the accounts' last JWTs.
    updated: i64,
}

/// What may differ between the broker's JWT of an account and this folder's.
#[derive(Default, Deserialize)]
struct AccountClaims {
    iat: i64,
    nats: AccountKeys,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AccountKeys {
    signing_keys: Vec<Value>,
    revocations: BTreeMap<PublicNkey, i64>,
}

impl MachineRole {
    /// Signs the JWT of a machine's key, valid for this many seconds.
    pub(crate) fn login(self, service: &ServeSettings, node: &str, key: PublicNkey, seconds: i64) -> String {
        let now = now().seconds();
        let nats =
            json!({"type": "user", "version": 2, "issuer_account": service.account, "tags": [self.name()]});
        // The name becomes a part of subjects. Escaped, it can't contain wildcards.
        let claims = json!({"name": esc(node), "sub": key, "iat": now, "exp": now + seconds, "nats": nats});
        jwt(&service.signer.derive(self.name()), KeyPairType::Account, claims)
    }

    fn scope(self, signer: &SigningNkey) -> Value {
        const NAME: &str = "MACHINE-NAME";
        let node = NAME.to_owned();
        let account =
            if self == Self::Engine { Account::Engine { node } } else { Account::Provisioner { node } };
        let mut grant = account.joined_grant(self == Self::Provider);
        for subject in grant.publish.iter_mut().chain(&mut grant.subscribe) {
            *subject = subject.replace(NAME, "{{name()}}");
        }
        let key = signer.derive(self.name()).public_as(KeyPairType::Account);
        let template = merged(permissions(&grant), json!({"subs": MAX_SUBSCRIPTIONS}));
        json!({"kind": "user_scope", "key": key, "role": self.name(), "template": template})
    }
}

fn merged(mut object: Value, more: Value) -> Value {
    if let (Value::Object(members), Value::Object(more)) = (&mut object, more) {
        members.extend(more);
    }
    object
}

fn permissions(Grant { publish, subscribe }: &Grant) -> Value {
    json!({
        "pub": {"allow": publish}, "sub": {"allow": subscribe}, "subs": -1, "data": -1, "payload": -1,
        "allowed_connection_types": ["STANDARD"],
    })
}

fn jwt(issuer: &SigningNkey, kind: KeyPairType, claims: Value) -> String {
    let id = Digest::of(&encode(&claims)).hex();
    let claims = merged(claims, json!({"iss": issuer.public_as(kind), "jti": id}));
    let header = URL_SAFE_NO_PAD.encode(r#"{"typ":"JWT","alg":"ed25519-nkey"}"#);
    let text = format!("{header}.{}", URL_SAFE_NO_PAD.encode(encode(&claims)));
    format!("{text}.{}", URL_SAFE_NO_PAD.encode(issuer.sign_bytes(text.as_bytes())))
}

/// Signs a JWT that never expires.
fn user(issuer: &SigningNkey, account: &Account, key: PublicNkey, more: Value) -> String {
    let nats = merged(merged(permissions(&account.grant()), json!({"type": "user", "version": 2})), more);
    let claims = json!({"name": account.name(), "sub": key, "iat": LONG_AGO, "nats": nats});
    jwt(issuer, KeyPairType::Account, claims)
}

/// The keys of the broker's operator and accounts. All are derived from the controller's key.
pub struct OwnBroker {
    pub site: Site,
    pub controller: SigningNkey,
    pub servers: String,
    pub settings: BrokerSettings,
}

impl OwnBroker {
    /// Returns `None` if the mesh uses a broker with a fixed list of users.
    pub fn open(site: &Site) -> Result<Option<Self>, MeshError> {
        let SiteSettings { servers: Some(servers), broker: Some(settings), .. } = site.settings()? else {
            return Ok(None);
        };
        Ok(Some(Self { site: site.clone(), controller: site.signer()?, servers, settings }))
    }

    fn key(&self, name: &str) -> SigningNkey {
        self.controller.derive(name)
    }

    /// A key that changes with the generation.
    fn service_key(&self, name: &str) -> SigningNkey {
        self.key(&format!("{name} {}", self.settings.generation))
    }

    fn account_id(&self, name: &str) -> String {
        self.key(name).public_as(KeyPairType::Account)
    }

    pub fn address(&self) -> MeshAddress {
        let limits = json!({"bearer_token": true, "subs": 2, "payload": MAX_JOIN});
        let login = user(&self.key("mesh"), &Account::Join, self.key("join").public(), limits);
        MeshAddress { servers: self.servers.clone(), pin: self.controller.public(), login }
    }

    pub fn service(&self) -> ServeSettings {
        let key = self.service_key("service");
        let login = |name, account| {
            let issuer = json!({"issuer_account": self.account_id(name)});
            user(&self.service_key(name), &account, key.public(), issuer)
        };
        ServeSettings {
            servers: self.servers.clone(),
            pin: self.controller.public(),
            trust: self.settings.trust.clone(),
            replicas: self.settings.replicas,
            account: self.account_id("mesh"),
            signer: self.service_key("scopes"),
            mesh_login: login("mesh", Account::Service),
            state_login: login("state", Account::State),
            key,
        }
    }

    /// The JWT of the account `mesh`, `state` or `system`.
    fn account(&self, name: &str, issued: i64) -> String {
        let mut limits = json!({"subs": -1, "data": -1, "payload": -1, "imports": -1, "exports": -1, "conn": -1, "wildcards": true});
        let (mut keys, mut revoked) = (Vec::new(), &BTreeMap::new());
        if name != "system" {
            limits =
                merged(limits, json!({"mem_storage": -1, "disk_storage": -1, "streams": -1, "consumer": -1}));
            keys.push(json!(self.service_key(name).public_as(KeyPairType::Account)));
        }
        if name == "mesh" {
            keys.extend(MachineRole::ALL.map(|role| role.scope(&self.service_key("scopes"))));
            revoked = &self.settings.revoked;
        }
        let nats = json!({"type": "account", "version": 2, "limits": limits, "signing_keys": keys, "revocations": revoked});
        let claims = json!({"name": name, "sub": self.account_id(name), "iat": issued, "nats": nats});
        jwt(&self.key("operator"), KeyPairType::Operator, claims)
    }

    /// Records that these keys can't log in until this Unix time. [`Self::update`] tells the broker.
    pub fn revoke(&mut self, keys: &[PublicNkey], until: i64) -> Result<(), MeshError> {
        self.settings.revoked.extend(keys.iter().map(|key| (*key, until)));
        self.save()
    }

    fn save(&self) -> Result<(), MeshError> {
        self.site.remember(&SiteSettings { broker: Some(self.settings.clone()), ..self.site.settings()? })
    }

    /// Sends the current signing keys and revocations to the broker, which closes the connections that are no longer allowed.
    ///
    /// What another copy of the folder has sent is kept. The broker has no compare-and-swap for accounts, so the result is read back.
    pub async fn update(&mut self) -> Result<(), MeshError> {
        let key = SigningNkey::generate();
        let login = user(&self.key("system"), &Account::System, key.public(), Value::Null);
        let bus = connect(&self.servers, Account::System, Credentials::new(&key, login)).await?;
        self.catch_up(&bus).await?;
        for _ in 0..UPDATE_TRIES {
            self.send_accounts(&bus).await?;
            tokio::time::sleep(SETTLE).await;
            if self.catch_up(&bus).await? {
                return Ok(());
            }
        }
        Err(MeshError::Changed("the broker's list of revoked keys".to_owned()))
    }

    /// Adopts the broker's revocations and its generation of service keys. Returns true if it has all of this folder's too.
    async fn catch_up(&mut self, bus: &Bus) -> Result<bool, MeshError> {
        let reply = bus.client().request(claims_lookup(&self.account_id("mesh")), Bytes::new()).await;
        let reply = reply.map_err(|error| MeshError::Broker {
            what: "the account mesh".to_owned(),
            why: error.to_string(),
        })?;
        let theirs: AccountClaims = unverified_claims(&String::from_utf8_lossy(&reply.payload));
        let (AccountKeys { signing_keys, revocations: revoked }, now) = (theirs.nats, now().seconds());
        let has = |generation: &u32| {
            signing_keys
                .contains(&self.key(&format!("mesh {generation}")).public_as(KeyPairType::Account).into())
        };
        let own = self.settings.generation;
        let generation = (own..=own.saturating_add(MAX_MISSED_GENERATIONS)).find(has);
        self.settings.revoked.retain(|_, until| *until > now);
        let is_current =
            generation.is_some() && self.settings.revoked.keys().all(|key| revoked.contains_key(key));
        self.settings.revoked.extend(revoked.into_iter().filter(|(_, until)| *until > now));
        self.settings.updated = self.settings.updated.max(theirs.iat);
        self.settings.generation = generation.unwrap_or(own);
        self.save()?;
        if self.settings.generation != own {
            self.write_files()?;
        }
        Ok(is_current)
    }

    async fn send_accounts(&mut self, bus: &Bus) -> Result<(), MeshError> {
        self.settings.updated = now().seconds().max(self.settings.updated + 1);
        self.save()?;
        for name in ["mesh", "state"] {
            let refused = |why: String| MeshError::Broker { what: format!("the account {name}"), why };
            let reply =
                bus.client().request(CLAIMS_UPDATE, self.account(name, self.settings.updated).into()).await;
            let reply: Value = decode(&reply.map_err(|error| refused(error.to_string()))?.payload)?;
            if let Some(error) = reply.get("error") {
                return Err(refused(error.to_string()));
            }
        }
        Ok(())
    }

    /// Adds JWTs to the keys in the folder and writes the files of the service, the vault and the broker. Returns the path of
    /// `nats.conf`.
    pub(super) fn write_files(&self) -> Result<PathBuf, MeshError> {
        let site = &self.site;
        for account in site.accounts()? {
            let path = site.path_of(&account);
            let key = SigningNkey::read(&path)?;
            let login = user(&self.key("mesh"), &account, key.public(), Value::Null);
            if Credentials::read(&path).ok().and_then(|found| found.jwt).as_ref() != Some(&login) {
                site.replace(&path, Credentials::new(&key, login).encode().as_bytes(), 0o600)?;
            }
        }
        site.replace(&site.dir.join(ServeSettings::FILE), &Zeroizing::new(encode(&self.service())), 0o600)?;
        let vault = site.dir.join("vault");
        if !vault.exists() {
            std::fs::DirBuilder::new().mode(0o700).create(&vault).map_err(MeshError::write(&vault))?;
            site.replace(&vault.join("key"), SigningNkey::generate().expose(), 0o600)?;
        }
        let path = site.dir.join("nats.conf");
        if !path.exists() {
            site.replace(&path, self.configuration()?.as_bytes(), 0o644)?;
        }
        Ok(path)
    }

    fn configuration(&self) -> Result<String, MeshError> {
        let dir = std::path::absolute(&self.site.dir).map_err(MeshError::read(&self.site.dir))?;
        let file = |name| json!(dir.join(name).to_string_lossy());
        let (operator, system) = (self.key("operator"), self.account_id("system"));
        let nats = json!({"type": "operator", "version": 2, "system_account": system});
        let claims = json!({"name": "mesh", "sub": operator.public_as(KeyPairType::Operator), "iat": LONG_AGO, "nats": nats});
        let host = if is_local(&self.servers.replace("tls://", "")) { "127.0.0.1" } else { "0.0.0.0" };
        let port = self.servers.rsplit(':').next().and_then(|port| port.parse().ok()).unwrap_or(4222_u16);
        let [store, accounts, cert, key] =
            ["broker", "broker/accounts", "broker.crt", "broker.key"].map(file);
        let tls = format!("tls {{ cert_file: {cert}, key_file: {key} }}\n");
        let tls = if wants_tls(&self.servers) { tls.as_str() } else { "" };
        let operator = jwt(&operator, KeyPairType::Operator, claims);
        let preload = |name| format!("  {}: {}", self.account_id(name), self.account(name, LONG_AGO));
        let preloaded = ["system", "mesh", "state"].map(preload).join("\n");
        Ok(format!(
            "# Written once by `quartermaster-mesh init`. It contains no secrets, and you can edit it. It needs nats-server 2.11.\n\
             listen: \"{host}:{port}\"\n\
             # The JWT of an account lists the keys of all machines that were removed in the last week.\n\
             max_payload: 4MB\n\
             max_control_line: 16KB\n\
             jetstream {{ store_dir: {store}, sync_interval: \"2s\" }}\n\
             resolver {{ type: full, dir: {accounts} }}\n\
             {tls}operator: {operator}\n\
             system_account: {system}\n\
             resolver_preload {{\n{preloaded}\n}}\n"
        ))
    }
}
