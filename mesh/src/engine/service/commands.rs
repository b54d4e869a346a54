//! Runs the commands of modules, and describes their failures without secrets.
//!
//! A `validate` command sees the new contents before they are written, as candidates. Any command may quote a
//! file in its standard error, which goes into reports. So that output is compared with all files that have
//! secrets, and masked.

use std::io::{self, Seek as _, Write as _};
use std::process::Stdio;
use std::sync::Arc;

use quartermaster_common::text::causes;
use quartermaster_mesh_proto::engine_socket::{FileCode, FileFailure};

use super::Engine;
use crate::engine::database::{DatabaseError, EngineDatabase};
use crate::engine::disk::{ExistingFile, FilePath, OpenDirectory};
use crate::engine::masking::{PrivateText, masked};
use crate::engine::program::{ActionError, CommandFailure, CommandKind};
use crate::engine::validation::{Candidate, CandidateSet, Validation};
use crate::engine::writer::{FileWriter, ModuleRequest};

/// A `validate` command that has failed, with all that is needed to ask it again after the change.
pub(super) struct Objection {
    pub reason: String,
    pub validation: Validation,
    deletions: Vec<Candidate>,
}

impl Engine {
    /// Runs the `validate` commands of a change, and adds their verdicts to the request.
    pub(super) async fn validate(
        self: &Arc<Self>,
        mut request: ModuleRequest,
    ) -> Result<(ModuleRequest, Option<Objection>), DatabaseError> {
        let staged = self.with_writer(move |engine, writer| {
            // If the module's list of files has changed meanwhile, the request will be rejected anyway.
            let is_current = engine.update_request_plans(writer, &mut request);
            let candidates =
                if is_current { writer.candidates(&mut request)? } else { CandidateSet::default() };
            Ok((request, candidates))
        });
        let (mut request, candidates) = staged.await?;

        // The write only accepts content with these hashes.
        let hashes = candidates.files.iter().map(|file| (file.target.clone(), Ok(file.sha256.clone())));
        request.verdicts.extend(hashes);

        let mut remaining = candidates.validations.iter();
        while let Some(validation) = remaining.next() {
            let Err(failure) = self.validate_file(&request, validation, &candidates).await else { continue };
            let subject = &validation.subject;

            // One failure holds back all files, so the other commands needn't run.
            if request.overrides_validation {
                let module = &request.plan.module;
                tracing::warn!(module, path = %subject, error = %failure, "validation failed for a rollback \
                    or removal, which is applied anyway");
            } else {
                let reason = format!("not changed, because {subject} of the same module failed validation");
                let held_back = FileFailure::new(FileCode::Io, reason);
                request.verdicts.extend(remaining.map(|next| (next.subject.clone(), Err(held_back.clone()))));
            }

            let objection = Objection {
                reason: failure.reason.clone(),
                validation: Validation { candidate: None, ..validation.clone() },
                deletions: candidates.files.iter().filter(|file| file.path.is_empty()).cloned().collect(),
            };
            request.verdicts.insert(subject.clone(), Err(failure));
            return Ok((request, Some(objection)));
        }
        Ok((request, None))
    }

    /// Asks a command again, now that the change has happened. If it can't be asked, its objection stands.
    pub(super) async fn still_objects(&self, objection: &Objection) -> bool {
        let asked = self.run_validator(&objection.validation, &objection.deletions).await;
        !matches!(asked, Ok(None))
    }

    /// Runs a `validate` command for these changes. Returns its failure, if any.
    async fn run_validator(
        &self,
        validation: &Validation,
        changes: &[Candidate],
    ) -> Result<Option<CommandFailure>, FileFailure> {
        let input = self.list_changes(changes).map_err(|error| {
            FileFailure::new(
                FileCode::Io,
                format!("listing the changed files for the validation command: {error}"),
            )
        })?;
        Ok(self.runner.validate(validation, input).await.err())
    }

    async fn validate_file(
        self: &Arc<Self>,
        request: &ModuleRequest,
        validation: &Validation,
        all: &CandidateSet,
    ) -> Result<(), FileFailure> {
        let Some(mut failure) = self.run_validator(validation, &all.files).await? else { return Ok(()) };

        // It must be possible to delete a file that has become invalid, such as the unit of a missing program.
        let fails_without_change =
            validation.reads_deleted_file() && self.run_validator(validation, &[]).await?.is_some();
        if fails_without_change {
            return Ok(());
        }

        // The hidden directories have random names, with which the same failure would look new in each
        // report.
        for directory in all.directories.values() {
            failure.replace(&directory.path, &directory.real);
        }

        let secrets = request.files.iter().filter(|file| file.sensitive);
        let secrets =
            secrets.map(|file| PrivateText { content: file.content.clone(), is_of_same_module: true });
        let reason = self.describe_failure(&request.plan.module, failure, secrets.collect()).await;
        let program = validation.words.first().map_or("", String::as_str);
        // By this code, the client tells the rejected file from those that are only held back.
        Err(FileFailure::new(FileCode::Other, format!("validation with {program} failed: {reason}")))
    }

    /// The standard input of a `validate` command: a line for each changing file of the module, with its path
    /// and that of its candidate. The latter is empty if the file is going to be deleted.
    fn list_changes(&self, candidates: &[Candidate]) -> io::Result<Stdio> {
        let mut list = tempfile::tempfile_in(&self.state)?;
        for Candidate { target, path, .. } in candidates {
            writeln!(list, "{target}\t{path}")?;
        }

        list.rewind()?;
        Ok(list.into())
    }

    /// Changes the files of a module, and remembers the secrets that they had.
    pub(super) fn change_remembering_secrets<T>(
        &self,
        writer: &mut FileWriter,
        module: &str,
        change: impl FnOnce(&mut FileWriter) -> T,
    ) -> T {
        let before = own_private_texts(writer.database(), module);
        let result = change(writer);
        self.replaced_texts.lock().keep(writer.database(), module, before);
        result
    }

    /// Runs an `on-change` or `check` command.
    pub(super) async fn run_command(
        self: &Arc<Self>,
        module: &str,
        words: &[String],
        kind: CommandKind,
    ) -> Result<(), ActionError> {
        // The files are read first, because they may change while the command runs.
        let name = module.to_owned();
        let private =
            self.with_writer(move |_, writer| Ok(own_private_texts(writer.database(), &name))).await?;

        match self.runner.command(words, Stdio::null(), kind).await {
            Ok(()) => Ok(()),
            Err(failure) => Err(ActionError::Failed(self.describe_failure(module, failure, private).await)),
        }
    }

    /// Returns the reason of a failure with its masked output. `private` are texts with secrets besides those
    /// that are on disk now.
    async fn describe_failure(
        self: &Arc<Self>,
        module: &str,
        failure: CommandFailure,
        mut private: Vec<PrivateText>,
    ) -> String {
        let CommandFailure { reason, stderr } = failure;
        if stderr.trim_ascii().is_empty() {
            return reason;
        }

        let plan = self.plan(module);
        let files = plan.iter().flat_map(|plan| plan.files.iter().flatten());
        let paths: Vec<String> = files.map(|file| file.path.to_string()).collect();

        private.extend(self.replaced_texts.lock().of(module));
        let module = module.to_owned();
        let shown = self.with_writer(move |_, writer| {
            let added = add_private_texts(writer.database(), &module, &mut private);
            Ok(added.map(|()| masked(&stderr, &private, &paths)).map_err(|failure| failure.reason))
        });

        match shown.await.unwrap_or_else(|error| Err(causes(&error))) {
            Ok(output) => format!("{reason}: {output}"),
            Err(error) => format!(
                "{reason}; the command's output is hidden, because it could not be checked \
                for secrets: {error}"
            ),
        }
    }
}

/// Adds the files of all modules that have secrets, for a command of `module`.
fn add_private_texts(
    database: &EngineDatabase,
    module: &str,
    texts: &mut Vec<PrivateText>,
) -> Result<(), FileFailure> {
    for (path, record) in database.files().filter(|(_, record)| record.is_private) {
        if let Some(text) = read_private(path, record.module == module)? {
            texts.push(text);
        }
    }
    Ok(())
}

/// The files of a module that have secrets. [`Engine::describe_failure`] reports those that can't be read.
fn own_private_texts(database: &EngineDatabase, module: &str) -> Vec<PrivateText> {
    let files = database.files().filter(|(_, record)| record.is_private && record.module == module);
    files.filter_map(|(path, _)| read_private(path, true).ok()?).collect()
}

fn read_private(path: &FilePath, is_of_same_module: bool) -> Result<Option<PrivateText>, FileFailure> {
    let Some(directory) = OpenDirectory::open(path)? else { return Ok(None) };
    let Some(file) = ExistingFile::open(&directory, path.name())? else { return Ok(None) };
    Ok(Some(PrivateText { content: file.read(path.name())?, is_of_same_module }))
}
