//! Waits until a team's programs are ready. It takes no command from its caller, so a test can't repeat a
//! change until it succeeds: the test waits here, and then runs its command once.

use quartermaster_mesh::operator::{OwnBrokerSite, Site};
use quartermaster_mesh_proto::rollout::{ServiceReply, ServiceRequest};
use tokio::net::TcpStream;

use super::{Fleet, Team};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ready {
    /// All brokers accept connections. This creates no bucket and writes back no copy.
    Brokers,
    /// A vault answers over the broker and knows the assignments. This writes back no copy either.
    Vault,
    /// `status` finds no problem with `serve`, the vault, the replicas or the revocations.
    Services,
    /// One broker is down, and the others have elected new leaders.
    FailedOver,
    /// `status` finds no problem at all.
    Everything,
}

/// Asks the vault as `serve` does. Returns `None` if there is no answer.
pub async fn ask_vault(broker: &OwnBrokerSite, request: ServiceRequest) -> Option<ServiceReply> {
    let connections = broker.service().connect(false).await.ok()?;
    connections.ask_vault(request).await.ok()
}

/// Says why the vault of this mesh is not ready.
pub async fn vault_problem(broker: &OwnBrokerSite) -> Option<String> {
    match ask_vault(broker, ServiceRequest::Status).await {
        Some(ServiceReply::Status(status)) => status.problem,
        other => Some(format!("its answer is {other:?}")),
    }
}

impl Team {
    pub async fn wait_for(&self, ready: Ready) {
        Fleet::until((ready, None), async || (ready, Box::pin(self.problem(ready)).await)).await;
    }

    pub fn broker(&self) -> OwnBrokerSite {
        OwnBrokerSite::open(&Site::open(&self.at("mesh")).unwrap()).unwrap().unwrap()
    }

    async fn problem(&self, ready: Ready) -> Option<String> {
        let query = match ready {
            Ready::Brokers => return self.closed_port().await,
            Ready::Vault => return vault_problem(&self.broker()).await,
            Ready::Services | Ready::FailedOver => "status --fail-on services",
            Ready::Everything => "status --fail-on any",
        };

        let status = self.run(query).await;
        let is_ready = match ready {
            Ready::FailedOver => status.out.contains("is not current"),
            _ => status.code == Some(0),
        };
        (!is_ready).then(|| status.out + &status.err)
    }

    async fn closed_port(&self) -> Option<String> {
        for port in &self.ports {
            if let Err(error) = TcpStream::connect(("127.0.0.1", *port)).await {
                return Some(format!("port {port}: {error}"));
            }
        }
        None
    }
}
