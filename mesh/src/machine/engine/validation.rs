//! Shows the new content of a module to its `validate` commands.
//!
//! To *stage* a file is to write its new content into a temporary file beside the target. That is done twice:
//! once for the commands, as *candidates*, and again for the write. So other modules needn't wait for a
//! command, and a command can't change what is written. A *verdict* links the two by the hash of the accepted
//! content.

use std::collections::BTreeMap;

use super::disk::{FilePath, FolderCache, StagedFile, UnsyncedFile};
use super::job::Job;
use super::ledger::{FileHistory, LedgerBatch, LedgerError};
use super::writer::{FileWriter, ModuleRequest, new_folder};
use crate::wire::fill::{FileCode, FileFailure};
use crate::wire::plan::CANDIDATE;

/// For each validated file, the SHA-256 of the accepted content, or why it was not accepted.
pub(super) type Verdicts = BTreeMap<FilePath, Result<String, FileFailure>>;

/// A file that is about to change.
pub(super) struct Candidate {
    pub target: FilePath,
    /// Where its new content is; empty if it is going to be deleted.
    pub path: String,
    pub sha256: String,
    /// The command with its final arguments; empty if there is none.
    pub command: Vec<String>,
    /// Dropping it removes the temporary file.
    _file: Option<StagedFile>,
}

impl ModuleRequest {
    /// The `validate` command of a job's file, if it has one and the job changes it.
    fn validator(&self, job: &Job) -> Option<&[String]> {
        // Several modules may declare the path, but only this one's command counts.
        let mut claimants = self.declarations.claimants(&job.path);
        let (_, file) = claimants.find(|(claimant, _)| claimant.module == self.declaration.module)?;
        (job.changes_file() && !file.validate.is_empty()).then_some(file.validate.as_slice())
    }

    /// Checks that exactly this content was accepted, if it needs that.
    pub(super) fn check_verdict(&self, job: &Job) -> Result<(), FileFailure> {
        if self.validator(job).is_none() {
            return Ok(());
        }

        match self.verdicts.get(&job.path) {
            Some(Ok(sha256)) if *sha256 == job.sha256 => Ok(()),
            Some(Err(failure)) => Err(failure.clone()),
            _ => Err(FileFailure::new(
                FileCode::Io,
                "it was changed during validation, and will be tried again",
            )),
        }
    }
}

impl FileWriter {
    /// Puts the new content of each file beside its target, unless there is nothing to validate. A file for
    /// which that fails gets the failure as its verdict.
    pub(super) fn candidates(&mut self, request: &mut ModuleRequest) -> Result<Vec<Candidate>, LedgerError> {
        // An old file may be where a new one needs a folder, or the reverse.
        self.clear_way(request)?;

        // The write reports the files that can't be staged.
        let mut folders = FolderCache::default();
        let stage = |requested| self.stage(&mut folders, request, requested).ok();
        let mut jobs: Vec<Job> = request.files.iter().filter_map(stage).filter(Job::changes_file).collect();
        self.record_candidates(&jobs)?;

        if jobs.iter().all(|job| request.validator(job).is_none()) {
            return Ok(Vec::new());
        }

        // The commands also learn which files are going away.
        for path in self.leaving(&request.declarations, &request.declaration.module) {
            if let Ok(job) = self.stage_removal(&request.declarations, &path)
                && job.changes_file()
            {
                jobs.push(job);
            }
        }

        let mut candidates = Vec::new();
        for mut job in jobs {
            // `reveal` gives the temporary file a name, so that a command can read it. A deletion has none.
            let (path, file) = match job.unsynced.take().map(UnsyncedFile::reveal) {
                None => (String::new(), None),
                Some(Ok((name, file))) => (format!("{}/{name}", job.path.folder()), Some(file)),
                Some(Err(failure)) => {
                    request.verdicts.insert(job.path, Err(failure));
                    continue;
                }
            };

            let command =
                request.validator(&job).map(|words| with_candidate(words, &path)).unwrap_or_default();
            candidates.push(Candidate { target: job.path, path, sha256: job.sha256, command, _file: file });
        }
        Ok(candidates)
    }

    /// Records the candidates and their new folders in the ledger, the engine's database, so that they are
    /// found after a crash. For a new file, an empty history is enough to note its path.
    fn record_candidates(&mut self, jobs: &[Job]) -> Result<(), LedgerError> {
        let mut batch = LedgerBatch::default();
        for job in jobs {
            batch.changes.extend(job.new_folders().map(new_folder));
            if self.ledger().history(&job.path).is_none() {
                batch.histories.push((job.path.clone(), Some(FileHistory::default())));
            }
        }

        self.store.write_batch(batch)
    }
}

/// Puts the path in place of `%s`, or else at the end.
fn with_candidate(words: &[String], path: &str) -> Vec<String> {
    let mut command = words.to_vec();
    if !words.iter().skip(1).any(|word| word.contains(CANDIDATE)) {
        command.push(CANDIDATE.to_owned());
    }

    for argument in command.iter_mut().skip(1) {
        *argument = argument.replace(CANDIDATE, path);
    }
    command
}
