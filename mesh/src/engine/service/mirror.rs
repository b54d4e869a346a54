//! Plans from this machine's assignments in NATS, with a copy on disk.
//!
//! The engine removes the files of a module that has no plan, so an assignment that is invalid, or missing without
//! a required signature, never takes the plan away.
//!
//! The copy on disk may be out of date, so no module is removed until the first snapshot from the broker is
//! complete.

mod migrate;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quartermaster_common::durable;
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::transition::Arrival;
use quartermaster_mesh_proto::{esc, key};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::sources::PlansSender;
use crate::broker::BrokerConnection;
use crate::broker::assigned::{Assigned, AssignmentWatcher};
use crate::broker::seen::SeenVersions;
use crate::engine::module_plan::{EnginePlan, EnginePlans};
use crate::format::{self, NewerFormat};
use crate::local::tasks::TaskError;

const ASSIGNMENTS_FILE: &str = "mirror.json";
/// File name of the record of seen assignments. It ensures that older ones are rejected after a restart.
const SEEN_VERSIONS_FILE: &str = "seen.json";
/// The field of the saved assignments that has their version. No module's name contains a slash.
const FORMAT_FIELD: &str = "/format";
/// The field with the last [`Arrival`] of each module. It has the cause of a removal, which decides whether
/// replaced files are brought back. That must still be known after a restart, even if the broker has lost it.
const ARRIVALS_FIELD: &str = "/arrivals";

/// Refuses a state directory in which a newer version saved assignments.
pub(super) fn check_format(state: &Path) -> Result<(), NewerFormat> {
    format::check_file_up_to(format::MIRROR, &state.join(ASSIGNMENTS_FILE), FORMAT_FIELD)?;
    SeenVersions::check_format(&state.join(SEEN_VERSIONS_FILE))
}

#[derive(Debug, Clone)]
pub(super) struct MirrorSource {
    pub(super) node: String,
    /// The directory in front of all paths; usually empty.
    pub(super) prefix: String,
    /// Directory for the saved assignments.
    pub(super) state: PathBuf,
    pub(super) connection: BrokerConnection,
    /// Public keys of the controller, which assigns the modules. If not empty, only assignments signed with
    /// one of them are accepted.
    pub(super) pins: Vec<PublicNkey>,
    pub(super) sender: PlansSender,
}

/// Follows the assignments and publishes changes. Never ends.
pub(super) async fn follow_assignments(source: MirrorSource) -> Result<(), TaskError> {
    let seen_versions = SeenVersions::open(source.state.join(SEEN_VERSIONS_FILE));
    let mut watcher = AssignmentWatcher::new(
        source.connection.clone(),
        Some(&source.node),
        source.pins.clone(),
        seen_versions.clone(),
    );
    let mut mirror = AssignmentMirror::open(source, seen_versions);
    mirror.publish_saved();

    loop {
        for update in watcher.next().await {
            mirror.update(update);
        }
        mirror.arrivals.extend(watcher.take_arrivals());
        mirror.publish();
    }
}

/// The last accepted version of an assignment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct SavedAssignment {
    revision: u64,
    value: String,
}

/// This machine's assignments by module. They are saved to disk, so that the engine also works while the NATS
/// server is unreachable.
struct AssignmentMirror {
    source: MirrorSource,
    saved: BTreeMap<String, SavedAssignment>,
    declared: BTreeMap<String, Arc<EnginePlan>>,
    /// The serial number and the cause of each module's last change, which may be its removal.
    arrivals: BTreeMap<String, Arrival>,
    seen_versions: SeenVersions,
    /// Modules received in the current snapshot.
    received: BTreeSet<String>,
    /// The first snapshot is complete. Before that, a module may only seem to be missing.
    is_loaded: bool,
}

impl AssignmentMirror {
    fn open(source: MirrorSource, seen_versions: SeenVersions) -> Self {
        let text = std::fs::read(source.state.join(ASSIGNMENTS_FILE)).unwrap_or_else(|_| b"{}".to_vec());
        let saved = parse_saved(&text);
        let arrivals = parse_arrivals(&text).unwrap_or_else(|| migrate::arrivals(&saved));
        if !source.pins.is_empty() {
            migrate::remember_serials(&source.node, &saved, &seen_versions);
        }

        let mut declared = BTreeMap::new();
        for (module, SavedAssignment { revision, value }) in &saved {
            if let Ok(plan) = EnginePlan::read(&source.node, module, value.as_bytes(), *revision) {
                declared.insert(module.clone(), Arc::new(plan.below(&source.prefix)));
            }
        }

        Self { source, saved, declared, arrivals, seen_versions, received: BTreeSet::new(), is_loaded: false }
    }

    fn plans(&self) -> EnginePlans {
        let mut plans = EnginePlans::new(self.declared.clone());
        plans.arrivals.clone_from(&self.arrivals);
        plans.prefix.clone_from(&self.source.prefix);
        plans
    }

    /// Publishes the saved assignments until the NATS server is reached.
    fn publish_saved(&self) {
        // If only this task was restarted, the engine has plans already.
        if self.source.sender.borrow().is_none() && !self.declared.is_empty() {
            let mut saved = self.plans();
            // The copy may be out of date, so the engine removes no module because of it.
            saved.is_saved_copy = true;
            self.source.sender.send_replace(Some(Arc::new(saved)));
        }
    }

    fn update(&mut self, update: Assigned) {
        match update {
            Assigned::Put { key, assignment, value, revision } => {
                let Some(module) = module_of(&key) else { return };
                self.received.insert(module.clone());

                let value = String::from_utf8_lossy(&value).into_owned();
                let plan = EnginePlan::new(*assignment, value.as_bytes(), revision);
                self.declared.insert(module.clone(), Arc::new(plan.below(&self.source.prefix)));
                self.saved.insert(module, SavedAssignment { revision, value });
            }
            Assigned::Refused { key, .. } => {
                let Some(module) = module_of(&key) else { return };
                self.received.insert(module.clone());
                self.keep(&module);
            }
            Assigned::Gone(key) => {
                let Some(module) = module_of(&key) else { return };
                self.declared.remove(&module);
                self.saved.remove(&module);
            }
            Assigned::Loaded | Assigned::Restored { .. } => self.finish_snapshot(),
        }
    }

    /// Decides about the modules that were missing when the whole bucket was read.
    fn finish_snapshot(&mut self) {
        let received = std::mem::take(&mut self.received);
        if !self.source.pins.is_empty() {
            // Only a signed removal removes a module. One that is merely missing stays declared.
            let prefix = format!("{}.", esc(&self.source.node));
            let signed_keys = self.seen_versions.signed_keys(&prefix);
            for module in signed_keys.iter().filter_map(|key| module_of(key)) {
                self.keep(&module);
            }
        } else if !self.is_loaded {
            // Missing modules were removed while the engine was off. Later removals arrive as `Gone`.
            self.declared.retain(|module, _| received.contains(module));
            self.saved.retain(|module, _| received.contains(module));
        }

        self.is_loaded = true;
    }

    /// Keeps a module's last plan. A module without one is marked as unreadable, so that its files aren't
    /// removed.
    fn keep(&mut self, module: &str) {
        let unreadable = || Arc::new(EnginePlan::unreadable(module.to_owned()));
        self.declared.entry(module.to_owned()).or_insert_with(unreadable);
    }

    /// Passes the plans on to the engine and saves them, if they are complete and have changed.
    fn publish(&self) {
        if !self.is_loaded {
            return;
        }

        let current = self.plans();
        if self.source.sender.borrow().as_deref() != Some(&current) {
            self.source.sender.send_replace(Some(Arc::new(current)));
            self.save();
        }
    }

    fn save(&self) {
        let mut rows: BTreeMap<_, _> =
            self.saved.iter().map(|(module, saved)| (module.as_str(), json!(saved))).collect();
        rows.insert(FORMAT_FIELD, json!(format::MIRROR));
        rows.insert(ARRIVALS_FIELD, json!(self.arrivals));

        let saved = serde_json::to_vec(&rows).unwrap_or_default();
        if let Err(error) = durable::replace(&self.source.state.join(ASSIGNMENTS_FILE), &saved) {
            tracing::warn!(%error, "could not save the local copy of this machine's module assignments");
        }
    }
}

/// Returns the module in a key of the assignments bucket.
fn module_of(key: &str) -> Option<String> {
    let [_node, module] = key::parts(key)?;
    Some(module)
}

/// Parses the saved assignments. Invalid entries are skipped and loaded from NATS later.
fn parse_saved(text: &[u8]) -> BTreeMap<String, SavedAssignment> {
    let rows: BTreeMap<String, serde_json::Value> = serde_json::from_slice(text).unwrap_or_else(|error| {
        tracing::warn!(%error, "could not read the local copy of this machine's module assignments");
        BTreeMap::new()
    });

    let mut saved = BTreeMap::new();
    for (module, row) in rows.into_iter().filter(|(member, _)| !member.starts_with('/')) {
        match serde_json::from_value(row) {
            Ok(assignment) => {
                saved.insert(module, assignment);
            }
            Err(error) => {
                tracing::warn!(module, %error, "could not read the local copy of a module assignment");
            }
        }
    }
    saved
}

/// Returns `None` for formats 1 and 2, which have no arrivals, and for a damaged file.
fn parse_arrivals(text: &[u8]) -> Option<BTreeMap<String, Arrival>> {
    let mut rows: BTreeMap<String, serde_json::Value> = serde_json::from_slice(text).ok()?;
    serde_json::from_value(rows.remove(ARRIVALS_FIELD)?).ok()
}

#[cfg(test)]
mod tests {
    use quartermaster_mesh_proto::transition::ChangeCause;

    use super::*;

    #[test]
    fn format_3_keeps_the_cause_of_a_removal() {
        let sample = quartermaster_test_support::repository()
            .join("tests/upgrades/stored/next")
            .join(ASSIGNMENTS_FILE);
        let text = std::fs::read(&sample).unwrap();
        let arrivals = parse_arrivals(&text).unwrap();

        assert_eq!(check_format(sample.parent().unwrap()), Ok(()));
        assert_eq!(parse_saved(&text).into_keys().collect::<Vec<_>>(), ["motd"]);
        assert_eq!(arrivals["motd"].transition.cause, ChangeCause::Ordinary);
        assert_eq!(arrivals["web"].transition.cause, ChangeCause::Restore);
    }

    #[test]
    fn format_4_keeps_the_paths_that_stay() {
        let sample = quartermaster_test_support::samples::unpack("next", "defaults");
        let directory = sample.path().join("defaults/machines/web1/engine");
        let arrivals = parse_arrivals(&std::fs::read(directory.join(ASSIGNMENTS_FILE)).unwrap()).unwrap();

        assert_eq!(check_format(&directory), Ok(()));
        assert!(arrivals["motd"].transition.keeps("/etc/left"));
        assert!(!arrivals["motd"].transition.keeps("/etc/motd"));
    }

    #[test]
    fn unreadable_entry_hides_no_others() {
        let text = br#"{"forge":{"revision":7,"value":"{}"},"hub":{"revision":8,"sealed":"x"}}"#;
        let forge = SavedAssignment { revision: 7, value: "{}".to_owned() };
        assert_eq!(parse_saved(text), BTreeMap::from([("forge".to_owned(), forge)]));
        assert!(parse_saved(b"no JSON").is_empty());
    }
}
