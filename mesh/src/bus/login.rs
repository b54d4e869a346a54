//! Logins to a mesh's own broker.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use quartermaster_kit::named_enum;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::request::request;
use super::{Bus, Credentials};
use crate::error::MeshError;
use crate::signer::SigningNkey;
use crate::wire::accounts::Account;
use crate::wire::join::{JoinReply, RenewRequest};
use crate::wire::key;
use crate::wire::message::decode;
use crate::wire::rollout::{ServiceReply, ServiceRequest, VaultStatus};

named_enum! {
    /// The scoped signing keys.
    pub(crate) enum MachineRole {
        Client = "client",
        /// The client of a machine with a provider.
        Provider = "provider",
        Engine = "engine",
    }
}

/// What a machine needs to know about its JWT.
#[derive(Default, Deserialize)]
pub(crate) struct LoginClaims {
    pub(crate) sub: String,
    pub(crate) iat: i64,
    pub(crate) exp: i64,
    nats: Value,
}

impl LoginClaims {
    /// Reads a JWT without verifying it. An invalid one looks like an expired one.
    pub(crate) fn read(jwt: &str) -> Self {
        unverified_claims(jwt)
    }

    pub(crate) fn has_provider(&self) -> bool {
        self.nats.pointer("/tags/0").and_then(|tag| MachineRole::from_name(tag.as_str()?))
            == Some(MachineRole::Provider)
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
) -> Result<Bus, MeshError> {
    let connected = Bus::connect_as(servers, account.clone(), credentials, false).await;
    recent_enough(connected.map_err(|source| MeshError::connect(servers, &account, source))?)
}

/// Refuses a broker that is too old. One that is not connected yet is not checked.
pub(crate) fn recent_enough(bus: Bus) -> Result<Bus, MeshError> {
    bus.too_old().map_or(Ok(bus), |why| Err(MeshError::refused(why)))
}

/// Connects with the login that all machines share.
pub(crate) async fn connect_to_join(servers: &str, login: &str) -> Result<Bus, MeshError> {
    connect(servers, Account::Join, Credentials::new(&SigningNkey::generate(), login.to_owned())).await
}

/// A connection for each NATS account.
#[derive(Debug, Clone)]
pub struct Connections {
    /// Reaches machines, their buckets and the vault.
    pub mesh: Bus,
    /// Reaches groups, members and rollouts.
    pub state: Bus,
}

impl Connections {
    /// Whether a `quartermaster-mesh serve` responds. It first writes back what the broker has lost.
    pub(crate) async fn has_service(&self) -> bool {
        request::<JoinReply>(&self.mesh, key::RENEW, &RenewRequest { node: String::new(), provider: None })
            .await
            .is_ok()
    }

    pub(crate) async fn vault_status(&self) -> Option<VaultStatus> {
        if let Ok(ServiceReply::Status(status)) = self.ask_vault(ServiceRequest::Status).await {
            Some(status)
        } else {
            None
        }
    }

    pub async fn ask_vault(&self, asked: ServiceRequest) -> Result<ServiceReply, MeshError> {
        request(&self.mesh, key::VAULT_SERVICE, &asked).await.map_err(|_| MeshError::NoVault)
    }
}
