//! The vault's audit log, which records who has requested or changed which secret.
//!
//! It has one JSON line per request, synced to disk before the reply is sent.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use quartermaster_common::durable;
use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::stamp;
use serde::Serialize;

use super::identity::Requester;
use crate::logged::OrLog as _;

const MODE: u32 = 0o640;
/// Maximum number of rejections per account and minute that are recorded.
const REJECTED_PER_MINUTE: u32 = 60;
/// Maximum number of accounts whose rejections are counted.
const REJECTED_ACCOUNTS: usize = 10_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Operation {
    /// An account requested a value.
    Get,
    /// A module stored a credential that it has issued to another module.
    Put,
    /// An operator stored a value, or the vault generated one.
    Set,
    /// An operator stored a value that is to reach machines a few at a time, or it was discarded.
    Stage,
    /// An operator deleted a value.
    Delete,
    /// An operator registered or removed an account's key.
    Key,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum AuditOutcome {
    /// The value was sent, encrypted for the requester.
    Sealed,
    /// There is no value yet.
    Absent,
    Refused,
    Stored,
    /// The vault generated the value.
    Made,
    Deleted,
    /// The request was invalid, or its reply subject was not allowed.
    Dropped,
}

/// An audit entry. Contains no value and no hash of one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct AuditEntry {
    /// In RFC 3339 format.
    pub at: String,
    pub op: Operation,
    /// `admin` for an operator.
    pub account: String,
    /// The public key that signed the request or was registered; otherwise empty.
    pub key: String,
    /// The name of the value, or the account whose key changed.
    pub name: String,
    pub outcome: AuditOutcome,
    /// The version that was sent or stored; otherwise 0.
    pub version: u64,
    /// Why the request was rejected; otherwise empty.
    pub reason: String,
}

impl AuditEntry {
    /// An entry without key, version and reason.
    pub fn new(now: WallClock, op: Operation, account: &str, name: &str, outcome: AuditOutcome) -> Self {
        Self {
            at: stamp::text(WallClock::from_seconds(now.seconds())),
            op,
            account: account.to_owned(),
            key: String::new(),
            name: name.to_owned(),
            outcome,
            version: 0,
            reason: String::new(),
        }
    }

    /// An entry for a request with a verified signature.
    pub fn of(
        requester: &Requester,
        now: WallClock,
        op: Operation,
        name: &str,
        outcome: AuditOutcome,
    ) -> Self {
        let key = requester.key.to_string();
        Self { key, ..Self::new(now, op, &requester.account.name(), name, outcome) }
    }
}

pub struct AuditLog {
    path: PathBuf,
    file: File,
    rejections: Rejections,
}

impl AuditLog {
    /// Opens the file for appending. Creates it with mode 0640 if it doesn't exist.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = durable::open_or_create(path, MODE)?;

        let mode = file.metadata()?.permissions().mode() & 0o777;
        if mode & !MODE != 0 {
            tracing::warn!(path = %path.display(), mode = format!("{mode:04o}"), "other users can read or \
                change the audit log");
        }

        Ok(Self { path: path.to_owned(), file, rejections: Rejections::default() })
    }

    /// Reopens the file at the same path, for example after log rotation.
    ///
    /// # Errors
    /// If the file can't be opened. The old file then stays in use.
    pub fn reopen(&mut self) -> io::Result<()> {
        self.file = Self::open(&self.path)?.file;
        Ok(())
    }

    /// Appends an entry and syncs it to disk.
    ///
    /// # Errors
    /// If the entry can't be written. A partly written line is removed if possible.
    pub fn write(&mut self, record: &AuditEntry) -> io::Result<()> {
        let old_length = self.file.metadata()?.len();
        let mut line = serde_json::to_vec(record)?;
        line.push(b'\n');

        let written = self.file.write_all(&line).and_then(|()| self.file.sync_data());
        if written.is_err() {
            // A partial line would corrupt the next one.
            self.file.set_len(old_length).or_log("remove an incomplete line");
        }
        written
    }

    /// Appends an entry for a rejected request. Only a limited number per account and minute is recorded,
    /// because anyone with credentials can send them.
    pub(crate) fn write_rejected(&mut self, record: &AuditEntry, now: WallClock) -> io::Result<()> {
        let is_within_limit = self.rejections.count(&record.account, now);
        if is_within_limit { self.write(record) } else { Ok(()) }
    }
}

/// The number of rejected requests per account in the current minute.
#[derive(Debug, Default)]
struct Rejections {
    minute: i64,
    by_account: HashMap<String, u32>,
}

impl Rejections {
    /// Counts a rejected request. Returns false if it is over the limit.
    fn count(&mut self, account: &str, now: WallClock) -> bool {
        let minute = now.seconds() / 60;
        // Entries may arrive slightly late, so the previous minute doesn't start a new count.
        if minute > self.minute || minute + 1 < self.minute {
            *self = Self { minute, by_account: HashMap::new() };
        }

        // This bounds the memory that requests under many names can take.
        if self.by_account.len() == REJECTED_ACCOUNTS && !self.by_account.contains_key(account) {
            return false;
        }

        let count = self.by_account.entry(account.to_owned()).or_default();
        *count = count.saturating_add(1);
        if *count == REJECTED_PER_MINUTE {
            tracing::warn!(
                account,
                "the vault is rejecting many requests from this account; further rejections in this minute \
                 are not written to the audit log"
            );
        }
        *count <= REJECTED_PER_MINUTE
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn record() -> AuditEntry {
        let now = WallClock::from_seconds(1_795_975_200);
        let line = AuditEntry::new(
            now,
            Operation::Get,
            "provisioner.web1",
            "own/forge/admin-password",
            AuditOutcome::Sealed,
        );
        AuditEntry { key: "UABC".to_owned(), version: 3, ..line }
    }

    const LINE: &str = r#"{"at":"2026-11-29T18:00:00Z","op":"get","account":"provisioner.web1","key":"UABC","name":"own/forge/admin-password","outcome":"sealed","version":3,"reason":""}"#;

    #[test]
    fn a_line_is_written_as_the_page_shows() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("audit");
        let mut audit = AuditLog::open(&path).unwrap();
        audit.write(&record()).unwrap();
        audit.write(&record()).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), format!("{LINE}\n{LINE}\n"));
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777 & !MODE, 0);
    }

    #[test]
    fn a_file_that_was_moved_is_made_anew() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("audit");
        let mut audit = AuditLog::open(&path).unwrap();
        audit.write(&record()).unwrap();
        fs::rename(&path, directory.path().join("old")).unwrap();
        audit.reopen().unwrap();
        audit.write(&record()).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), format!("{LINE}\n"));
    }

    #[test]
    fn a_full_disk_is_an_error() {
        let mut audit = AuditLog::open(Path::new("/dev/full")).unwrap();
        assert!(audit.write(&record()).is_err());
    }
}
