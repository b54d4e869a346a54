//! What a command asks on the vault's socket before it sends a request: whose vault this is, and what a restore
//! has lost.
//!
//! A command without a site directory can't reach the broker, so the vault asks `serve` in its place. Queries
//! change nothing, and a standby answers them too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt as _;
use quartermaster_mesh_proto::key::{SERVE_LOSSES, VAULT_SERVICE};
use quartermaster_mesh_proto::message::{decode, encode};
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::restore::{LossesAnswer, LossesRequest, ModuleLoss};
use serde::{Deserialize, Serialize};

use super::lease::VaultRole;
use super::operations::VaultService;
use crate::broker::BrokerConnection;
use crate::logged::OrLog as _;

/// How long `serve` may take, which may have to ask machines. The socket's client waits longer.
const SERVE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "lowercase", deny_unknown_fields)]
pub(super) enum SocketQuery {
    /// The reply is a [`VaultIdentity`].
    Identity,
    /// The reply is a [`KnownLosses`].
    Losses { modules: BTreeSet<String> },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VaultIdentity {
    /// The controller keys that the vault trusts.
    pub pins: Vec<PublicNkey>,
    pub is_standby: bool,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum KnownLosses {
    /// The modules that have lost something.
    Found(BTreeMap<String, ModuleLoss>),
    /// The vault is not connected to a broker.
    NoBroker,
    /// No `serve` has answered. One of 0.6.0 never does.
    NoServe,
}

/// What the vault needs to answer queries.
#[derive(Clone)]
pub(super) struct QueryResponder {
    pub pins: Vec<PublicNkey>,
    pub connection: BrokerConnection,
}

impl QueryResponder {
    /// Returns the encoded reply.
    pub(super) async fn answer(&self, service: &VaultService, query: SocketQuery) -> Vec<u8> {
        match query {
            SocketQuery::Identity => {
                let is_standby = *service.role.borrow() == VaultRole::Standby;
                encode(&VaultIdentity { pins: self.pins.clone(), is_standby })
            }
            SocketQuery::Losses { modules } => encode(&self.losses(service, modules).await),
        }
    }

    async fn losses(&self, service: &VaultService, mut modules: BTreeSet<String>) -> KnownLosses {
        // A backup has nothing to deliver for a module that no machine has.
        if service.assignments_revision.borrow().is_some() {
            modules.retain(|module| service.vault().assignments.nodes_of(module).next().is_some());
        }

        if modules.is_empty() || !service.has_rollouts {
            return KnownLosses::Found(BTreeMap::new());
        }
        if !self.connection.is_connected() {
            return KnownLosses::NoBroker;
        }
        self.ask_serve(modules).await.map_or(KnownLosses::NoServe, KnownLosses::Found)
    }

    /// The stored permissions of `serve` don't include the vault's inboxes, so its answer arrives on the subject
    /// of its own requests. The request itself only gets a reply from the broker, if nobody listens.
    async fn ask_serve(&self, modules: BTreeSet<String>) -> Option<BTreeMap<String, ModuleLoss>> {
        let client = self.connection.client();
        let mut messages = client.subscribe(VAULT_SERVICE).await.or_log("subscribe to answers")?;

        let id = rand::random::<u32>();
        let payload = encode(&LossesRequest { id, modules }).into();
        let request = async_nats::Request::new().payload(payload).timeout(Some(SERVE_TIMEOUT));
        let answered = async {
            loop {
                let answer = decode::<LossesAnswer>(&messages.next().await?.payload).ok();
                if let Some(answer) = answer.filter(|answer| answer.id == id) {
                    return answer.losses;
                }
            }
        };

        tokio::select! {
            losses = answered => losses,
            _ = client.send_request(SERVE_LOSSES, request) => None,
        }
    }
}
