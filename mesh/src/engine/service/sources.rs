//! Plans from a directory, instead of the assignments in NATS.
//!
//! The directory has one file `<escaped module name>.json` for each module, in the format of an assignment, and is
//! polled. Deleting that file removes the module; making it invalid changes nothing. The field `removal` stands for
//! the options `--restore` and `--keep-files`.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use quartermaster_mesh_proto::message::decode;
use quartermaster_mesh_proto::transition::{Arrival, ChangeCause, Transition};
use quartermaster_mesh_proto::{is_name, unesc};
use serde::Deserialize;
use tokio::sync::watch;

use crate::engine::module_plan::{EnginePlan, EnginePlans};
use crate::local::tasks::TaskError;

/// Maximum size of a plan file, in bytes.
const MAX_PLAN_BYTES: u64 = 8 * 1024 * 1024;

/// Publishes the current plans.
pub(super) type PlansSender = watch::Sender<Option<Arc<EnginePlans>>>;

#[derive(Deserialize)]
struct RemovalField {
    removal: Option<RemovalChoice>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
enum RemovalChoice {
    Restore,
    KeepFiles,
}

/// What is compared to detect that a file has changed.
#[derive(PartialEq, Eq)]
struct FileVersion {
    path: PathBuf,
    inode: u64,
    size: u64,
    /// Seconds and nanoseconds.
    modified: (i64, i64),
}

/// Checks the directory periodically and publishes changes. Never ends.
pub(super) async fn follow_directory(
    node: String,
    directory: PathBuf,
    interval: Duration,
    sender: PlansSender,
) -> Result<(), TaskError> {
    let mut reader = ConfigDirReader::new(node, directory);
    loop {
        if let Some(plans) = reader.read_changes() {
            sender.send_replace(Some(Arc::new(plans)));
        }
        tokio::time::sleep(interval).await;
    }
}

/// The directory and the plans last read from it, by module.
struct ConfigDirReader {
    node: String,
    directory: PathBuf,
    versions: Option<BTreeMap<String, FileVersion>>,
    declared: BTreeMap<String, Arc<EnginePlan>>,
    arrivals: BTreeMap<String, Arrival>,
    /// The last attempt to list the directory failed, so another failure isn't logged.
    is_unreadable: bool,
}

impl ConfigDirReader {
    const fn new(node: String, directory: PathBuf) -> Self {
        Self {
            node,
            directory,
            versions: None,
            declared: BTreeMap::new(),
            arrivals: BTreeMap::new(),
            is_unreadable: false,
        }
    }

    /// Reads changed files. Returns `None` if nothing changed or the directory can't be read.
    fn read_changes(&mut self) -> Option<EnginePlans> {
        let versions = match self.list() {
            Ok(versions) => versions,
            Err(error) => {
                if !self.is_unreadable {
                    self.is_unreadable = true;
                    tracing::warn!(folder = %self.directory.display(), %error, "could not read the directory of \
                        module declarations; the last loaded declarations stay in use");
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
        self.arrivals.retain(|module, _| versions.contains_key(module));
        for (module, version) in &versions {
            if before.get(module) != Some(version) {
                self.read(module, version);
            }
        }

        self.versions = Some(versions);
        let mut plans = EnginePlans::new(self.declared.clone());
        plans.arrivals.clone_from(&self.arrivals);
        Some(plans)
    }

    fn list(&self) -> io::Result<BTreeMap<String, FileVersion>> {
        let mut versions = BTreeMap::new();
        for entry in fs::read_dir(&self.directory)? {
            let entry = entry?;
            let name = entry.file_name();
            let module = name.to_str().and_then(|name| name.strip_suffix(".json")).and_then(unesc);
            let Some(module) = module.filter(|module| is_name(module)) else { continue };

            // The file may have been deleted since it was listed.
            let Ok(file) = entry.metadata() else { continue };
            if file.is_file() {
                let modified = (file.mtime(), file.mtime_nsec());
                let version =
                    FileVersion { path: entry.path(), inode: file.ino(), size: file.len(), modified };
                versions.insert(module, version);
            }
        }
        Ok(versions)
    }

    fn parse(&self, module: &str, file: &FileVersion) -> Result<(EnginePlan, ChangeCause), String> {
        if file.size > MAX_PLAN_BYTES {
            return Err(format!("the file is larger than {MAX_PLAN_BYTES} bytes"));
        }

        let text = fs::read(&file.path).map_err(|error| error.to_string())?;
        // The 0 takes the place of the revision that an assignment has in its bucket.
        let plan = EnginePlan::read(&self.node, module, &text, 0).map_err(|fault| fault.to_string())?;

        let field =
            decode::<RemovalField>(&text).map_err(|_| "removal: must be `restore` or `keep-files`")?;
        let cause = match field.removal {
            None => ChangeCause::Ordinary,
            Some(RemovalChoice::Restore) => ChangeCause::Restore,
            Some(RemovalChoice::KeepFiles) => ChangeCause::Keep,
        };
        Ok((plan, cause))
    }

    fn read(&mut self, module: &str, file: &FileVersion) {
        match self.parse(module, file) {
            Ok((plan, cause)) => {
                let transition = Transition { cause, ..Transition::default() };
                self.arrivals.insert(module.to_owned(), Arrival { serial: 0, transition });
                self.declared.insert(module.to_owned(), Arc::new(plan));
            }
            Err(error) => {
                tracing::warn!(
                    module,
                    error,
                    "ignoring an invalid module declaration; the last valid one stays in use"
                );

                // Without any plan, the module's files would be removed.
                let unreadable = || Arc::new(EnginePlan::unreadable(module.to_owned()));
                self.declared.entry(module.to_owned()).or_insert_with(unreadable);
            }
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn an_invalid_declaration_changes_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(directory.path().join(name), text).unwrap();
        let mut reader = ConfigDirReader::new("web1".to_owned(), directory.path().to_owned());
        let has_files =
            |plans: &EnginePlans, module: &str| plans.get(module).map(|plan| plan.files.is_some());
        write("forge.json", r#"{"node":"web1","module":"forge"}"#);
        assert_eq!(has_files(&reader.read_changes().unwrap(), "forge"), Some(true));
        assert!(reader.read_changes().is_none());
        write("forge.json", "not JSON");
        write("hub.json", r#"{"node":"web2","module":"hub"}"#);
        let plans = reader.read_changes().unwrap();
        assert_eq!(has_files(&plans, "forge"), Some(true), "the last valid one stays in use");
        assert_eq!(has_files(&plans, "hub"), Some(false), "without one, no file is removed");
        fs::remove_file(directory.path().join("forge.json")).unwrap();
        assert_eq!(has_files(&reader.read_changes().unwrap(), "forge"), None);
    }
}
