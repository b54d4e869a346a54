//! The operations on running servers: `reprovision`, `progress` and `reject`. They need the fleet connection (the
//! section `fleet`), and the table in `operations.rs` offers them to operators.
//!
//! `reprovision` never restarts a server itself. It selects the servers and stores the request, and the renewal loop
//! reprovisions them later. Preflight checks run first, to find the servers that would fail and those that are
//! outdated. In a cluster, only one instance accepts the request.

use std::collections::BTreeSet;
use std::sync::Arc;

use quartermaster_actors::model::FailureReason;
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
use super::{ApiContext, ApiError, servers};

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

/// One of `names`, `outdated`, `all`, `expires_within`, `expiry_unknown` and `cancel`.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ReprovisionRequest {
    /// Names of the servers. `*` is a wildcard.
    names: Vec<String>,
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

pub(super) async fn reprovision(
    api: Arc<ApiContext>,
    request: ReprovisionRequest,
    _: Reason,
) -> Result<ChangeEffect, ApiError> {
    let ReprovisionRequest { outdated, all, expiry_unknown, cancel, dry_run, force, max_failures, .. } =
        request;
    let choices =
        [!request.names.is_empty(), outdated, all, request.expires_within.is_some(), expiry_unknown, cancel];
    if choices.into_iter().filter(|is_chosen| *is_chosen).count() != 1 {
        return bad_input(
            "/names",
            "specify exactly one of `names`, `outdated`, `all`, `expires_within`, \
             `expiry_unknown` and `cancel`",
        );
    }

    if max_failures.is_some_and(|limit| !(1..=MAX_FAILURE_LIMIT).contains(&limit)) {
        return bad_input("/max_failures", "the failure limit must be a number from 1 to 1000000");
    }

    let tracker = &api.tracker;
    if cancel {
        return Ok(cancel_requests(&api, dry_run).await);
    }

    // Every instance rejects an invalid request, even if another instance would carry it out.
    Selection::among(&BTreeSet::new(), &request.names)?;
    if let Some(time) = &request.expires_within {
        expiry_time(time)?;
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

    let exact_names = request.names.iter().filter(|name| !request.keep_running && !name.contains('*'));
    let exact_names = exact_names.map(|name| identity(name)).collect::<Result<Vec<_>, _>>()?;
    let Selection { hosts, missing } = select(&api, request).await?;
    let named = tracker.with_recorded_names(&exact_names);
    // Selecting the outdated servers has already run the preflight check for all of them.
    let without_preflight =
        if outdated { 0 } else { tracker.forecaster.catch_up(&hosts, PREFLIGHT_BUDGET).await };
    let unknown = if outdated { count_unknown(&api, hosts.len())? } else { 0 };

    let options = ReprovisionOptions { dry_run, named, is_forced: force, max_failures };
    let mut receipt = tracker.renewal.request_reprovision(&hosts, options).await;
    receipt.missing = missing;
    if outdated {
        leave_out_uncompared(&api, &mut receipt);
    }

    let warning = reprovision_warning(&receipt, unknown, without_preflight, lacks_fleet_scan);
    // `held` counts the servers that are blocked for now, because reprovisioning would fail. Their request is
    // stored too.
    let changed = receipt.plan.hosts + receipt.held > 0 && !dry_run;
    let effect = ChangeEffect { warning, reprovision: Some(receipt), ..changed.into() };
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
fn leave_out_uncompared(api: &ApiContext, receipt: &mut ReprovisionReceipt) {
    for (reason, why) in super::diff::REASONS_WITHOUT_COMPARISON {
        let hosts = api.tracker.forecaster.with_reason(reason);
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

/// The servers that `diff` has found to be out of date, and those for which the rules give no configuration.
async fn select_outdated(api: &ApiContext, since_ms: Option<i64>) -> Result<BTreeSet<Identity>, ApiError> {
    super::diff::require_applied(api).await?;

    let tracker = &api.tracker;
    let servers = tracker.forecaster.servers();
    let max_age_ms =
        MAX_RESULT_AGE_MS + EXTRA_AGE_PER_SERVER_MS * i64::try_from(servers.len()).unwrap_or_default();
    let since_ms = since_ms.unwrap_or_else(|| quartermaster_common::clock::unix_ms() - max_age_ms);

    let left = api.tracker.refresh_preflight_since(&servers, since_ms, PREFLIGHT_BUDGET).await;
    if left > 0 {
        return Err(preflight_unfinished_error(left));
    }

    Ok(&tracker.forecaster.outdated() | &tracker.forecaster.uncompared())
}

/// Says which servers the plan leaves out or hasn't checked, and whether the request may be lost.
fn reprovision_warning(
    receipt: &ReprovisionReceipt,
    unknown: usize,
    without_preflight: usize,
    lacks_fleet_scan: bool,
) -> Option<String> {
    let mut warnings = Vec::new();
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
/// reprovisioning none would suggest that all are up to date.
fn count_unknown(api: &ApiContext, selected: usize) -> Result<usize, ApiError> {
    let summary = api.tracker.forecaster.summary();
    if summary.unknown > 0 && summary.same + selected == 0 {
        let state = "unable to determine which servers are outdated, because no server could be compared: see \
                     `quartermaster diff`, or use --all";
        return Err(ApiError::not_now(state));
    }
    Ok(summary.unknown)
}

fn failover_warning(why: &SharedStoreError) -> String {
    format!("this request may be lost in a failover: {why}")
}

async fn select(api: &ApiContext, request: ReprovisionRequest) -> Result<Selection, ApiError> {
    let tracker = &api.tracker;
    match request {
        ReprovisionRequest { outdated: true, since_ms, .. } => {
            Ok(select_outdated(api, since_ms).await?.into())
        }
        ReprovisionRequest { all: true, .. } => Ok(tracker.forecaster.servers().into()),
        ReprovisionRequest { expiry_unknown: true, .. } => Ok(tracker.with_unknown_expiry().into()),
        ReprovisionRequest { expires_within: Some(time), .. } => {
            Ok(api.tracker.expiring(expiry_time(&time)?).into())
        }
        ReprovisionRequest { names, .. } => {
            let (patterns, names): (Vec<_>, Vec<_>) = names.into_iter().partition(|name| name.contains('*'));
            let mut selection = Selection::among(&tracker.forecaster.servers(), &patterns)?;

            // Unlike a pattern, an exact name can select a server that has no record yet, because the name is
            // pinged.
            let names = names.iter().map(|name| identity(name)).collect::<Result<Vec<_>, _>>()?;
            for (name, recorded) in names.iter().zip(tracker.renewal.recorded_names(&names).await) {
                if let Some(host) = recorded {
                    selection.hosts.insert(host);
                } else {
                    selection.missing.push(name.to_string());
                }
            }
            Ok(selection)
        }
    }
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
