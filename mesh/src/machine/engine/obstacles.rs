//! Finds the old files that are in the way where a plan turns a file into a folder, or a folder into a file.
//!
//! They have to go before the new files can be staged, but only once those are known to be valid. Until
//! then, the new paths are planned as if they were free.

use std::collections::BTreeSet;
use std::fs;

use super::declaration::Declaration;
use super::disk::FilePath;
use super::removal::RemovalOutcome;
use super::writer::{FileWriter, ModuleRequest};

#[derive(Default)]
pub(super) struct Obstacles {
    /// The old files.
    pub files: Vec<FilePath>,
    /// The new paths that are free without them.
    pub freed: BTreeSet<FilePath>,
}

fn is_in_the_way(old: &FilePath, new: &FilePath) -> bool {
    new.is_below(old.as_str()) || old.is_below(new.as_str())
}

impl FileWriter {
    pub(super) fn obstacles(&self, request: &ModuleRequest) -> Obstacles {
        let Declaration { module, files: declared, .. } = &*request.declaration;
        let new_paths = || declared.iter().flatten().map(|file| &file.path);

        // A file that gets its original back, or that stays for its program, makes no room.
        let vanishes = |old: &FilePath| {
            let job = self.plan_removal(&request.declarations, old);
            job.is_ok_and(|job| matches!(job.removal, RemovalOutcome::Removed | RemovalOutcome::Absent))
        };
        let mut files = self.leaving(&request.declarations, module);
        files.retain(|old| new_paths().any(|new| is_in_the_way(old, new)) && vanishes(old));

        let is_freed = |new: &&FilePath| {
            let is_folder_now = files.iter().any(|old| old.is_below(new.as_str()));
            files.iter().any(|old| new.is_below(old.as_str()))
                || (is_folder_now && self.goes_with(new, &files))
        };
        let freed = new_paths().filter(is_freed).cloned().collect();
        Obstacles { files, freed }
    }

    /// Whether the engine has created a folder, and it has nothing but these files and other such folders.
    fn goes_with(&self, folder: &FilePath, files: &[FilePath]) -> bool {
        if !self.ledger().folders().any(|own| own == folder) {
            return false;
        }
        let Ok(mut entries) = fs::read_dir(folder.as_str()) else { return false };

        entries.all(|entry| {
            let path = entry.ok().and_then(|entry| FilePath::parse(entry.path().to_str()?).ok());
            path.is_some_and(|path| files.contains(&path) || self.goes_with(&path, files))
        })
    }
}
