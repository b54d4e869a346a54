//! Keys and JWTs for the mesh's own NATS server. The server trusts JWTs, so its configuration stays the same
//! when machines change.
//!
//! It has two NATS accounts besides the system's: one for machines and everything they read, and one for
//! groups, members and rollouts. They are separate because any user can make the broker write into its
//! account's buckets, by naming them as reply subject.
//!
//! Machines get their JWTs from scoped signing keys, whose permissions the account fixes. These keys change
//! with each *epoch*, which makes old revocations unnecessary, and those of `serve` with each *generation*.
//! The broker accepts the last two epochs, but only the current generation.

use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use nkeys::KeyPairType;
use quartermaster_common::clock::now;
use quartermaster_common::durable;
use quartermaster_mesh_proto::accounts::{Account, Grant};
use quartermaster_mesh_proto::esc;
use quartermaster_mesh_proto::message::encode;
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::plan::Digest;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::{ServeSettings, Site, SiteSettings};
use crate::broker::auth::{MachineRole, unverified_claims};
use crate::broker::{BrokerCa, Credentials};
use crate::control::members::{AccessList, FOREVER};
use crate::error::MeshError;
use crate::format::{self, Versioned};
use crate::join::{JoinTrust, MeshAddress};
use crate::signer::SigningNkey;

/// The time of issue of JWTs that are the same whenever they are created. The broker keeps the latest JWT of
/// an account, so the one in its configuration doesn't replace a later one.
pub(super) const FIXED_ISSUE_TIME: i64 = 1;
const MAX_SUBSCRIPTIONS_PER_MACHINE_CONNECTION: i64 = 64;
const MAX_JOIN_REQUEST_BYTES: i64 = 32 * 1024;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerSettings {
    pub trust: JoinTrust,
    pub replicas: usize,
    /// The revoked keys, the epoch and the generation, as this directory last saw them. The broker has the
    /// original.
    #[serde(flatten)]
    pub access: AccessList,
    /// The public keys of the accounts, by name. Set once the controller's key was replaced, because they
    /// were derived from the old one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) accounts: Option<BTreeMap<String, String>>,
    /// The controller's previous key, until everything that it has signed is signed again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) former: Option<PublicNkey>,
}

impl MachineRole {
    fn key(self, signer: &SigningNkey, epoch: u32) -> SigningNkey {
        if epoch == 0 {
            signer.derive(self.name())
        } else {
            signer.derive(&format!("{} {epoch}", self.name()))
        }
    }

    /// Signs the JWT of a machine's key, valid for this many seconds.
    pub(crate) fn sign_jwt(
        self,
        service: &ServeSettings,
        epoch: u32,
        node: &str,
        key: PublicNkey,
        seconds: i64,
    ) -> String {
        let now = now().seconds();
        let nats =
            json!({"type": "user", "version": 2, "issuer_account": service.account, "tags": [self.name()]});

        // The name becomes a part of subjects. Escaped, it can't contain wildcards.
        let claims = json!({"name": esc(node), "sub": key, "iat": now, "exp": now + seconds, "nats": nats});
        jwt(&self.key(&service.signing_root, epoch), KeyPairType::Account, claims)
    }

    /// The account's entry for this role's signing key. The broker fills in the name of the user.
    fn scope(self, signer: &SigningNkey, epoch: u32) -> Value {
        // A name is escaped in subjects, which would spoil the broker's `{{name()}}`. So the permissions are
        // built for a plain name that is then replaced.
        const NAME: &str = "MACHINE-NAME";
        let node = NAME.to_owned();
        let account = if self == Self::Engine { Account::Engine { node } } else { Account::Client { node } };

        let mut grant = account.joined_grant(self == Self::Provider);
        for subject in grant.publish.iter_mut().chain(&mut grant.subscribe) {
            *subject = subject.replace(NAME, "{{name()}}");
        }

        let key = self.key(signer, epoch).public_as(KeyPairType::Account);
        let template =
            with_fields(permissions(&grant), json!({"subs": MAX_SUBSCRIPTIONS_PER_MACHINE_CONNECTION}));
        json!({"kind": "user_scope", "key": key, "role": self.name(), "template": template})
    }
}

fn with_fields(mut object: Value, more_fields: Value) -> Value {
    if let (Value::Object(fields), Value::Object(more_fields)) = (&mut object, more_fields) {
        fields.extend(more_fields);
    }
    object
}

fn permissions(Grant { publish, subscribe }: &Grant) -> Value {
    json!({
        "pub": {"allow": publish}, "sub": {"allow": subscribe}, "subs": -1, "data": -1, "payload": -1,
        "allowed_connection_types": ["STANDARD"],
    })
}

pub(super) fn jwt(issuer: &SigningNkey, kind: KeyPairType, claims: Value) -> String {
    let id = Digest::of(&encode(&claims)).hex();
    let claims = with_fields(claims, json!({"iss": issuer.public_as(kind), "jti": id}));

    let header = URL_SAFE_NO_PAD.encode(r#"{"typ":"JWT","alg":"ed25519-nkey"}"#);
    let text = format!("{header}.{}", URL_SAFE_NO_PAD.encode(encode(&claims)));
    format!("{text}.{}", URL_SAFE_NO_PAD.encode(issuer.sign_bytes(text.as_bytes())))
}

fn permanent_user_jwt(issuer: &SigningNkey, account: &Account, key: PublicNkey, more: Value) -> String {
    let nats =
        with_fields(with_fields(permissions(&account.grant()), json!({"type": "user", "version": 2})), more);
    let claims = json!({"name": account.name(), "sub": key, "iat": FIXED_ISSUE_TIME, "nats": nats});
    jwt(issuer, KeyPairType::Account, claims)
}

pub(super) const NATS_ACCOUNTS: [&str; 3] = ["system", "mesh", "state"];

/// The site directory of a mesh with its own broker, with its settings and the controller's key. The keys of
/// the broker's operator and accounts are all derived from that key.
#[derive(Clone)]
pub struct OwnBrokerSite {
    pub site: Site,
    pub controller: SigningNkey,
    pub servers: String,
    pub ca: Option<BrokerCa>,
    pub settings: BrokerSettings,
}

impl OwnBrokerSite {
    /// Returns `None` if the mesh uses a broker with a fixed list of users.
    pub fn open(site: &Site) -> Result<Option<Self>, MeshError> {
        let SiteSettings { servers: Some(servers), broker: Some(settings), broker_ca: ca, .. } =
            site.settings()?
        else {
            return Ok(None);
        };
        Ok(Some(Self { site: site.clone(), controller: site.signer()?, servers, ca, settings }))
    }

    pub(super) fn derived_key(&self, name: &str) -> SigningNkey {
        self.controller.derive(name)
    }

    fn generation_key(&self, name: &str) -> SigningNkey {
        self.derived_key(&format!("{name} {}", self.settings.access.generation))
    }

    pub(super) fn account_id(&self, name: &str) -> String {
        let stored_id = self.settings.accounts.as_ref().and_then(|accounts| accounts.get(name));
        stored_id.cloned().unwrap_or_else(|| self.derived_key(name).public_as(KeyPairType::Account))
    }

    /// Signs a JWT that never expires, for the user `account` in the NATS account `name`. After the
    /// controller's key was replaced, the broker no longer trusts the accounts' own keys, so a signing key
    /// that is derived from the new one takes their place.
    pub(super) fn sign_user_jwt(
        &self,
        name: &str,
        account: &Account,
        key: PublicNkey,
        more: Value,
    ) -> String {
        if self.settings.accounts.is_none() {
            return permanent_user_jwt(&self.derived_key(name), account, key, more);
        }

        let more = with_fields(json!({"issuer_account": self.account_id(name)}), more);
        permanent_user_jwt(&self.derived_key(&format!("users of {name}")), account, key, more)
    }

    /// What a machine needs to join, with a JWT that all share and that only allows requests for JWTs.
    pub fn address(&self) -> MeshAddress {
        let limits = json!({"bearer_token": true, "subs": 2, "payload": MAX_JOIN_REQUEST_BYTES});
        let join_jwt = self.sign_user_jwt("mesh", &Account::Join, self.derived_key("join").public(), limits);
        MeshAddress {
            servers: self.servers.clone(),
            pin: self.controller.public(),
            join_jwt,
            ca: self.ca.clone(),
        }
    }

    /// The settings of `serve`. Its private keys are the current generation's, and never the controller's, so
    /// a new generation makes a stolen copy useless.
    pub fn service(&self) -> ServeSettings {
        let key = self.generation_key("service");
        let jwt = |name, account| {
            let issuer = json!({"issuer_account": self.account_id(name)});
            permanent_user_jwt(&self.generation_key(name), &account, key.public(), issuer)
        };

        ServeSettings {
            servers: self.servers.clone(),
            pin: self.controller.public(),
            trust: self.settings.trust.clone(),
            replicas: self.settings.replicas,
            account: self.account_id("mesh"),
            signing_root: self.generation_key("scopes"),
            mesh_jwt: jwt("mesh", Account::Service),
            state_jwt: jwt("state", Account::State),
            // Not signed with a key of the generation, which a restored broker may not know.
            system_jwt: Some(self.sign_user_jwt("system", &Account::System, key.public(), Value::Null)),
            user_key: key,
            broker_ca: self.ca.clone(),
        }
    }

    /// The JWT of the account `mesh`, `state` or `system`.
    pub(super) fn account_jwt(&self, name: &str, issued: i64) -> String {
        let access = &self.settings.access;
        let public = |key: SigningNkey| json!(key.public_as(KeyPairType::Account));
        let is_controller_replaced = self.settings.accounts.is_some();

        // For the broker, -1 means unlimited.
        let mut limits = json!({
            "subs": -1, "data": -1, "payload": -1, "imports": -1, "exports": -1, "conn": -1,
            "wildcards": true,
        });
        let mut keys = Vec::new();
        let mut revoked = BTreeMap::new();
        if is_controller_replaced {
            keys.push(public(self.derived_key(&format!("users of {name}"))));
        }

        if name == "system" {
            // The system JWTs of `serve` stay valid after their generation, so each old one is revoked.
            revoked.extend(
                (0..access.generation)
                    .map(|old| (self.derived_key(&format!("service {old}")).public(), FOREVER)),
            );
        } else {
            limits = with_fields(
                limits,
                json!({"mem_storage": -1, "disk_storage": -1, "streams": -1, "consumer": -1}),
            );
            keys.push(public(self.generation_key(name)));
        }

        if name == "mesh" {
            for epoch in access.epoch.saturating_sub(1)..=access.epoch {
                keys.extend(MachineRole::ALL.map(|role| role.scope(&self.generation_key("scopes"), epoch)));
            }

            // The JWT for joining that the controller's next key has issued must be valid already.
            if let Some(next) = &access.succession
                && next.pin != self.controller.public()
            {
                let claims = unverified_claims::<Value>(&next.login);
                keys.extend(claims.get("iss").cloned());
            }
            revoked.clone_from(&access.revoked);
        }

        let nats = json!({
            "type": "account", "version": 2, "limits": limits, "signing_keys": keys, "revocations": revoked,
        });
        let claims = json!({"name": name, "sub": self.account_id(name), "iat": issued, "nats": nats});
        let signer = if is_controller_replaced { "accounts" } else { "operator" };
        jwt(&self.derived_key(signer), KeyPairType::Operator, claims)
    }

    pub(super) fn save(&self) -> Result<(), MeshError> {
        self.site
            .save_settings(&SiteSettings { broker: Some(self.settings.clone()), ..self.site.settings()? })
    }

    /// Adds JWTs to the keys in the directory and writes the files of the service, the vault and the broker.
    /// Returns the path of `nats.conf`.
    pub(super) fn write_files(&self) -> Result<PathBuf, MeshError> {
        let site = &self.site;
        for account in site.accounts()? {
            let key = SigningNkey::read(&site.path_of(&account))?;
            let jwt = self.sign_user_jwt("mesh", &account, key.public(), Value::Null);
            site.update_credentials(&account, Credentials::new(&key, jwt), self.ca.as_ref())?;
        }

        let format = if self.ca.is_some() { format::SERVICE_WITH_CA } else { format::CURRENT };
        let service = encode(&Versioned { format, content: &self.service() });
        site.replace(&site.dir.join(ServeSettings::FILE), &Zeroizing::new(service), 0o600)?;

        let vault = site.dir.join("vault");
        if !vault.exists() {
            std::fs::DirBuilder::new().mode(0o700).create(&vault).map_err(MeshError::write(&vault))?;
            durable::sync_parent(&vault).map_err(MeshError::write(&vault))?;
            site.replace(&vault.join("key"), SigningNkey::generate().expose(), 0o600)?;
        }

        self.write_configurations()
    }
}
