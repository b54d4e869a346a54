//! The verbs that need the login `fleet`: `reprovision` and `reject`.

use std::collections::BTreeSet;
use std::sync::Arc;

use quartermaster_actors::model::FailureReason;
use quartermaster_proto::choria::Identity;
use serde::Deserialize;
use utoipa::ToSchema;

use super::change::{ChangeEffect, Reason};
use super::verb::bad;
use super::verbs::{HostName, expiring, identity};
use super::{OperateError, Operator};

/// How many unknown names a warning lists.
const MAX_NAMED: usize = 5;

/// One of `names`, `expires_within`, `expiry_unknown` and `cancel`.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ReprovisionRequest {
    /// Names of the servers.
    names: Vec<String>,
    /// All servers whose token or certificate expires within this time, such as `7d`.
    #[schema(max_length = 40)]
    expires_within: Option<String>,
    /// All running servers whose expiry date is unknown, such as those of another provisioner.
    expiry_unknown: bool,
    /// Only show how many servers would be called back, how long it takes, and which are left out.
    dry_run: bool,
    /// Cancel earlier requests for all servers that have not been called yet.
    cancel: bool,
}

pub(super) async fn reprovision(
    operator: Arc<Operator>,
    request: ReprovisionRequest,
    _: Reason,
) -> Result<ChangeEffect, OperateError> {
    let ReprovisionRequest { names, expires_within, expiry_unknown, dry_run, cancel } = request;
    let rollout = &operator.rollout;
    let hosts = match (names.is_empty(), expires_within, expiry_unknown, cancel) {
        (false, None, false, false) => {
            let hosts: Result<_, _> = names.iter().map(|name| Identity::parse(name)).collect();
            hosts.or_else(|error| bad("/names", error.to_string()))?
        }
        (true, None, true, false) => rollout.with_unknown_expiry(),
        (true, Some(time), false, false) => expiring(&operator, &time)?,
        (true, None, false, true) => return Ok((!dry_run && rollout.cancel_requests()).into()),
        _ => {
            return bad(
                "/names",
                "give exactly one of `names`, `expires_within`, `expiry_unknown` and `cancel`",
            );
        }
    };
    let warning = if names.is_empty() { None } else { warn_of_unknown(&operator, &hosts).await };
    let reprovision =
        rollout.reprovision(hosts, dry_run).await.map_err(|state| OperateError::NotNow { state })?;
    let changed = reprovision.as_ref().is_some_and(|plan| plan.hosts > 0 && !dry_run);
    Ok(ChangeEffect { warning: warning.filter(|_| reprovision.is_some()), reprovision, ..changed.into() })
}

pub(super) async fn reject(
    operator: Arc<Operator>,
    HostName { name }: HostName,
    _: Reason,
) -> Result<ChangeEffect, OperateError> {
    let host = identity(&name)?;
    let rejected = operator.rollout.reject(&host).await;
    let rejected = rejected.map_err(|error| OperateError::NotNow { state: error.to_string() })?;
    let warning = if rejected { None } else { warn_of_unknown(&operator, &[host.clone()].into()).await };
    tokio::spawn(clear_duplicate(operator, host));
    Ok(ChangeEffect { warning, ..rejected.into() })
}

/// Only an attempt finds that a duplicate is gone and ends its failure, and the next one may be many minutes away.
async fn clear_duplicate(operator: Arc<Operator>, host: Identity) {
    let failure = operator.fleet.host(host.clone()).await.ok().flatten().and_then(|view| view.failure);
    if failure.is_some_and(|failure| failure.cause == FailureReason::Duplicate.name())
        && operator.rollout.wait_until_duplicate_is_gone(&host).await
    {
        // If the keeper doesn't respond, the scheduled attempt still ends the failure.
        let _ = operator.fleet.retry(host).await;
    }
}

/// An unknown name is most often misspelled. It is no error, because a running server is unknown until the next census.
async fn warn_of_unknown(operator: &Operator, hosts: &BTreeSet<Identity>) -> Option<String> {
    let mut unknown = Vec::new();
    for host in hosts {
        if operator.fleet.host(host.clone()).await.ok()?.is_some() {
            continue;
        }
        if unknown.len() == MAX_NAMED {
            unknown.push("…".to_owned());
            break;
        }
        unknown.push(format!("`{host}`"));
    }
    (!unknown.is_empty()).then(|| {
        format!(
            "no server is known as {}. Use the full names that `quartermaster hosts` shows",
            unknown.join(", ")
        )
    })
}
