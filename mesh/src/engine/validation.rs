//! Shows the change of a module to its `validate` commands.
//!
//! The commands get candidates: copies of the new files in hidden directories. The files are written anew
//! afterwards, so modules of other programs needn't wait for a command, and a command can't change what is written.
//! A *verdict* connects the two by the hash of the accepted content.
//!
//! A symbolic link has two candidates. The one in the list of changes has the declared target, for a command that
//! moves it into a copy of the tree. The one with the link's name leads to the new content from where it is.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quartermaster_mesh_proto::engine_socket::{FileCode, FileFailure};
use quartermaster_mesh_proto::plan::CANDIDATE;

use super::database::{DatabaseBatch, DatabaseError, FileHistory, FileState};
use super::disk::{
    CandidateDirectory, DirectoryCache, FilePath, OpenDirectory, directories_between,
    first_path_in_existing_directory,
};
use super::job::{Change, FileChange, Job};
use super::writer::{FileWriter, ModuleRequest};

/// For each validated file, the SHA-256 of the accepted content, or why it was not accepted.
pub(super) type Verdicts = BTreeMap<FilePath, Result<String, FileFailure>>;

/// A file that is about to change.
#[derive(Clone)]
pub(super) struct Candidate {
    pub target: FilePath,
    /// Where its new content is; empty if it is going to be deleted.
    pub path: String,
    pub sha256: String,
}

/// One run of a `validate` command.
#[derive(Clone)]
pub(super) struct Validation {
    /// The file whose change is refused if the command fails.
    pub subject: FilePath,
    /// The command as the plan has it, and the file that declares it.
    pub words: Vec<String>,
    pub target: FilePath,
    /// The candidate of that file. One that is going to be deleted has none.
    pub candidate: Option<String>,
}

/// The files of a request that are about to change. Dropping this removes their candidates.
#[derive(Default)]
pub(super) struct CandidateSet {
    pub files: Vec<Candidate>,
    pub validations: Vec<Validation>,
    /// By the directory that each stands for.
    pub directories: BTreeMap<String, CandidateDirectory>,
}

/// A file that stays as it is, but whose command is asked because another file leaves.
struct Neighbour<'a> {
    path: &'a FilePath,
    validate: &'a [String],
    file: FileState,
}

impl Validation {
    /// The command with the path of the candidate, or else of the file itself, in place of `%s` or at the end.
    pub(super) fn command(&self) -> Vec<String> {
        let path = self.candidate.as_deref().unwrap_or(self.target.as_str());
        let mut command = self.words.clone();
        if !self.has_placeholder() {
            command.push(CANDIDATE.to_owned());
        }

        for argument in command.iter_mut().skip(1) {
            *argument = argument.replace(CANDIDATE, path);
        }
        command
    }

    /// Whether the command asks for the content of a file that is going to be deleted. Its failure may then be
    /// about that content, which is no reason to keep the file.
    pub(crate) fn reads_deleted_file(&self) -> bool {
        self.candidate.is_none() && self.has_placeholder()
    }

    fn has_placeholder(&self) -> bool {
        self.words.iter().skip(1).any(|word| word.contains(CANDIDATE))
    }
}

impl ModuleRequest {
    /// The files that stay may include one that leaves, so a removal also needs the verdict of their commands.
    fn needs_verdict(&self, file: &FileChange) -> bool {
        let Ok(job) = &file.job else { return false };
        let has_validators = || self.plan.files.iter().flatten().any(|file| !file.validate.is_empty());

        job.changes_content()
            && (!job.validate.is_empty() || (file.is_removal_or_deletion() && has_validators()))
    }

    /// Fails a job unless exactly its result was accepted. In a forced change, an objection is only noted.
    pub(super) fn apply_verdict(&self, file: &mut FileChange) {
        let needs_verdict = self.needs_verdict(file);

        file.attempt(|job| match self.verdicts.get(&job.path) {
            _ if !needs_verdict => Ok(()),
            Some(Ok(sha256)) if *sha256 == job.sha256 => Ok(()),
            Some(Err(failure)) if self.overrides_validation => {
                let earlier = job.note.take().map_or_default(|note| format!("; {note}"));
                job.note = Some(format!("changed although {failure}{earlier}"));
                Ok(())
            }
            _ if self.overrides_validation => Ok(()),
            Some(Err(failure)) => Err(failure.clone()),
            _ => Err(FileFailure::new(
                FileCode::Io,
                "the file changed during validation; the engine will retry",
            )),
        });
    }
}

impl FileWriter {
    /// Writes a candidate for each file that changes, unless there is nothing to validate. If that fails,
    /// there are none, and the files get the failure as their verdict.
    pub(super) fn candidates(&mut self, request: &mut ModuleRequest) -> Result<CandidateSet, DatabaseError> {
        // The write reports the files that can't be planned.
        let change = self.plan_change(request);
        if !change.files.iter().any(|file| request.needs_verdict(file)) {
            return Ok(CandidateSet::default());
        }

        let jobs: Vec<&Job> = change.jobs().filter(|job| job.changes_content()).collect();
        let prepared = match self.neighbours(request, &change) {
            Ok(neighbours) => {
                let paths = jobs.iter().map(|job| &job.path).chain(neighbours.iter().map(|file| file.path));
                let mut entries: Vec<_> = paths.map(first_path_in_existing_directory).collect();
                entries.extend(directories_between(&entries));

                self.record_candidates(&entries)?;
                self.write_candidates(&change, &neighbours, &entries)
            }
            Err(failure) => Err(failure),
        };

        Ok(prepared.unwrap_or_else(|failure| {
            let failure =
                FileFailure::new(failure.code, format!("the file could not be validated: {failure}"));
            request.verdicts.extend(jobs.iter().map(|job| (job.path.clone(), Err(failure.clone()))));
            CandidateSet::default()
        }))
    }

    /// The unchanged files that have a command, if the change removes a file.
    fn neighbours<'a>(
        &self,
        request: &'a ModuleRequest,
        change: &Change,
    ) -> Result<Vec<Neighbour<'a>>, FileFailure> {
        let mut neighbours = Vec::new();
        if first_removal(change).is_none() {
            return Ok(neighbours);
        }

        // A file that can't be planned counts as changed, because it may not be readable.
        let changed = change.files.iter().filter(|file| file.job.as_ref().map_or(true, Job::changes_file));
        let changed: BTreeSet<_> = changed.map(|file| file.path.as_str()).collect();

        for declared in request.plan.files.iter().flatten() {
            if declared.validate.is_empty() || changed.contains(declared.path.as_str()) {
                continue;
            }
            let found = if declared.write.is_link() {
                DirectoryCache::default().link(&declared.path)?.map(FileState::from)
            } else {
                self.read_file(&declared.path)?
            };
            if let Some(file) = found {
                neighbours.push(Neighbour { path: &declared.path, validate: &declared.validate, file });
            }
        }
        Ok(neighbours)
    }

    /// The directory of each entry gets a hidden one. The first entries are those of the files that change,
    /// followed by those of the neighbours.
    fn write_candidates(
        &self,
        change: &Change,
        neighbours: &[Neighbour<'_>],
        entries: &[FilePath],
    ) -> Result<CandidateSet, FileFailure> {
        let mut directories = BTreeMap::new();
        for real in entries.iter().map(FilePath::directory) {
            directories.entry(real.to_owned()).or_insert_with(|| CandidateDirectory::new(real));
        }

        let write = |hidden: &CandidateDirectory, path: &FilePath, file: &FileState| {
            let redirected = file.is_link.then(|| redirected_link(path, file, change, &directories));
            self.write_candidate(hidden.prepare(path.as_str())?, redirected.as_ref().unwrap_or(file))
        };

        let mut hidden = entries.iter().filter_map(|entry| directories.get(entry.directory()));
        let mut files = Vec::new();
        let mut validations = Vec::new();
        let mut deleted = BTreeSet::new();
        for (job, directory) in change.jobs().filter(|job| job.changes_content()).zip(&mut hidden) {
            let written = job.content.as_ref().map(|new| write(directory, &job.path, new));
            let candidate = written.transpose()?;
            if candidate.is_none() {
                deleted.insert(job.path.as_str());
            }

            let target = job.path.clone();
            let path = match &job.content {
                Some(link) if link.is_link => {
                    self.write_candidate(directory.prepare_hidden(&target)?, link)?
                }
                _ => candidate.clone().unwrap_or_default(),
            };
            files.push(Candidate { target: target.clone(), path, sha256: job.sha256.clone() });
            validations.push(Validation {
                subject: target.clone(),
                words: job.validate.clone(),
                target,
                candidate,
            });
        }

        if let Some(removal) = first_removal(change) {
            for (neighbour, directory) in neighbours.iter().zip(hidden) {
                validations.push(Validation {
                    subject: removal.clone(),
                    words: neighbour.validate.to_vec(),
                    target: neighbour.path.clone(),
                    candidate: Some(write(directory, neighbour.path, &neighbour.file)?),
                });
            }
        }

        for directory in directories.values() {
            directory.link_unchanged_entries(&deleted, &directories)?;
        }
        Ok(CandidateSet { files, validations: without_redundant(validations), directories })
    }

    fn write_candidate(
        &self,
        (path, directory): (FilePath, Arc<OpenDirectory>),
        file: &FileState,
    ) -> Result<String, FileFailure> {
        self.store.stage_file(&directory, &path, file)?.replace_without_sync()?;
        Ok(path.to_string())
    }

    /// Records in the database where candidates are, so that they are found after a crash. For a new path, an
    /// empty history is enough.
    fn record_candidates(&mut self, entries: &[FilePath]) -> Result<(), DatabaseError> {
        let unknown = entries.iter().filter(|path| self.database().history(path).is_none());
        let histories = unknown.map(|path| (path.clone(), Some(FileHistory::default()))).collect();
        self.store.write_batch(DatabaseBatch { histories, ..DatabaseBatch::default() })
    }
}

/// A link that leads, from any directory, to what the `link` at `path` will lead to after the change.
fn redirected_link(
    path: &FilePath,
    link: &FileState,
    change: &Change,
    hidden: &BTreeMap<String, CandidateDirectory>,
) -> FileState {
    let mut absolute = link.content.clone();
    if !absolute.starts_with(b"/") {
        absolute = [path.directory().as_bytes(), b"/", &link.content].concat();
    }

    let mut parts = Vec::new();
    for part in str::from_utf8(&absolute).unwrap_or_default().split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            name => parts.push(name),
        }
    }
    let target = format!("/{}", parts.join("/"));

    let mut changed = change.jobs().filter(|job| job.changes_content()).map(|job| &job.path);
    let is_changed = changed.any(|path| path.as_str() == target || path.is_below(&target));
    // The innermost directory comes last.
    let candidate = hidden.values().rev().find_map(|hidden| hidden.path_for(&target)).filter(|_| is_changed);
    FileState { content: candidate.map_or(absolute, String::into_bytes), ..link.clone() }
}

fn first_removal(change: &Change) -> Option<&FilePath> {
    let removal = change.files.iter().find(|file| file.is_removal_or_deletion())?;
    removal.job.as_ref().ok().map(|job| &job.path)
}

/// A deleted file has no content to validate, so its command is dropped if it also runs for another file.
fn without_redundant(mut validations: Vec<Validation>) -> Vec<Validation> {
    validations.retain(|validation| !validation.words.is_empty());
    validations.sort_by_key(|validation| validation.candidate.is_none());

    let mut commands = BTreeSet::new();
    validations
        .retain(|validation| commands.insert(validation.words.clone()) || validation.candidate.is_some());
    validations
}
