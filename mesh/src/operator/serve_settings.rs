//! The file that `init` writes for `quartermaster-mesh serve`.

use serde::{Deserialize, Serialize};

use crate::bus::login::Connections;
use crate::bus::{Bus, Credentials};
use crate::error::MeshError;
use crate::join::JoinTrust;
use crate::signer::SigningNkey;
use crate::wire::accounts::Account;
use crate::wire::nkey::PublicNkey;

/// The longest and the default lifetime of a machine's logins.
pub(crate) const MAX_LOGIN_SECONDS: i64 = 7 * 86_400;

/// The content of the service's file, which `init` writes.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct ServeSettings {
    pub servers: String,
    pub pin: PublicNkey,
    pub trust: JoinTrust,
    pub replicas: usize,
    /// The public key of the machines' NATS account.
    pub account: String,
    /// The scoped signing keys are derived from this one.
    pub signer: SigningNkey,
    /// The key of all logins.
    pub key: SigningNkey,
    pub mesh_login: String,
    pub state_login: String,
    /// For sending revocations to brokers that lack them. Earlier releases wrote none.
    #[serde(default)]
    pub system_login: Option<String>,
}

impl ServeSettings {
    /// The name of the file in the operator's folder.
    pub const FILE: &str = "service.json";

    /// Starts to connect with the system's login, if there is one.
    pub(crate) async fn connect_system(&self) -> Result<Option<Bus>, MeshError> {
        let Some(login) = self.system_login.clone() else { return Ok(None) };
        let connected =
            Bus::connect_as(&self.servers, Account::System, Credentials::new(&self.key, login), true).await;
        connected.map(Some).map_err(|source| MeshError::connect(&self.servers, &Account::System, source))
    }

    pub async fn connect(&self, is_retried: bool) -> Result<Connections, MeshError> {
        let connect = async |account: Account, login: &String| {
            let credentials = Credentials::new(&self.key, login.clone());
            let connected = Bus::connect_as(&self.servers, account.clone(), credentials, is_retried).await;
            crate::bus::login::recent_enough(
                connected.map_err(|source| MeshError::connect(&self.servers, &account, source))?,
            )
        };
        Ok(Connections {
            mesh: connect(Account::Service, &self.mesh_login).await?,
            state: connect(Account::State, &self.state_login).await?,
        })
    }
}
