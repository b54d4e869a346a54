//! The file that `init` writes for `quartermaster-mesh serve`, and the connections that `serve` makes with
//! it.
//!
//! The file has a JWT for each of the broker's NATS accounts: that of the machines (`mesh`), that of the
//! declared state, and the system's.

use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::nkey::PublicNkey;
use serde::{Deserialize, Serialize};

use crate::broker::auth::{Connections, require_supported_broker};
use crate::broker::{BrokerCa, BrokerConnection, BrokerError, Credentials};
use crate::error::MeshError;
use crate::join::JoinTrust;
use crate::signer::SigningNkey;

/// The longest and the default lifetime of a machine's JWTs.
pub(crate) const MAX_JWT_SECONDS: i64 = 7 * 86_400;

/// The content of the service's file, which `init` writes.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct ServeSettings {
    pub servers: String,
    /// The public half of the operator's signing key, with which `serve` verifies what is declared.
    pub pin: PublicNkey,
    /// The issuers and CAs whose Choria servers may join the mesh.
    pub trust: JoinTrust,
    /// How many brokers of a cluster keep a copy of each bucket.
    pub replicas: usize,
    /// The public key of the machines' NATS account.
    pub account: String,
    /// The keys that sign machines' JWTs are derived from this one.
    #[serde(rename = "signer")]
    pub signing_root: SigningNkey,
    /// The private key of the three JWTs below.
    #[serde(rename = "key")]
    pub user_key: SigningNkey,
    #[serde(rename = "mesh-login")]
    pub mesh_jwt: String,
    #[serde(rename = "state-login")]
    pub state_jwt: String,
    /// For sending revocations to brokers that lack them. Earlier releases wrote none.
    #[serde(default, rename = "system-login")]
    pub system_jwt: Option<String>,
    /// The CA of the brokers, if `init` has created one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub broker_ca: Option<BrokerCa>,
}

impl ServeSettings {
    /// The name of the file in the site directory.
    pub const FILE: &str = "service.json";

    /// The credentials for one of the three JWTs.
    pub(crate) fn credentials(&self, jwt: &str) -> Credentials {
        Credentials::new(&self.user_key, jwt.to_owned()).trusting(self.broker_ca.as_ref())
    }

    /// Starts to connect with the system's JWT, if there is one.
    pub(crate) async fn connect_system(&self) -> Result<Option<BrokerConnection>, MeshError> {
        let Some(jwt) = &self.system_jwt else { return Ok(None) };
        Ok(Some(self.connect_account(Account::System, jwt, true).await?))
    }

    /// With `retries_in_background`, a broker that is unavailable is no error.
    /// A connected broker whose version is too old is refused.
    pub async fn connect(&self, retries_in_background: bool) -> Result<Connections, MeshError> {
        let mesh = require_supported_broker(
            self.connect_account(Account::Service, &self.mesh_jwt, retries_in_background).await?,
        )?;
        let state = require_supported_broker(
            self.connect_account(Account::State, &self.state_jwt, retries_in_background).await?,
        )?;
        Ok(Connections { mesh, state })
    }

    async fn connect_account(
        &self,
        account: Account,
        jwt: &str,
        retries_in_background: bool,
    ) -> Result<BrokerConnection, BrokerError> {
        let credentials = self.credentials(jwt);
        let connected =
            BrokerConnection::connect_as(&self.servers, account.clone(), credentials, retries_in_background)
                .await;
        connected.map_err(|source| BrokerError::connect(&self.servers, &account, source))
    }
}
