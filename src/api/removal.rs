//! The operations `remove`, which decommissions servers, and `removed`, which lists the removed machines. Both are part
//! of the table in `operations.rs`. See docs/admission.md#decommission-a-server.
//!
//! A removal ends the binding between a server's name and its machine's SSH host key, blocks that machine from taking
//! the name again, and forgets the server. With `revoke`, the key is blocked under all names. A machine that was
//! renamed when it was provisioned has a second name, its *alias*, and loses that too.
//!
//! The removal is stored before the server is forgotten, because a fleet scan could otherwise list the server again.
//! Only a server that has been configured or seen running has a state in the tracker's store.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use futures::future::join_all;
use quartermaster_actors::admission::{Admissions, RemovalOrder, RemovedMachine};
use quartermaster_actors::model::HostState;
use quartermaster_actors::scheduler::{ForgetOutcome, HostPage, HostQuery, HostView};
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::attestation::MachineKey;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::admission::{check_pattern, machine_key, wait_until_saved};
use super::change::{ChangeEffect, Reason};
use super::forget::FLEET_PAGE;
use super::operation::{Button, ButtonPlace, Operation, bad_input};
use super::operations::identity;
use super::{ApiContext, ApiError, SelectedHosts};

/// Maximum number of machines in a response; few enough for the default message size limit of brokers.
const MAX_LISTED: usize = 1000;
/// Number of characters of the reason that are stored with each name. The audit log has the whole reason.
const MAX_WHY: usize = 100;
/// Number of servers that are removed concurrently.
const BATCH_SIZE: usize = 64;
/// The value of the field `key` that selects a machine whose name was not bound.
const UNKNOWN_KEY: &str = "unknown";

pub(super) fn operations() -> [Operation; 2] {
    let place =
        ButtonPlace::Bound { done: "The server was removed, and another machine can now use its name." };
    [
        Operation::change(
            "remove",
            "Decommission servers: block their machines, free their names",
            &["/hosts/{name}/remove"],
            Some(Button { place, label: "Remove", class: "danger", needs_reason: true }),
            remove,
        ),
        Operation::query("removed", "List the machines that were removed", &["/removed"], removed),
    ]
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct RemoveRequest {
    /// Name of the server. `*` is a wildcard.
    name: String,
    /// Also block the machine's host key under any name, until you `accept` it again.
    #[serde(default)]
    revoke: bool,
    /// Remove the machine with this host key, even if it is not listed; `unknown` means a machine without a bound
    /// key. If the name is bound to another key, that machine is not removed.
    #[schema(max_length = 255)]
    key: Option<String>,
    /// Only show which servers would be removed.
    #[serde(default)]
    dry_run: bool,
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct RemovedRequest {
    /// Only machines that had this name. `*` is a wildcard.
    #[schema(max_length = 255)]
    name: Option<String>,
}

/// The removed machines that an instance knows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct RemovedReport {
    /// Identity of the instance.
    pub instance: String,
    /// The 1,000 most recently removed machines.
    pub machines: Vec<RemovedMachine>,
    /// Number of all matching machines.
    pub total: usize,
}

/// A machine that is to lose a name.
struct Target {
    name: Identity,
    key: Option<MachineKey>,
    /// When its credentials expire, in Unix seconds, if that is certain.
    expires: Option<i64>,
}

/// What the removal of one target has done.
struct TargetOutcome {
    /// False if the removal was stored already.
    is_new: bool,
    forgotten: ForgetOutcome,
}

impl ApiContext {
    /// Whether the machine that is pending under this name is one that was removed, or may be.
    pub(super) fn may_be_removed(&self, host: &HostView) -> bool {
        let Some(admissions) = self.tracker.store.admissions() else { return false };
        admissions.may_be_removed(&host.identity, pending_key(host).as_ref())
    }

    pub(super) fn removed_among(&self, hosts: &[HostView]) -> Vec<String> {
        hosts.iter().filter(|host| self.may_be_removed(host)).map(|host| host.identity.to_string()).collect()
    }
}

fn pending_key(host: &HostView) -> Option<MachineKey> {
    MachineKey::parse(host.machine.as_ref()?.pending_key.as_ref()?)
}

async fn removed(api: Arc<ApiContext>, request: RemovedRequest) -> Result<RemovedReport, ApiError> {
    let mut machines = api.tracker.store.admissions().map_or_default(Admissions::removed);
    if let Some(pattern) = &request.name {
        check_pattern(pattern)?;
        machines.retain(|machine| Identity::parse(&machine.name).is_ok_and(|name| name.matches(pattern)));
    }

    let total = machines.len();
    machines.truncate(MAX_LISTED);
    Ok(RemovedReport { instance: api.instance.clone(), machines, total })
}

async fn remove(
    api: Arc<ApiContext>,
    request: RemoveRequest,
    reason: Reason,
) -> Result<ChangeEffect, ApiError> {
    let is_pattern = request.name.contains('*');
    check_pattern(&request.name)?;
    let key = match request.key.as_deref() {
        None | Some(UNKNOWN_KEY) => None,
        Some(text) => Some(machine_key(text)?),
    };
    if is_pattern && request.key.is_some() {
        return bad_input(
            "/key",
            "a host key identifies one machine, so specify an exact name instead of a pattern",
        );
    }
    let admissions = api.admissions()?;

    // The request is about a machine without a bound key. If the name has been bound since, that machine stays.
    let is_for_unbound = request.key.as_deref() == Some(UNKNOWN_KEY);
    if is_for_unbound && admissions.binding(&identity(&request.name)?).key.is_some() {
        return Ok(ChangeEffect::default()
            .saying("nothing was removed, because the name is now bound to a host key"));
    }

    let targets = select(&api, admissions, &request, key).await?;
    // Every instance of a cluster gets the command, so another one may just have removed the servers.
    let was_removed = || admissions.removed_names().iter().any(|name| name.matches(&request.name));
    if targets.is_empty() && !(is_pattern && (request.dry_run || was_removed())) {
        return Err(ApiError::UnknownHost { name: request.name });
    }

    if request.dry_run {
        let mut names = SelectedHosts::default();
        for target in &targets {
            names.add(&target.name);
        }
        let warning = leftover_resources_warning(&api).filter(|_| !targets.is_empty());
        return Ok(ChangeEffect { would_remove: Some(names), warning, ..ChangeEffect::default() });
    }

    let why = reason.why.chars().take(MAX_WHY).collect();
    let order = RemovalOrder { by: reason.who, why, revokes: request.revoke, ..RemovalOrder::default() };
    remove_all(&api, admissions, &targets, order).await
}

async fn remove_all(
    api: &ApiContext,
    admissions: &Admissions,
    targets: &[Target],
    order: RemovalOrder,
) -> Result<ChangeEffect, ApiError> {
    let mut names = SelectedHosts::default();
    let mut being_configured = None;
    for batch in targets.chunks(BATCH_SIZE) {
        let removals: Vec<_> =
            batch.iter().map(|target| remove_one(api, admissions, target, order.clone())).collect();
        let outcomes = join_all(removals).await;

        for (target, outcome) in batch.iter().zip(outcomes) {
            let TargetOutcome { is_new, forgotten } = outcome?;
            if forgotten == ForgetOutcome::Committed {
                being_configured = Some(&target.name);
            }
            if is_new || forgotten == ForgetOutcome::Forgotten {
                names.add(&target.name);
            }
        }
    }

    let effect = wait_until_saved(admissions, names.hosts > 0).await;
    let mut warnings = Vec::from_iter(effect.warning.clone());
    if let Some(name) = being_configured {
        warnings.push(format!("{name} was being configured, and may have just received new credentials"));
    }
    if order.revokes {
        warnings.extend(reenrollment_warnings(admissions, targets));
    }
    if names.hosts > 0 {
        warnings.extend(leftover_resources_warning(api));
    }

    let warning = (!warnings.is_empty()).then(|| warnings.join("; "));
    let done = if order.revokes { "removed and revoked" } else { "removed" };
    let text = match (names.hosts, names.names.first()) {
        (0, _) => format!("0 servers {done}: all that match were {done} before"),
        (1, Some(name)) => format!("1 server {done}: {name}"),
        (count, _) => format!("{count} servers {done}"),
    };
    Ok(ChangeEffect { removed: Some(names), warning, ..effect }.saying(text))
}

/// The names that match the request, and the other names of the same machines.
async fn select(
    api: &ApiContext,
    admissions: &Admissions,
    request: &RemoveRequest,
    key: Option<MachineKey>,
) -> Result<Vec<Target>, ApiError> {
    let stored = admissions.names();
    let mut names = matching_servers(api, &request.name).await?;
    let matching = stored.iter().map(|(name, _)| name).filter(|name| name.matches(&request.name));
    // A name that is already removed is only selected again to revoke its key.
    names.extend(matching.filter(|name| request.revoke || !admissions.is_removed(name)).cloned());
    // With a key, the machine is removed even if nothing is known under its name.
    if request.key.is_some() {
        names.push(identity(&request.name)?);
    }

    let mut targets = BTreeMap::new();
    for name in names {
        // The key to which the name is bound, or else that of the machine that was last removed from it.
        let last_key = admissions.last_key(&name);
        let alias = api.tracker.alias(&name).or_else(|| admissions.alias(&name));
        add_target(&mut targets, api, name, key.clone().or_else(|| last_key.clone())).await?;

        // The alias is only removed if it belongs to the same machine.
        let is_last_owner = key.is_none() || key == last_key;
        if is_last_owner
            && let Some(alias) = alias
            && admissions.last_key(&alias) == last_key
        {
            add_target(&mut targets, api, alias, last_key).await?;
        }
    }

    // A revoked key also loses the names that don't match the request.
    if request.revoke {
        let keys: HashSet<_> =
            targets.values().filter_map(|target| target.key.as_ref()).map(ToString::to_string).collect();
        for (name, key) in stored {
            let is_revoked = key.as_ref().is_some_and(|key| keys.contains(&key.to_string()));
            if is_revoked && !targets.contains_key(name.as_str()) {
                // Stored names are in lower case, but the server has to be forgotten as it is listed.
                let spelling = matching_servers(api, name.as_str()).await?.pop();
                add_target(&mut targets, api, spelling.unwrap_or(name), key).await?;
            }
        }
    }
    Ok(targets.into_values().collect())
}

/// The names of the servers that match. Servers that have been configured or seen running come first, because the
/// first spelling of a name is used, and an impostor may use a different case.
async fn matching_servers(api: &ApiContext, pattern: &str) -> Result<Vec<Identity>, ApiError> {
    let mut query = HostQuery { pattern: Some(pattern.to_owned()), most: FLEET_PAGE, ..HostQuery::default() };
    let mut names = Vec::new();
    loop {
        let HostPage { hosts, next, .. } = api.scheduler.hosts(query.clone()).await?;
        names.extend(hosts.into_iter().map(|host| host.identity));

        let Some(next) = next else { break };
        query.after = Some(next.to_string());
    }

    // A server that is no longer listed can still be named.
    let is_known = |name: &Identity| {
        api.tracker.store.state(name).is_some()
            || api.tracker.alias(name).is_some()
            || !api.journal.history(name).is_empty()
    };
    names.extend(Identity::parse(pattern).ok().filter(is_known));

    names.sort_by_cached_key(|name| (api.tracker.store.state(name).is_none(), name.as_str() != pattern));
    Ok(names)
}

/// Adds a name, unless `targets` has it in any spelling.
async fn add_target(
    targets: &mut BTreeMap<String, Target>,
    api: &ApiContext,
    name: Identity,
    mut key: Option<MachineKey>,
) -> Result<(), ApiError> {
    let host = api.scheduler.host(name.clone()).await?;

    // If no other machine has had the name, the request is about the machine that is pending under it.
    if let Some(host) = &host
        && key.is_none()
        && api.tracker.store.state(&name).is_none()
        && !api.may_be_removed(host)
    {
        key = pending_key(host);
    }

    // A server that is being changed may get other credentials at any moment.
    let is_changing = api.tracker.store.state(&name) == Some(HostState::Restarting);
    let settled = host.filter(|host| !is_changing && host.state != HostState::Provisioning);
    let expires = settled.and_then(|host| host.credential).map(|credential| credential.expires);

    targets.entry(name.as_str().to_ascii_lowercase()).or_insert(Target { name, key, expires });
    Ok(())
}

/// A warning that lists the configured provider steps, because the resources that they created outlive a server.
fn leftover_resources_warning(api: &ApiContext) -> Option<String> {
    let lists = ["/steps/before", "/steps/after"].into_iter();
    let steps = lists.filter_map(|list| api.config.pointer(list)?.as_array()).flatten();

    let describe = |step: &serde_json::Value| {
        let text = |key: &str| step.get(key)?.as_str().map(str::to_owned);
        Some(format!("{} ({} {})", text("name")?, text("provider")?, text("action")?))
    };
    let steps: Vec<_> = steps.filter_map(describe).collect();
    (!steps.is_empty()).then(|| {
        format!(
            "resources created by these provider steps remain until you delete them: {}",
            steps.join(", ")
        )
    })
}

/// Stores the removal, and then forgets the server. In the other order, a fleet scan could list the server again.
async fn remove_one(
    api: &ApiContext,
    admissions: &Admissions,
    Target { name, key, expires }: &Target,
    mut order: RemovalOrder,
) -> Result<TargetOutcome, ApiError> {
    let has_other_owner = admissions.binding(name).key.is_some_and(|bound| Some(&bound) != key.as_ref());
    order.key.clone_from(key);
    // If another machine has the name by now, the known expiry is that of its credentials.
    order.expires = if has_other_owner { None } else { *expires };

    let is_new = admissions.remove_machine(name, order).await?;
    // If the name's latest machine is not the removed one, the listed server is its successor, and stays.
    if !admissions.awaits_replacement(name) {
        return Ok(TargetOutcome { is_new, forgotten: ForgetOutcome::Unknown });
    }

    // The server is forgotten twice, because the first call may only drop a pending machine with this name.
    let forgotten = api.scheduler.forget(name.clone()).await?;
    api.scheduler.forget(name.clone()).await?;
    Ok(TargetOutcome { is_new, forgotten })
}

/// Warnings about how a stolen machine could still enroll under another name: there is no host key to block, or an
/// invitation (join token) is still valid.
fn reenrollment_warnings(admissions: &Admissions, targets: &[Target]) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(Target { name, .. }) = targets.iter().find(|target| target.key.is_none()) {
        warnings.push(format!("the host key of {name} is unknown, so only its name is blocked"));
    }

    let invitations = admissions.invitations();
    let mut fitting = invitations
        .iter()
        .filter(|invitation| targets.iter().any(|target| target.name.matches(&invitation.name)));
    if let Some(invitation) = fitting.next() {
        let which = if fitting.next().is_some() { "--all" } else { &invitation.id };
        warnings.push(format!(
            "the machine may have an invitation that is still valid: run `quartermaster uninvite {which} --reason stolen`"
        ));
    }
    warnings
}
