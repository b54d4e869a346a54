//! Requests to `serve` and to the vault.

use quartermaster_mesh_proto::join::{JoinReply, RenewRequest};
use quartermaster_mesh_proto::key;
use quartermaster_mesh_proto::rollout::{ServiceReply, ServiceRequest, VaultStatus};

use crate::broker::auth::Connections;
use crate::broker::request::request;
use crate::error::MeshError;
use crate::logged::OrLog as _;

impl Connections {
    /// Whether a `quartermaster-mesh serve` responds. It first writes back what the broker has lost.
    pub(crate) async fn sync_with_serve(&self) -> bool {
        // `serve` takes a renewal of credentials without a machine's name as a request to compare the broker
        // with its own copy of what operators have declared. Any reply will do.
        let asked = RenewRequest { node: String::new(), provider: None };
        request::<JoinReply>(&self.mesh, key::RENEW, &asked)
            .await
            .or_log("send a request to `serve`")
            .is_some()
    }

    /// Returns `None` if no vault responds with its status.
    pub(crate) async fn vault_status(&self) -> Option<VaultStatus> {
        if let Ok(ServiceReply::Status(status)) = self.ask_vault(ServiceRequest::Status).await {
            Some(status)
        } else {
            None
        }
    }

    /// Sends a request to the vault. Every failure becomes [`MeshError::NoVault`], and its cause is logged.
    pub async fn ask_vault(&self, asked: ServiceRequest) -> Result<ServiceReply, MeshError> {
        let reply = request(&self.mesh, key::VAULT_SERVICE, &asked).await;
        reply.or_log("send a request to the vault").ok_or(MeshError::NoVault)
    }
}
