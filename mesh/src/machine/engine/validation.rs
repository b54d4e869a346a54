//! Shows the new content of a module to its `validate` commands.
//!
//! The commands get candidates: copies of the new files in hidden folders. The files are written anew
//! afterwards, so other modules needn't wait for a command, and a command can't change what is written. A
//! *verdict* links the two by the hash of the accepted content.

use std::collections::{BTreeMap, BTreeSet};

use super::disk::{CandidateFolder, FilePath, FolderCache, first_entry, folders_between};
use super::job::Job;
use super::ledger::{FileHistory, FileState, LedgerBatch, LedgerError};
use super::writer::{FileWriter, ModuleRequest};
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
}

/// The files of a request that are about to change. Dropping this removes their candidates.
#[derive(Default)]
pub(super) struct CandidateSet {
    pub files: Vec<Candidate>,
    /// By the folder that each stands for.
    pub folders: BTreeMap<String, CandidateFolder>,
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
    /// Writes a candidate for each file that changes, unless there is nothing to validate. If that fails,
    /// there are none, and the files get the failure as their verdict.
    pub(super) fn candidates(&mut self, request: &mut ModuleRequest) -> Result<CandidateSet, LedgerError> {
        // The write reports the files that can't be planned.
        let obstacles = self.obstacles(request);
        let mut folders = FolderCache::default();
        let plan = |requested| self.plan(&mut folders, request, requested, &obstacles).ok();
        let mut jobs: Vec<Job> = request.files.iter().filter_map(plan).filter(Job::changes_file).collect();
        if jobs.iter().all(|job| request.validator(job).is_none()) {
            return Ok(CandidateSet::default());
        }

        // The commands also learn which files are going away.
        let leaving = self.leaving(&request.declarations, &request.declaration.module);
        let removals = leaving.iter().filter_map(|path| self.plan_removal(&request.declarations, path).ok());
        jobs.extend(removals.filter(Job::changes_file));

        let mut entries: Vec<_> = jobs.iter().map(|job| first_entry(&job.path)).collect();
        entries.extend(folders_between(&entries));
        self.record_candidates(&entries)?;

        Ok(self.write_candidates(request, &jobs, &entries).unwrap_or_else(|failure| {
            request.verdicts.extend(jobs.into_iter().map(|job| (job.path, Err(failure.clone()))));
            CandidateSet::default()
        }))
    }

    /// The folder of each entry gets a hidden one. The first entries are those of the jobs.
    fn write_candidates(
        &self,
        request: &ModuleRequest,
        jobs: &[Job],
        entries: &[FilePath],
    ) -> Result<CandidateSet, FileFailure> {
        let mut candidates = CandidateSet::default();
        for real in entries.iter().map(FilePath::folder) {
            candidates.folders.entry(real.to_owned()).or_insert_with(|| CandidateFolder::new(real));
        }

        let mut deleted = BTreeSet::new();
        for (job, entry) in jobs.iter().zip(entries) {
            let folder = candidates.folders.get(entry.folder());
            let path = if let Some((folder, content)) = folder.zip(job.content.as_ref()) {
                self.write_candidate(folder, &job.path, &content.file)?
            } else {
                deleted.insert(job.path.as_str());
                String::new()
            };

            let command =
                request.validator(job).map(|words| with_candidate(words, &path)).unwrap_or_default();
            let sha256 = job.sha256.clone();
            candidates.files.push(Candidate { target: job.path.clone(), path, sha256, command });
        }

        for folder in candidates.folders.values() {
            folder.link_others(&deleted, &candidates.folders)?;
        }
        Ok(candidates)
    }

    fn write_candidate(
        &self,
        hidden: &CandidateFolder,
        target: &FilePath,
        file: &FileState,
    ) -> Result<String, FileFailure> {
        let (path, folder) = hidden.prepare(target.as_str())?;
        self.store.stage_any(&folder, &path, file)?.reveal()?;
        Ok(path.to_string())
    }

    /// Records in the ledger where candidates are, so that they are found after a crash. For a new path, an
    /// empty history is enough.
    fn record_candidates(&mut self, entries: &[FilePath]) -> Result<(), LedgerError> {
        let unknown = entries.iter().filter(|path| self.ledger().history(path).is_none());
        let histories = unknown.map(|path| (path.clone(), Some(FileHistory::default()))).collect();
        self.store.write_batch(LedgerBatch { histories, ..LedgerBatch::default() })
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
