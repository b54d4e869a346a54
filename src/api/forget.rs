//! The operation `forget`, which deletes servers and their history from an instance, and its dry run. The table in
//! `operations.rs` offers it to operators.
//!
//! Without the section `admission`, it also frees the servers' names for other machines. Unlike `remove`, `forget`
//! doesn't block the machines from enrolling again. A *committed* server is never
//! forgotten: `configure` may have been sent to it, so it must still be told to restart.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::try_join_all;
use quartermaster_actors::admission::OrderError;
use quartermaster_actors::model::{HostState, PreflightReason};
use quartermaster_actors::scheduler::{ForgetOutcome, HostPage, HostQuery};
use quartermaster_proto::choria::Identity;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::change::{ChangeEffect, Reason};
use super::operation::bad_input;
use super::operations::{check_cause, identity};
use super::{ApiContext, ApiError};

/// Maximum number of names in a preview; few enough for the default message size limit of brokers.
const MAX_NAMED: usize = 2000;
/// Number of servers that are requested from the scheduler at a time.
pub(super) const FLEET_PAGE: usize = 1000;
/// Number of names that are freed concurrently.
const FREE_BATCH: usize = 64;

/// At least one of `name`, `state` and `cause`. All that are given have to match.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ForgetRequest {
    /// Name of the server. `*` is a wildcard.
    #[schema(max_length = 255)]
    name: Option<String>,
    /// Only servers in this state, such as `absent`.
    state: Option<HostState>,
    /// Only servers that fail with this cause or reason, or whose preflight check reports this reason.
    #[schema(max_length = 255)]
    cause: Option<String>,
    /// Match a `name` without `*` case-sensitively. By default, case is ignored if `state` or `cause` is set.
    #[serde(default)]
    match_case: bool,
    /// Only show which servers would be forgotten.
    #[serde(default)]
    dry_run: bool,
}

/// The hosts that `forget` or `remove` has selected.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = ForgetPreview)]
pub(crate) struct SelectedHosts {
    /// Number of hosts. In a cluster, it is a lower bound if `names` is not complete.
    pub hosts: usize,
    /// Their names, in order; at most 2,000 from each instance.
    #[schema(value_type = Vec<String>)]
    pub names: BTreeSet<String>,
}

impl SelectedHosts {
    pub(super) fn add(&mut self, host: &Identity) {
        self.hosts += 1;
        if self.names.len() < MAX_NAMED {
            self.names.insert(host.to_string());
        }
    }

    /// Adds the hosts of another instance, which may know the same ones.
    pub(crate) fn join(&mut self, other: Self) {
        self.names.extend(other.names);
        self.hosts = self.hosts.max(other.hosts).max(self.names.len());
    }
}

impl From<SelectedHosts> for ChangeEffect {
    fn from(selected: SelectedHosts) -> Self {
        Self { would_forget: Some(selected), ..Self::default() }
    }
}

pub(super) async fn forget(
    api: Arc<ApiContext>,
    request: ForgetRequest,
    _: Reason,
) -> Result<ChangeEffect, ApiError> {
    let ForgetRequest { name, state, cause, match_case, dry_run } = request;
    let has_filter = state.is_some() || cause.is_some();
    if name.is_none() && !has_filter {
        return bad_input("/name", "specify a server name, or select servers with `state` or `cause`");
    }
    check_cause(cause.as_deref(), &[])?;

    let exact_name = name.as_deref().filter(|name| !name.contains('*'));
    if let Some(name) = exact_name
        && !has_filter
    {
        let host = identity(name)?;
        return if dry_run { preview_one(&api, host).await } else { forget_one(&api, host).await };
    }

    let named = HostQuery {
        pattern: name.clone(),
        exact_name: exact_name.filter(|_| match_case).map(identity).transpose()?,
        ..HostQuery::default()
    };
    let is_unknown = exact_name.is_some() && api.scheduler.hosts(named.clone()).await?.total == 0;

    // The query also runs for an unknown name. In a cluster, an instance remembers the servers that it leaves to
    // another instance without listing them, and would otherwise take them over later.
    //
    // A running server is only selected by the most serious reason from its preflight check, under which `diff` lists
    // it.
    let reason = cause.as_deref().and_then(PreflightReason::from_name);
    let listed = reason.map_or_default(|reason| api.tracker.forecaster.listed_under(reason));
    let query = HostQuery { state, cause, checked_with_cause: Arc::new(listed), ..named };
    let effect = if dry_run { preview_all(&api, query).await? } else { forget_all(&api, query).await? };

    match name {
        Some(name) if is_unknown => Err(ApiError::UnknownHost { name }),
        _ => Ok(effect),
    }
}

async fn forget_one(api: &ApiContext, host: Identity) -> Result<ChangeEffect, ApiError> {
    let name = host.to_string();
    let protected = names_to_free(api, &host);
    let is_pending =
        api.scheduler.host(host.clone()).await?.is_some_and(|host| host.state == HostState::Pending);
    let outcome = api.scheduler.forget(host.clone()).await?;
    if outcome == ForgetOutcome::Committed {
        return Err(ApiError::Committed { name });
    }

    // If a machine was pending under the name, the first call has only dropped that machine.
    if !protected.is_empty()
        && is_pending
        && api.scheduler.forget(host.clone()).await? == ForgetOutcome::Committed
    {
        return Err(ApiError::Committed { name });
    }

    let is_freed = free_names(api, &host, protected).await?;
    if outcome == ForgetOutcome::Unknown && !is_freed {
        return Err(ApiError::UnknownHost { name });
    }

    let text = if api.tracker.store.state(&host).is_some() {
        format!(
            "the machine in provisioning mode was forgotten; the record of the running server {name} stays"
        )
    } else if is_freed {
        format!("1 server forgotten: {name}; another machine can now use its name")
    } else {
        format!("1 server forgotten: {name}")
    };
    Ok(ChangeEffect::from(true).saying(text).unsaved_if(api.would_lose_records().await))
}

/// The names of this server that forgetting it frees.
fn names_to_free(api: &ApiContext, host: &Identity) -> Vec<Identity> {
    let Some(admissions) = api.tracker.store.admissions() else { return Vec::new() };
    let names = std::iter::once(host.clone()).chain(api.tracker.alias(host));
    names.filter(|name| admissions.can_free(name)).collect()
}

/// Frees these names of a server, unless it still has a record. Returns whether any was freed.
async fn free_names(api: &ApiContext, host: &Identity, names: Vec<Identity>) -> Result<bool, ApiError> {
    let has_record = api.tracker.store.state(host).is_some() || api.tracker.alias(host).is_some();
    let Some(admissions) = api.tracker.store.admissions().filter(|_| !has_record) else { return Ok(false) };

    let mut is_freed = false;
    for name in names {
        is_freed |= admissions.free(&name).await.map_err(OrderError::from)?;
    }
    Ok(is_freed)
}

async fn preview_one(api: &ApiContext, host: Identity) -> Result<ChangeEffect, ApiError> {
    let name = host.to_string();
    if api.scheduler.committed().await?.contains(&host) {
        return Err(ApiError::Committed { name });
    }

    let has_history = !api.journal.history(&host).is_empty();
    if !has_history && names_to_free(api, &host).is_empty() && api.scheduler.host(host).await?.is_none() {
        return Err(ApiError::UnknownHost { name });
    }
    Ok(SelectedHosts { hosts: 1, names: [name].into() }.into())
}

async fn forget_all(api: &ApiContext, query: HostQuery) -> Result<ChangeEffect, ApiError> {
    let protected = names_to_free_among(api, query.clone()).await?;
    let (forgotten, committed) = api.scheduler.forget_all(query).await?;
    for batch in protected.chunks(FREE_BATCH) {
        try_join_all(batch.iter().map(|(host, names)| free_names(api, host, names.clone()))).await?;
    }

    let mut effect = ChangeEffect { forgotten: Some(forgotten), ..(forgotten > 0).into() };
    for host in &committed {
        effect.left_out.get_or_insert_default().add(host);
    }
    Ok(effect.unsaved_if(forgotten > 0 && api.would_lose_records().await))
}

/// The selected servers that have protected names, with those names. A pending machine or a duplicate is left
/// out, because anybody
/// can claim a name, and a command that clears such machines must not free it.
async fn names_to_free_among(
    api: &ApiContext,
    mut query: HostQuery,
) -> Result<Vec<(Identity, Vec<Identity>)>, ApiError> {
    let mut protected = Vec::new();
    query.most = FLEET_PAGE;
    while api.tracker.store.admissions().is_some() {
        let HostPage { hosts, next, .. } = api.scheduler.hosts(query.clone()).await?;
        for host in hosts
            .into_iter()
            .filter(|host| host.state != HostState::Pending && host.state != HostState::Retrying)
        {
            let names = names_to_free(api, &host.identity);
            protected.extend((!names.is_empty()).then_some((host.identity, names)));
        }

        let Some(next) = next else { break };
        query.after = Some(next.to_string());
    }
    Ok(protected)
}

async fn preview_all(api: &ApiContext, mut query: HostQuery) -> Result<ChangeEffect, ApiError> {
    let committed = api.scheduler.committed().await?;
    let mut effect = ChangeEffect::from(SelectedHosts::default());

    query.most = FLEET_PAGE;
    loop {
        let HostPage { hosts, next, .. } = api.scheduler.hosts(query.clone()).await?;
        for host in hosts {
            let is_committed = committed.contains(&host.identity);
            let list = if is_committed { &mut effect.left_out } else { &mut effect.would_forget };
            list.get_or_insert_default().add(&host.identity);
        }

        let Some(next) = next else { return Ok(effect) };
        query.after = Some(next.to_string());
    }
}
