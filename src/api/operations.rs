//! The table of all operations ([`OPERATIONS`]), and the functions of the basic ones, such as `status`, `hosts` and
//! `retry`.
//!
//! To add an operation, write a row and a function. The NATS endpoint, the command, the HTTP routes, their
//! documentation and the button in the web UI are generated from the row, so they always agree.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use quartermaster_actors::journal::{AttemptRecord, ExplainedAttempt, ServerDetails};
use quartermaster_actors::model::{
    AttemptResult, CONDITION_REASONS, ClockSkew, FailureReason, HostState, PreflightReason, PreflightResult,
    RESET_SERVER, RenewalCondition,
};
use quartermaster_actors::renewal::WaitingRequest;
use quartermaster_actors::scheduler::{FleetOverview, HostPage, HostQuery, HostView};
use quartermaster_common::suggest::near;
use quartermaster_proto::choria::Identity;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use super::change::{ChangeEffect, Reason};
use super::diff::{PREFLIGHT_BUDGET, Selection};
use super::forget::forget;
use super::operation::{Button, ButtonPlace, Operation, bad_input};
use super::pause::{flip, pause, resume};
use super::report::run_state_view;
use super::running::{apply_selectors, progress, reject, reprovision};
use super::selectors::{Audience, parse_selectors};
use super::{ApiContext, ApiError, HealthSummary, StatusReport, UnreadableRows};

/// How long `status` waits for the scheduler, which may be busy.
const OVERVIEW_TIMEOUT: Duration = Duration::from_millis(500);
/// The scheduler compares each name or pattern with every server, and does nothing else meanwhile.
// limit: a request for `hosts`: {} names and patterns
pub(super) const MAX_NAMES: usize = 100;
/// The twin of `hosts` that may select by column.
pub(crate) const ADMIN_HOSTS: &str = "admin_hosts";

// A row has the operation's name, its description, its HTTP routes and its function. Unless `is_command` or
// `is_endpoint` is turned off, it is also on the command line and on NATS.
pub static OPERATIONS: LazyLock<Vec<Operation>> = LazyLock::new(|| {
    let mut operations = vec![
        Operation {
            is_command: false,
            ..Operation::query("ping", "Show name and version of the instance", &[], ping)
        },
        Operation::query(
            "status",
            "Show the health of the fleet, its problems and their fixes",
            &["/status"],
            status,
        ),
        Operation {
            is_command: false,
            is_endpoint: false,
            ..Operation::query(
                "overview",
                "Show the longest waiting server, the slowest step, and failures by cause",
                &["/overview"],
                overview,
            )
        },
        Operation::query("hosts", "List servers, ordered by name", &["/hosts"], |api, query| {
            hosts(api, query, Audience::Readers)
        }),
        Operation::query(ADMIN_HOSTS, "List servers, also by columns of the inventory", &[], |api, query| {
            hosts(api, query, Audience::Admins)
        })
        .for_admins(),
        Operation::query("host", "Show the state and history of one server", &["/hosts/{name}"], host),
        Operation::query("config", "Show the active configuration, without secrets", &[], config),
        Operation::change(
            "pause",
            "Pause provisioning and renewal until `resume`",
            &["/pause"],
            Some(Button { place: ButtonPlace::Running, label: "Pause", class: "danger", needs_reason: true }),
            pause,
        ),
        Operation::change(
            "resume",
            "End a manual pause or, if there is none, an automatic one",
            &["/resume"],
            Some(Button {
                place: ButtonPlace::Paused,
                label: "Resume",
                class: "primary",
                needs_reason: false,
            }),
            resume,
        ),
        Operation::change("flip", "Pause running instances, resume paused ones", &[], None, flip),
        Operation {
            one_of: &["instance", "all"],
            ..Operation::change(
                "drain",
                "Finish the servers in progress, then exit with code 0",
                &[],
                None,
                drain,
            )
        },
        Operation::change(
            "discover",
            "Discover servers in provisioning mode now",
            &["/discover"],
            Some(Button {
                place: ButtonPlace::Running,
                label: "Discover servers now",
                class: "",
                needs_reason: false,
            }),
            discover,
        ),
        Operation {
            one_of: &["name", "cause"],
            ..Operation::change(
                "retry",
                "Retry one server now, or all that fail with the same cause",
                &["/hosts/{name}/retry", "/failures/{cause}/retry"],
                Some(Button {
                    place: ButtonPlace::NotServing { done: "A retry was requested." },
                    label: "Retry now",
                    class: "primary",
                    needs_reason: false,
                }),
                retry,
            )
        },
        Operation {
            one_of: &["names", "outdated", "all", "expires_within", "expiry_unknown", "cancel"],
            ..Operation::prepared_change(
                "reprovision",
                "Provision running servers again, within the failure limit",
                &["/reprovision"],
                Some(Button {
                    place: ButtonPlace::InService { done: "Reprovisioning was requested." },
                    label: "Reprovision…",
                    class: "primary",
                    needs_reason: false,
                }),
                apply_selectors,
                reprovision,
            )
        },
        Operation {
            is_command: false,
            ..Operation::query(
                "progress",
                "Show the progress of a reprovision request",
                &["/progress"],
                progress,
            )
        },
        Operation::change(
            "reject",
            "Shut down a new machine that uses a running server's name",
            &["/hosts/{name}/reject"],
            None,
            reject,
        ),
        Operation::change(
            "forget",
            "Delete the records and history of one or more servers",
            &["/hosts/{name}/forget"],
            Some(Button {
                place: ButtonPlace::Host {
                    done: "The server and its history were removed. If the server is still in provisioning \
                        mode, the next discovery adds it again.",
                },
                label: "Forget",
                class: "danger",
                needs_reason: true,
            }),
            forget,
        ),
    ];

    operations.extend(super::admission::operations());
    operations.extend(super::removal::operations());
    operations.extend(super::diff::operations());
    operations.extend(super::keys::operations());
    operations
});

pub(crate) fn find_operation(name: &str) -> Option<&'static Operation> {
    OPERATIONS.iter().find(|operation| operation.name == name)
}

/// A request without fields.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NoFields {}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct HostName {
    /// Name of the server.
    pub name: String,
}

/// Either `name` or `cause`.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct RetryRequest {
    /// Name of the server.
    name: Option<String>,
    /// All servers that are retrying or failed with this cause or reason, except those that need an operator's decision.
    cause: Option<String>,
    /// With `cause`: only the servers with exactly these names.
    #[schema(value_type = Vec<String>, required = false)]
    names: Option<Vec<String>>,
}

/// Name and version of an instance.
#[derive(Debug, Serialize, ToSchema)]
struct PingReply {
    /// Identity of the instance.
    instance: String,
    /// Deployment name (`site`) of the instance. May be empty.
    site: String,
    /// Version of Quartermaster.
    version: &'static str,
    /// `leading`, `sharing` (works together with other instances), `standby`, `paused` or `draining`.
    role: String,
    /// Identities of all instances that receive the same requests. Missing if the instance doesn't know them.
    #[serde(skip_serializing_if = "Option::is_none")]
    instances: Option<Vec<String>>,
}

/// Status of an instance and its fleet.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct StatusReply {
    /// Status of the instance.
    #[serde(flatten)]
    pub status: StatusReport,
    /// Longest waiting host, slowest step, and failures by cause. Null if the internal component that tracks hosts
    /// does not respond.
    pub overview: Option<FleetOverview>,
    /// Status of the other instances that have answered. Only in the HTTP API of a cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<StatusReport>,
    /// The health summary of this instance and `others`.
    #[serde(rename = "verdict", default)]
    pub health_summary: Option<HealthSummary>,
}

/// Configuration of an instance.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct ConfigReply {
    /// Identity of the instance.
    pub instance: String,
    /// All configuration keys with their active values. For secrets, only whether they are set.
    #[schema(value_type = Object)]
    pub config: Value,
}

/// One page of the hosts of an instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct HostsReport {
    /// Identity of the instance.
    pub instance: String,
    /// Hosts on this page.
    #[serde(flatten)]
    pub page: HostPage,
    /// Names of the pending hosts whose machine was removed, or may have been. Missing if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<String>,
    /// The names known to this instance that differ from one in `names` at most in case, whatever the other filters
    /// select. Missing if `names` has only patterns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spellings: Option<Vec<String>>,
    /// The hosts on all pages that a selector could not examine. Missing if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreadable_rows: Option<UnreadableRows>,
    /// True if rules produce the configuration. The cause and the step `helper` then refer to the rules.
    #[serde(default)]
    pub has_rules: bool,
}

/// State and history of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct HostReport {
    /// Identity of the instance.
    pub instance: String,
    /// Name of the server.
    pub host: String,
    /// Current state. Null if the host has left and only its history is known.
    pub now: Option<HostView>,
    /// Attempt in progress. Null if there is none.
    pub running: Option<ExplainedAttempt>,
    /// Finished attempts, oldest first. Old attempts are deleted.
    pub history: Vec<ExplainedAttempt>,
    /// The server's version and facts, and the configuration it received. Null if they are not known.
    #[serde(default)]
    pub details: Option<ServerDetails>,
    /// Result of the last preflight check. Null unless the server has been provisioned.
    #[serde(rename = "rehearsal", default)]
    pub preflight: Option<PreflightResult>,
    /// The server can be renewed if all of these are true. Empty unless the server has been provisioned and the
    /// instance has a fleet connection.
    #[serde(default)]
    pub conditions: Vec<RenewalCondition>,
    /// The reprovision request that is waiting for this server. Missing if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting_request: Option<WaitingRequest>,
    /// Fingerprint of the SSH host key that was verified at the last provisioning. Null if none was verified.
    #[serde(default)]
    pub proven_key: Option<String>,
    /// Which failed renewals can be rolled back, and what limits the rollback. Null without `renewal.put_back`.
    #[serde(default)]
    pub protection: Option<String>,
    /// Null unless the server started with clock skew within the last day, and has not responded since.
    #[serde(default)]
    pub clock_skew: Option<ClockSkew>,
    /// True if the machine that is pending under this name was removed, or may have been.
    #[serde(default)]
    pub removed: bool,
    /// True if rules produce the configuration. The cause and the step `helper` then refer to the rules.
    #[serde(default)]
    pub has_rules: bool,
}

impl HostReport {
    /// Whether this attempt was needed because the server returned to provisioning mode after a successful one.
    pub(crate) fn came_back_before(&self, attempt: &AttemptRecord) -> bool {
        let before =
            self.history.iter().map(|other| &other.record).rfind(|other| other.began_ms < attempt.began_ms);
        attempt.attempt > 1 && before.is_some_and(|before| before.ending == AttemptResult::Provisioned)
    }
}

/// Rejects a cause that no failure or preflight check has, unless it is in `also_valid`. An empty cause selects all
/// servers.
pub(super) fn check_cause(cause: Option<&str>, also_valid: &[&'static str]) -> Result<(), ApiError> {
    let Some(cause) = cause else { return Ok(()) };
    let of_preflight = || PreflightReason::ALL.iter().map(|reason| reason.name());
    let causes = || FailureReason::selectors().chain(of_preflight()).chain(also_valid.iter().copied());
    let is_known = causes().any(|known| known == cause);
    if is_known || cause.is_empty() {
        return Ok(());
    }

    if let Some(refusal) = super::removed_names::refusal("cause", cause) {
        return bad_input("/cause", refusal);
    }

    let advice = match near(cause, causes()) {
        Some(near) => format!("did you mean `{near}`?"),
        None => "`quartermaster status` shows the causes".to_owned(),
    };
    bad_input("/cause", format!("there is no such cause; {advice}"))
}

/// If the `cause` of a query is the reason of a renewal condition, also selects the running servers with that reason.
fn with_conditions(api: &ApiContext, query: HostQuery) -> HostQuery {
    let is_of_condition =
        |cause: &&str| CONDITION_REASONS.contains(cause) || PreflightReason::from_name(cause).is_some();
    let Some(reason) = query.cause.as_deref().filter(is_of_condition) else { return query };

    let checked_with_cause = Arc::new(api.tracker.forecaster.with_condition(reason));
    HostQuery { checked_with_cause, ..query }
}

/// Rejects names and patterns that no server can match, as `diff` does.
fn check_names(names: &[String]) -> Result<(), ApiError> {
    if names.len() > MAX_NAMES {
        return bad_input(
            "/names",
            format!("the list has more than {MAX_NAMES} names: use a pattern such as `web*`"),
        );
    }
    Selection::among(&BTreeSet::new(), names).map(drop)
}

async fn ping(api: Arc<ApiContext>, _: NoFields) -> Result<PingReply, ApiError> {
    Ok(PingReply {
        instance: api.instance.clone(),
        site: api.site.clone(),
        version: env!("CARGO_PKG_VERSION"),
        role: api.ready().role,
        instances: api.listeners.names(),
    })
}

async fn status(api: Arc<ApiContext>, _: NoFields) -> Result<StatusReply, ApiError> {
    // With an empty set, `catch_up` runs no preflight check. It only marks the results that a changed file has made
    // stale.
    let none = std::collections::BTreeSet::new();
    let (overview, deferral, _) = tokio::join!(
        tokio::time::timeout(OVERVIEW_TIMEOUT, api.scheduler.overview()),
        tokio::time::timeout(OVERVIEW_TIMEOUT, api.deferral()),
        api.tracker.forecaster.catch_up(&none, OVERVIEW_TIMEOUT),
    );

    let mut overview = overview.ok().and_then(Result::ok);
    if let Some(overview) = &mut overview {
        for group in &mut overview.failures {
            drop_helper_output(&mut group.example);
        }
    }

    let status = StatusReport { deferral: deferral.ok().flatten(), ..api.status() };
    // The other instances have not been asked.
    Ok(StatusReply { status, overview, others: Vec::new(), health_summary: None }.with_health_summary(false))
}

async fn overview(api: Arc<ApiContext>, _: NoFields) -> Result<FleetOverview, ApiError> {
    Ok(api.scheduler.overview().await?)
}

async fn config(api: Arc<ApiContext>, _: NoFields) -> Result<ConfigReply, ApiError> {
    Ok(ConfigReply { instance: api.instance.clone(), config: api.config.clone() })
}

async fn hosts(
    api: Arc<ApiContext>,
    mut query: HostQuery,
    audience: Audience,
) -> Result<HostsReport, ApiError> {
    let selectors = parse_selectors(&query.select, audience)?;
    check_names(&query.names)?;
    check_cause(query.cause.as_deref(), &CONDITION_REASONS)?;

    query.expires_within.as_deref().map(expiry_time).transpose()?;
    if query.outdated {
        // The preflight checks get half of the usual time, because the requester may be another instance, which only
        // waits for one second.
        query.outdated_servers = Arc::new(super::diff::outdated(&api, PREFLIGHT_BUDGET / 2).await?);
    }

    let spellings = api.spellings(&query.names).await?;
    let mut query = with_conditions(&api, query);
    let mut unreadable_rows = None;
    if !selectors.is_empty() {
        // The selectors come last, so that the inventory is only asked about servers that pass the other filters.
        let candidates =
            api.scheduler.matching_names(HostQuery { select: Vec::new(), ..query.clone() }).await?;
        let selected = api.select(&selectors, candidates, query.after.is_some()).await?;
        unreadable_rows = UnreadableRows::of(&selected);
        query.selected_servers = Arc::new(selected.hosts);
    }

    let mut page = api.scheduler.hosts(query).await?;
    for host in &mut page.hosts {
        drop_helper_output(host);
    }

    let removed = api.removed_among(&page.hosts);
    Ok(HostsReport {
        instance: api.instance.clone(),
        page,
        removed,
        spellings,
        unreadable_rows,
        has_rules: api.tracker.has_rules(),
    })
}

/// Parses the field `expires_within` of a request, such as `7d`.
pub(super) fn expiry_time(time: &str) -> Result<Duration, ApiError> {
    quartermaster_common::duration::parse_duration(time)
        .or_else(|error| bad_input("/expires_within", error.to_string()))
}

/// Removes the helper's output from a failure, because it could make a list of hosts too large for the broker.
/// `host` returns the output for a single server.
fn drop_helper_output(host: &mut HostView) {
    if let Some(failure) = &mut host.failure {
        failure.helper = None;
    }
}

async fn host(api: Arc<ApiContext>, HostName { name }: HostName) -> Result<HostReport, ApiError> {
    let identity = identity(&name)?;
    let scheduler = &api.scheduler;
    let now = api.scheduler.host(identity.clone()).await?;
    let running = if now.is_some() { scheduler.running(identity.clone()).await? } else { None };
    let history = api.journal.explained_history(&identity);
    if now.is_none() && history.is_empty() {
        return Err(ApiError::UnknownHost { name });
    }

    let details = api.journal.details(&identity);
    let preflight = api.tracker.forecaster.of(&identity);
    let (proven_key, protection) = api.tracker.host_key_and_rollback_note(&identity);
    Ok(HostReport {
        instance: api.instance.clone(),
        host: name,
        removed: now.as_ref().is_some_and(|host| api.may_be_removed(host)),
        now,
        running: running.map(Into::into),
        history,
        details,
        preflight,
        conditions: api.tracker.forecaster.conditions(&identity),
        waiting_request: api.tracker.renewal.waiting_request(&identity),
        proven_key,
        protection,
        clock_skew: api.tracker.clock_skew_of(&identity),
        has_rules: api.tracker.has_rules(),
    })
}

/// Parses the field `name` of a request.
pub(super) fn identity(name: &str) -> Result<Identity, ApiError> {
    Identity::parse(name).or_else(|error| bad_input("/name", error.to_string()))
}

async fn drain(api: Arc<ApiContext>, _: NoFields, _: Reason) -> Result<ChangeEffect, ApiError> {
    let was_draining = api.control.state().draining;
    api.control.drain();
    // Canceling this token starts the shutdown.
    api.drain.cancel();

    let text = match api.scheduler.snapshot().counts.provisioning + api.tracker.reprovisioned() {
        0 => "the instance exits now, because no server is in progress".to_owned(),
        count => format!("the instance exits once it has finished {} in progress", super::servers(count)),
    };
    Ok(ChangeEffect::from(!was_draining).saying(text))
}

async fn discover(api: Arc<ApiContext>, _: NoFields, _: Reason) -> Result<ChangeEffect, ApiError> {
    let state = api.control.state();
    // On standby, during a drain or after an operator's pause, the discovered servers would not be provisioned.
    if !state.admits() {
        return Err(ApiError::NotNow { state: run_state_view(&state).text });
    }

    (api.start_discovery)()?;
    Ok(ChangeEffect::from(true)
        .saying("discovery started; `quartermaster hosts` lists the servers that answer"))
}

async fn retry(api: Arc<ApiContext>, request: RetryRequest, _: Reason) -> Result<ChangeEffect, ApiError> {
    match (request.name, request.cause) {
        (Some(_), None) if request.names.is_some() => bad_input("/names", "this field requires `cause`"),
        (Some(name), None) => retry_host(&api, name).await,
        (None, Some(cause)) if !cause.is_empty() => {
            check_cause(Some(&cause), &[])?;
            let among = request.names.as_deref().map(exact_names).transpose()?;
            api.tracker.reload_providers();
            let retried = api.scheduler.retry_cause(&cause, among.as_ref()).await?;

            let is_of_running = retried.hosts == 0 && PreflightReason::from_name(&cause).is_some();
            let warning = is_of_running.then(|| {
                format!(
                    "`{cause}` is a preflight check result of running servers, but `retry` only applies to \
                     servers in provisioning mode. To repeat the preflight checks, run `quartermaster diff`"
                )
            });
            Ok(ChangeEffect { warning, retried: Some(retried), ..(retried.hosts > 0).into() })
        }
        (None, Some(_)) => bad_input("/cause", "the value is empty"),
        (None, None) => bad_input(
            "/name",
            "this field is missing: specify a server name, or a `cause` to retry all servers that \
                fail with it",
        ),
        (Some(_), Some(_)) => bad_input("/cause", "specify either `name` or `cause`"),
    }
}

fn exact_names(names: &[String]) -> Result<BTreeSet<Identity>, ApiError> {
    let parsed: Result<_, _> = names.iter().map(|name| Identity::parse(name)).collect();
    parsed.or_else(|error| bad_input("/names", error.to_string()))
}

async fn retry_host(api: &ApiContext, name: String) -> Result<ChangeEffect, ApiError> {
    let scheduler = &api.scheduler;
    let host = identity(&name)?;
    let state = api.scheduler.host(host.clone()).await?.map(|view| view.state);
    let is_in_service = state == Some(HostState::Serving);

    // A server in service that the scheduler still tracks is retried anyway, because it may have returned to
    // provisioning mode unnoticed.
    api.tracker.reload_providers();
    let is_retried = scheduler.retry(host).await?;
    if !is_retried && !is_in_service {
        return Err(ApiError::UnknownHost { name });
    }

    let warning = is_in_service.then(|| {
        format!(
            "{name} was last seen in service, but `retry` only applies to servers in provisioning mode. \
             To provision it again, run `quartermaster reprovision {name} --reason REASON`"
        )
    });
    let text = match state {
        _ if !is_retried => format!("{name} was not retried"),
        Some(HostState::Waiting) => format!("{name} is already queued for an attempt"),
        Some(HostState::Provisioning) => format!("{name} is already being provisioned"),
        Some(HostState::Unconfirmed) => {
            format!(
                "retry queued, but {name} has not answered since its restart, and a retry only reaches a server in \
                 provisioning mode. To put it into that mode, log in to it, {RESET_SERVER}"
            )
        }
        _ => format!("{name} is queued for a new attempt"),
    };
    Ok(ChangeEffect { warning, ..is_retried.into() }.saying(text))
}
