//! An operator's connection to a mesh with its own broker.

use std::collections::BTreeMap;
use std::time::Duration;

use super::setup::prepare_bound;
use super::{OwnBroker, prepare_service, publish_archive, register};
use crate::bus::entries::get;
use crate::bus::login::Connections;
use crate::error::MeshError;
use crate::state::{DeclaredState, StateCopy, StateStore, read_plan};
use crate::wire::key::{LEADER, ROLLOUTS};

/// How often, and with what pause, a command asks for a `serve` that may be connecting to a restarted broker.
const SERVE_TRIES: usize = 12;
const SERVE_PAUSE: Duration = Duration::from_millis(250);

pub(crate) struct Operator {
    pub broker: OwnBroker,
    pub connections: Connections,
    pub store: StateStore,
}

impl Operator {
    /// Connects, and converts the state of an earlier release or key.
    pub async fn connect(mut broker: OwnBroker) -> Result<Self, MeshError> {
        let connections = broker.connect().await?;
        let store = StateStore::new(connections.state.clone(), broker.controller.public(), broker.copy());
        let mut operator = Self { broker, connections, store };
        operator.sign_with_new_key().await?;
        if !operator.store.load().await?.exists() {
            operator.connections.has_service().await;
            operator.convert().await?;
        }
        Ok(operator)
    }

    /// Creates what the plans of a declaration need: these archives, the registry, and the buckets of providers.
    pub async fn prepare_for(
        &self,
        declared: &DeclaredState,
        archives: &BTreeMap<String, Vec<u8>>,
    ) -> Result<(), MeshError> {
        let mesh = &self.connections.mesh;
        for (name, bytes) in archives {
            publish_archive(mesh, name, bytes.clone()).await?;
        }
        register(mesh, &self.broker.controller, self.broker.site.settings()?.box_key.as_deref(), false)
            .await?;
        for (setting, plans) in declared.values.iter().filter(|(setting, _)| setting.config.is_none()) {
            let is_provider = plans
                .values()
                .filter_map(|text| read_plan(text))
                .any(|plan| !plan.contents.provides.is_empty());
            if is_provider && prepare_bound(mesh, &setting.module).await?.is_new {
                prepare_service(&self.connections, self.broker.settings.replicas).await?;
            }
        }
        Ok(())
    }

    /// Call this before a change. It lets `serve` write back what the broker may just have lost.
    pub async fn catch_up(&self) -> Result<(), MeshError> {
        for _ in 0..SERVE_TRIES {
            if self.connections.has_service().await
                || get(&self.connections.state, ROLLOUTS, LEADER).await?.0.is_none()
            {
                break;
            }
            tokio::time::sleep(SERVE_PAUSE).await;
        }
        Ok(())
    }
}

impl OwnBroker {
    pub(super) fn copy(&self) -> StateCopy {
        StateCopy::new(&self.site.dir.join(StateCopy::FOLDER))
    }
}
