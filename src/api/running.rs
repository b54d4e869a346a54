//! The operations on running servers: `reprovision`, `progress` and `reject`. They need the fleet connection (the
//! section `fleet`), and the table in `operations.rs` offers them to operators.
//!
//! `reprovision` never restarts a server itself. It selects the servers and stores the request, and the renewal loop
//! reprovisions them later. Preflight checks run first, to find the servers that would fail and those that are
//! outdated. In a cluster, only one instance accepts the request.
//!
//! Selectors are evaluated once, before anything is stored, and only ever remove servers from the request.

use std::collections::BTreeSet;
use std::sync::Arc;

use quartermaster_actors::model::{FailureReason, PreflightOutcome, SelectedServers};
use quartermaster_actors::renewal::{LeftOut, ReprovisionOptions, ReprovisionProgress, ReprovisionReceipt};
use quartermaster_actors::servers::SharedStoreError;
use quartermaster_common::text::counted;
use quartermaster_common::threads::spawn;
use quartermaster_proto::choria::Identity;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::change::{ChangeEffect, Reason};
use super::diff::{PREFLIGHT_BUDGET, Selection, preflight_unfinished_error};
use super::operation::bad_input;
use super::operations::{HostName, expiry_time, identity};
use super::selectors::{Audience, parse_selectors};
use super::{ApiContext, ApiError, UnreadableRows, servers};

/// How many unknown names a warning lists.
const MAX_NAMED: usize = 5;
/// The highest value of `max_failures`.
const MAX_FAILURE_LIMIT: usize = 1_000_000;
/// The request's field that says how old the preflight check results from `diff` may be.
pub(crate) const SINCE_MS: &str = "since_ms";
/// The request's field with which `rotate` forbids shutdowns, because no operator has chosen the names.
pub(crate) const KEEP_RUNNING: &str = "keep_running";
/// Maximum age of those results if the request has no `since_ms`, in milliseconds.
const MAX_RESULT_AGE_MS: i64 = 60_000;
/// Added to the maximum age for each server, so that the results of a slow `diff` are still recent when it ends.
const EXTRA_AGE_PER_SERVER_MS: i64 = 125;

/// One of `names`, `outdated`, `all`, `expires_within`, `expiry_unknown` and `cancel`. `select` narrows each but
/// `cancel`, and alone it narrows `all`.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ReprovisionRequest {
    /// Names of the servers. `*` is a wildcard.
    names: Vec<String>,
    /// Only servers that match these selectors: `network=NAME`, `label.NAME=VALUE` or `row.COLUMN=VALUE`. `!=` negates.
    select: Vec<String>,
    /// With `names`: don't let the rules or the helper shut these servers down, which an exact name otherwise allows.
    keep_running: bool,
    /// All servers with configuration drift, as shown by `diff`, and those for which the rules produce no
    /// configuration.
    outdated: bool,
    /// With `outdated`: `since_ms` of the first page of a `diff`, whose results are then used. Default: a minute ago.
    since_ms: Option<i64>,
    /// All servers, including those that are offline.
    all: bool,
    /// All servers whose token or certificate expires within this time, such as `7d`.
    #[schema(max_length = 40)]
    expires_within: Option<String>,
    /// All running servers whose expiry date or provisioning.jwt is unknown, for example after a migration or a restore.
    expiry_unknown: bool,
    /// Reprovision servers even if their preflight check fails, for example because their stored facts are stale.
    force: bool,
    /// Use this failure limit for these servers instead of `renewal.max_failures`. Servers in progress count toward
    /// the limit, so a higher one is faster, and a mistake can take that many servers out of service.
    #[schema(minimum = 1, maximum = 1_000_000)]
    max_failures: Option<usize>,
    /// Only show what would change, how long it would take, and which servers would be skipped.
    dry_run: bool,
    /// Cancel earlier requests for all servers that are still queued.
    cancel: bool,
}

impl ReprovisionRequest {
    /// Every instance rejects an invalid request, even if another instance would carry it out.
    fn check(&self) -> Result<(), ApiError> {
        let Self { outdated, all, expiry_unknown, cancel, max_failures, .. } = *self;
        let choices =
            [!self.names.is_empty(), outdated, all, self.expires_within.is_some(), expiry_unknown, cancel];
        let chosen = choices.into_iter().filter(|is_chosen| *is_chosen).count();
        if chosen > 1 || (chosen == 0 && self.select.is_empty()) {
            return bad_input(
                "/names",
                "specify exactly one of `names`, `outdated`, `all`, `expires_within`, \
                 `expiry_unknown` and `cancel`, or only `select`",
            );
        }
        if cancel && !self.select.is_empty() {
            return bad_input("/select", "`cancel` applies to all queued requests, and takes no selectors");
        }
        if max_failures.is_some_and(|limit| !(1..=MAX_FAILURE_LIMIT).contains(&limit)) {
            return bad_input("/max_failures", "the failure limit must be a number from 1 to 1000000");
        }

        Selection::among(&BTreeSet::new(), &self.names)?;
        self.expires_within.as_deref().map(expiry_time).transpose().map(drop)
    }

    /// The names that are no patterns.
    fn exact_names(&self) -> Result<Vec<Identity>, ApiError> {
        self.names.iter().filter(|name| !name.contains('*')).map(|name| identity(name)).collect()
    }

    /// The servers with a record that the request can be about, without regard to `outdated`, exact names and
    /// selectors.
    fn candidates(&self, api: &ApiContext) -> Result<Selection, ApiError> {
        let tracker = &api.tracker;
        match self {
            Self { expiry_unknown: true, .. } => Ok(tracker.with_unknown_expiry().into()),
            Self { expires_within: Some(time), .. } => Ok(tracker.expiring(expiry_time(time)?).into()),
            Self { names, .. } if names.is_empty() => Ok(tracker.forecaster.servers().into()),
            Self { names, .. } => {
                let patterns: Vec<_> = names.iter().filter(|name| name.contains('*')).cloned().collect();
                Selection::among(&tracker.forecaster.servers(), &patterns)
            }
        }
    }
}

/// A valid request, and the result of its selectors if it has any.
pub(super) struct SelectedRequest {
    request: ReprovisionRequest,
    selected: Option<SelectedServers>,
}

/// The first step of `reprovision`, which may have to wait for the inventory.
pub(super) async fn apply_selectors(
    api: Arc<ApiContext>,
    request: ReprovisionRequest,
) -> Result<SelectedRequest, ApiError> {
    request.check()?;
    let selectors = parse_selectors(&request.select, Audience::Admins)?;
    if selectors.is_empty() {
        return Ok(SelectedRequest { request, selected: None });
    }

    // Only one instance of a cluster reprovisions servers.
    if !api.tracker.store.is_responsible() {
        return Ok(SelectedRequest { request, selected: Some(SelectedServers::default()) });
    }

    api.tracker.store.wait_until_read().await.map_err(ApiError::not_now)?;
    let mut candidates = request.candidates(&api)?.hosts;
    candidates.extend(api.tracker.with_recorded_names(&request.exact_names()?));
    let selected = api.select(&selectors, candidates, false).await?;
    Ok(SelectedRequest { request, selected: Some(selected) })
}

pub(super) async fn reprovision(
    api: Arc<ApiContext>,
    SelectedRequest { request, selected }: SelectedRequest,
    _: Reason,
) -> Result<ChangeEffect, ApiError> {
    let ReprovisionRequest { outdated, expiry_unknown, cancel, dry_run, force, max_failures, .. } = request;

    let tracker = &api.tracker;
    if cancel {
        return Ok(cancel_requests(&api, dry_run).await);
    }

    // Any instance of a cluster may provision a server that comes back.
    if !dry_run {
        api.tracker.reload_providers();
    }

    // Only one instance of a cluster reprovisions servers. The others have nothing to do.
    let prepare_for_reprovision_requests =
        tracker.renewal.prepare_for_reprovision_requests().await.map_err(ApiError::not_now)?;
    if !prepare_for_reprovision_requests {
        return Ok(
            ChangeEffect::default().saying("the request is left to the instance that reprovisions servers")
        );
    }

    // Servers that we have not provisioned are only known after a fleet scan.
    let lacks_fleet_scan = expiry_unknown && !tracker.forecaster.summary().has_fleet_scan;

    let Selection { hosts: mut scope, missing } = find_servers(&api, &request).await?;
    if let Some(selected) = &selected {
        scope.retain(|host| selected.hosts.contains(host));
    }
    let hosts = if outdated { select_outdated(&api, &scope, request.since_ms).await? } else { scope.clone() };

    let exact_names = if request.keep_running { Vec::new() } else { request.exact_names()? };
    let named = tracker.with_recorded_names(&exact_names);
    // Selecting the outdated servers has already run the preflight check for all of them.
    let without_preflight =
        if outdated { 0 } else { tracker.forecaster.catch_up(&hosts, PREFLIGHT_BUDGET).await };
    let narrowed = selected.is_some().then_some(&scope);
    let unknown = if outdated { count_unknown(&api, narrowed, hosts.len())? } else { 0 };

    let options = ReprovisionOptions { dry_run, named, is_forced: force, max_failures };
    let mut receipt = tracker.renewal.request_reprovision(&hosts, options).await;
    receipt.missing = missing;
    if outdated {
        leave_out_uncompared(&api, &scope, &mut receipt);
    }

    let warning =
        reprovision_warning(&receipt, force, unknown, without_preflight, lacks_fleet_scan).or_else(|| {
            narrowed.is_some_and(BTreeSet::is_empty).then(|| "no server matches the selectors".to_owned())
        });
    let unreadable_rows = selected.as_ref().and_then(UnreadableRows::of);
    // `held` counts the servers that are blocked for now, because reprovisioning would fail. Their request is
    // stored too.
    let changed = receipt.plan.hosts + receipt.held > 0 && !dry_run;
    let effect = ChangeEffect { warning, reprovision: Some(receipt), unreadable_rows, ..changed.into() };
    Ok(effect.unsaved_if(changed && api.would_lose_records().await))
}

async fn cancel_requests(api: &ApiContext, dry_run: bool) -> ChangeEffect {
    let tracker = &api.tracker;
    let requests = |count: usize| counted(count, "request", "requests");
    if dry_run {
        return ChangeEffect::default()
            .saying(format!("would cancel {}", requests(tracker.view().requested)));
    }

    let canceled = tracker.store.cancel_requests();
    let mut text = format!("{} canceled", requests(canceled));
    let in_progress = tracker.reprovisioned();
    if in_progress > 0 {
        let servers = counted(in_progress, "server is", "servers are");
        text = format!("{text}; {servers} already being reprovisioned, which cannot be canceled");
    }

    let warning = tracker.renewal.store_requests().await.as_ref().err().map(failover_warning);
    let effect = ChangeEffect { warning, ..(canceled > 0).into() }.saying(text);
    effect.unsaved_if(canceled > 0 && api.would_lose_records().await)
}

/// Lists the servers whose inventory lookup or helper has failed as skipped. They are not known to be outdated, so
/// they are not reprovisioned, but neither are they known to be up to date.
fn leave_out_uncompared(api: &ApiContext, scope: &BTreeSet<Identity>, receipt: &mut ReprovisionReceipt) {
    for (reason, why) in super::diff::REASONS_WITHOUT_COMPARISON {
        let mut hosts = api.tracker.forecaster.with_reason(reason);
        hosts.retain(|host| scope.contains(host));
        if hosts.is_empty() {
            continue;
        }

        receipt.refused += hosts.len();
        receipt.plan.left_out.push(LeftOut {
            reason: format!("{why}, so the configuration could not be compared; see `quartermaster diff`"),
            hosts: hosts.len(),
            examples: hosts.iter().take(MAX_NAMED).map(Identity::to_string).collect(),
            is_queued: false,
        });
    }
}

/// Those of these servers that `diff` has found to be out of date, or for which the rules give no configuration.
async fn select_outdated(
    api: &ApiContext,
    servers: &BTreeSet<Identity>,
    since_ms: Option<i64>,
) -> Result<BTreeSet<Identity>, ApiError> {
    super::diff::require_applied(api).await?;

    let tracker = &api.tracker;
    let max_age_ms =
        MAX_RESULT_AGE_MS + EXTRA_AGE_PER_SERVER_MS * i64::try_from(servers.len()).unwrap_or_default();
    let since_ms = since_ms.unwrap_or_else(|| quartermaster_common::clock::unix_ms() - max_age_ms);

    let left = api.tracker.refresh_preflight_since(servers, since_ms, PREFLIGHT_BUDGET).await;
    if left > 0 {
        return Err(preflight_unfinished_error(left));
    }

    Ok(servers & &(&tracker.forecaster.outdated() | &tracker.forecaster.uncompared()))
}

/// Says which servers the plan leaves out or hasn't checked, and whether the request may be lost.
fn reprovision_warning(
    receipt: &ReprovisionReceipt,
    is_forced: bool,
    unknown: usize,
    without_preflight: usize,
    lacks_fleet_scan: bool,
) -> Option<String> {
    let mut warnings = Vec::new();
    let failing = receipt.count_failed_checks().min(receipt.plan.hosts);
    if is_forced && failing > 0 {
        warnings.push(format!(
            "--force overrides the check that predicts a failure for {}, which may not come back",
            servers(failing)
        ));
    }
    if lacks_fleet_scan {
        let warning = "the first fleet scan has not finished, so some servers may be missed: run this \
                       command again later";
        warnings.push(warning.to_owned());
    }
    if !receipt.missing.is_empty() {
        warnings.push(unknown_names_warning(&receipt.missing));
    }
    if let Some(why) = &receipt.unshared {
        warnings.push(failover_warning(why));
    }
    if unknown > 0 {
        warnings.push(format!(
            "skipped {} whose configuration could not be compared; see `quartermaster diff`",
            servers(unknown)
        ));
    }
    if without_preflight > 0 {
        warnings.push(format!(
            "the preflight check for {without_preflight} of the servers will only run just before reprovisioning; to \
             run it now, use `quartermaster diff`"
        ));
    }

    (!warnings.is_empty()).then(|| warnings.join("; "))
}

/// The number of servers whose configuration could not be compared. Fails if that is true of all servers, because
/// reprovisioning none would suggest that all are up to date. With selectors, only the servers in `narrowed` count.
fn count_unknown(
    api: &ApiContext,
    narrowed: Option<&BTreeSet<Identity>>,
    outdated: usize,
) -> Result<usize, ApiError> {
    let forecaster = &api.tracker.forecaster;
    let (unknown, same) = if let Some(hosts) = narrowed {
        let results: Vec<_> = hosts.iter().filter_map(|host| Some(forecaster.of(host)?.result)).collect();
        let count = |wanted| results.iter().filter(|result| **result == wanted).count();
        (count(PreflightOutcome::Unknown), count(PreflightOutcome::Same))
    } else {
        let summary = forecaster.summary();
        (summary.unknown, summary.same)
    };

    if unknown > 0 && same + outdated == 0 {
        let state = "unable to determine which servers are outdated, because no server could be compared: see \
                     `quartermaster diff`, or use --all";
        return Err(ApiError::not_now(state));
    }
    Ok(unknown)
}

fn failover_warning(why: &SharedStoreError) -> String {
    format!("this request may be lost in a failover: {why}")
}

/// The servers that the request is about, without regard to `outdated` and selectors.
async fn find_servers(api: &ApiContext, request: &ReprovisionRequest) -> Result<Selection, ApiError> {
    let mut selection = request.candidates(api)?;

    // Unlike a pattern, an exact name can select a server that has no record yet, because the name is pinged.
    let names = request.exact_names()?;
    for (name, recorded) in names.iter().zip(api.tracker.renewal.recorded_names(&names).await) {
        if let Some(host) = recorded {
            selection.hosts.insert(host);
        } else {
            selection.missing.push(name.to_string());
        }
    }
    Ok(selection)
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ProgressRequest {
    /// ID of the request, from the response to `reprovision`.
    request: i64,
}

/// Progress of one reprovision request.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct ProgressReport {
    /// Identity of the instance.
    pub instance: String,
    /// Null if another instance reprovisions the hosts.
    pub progress: Option<ReprovisionProgress>,
}

pub(super) async fn progress(
    api: Arc<ApiContext>,
    ProgressRequest { request }: ProgressRequest,
) -> Result<ProgressReport, ApiError> {
    let tracker = &api.tracker;
    tracker.store.wait_until_read().await.map_err(ApiError::not_now)?;

    let progress = tracker.store.is_responsible().then(|| tracker.renewal.progress(request));
    Ok(ProgressReport { instance: api.instance.clone(), progress })
}

/// Shuts down a *duplicate*: a machine in provisioning mode that has the name of a running server.
pub(super) async fn reject(
    api: Arc<ApiContext>,
    HostName { name }: HostName,
    _: Reason,
) -> Result<ChangeEffect, ApiError> {
    let host = identity(&name)?;
    let rejected = api.tracker.fleet_scan.reject(&host).await;
    let rejected = rejected.map_err(|error| ApiError::not_now(error.to_string()))?;
    // Without a duplicate, the request only fails if the scheduler doesn't know the name either.
    if !rejected && api.scheduler.host(host.clone()).await?.is_none() {
        return Err(ApiError::UnknownHost { name });
    }

    spawn(clear_duplicate(api, host));
    let text = if rejected {
        format!("the duplicate of {name} was told to shut down; the original server keeps running")
    } else {
        format!("nothing was shut down, because no duplicate of {name} answers in provisioning mode")
    };
    Ok(ChangeEffect::from(rejected).saying(text))
}

/// Retries a server as soon as its duplicate is gone. Only a new attempt clears the failure, and the scheduled one
/// may be many minutes away.
async fn clear_duplicate(api: Arc<ApiContext>, host: Identity) {
    let Ok(Some(view)) = api.scheduler.host(host.clone()).await else { return };
    let is_duplicate = view.failure.is_some_and(|failure| failure.cause == FailureReason::Duplicate.name());

    if is_duplicate && api.tracker.fleet_scan.wait_until_duplicate_is_gone(&host).await {
        // If the scheduler doesn't respond, the scheduled attempt still ends the failure.
        let _ = api.scheduler.retry(host).await;
    }
}

fn unknown_names_warning(names: &[String]) -> String {
    let quoted: Vec<_> = names.iter().take(MAX_NAMED).map(|name| format!("`{name}`")).collect();
    let more = if names.len() > MAX_NAMED { ", …" } else { "" };
    format!(
        "no known server matches {}{more}. Use the full names of running servers, as `quartermaster \
         hosts` shows them",
        quoted.join(", ")
    )
}
