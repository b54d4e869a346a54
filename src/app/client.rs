//! The connection of commands that talk to running instances.

use std::sync::Arc;
use std::time::Duration;

use quartermaster_actors::link::{Inbox, LinkHandle, LinkParts, LinkState};
use quartermaster_actors::supervise::{Overseer, OverseerHandle, OverseerSettings, RestartPolicy};
use quartermaster_actors::vault::{VaultEnvironment, VaultKeeper};
use quartermaster_proto::time::rounded;

use super::{STOP_AT_ONCE_WITHIN, settings};
use crate::config::{Config, ControlConfig};

/// Time between two checks of the connection state.
const LOOK: Duration = Duration::from_millis(20);

#[derive(Debug, Clone)]
pub enum Route {
    /// With this login and these brokers.
    Server(Box<ControlConfig>),
    /// With the configuration of an instance.
    Instance(Arc<Config>),
}

#[derive(Debug)]
pub struct ControlClient {
    link: LinkHandle,
    overseer: OverseerHandle,
}

impl ControlClient {
    /// Connects, trying every broker once. Requires a running actix system.
    ///
    /// # Errors
    /// One sentence for users: what was tried and why it failed.
    pub async fn open(route: &Route, limit: Duration) -> Result<Self, String> {
        let (mut link, vault) = match route {
            Route::Server(control) => (
                settings::plain_link(control, "quartermaster"),
                settings::plain_vault(control, "quartermaster"),
            ),
            Route::Instance(config) => {
                if config.control.has_login() {
                    (settings::control_link(config), settings::control_vault(config))
                } else {
                    let mut link = settings::link(config);
                    // Don't use the instance's inbox: its replies are not for this client.
                    link.inbox = Inbox::Plain;
                    (link, settings::vault(config))
                }
            }
        };
        link.connect_timeout = link.connect_timeout.min(limit);
        let vault = VaultKeeper::start_alone(vault, VaultEnvironment::system());
        let parts = LinkParts::real(Arc::new(vault), Arc::new(crate::clock::now), Arc::new(|_| ()));
        let link = LinkHandle::new(link, parts);
        let child = link.child(RestartPolicy::standard());
        let overseer = Overseer::launch(OverseerSettings::default(), vec![Box::new(child)], Arc::new(|_| ()));
        let client = Self { link, overseer };
        match client.connected(limit).await {
            Ok(()) => Ok(client),
            Err(why) => {
                client.close().await;
                Err(why)
            }
        }
    }

    async fn connected(&self, limit: Duration) -> Result<(), String> {
        let end = tokio::time::Instant::now() + limit;
        loop {
            match self.link.snapshot().state {
                LinkState::Connected { .. } => return Ok(()),
                LinkState::Connecting { rounds, last_error, .. } if rounds > 0 => return Err(last_error),
                LinkState::Connecting { .. } if tokio::time::Instant::now() >= end => {
                    return Err(format!("no broker answered within {}", rounded(limit)));
                }
                LinkState::Connecting { .. } => tokio::time::sleep(LOOK).await,
            }
        }
    }

    /// The client of the current connection; `None` while disconnected.
    pub fn client(&self) -> Option<async_nats::Client> {
        self.link.client()
    }

    pub async fn close(self) {
        self.overseer.stop(STOP_AT_ONCE_WITHIN).await;
    }
}
