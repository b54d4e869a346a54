//! Handles rows of the journal that can't be read. `JournalHandle::open` runs this at startup, so that nothing acts on
//! data that could not be read.
//!
//! A copy of each unreadable row is kept permanently. If the row's server has provider steps, it is *in doubt*: the row
//! may say that the server uses their results, such as a DNS record. Unless the server is saved as in service, it is
//! therefore marked as failed, and its steps are not undone until an operator decides. Rows of finished attempts are
//! only history, and put no server in doubt. At startup, the *running* attempts are those that the previous process
//! left unfinished.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_proto::choria::identity::Identity;
use quartermaster_providers::steps::LedgerRecord;

use super::entry::{AttemptFailure, SavedServer, SavedState, ServerHistory};
use super::journal::{Journal, RowChange};
use super::secrets::decode_without_secrets;
use crate::model::reason::FailureReason;

/// The cause of failure of a server whose provider steps wait for an operator because of an unreadable row.
pub(crate) const UNREADABLE_CAUSE: &str = "journal";

/// The saved state of a server that has failed with [`UNREADABLE_CAUSE`]. Keeps the history of `saved`.
pub(super) fn server_awaiting_operator(saved: Option<&SavedServer>, now_ms: i64) -> SavedServer {
    let error = "a journal record that may belong to this server cannot be read, so its provider steps are not \
        undone; check the server, then run `retry` to undo the steps, or `forget` to keep them";

    let mut history = saved.map_or_else(|| ServerHistory::new(now_ms), |server| server.history.clone());
    history.failures = history.failures.max(1);
    history.failing_since.get_or_insert(now_ms);
    let failure =
        AttemptFailure::new(UNREADABLE_CAUSE, Some(FailureReason::Journal), error.to_owned(), now_ms);
    history.failure = Some(Box::new(failure));

    SavedServer { state: SavedState::Failed { since_ms: now_ms }, history, unfinished: None }
}

impl Journal {
    /// Keeps a copy of a row. Returns the change to write, unless there is such a copy already. A copy never
    /// replaces another: a different text for the same row is stored as `key (2)`, `key (3)` and so on.
    pub(super) fn keep_copy(&mut self, table: &str, key: &str, text: &str) -> Option<RowChange> {
        let mut copy_key = (table.to_owned(), key.to_owned());
        for number in 2_u64.. {
            match self.copies.get(&copy_key) {
                Some(copy) if copy == text => return None,
                Some(_) => copy_key.1 = format!("{key} ({number})"),
                None => break,
            }
        }

        self.copies.insert(copy_key.clone(), text.to_owned());
        let (table, key) = copy_key;
        Some(RowChange::Unreadable { table, key, text: text.to_owned() })
    }

    /// The hosts with provider steps that an unreadable row may concern. Must be called before the running attempts
    /// are ended, because they show to which host an entry belongs.
    ///
    /// A host is in doubt if an unreadable row names it, if an unreadable attempt names no host and could be its own,
    /// or if a record of its ledger can't be read.
    pub(super) fn hosts_in_doubt(&self) -> BTreeSet<Identity> {
        let mut named_hosts = BTreeSet::new();
        // The host of each attempt with an unreadable entry, if it is known.
        let mut open_attempts: BTreeMap<u64, Option<Identity>> = BTreeMap::new();
        for row in &self.unreadable {
            match row {
                RowChange::Server { host, .. } => {
                    named_hosts.insert(host.clone());
                }
                RowChange::Entry { attempt_id, text, .. } => {
                    let host = open_attempts.entry(*attempt_id).or_default();
                    if host.is_none() {
                        *host = match self.open_attempts.get(attempt_id) {
                            Some(open) => Some(open.host.clone()),
                            None => host_of_attempt_entry(text),
                        };
                    }
                }
                _ => {}
            }
        }

        let has_unnamed = open_attempts.values().any(Option::is_none);
        named_hosts.extend(open_attempts.into_values().flatten());

        // A host has one attempt at a time, so an attempt whose host is unknown can't belong to a host with a
        // running attempt.
        let running: BTreeSet<_> = self.open_attempts.values().map(|open| &open.host).collect();

        let mut in_doubt = BTreeSet::new();
        for (host, records) in &self.steps {
            let may_own_unnamed = has_unnamed && !running.contains(&host);
            if named_hosts.contains(host) || may_own_unnamed || has_unreadable_step(records) {
                in_doubt.insert(host.clone());
            }
        }
        in_doubt
    }

    /// Marks these hosts as failed, and deletes the unreadable entries of attempts, so that they don't count again
    /// at the next start. Must be called after the running attempts are ended.
    pub(super) fn fail_until_operator_decides(&mut self, hosts: &BTreeSet<Identity>, now_ms: i64) {
        for host in hosts {
            let saved = self.servers.get(host);
            // The steps of a host in service are never undone. Saving would overwrite a host's own unreadable row, so
            // `restored_state` in `mod.rs` marks that host as failed, in memory only.
            let is_serving = saved.is_some_and(|server| matches!(server.state, SavedState::Serving { .. }));
            if !is_serving && !self.is_unreadable(host) {
                let failed_server = server_awaiting_operator(saved, now_ms);
                self.save(host.clone(), Some(failed_server));
            }
        }

        for row in self.unreadable.extract_if(.., |row| matches!(row, RowChange::Entry { .. })) {
            if let RowChange::Entry { attempt_id, number, .. } = row {
                // `number` is the entry's position in its attempt, from 0. This deletes all entries up to that one.
                self.writes.push(RowChange::DropEntries { attempt_id, entries: number.saturating_add(1) });
            }
        }
    }
}

/// Whether one of the records since an operator's last decision can't be read.
fn has_unreadable_step(records: &BTreeMap<u32, String>) -> bool {
    for text in records.values().rev() {
        match decode_without_secrets(text) {
            None => return true,
            // `Decided` records that an operator has settled all steps whose outcome was unknown.
            Some(LedgerRecord::Decided) => return false,
            Some(_) => {}
        }
    }
    false
}

/// The host that the unreadable start of an attempt names.
fn host_of_attempt_entry(entry: &str) -> Option<Identity> {
    let entry: serde_json::Value = serde_json::from_str(entry).ok()?;
    Identity::parse(entry.get("host")?.as_str()?).ok()
}
