//! Tells which secrets a store from a backup has lost, so that no machine gets their old values.
//!
//! A machine that has seen a newer version refuses an older one, but a new machine can't, and a rollout would
//! give the old value a new version. So the broker keeps a *mark* with the last change of each secret and of
//! its staged value. A secret is *lost* for as long as its mark is newer than its row. The marks are on
//! `mesh-vault.secret-changed.last.<row>`, and the number of the last change on
//! `mesh-vault.secret-changed.last.last`.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::key::{SECRET_CHANGED, secret_changed_subject};
use quartermaster_mesh_proto::message::encode;
use quartermaster_mesh_proto::restore::UsedSecret;
use quartermaster_mesh_proto::revision::module_of;
use quartermaster_mesh_proto::rollout::ShortDigest;
use quartermaster_mesh_proto::vault::SecretName;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::staging::{STAGED, SecretSource, record_row};
use super::{Announcement, LAST_CHANGE, StorageError, Vault, may_get, readers};

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ChangeMark {
    row: String,
    version: u64,
    exists: bool,
    /// Only this store and its copies can make it, so the marks of other stores and forged ones don't count.
    proof: ShortDigest,
}

/// The secret that a row is about, if it has a mark.
fn secret_of(row: &str) -> Option<&str> {
    let name = row.strip_prefix(STAGED).unwrap_or(row);
    name.parse::<SecretName>().is_ok().then_some(name)
}

fn subject_of(row: &str) -> String {
    secret_changed_subject(SECRET_CHANGED, LAST_CHANGE, row)
}

impl Vault {
    fn proof(&self, row: &str, version: u64, exists: bool) -> ShortDigest {
        let key = self.box_key.to_bytes();
        let content = format!("mark {version} {exists} {row}");
        let input = Zeroizing::new([key.as_slice(), content.as_bytes()].concat());
        ShortDigest::of(input.as_slice())
    }

    /// The mark of a change. An external store isn't restored together with this one, and needs none.
    pub(super) fn mark(&self, row: &str, version: u64, exists: bool) -> Option<Announcement> {
        if !self.stores_values_locally() || secret_of(row).is_none() {
            return None;
        }

        let proof = self.proof(row, version, exists);
        let mark = ChangeMark { row: row.to_owned(), version, exists, proof };
        Some(Announcement { subject: subject_of(row), payload: encode(&mark) })
    }

    /// The last change of a row, even if the store has lost it.
    fn last_known_change(&self, row: &str) -> u64 {
        self.last_change_of(row).max(self.lost.get(row).copied().unwrap_or_default())
    }

    /// The mark of a row as it is now. That of a lost secret keeps it lost.
    pub(super) fn current_mark(&self, row: &str) -> Option<Announcement> {
        let version = self.last_known_change(row);
        self.mark(row, version, self.store.has(row) || version > self.last_change_of(row))
    }

    /// Compares the store with the marks on the broker.
    pub(super) fn compare_marks(&mut self, marks: &[ChangeMark]) -> Result<MarkComparison, StorageError> {
        let is_own = |mark: &&ChangeMark| mark.proof == self.proof(&mark.row, mark.version, mark.exists);
        let marks: BTreeMap<_, _> = marks.iter().filter(is_own).map(|mark| (&mark.row, mark)).collect();

        let mut outdated = BTreeSet::new();
        for mark in marks.values() {
            let Some(name) = secret_of(&mark.row) else { continue };
            let is_newer = mark.version > self.last_change_of(&mark.row);
            let is_gone_in_both = !mark.exists && !self.store.has(&mark.row);
            if !is_newer || is_gone_in_both {
                continue;
            }

            // The backup may have an older mark that is still to be sent.
            self.store.sent(&subject_of(&mark.row), mark.version)?;
            // A record that is newer than the mark has what the operator has set in place of the lost value.
            if mark.version > self.last_change_of(&record_row(module_of(name))) {
                outdated.insert(name.to_owned());
            }
            if name == mark.row {
                self.lost.insert(name.to_owned(), mark.version);
            }
        }

        let lacks_mark =
            |row: &&String| marks.get(row).is_none_or(|mark| mark.version < self.last_known_change(row));
        let rows = self.store.rows_below("").filter(|row| secret_of(row).is_some()).chain(self.lost.keys());
        let unmarked: Vec<_> = rows.filter(lacks_mark).cloned().collect();

        self.note_lost_marks(&unmarked)?;
        Ok(MarkComparison { outdated, unmarked })
    }

    /// Records which of the rows without a mark the broker has lost. The others are still to be sent.
    fn note_lost_marks(&mut self, unmarked: &[String]) -> Result<(), StorageError> {
        if unmarked.is_empty() || !self.stores_values_locally() {
            return Ok(());
        }

        self.newer_than_broker.clear();
        for row in unmarked {
            let subject = subject_of(row);
            if self.store.unsent(&subject, 1)?.iter().any(|(_, mark)| mark.subject == subject) {
                continue;
            }

            self.newer_than_broker.insert(row.clone(), self.last_change_of(row));
            let module = module_of(secret_of(row).unwrap_or_default());
            if !self.module_record(module)?.history.changes.is_empty() {
                self.modules_awaiting_history.insert(module.to_owned());
            }
        }
        Ok(())
    }

    /// Whether machines must not get what the store has for this name. A credential that it lacks is simply
    /// made or deposited again, but in place of a module's secret, they would get a less specific one.
    pub(super) fn is_lost(&self, name: &str) -> bool {
        let record = self.records.get(module_of(name));
        self.is_older_than_mark(name) || record.is_some_and(|record| record.withheld.contains_key(name))
    }

    pub(super) fn is_older_than_mark(&self, name: &str) -> bool {
        let is_old = self.lost.get(name).is_some_and(|version| *version > self.last_change_of(name));
        is_old && (self.store.has(name) || matches!(name.parse(), Ok(SecretName::Own { .. })))
    }

    /// The secrets that are older than their marks.
    pub(super) fn lost_secrets(&self) -> impl Iterator<Item = &String> {
        self.lost.keys().filter(|name| self.is_older_than_mark(name))
    }

    /// The secrets that a machine needs and doesn't get.
    pub(super) fn withheld_secrets(&self) -> impl Iterator<Item = &String> {
        let withheld = self.records.values().flat_map(|record| record.withheld.keys());
        let names: BTreeSet<_> = self.lost_secrets().chain(withheld).collect();
        names.into_iter().filter(|name| !readers(&self.rules, &self.assignments, name).is_empty())
    }

    /// Whether the marks have shown a loss, and all of it was set or deleted again.
    pub(super) fn has_replaced_losses(&self) -> bool {
        !self.lost.is_empty() && self.lost.iter().all(|(name, version)| self.last_change_of(name) >= *version)
    }

    /// The name to set again, if a machine can't get what it has used or something newer.
    pub(super) fn find_lost(&mut self, used: &UsedSecret) -> Result<Option<String>, StorageError> {
        let UsedSecret { node, name, versions } = used;
        let Ok(secret) = name.parse::<SecretName>() else { return Ok(None) };
        let account = Account::Client { node: node.clone() };
        let Ok(access) = may_get(&self.rules, &self.assignments, &account, &secret) else { return Ok(None) };

        let record = self.module_record(module_of(name))?;
        let names = self.deciding_names(&access.names);
        if matches!(self.source(&record, &access.names, node)?, SecretSource::Lost) {
            return Ok(names.iter().find(|name| self.is_lost(name)).cloned());
        }

        let answer_version =
            self.answer_version(name, node).max(self.store.highest_version_of(&access.names));
        let source_version = self.source_version(&access.names, node);
        let is_older =
            answer_version < versions.answer || source_version.is_some_and(|own| own < versions.source);

        // A credential that the store lacks is made or deposited again.
        let needs_operator =
            |name: &&String| self.store.has(name) || matches!(secret, SecretName::Own { .. });
        Ok(names.last().filter(needs_operator).filter(|_| is_older).cloned())
    }
}

pub(super) struct MarkComparison {
    /// The secrets that were set, deleted, staged or unstaged after the store was copied.
    pub outdated: BTreeSet<String>,
    /// The rows whose last change the broker doesn't know.
    pub unmarked: Vec<String>,
}
