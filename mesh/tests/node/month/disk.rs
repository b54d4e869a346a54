//! Compares all files of the machines with the model, with their past, and with what `diff` has shown.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use quartermaster_test_support::files::write_with_mode;
use serde_json::Value;

use super::Month;
use super::layout::{APP, MOVING, packaged};
use super::status::items;
use super::tally::Check;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct File {
    pub content: String,
    pub mode: u32,
}

/// The files of a machine, by their paths on it.
pub type Disk = BTreeMap<String, File>;
/// By the names of the machines.
pub type Disks = BTreeMap<String, Disk>;

/// Gives a new machine the files of its packages.
pub fn install_packages(folder: &Path, machine: &str) {
    for (path, file) in packaged(machine) {
        let path = folder.join(format!("root{path}"));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        write_with_mode(&path, file.content, file.mode);
    }
}

fn read_disk(folder: &Path, prefix: &str) -> Disk {
    let mut disk = Disk::new();
    for entry in fs::read_dir(folder).unwrap().map(Result::unwrap) {
        let path = format!("{prefix}/{}", entry.file_name().display());
        let metadata = entry.metadata().unwrap();
        if metadata.is_dir() {
            disk.extend(read_disk(&entry.path(), &path));
        } else {
            let content = fs::read_to_string(entry.path()).unwrap();
            disk.insert(path, File { content, mode: metadata.permissions().mode() & 0o7777 });
        }
    }
    disk
}

/// The contents as `diff` shows them.
fn with_stand_in(disk: &Disk) -> BTreeMap<&str, String> {
    let mut contents: BTreeMap<_, _> =
        disk.iter().map(|(path, file)| (path.as_str(), file.content.clone())).collect();
    let (public, _secret) = disk[APP].content.rsplit_once(' ').unwrap();
    contents.insert(APP, format!("{public} <secret:key>"));
    contents
}

impl Month {
    pub(super) fn disks(&self) -> Disks {
        let running = self.machines.running.iter();
        running
            .map(|(name, machine)| (name.clone(), read_disk(&machine.directories[0].join("root"), "")))
            .collect()
    }

    /// Judges the files of a settled mesh, and returns the word of the modules without a policy.
    pub(super) fn judge_disks(&self, app: &str) -> String {
        let disks = self.disks();
        let moving = &disks.values().next().unwrap()[MOVING].content;
        let (word, _) = moving.split_once(' ').unwrap();

        let allowed = self.model.unstaged_words();
        self.tally.judge(Check::Files, allowed.contains(word), &format!("{moving} instead of {allowed:?}"));

        for (name, disk) in &disks {
            let expected = self.layout.expected(name, app, moving);
            self.tally.judge(
                Check::Files,
                *disk == expected,
                &format!("{name} has {disk:?}\ninstead of {expected:?}"),
            );
        }
        word.to_owned()
    }

    /// The file that moves between modules was never missing, and never mixed two revisions.
    pub(super) fn judge_moves(&self) {
        for (folder, history) in self.moving.take() {
            let evidence = format!("{}: {history:?}", folder.display());
            for content in &history[1..] {
                self.tally.judge(Check::NeverMissing, !content.is_empty(), &evidence);

                let (template, value) = content.split_once(' ').unwrap();
                self.tally.judge(Check::Whole, template == value, &evidence);
            }
        }
    }

    pub(super) fn judge_rollback(&self, before: &Disks) {
        for (name, disk) in self.disks() {
            let evidence = format!("{name} has {disk:?}\ninstead of {:?}", before[&name]);
            self.tally.judge(Check::AsItWas, disk == before[&name], &evidence);
        }
    }

    pub(super) fn judge_diff(&self, before: &Disks, shown: &Value) {
        for (name, disk) in self.disks() {
            let mut expected = with_stand_in(&before[&name]);
            let is_own = |change: &&Value| items(&change["machines"]).any(|machine| *machine == name);

            for change in items(&shown["files"]).filter(is_own) {
                let path = change["path"].as_str().unwrap();
                let old = expected.remove(path);
                let new = match change["action"].as_str().unwrap() {
                    "create" => Some(self.patched("", change)),
                    "change" => Some(self.patched(&old.unwrap(), change)),
                    "restore" => packaged(&name).remove(path).map(|file| file.content),
                    "delete" => None,
                    _ => panic!("no folder of the month leads to {change}"),
                };
                expected.extend(new.map(|content| (path, content)));
            }

            let found = with_stand_in(&disk);
            let evidence = format!("{name} has {found:?}\ninstead of {expected:?}\nafter {shown}");
            self.tally.judge(Check::AsShown, found == expected, &evidence);
        }
    }

    fn patched(&self, old: &str, change: &Value) -> String {
        self.team.write("patched", old);
        self.team.write("change.diff", change["diff"].as_str().unwrap());
        self.team.sh("patch --quiet --force --fuzz 0 patched change.diff");
        fs::read_to_string(self.team.at("patched")).unwrap()
    }
}
