//! Keeps the records of this node's modules in the buckets of the mesh: the values they need, the items they
//! contribute to collections, and their latest reports. This file works out what to write or delete;
//! `task.rs` does it.
//!
//! [`Records`] compares what each module wants in the buckets with the digests of what they hold, and turns
//! the differences into [`RecordTask`]s. A failed task isn't kept: its module is simply compared again. Each
//! key has at most one task at a time. The buckets outlive a run of the client, so they may have entries that
//! this one knows nothing of.

mod task;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::key;
use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_proto::records::{CollectionItem, Need};
use quartermaster_mesh_proto::report::{Outcome, Report};
use quartermaster_mesh_proto::version::ProgramVersion;
pub(super) use task::write_records;

/// Maximum number of operations that are started at once for a module. The others follow when these are done.
const MAX_TASKS_PER_MODULE: usize = 64;

/// A bucket for records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RecordBucket {
    Needs,
    Items,
    Reports,
}

impl RecordBucket {
    const ALL: [Self; 3] = [Self::Needs, Self::Items, Self::Reports];

    const fn name(self) -> &'static str {
        match self {
            Self::Needs => key::NEEDS,
            Self::Items => key::COLLECT,
            Self::Reports => key::APPLIED,
        }
    }

    /// Returns the module to which a key belongs.
    fn module(self, key: &str) -> Option<String> {
        match self {
            Self::Needs => key::parts::<4>(key).map(|[_, module, _, _]| module),
            Self::Items => key::parts::<3>(key).map(|[_, _, contributor]| contributor),
            Self::Reports => key::parts::<2>(key).map(|[_, module]| module),
        }
    }
}

/// An operation on a bucket, pending until it is acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
struct RecordTask {
    module: String,
    bucket: RecordBucket,
    key: String,
    action: RecordAction,
}

/// What to do with a key.
#[derive(Debug, Clone, PartialEq, Eq)]
enum RecordAction {
    Put(Vec<u8>),
    Delete,
    /// Publish the value and store it.
    Report(Vec<u8>),
    /// Publish the value, store it, and delete it immediately afterwards. So watchers learn of the removal,
    /// and no entry of the module remains.
    ReportRemoval(Vec<u8>),
}

/// Why the broker hasn't stored a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RecordFault {
    /// It is too large for the broker or the bucket, so a retry alone doesn't help.
    Refused(String),
    Unavailable(String),
}

/// The records of a module that should be in the buckets. `None` means that this run has not determined them
/// yet, so the existing entries stay.
#[derive(Debug, Clone, Default)]
pub(super) struct ModuleRecords {
    pub needs: Option<Vec<Need>>,
    pub items: Option<ItemRecords>,
    pub report: Option<Arc<Report>>,
    /// The module is no longer assigned, and all its records must be deleted.
    pub is_unassigned: bool,
}

#[derive(Debug, Clone, Default)]
pub(super) struct ItemRecords {
    /// Collections in which the module has an item.
    collections: BTreeSet<String>,
    /// The items that were rendered in this run, by collection.
    pub rendered: BTreeMap<String, CollectionItem>,
    /// The last writes that have failed, by key, with the digest of what was written.
    faults: BTreeMap<String, (Digest, RecordFault)>,
    /// The digests of `rendered`. They are cached, because every status needs them and items can be large.
    digests: BTreeMap<String, Digest>,
}

impl ItemRecords {
    /// Whether setting these collections and items would change nothing.
    fn already_has(&self, collections: &BTreeSet<String>, rendered: &[CollectionItem]) -> bool {
        self.collections == *collections
            && rendered.iter().all(|item| self.rendered.get(&item.collection) == Some(item))
    }

    /// Whether this key of the bucket belongs to a collection in which the module has an item.
    fn keeps(&self, key: &str) -> bool {
        key::parts::<3>(key).is_some_and(|[_, collection, _]| self.collections.contains(&collection))
    }

    fn digest(&self, item: &CollectionItem) -> Digest {
        self.digests.get(&item.collection).copied().unwrap_or_else(|| Digest::of(&item.encode()))
    }
}

/// The records that should be in the buckets, and the entries that are there.
#[derive(Debug, Default)]
pub(super) struct Records {
    node: String,
    run: String,
    pub wanted: BTreeMap<String, ModuleRecords>,
    /// Digests of the entries in each bucket, by module and key. A bucket that has not been read is missing.
    stored: BTreeMap<RecordBucket, BTreeMap<String, BTreeMap<String, Digest>>>,
    /// The keys with a running task. Each key has at most one at a time.
    open: BTreeSet<(RecordBucket, String)>,
    /// Modules whose records must be compared.
    dirty: BTreeSet<String>,
    /// The next module in order follows, so that each gets its turn.
    last_compared: String,
    /// Modules with a failed task, which wait for [`Self::retry`].
    failed: BTreeSet<String>,
    /// The modules whose files are not removed yet, with what is reported instead of their removal.
    leftovers: BTreeMap<String, Option<Arc<Report>>>,
}

impl Records {
    pub(super) fn new(node: String, run: String) -> Self {
        Self { node, run, ..Self::default() }
    }

    /// Changes the records that a module should have. If it was removed, it counts as assigned again.
    fn change(&mut self, module: &str, change: impl FnOnce(&mut ModuleRecords)) {
        let records = self.wanted.entry(module.to_owned()).or_default();
        records.is_unassigned = false;
        change(records);
        self.dirty.insert(module.to_owned());
    }

    pub(crate) fn set_needs(&mut self, module: &str, needs: Vec<Need>) {
        self.change(module, |records| records.needs = Some(needs));
    }

    /// Sets the collections in which the module has items, and the items that are rendered. An item that
    /// isn't rendered at the moment stays as it is.
    pub(crate) fn set_items(
        &mut self,
        module: &str,
        collections: BTreeSet<String>,
        rendered: Vec<CollectionItem>,
    ) {
        if let Some(records) = self.wanted.get(module)
            && !records.is_unassigned
            && records.items.as_ref().is_some_and(|items| items.already_has(&collections, &rendered))
        {
            return;
        }

        self.change(module, |records| {
            let items = records.items.get_or_insert_default();
            items.rendered.retain(|collection, _| collections.contains(collection));
            for item in rendered {
                items.digests.insert(item.collection.clone(), Digest::of(&item.encode()));
                items.rendered.insert(item.collection.clone(), item);
            }
            items.collections = collections;
        });
    }

    pub(crate) fn set_report(&mut self, module: &str, report: Arc<Report>) {
        self.change(module, |records| records.report = Some(report));
    }

    /// Has all records of a module deleted. If its removal was reported, that report is still published.
    pub(super) fn remove(&mut self, module: &str) {
        self.change(module, |records| {
            records.needs = None;
            records.items = None;
            records.is_unassigned = true;
        });
    }

    pub(crate) fn set_leftover(&mut self, module: &str, report: Option<Arc<Report>>) {
        self.leftovers.insert(module.to_owned(), report);
        self.dirty.insert(module.to_owned());
    }

    pub(crate) fn remove_leftover(&mut self, module: &str) {
        if self.leftovers.remove(module).is_some() {
            self.dirty.insert(module.to_owned());
        }
    }

    /// Compares everything again, after the task that writes the records was restarted.
    fn start_over(&mut self) {
        self.open.clear();
        self.failed.clear();
        self.forget_buckets();
        self.dirty.extend(self.wanted.keys().cloned());
    }

    /// Sets the entries that were read from a bucket.
    fn read(&mut self, bucket: RecordBucket, entries: impl IntoIterator<Item = (String, Digest)>) {
        let mut stored: BTreeMap<String, BTreeMap<String, Digest>> = BTreeMap::new();
        for (key, digest) in entries {
            if let Some(module) = bucket.module(&key) {
                stored.entry(module).or_default().insert(key, digest);
            }
        }

        self.stored.insert(bucket, stored);
        self.dirty.extend(self.wanted.keys().cloned());
    }

    /// Forgets the entries that were read, because the buckets may have changed.
    fn forget_buckets(&mut self) {
        self.stored.clear();
    }

    /// Returns the modules that have entries in a bucket but no records in this run, so that the caller can
    /// remove those that are no longer assigned.
    fn modules_only_in_buckets(&self) -> BTreeSet<String> {
        let stored = self.stored.values().flat_map(BTreeMap::keys);
        stored.filter(|module| !self.wanted.contains_key(*module)).cloned().collect()
    }

    /// Whether the broker has all items that the module contributes.
    pub(crate) fn has_stored_items(&self, module: &str) -> bool {
        let stored = self.stored.get(&RecordBucket::Items).and_then(|modules| modules.get(module));
        let items = self.wanted.get(module).and_then(|records| records.items.as_ref());
        let Some(items) = items else { return true };

        items.rendered.values().all(|item| {
            let Ok(key) = item.key() else { return false };
            stored.and_then(|stored| stored.get(&key)) == Some(&items.digest(item))
        })
    }

    /// Whether these texts of a collection, by contributor, include every item that this run has stored on the
    /// broker, and none that it has dropped.
    pub(super) fn is_current(&self, collection: &str, texts: &BTreeMap<String, String>) -> bool {
        self.wanted.iter().all(|(module, records)| {
            let Some(items) = &records.items else {
                return !records.is_unassigned || !texts.contains_key(module);
            };

            match items.rendered.get(collection) {
                Some(item) => texts.get(module) == Some(&item.text) || !self.has_stored_items(module),
                None => items.collections.contains(collection) || !texts.contains_key(module),
            }
        })
    }

    /// The first collection whose present item the broker hasn't taken, and why.
    pub(crate) fn item_fault(&self, module: &str) -> Option<(String, RecordFault)> {
        let items = self.wanted.get(module)?.items.as_ref()?;
        if self.has_stored_items(module) {
            return None;
        }

        for item in items.rendered.values() {
            let key = match item.key() {
                Ok(key) => key,
                Err(error) => {
                    return Some((item.collection.clone(), RecordFault::Refused(error.to_string())));
                }
            };

            // A fault of an earlier text says nothing about the present one.
            if let Some((digest, fault)) = items.faults.get(&key)
                && *digest == items.digest(item)
            {
                return Some((item.collection.clone(), fault.clone()));
            }
        }
        None
    }

    /// Notes how a write has ended. Returns true if that changes [`Self::item_fault`].
    fn note_fault(&mut self, task: &RecordTask, fault: Option<&RecordFault>) -> bool {
        let RecordTask { bucket: RecordBucket::Items, action: RecordAction::Put(value), .. } = task else {
            return false;
        };
        let Some(items) = self.wanted.get_mut(&task.module).and_then(|records| records.items.as_mut()) else {
            return false;
        };

        let before = items.faults.remove(&task.key);
        if let Some(fault) = fault {
            items.faults.insert(task.key.clone(), (Digest::of(value), fault.clone()));
        }
        before.as_ref() != items.faults.get(&task.key)
    }

    /// The modules for which a write of an item has failed.
    fn modules_with_faults(&self) -> Vec<String> {
        let has_fault = |records: &ModuleRecords| records.items.iter().any(|items| !items.faults.is_empty());
        self.wanted
            .iter()
            .filter(|(_, records)| has_fault(records))
            .map(|(module, _)| module.clone())
            .collect()
    }

    /// Returns true if no work is pending or waiting for a retry.
    pub(super) fn is_idle(&self) -> bool {
        self.dirty.is_empty() && self.open.is_empty() && self.failed.is_empty()
    }

    /// Returns the next tasks, all for the same module. Returns none if there is nothing to do at the moment.
    fn next(&mut self, now: WallClock) -> Vec<RecordTask> {
        loop {
            let mut after =
                self.dirty.range::<String, _>((Bound::Excluded(&self.last_compared), Bound::Unbounded));
            let Some(module) = after.next().or_else(|| self.dirty.first()).cloned() else {
                return Vec::new();
            };
            self.dirty.remove(&module);
            self.last_compared.clone_from(&module);

            let tasks = self.tasks(&module, now);
            if !tasks.is_empty() {
                self.open.extend(tasks.iter().map(|task| (task.bucket, task.key.clone())));
                return tasks;
            }
        }
    }

    /// Records the result of a task. A module that was removed is forgotten after its last task.
    fn done(&mut self, task: &RecordTask, is_acknowledged: bool) {
        self.open.remove(&(task.bucket, task.key.clone()));
        if !is_acknowledged {
            self.failed.insert(task.module.clone());
            return;
        }

        self.update_stored(task);
        if matches!(task.action, RecordAction::ReportRemoval(_))
            && let Some(records) = self.wanted.get_mut(&task.module)
            && records.is_unassigned
        {
            records.report = None;
        }

        if self.is_fully_removed(&task.module) {
            self.wanted.remove(&task.module);
        } else if task.bucket != RecordBucket::Needs || !self.has_running_need_task(&task.module) {
            // A comparison encodes all needs of the module, so only the last acknowledgement causes one.
            self.dirty.insert(task.module.clone());
        }
    }

    /// Applies an acknowledged task to what is known of its bucket.
    fn update_stored(&mut self, task: &RecordTask) {
        let Some(modules) = self.stored.get_mut(&task.bucket) else { return };

        let stored = modules.entry(task.module.clone()).or_default();
        match &task.action {
            RecordAction::Put(value) | RecordAction::Report(value) => {
                stored.insert(task.key.clone(), Digest::of(value));
            }
            RecordAction::Delete | RecordAction::ReportRemoval(_) => {
                stored.remove(&task.key);
            }
        }

        // Drop the empty map, so that `modules_only_in_buckets` doesn't return the module after it is forgotten.
        if stored.is_empty() {
            modules.remove(&task.module);
        }
    }

    fn has_running_need_task(&self, module: &str) -> bool {
        let prefix = format!("{}.{}.", key::esc(&self.node), key::esc(module));
        let next = self.open.range((RecordBucket::Needs, prefix.clone())..).next();
        next.is_some_and(|(bucket, key)| *bucket == RecordBucket::Needs && key.starts_with(&prefix))
    }

    /// Returns true if the module was removed and has nothing left, neither here nor in the buckets.
    fn is_fully_removed(&self, module: &str) -> bool {
        let is_unassigned =
            self.wanted.get(module).is_some_and(|records| records.is_unassigned && records.report.is_none());
        let has_read_all_buckets = self.stored.len() == RecordBucket::ALL.len();

        is_unassigned
            && !self.leftovers.contains_key(module)
            && has_read_all_buckets
            && self.stored.values().all(|stored| stored.get(module).is_none_or(BTreeMap::is_empty))
    }

    fn retry(&mut self) {
        self.dirty.append(&mut self.failed);
    }

    /// Returns the tasks that bring a module's entries up to date, except for keys that already have one.
    fn tasks(&self, module: &str, now: WallClock) -> Vec<RecordTask> {
        let Some(records) = self.wanted.get(module) else { return Vec::new() };
        let mut out = Vec::new();

        if records.needs.is_some() || records.is_unassigned {
            // A need whose name can't be part of a key is skipped.
            let needs = records.needs.iter().flatten();
            let values = needs.filter_map(|need| Some((need.key().ok()?, need.encode())));
            self.compare(module, RecordBucket::Needs, values, |_| false, &mut out);
        }

        if records.items.is_some() || records.is_unassigned {
            let items = records.items.iter().flat_map(|items| items.rendered.values());
            let values = items.filter_map(|item| Some((item.key().ok()?, item.encode())));
            let keeps = |key: &str| records.items.as_ref().is_some_and(|items| items.keeps(key));
            self.compare(module, RecordBucket::Items, values, keeps, &mut out);
        }

        out.extend(self.report(module, records, now));
        out.retain(|task| !self.open.contains(&(task.bucket, task.key.clone())));
        out.truncate(MAX_TASKS_PER_MODULE);
        out
    }

    /// Adds the tasks that set these values of a module and delete its other entries, except those that
    /// `keeps` accepts.
    fn compare(
        &self,
        module: &str,
        bucket: RecordBucket,
        values: impl Iterator<Item = (String, Vec<u8>)>,
        keeps: impl Fn(&str) -> bool,
        out: &mut Vec<RecordTask>,
    ) {
        let Some(modules) = self.stored.get(&bucket) else { return };
        let mut stored = modules.get(module).cloned().unwrap_or_default();
        let task = |key, action| RecordTask { module: module.to_owned(), bucket, key, action };

        for (key, value) in values {
            let stored_digest = stored.remove(&key);
            if stored_digest != Some(Digest::of(&value)) {
                out.push(task(key, RecordAction::Put(value)));
            }
        }

        out.extend(stored.into_keys().filter(|key| !keeps(key)).map(|key| task(key, RecordAction::Delete)));
    }

    /// Returns the task for the module's report, unless the bucket is up to date.
    fn report(&self, module: &str, records: &ModuleRecords, now: WallClock) -> Option<RecordTask> {
        let bucket = RecordBucket::Reports;
        let key = key::module_key(&self.node, module).ok()?;
        let stored = self.stored.get(&bucket)?.get(module).and_then(|stored| stored.get(&key));

        let action = self.report_action(module, records, stored, now)?;
        Some(RecordTask { module: module.to_owned(), bucket, key, action })
    }

    /// Decides what to do with a module's report.
    fn report_action(
        &self,
        module: &str,
        records: &ModuleRecords,
        stored_digest: Option<&Digest>,
        now: WallClock,
    ) -> Option<RecordAction> {
        let put_if_changed = |report: &Report| {
            let value = report.encode();
            (stored_digest != Some(&Digest::of(&value))).then_some(RecordAction::Report(value))
        };
        let lacks_items = || self.stored.contains_key(&RecordBucket::Items) && !self.has_stored_items(module);

        // While files remain, the removal isn't reported. The old report stays until there is one about a
        // delay or a failure.
        if let Some(leftover) = self.leftovers.get(module) {
            return put_if_changed(leftover.as_deref()?);
        }

        match records.report.as_deref() {
            // A module must not look applied before the broker has its items.
            Some(Report { outcome: Outcome::Applied { .. }, .. }) if lacks_items() => None,
            // The removal is reported once, together with the deletion of the other records: `is_unassigned` is set
            // immediately afterwards.
            Some(report) if report.outcome == Outcome::Removed => {
                records.is_unassigned.then(|| RecordAction::ReportRemoval(report.encode()))
            }
            Some(report) if !records.is_unassigned => put_if_changed(report),
            // The module hasn't reported its removal, for example because only an earlier run had it.
            latest if records.is_unassigned && stored_digest.is_some() => {
                let removal = Report {
                    node: self.node.clone(),
                    module: module.to_owned(),
                    run: self.run.clone(),
                    version: ProgramVersion::CURRENT,
                    revision: latest.map_or(0, |report| report.revision),
                    at: now,
                    outcome: Outcome::Removed,
                };
                Some(RecordAction::ReportRemoval(removal.encode()))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests;
