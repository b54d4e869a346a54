//! Lets a run go on after one of its steps has failed, instead of being undone.

use std::collections::BTreeSet;

use quartermaster_kit::provider::Members;

use super::call::CallEnd;
use super::earlier::EarlierRun;
use super::{EntryState, Ledger, LedgerRecord, StepContext, StepSpec, StepsOutcome, undo_call};

/// Like [`StepContext::run`], but a step that has failed gets another try.
pub async fn continue_run(
    context: &StepContext,
    specs: &[StepSpec],
    roots: Members,
    earlier: &EarlierRun,
    cleanup_tries: u32,
) -> Option<StepsOutcome> {
    match reopen_failed_step(context, specs, cleanup_tries).await? {
        StepsOutcome::AllDone => context.run_after(specs, roots, earlier).await,
        failed => Some(failed),
    }
}

/// Takes the step at which the run has failed out of the ledger, so that [`StepContext::run`] sends it again. If the
/// provider has returned calls that clean up after the failure, they come first, each up to `tries` times. The run
/// can go on after `AllDone`. Returns `None` if the log has another owner now.
async fn reopen_failed_step(context: &StepContext, specs: &[StepSpec], tries: u32) -> Option<StepsOutcome> {
    let failure = |ledger: &Ledger, spec: &StepSpec| match &ledger.entry(&spec.name)?.state {
        EntryState::Failed { clean, error, undo } if !spec.ignore_failure => {
            Some((spec.name.clone(), error.clone(), !clean && undo.is_none()))
        }
        _ => None,
    };

    let Some((step, error, is_unreadable)) =
        context.log.look(|ledger| specs.iter().find_map(|spec| failure(ledger, spec)))
    else {
        return Some(StepsOutcome::AllDone);
    };
    if is_unreadable {
        return Some(StepsOutcome::Failed { step, error, unknown: true });
    }

    let next_cleanup = |ledger: &Ledger| undo_call(ledger.entry(&step)?, &BTreeSet::new(), tries);
    while let Some(mut pending) = context.log.look(next_cleanup) {
        match context.call(&mut pending).await? {
            CallEnd::Done => {}
            CallEnd::Stopped => return Some(StepsOutcome::Stopped),
            CallEnd::Failed(error) => return Some(StepsOutcome::Failed { step, error, unknown: false }),
            CallEnd::Unknown { why, may_resolve_later } => {
                return Some(StepsOutcome::Failed { step, error: why, unknown: !may_resolve_later });
            }
        }
    }

    context.write(LedgerRecord::NotSent { step, index: None }).await.then_some(StepsOutcome::AllDone)
}
