//! The two sources of declarations: this machine's assignments in NATS, or a folder.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use quartermaster_proto::mesh::signature::PublicNkey;
use quartermaster_proto::mesh::{esc, is_name, key, unesc};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::assigned::{Assigned, AssignmentWatcher};
use crate::client::bus::Bus;
use crate::client::seen::Seen;
use crate::engine::declaration::{Declaration, Declarations};
use crate::files;

/// File name of the saved assignments in the state folder.
const SAVED: &str = "mirror.json";
/// File name of the record of seen assignments. It ensures that older ones are rejected after a restart.
const SEEN: &str = "seen.json";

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
            Assigned::Refused(key) => {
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
                let saved = serde_json::to_vec(&self.saved).unwrap_or_default();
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
    rows.into_iter().filter_map(readable).collect()
}

/// Maximum size of a declaration file, in bytes.
const MAX_DECLARATION: u64 = 8 * 1024 * 1024;

/// Publishes the current declarations.
pub(super) type DeclarationsSender = watch::Sender<Option<Arc<Declarations>>>;

/// Path, inode, size and modification time, to detect changes.
type FileVersion = (PathBuf, u64, u64, i64, i64);

/// Checks the folder periodically and publishes changes. Never ends.
pub(super) async fn follow_folder(
    node: String,
    folder: PathBuf,
    interval: Duration,
    sender: DeclarationsSender,
) -> Result<(), String> {
    let mut reader = FolderReader::new(node, folder);
    loop {
        if let Some(declarations) = reader.read_changes() {
            sender.send_replace(Some(Arc::new(declarations)));
        }
        tokio::time::sleep(interval).await;
    }
}

/// The folder and the declarations last read from it, by module.
struct FolderReader {
    node: String,
    folder: PathBuf,
    versions: Option<BTreeMap<String, FileVersion>>,
    declared: BTreeMap<String, Arc<Declaration>>,
    /// The error was logged.
    is_unreadable: bool,
}

impl FolderReader {
    const fn new(node: String, folder: PathBuf) -> Self {
        Self { node, folder, versions: None, declared: BTreeMap::new(), is_unreadable: false }
    }

    /// Reads changed files. Returns `None` if nothing changed or the folder can't be read.
    fn read_changes(&mut self) -> Option<Declarations> {
        let versions = match self.list() {
            Ok(versions) => versions,
            Err(error) => {
                if !std::mem::replace(&mut self.is_unreadable, true) {
                    tracing::warn!(folder = %self.folder.display(), %error, "could not read the folder of declarations; the known ones stay in use");
                }
                return None;
            }
        };
        self.is_unreadable = false;
        if self.versions.as_ref() == Some(&versions) {
            return None;
        }
        let before = self.versions.take().unwrap_or_default();
        self.declared.retain(|module, _| versions.contains_key(module));
        for (module, version) in &versions {
            if before.get(module) != Some(version) {
                self.read(module, version);
            }
        }
        self.versions = Some(versions);
        Some(Declarations::new(self.declared.clone()))
    }

    fn list(&self) -> io::Result<BTreeMap<String, FileVersion>> {
        let mut versions = BTreeMap::new();
        for entry in fs::read_dir(&self.folder)? {
            let entry = entry?;
            let name = entry.file_name();
            let module = name.to_str().and_then(|name| name.strip_suffix(".json")).and_then(unesc);
            // The file may have been deleted since it was listed.
            if let (Some(module), Ok(file)) = (module.filter(|module| is_name(module)), entry.metadata())
                && file.is_file()
            {
                let version = (entry.path(), file.ino(), file.len(), file.mtime(), file.mtime_nsec());
                versions.insert(module, version);
            }
        }
        Ok(versions)
    }

    fn read(&mut self, module: &str, (path, _, size, ..): &FileVersion) {
        let text = if *size > MAX_DECLARATION {
            Err(format!("it has more than {MAX_DECLARATION} bytes"))
        } else {
            fs::read(path).map_err(|error| error.to_string())
        };
        let read = text.and_then(|text| {
            Declaration::read(&self.node, module, &text, 0).map_err(|fault| fault.to_string())
        });
        match read {
            Ok(declaration) => {
                self.declared.insert(module.to_owned(), Arc::new(declaration));
            }
            Err(error) => {
                tracing::warn!(
                    module,
                    error,
                    "ignoring an invalid declaration; the last valid one stays in use"
                );
                let unreadable = || Arc::new(Declaration::unreadable(module.to_owned()));
                self.declared.entry(module.to_owned()).or_insert_with(unreadable);
            }
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn an_entry_of_a_newer_version_does_not_hide_the_others() {
        let text = br#"{"forge":{"revision":7,"value":"{}"},"hub":{"revision":8,"sealed":"x"}}"#;
        let forge = SavedAssignment { revision: 7, value: "{}".to_owned() };
        assert_eq!(parse_saved(text), BTreeMap::from([("forge".to_owned(), forge)]));
        assert!(parse_saved(b"no JSON").is_empty());
    }

    #[test]
    fn an_invalid_declaration_changes_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(folder.path().join(name), text).unwrap();
        let mut reader = FolderReader::new("web1".to_owned(), folder.path().to_owned());
        let has_files = |declarations: &Declarations, module: &str| {
            declarations.get(module).map(|declaration| declaration.files.is_some())
        };
        write("forge.json", r#"{"node":"web1","module":"forge"}"#);
        assert_eq!(has_files(&reader.read_changes().unwrap(), "forge"), Some(true));
        assert!(reader.read_changes().is_none());
        write("forge.json", "not JSON");
        write("hub.json", r#"{"node":"web2","module":"hub"}"#);
        let declarations = reader.read_changes().unwrap();
        assert_eq!(has_files(&declarations, "forge"), Some(true), "the last valid one stays in use");
        assert_eq!(has_files(&declarations, "hub"), Some(false), "without one, no file is removed");
        fs::remove_file(folder.path().join("forge.json")).unwrap();
        assert_eq!(has_files(&reader.read_changes().unwrap(), "forge"), None);
    }
}
