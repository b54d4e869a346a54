//! Processes the request `check`: observes the units of a module, and runs its check.
//!
//! It never waits for a program that is being notified. It says so instead, and the client asks again.

use std::sync::Arc;

use super::Engine;
use crate::machine::engine::program::{CommandKind, completes, in_order};
use crate::wire::fill::{Failure, RequestCode};
use crate::wire::health::Observation;
use crate::wire::plan::OnChange;

impl Engine {
    /// The units and the command come from the engine's own copy of the plan.
    pub(super) async fn observe(self: &Arc<Self>, module: &str) -> Result<Observation, Failure<RequestCode>> {
        let unknown =
            || Failure::new(RequestCode::UnknownModule, "the module is not declared on this machine");
        let declaration = self.declaration(module).ok_or_else(unknown)?;
        let actions = in_order(&declaration.actions().cloned().collect::<Vec<_>>());

        let units = &self.runner.units;
        let before = units.activity.of(&actions);
        let mut observed = Observation::default();

        // The check comes first, because it may start a unit through its socket, or outlast one that dies.
        if !declaration.check.is_empty() {
            observed.check_error =
                self.run_command(module, &declaration.check, CommandKind::Check).await.err();
        }
        for action in &actions {
            let Some(unit) = action.unit() else { continue };
            let total = units.activity.total();
            let condition = units.condition(unit, action.started_unit().is_some()).await;
            observed.is_busy |= units.activity.note(unit, &condition, total);
            observed.units.insert(unit.to_owned(), condition);
        }

        let is_awaited = self.awaits_notification(actions.clone()).await?;
        let after = units.activity.of(&actions);
        observed.is_busy |= is_awaited || before.had_action_until(after);
        observed.actions = Some(after.begun);
        Ok(observed)
    }

    /// Whether any module has changed files of these programs, and has yet to try its action.
    async fn awaits_notification(
        self: &Arc<Self>,
        actions: Vec<OnChange>,
    ) -> Result<bool, Failure<RequestCode>> {
        let pending = self.on_disk(|_, writer| {
            let ledger = writer.ledger();
            let all = ledger.modules_with_pending().into_iter().flat_map(|module| ledger.pending_of(module));
            Ok(all.collect::<Vec<_>>())
        });
        let mut pending = pending.await.map_err(|error| Failure::new(RequestCode::Internal, error))?;
        pending.retain(|one| actions.iter().any(|own| own.program() == one.action.program()));

        let failed = self.failed_actions.lock();
        pending.retain(|one| {
            !failed.keys().any(|(module, action)| *module == one.module && completes(action, &one.action))
        });
        Ok(!pending.is_empty())
    }
}
