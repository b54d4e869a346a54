//! Declarations from this machine's assignments in NATS, with a copy on disk.

mod migrate;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::sources::DeclarationsSender;
use crate::assigned::{Assigned, AssignmentWatcher};
use crate::bus::Bus;
use crate::bus::seen::Seen;
use crate::engine::declaration::{Declaration, Declarations};
use crate::files;
use crate::format::{self, NewerFormat};
use crate::wire::nkey::PublicNkey;
use crate::wire::{esc, key};

/// File name of the saved assignments in the state folder.
const SAVED: &str = "mirror.json";
/// File name of the record of seen assignments. It ensures that older ones are rejected after a restart.
const SEEN: &str = "seen.json";
/// The member of the saved assignments that has their version. No module's name contains a slash.
const FORMAT: &str = "/format";

/// Refuses a state folder in which a newer version saved assignments.
pub(super) fn check_format(state: &Path) -> Result<(), NewerFormat> {
    format::check_file(&state.join(SAVED), FORMAT)?;
    Seen::check_format(&state.join(SEEN))
}

#[derive(Debug, Clone)]
pub(super) struct MirrorSource {
    pub(super) node: String,
    /// The folder in front of all paths; usually empty.
    pub(super) prefix: String,
    /// Folder for the saved assignments.
    pub(super) state: PathBuf,
    pub(super) bus: Bus,
    /// Public keys of the controller. If not empty, only assignments signed with one of them are accepted.
    pub(super) pins: Vec<PublicNkey>,
    pub(super) sender: DeclarationsSender,
}

/// Follows the assignments and publishes changes. Never ends.
pub(super) async fn follow_assignments(source: MirrorSource) -> Result<(), String> {
    let seen = Seen::open(source.state.join(SEEN));
    let (bus, pins) = (source.bus.clone(), source.pins.clone());
    let mut watcher = AssignmentWatcher::new(bus, Some(&source.node), pins, seen.clone());
    let mut mirror = AssignmentMirror::open(source, seen);
    mirror.publish_saved();
    loop {
        for update in watcher.next().await {
            mirror.update(update);
        }
        mirror.publish();
    }
}

/// The last accepted version of an assignment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct SavedAssignment {
    revision: u64,
    value: String,
}

/// This machine's assignments by module. They are saved to disk, so that the engine also works while the NATS server is
/// unreachable.
struct AssignmentMirror {
    source: MirrorSource,
    saved: BTreeMap<String, SavedAssignment>,
    declared: BTreeMap<String, Arc<Declaration>>,
    seen: Seen,
    /// Modules received in the current snapshot.
    received: BTreeSet<String>,
    is_loaded: bool,
}

impl AssignmentMirror {
    fn open(source: MirrorSource, seen: Seen) -> Self {
        let saved = parse_saved(&std::fs::read(source.state.join(SAVED)).unwrap_or_else(|_| b"{}".to_vec()));
        if !source.pins.is_empty() {
            migrate::remember_serials(&source.node, &saved, &seen);
        }
        let declared = |(module, saved): (&String, &SavedAssignment)| {
            let declared = Declaration::read(&source.node, module, saved.value.as_bytes(), saved.revision);
            Some((module.clone(), Arc::new(declared.ok()?.below(&source.prefix))))
        };
        let declared = saved.iter().filter_map(declared).collect();
        Self { source, saved, declared, seen, received: BTreeSet::new(), is_loaded: false }
    }

    /// Publishes the saved assignments until the NATS server is reached.
    fn publish_saved(&self) {
        if self.source.sender.borrow().is_none() && !self.declared.is_empty() {
            let mut saved = Declarations::new(self.declared.clone());
            saved.is_old = true;
            self.source.sender.send_replace(Some(Arc::new(saved)));
        }
    }

    fn update(&mut self, update: Assigned) {
        let module = |key: &str| key::parts(key).map(|[_, module]: [String; 2]| module);
        match update {
            Assigned::Put { key, assignment, value, revision } => {
                let Some(module) = module(&key) else { return };
                self.received.insert(module.clone());
                let value = String::from_utf8_lossy(&value).into_owned();
                let declaration = Declaration::new(*assignment, value.as_bytes(), revision);
                self.declared.insert(module.clone(), Arc::new(declaration.below(&self.source.prefix)));
                self.saved.insert(module, SavedAssignment { revision, value });
            }
            Assigned::Refused { key, .. } => {
                let Some(module) = module(&key) else { return };
                self.received.insert(module.clone());
                self.keep(&module);
            }
            Assigned::Gone(key) => {
                let Some(module) = module(&key) else { return };
                self.declared.remove(&module);
                self.saved.remove(&module);
            }
            Assigned::Loaded | Assigned::Restored { .. } => {
                let received = std::mem::take(&mut self.received);
                if !self.source.pins.is_empty() {
                    // A module is only removed by a signed removal. One that is merely missing from the bucket stays declared.
                    let prefix = format!("{}.", esc(&self.source.node));
                    let signed_keys = self.seen.signed_keys(&prefix);
                    signed_keys.iter().filter_map(|key| module(key)).for_each(|module| self.keep(&module));
                } else if !self.is_loaded {
                    self.declared.retain(|module, _| received.contains(module));
                    self.saved.retain(|module, _| received.contains(module));
                }
                self.is_loaded = true;
            }
        }
    }

    /// Keeps a module's last declaration. A module without one is marked as unreadable, so that its files aren't removed.
    fn keep(&mut self, module: &str) {
        let unreadable = || Arc::new(Declaration::unreadable(module.to_owned()));
        self.declared.entry(module.to_owned()).or_insert_with(unreadable);
    }

    fn publish(&self) {
        if self.is_loaded {
            let current = Declarations::new(self.declared.clone());
            if self.source.sender.borrow().as_deref() != Some(&current) {
                self.source.sender.send_replace(Some(Arc::new(current)));
                let rows = self.saved.iter().map(|(module, saved)| (module.as_str(), json!(saved)));
                let rows: BTreeMap<_, _> = rows.chain([(FORMAT, json!(format::CURRENT))]).collect();
                let saved = serde_json::to_vec(&rows).unwrap_or_default();
                if let Err(error) = files::replace(&self.source.state.join(SAVED), &saved) {
                    tracing::warn!(%error, "could not save the copy of the declarations");
                }
            }
        }
    }
}

/// Parses the saved assignments. Invalid entries are skipped and loaded from NATS later.
fn parse_saved(text: &[u8]) -> BTreeMap<String, SavedAssignment> {
    let rows: BTreeMap<String, serde_json::Value> = serde_json::from_slice(text).unwrap_or_else(|error| {
        tracing::warn!(%error, "could not read the saved copy of the declarations");
        BTreeMap::new()
    });
    let readable = |(module, row): (String, serde_json::Value)| match serde_json::from_value(row) {
        Ok(saved) => Some((module, saved)),
        Err(error) => {
            tracing::warn!(module, %error, "could not read the saved copy of a declaration");
            None
        }
    };
    rows.into_iter().filter(|(module, _)| module != FORMAT).filter_map(readable).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_entry_hides_no_others() {
        let text = br#"{"forge":{"revision":7,"value":"{}"},"hub":{"revision":8,"sealed":"x"}}"#;
        let forge = SavedAssignment { revision: 7, value: "{}".to_owned() };
        assert_eq!(parse_saved(text), BTreeMap::from([("forge".to_owned(), forge)]));
        assert!(parse_saved(b"no JSON").is_empty());
    }
}
