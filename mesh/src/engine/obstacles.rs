//! Finds the old files that are in the way where a change turns a file into a directory, or a directory into a
//! file.
//!
//! They have to go before the new files can be staged, but only once those are known to be valid. Until
//! then, the new paths are planned as if they were free.

use std::collections::BTreeSet;
use std::fs;

use super::disk::FilePath;
use super::job::FileChange;
use super::removal::RemovalOutcome;
use super::writer::FileWriter;

fn is_in_the_way(old: &FilePath, new: &FilePath) -> bool {
    new.is_below(old.as_str()) || old.is_below(new.as_str())
}

impl FileWriter {
    /// Marks the removals that make room for one of the new paths. Returns the paths that are free then.
    pub(super) fn mark_obstacles(
        &self,
        removals: &mut [FileChange],
        new_paths: &[&FilePath],
    ) -> BTreeSet<FilePath> {
        let mut obstacles = Vec::new();
        for job in removals.iter_mut().filter_map(|file| file.job.as_mut().ok()) {
            // A file that gets its original back, or that stays for its program, makes no room.
            let vanishes = matches!(job.removal, RemovalOutcome::Removed | RemovalOutcome::Absent);
            let blocked = new_paths.iter().copied().find(|new| is_in_the_way(&job.path, new));
            if vanishes && blocked.is_some() {
                job.blocked_new_path = blocked.cloned();
                obstacles.push(job.path.clone());
            }
        }

        let is_freed = |new: &&FilePath| {
            let is_directory_now = obstacles.iter().any(|old| old.is_below(new.as_str()));
            obstacles.iter().any(|old| new.is_below(old.as_str()))
                || (is_directory_now && self.has_only_these_files(new, &obstacles))
        };
        new_paths.iter().copied().filter(is_freed).cloned().collect()
    }

    /// Whether the engine has created a directory, and it has nothing but these files and other such
    /// directories.
    fn has_only_these_files(&self, directory: &FilePath, files: &[FilePath]) -> bool {
        if !self.database().directories().any(|own| own == directory) {
            return false;
        }
        let Ok(mut entries) = fs::read_dir(directory.as_str()) else { return false };

        entries.all(|entry| {
            let path = entry.ok().and_then(|entry| FilePath::parse(entry.path().to_str()?).ok());
            path.is_some_and(|path| files.contains(&path) || self.has_only_these_files(&path, files))
        })
    }
}
