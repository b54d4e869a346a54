//! Answers the request `preview`: what a change that an operator proposes would do to this machine.
//!
//! `gate` checks the operator's signature and encrypts the result, and `engine::preview` plans the files. This file
//! adds what systemd and the directory of commands say about the actions. It only asks, and runs none of them.

mod gate;

use std::path::PathBuf;
use std::sync::Arc;

use quartermaster_common::clock::now;
use quartermaster_common::text::causes;
use quartermaster_mesh_proto::live_preview::{Blob, PlannedAction, PreviewResult, Remark, RenderedPreview};
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::plan::{OnChange, full_unit_name};

pub(super) use self::gate::AnsweredRequests;
use self::gate::{GateError, seal_result};
use super::{BEHIND_WAIT, Engine};
use crate::broker::BrokerConnection;
use crate::engine::database::DatabaseError;
use crate::engine::module_plan::{EnginePlan, EnginePlans};
use crate::engine::preview::FilePreview;
use crate::engine::program::{daemon_reload_for, merge_and_order_actions};
use crate::error::MeshError;
use crate::signer::SigningNkey;

/// Whose requests the engine answers, and with which key.
pub(super) struct PreviewTrust {
    /// Knows the controller's current keys, if those in `pins` were replaced.
    pub connection: BrokerConnection,
    pub pins: Vec<PublicNkey>,
    /// The engine's credentials, whose key signs the results.
    pub credentials: PathBuf,
}

#[derive(Debug, thiserror::Error)]
enum PreviewError {
    #[error("the engine does not get its assignments from the mesh, so it cannot verify the request")]
    NoTrust,
    #[error(transparent)]
    Gate(#[from] GateError),
    #[error("the engine has not loaded the machine's assignments yet: try again")]
    NotLoaded,
    #[error("the request has an invalid assignment")]
    Assignment(#[from] quartermaster_mesh_proto::FieldError),
    #[error("the engine cannot read its key")]
    Key(#[from] MeshError),
    #[error(transparent)]
    Database(#[from] DatabaseError),
}

impl Engine {
    /// Returns the encrypted result, or why there is none.
    pub(super) async fn preview(self: &Arc<Self>, rendered: RenderedPreview) -> Result<Blob, String> {
        self.try_preview(rendered).await.map_err(|error| {
            let error = causes(&error);
            tracing::warn!(error, "refused a live preview");
            error
        })
    }

    async fn try_preview(self: &Arc<Self>, rendered: RenderedPreview) -> Result<Blob, PreviewError> {
        let RenderedPreview { request: signed, modules: mut rendered } = rendered;
        let trust = self.preview_trust.get().ok_or(PreviewError::NoTrust)?;
        let pins = trust.connection.trusted(&trust.pins);
        let request = self.answered_previews.lock().admit(&signed, &pins, &self.node, now())?;
        let key = SigningNkey::read(&trust.credentials)?;

        let names: Vec<_> = request.modules.keys().cloned().collect();
        tracing::info!(modules = names.join(", "), "answering a live preview");
        let plans = Arc::new(self.loaded_plans().await?.proposed(&request)?);

        let modules = names.iter().map(|module| (module.clone(), rendered.remove(module))).collect();
        let proposed = Arc::clone(&plans);
        let files =
            self.with_writer(move |engine, writer| Ok(writer.preview(&proposed, modules, &engine.runner)));
        let FilePreview { mut result, actions } = files.await?;

        for plan in names.iter().filter_map(|module| plans.get(module)) {
            self.check_programs(&plans, plan, &mut result).await;
        }
        for (module, mut actions) in actions {
            let plan = plans.get(&module).map(Arc::as_ref);
            actions.extend(self.actions_for_dead_units(plan).await?);
            for action in merge_and_order_actions(&actions) {
                let action = self.predict(action, &plans, plan, &result).await;
                if !result.actions.contains(&action) {
                    result.actions.push(action);
                }
            }
        }

        self.tidy_remarks(&mut result);
        Ok(seal_result(result, &signed, &request.reply_key, &key)?)
    }

    /// Waits for plans from the broker. A saved copy may be out of date.
    async fn loaded_plans(&self) -> Result<Arc<EnginePlans>, PreviewError> {
        let mut receiver = self.plans.clone();
        let loaded = receiver.wait_for(|plans| plans.as_ref().is_some_and(|plans| !plans.is_saved_copy));
        let plans = tokio::time::timeout(BEHIND_WAIT, loaded).await.ok().and_then(Result::ok);
        plans.and_then(|plans| plans.clone()).ok_or(PreviewError::NotLoaded)
    }

    /// Reports the units and commands in a plan's actions that the machine lacks, and that no module would give it.
    async fn check_programs(&self, plans: &EnginePlans, plan: &EnginePlan, result: &mut PreviewResult) {
        let remark = |reason: String| Remark::new(&plan.module, None, reason);

        for action in merge_and_order_actions(&plan.actions().cloned().collect::<Vec<_>>()) {
            if let Some(unit) = action.unit().map(full_unit_name).filter(|unit| !declares_unit(plans, unit)) {
                match self.runner.units.try_is_missing(&unit).await {
                    Ok(false) => {}
                    Ok(true) => result
                        .problems
                        .push(remark(format!("the unit {unit} does not exist on this machine"))),
                    Err(error) => {
                        result.not_compared.push(remark(format!("the unit {unit} was not checked: {error}")));
                    }
                }
            }
            if let Some([program, ..]) = action.planned_command()
                && let Some(why) =
                    self.runner.why_no_command(program, declares(plans, |path| path == program))
            {
                result.problems.push(remark(format!("{program} cannot be run: {why}")));
            }
        }
    }

    /// Any change of a module also starts its units that have died.
    async fn actions_for_dead_units(
        self: &Arc<Self>,
        plan: Option<&EnginePlan>,
    ) -> Result<Vec<OnChange>, DatabaseError> {
        let Some(plan) = plan else { return Ok(Vec::new()) };

        let mut actions = Vec::new();
        for action in merge_and_order_actions(&plan.actions().cloned().collect::<Vec<_>>()) {
            let Some(unit) = action.unit().map(full_unit_name) else { continue };
            let record = self.unit_record_for(&unit, &plan.module).await?;
            let dead =
                self.runner.units.find_dead_units(&unit, record, action.started_unit().is_some(), false);
            if dead.await.is_some_and(|dead| dead.reason.is_some()) {
                actions.push(action);
            }
        }
        Ok(actions)
    }

    /// What would become of an action of the module with this plan.
    async fn predict(
        &self,
        action: OnChange,
        plans: &EnginePlans,
        plan: Option<&EnginePlan>,
        files: &PreviewResult,
    ) -> PlannedAction {
        let units = &self.runner.units;
        let is_planned =
            plan.is_some_and(|plan| plan.actions().any(|other| other.program() == action.program()));

        if let Some(words) = action.planned_command() {
            let is_gone = !is_planned && self.runner.lacks_command(words);
            let skipped = is_gone.then(|| "the command does not exist on this machine".to_owned());
            return PlannedAction { action, skipped };
        }
        if let Err(error) = units.require_systemd() {
            return PlannedAction { action, skipped: Some(error.to_string()) };
        }
        let Some(unit) = action.unit() else { return PlannedAction { action, skipped: None } };

        // A unit whose own file goes with the change can't be restarted, and is stopped instead.
        let loses_file = files.paths.iter().any(|file| file.is_deletion() && is_unit_file(&file.path, unit));
        if !is_planned && !declares_unit(plans, unit) && (loses_file || units.is_missing(unit).await) {
            return PlannedAction { action: OnChange::stop(unit), skipped: None };
        }

        let stays_stopped = action.started_unit().is_none() && units.is_idle(unit).await;
        let skipped = stays_stopped.then(|| "the unit is not running".to_owned());
        PlannedAction { action, skipped }
    }

    /// Removes repetitions, and the directory of `--prefix`, so that equal machines have equal results.
    fn tidy_remarks(&self, result: &mut PreviewResult) {
        for remarks in [&mut result.problems, &mut result.not_compared] {
            for remark in remarks.iter_mut().filter(|_| !self.prefix.is_empty()) {
                remark.path = remark.path.as_ref().map(|path| path.replacen(&self.prefix, "", 1));
                remark.reason = remark.reason.replace(&self.prefix, "");
            }
            remarks.sort();
            remarks.dedup();
        }
    }
}

fn declares(plans: &EnginePlans, is_match: impl Fn(&str) -> bool) -> bool {
    let mut files = plans.iter().flat_map(|plan| plan.files.iter().flatten());
    files.any(|file| file.write.has_content() && is_match(file.path.as_str()))
}

fn declares_unit(plans: &EnginePlans, unit: &str) -> bool {
    declares(plans, |path| is_unit_file(path, unit))
}

/// Whether this is the file of a unit, or of its template.
fn is_unit_file(path: &str, unit: &str) -> bool {
    let unit = full_unit_name(unit);
    let template = unit.split_once('@').zip(unit.rsplit_once('.'));
    let template = template.map(|((name, _), (_, kind))| format!("{name}@.{kind}"));

    let name = path.rsplit('/').next();
    daemon_reload_for(path).is_some() && (name == Some(&unit) || name == template.as_deref())
}
