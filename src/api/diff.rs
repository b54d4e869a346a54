//! The queries about configuration drift. `diff` runs preflight checks, which compare what servers have with what
//! they would get now. `snapshots` returns the encrypted inputs of those checks, for commands that run them locally
//! (`diff --rules`, `helper test`).
//!
//! `hosts --outdated` and `reprovision` also use the selection of servers in this file. Responses come in pages, so
//! that each fits into a NATS message and arrives before its timeout.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_actors::admission::NameBinding;
use quartermaster_actors::model::{PreflightGroup, PreflightReason, SelectedServers};
use quartermaster_actors::preflight::{ConfirmedDestinations, CredentialTerm};
use quartermaster_actors::snapshot::SealedSnapshot;
use quartermaster_proto::choria::Identity;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use super::operation::{Operation, bad_input};
use super::selectors::{Audience, parse_selectors};
use super::{ApiContext, ApiError, UnreadableRows};

/// The twin of `diff` that may select by column, and has the diffs of policies.
pub(crate) const ADMIN_DIFF: &str = "admin_diff";
/// The time that one request may spend on preflight checks.
pub(super) const PREFLIGHT_BUDGET: Duration = Duration::from_millis(1200);
/// Preflight checks run in batches, and may query an external inventory or run the helper. If no batch ends within
/// `PREFLIGHT_BUDGET`, a page has this many servers and may take `SLOW_PAGE_WITHIN`.
const SLOW_PAGE_SIZE: usize = 8;
pub(crate) const SLOW_PAGE_WITHIN: Duration = Duration::from_secs(80);
/// Maximum number of servers on a page.
const MAX_PAGE: usize = 2048;
/// How long `diff` waits for authorization checks, in which servers say whether they would accept a reprovision
/// request.
const AUTHORIZATION_TIMEOUT: Duration = Duration::from_millis(700);
/// `diff` fetches current facts if it is asked about at most this many servers.
const MAX_SERVERS_FOR_FRESH_FACTS: usize = 16;
/// Half of what brokers accept by default, in bytes.
pub(super) const MAX_PAGE_BYTES: usize = 512 << 10;

/// Failures of an external inventory or helper that leave a server without a configuration to compare.
pub(super) const REASONS_WITHOUT_COMPARISON: [(PreflightReason, &str); 2] = [
    (PreflightReason::LookupFailed, "the inventory lookup failed"),
    (PreflightReason::HelperFails, "the helper failed"),
];
const WITHOUT_DRY_RUNS: (PreflightReason, &str) = (
    PreflightReason::HelperDecides,
    "the configuration comes from a helper, and `helper_dry_run` is not set or \
        has no effect",
);

pub(super) fn operations() -> [Operation; 3] {
    let of_diff = "Show configuration drift, and where reprovisioning would fail";
    let of_admin_diff =
        "Show configuration drift with the diffs of policies, also by columns of the inventory";
    let of_snapshots = "Return the encrypted facts of servers, for `diff --rules` and `helper test`";
    [
        Operation::query("diff", of_diff, &["/diff"], |api, request| diff(api, request, Audience::Readers)),
        Operation::query(ADMIN_DIFF, of_admin_diff, &[], |api, request| diff(api, request, Audience::Admins))
            .for_admins(),
        Operation { is_command: false, ..Operation::query("snapshots", of_snapshots, &[], snapshots) },
    ]
}

/// Selects one page of the servers that have been configured, ordered by name.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
struct DiffRequest {
    /// Only these servers. `*` is a wildcard.
    names: Vec<String>,
    /// Only servers that match these selectors: `network=NAME`, `label.NAME=VALUE` or, for admins, `row.COLUMN=VALUE`.
    /// `!=` negates.
    select: Vec<String>,
    /// Only servers whose name sorts after this one, such as `next` of the previous page.
    #[schema(max_length = 255)]
    after: Option<String>,
    /// Maximum number of servers. A page may have fewer, although more follow.
    #[schema(maximum = 2048)]
    most: Option<usize>,
}

/// One page of preflight check results.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct DiffPage {
    /// Identity of the instance.
    pub instance: String,
    /// True if this is the instance that reprovisions hosts.
    pub is_responsible: bool,
    /// True if other instances have hosts that this one does not know.
    pub is_partial: bool,
    /// Number of selected hosts on all pages.
    pub total: usize,
    /// Names and patterns that match no host that has been configured.
    pub missing: Vec<String>,
    /// The hosts on all pages that a selector could not examine. Missing if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreadable_rows: Option<UnreadableRows>,
    /// What is wrong with the instance's files, such as changed rules that are not in use because of errors.
    pub warnings: Vec<String>,
    /// Changed files that the instance has not loaded. While there are any, no host is known to be up to date.
    #[serde(default)]
    pub unapplied: Vec<String>,
    /// The results on this and all further pages are later than this Unix time in milliseconds.
    #[serde(default)]
    pub since_ms: Option<i64>,
    /// Hosts on this page, grouped by what was found.
    pub groups: Vec<PreflightGroup>,
    /// The `after` of the next page. Null on the last one.
    pub next: Option<String>,
}

/// Either `name`, or one page as for `diff`.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
struct SnapshotsRequest {
    /// The latest attempt of this server, even if it has failed.
    name: Option<String>,
    /// Only these servers. `*` is a wildcard.
    names: Vec<String>,
    /// Only servers that match these selectors of networks and labels.
    select: Vec<String>,
    /// Only servers whose name sorts after this one.
    #[schema(max_length = 255)]
    after: Option<String>,
    /// True to leave out the field `facts` of the hosts on this page.
    without_facts: bool,
}

/// One page of encrypted facts.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct SnapshotsPage {
    /// Identity of the instance.
    pub instance: String,
    /// The instance's state directory, which contains the decryption key unless the configuration names one.
    #[schema(value_type = Option<String>)]
    pub state_dir: Option<PathBuf>,
    /// Hosts on this page.
    pub hosts: Vec<HostSnapshot>,
    /// The undeclared brokers and SRV domains that confirmed servers use. Only on the first page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub confirmed_destinations: Option<ConfirmedDestinations>,
    /// The `after` of the next page. Null on the last one.
    pub next: Option<String>,
}

/// The input of a host's preflight check.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct HostSnapshot {
    /// Name of the host.
    #[schema(value_type = String)]
    pub name: Identity,
    /// What the host reported and the configuration it received, encrypted. Null if the instance does not have them.
    #[schema(value_type = Option<String>)]
    snapshot: Option<SealedSnapshot>,
    /// Its encrypted facts, unless `snapshot` contains them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    facts: Option<String>,
    /// The times `began` and `expires` of its credentials, in Unix seconds. Missing if that is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub term: Option<CredentialTerm>,
    /// The host key binding of the name.
    #[schema(value_type = Object)]
    pub binding: NameBinding,
}

impl HostSnapshot {
    pub(crate) fn snapshot_with_facts(&self) -> Option<SealedSnapshot> {
        Some(self.snapshot.clone()?.with_encoded_facts(self.facts.as_deref()))
    }

    /// About the size of its JSON, in bytes.
    fn size(&self) -> usize {
        let encrypted = self.snapshot.as_ref().map_or(0, SealedSnapshot::size);
        encrypted + self.facts.as_ref().map_or(0, String::len) + json_size(&(&self.name, &self.binding))
    }
}

/// The servers that names and patterns select.
#[derive(Default)]
pub(super) struct Selection {
    pub hosts: BTreeSet<Identity>,
    /// The names and patterns that match no server.
    pub missing: Vec<String>,
}

impl Selection {
    pub(crate) fn among(known: &BTreeSet<Identity>, patterns: &[String]) -> Result<Self, ApiError> {
        let mut selection = Self::default();
        for pattern in patterns {
            // A pattern is valid if it is a valid name with a letter in place of each `*`.
            let name = Identity::parse(&pattern.replace('*', "x"))
                .or_else(|error| bad_input("/names", error.to_string()))?;
            let matching: Vec<_> = if pattern.contains('*') {
                known.iter().filter(|host| host.matches(pattern)).collect()
            } else {
                known.get(&name).into_iter().collect()
            };

            if matching.is_empty() {
                selection.missing.push(pattern.clone());
            }
            selection.hosts.extend(matching.into_iter().cloned());
        }
        Ok(selection)
    }

    /// Selects among the servers that have been configured. Without patterns, it selects all of them.
    async fn of_configured(api: &ApiContext, patterns: &[String]) -> Result<Self, ApiError> {
        // Just after a start, the servers that other instances have configured may not have been read yet.
        api.tracker.store.wait_until_read().await.map_err(ApiError::not_now)?;

        let known = api.tracker.forecaster.servers();
        if patterns.is_empty() { Ok(known.into()) } else { Self::among(&known, patterns) }
    }

    /// Keeps the servers that match the field `select`, and returns those whose rows can't be read.
    async fn narrow(
        &mut self,
        api: &ApiContext,
        select: &[String],
        audience: Audience,
        is_later_page: bool,
    ) -> Result<Option<UnreadableRows>, ApiError> {
        let selectors = parse_selectors(select, audience)?;
        let selected = api.select(&selectors, std::mem::take(&mut self.hosts), is_later_page).await?;

        let unreadable_rows = UnreadableRows::of(&selected);
        self.hosts = selected.hosts;
        Ok(unreadable_rows)
    }

    fn after<'a>(&'a self, name: Option<&'a str>) -> impl Iterator<Item = &'a Identity> {
        self.hosts.iter().skip_while(move |host| name.is_some_and(|name| host.as_str() <= name))
    }

    /// The `after` of the next page, given the last server of this one; `None` if no server follows.
    fn next(&self, last_on_page: Option<&Identity>) -> Option<String> {
        if last_on_page == self.hosts.last() {
            return None;
        }
        last_on_page.map(Identity::to_string)
    }
}

impl From<BTreeSet<Identity>> for Selection {
    fn from(hosts: BTreeSet<Identity>) -> Self {
        Self { hosts, missing: Vec::new() }
    }
}

/// The configured servers that match these selectors, for a page of the web UI.
pub(crate) async fn select_configured(
    api: &ApiContext,
    select: &[String],
    is_admin: bool,
) -> Result<SelectedServers, ApiError> {
    let selectors = parse_selectors(select, if is_admin { Audience::Admins } else { Audience::Readers })?;
    api.select(&selectors, api.tracker.forecaster.servers(), false).await
}

pub(super) fn json_size(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len())
}

async fn diff(api: Arc<ApiContext>, request: DiffRequest, audience: Audience) -> Result<DiffPage, ApiError> {
    let tracker = &api.tracker;
    let mut selection = Selection::of_configured(&api, &request.names).await?;
    let unreadable_rows = selection.narrow(&api, &request.select, audience, request.after.is_some()).await?;
    let unapplied = api.unapplied().await;
    let since_ms = Some(quartermaster_common::clock::unix_ms() - 1);
    let rest = selection.after(request.after.as_deref());
    let mut hosts: Vec<_> = rest.take(request.most.unwrap_or(MAX_PAGE)).cloned().collect();

    let fetched = if selection.hosts.len() <= MAX_SERVERS_FOR_FRESH_FACTS { hosts.as_slice() } else { &[] };
    tokio::join!(
        api.tracker.renewal.recheck_authorization(&hosts, AUTHORIZATION_TIMEOUT),
        api.tracker.forecaster.fetch_facts(fetched)
    );
    let warns_of_stored_facts = !fetched.is_empty() && !request.names.is_empty();

    let mut checked_count = tracker.forecaster.refresh(&hosts, PREFLIGHT_BUDGET).await;
    if checked_count == 0 {
        hosts.truncate(SLOW_PAGE_SIZE);
        checked_count = tracker.forecaster.refresh(&hosts, SLOW_PAGE_WITHIN).await;
    }
    if checked_count == 0 && !hosts.is_empty() {
        return Err(ApiError::Busy);
    }
    hosts.truncate(checked_count);

    // Halve the page until it fits into a message.
    let groups_of = |hosts: &[Identity]| match audience {
        Audience::Readers => tracker.forecaster.groups(hosts, usize::MAX),
        Audience::Admins => tracker.forecaster.groups_for_admins(hosts, usize::MAX),
    };
    let mut groups = groups_of(&hosts);
    while hosts.len() > 1 && json_size(&groups) > MAX_PAGE_BYTES {
        hosts.truncate(hosts.len() / 2);
        groups = groups_of(&hosts);
    }

    let mut warnings = [(api.warnings)(), api.tracker.forecaster.policy_warnings(&hosts)].concat();
    if warns_of_stored_facts {
        warnings.extend(api.tracker.forecaster.stored_facts_warnings(&hosts));
    }

    Ok(DiffPage {
        instance: api.instance.clone(),
        is_responsible: tracker.store.is_responsible(),
        is_partial: tracker.view().is_partial,
        total: selection.hosts.len(),
        next: selection.next(hosts.last()),
        missing: selection.missing,
        unreadable_rows,
        warnings,
        unapplied,
        since_ms,
        groups,
    })
}

async fn snapshots(api: Arc<ApiContext>, request: SnapshotsRequest) -> Result<SnapshotsPage, ApiError> {
    let began = tokio::time::Instant::now();
    let unreadable = |error| ApiError::not_now(format!("unable to return the stored server facts: {error}"));
    let entry = |name: &Identity, snapshot: Option<SealedSnapshot>| HostSnapshot {
        name: name.clone(),
        facts: snapshot.as_ref().and_then(SealedSnapshot::encoded_facts),
        snapshot,
        term: api.tracker.forecaster.credential_term(name),
        binding: api.tracker.store.admissions().map_or_default(|admissions| admissions.binding(name)),
    };
    let mut page = SnapshotsPage {
        instance: api.instance.clone(),
        state_dir: api.config.get("state_dir").and_then(Value::as_str).map(PathBuf::from),
        hosts: Vec::new(),
        confirmed_destinations: None,
        next: None,
    };

    if let Some(name) = &request.name {
        let name = super::operations::identity(name)?;
        page.hosts.push(entry(&name, api.tracker.latest_snapshot(&name).await.map_err(unreadable)?));
        return Ok(page);
    }

    // Pages are small, so listing the whole fleet for each would take longer than filling them.
    api.tracker.store.wait_until_read().await.map_err(ApiError::not_now)?;
    let after = request.after.as_deref().map(Identity::parse).transpose();
    let after = after.or_else(|error| bad_input("/after", error.to_string()))?;
    let examined = api.tracker.forecaster.servers_after(after.as_ref(), MAX_PAGE);
    let next_unexamined = examined.last().filter(|_| examined.len() == MAX_PAGE).map(Identity::to_string);

    let mut selection =
        if request.names.is_empty() { examined.into() } else { Selection::among(&examined, &request.names)? };
    selection.narrow(&api, &request.select, Audience::Readers, false).await?;
    page.confirmed_destinations =
        request.after.is_none().then(|| api.tracker.forecaster.confirmed_destinations());
    let mut size = 0;
    for name in &selection.hosts {
        let snapshot = if request.without_facts {
            api.tracker.snapshot_without_facts(name)
        } else {
            api.tracker.snapshot(name).await.map_err(unreadable)?
        };
        let host = entry(name, snapshot);
        size += host.size();
        page.hosts.push(host);
        // In a cluster, the facts of each server may need a request to JetStream.
        if size > MAX_PAGE_BYTES || began.elapsed() > PREFLIGHT_BUDGET {
            break;
        }
    }

    page.next = selection.next(page.hosts.last().map(|host| &host.name)).or(next_unexamined);
    Ok(page)
}

/// The servers whose configuration would change if they were reprovisioned now. Fails if the checks don't finish
/// within `timeout`, because a partial list would be mistaken for the whole.
pub(super) async fn outdated(api: &ApiContext, timeout: Duration) -> Result<BTreeSet<Identity>, ApiError> {
    let forecast = &api.tracker.forecaster;
    let all = Selection::of_configured(api, &[]).await?.hosts;

    let left = forecast.catch_up(&all, timeout).await;
    if left > 0 {
        return Err(preflight_unfinished_error(left));
    }

    // An empty list would claim that all servers are up to date, so fail if that is not known.
    let outdated = forecast.outdated();
    if outdated.is_empty() {
        require_applied(api).await?;
        for (reason, why) in REASONS_WITHOUT_COMPARISON.into_iter().chain([WITHOUT_DRY_RUNS]) {
            if !api.tracker.forecaster.with_reason(reason).is_empty() {
                return Err(drift_unknown_error(&format!("{why}; see `quartermaster diff`")));
            }
        }
    }
    Ok(outdated)
}

/// Fails while the instance has changed files that it has not loaded.
pub(super) async fn require_applied(api: &ApiContext) -> Result<(), ApiError> {
    api.unapplied().await.first().map_or(Ok(()), |why| Err(drift_unknown_error(why)))
}

fn drift_unknown_error(why: &str) -> ApiError {
    ApiError::not_now(format!("unable to determine which servers are outdated: {why}"))
}

pub(super) fn preflight_unfinished_error(left: usize) -> ApiError {
    let servers = super::servers(left);
    ApiError::not_now(format!(
        "still running preflight checks for {servers} after a configuration change: run \
         `quartermaster diff` first"
    ))
}
