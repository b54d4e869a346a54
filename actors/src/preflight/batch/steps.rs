//! The preflight check of provider steps: evaluates the templates of the steps that a renewal would run, without
//! running any.
//!
//! Templates read values below *roots* such as `server`, `helper` and `row`. A check knows some of them from the
//! snapshot and the predicted configuration. Others, such as the outputs of earlier steps, stay unknown. A failure is
//! only reported if it is certain whatever the unknown values are. Steps with `once` are skipped, as in a renewal.

use std::collections::BTreeMap;

use quartermaster_kit::provider::{Segment, Type, Value};
use quartermaster_proto::helper::{HelperInput, HelperReply};
use quartermaster_providers::steps::{
    KnownStep, PartialValue, StepReference, StepTemplate, failing_at_renewal,
};

use super::{CheckedServer, PreflightBatch, Problem};
use crate::host::step_roots::{helper_variable, root_types};
use crate::model::conditions::ConditionKind;
use crate::model::{PartChange, PreflightReason as Reason};
use crate::rules::needs_inventory_rpc;

/// The values that templates can read, by the first segment of their path. Each may be partly unknown.
type Roots = BTreeMap<String, PartialValue>;

impl PreflightBatch<'_> {
    /// Fails if a step would certainly fail. Marks the steps as verified if all that they read is known, and none
    /// might fail.
    pub(super) async fn check_steps(&self, server: &mut CheckedServer<'_>) -> Result<(), Problem> {
        let steps = &self.programs.steps;
        // No step runs if the server would be shut down, or if all steps have `once`.
        if server.changes == [PartChange::shutdown()] || steps.iter().all(|step| step.once) {
            server.checks.observed.push(ConditionKind::Steps);
            return Ok(());
        }
        if let Some(failure) = &self.provider_failure {
            return Err(failure.clone());
        }

        let known = self.known_roots(server).await?;
        // The root `steps` has the outputs of earlier steps, which no check can know. Reading it doesn't prevent
        // verification.
        let is_known = |reference: &StepReference| matches!(reference.path.first(), Some(Segment::Key(root)) if root == "steps" || known.contains_key(root));
        let knows_all = references(steps).all(is_known);
        let has_facts = known.contains_key("server");
        let mut roots = root_types(*self.settings.attempt.features);
        roots.extend(known);

        let failing = failing_at_renewal(steps, roots);
        // A failure is not certain if the step may be skipped.
        let certain = failing.iter().find(|step| step.is_certain);

        // Operators are shown on which facts a result is based. If a step fails, only that step matters for this.
        let deciding = steps.iter().filter(|step| certain.is_none_or(|failed| failed.name == step.spec.name));
        if has_facts && read_facts(deciding) {
            server.checks.reads_facts.push(ConditionKind::Steps);
        }

        if let Some(step) = certain {
            return Err((Reason::StepFails, format!("the step {} would fail: {}", step.name, step.problem)));
        }
        if knows_all && failing.is_empty() {
            server.checks.observed.push(ConditionKind::Steps);
        }
        Ok(())
    }

    /// The roots whose values are known for this server. Looks its `row` up only if a step reads that.
    async fn known_roots(&self, server: &mut CheckedServer<'_>) -> Result<Roots, Problem> {
        let mut roots = Roots::new();
        roots.extend(server.reply.as_ref().map(|reply| ("helper".to_owned(), unsigned_reply(reply))));
        roots.extend(
            server
                .machine
                .as_ref()
                .map(|machine| ("machine".to_owned(), PartialValue::Known(machine.value()))),
        );

        // Without facts, `server` and `row` stay unknown.
        let Some(snapshot) = server.snapshot.as_ref().filter(|snapshot| snapshot.has_facts()) else {
            return Ok(roots);
        };
        let input = HelperInput {
            identity: server.name.to_string(),
            jwt: server.claims.as_ref().and_then(|claims| claims.helper_json().ok()),
            machine: server.machine.clone(),
            ..snapshot.input.clone()
        };
        let paths =
            |root| references(&self.programs.steps).filter_map(move |reference| reference.below(root));
        if let Ok(value) = input.server_value(&input.inventory, paths("server")) {
            roots.insert("server".to_owned(), PartialValue::Known(value));
        }

        let needs_row = server.reply.is_some() && paths("row").next().is_some();
        if needs_row && let Some(rules) = &self.rules {
            let row =
                rules.row_variables(&input).await.map_err(|failure| server.note_rules_failure(failure))?;
            roots.extend(row.into_iter().map(|(name, value)| (name, PartialValue::Known(value))));
        }
        Ok(roots)
    }
}

/// The template references of the steps that a renewal runs.
fn references<'a>(steps: impl IntoIterator<Item = &'a KnownStep>) -> impl Iterator<Item = &'a StepReference> {
    let specs = steps.into_iter().filter(|step| !step.once).map(|step| &step.spec);
    specs.flat_map(|spec| spec.when.iter().chain([&spec.attrs])).flat_map(StepTemplate::references)
}

/// Whether a renewal runs one of these steps that reads the server's facts.
pub(in crate::preflight) fn read_facts<'a>(steps: impl IntoIterator<Item = &'a KnownStep>) -> bool {
    references(steps).any(needs_inventory_rpc)
}

/// The root `helper`. Its key and certificate are unknown, because a dry run may leave them out.
fn unsigned_reply(reply: &HelperReply) -> PartialValue {
    let Value::Object(fields) = helper_variable(reply) else { return PartialValue::Unknown(Type::Any) };
    let mut fields: Roots =
        fields.into_iter().map(|(name, value)| (name, PartialValue::Known(value))).collect();
    fields.extend(["key", "certificate"].map(|name| (name.to_owned(), PartialValue::Unknown(Type::String))));
    PartialValue::Object(fields)
}
