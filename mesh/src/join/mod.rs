//! Enrolls a machine as a member of a mesh. The command `quartermaster-mesh join` runs the machine's side.
//!
//! The machine generates its keys and sends the public ones with a proof of its name ([`join`]).
//! `quartermaster-mesh serve` verifies the proof ([`JoinTrust`]) and replies with credentials for the broker, which
//! the machine's client and engine renew from then on (`Membership`).
//!
//! The proof is an operator's invitation (a join token), or the token or certificate of the Choria server on the
//! machine. The key from which the others are derived is stored before they are sent, so that a retry uses the same
//! keys.

mod proof;

use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
pub use proof::{JoinTrust, MachineIdentity, ProofError};
use quartermaster_common::durable;
use quartermaster_common::file::{SMALL_FILE, read_any_text};
use quartermaster_common::text::causes;
use quartermaster_mesh_proto::join::{
    IdentityDocument, Invitation, JoinReply, JoinRequest, MachineKeys, purpose,
};
use quartermaster_mesh_proto::key;
use quartermaster_mesh_proto::message::{decode, encode};
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_proto::choria::certificate::{CertificateFacts, armour, certificates};
use quartermaster_proto::choria::token::parse_server;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use zeroize::Zeroizing;

use crate::broker::auth::connect_to_join;
use crate::broker::backoff::RetryDelays;
use crate::broker::request::request;
use crate::broker::{BrokerCa, BrokerError, Credentials};
use crate::error::MeshError;
use crate::signer::SigningNkey;

/// The key from which a machine's other keys are derived. It is stored before they are sent, so that a retry
/// uses the same keys.
const MACHINE_KEY: &str = "machine.nk";
/// The files that the systemd units read.
pub(crate) const CLIENT_CREDENTIALS: &str = "provisioner-broker";
pub(crate) const ENGINE_CREDENTIALS: &str = "engine.creds";
const ENVIRONMENT: &str = "mesh.env";

/// What all machines need to know to join.
#[derive(Clone, Serialize, Deserialize)]
pub struct MeshAddress {
    pub servers: String,
    /// The public half of the operator's signing key, with which the machine verifies its assignments.
    pub pin: PublicNkey,
    /// A JWT that needs no key, and only allows requests for JWTs.
    #[serde(rename = "login")]
    pub join_jwt: String,
    /// The CA of the brokers, if `init` has created one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<BrokerCa>,
}

impl MeshAddress {
    /// The keys for `servers`, `pin` and `join_jwt` in a Choria server's configuration.
    pub(crate) const CHORIA_KEYS: [&str; 3] = ["plugin.mesh.servers", "plugin.mesh.pin", "plugin.mesh.login"];
    /// The key for `ca`.
    pub(crate) const CHORIA_CA_KEY: &str = "plugin.mesh.ca";
}

/// What `invite` prints.
#[derive(Serialize, Deserialize)]
pub struct InvitationToken {
    pub mesh: MeshAddress,
    pub invitation: Invitation,
    /// The operator's signature of `invitation`.
    pub signature: String,
    /// The invitation's private key, with which a machine signs its own keys to prove that it was invited.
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
            MeshError::refused(
                "the invitation is incomplete or invalid: pass the whole output of \
                 `quartermaster-mesh invite NAMES` on standard input",
            )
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
        let config = ChoriaServerConfig { path: config, text: read_text(config)? };
        let mesh = config.mesh_address()?;
        let (node, identity) = if config.uses_certificate() {
            config.certificate_identity()?
        } else {
            config.token_identity()?
        };

        Ok(Self { mesh, node, identity })
    }

    /// Creates the request for three keys: the client's, the engine's, and the one that signs requests for
    /// secrets to the vault. Each signs the request, so that nobody can join with another machine's public
    /// keys.
    pub fn request(&self, private: &[SigningNkey; 3]) -> Result<JoinRequest, MeshError> {
        let [client, engine, vault] = private.each_ref().map(SigningNkey::public);
        let keys = MachineKeys { mesh: self.mesh.pin, node: self.node.clone(), client, engine, vault };
        let possession = private.each_ref().map(|key| key.sign(0, purpose::JOIN, &encode(&keys)));
        Ok(JoinRequest { possession, proof: self.identity.prove(&keys)?, keys })
    }
}

/// The configuration file of a Choria server, with lines of the form `name = value`.
struct ChoriaServerConfig<'a> {
    path: &'a Path,
    text: Zeroizing<String>,
}

impl ChoriaServerConfig<'_> {
    /// If a setting is repeated, the last line counts.
    fn setting(&self, name: &str) -> Option<&str> {
        self.text.lines().rev().find_map(|line| {
            let rest = line.trim().strip_prefix(name)?;
            let value = rest.trim().strip_prefix('=')?;
            Some(value.trim())
        })
    }

    fn required(&self, name: &str) -> Result<&str, MeshError> {
        if self.setting(name).is_some_and(|value| value.contains(char::REPLACEMENT_CHARACTER)) {
            return Err(self.invalid(&format!("the value of {name} is not UTF-8; save the file as UTF-8")));
        }

        self.setting(name).ok_or_else(|| {
            self.invalid(&format!(
                "{name} is missing: add the settings that \
                 `quartermaster-mesh invite --choria` prints to `configuration` in the provisioner's rules \
                 or helper response"
            ))
        })
    }

    /// The path in a setting, or else `default` beside the configuration file.
    fn path_in_setting(&self, name: &str, default: &str) -> PathBuf {
        self.setting(name).map_or_else(|| self.path.with_file_name(default), PathBuf::from)
    }

    fn invalid(&self, what: &str) -> MeshError {
        MeshError::refused(format!("{}: {what}", self.path.display()))
    }

    fn mesh_address(&self) -> Result<MeshAddress, MeshError> {
        let [servers, pin, join_jwt] = MeshAddress::CHORIA_KEYS.map(|name| self.required(name));
        let ca = self.setting(MeshAddress::CHORIA_CA_KEY).map(str::parse).transpose();
        Ok(MeshAddress {
            servers: servers?.to_owned(),
            pin: pin?.parse().map_err(|error| self.invalid(&format!("plugin.mesh.pin: {error}")))?,
            join_jwt: join_jwt?.to_owned(),
            ca: ca.map_err(|error| self.invalid(&format!("plugin.mesh.ca: {error}")))?,
        })
    }

    fn token_file(&self) -> PathBuf {
        self.path_in_setting("plugin.security.choria.token_file", "server.jwt")
    }

    /// Whether the server proves its name with a certificate rather than with a token.
    fn uses_certificate(&self) -> bool {
        if self.setting("plugin.security.provider") == Some("choria") {
            return false;
        }
        self.setting("plugin.security.file.key").is_some() || !self.token_file().exists()
    }

    /// The server's name and identity, from its certificate and private key.
    fn certificate_identity(&self) -> Result<(String, MachineIdentity), MeshError> {
        // The file may also contain the private key, so only its certificates are passed on.
        let pem =
            read_text(&self.path_in_setting("plugin.security.file.certificate", "ssl/certificate.pem"))?;
        let chain = certificates(&pem).map_err(|error| {
            self.invalid(&format!("the Choria server's certificate cannot be read: {error}"))
        })?;
        let certificate: String = chain.iter().map(|der| armour(der)).collect();
        let key = read_text(&self.path_in_setting("plugin.security.file.key", "ssl/private.pem"))?;

        let node = CertificateFacts::first(&certificate).and_then(|facts| facts.common_name);
        let node = node.ok_or_else(|| self.invalid("the Choria server's certificate has no common name"))?;
        Ok((node, MachineIdentity::X509 { certificate, key }))
    }

    /// The server's name and identity, from its token and seed.
    fn token_identity(&self) -> Result<(String, MachineIdentity), MeshError> {
        let token = read_text(&self.token_file())?.trim().to_owned();
        let node = parse_server(&token).map_err(|error| self.invalid(&error.to_string()))?.identity;

        let mut seed = Zeroizing::new([0; 32]);
        let digits = read_text(&self.path_in_setting("plugin.security.choria.seed_file", "server.seed"))?;
        hex::decode_to_slice(digits.trim(), seed.as_mut_slice())
            .map_err(|_| self.invalid("the Choria server's seed is not 64 hexadecimal digits"))?;

        Ok((node, MachineIdentity::Ed25519(IdentityDocument::Token(token), SigningNkey::from_seed(seed))))
    }
}

fn read_text(path: &Path) -> Result<Zeroizing<String>, MeshError> {
    read_any_text(path, SMALL_FILE).map_err(MeshError::read(path))
}

/// Joins a mesh and writes the credentials and settings of client and engine into `dir`. Retries until the
/// `timeout`.
pub async fn join(settings: &JoinSettings, dir: &Path, timeout: Duration) -> Result<(), MeshError> {
    let JoinSettings { mesh: MeshAddress { servers, pin, join_jwt, ca }, node, .. } = settings;

    durable::create_private_folder(dir).map_err(MeshError::write(dir))?;
    if !dir.join(MACHINE_KEY).exists() {
        write_private(dir, MACHINE_KEY, &SigningNkey::generate().text())?;
    }

    let began = Instant::now();
    let mut failed_attempts = 0;
    loop {
        // The key is read for each attempt, because the reply `Removed` replaces it.
        let machine_key = SigningNkey::read(&dir.join(MACHINE_KEY))?;
        let keys = ["client", "engine", "vault"]
            .map(|purpose| machine_key.derive(&format!("{purpose} {pin} {node}")));
        let join_request = settings.request(&keys)?;

        let reply = async {
            request(&connect_to_join(servers, join_jwt, ca.as_ref()).await?, key::JOIN, &join_request).await
        };
        let error = match reply.await {
            Ok(JoinReply::Logins { client, engine, .. }) => {
                return write_credentials(settings, dir, keys, client, engine);
            }
            Ok(JoinReply::Refused(reason)) => return Err(MeshError::refused(reason)),
            Ok(JoinReply::Removed) => {
                // The keys of a removed machine are revoked.
                write_private(dir, MACHINE_KEY, &SigningNkey::generate().text())?;
                MeshError::refused(format!(
                    "{node} was removed from the mesh; the next attempt to join uses \
                     new keys, which an operator must accept"
                ))
            }
            Ok(JoinReply::Pending) => MeshError::refused(format!(
                "{node} has joined with other keys before: an operator must run `quartermaster-mesh accept {node} --key {}`",
                join_request.keys.client
            )),
            Err(BrokerError::NoAnswer(_)) => MeshError::NoService,
            Err(error) => error.into(),
        };

        let Some(left) = timeout.checked_sub(began.elapsed()) else { return Err(error) };
        tracing::warn!(error = causes(&error), "could not join the mesh yet, will retry");
        sleep(RetryDelays::ENGINE.delay(failed_attempts).min(left)).await;
        failed_attempts += 1;
    }
}

/// Writes the files that the units of client and engine read.
fn write_credentials(
    settings: &JoinSettings,
    dir: &Path,
    [client_key, engine_key, vault_key]: [SigningNkey; 3],
    client_jwt: String,
    engine_jwt: String,
) -> Result<(), MeshError> {
    let JoinSettings { mesh: MeshAddress { servers, pin, join_jwt, ca }, node, .. } = settings;
    write_private(dir, ENVIRONMENT, &format!("NODE={node}\nSERVERS={servers}\nPIN={pin}\n"))?;

    // With the shared JWT for joining, both can ask for new JWTs after their own have expired.
    let mut engine = Credentials::new(&engine_key, engine_jwt).trusting(ca.as_ref());
    engine.join_jwt = Some(join_jwt.clone());
    write_private(dir, ENGINE_CREDENTIALS, &engine.encode())?;

    let mut client = Credentials::new(&client_key, client_jwt).trusting(ca.as_ref());
    client.join_jwt = Some(join_jwt.clone());
    client.vault_key = Some(vault_key);
    write_private(dir, CLIENT_CREDENTIALS, &client.encode())
}

fn write_private(dir: &Path, name: &str, text: &str) -> Result<(), MeshError> {
    durable::replace(&dir.join(name), text.as_bytes()).map_err(MeshError::write(dir.join(name)))
}
