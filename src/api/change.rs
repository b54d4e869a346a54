//! What all operations that change something have in common: the requester and the reason, the report, and the
//! audit log. `Operation::change` runs every such operation through `ApiContext::run_change`.
//!
//! An instance makes one change at a time, and rejects a change as busy if it waits too long for `change_lock`. A
//! change is audited after it was made, with its outcome. The audit record is appended to a file and published on a
//! NATS subject. If one of these fails, that affects neither the other nor the change. Invalid requests and the dry
//! runs of `forget` and `remove` are not audited.

use std::fs::OpenOptions;
use std::io;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use quartermaster_actors::admission::InvitationView;
use quartermaster_actors::broker::LinkError;
use quartermaster_actors::renewal::ReprovisionReceipt;
use quartermaster_actors::scheduler::RetriedHosts;
use quartermaster_common::clock::rfc3339;
use quartermaster_common::threads::{spawn, spawn_blocking};
use quartermaster_kit::text::escape_bounded;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::Semaphore;
use utoipa::ToSchema;

use super::operation::bad_input;
use super::report::{RunStateView, run_state_view};
use super::{
    ApiContext, ApiError, NewInvitation, RequestFields, SelectedHosts, UnreadableRows, selector_texts,
};

/// Maximum length of the requester's name, in characters.
pub(crate) const MAX_WHO: usize = 200;

/// How long a change waits for the previous one.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

const UNSAVED_WARNING: &str = "the change is in effect, but could not be saved to disk, so a restart of this \
    instance would lose it: check `state_dir` and its disk";

/// How a change was requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Via {
    /// Through the control service, addressed to this instance alone.
    Message,
    /// Through the control service, addressed to all instances.
    Broadcast,
    Web,
}

impl Via {
    /// The name in the audit log.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Message | Self::Broadcast => "message",
            Self::Web => "web",
        }
    }
}

/// Who requests a change, and why.
#[derive(Debug, Clone, PartialEq, Eq, ToSchema)]
pub(super) struct Reason {
    /// Person or tool that requests the change, in one line. Logged and audited.
    #[schema(min_length = 1, max_length = 200)]
    pub who: String,
    /// Reason for the change, in one line. Logged and audited.
    #[schema(min_length = 1, max_length = 1000)]
    pub why: String,
    /// Whether every instance was asked.
    #[schema(ignore)]
    pub is_for_all: bool,
}

impl Reason {
    /// Takes `who` and `why` out of a request. Fails if one is missing or contains a control character. The schema
    /// limits their length.
    pub(crate) fn take_from(fields: &mut RequestFields, via: Via) -> Result<Self, ApiError> {
        Ok(Self {
            who: take_line(fields, "who")?,
            why: take_line(fields, "why")?,
            is_for_all: via == Via::Broadcast,
        })
    }
}

fn take_line(fields: &mut RequestFields, name: &str) -> Result<String, ApiError> {
    let at = format!("/{name}");
    let value = fields.remove(name).unwrap_or_default();
    let text = value.as_str().unwrap_or_default().trim();

    if text.is_empty() {
        return bad_input(
            &at,
            "a value is required, because every change is logged with a name and a reason",
        );
    }
    if text.chars().any(char::is_control) {
        return bad_input(&at, "the value must not contain a line break or another control character");
    }
    Ok(text.to_owned())
}

/// What an operation has changed. [`ChangeReport`] describes the fields.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ChangeEffect {
    /// False if there was nothing to do.
    pub changed: bool,
    pub text: Option<String>,
    pub retried: Option<RetriedHosts>,
    pub reprovision: Option<ReprovisionReceipt>,
    pub forgotten: Option<usize>,
    pub would_forget: Option<SelectedHosts>,
    pub left_out: Option<SelectedHosts>,
    pub removed: Option<SelectedHosts>,
    pub would_remove: Option<SelectedHosts>,
    pub invited: Option<NewInvitation>,
    pub warning: Option<String>,
    pub unsaved: bool,
    pub unreadable_rows: Option<UnreadableRows>,
}

impl ChangeEffect {
    /// Says what the operation did, or why it did nothing.
    pub(super) fn saying(self, text: impl Into<String>) -> Self {
        Self { text: Some(text.into()), ..self }
    }

    /// Marks the change as one that a restart would lose, if `is_unsaved`.
    pub(super) fn unsaved_if(mut self, is_unsaved: bool) -> Self {
        if is_unsaved {
            let warnings = [Some(UNSAVED_WARNING.to_owned()), self.warning.take()];
            self.warning = Some(warnings.into_iter().flatten().collect::<Vec<_>>().join("; "));
            self.unsaved = true;
        }
        self
    }
}

impl From<bool> for ChangeEffect {
    fn from(changed: bool) -> Self {
        Self { changed, ..Self::default() }
    }
}

/// Result of a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct ChangeReport {
    /// Identity of the instance that made the change.
    pub instance: String,
    /// Name of the change, such as `pause` or `retry`.
    #[serde(rename = "verb")]
    pub operation: String,
    /// Names of the changed hosts, separated by spaces. Missing if the request names none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// What the change did, or why it did nothing, for people to read. Missing if another field has the result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub effect: Option<String>,
    /// Result of retrying all hosts that fail with one cause. Missing for other changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retried: Option<RetriedHosts>,
    /// Result of `reprovision`. Missing for other changes, and if another instance reprovisions the hosts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reprovision: Option<ReprovisionReceipt>,
    /// Number of hosts that `forget` has removed by a pattern or a filter. Missing for other changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forgotten: Option<usize>,
    /// Result of a dry run of `forget`. Missing otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub would_forget: Option<SelectedHosts>,
    /// The hosts that match, but that `forget` skips because they are between `configure` and their restart.
    /// Missing if there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub left_out: Option<SelectedHosts>,
    /// The hosts that `remove` has removed. Missing for other changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub removed: Option<SelectedHosts>,
    /// Result of a dry run of `remove`. Missing otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub would_remove: Option<SelectedHosts>,
    /// Result of `invite`. Missing for other changes, and if another instance generates the secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub invited: Option<NewInvitation>,
    /// The hosts that a selector could not examine. Missing if there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unreadable_rows: Option<UnreadableRows>,
    /// Why the change may not last. Missing if it is stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// True if the change is in effect, but a restart of the instance would lose it. Missing otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unsaved: bool,
    /// False if there was nothing to do, for example because the instance was already paused.
    pub changed: bool,
    /// Run state after the change.
    pub run_state: RunStateView,
    /// Number of hosts being provisioned. After a pause, they stop at the next safe point; during a drain, they are
    /// finished.
    pub in_flight: usize,
}

/// The parts of an [`AuditRecord`] that come from the request.
struct AuditedRequest {
    operation: &'static str,
    via: Via,
    who: String,
    why: String,
    host: Option<String>,
    cause: Option<String>,
    detail: Option<String>,
}

impl ApiContext {
    /// Waits for the previous change, makes this one, and logs and audits the result.
    pub(super) async fn run_change(
        &self,
        operation: &'static str,
        fields: &RequestFields,
        Reason { who, why, .. }: Reason,
        via: Via,
        changing: impl Future<Output = Result<impl Into<ChangeEffect>, ApiError>>,
    ) -> Result<ChangeReport, ApiError> {
        let result: Result<ChangeEffect, _> =
            match tokio::time::timeout(LOCK_TIMEOUT, self.change_lock.lock()).await {
                Ok(_guard) => changing.await.map(Into::into),
                Err(_) => Err(ApiError::Busy),
            };

        let outcome = match result {
            Ok(ChangeEffect { changed: true, .. }) => "done",
            Ok(_) => "nothing_to_do",
            // Not recorded: an invalid request may contain anything, and changed nothing.
            Err(error @ ApiError::BadInput { .. }) => return Err(error),
            Err(ref error) => error.code(),
        };
        let host = selected_names(fields);
        let cause = selection_cause(fields);

        // These dry runs are not recorded, because a record would read as if the servers were gone.
        if matches!(operation, "forget" | "remove") && is_set(fields, "dry_run") {
            return Ok(self.change_report(operation, host, result?));
        }

        let detail = audit_detail(fields, result.as_ref().ok());
        self.log_and_audit(
            AuditedRequest { operation, via, who, why, host: host.clone(), cause, detail },
            outcome,
        )
        .await;

        Ok(self.change_report(operation, host, result?))
    }

    /// Waits for the journal, and returns whether its disk has failed, so that a restart would lose a change of the
    /// servers' records. A cluster has its records in a bucket.
    pub(super) async fn would_lose_records(&self) -> bool {
        !self.tracker.store.is_shared() && self.is_journal_failing().await
    }

    /// Waits for the journal, and returns whether its disk has failed or doesn't respond.
    pub(super) async fn is_journal_failing(&self) -> bool {
        tokio::time::timeout(WRITE_TIMEOUT, self.journal.flush_and_check_failure()).await.unwrap_or(true)
    }

    /// Logs and audits a change that was denied, because the requester only has the role of a reader. The fields
    /// have not been validated, so they are escaped and truncated.
    pub(crate) async fn note_refusal(
        &self,
        operation: &'static str,
        fields: &RequestFields,
        who: &str,
        via: Via,
    ) {
        let bounded = |text: &str| escape_bounded(text, MAX_WHO);
        let why = fields.get("why").and_then(Value::as_str).unwrap_or_default();

        let request = AuditedRequest {
            operation,
            via,
            who: bounded(who),
            why: bounded(why),
            host: selected_names(fields).as_deref().map(bounded),
            cause: selection_cause(fields).as_deref().map(bounded),
            detail: None,
        };
        self.log_and_audit(request, "forbidden").await;
    }

    async fn log_and_audit(&self, request: AuditedRequest, outcome: &'static str) {
        let AuditedRequest { operation, via, who, why, host, cause, detail } = request;
        let id = uuid::Uuid::new_v4().to_string();
        let via = via.as_str();
        let run_state = run_state_view(&self.control.state()).text;
        tracing::info!(
            component = "control",
            host,
            cause,
            detail,
            who,
            why,
            via,
            outcome,
            id,
            "{who} requested {operation}: {outcome}; now {run_state}"
        );

        let record = AuditRecord {
            format: FORMAT,
            time: rfc3339(quartermaster_common::clock::now().seconds()),
            id,
            instance: self.instance.clone(),
            site: self.site.clone(),
            via,
            operation,
            host,
            cause,
            detail,
            who,
            why,
            outcome,
            run_state,
        };
        self.audit.record(&record).await;
    }

    fn change_report(&self, operation: &str, host: Option<String>, effect: ChangeEffect) -> ChangeReport {
        let ChangeEffect {
            changed,
            text,
            retried,
            reprovision,
            forgotten,
            would_forget,
            left_out,
            removed,
            would_remove,
            invited,
            warning,
            unsaved,
            unreadable_rows,
        } = effect;
        ChangeReport {
            instance: self.instance.clone(),
            operation: operation.to_owned(),
            host,
            effect: text,
            retried,
            reprovision,
            forgotten,
            would_forget,
            left_out,
            removed,
            would_remove,
            invited,
            warning,
            unsaved,
            unreadable_rows,
            changed,
            run_state: run_state_view(&self.control.state()),
            in_flight: self.scheduler.snapshot().counts.provisioning,
        }
    }
}

fn text_field<'a>(fields: &'a RequestFields, name: &str) -> Option<&'a str> {
    fields.get(name)?.as_str()
}

fn is_set(fields: &RequestFields, flag: &str) -> bool {
    fields.get(flag) == Some(&Value::Bool(true))
}

/// The names of the hosts that a change is about, separated by spaces.
fn selected_names(fields: &RequestFields) -> Option<String> {
    if let Some(name) = text_field(fields, "name") {
        return Some(name.to_owned());
    }

    let names = fields.get("names")?.as_array()?;
    Some(names.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(" "))
}

/// The cause, expiry or state by which a change selects its hosts.
fn selection_cause(fields: &RequestFields) -> Option<String> {
    if let Some(cause) = text_field(fields, "cause") {
        Some(cause.to_owned())
    } else if let Some(time) = text_field(fields, "expires_within") {
        Some(format!("expires within {}", time.escape_debug()))
    } else {
        text_field(fields, "state").map(str::to_owned)
    }
}

/// What a change has granted or canceled, such as a name for the machine with a host key, or an invitation with
/// which new machines join. `effect` is `None` if the change has failed.
fn audit_detail(fields: &RequestFields, effect: Option<&ChangeEffect>) -> Option<String> {
    let mut parts = Vec::new();
    if let Some(key) = text_field(fields, "key") {
        parts.push(format!("key {}", key.escape_debug()));
    }
    if let Some(id) = text_field(fields, "id") {
        parts.push(format!("invitation {}", id.escape_debug()));
    }
    if is_set(fields, "without_key") {
        parts.push("without key".to_owned());
    }

    if let Some(invited) = effect.and_then(|effect| effect.invited.as_ref()) {
        let InvitationView { id, uses, expires, labels, .. } = &invited.invitation;
        parts.push(format!("invitation {id}, {uses} uses until {}, labels {labels:?}", rfc3339(*expires)));
    } else if let Some(labels) = fields.get("labels") {
        parts.push(format!("labels {labels}"));
    }
    parts.extend(flags(fields));
    parts.extend(selector_texts(fields).map(|selector| format!("select {}", selector.escape_debug())));
    if let Some(limit) = fields.get("max_failures").and_then(Value::as_u64) {
        parts.push(format!("max failures {limit}"));
    }

    if let Some(removed) = effect.and_then(|effect| effect.removed.as_ref())
        && removed.hosts > 0
    {
        let names: Vec<_> = removed.names.iter().map(String::as_str).collect();
        parts.push(format!("removed {}", names.join(" ")));
    }

    (!parts.is_empty()).then(|| parts.join(", "))
}

/// The options that select servers, skip checks or change the effect.
fn flags(fields: &RequestFields) -> Option<String> {
    let mut flags = vec!["all", "outdated", "force", "revoke", "ephemeral"];
    flags.retain(|flag| is_set(fields, flag));
    (!flags.is_empty()).then(|| flags.join(" "))
}

/// Describes the result of retrying all servers that fail with one cause, without a final period.
pub(crate) fn retry_summary(retried: RetriedHosts) -> String {
    let RetriedHosts { hosts, undecided, unfinished } = retried;
    let tried = match hosts {
        0 if undecided == 0 => return "no server is failing with this cause".to_owned(),
        0 => "no server is being retried".to_owned(),
        1 => "1 server is being retried".to_owned(),
        many => format!("{many} servers are being retried"),
    };
    let decide = match undecided {
        0 => String::new(),
        1 => "; 1 needs your decision: retry or forget it by name".to_owned(),
        many => format!("; {many} need your decision: retry or forget each by name"),
    };
    let repeat =
        if unfinished { "; there may be more, because the instance was too busy: try again" } else { "" };

    format!("{tried}{decide}{repeat}")
}

pub(crate) const AUDIT_FILE: &str = "audit.log";
/// Version of the records' format. Records without a version have the same fields. The file is only appended to,
/// never read.
const FORMAT: u64 = 2;
/// Only the owner and the group can read the file.
const MODE: u32 = 0o640;
/// Maximum number of records being published at a time. Further records are not published, and a warning is logged.
const MAX_PUBLISHING: usize = 64;
/// How long a change waits for its record to be written. After that, writing continues in the background.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// Audit record of a requested change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct AuditRecord {
    /// Version of the record's format.
    pub format: u64,
    /// Time of the record, in RFC 3339 format and UTC.
    pub time: String,
    /// Unique ID of the record, the same in the audit file and in the published message.
    pub id: String,
    /// Identity of the instance.
    pub instance: String,
    /// Deployment name (`site`) of the instance. May be empty.
    pub site: String,
    /// How the change was requested: `message` (control service) or `web`.
    pub via: &'static str,
    /// Requested change, such as `pause`.
    #[serde(rename = "verb")]
    pub operation: &'static str,
    /// Names of the hosts to change, separated by spaces. Missing if the request names none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// Failure cause or time until expiry, if the hosts are selected by it. Missing for other changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// The key, labels, invitation, flags and selectors of the change, and the names that it has removed. Missing if it has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// Person or tool that requested the change.
    pub who: String,
    /// Reason for the change.
    pub why: String,
    /// `done`, `nothing_to_do` or an error code, such as `forbidden` for the command of a reader.
    pub outcome: &'static str,
    /// Run state after the change, as text.
    pub run_state: String,
}

/// Publishes a record, encoded as JSON.
pub(crate) type AuditPublisher =
    Arc<dyn Fn(Bytes) -> BoxFuture<'static, Result<(), LinkError>> + Send + Sync>;

/// Writes and publishes audit records.
pub struct Audit {
    file: Option<PathBuf>,
    publisher: Option<AuditPublisher>,
    permits: Arc<Semaphore>,
}

impl Audit {
    /// Without `state_dir`, no file is written. Without a publisher, nothing is published.
    pub fn new(state_dir: Option<&Path>, publisher: Option<AuditPublisher>) -> Self {
        let file = state_dir.map(|dir| dir.join(AUDIT_FILE));
        Self { file, publisher, permits: Arc::new(Semaphore::new(MAX_PUBLISHING)) }
    }

    /// Writes and publishes a record. Errors are only logged, so that a full disk doesn't prevent a change.
    pub async fn record(&self, record: &AuditRecord) {
        let Ok(json) = serde_json::to_vec(record) else { return };
        let id = record.id.as_str();

        if let Some(publisher) = &self.publisher {
            self.publish(publisher, Bytes::from(json.clone()), id);
        }

        if let Some(file) = self.file.clone() {
            let path = file.display().to_string();
            let write = spawn_blocking(move || append(&file, json));
            let why = match tokio::time::timeout(WRITE_TIMEOUT, write).await {
                Ok(Ok(Ok(()))) => return,
                Ok(Ok(Err(error))) => error.to_string(),
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("the write took longer than {WRITE_TIMEOUT:?}"),
            };
            tracing::error!(
                component = "control",
                id,
                "An audit record could not be written to {path}: {why}"
            );
        }
    }

    /// Publishes in the background, so that a change never waits for the broker.
    fn publish(&self, publisher: &AuditPublisher, json: Bytes, id: &str) {
        let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() else {
            tracing::warn!(
                component = "control",
                id,
                "An audit record was not published: too many records are \
                waiting to be sent"
            );
            return;
        };

        let publishing = publisher(json);
        let id = id.to_owned();
        spawn(async move {
            if let Err(error) = publishing.await {
                tracing::warn!(component = "control", id, "An audit record could not be published: {error}");
            }
            drop(permit);
        });
    }

    /// Waits until all records are published, for `limit` at most.
    pub async fn settled(&self, limit: Duration) {
        let all = u32::try_from(MAX_PUBLISHING).unwrap_or(u32::MAX);
        // Ignore the timeout: a broker that can't be reached must not delay the stop.
        drop(tokio::time::timeout(limit, self.permits.acquire_many(all)).await);
    }
}

/// Appends a line. Opens the file each time, so that log rotation needs no signal.
fn append(path: &Path, mut line: Vec<u8>) -> io::Result<()> {
    line.push(b'\n');
    OpenOptions::new().append(true).create(true).mode(MODE).open(path)?.write_all(&line)
}
