//! A change happens whole or not at all: if a file fails, and if the engine is killed.

use std::path::{Path, PathBuf};

use super::*;
use crate::engine::job::Change;

/// The content, mode and inode of everything below a directory. Directories may be created again.
fn tree(directory: &Path) -> BTreeMap<PathBuf, (String, u32, u64)> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let metadata = fs::metadata(&path).unwrap();
        if metadata.is_dir() {
            found.extend(tree(&path));
        }

        let inode = if metadata.is_dir() { 0 } else { metadata.ino() };
        found.insert(path.clone(), (fs::read_to_string(&path).unwrap_or_default(), metadata.mode(), inode));
    }
    found
}

impl Machine {
    /// Declares these owned files, and returns the request that gives them this content.
    fn revision(&mut self, names: &[&str], content: &str) -> ModuleRequest {
        self.declare("forge", names.iter().map(|name| self.file(name, WriteMode::Owned)).collect());
        let rendered: Vec<_> = names.iter().map(|name| self.rendered(name, content)).collect();
        self.module_request("forge", &rendered)
    }

    fn begin(&mut self, request: &ModuleRequest) -> Change {
        let mut change = self.writer.plan_change(request);
        self.writer.begin(&mut change).unwrap();
        change
    }
}

/// A machine, and a change of every kind for it: it replaces, takes over, creates and deletes files, and
/// turns a file into a directory and a directory into a file.
fn before_change() -> (Machine, ModuleRequest) {
    let mut machine = Machine::new();
    fs::write(machine.path("packaged"), "theirs").unwrap();
    let old = machine.revision(&["crt", "key", "file", "folder/deep/inner", "dropped"], "old");
    machine.writer.write(&old).unwrap();
    machine.pending();

    let new = machine.revision(&["crt", "packaged", "new/deep/f", "file/deep/inner", "folder", "key"], "new");
    (machine, new)
}

#[test]
fn late_failure_puts_all_files_back() {
    let (mut machine, request) = before_change();
    let before = tree(machine.root.path());
    let database = machine.writer.database().clone();

    // The last step of the change fails, because its backup can't be made.
    let mut change = machine.begin(&request);
    let dropped = change.jobs().find(|job| job.path.name() == "dropped").unwrap();
    let in_the_way = dropped.backup.clone().unwrap().to_string();
    fs::create_dir(&in_the_way).unwrap();
    assert_eq!(machine.writer.place(&mut change), None);
    assert_eq!([machine.read("crt"), machine.read("folder")], ["new", "new"]);

    fs::remove_dir(&in_the_way).unwrap();
    machine.writer.end(&mut change).unwrap();
    assert_eq!(tree(machine.root.path()), before);
    assert_eq!(*machine.writer.database(), database, "no program is notified");
}

#[test]
fn kill_after_any_file_leaves_the_old_ones() {
    for placed in 0..=9 {
        let (mut machine, request) = before_change();
        let before = tree(machine.root.path());

        let mut change = machine.begin(&request);
        assert_eq!(change.files.len(), 9);
        // The files that are in the way go first.
        change.files.sort_by_key(|file| file.job.as_ref().unwrap().blocked_new_path.is_none());
        change.files.truncate(placed);
        machine.writer.place(&mut change).unwrap();

        let mut machine = machine.restart();
        assert_eq!(tree(machine.root.path()), before, "{placed}");
        assert_eq!(machine.pending(), [], "{placed}");

        assert!(machine.writer.write(&request).unwrap().iter().all(|reply| reply.err.is_none()));
        assert_eq!(machine.names(), ["crt", "file", "folder", "key", "new", "packaged"]);
        machine.declare("forge", Vec::new());
        machine.arrive(
            "forge",
            2,
            super::rollbacks::because(quartermaster_mesh_proto::transition::ChangeCause::Restore),
        );
        machine.remove_undeclared();
        assert_eq!(
            (machine.names(), machine.read("packaged")),
            (vec!["packaged".to_owned()], "theirs".to_owned())
        );
    }
}

#[test]
fn kill_after_the_record_leaves_the_new_ones() {
    let (mut machine, request) = before_change();
    let mut change = machine.begin(&request);
    machine.writer.place(&mut change).unwrap();
    machine.writer.record(&change).unwrap();

    let mut machine = machine.restart();
    assert_eq!(machine.names(), ["crt", "file", "folder", "key", "new", "packaged"]);
    assert_eq!([machine.read("crt"), machine.read("key")], ["new", "new"]);
    assert_eq!(machine.pending(), [restart("forge.service")]);
}
