//! The audit log: records every change in a file and publishes it on a subject, independently of each other.

use std::fmt;
use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::Serialize;
use tokio::sync::Semaphore;
use utoipa::ToSchema;

/// File name in `state_dir`.
const FILE: &str = "audit.log";
/// Only the owner and the group can read the file.
const MODE: u32 = 0o640;
/// Maximum number of records being published at a time. Further records are not published, and a warning is logged.
const MAX_PUBLISHING: usize = 64;
/// How long a change waits for its record to be written. After that, writing continues in the background.
const WRITE_LIMIT: Duration = Duration::from_secs(2);

/// Audit record of a requested change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct AuditRecord {
    /// Time of the record, in RFC 3339 format and UTC.
    pub time: String,
    /// Unique ID of the record, the same in the audit file and in the published message.
    pub id: String,
    /// Identity of the instance.
    pub instance: String,
    /// Site of the instance. May be empty.
    pub site: String,
    /// How the change was requested: `message` (control service) or `web`.
    pub via: &'static str,
    /// Requested change, such as `pause`.
    pub verb: &'static str,
    /// Names of the hosts to change, separated by spaces. Missing if the request names none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// Failure cause or time until expiry, if the hosts are selected by it. Missing for other changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// Person or program that requested the change.
    pub who: String,
    /// Reason for the change.
    pub why: String,
    /// `done`, `nothing_to_do` or an error code.
    pub outcome: &'static str,
    /// Run state after the change, as text.
    pub run_state: String,
}

/// Publishes a record, encoded as JSON.
pub type AuditPublisher = Arc<dyn Fn(Bytes) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Writes and publishes audit records. Cheap to clone.
#[derive(Clone)]
pub struct Audit {
    file: Option<Arc<PathBuf>>,
    publisher: Option<AuditPublisher>,
    permits: Arc<Semaphore>,
}

impl fmt::Debug for Audit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Audit").field("file", &self.file).finish_non_exhaustive()
    }
}

impl Audit {
    /// Without `state_dir`, no file is written. Without a publisher, nothing is published.
    pub fn new(state_dir: Option<&Path>, publisher: Option<AuditPublisher>) -> Self {
        let file = state_dir.map(|dir| Arc::new(dir.join(FILE)));
        Self { file, publisher, permits: Arc::new(Semaphore::new(MAX_PUBLISHING)) }
    }

    /// Writes and publishes a record. Errors are only logged, so that a full disk doesn't prevent a change.
    pub async fn record(&self, record: &AuditRecord) {
        let Ok(json) = serde_json::to_vec(record) else { return };
        let id = record.id.as_str();
        if let Some(publisher) = &self.publisher {
            self.publish(publisher, Bytes::from(json.clone()), id);
        }
        if let Some(file) = &self.file {
            let file = Arc::clone(file);
            let path = file.display().to_string();
            let write = tokio::task::spawn_blocking(move || append(&file, json));
            let why = match tokio::time::timeout(WRITE_LIMIT, write).await {
                Ok(Ok(Ok(()))) => return,
                Ok(Ok(Err(error))) => error.to_string(),
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("it took longer than {WRITE_LIMIT:?}"),
            };
            tracing::error!(component = "control", id, "A change could not be written to {path}: {why}");
        }
    }

    fn publish(&self, publisher: &AuditPublisher, json: Bytes, id: &str) {
        let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() else {
            tracing::warn!(component = "control", id, "A change was not published: too many are being sent");
            return;
        };
        let (publishing, id) = (publisher(json), id.to_owned());
        tokio::spawn(async move {
            if let Err(error) = publishing.await {
                tracing::warn!(component = "control", id, "A change could not be published: {error}");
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
