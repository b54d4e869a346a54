//! The queries `keys` and `holders`, from which `quartermaster rotate` learns who has which keys.
//!
//! A rotation only continues when nothing depends on the old key. `keys` reports what an instance uses, and
//! `holders` reports what each server has: the signing key of server tokens, the CAs, and the provisioning token,
//! without which a server in provisioning mode rejects our requests. Both report fingerprints, never the keys
//! themselves.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_actors::model::{HostKeys, HostState, InstanceKeys};
use quartermaster_actors::scheduler::HostQuery;
use quartermaster_proto::choria::Identity;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::ToSchema;

use super::diff::{MAX_PAGE_BYTES, json_size};
use super::operation::{Operation, bad_input};
use super::operations::NoFields;
use super::{ApiContext, ApiError};

/// The time that one page may take. What is stored about each server has to be decrypted.
const PAGE_WITHIN: Duration = Duration::from_millis(500);
/// The list of machines in provisioning mode ends with the page on which it reaches this length.
const MAX_WAITING: usize = 1000;
const IN_PROVISIONING_MODE: &[HostState] = &[
    HostState::Waiting,
    HostState::Provisioning,
    HostState::Retrying,
    HostState::Deferred,
    HostState::Failed,
    HostState::Pending,
];

pub(super) fn operations() -> [Operation; 2] {
    let of_keys = "Show the fingerprints of the signing key, the CAs and the provisioning tokens in use";
    let of_holders = "Show which signing key, CAs and provisioning token each server has";
    [
        Operation { is_command: false, ..Operation::query("keys", of_keys, &[], keys) },
        Operation { is_command: false, ..Operation::query("holders", of_holders, &[], holders) },
    ]
}

/// The keys of an instance, and how much it knows of those of the hosts.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub(crate) struct KeysReport {
    /// Identity of the instance.
    pub instance: String,
    /// The keys that the instance uses.
    pub own: InstanceKeys,
    /// True if this is the instance that reprovisions hosts.
    pub is_responsible: bool,
    /// True if the instance has completed a fleet scan, and has the records of the other instances.
    pub knows_all_hosts: bool,
    /// Instances that have taken part in the cluster within the last day, and no longer do.
    pub missing: Vec<String>,
    /// While `previous_token` is set: the first hosts in provisioning mode that have not shown `token`.
    pub waiting: Vec<String>,
    /// The brokers of `fleet.server` and the monitored `fleet.networks`, as `host:port`, each with its network.
    #[serde(default)]
    pub network_brokers: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
struct HoldersRequest {
    /// Only servers whose name sorts after this one, such as `next` of the previous page.
    #[schema(max_length = 255)]
    after: Option<String>,
    /// Run a fleet scan first, which takes a few seconds.
    fresh: bool,
}

/// One page of the hosts that have a record, ordered by name.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct HoldersPage {
    /// Identity of the instance.
    pub instance: String,
    /// Hosts on this page.
    pub hosts: Vec<HostKeys>,
    /// The `after` of the next page. Null on the last one.
    pub next: Option<String>,
}

async fn keys(api: Arc<ApiContext>, _: NoFields) -> Result<KeysReport, ApiError> {
    let tracker = &api.tracker;
    let own = tracker.own_keys().await;

    Ok(KeysReport {
        instance: api.instance.clone(),
        is_responsible: tracker.store.is_responsible(),
        // A server with an old key could be overlooked before the first fleet scan has finished, or if other
        // instances don't share their records.
        knows_all_hosts: tracker.forecaster.summary().has_fleet_scan && !tracker.view().is_partial,
        missing: (api.cluster)().missing,
        waiting: waiting_without_new_token(&api, &own).await?,
        network_brokers: tracker.further_monitored_brokers(),
        own,
    })
}

/// During a rotation of the provisioning token, the servers in provisioning mode that have not shown the new one.
async fn waiting_without_new_token(api: &ApiContext, own: &InstanceKeys) -> Result<Vec<String>, ApiError> {
    let mut names = Vec::new();
    if own.previous_token.is_none() {
        return Ok(names);
    }

    let mut after = None;
    loop {
        let query = HostQuery { any_of: Some(IN_PROVISIONING_MODE), after, ..HostQuery::default() };
        let page = api.scheduler.hosts(query).await?;
        for host in page.hosts {
            if api.tracker.latest_token(&host.identity) != own.keys.token {
                names.push(host.identity.to_string());
            }
        }

        after = page.next.as_ref().map(Identity::to_string);
        if after.is_none() || names.len() >= MAX_WAITING {
            return Ok(names);
        }
    }
}

async fn holders(api: Arc<ApiContext>, request: HoldersRequest) -> Result<HoldersPage, ApiError> {
    let after = request.after.as_deref().map(Identity::parse).transpose();
    let mut after = after.or_else(|error| bad_input("/after", error.to_string()))?;
    // Just after a start, the servers that other instances have configured may not have been read yet.
    api.tracker.store.wait_until_read().await.map_err(ApiError::not_now)?;

    if request.fresh {
        let counted = api.tracker.scan_now().await;
        counted.map_err(|why| ApiError::not_now(format!("unable to scan the fleet: {why}")))?;
    }

    let began = Instant::now();
    let mut page = HoldersPage { instance: api.instance.clone(), hosts: Vec::new(), next: None };
    let mut size = 0;
    while let Some((name, host)) = api.tracker.next_host_keys(after.as_ref()) {
        size += json_size(&host);
        page.hosts.push(host);
        if size > MAX_PAGE_BYTES || began.elapsed() > PAGE_WITHIN {
            page.next = Some(name.to_string());
            break;
        }

        after = Some(name);
        tokio::task::yield_now().await;
    }
    Ok(page)
}
