//! Runs and undoes the provider steps of a provisioning attempt, which change other systems such as DNS.
//!
//! Steps run before or after `configure`, and refer to values below the *roots* `server`, `helper`, `machine` and
//! `row`. Each step is written to the server's ledger, so that it can be undone if provisioning fails, even by a
//! later process. Only the server's latest attempt may write there.
//!
//! Nothing is undone that a server may rely on. A server that holds its configuration can start at any moment, so its
//! remaining steps are retried instead. For a server that has been in service, an undo can't tell what this run has
//! created from what the server had before.
//!
//! An attempt whose leadership or claim has expired must do nothing more, not even undo, because another instance may
//! be working on the server.
//!
//! The server's *inventory* is its reply to Choria's action of that name, with its facts. The operator's inventory only
//! appears as `row`.

use std::collections::BTreeSet;
use std::sync::Arc;

use quartermaster_common::text::chain;
use quartermaster_kit::provider::{Mask, Members, Value};
use quartermaster_kit::text::escape_bounded;
use quartermaster_providers::steps::{
    Ledger, LedgerRecord, OutputPath, StepContext, StepReference, StepSpec, StepTemplate, StepsOutcome,
    StopCheck, UndoResult, WriteRecord, mask, output_path, referenced_values,
};
use rand::RngExt as _;
use tokio::time::Instant;
use tracing::{Instrument as _, info_span};

use super::SiteSteps;
use super::attempt::{Attempt, AttemptStop};
use super::step_port::ServerStepPort;
use super::step_roots::helper_variable;
use crate::model::redaction::is_displayable_setting;
use crate::model::{AttemptError, AttemptOutcome, Step};
use crate::rules::rewrite_cells_in_step;

/// Number of tries for each undo call in one attempt.
pub(super) const UNDO_TRIES: u32 = 3;
const MAX_NOT_UNDONE_CHARS: usize = 300;
/// Up to this many bytes, an attempt keeps all values of its server, so that an error can name those that exist.
const MAX_UNPRUNED_ROOTS_BYTES: usize = 1 << 20;
/// An inventory with up to this many bytes of JSON is saved whole for the steps after `configure`.
const MAX_SAVED_INVENTORY: usize = 64 << 10;

/// The root that is true unless the server has been in service. The space in its name keeps steps from referring to it.
///
/// It is saved with the other roots, so that `once.rs` knows whether the steps began for a new server.
pub(super) const IS_NEW_SERVER: &str = "new server";

#[derive(Clone, Copy, PartialEq, Eq)]
enum StepDirection {
    Forward,
    Undo,
}

/// Prepares a configured step for provisioning, so that it interprets the values in `row` as the rules do.
pub fn with_row_values_interpreted(mut step: StepSpec) -> StepSpec {
    rewrite_cells_in_step(&mut step);
    step
}

impl Attempt {
    /// Looks up the server's row in the inventory of the rules, if a step reads it.
    pub(super) async fn look_up_row(&mut self) -> Result<(), AttemptStop> {
        if !self.context.settings.steps.refer_to("row") {
            return Ok(());
        }

        let inventory = self.server.inventory.as_ref().map(|inventory| inventory.raw.get().to_owned());
        let lookup = self.context.helper.look_up(self.server_input(inventory.unwrap_or_default())?);
        let found = self.wait_for_helper(lookup).await?;
        self.server.row = found.map_err(|error| self.helper_failure(&chain(&error)))?;
        Ok(())
    }

    /// `phase` is `Step::Before` or `Step::After`.
    pub(super) async fn run_steps(&mut self, phase: Step) -> Result<(), AttemptStop> {
        if !self.context.settings.features.steps {
            return Ok(());
        }

        self.enter(phase)?;
        // From here on, providers may do something that has to be undone if the attempt fails.
        self.steps.note_started();
        let steps = &self.context.settings.steps;
        let specs = if phase == Step::Before { &steps.before } else { &steps.after };
        let specs = Arc::clone(specs);

        // An attempt that resumes after `configure` has fetched no facts, and uses the saved roots.
        let roots =
            if self.server.inventory.is_some() { self.roots()? } else { self.resumed_roots().await? };
        let Some(context) = self.step_context(StepDirection::Forward, self.secret_mask(&roots)) else {
            return Ok(());
        };

        // Once per attempt, before any request to a provider: save the values that the steps after `configure` need.
        if phase == Step::Before || !self.steps.has_run_id() {
            let random = hex::encode(rand::rng().random::<[u8; 4]>());
            let run = format!("{}.{}.{random}", self.identity, self.number);
            let scope = Some(roots_to_save(&roots, &self.context.settings.steps.after));
            let is_written = context.write(LedgerRecord::Began { run, scope }).await;
            // Only the server's latest attempt may write to the ledger.
            if !is_written {
                return Err(AttemptStop::Replaced);
            }
        }

        if phase == Step::Before {
            self.plan_once_steps(&roots);
        }

        let run = self.run_due_steps(&context, &specs, roots);
        match self.wait_for_steps(phase, run.instrument(info_span!("step", step = phase.name()))).await? {
            None => Err(AttemptStop::Replaced),
            Some(StepsOutcome::AllDone) => Ok(()),
            // Only the loss of leadership or claim stops the steps of a committed attempt; see `stop_check`.
            Some(StepsOutcome::Stopped) if self.is_committed() => Err(AttemptError::AuthorityLost.into()),
            Some(StepsOutcome::Stopped) => Err(AttemptOutcome::Interrupted.into()),
            Some(StepsOutcome::Failed { step, error, unknown: false }) => {
                Err(AttemptError::ProviderStep { step, error }.into())
            }
            // The step may have been executed, and only an operator can find out.
            Some(StepsOutcome::Failed { step, error, unknown: true }) => {
                Err(AttemptError::ProviderStepUnknown { step, error }.into())
            }
        }
    }

    /// Undoes the provider steps, unless the server is provisioned or the next attempt continues this one. Returns
    /// how the attempt ends, or `None` if a newer attempt has replaced it.
    pub(super) async fn undo_unless_done(&mut self, outcome: AttemptOutcome) -> Option<AttemptOutcome> {
        // A `gen25519` request that had timed out has reached the server after all, and replaced its key.
        if self.is_key_replaced() {
            // The server was configured with a token for the old key, so a restart alone is not enough in the next
            // attempt.
            self.resume.note_configuration_outdated();
        } else if outcome.error().is_some() && self.resume.awaits_restart() {
            self.resume.note_failure_before_restart();
        }

        // Without the claim, no later attempt continues this one. But the server may hold its configuration, so its
        // steps are made final. If steps after `configure` are still to run, the ledger is left as it is.
        if self.has_claim_expired()
            && self.resume.is_unfinished()
            && outcome.error().is_some()
            && !self.has_unfinished_steps()
        {
            return self.make_steps_final().await.then_some(outcome);
        }

        // An attempt is unfinished if `configure` or the restart had no reply, or a step between them has failed. The
        // next one then goes on from there, so the steps stay in effect.
        let next_attempt_continues = self.resume.is_unfinished() && outcome.error().is_some();
        let needs_undo =
            self.steps.may_need_undo() && !next_attempt_continues && outcome != AttemptOutcome::Provisioned;
        if !needs_undo || self.has_lost_authority() {
            return Some(outcome);
        }

        // A machine has been in service under this name, and may rely on what the steps have set up.
        if self.context.tracker.store.has_served(&self.identity) {
            return self.make_steps_final().await.then_some(outcome);
        }

        self.progress.note(Step::Undo, 1, None, Instant::now().into_std());
        let why = outcome.message().unwrap_or_else(|| outcome.result().name().to_owned());
        let result = self.undo(&why).await?;
        if result.stopped {
            // The undo was stopped before its end, and the next attempt undoes the rest. An attempt whose only job was
            // this undo has the outcome `Undone`, which would wrongly say that it is complete.
            return Some(if outcome == AttemptOutcome::Undone {
                AttemptOutcome::Interrupted
            } else {
                outcome
            });
        }
        if result.left.is_empty() {
            return Some(outcome);
        }

        let left: Vec<String> = result.left.iter().map(ToString::to_string).collect();
        let left = escape_bounded(&left.join("; "), MAX_NOT_UNDONE_CHARS);
        let error =
            AttemptError::NotUndone { first: outcome.message(), left, asks_operator: result.asks_operator };
        Some(AttemptOutcome::Failed(error))
    }

    /// Makes the steps final, so that no later attempt undoes them. Returns false if a newer attempt has replaced this
    /// one.
    pub(super) async fn make_steps_final(&self) -> bool {
        let context = self.step_context(StepDirection::Undo, Mask::default());
        let Some(context) = context.filter(|_| !self.steps.log().look(Ledger::is_empty)) else { return true };

        tracing::info!(host = %self.identity, "not undoing the provider steps, because the server may rely on them");
        // `Began` starts a new, empty run in the ledger, which leaves nothing to undo.
        context.write(LedgerRecord::Began { run: String::new(), scope: Some(Members::new()) }).await
    }

    /// Undoes the steps in the ledger. Returns `None` if a newer attempt has replaced this one.
    async fn undo(&self, why: &str) -> Option<UndoResult> {
        let roots = self.steps.saved_roots();
        let Some(context) = self.step_context(StepDirection::Undo, self.secret_mask(&roots)) else {
            return Some(UndoResult { stopped: true, ..UndoResult::default() });
        };

        let result =
            context.undo(why, UNDO_TRIES).instrument(info_span!("step", step = Step::Undo.name())).await?;
        if result.stopped {
            return Some(result);
        }

        self.reset_once_steps();
        for left in &result.left {
            let asks_operator = left.asks_operator();
            self.context.recorder.undo_incomplete(self.identity.as_str(), &left.to_string(), asks_operator);
        }
        Some(result)
    }

    /// Creates the context for running steps; `None` without providers. `mask` hides secrets in error messages.
    fn step_context(&self, direction: StepDirection, mask: Mask) -> Option<StepContext> {
        let port = Arc::new(ServerStepPort {
            providers: self.context.steps.clone()?,
            server: self.identity.clone(),
            mask: mask.clone(),
            progress: self.progress.clone(),
        });

        let context = Arc::new(self.context.clone());
        let identity = self.identity.clone();
        let stops = self.stop_check(direction);
        let write: WriteRecord = Arc::new(move |record| {
            let context = Arc::clone(&context);
            let stops = Arc::clone(&stops);
            let identity = identity.clone();
            Box::pin(async move {
                context.journal.commit_step(&identity, &record).await;
                // For a step with `once`, this also updates the server's record, which other instances read.
                context.share_once_step(&identity, &record, &stops).await;
            })
        });

        let recorder = self.context.recorder.clone();
        let host = self.identity.to_string();
        let progress = self.progress.clone();
        let on_record = Arc::new(move |record: &LedgerRecord, ledger: &Ledger| {
            progress.note_ledger_record(record, Instant::now().into_std());
            recorder.step_recorded(&host, record, ledger);
        });

        Some(StepContext {
            port,
            log: self.steps.log().clone(),
            owner: self.number,
            write,
            stops: self.stop_check(direction),
            told: on_record,
            mask: Arc::new(move |text: &str| mask.text(text)),
            wall_ms: self.context.wall_ms,
        })
    }

    /// Returns a function that tells whether no further step may start.
    ///
    /// - Expired leadership or an expired claim stops everything.
    /// - A request to stop the attempt (`self.stop`) stops an undo and the steps before `configure`.
    /// - A pause only stops the steps before `configure`, and not even those of a reprovisioned server, which is out of
    ///   service.
    /// - A claim that was deleted or overwritten before its expiry (`!holds()`) stops the steps before `configure`.
    fn stop_check(&self, direction: StepDirection) -> StopCheck {
        let run_state = self.context.run_state.clone();
        let claim = self.claim.clone();
        let stop = self.stop.clone();
        let is_in_renewal = self.is_in_renewal();

        let may_pause = direction == StepDirection::Forward && !self.is_committed();
        let may_stop = direction == StepDirection::Undo || may_pause;

        Arc::new(move || {
            let state = run_state.borrow();
            let claim = claim.as_deref();

            let lost_authority =
                state.has_lapsed() || claim.is_some_and(super::ports::ClaimedHost::has_expired);
            let paused = may_pause
                && (state.stops_attempt(is_in_renewal) || claim.is_some_and(|claim| !claim.holds()));
            lost_authority || paused || (may_stop && stop.is_cancelled())
        })
    }

    /// The roots for an attempt that continues an earlier one: those saved in the ledger, with a new lookup of the row,
    /// which an operator may have corrected since.
    async fn resumed_roots(&mut self) -> Result<Members, AttemptStop> {
        let mut roots = self.steps.saved_roots();
        roots.entry(IS_NEW_SERVER.to_owned()).or_insert_with(|| (!self.is_in_renewal()).into());

        let inventory = roots.get("server").and_then(|server| server.get("inventory"));
        if let Some(inventory) = inventory.filter(|_| self.context.settings.steps.refer_to("row")) {
            let lookup = self.context.helper.look_up(self.server_input(inventory.to_json())?);
            // The key of the lookup may need more values than were saved. So if the lookup fails or finds no row, the
            // saved row stays.
            let found = self.unless_stopped(lookup).await?.unwrap_or_default();
            roots.extend(found.into_iter().filter(|(_, row)| *row != Value::Null));
        }
        Ok(roots)
    }

    /// Hides the values of the helper's response, except for the server's name and the settings that operators may
    /// see.
    fn secret_mask(&self, roots: &Members) -> Mask {
        let mut helper = roots.get("helper").and_then(Value::as_object).cloned().unwrap_or_default();
        if let Some(Value::Object(settings)) = helper.get_mut("configuration") {
            settings.retain(|name, value| {
                !value.as_str().is_some_and(|value| is_displayable_setting(name, value))
            });
        }

        let server = Value::object([("identity", self.identity.as_str().into())]);
        mask(&Members::from([("helper".to_owned(), helper.into()), ("server".to_owned(), server)]))
    }

    /// The values that steps can refer to.
    fn roots(&self) -> Result<Members, AttemptError> {
        let mut roots = Members::from([("server".to_owned(), self.server_root()?)]);
        if roots.values().any(|server| server.footprint() > MAX_UNPRUNED_ROOTS_BYTES) {
            let steps = &self.context.settings.steps;
            // Keep only the values that the steps refer to.
            roots = referenced_values(&roots, references(&steps.before).chain(references(&steps.after)));
        }

        roots.insert("helper".to_owned(), self.reply.as_deref().map_or_else(Value::empty, helper_variable));
        roots.insert(
            IS_NEW_SERVER.to_owned(),
            (!self.context.tracker.store.has_served(&self.identity)).into(),
        );
        roots.extend(self.server.row.clone());
        if let Some(machine) = &self.server.machine {
            roots.insert("machine".to_owned(), machine.value());
        }
        Ok(roots)
    }

    fn server_root(&self) -> Result<Value, AttemptError> {
        let inventory = self.server.inventory.as_ref().map(|inventory| inventory.raw.get());
        let steps = &self.context.settings.steps;
        let paths = references(&steps.before)
            .chain(references(&steps.after))
            .filter_map(|reference| reference.below("server"));

        let input = self.server_input(String::new())?;
        let inventory = inventory.unwrap_or_default();
        // Small facts are included whole, so that `roots_to_save` can keep them for a step that is corrected later.
        let saves_whole_inventory = !steps.after.is_empty() && inventory.len() <= MAX_SAVED_INVENTORY;
        // The empty path selects all of `server`. Otherwise, the facts are only included if a step reads them.
        if saves_whole_inventory && let Ok(whole) = input.server_value(inventory, [[].as_slice()]) {
            return Ok(whole);
        }

        let server = input.server_value(inventory, paths);
        server
            .map_err(|error| AttemptError::InvalidReply { step: Step::Inventory, reason: error.to_string() })
    }
}

impl SiteSteps {
    /// Whether a step refers to this root.
    pub(super) fn refer_to(&self, root: &str) -> bool {
        references(&self.before)
            .chain(references(&self.after))
            .any(|reference| reference.below(root).is_some())
    }

    /// The outputs that steps refer to.
    pub(super) fn referenced_outputs(&self) -> BTreeSet<OutputPath> {
        references(&self.before).chain(references(&self.after)).filter_map(output_path).collect()
    }

    pub fn templates(&self) -> impl Iterator<Item = &StepTemplate> {
        self.before.iter().chain(&*self.after).flat_map(|step| std::iter::once(&step.attrs).chain(&step.when))
    }
}

/// What the steps after `configure` may need in a later attempt.
///
/// A step that fails may be corrected to read other values, so all are kept, except for a private key and for very
/// large facts.
fn roots_to_save(roots: &Members, after: &[StepSpec]) -> Members {
    let needed = referenced_values(roots, references(after));
    if after.is_empty() || roots.values().map(Value::footprint).sum::<usize>() > MAX_UNPRUNED_ROOTS_BYTES {
        return needed;
    }

    let mut saved = roots.clone();
    let needs_key = needed.get("helper").is_some_and(|helper| helper.get("key").is_some());
    if !needs_key && let Some(Value::Object(helper)) = saved.get_mut("helper") {
        helper.remove("key");
    }
    saved
}

fn references(specs: &[StepSpec]) -> impl Iterator<Item = &StepReference> {
    specs.iter().flat_map(|spec| {
        spec.attrs.references().into_iter().chain(spec.when.iter().flat_map(|when| when.references()))
    })
}
