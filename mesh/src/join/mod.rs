//! How a machine becomes a member of a mesh.
//!
//! It makes its keys and sends their public halves with a proof of its name ([`join`]). `quartermaster-mesh serve` checks the proof
//! ([`JoinTrust`]) and replies with logins for the broker, which client and engine renew from then on (`Membership`).

mod proof;

pub use proof::{JoinTrust, MachineIdentity};

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quartermaster_proto::choria::certificate::{CertificateFacts, armour, certificates};
use quartermaster_proto::choria::token::parse_server;
use quartermaster_runtime::file::{SMALL_FILE, read_any_text};
use quartermaster_runtime::text::causes;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use zeroize::Zeroizing;

use crate::backoff::RetryDelays;
use crate::bus::Credentials;
use crate::bus::login::connect_to_join;
use crate::bus::request::request;
use crate::error::MeshError;
use crate::files;
use crate::signer::SigningNkey;
use crate::wire::join::{IdentityDocument, Invitation, JoinReply, JoinRequest, MachineKeys, purpose};
use crate::wire::key;
use crate::wire::message::{decode, encode};
use crate::wire::nkey::PublicNkey;

/// The key from which a machine's other keys are derived. It is stored before they are sent, so that a retry has the same.
const MACHINE_KEY: &str = "machine.nk";
/// The files that the systemd units read.
pub(crate) const CLIENT_CREDENTIALS: &str = "provisioner-broker";
pub(crate) const ENGINE_CREDENTIALS: &str = "engine.creds";
const ENVIRONMENT: &str = "mesh.env";

/// What all machines need to know to join.
#[derive(Clone, Serialize, Deserialize)]
pub struct MeshAddress {
    pub servers: String,
    pub pin: PublicNkey,
    /// A JWT that needs no key, and only allows requests for logins.
    pub login: String,
}

impl MeshAddress {
    /// The keys for `servers`, `pin` and `login` in a Choria server's configuration.
    pub(crate) const CHORIA_KEYS: [&str; 3] = ["plugin.mesh.servers", "plugin.mesh.pin", "plugin.mesh.login"];
}

/// What `invite` prints.
#[derive(Serialize, Deserialize)]
pub struct InvitationToken {
    pub mesh: MeshAddress,
    pub invitation: Invitation,
    pub signature: String,
    pub key: SigningNkey,
}

impl InvitationToken {
    pub fn encode(&self) -> Zeroizing<String> {
        Zeroizing::new(URL_SAFE_NO_PAD.encode(Zeroizing::new(encode(self))))
    }
}

#[derive(Clone)]
pub struct JoinSettings {
    pub mesh: MeshAddress,
    pub node: String,
    pub identity: MachineIdentity,
}

impl JoinSettings {
    /// Reads an invitation. If it is for several machines, this one's name is its host name.
    pub fn from_invitation(token: &str) -> Result<Self, MeshError> {
        let json = Zeroizing::new(URL_SAFE_NO_PAD.decode(token.trim()).unwrap_or_default());
        let InvitationToken { mesh, invitation, signature, key } = decode(&json).map_err(|_| {
            MeshError::refused("this is not a complete token of `quartermaster-mesh invite NAMES`")
        })?;
        let node = match invitation.names.names().take(2).collect::<Vec<_>>().as_slice() {
            [only] => only.clone(),
            _ => rustix::system::uname().nodename().to_string_lossy().into_owned(),
        };
        let identity = MachineIdentity::Ed25519(IdentityDocument::Invitation { invitation, signature }, key);
        Ok(Self { mesh, node, identity })
    }

    /// Reads the configuration of a provisioned Choria server, and its token or certificate.
    pub fn from_choria(config: &Path) -> Result<Self, MeshError> {
        let read = |path: &Path| read_any_text(path, SMALL_FILE).map_err(MeshError::read(path));
        let text = read(config)?;
        let setting = |name: &str| {
            text.lines()
                .rev()
                .find_map(|line| Some(line.trim().strip_prefix(name)?.trim().strip_prefix('=')?.trim()))
        };
        let invalid = |what: &str| MeshError::refused(format!("{}: {what}", config.display()));
        let needed = |name: &str| {
            setting(name).ok_or_else(|| invalid(&format!("{name} is missing: add it to the helper's reply")))
        };
        let [servers, pin, login] = MeshAddress::CHORIA_KEYS.map(needed);
        let mesh = MeshAddress {
            servers: servers?.to_owned(),
            pin: pin?.parse().map_err(|error| invalid(&format!("plugin.mesh.pin: {error}")))?,
            login: login?.to_owned(),
        };
        let file =
            |name, default| setting(name).map_or_else(|| config.with_file_name(default), PathBuf::from);
        let token = file("plugin.security.choria.token_file", "server.jwt");
        if setting("plugin.security.provider") != Some("choria")
            && (setting("plugin.security.file.key").is_some() || !token.exists())
        {
            // The file may also contain the private key.
            let chain =
                certificates(&read(&file("plugin.security.file.certificate", "ssl/certificate.pem"))?)
                    .map_err(|error| invalid(&format!("the server's certificate cannot be read: {error}")))?;
            let certificate: String = chain.iter().map(|der| armour(der)).collect();
            let key = read(&file("plugin.security.file.key", "ssl/private.pem"))?;
            let node = CertificateFacts::first(&certificate).and_then(|facts| facts.common_name);
            let node = node.ok_or_else(|| invalid("the server's certificate has no common name"))?;
            return Ok(Self { mesh, node, identity: MachineIdentity::X509 { certificate, key } });
        }
        let token = read(&token)?.trim().to_owned();
        let node = parse_server(&token).map_err(|error| invalid(&error.to_string()))?.identity;
        let mut seed = Zeroizing::new([0; 32]);
        let digits = read(&file("plugin.security.choria.seed_file", "server.seed"))?;
        hex::decode_to_slice(digits.trim(), seed.as_mut_slice())
            .map_err(|_| invalid("the server's seed is not 64 hexadecimal digits"))?;
        let identity = MachineIdentity::Ed25519(IdentityDocument::Token(token), SigningNkey::from_seed(seed));
        Ok(Self { mesh, node, identity })
    }

    /// Creates the request for the client's, the engine's and the vault key.
    pub fn request(&self, private: &[SigningNkey; 3]) -> Result<JoinRequest, MeshError> {
        let [client, engine, vault] = private.each_ref().map(SigningNkey::public);
        let keys = MachineKeys { mesh: self.mesh.pin, node: self.node.clone(), client, engine, vault };
        let possession = private.each_ref().map(|key| key.sign(0, purpose::JOIN, &encode(&keys)));
        Ok(JoinRequest { possession, proof: self.identity.prove(&keys)?, keys })
    }
}

/// Joins a mesh and writes the credentials and settings of client and engine into `dir`. Retries until the `timeout`.
pub async fn join(settings: &JoinSettings, dir: &Path, timeout: Duration) -> Result<(), MeshError> {
    let JoinSettings { mesh: MeshAddress { servers, pin, login }, node, .. } = settings;
    let write = |name: &str, text: &str| {
        files::replace(&dir.join(name), text.as_bytes()).map_err(MeshError::write(dir.join(name)))
    };
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(MeshError::write(dir))?;
    if !dir.join(MACHINE_KEY).exists() {
        write(MACHINE_KEY, &SigningNkey::generate().text())?;
    }
    let (began, mut failed) = (Instant::now(), 0);
    loop {
        let machine_key = SigningNkey::read(&dir.join(MACHINE_KEY))?;
        let keys = ["client", "engine", "vault"]
            .map(|purpose| machine_key.derive(&format!("{purpose} {pin} {node}")));
        let asked = settings.request(&keys)?;
        let reply = async { request(&connect_to_join(servers, login).await?, key::JOIN, &asked).await };
        let error = match reply.await {
            Ok(JoinReply::Logins { client, engine, .. }) => {
                let [client_key, engine_key, vault_key] = keys;
                write(ENVIRONMENT, &format!("NODE={node}\nSERVERS={servers}\nPIN={pin}\n"))?;
                for (file, key, jwt, vault_key) in [
                    (ENGINE_CREDENTIALS, engine_key, engine, None),
                    (CLIENT_CREDENTIALS, client_key, client, Some(vault_key)),
                ] {
                    let mut credentials = Credentials::new(&key, jwt);
                    (credentials.join_login, credentials.vault_key) = (Some(login.clone()), vault_key);
                    write(file, &credentials.encode())?;
                }
                return Ok(());
            }
            Ok(JoinReply::Refused(reason)) => return Err(MeshError::refused(reason)),
            Ok(JoinReply::Removed) => {
                write(MACHINE_KEY, &SigningNkey::generate().text())?;
                MeshError::refused(format!("{node} was removed from the mesh; the next attempt has new keys"))
            }
            Ok(JoinReply::Pending) => MeshError::refused(format!(
                "{node} has joined with other keys before: an operator must run `quartermaster-mesh accept {node} --key {}`",
                asked.keys.client
            )),
            Err(MeshError::NoAnswer(_)) => MeshError::NoService,
            Err(error) => error,
        };
        let Some(left) = timeout.checked_sub(began.elapsed()) else { return Err(error) };
        tracing::warn!(error = causes(&error), "could not join yet, will retry");
        sleep(RetryDelays::ENGINE.delay(failed).min(left)).await;
        failed += 1;
    }
}
