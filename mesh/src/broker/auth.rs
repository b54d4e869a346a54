//! Authenticates to a mesh's own broker: reads the claims of JWTs, and connects with them.
//!
//! The JWTs of machines are signed with a scoped key, for which the broker has fixed permissions, so the key that
//! signs a JWT decides its role.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use quartermaster_kit::named_enum;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::message::decode;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{BrokerCa, BrokerConnection, BrokerError, Credentials};
use crate::signer::SigningNkey;

named_enum! {
/// The role of a machine's JWT. Each has its own scoped signing key.
    pub(crate) enum MachineRole {
        /// The program that collects values and renders templates.
        Client = "client",
        /// The client of a machine with a module that serves other modules. To find those, it may read the
        /// assignments of all machines.
        Provider = "provider",
        /// The program that writes the files.
        Engine = "engine",
    }
}

/// What a machine needs to know about its JWT.
#[derive(Default, Deserialize)]
pub(crate) struct UserClaims {
    /// The public key that the JWT is for.
    pub(crate) sub: String,
    /// When it was issued, in Unix seconds.
    pub(crate) iat: i64,
    /// When it expires, in Unix seconds.
    pub(crate) exp: i64,
    nats: Value,
}

impl UserClaims {
    /// Reads a JWT without verifying it. An invalid one looks like an expired one.
    pub(crate) fn read(jwt: &str) -> Self {
        unverified_claims(jwt)
    }

    /// Whether this JWT has the role `Provider`. The role is the first tag of the JWT.
    pub(crate) fn has_provider_role(&self) -> bool {
        let role = self.nats.pointer("/tags/0").and_then(Value::as_str).and_then(MachineRole::from_name);
        role == Some(MachineRole::Provider)
    }
}

pub(crate) fn unverified_claims<T: Default + DeserializeOwned>(jwt: &str) -> T {
    let claims = jwt.split('.').nth(1).and_then(|claims| URL_SAFE_NO_PAD.decode(claims).ok());
    decode(&claims.unwrap_or_default()).unwrap_or_default()
}

/// Connects without retries.
pub(crate) async fn connect(
    servers: &str,
    account: Account,
    credentials: Credentials,
) -> Result<BrokerConnection, BrokerError> {
    let connected = BrokerConnection::connect_as(servers, account.clone(), credentials, false).await;
    require_supported_broker(connected.map_err(|source| BrokerError::connect(servers, &account, source))?)
}

/// Refuses a broker that is too old. One that is not connected yet is not checked.
pub(crate) fn require_supported_broker(
    connection: BrokerConnection,
) -> Result<BrokerConnection, BrokerError> {
    match connection.version_error() {
        Some(why) => Err(BrokerError::TooOld(why)),
        None => Ok(connection),
    }
}

/// Connects with the JWT that all machines share, which may only ask for a machine's own JWTs. It is a bearer
/// token, so any key will do.
pub(crate) async fn connect_to_join(
    servers: &str,
    jwt: &str,
    ca: Option<&BrokerCa>,
) -> Result<BrokerConnection, BrokerError> {
    let credentials = Credentials::new(&SigningNkey::generate(), jwt.to_owned()).trusting(ca);
    connect(servers, Account::Join, credentials).await
}

/// A connection for each NATS account.
#[derive(Debug, Clone)]
pub struct Connections {
    /// Reaches machines, their buckets and the vault.
    pub mesh: BrokerConnection,
    /// Reaches groups, members and rollouts. Machines have no user in this account.
    pub state: BrokerConnection,
}
