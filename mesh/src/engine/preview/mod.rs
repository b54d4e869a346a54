//! Works out what a proposed change would do to this machine's files, for `diff --live`. Nothing is written.
//!
//! Each module is planned by [`FileWriter::plan_change`], like a real write, with the proposed plans in place of the
//! present ones. `describe` then turns the jobs into what the operator may see. `validate` commands don't run, and
//! count as satisfied if they exist.

mod describe;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quartermaster_mesh_proto::FieldError;
use quartermaster_mesh_proto::engine_socket::{FileCode, FileFailure, RenderedFile};
use quartermaster_mesh_proto::live_preview::{
    PreviewRequest, PreviewResult, ProposedFile, Remark, RenderedModule,
};
use quartermaster_mesh_proto::plan::{CANDIDATE, OnChange};
use quartermaster_mesh_proto::report::Action;
use quartermaster_mesh_proto::rollout::ShortDigest;
use quartermaster_mesh_proto::transition::Transition;

use self::describe::{Describer, JobFacts};
use super::database::DatabaseChange;
use super::disk::FilePath;
use super::job::{Change, FileChange};
use super::module_plan::{EnginePlan, EnginePlans};
use super::placement::undo_step;
use super::program::{SystemRunner, merge_and_order_actions};
use super::writer::{FileWriter, ModuleRequest, digest};

/// What the files say about a change. The service adds what systemd knows.
#[derive(Default)]
pub(super) struct FilePreview {
    /// Without actions.
    pub result: PreviewResult,
    /// For each module that would change a file, the actions that follow from that.
    pub actions: BTreeMap<String, Vec<OnChange>>,
}

/// The planned change of one module.
struct ModulePreview {
    change: Change,
    /// Why the contents of these files aren't known, by path. They are planned as empty files, which shows their
    /// attributes and whether they may be written.
    unknown: BTreeMap<String, String>,
}

impl EnginePlans {
    /// The plans that the engine would have once all of a change has arrived.
    pub(super) fn proposed(&self, request: &PreviewRequest) -> Result<Self, FieldError> {
        let mut modules: BTreeMap<_, _> =
            self.iter().map(|plan| (plan.module.clone(), Arc::clone(plan))).collect();
        let mut arrivals = self.arrivals.clone();

        for (module, proposed) in &request.modules {
            let read = |text: &String| EnginePlan::read(&request.node, module, text.as_bytes(), u64::MAX);
            let new = proposed.assignment.as_ref().map(read).transpose()?;
            let new = new.map(|plan| Arc::new(plan.below(&self.prefix)));
            let old = modules.remove(module);
            modules.extend(new.clone().map(|plan| (module.clone(), plan)));

            // An assignment that stays the same is not sent again, and so keeps the cause of its last change.
            let is_same = old.as_ref().map(|plan| plan.digest) == new.as_ref().map(|plan| plan.digest);
            if is_same && proposed.removal.is_none() {
                continue;
            }

            let arrival = arrivals.entry(module.clone()).or_default();
            let mut transition =
                Transition { cause: proposed.removal.unwrap_or_default(), ..Transition::default() };
            let [old_paths, new_paths] = [old, new].map(|plan| self.path_digests(plan.as_deref()));
            transition.inherit_choices(&arrival.transition, &old_paths, &new_paths);
            arrival.transition = transition;
        }

        let mut plans = Self::new(modules);
        plans.arrivals = arrivals;
        plans.prefix.clone_from(&self.prefix);
        Ok(plans)
    }

    fn path_digests(&self, plan: Option<&EnginePlan>) -> BTreeSet<ShortDigest> {
        let files = plan.into_iter().flat_map(|plan| plan.files.iter().flatten());
        files.map(|file| ShortDigest::of(self.planned_path(&file.path))).collect()
    }
}

impl FileWriter {
    /// Plans the change of each of these modules. One that the client has not rendered is `None`.
    pub(super) fn preview(
        &self,
        plans: &Arc<EnginePlans>,
        modules: Vec<(String, Option<RenderedModule>)>,
        runner: &SystemRunner,
    ) -> FilePreview {
        let writer = Self::new(self.store.for_preview(), self.roots.clone(), self.accounts.clone());
        let mut preview = FilePreview::default();
        let mut planned = Vec::new();

        for (module, rendered) in modules {
            let result = &mut preview.result;
            let Some((mut request, unknown)) = writer.proposed_request(plans, &module, rendered, result)
            else {
                continue;
            };

            let mut change = writer.plan_change(&request);
            // An empty text is not valid in every format.
            change.files.retain(|file| {
                let is_damaged = file.job.as_ref().is_err_and(|error| error.code == FileCode::ManagedDamaged);
                let reason = unknown.get(&file.path).filter(|_| is_damaged);
                result.not_compared.extend(reason.map(|why| Remark::new(&module, Some(&file.path), why)));
                reason.is_none()
            });
            result.problems.extend(check_validators(&mut request, &mut change, runner));
            planned.push(ModulePreview { change, unknown });
        }

        let mut describer = Describer::new(&writer, plans, &planned);
        for module in &mut planned {
            if describe_module(module, &mut describer, &mut preview.result) {
                preview.actions.insert(module.change.module.clone(), writer.actions_after(&module.change));
            }
        }
        preview.result.paths = describer.finish();
        preview
    }

    /// The request that the engine would carry out for a module, and the files whose content isn't known. If there is
    /// none, `result` says why.
    fn proposed_request(
        &self,
        plans: &Arc<EnginePlans>,
        module: &str,
        rendered: Option<RenderedModule>,
        result: &mut PreviewResult,
    ) -> Option<(ModuleRequest, BTreeMap<String, String>)> {
        let remark = |reason: &str| Remark::new(module, None, reason);
        if !self.database().change_of(module).steps.is_empty() {
            result.not_compared.push(remark("the engine has yet to roll back an unfinished change"));
            return None;
        }
        let Some(plan) = plans.get(module).filter(|plan| plan.exists) else {
            return Some((ModuleRequest::removal(Arc::clone(plans), module), BTreeMap::new()));
        };
        let Some(declared) = &plan.files else {
            result.problems.push(remark("the engine cannot read the module's plan: upgrade it"));
            return None;
        };

        let proposed = match rendered {
            Some(RenderedModule::Files(files)) => files,
            Some(RenderedModule::Failed(reason)) => {
                result.problems.push(remark(&reason));
                return None;
            }
            Some(RenderedModule::NotCompared(reason)) => {
                result.not_compared.push(remark(&reason));
                return None;
            }
            None => Vec::new(),
        };

        // The signed plan says which files there are, so that the client can't hide one.
        let mut proposed: BTreeMap<_, _> =
            proposed.into_iter().map(|file| (file.path.clone(), file)).collect();
        let mut files = Vec::new();
        let mut unknown = BTreeMap::new();
        for file in declared.iter().filter(|file| file.write.has_content()) {
            let path = file.path.to_string();
            let (content, sensitive) = match proposed.remove(plans.planned_path(&file.path)) {
                Some(ProposedFile { content, sensitive, .. }) => (content, sensitive),
                None => (Err("the client has not rendered the file".to_owned()), false),
            };
            unknown.extend(content.as_ref().err().map(|reason| (path.clone(), reason.clone())));

            let content = content.unwrap_or_default().0;
            files.push(RenderedFile {
                path,
                sha256: digest(&content),
                content,
                sensitive,
                secrets: Vec::new(),
            });
        }
        Some((ModuleRequest::new(Arc::clone(plans), Arc::clone(plan), files), unknown))
    }

    fn actions_after(&self, change: &Change) -> Vec<OnChange> {
        let (_, changes) = self.pending_after(change);
        let pending = changes.into_iter().filter_map(|change| match change {
            DatabaseChange::Pending(pending) => Some(pending.action),
            _ => None,
        });
        merge_and_order_actions(&pending.collect::<Vec<_>>())
    }
}

/// Fails the jobs that need a `validate` command which the machine lacks. Returns a problem for each such command of
/// the plan, because it would also fail a later change.
fn check_validators(request: &mut ModuleRequest, change: &mut Change, runner: &SystemRunner) -> Vec<Remark> {
    let failure = |words: &[String], path: &FilePath| {
        let program = words.first()?;
        let why = runner.why_no_validator(words, path)?;
        Some(FileFailure::new(FileCode::Other, format!("validation with {program} is not possible: {why}")))
    };
    let plan = Arc::clone(&request.plan);
    let missing: Vec<_> = plan
        .files
        .iter()
        .flatten()
        .filter_map(|file| Some((&file.path, failure(&file.validate, &file.path)?)))
        .collect();

    for file in &mut change.files {
        let Ok(job) = &file.job else { continue };
        // A command that reads a deleted file, and fails without the change too, doesn't keep the file.
        let is_excused =
            job.action == Action::Removed && job.validate.iter().any(|word| word.contains(CANDIDATE));
        let own = failure(&job.validate, &job.path).filter(|_| !is_excused);
        let of_neighbour = missing.first().filter(|_| file.is_removal_or_deletion());
        let failure = own.or_else(|| of_neighbour.map(|(_, failure)| failure.clone()));

        request.verdicts.insert(job.path.clone(), failure.map_or_else(|| Ok(job.sha256.clone()), Err));
        request.apply_verdict(file);
    }

    let remark = |(path, failure): (&FilePath, FileFailure)| {
        Remark::new(&plan.module, Some(path.as_str()), failure.reason)
    };
    missing.into_iter().map(remark).collect()
}

/// Describes each file of a module. Jobs that aren't certain to change their file lose their notifications. Returns
/// whether any file would change or leave the module.
fn describe_module(
    ModulePreview { change, unknown }: &mut ModulePreview,
    describer: &mut Describer<'_>,
    result: &mut PreviewResult,
) -> bool {
    // The first step of a real change finds locked files and missing directories.
    let mut new_directories = BTreeMap::new();
    for file in &mut change.files {
        file.attempt(|job| {
            let step = undo_step(job, &mut change.directories)?;
            new_directories.insert(job.path.clone(), step.map_or_default(|step| step.new_directories));
            Ok(())
        });
    }

    let is_blocked = change.failure().is_some();
    let module = change.module.as_str();
    let mut has_change = false;
    for FileChange { path, job, is_removal, .. } in &mut change.files {
        let job = match job {
            Ok(job) => job,
            Err(failure) => {
                result.problems.push(Remark::new(module, Some(path), &failure.reason));
                continue;
            }
        };

        // A seed file that exists stays, whatever its content would be.
        let unknown = unknown.get(path).filter(|_| job.action != Action::Kept);
        result.not_compared.extend(unknown.map(|reason| Remark::new(module, Some(path), reason)));

        // A module that fails still corrects the files that were changed locally.
        let is_correction = job.action == Action::Restored && job.content.is_some();
        let held_back = is_blocked && !is_correction;
        let facts = JobFacts { module, is_removal: *is_removal, is_known: unknown.is_none(), held_back };
        let directories = new_directories.remove(&job.path).unwrap_or_default();

        let changes = describer.add(job, &facts, &directories).unwrap_or_else(|failure| {
            result.not_compared.push(Remark::new(module, Some(path), failure.reason));
            false
        });
        // Giving a path up starts the module's dead units like a write does, even if the file stays.
        has_change |= (changes || *is_removal) && !held_back;
        if !changes || held_back {
            job.notifications.clear();
        }
    }
    has_change
}
