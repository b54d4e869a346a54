//! Runs and undoes the provider steps of a cycle.

use std::collections::BTreeMap;
use std::sync::Arc;

use quartermaster_kit::provider::{Mask, Members, Value};
use quartermaster_kit::text::escape_bounded;
use quartermaster_providers::steps::{
    Ledger, LedgerRecord, StepContext, StepReference, StepSpec, StepsOutcome, StopCheck, UndoResult,
    WriteRecord, mask, pruned,
};
use rand::RngExt as _;
use secrecy::ExposeSecret as _;
use tokio::time::Instant;
use tracing::{Instrument as _, info_span};

use super::SiteSteps;
use super::cycle::{Cycle, CycleStop};
use crate::model::{CycleError, CycleOutcome, Step};

/// Number of attempts for each undo call per cycle.
const UNDO_TRIES: u32 = 3;
/// Maximum length of the list of steps that were not undone, in characters.
const MAX_LEFT: usize = 300;
/// Up to this many bytes, a cycle keeps all values of its server, so that an error can name those that exist.
const KEPT_WHOLE: usize = 1 << 20;

impl Cycle {
    /// Runs the provider steps before or after `configure`.
    pub(super) async fn run_steps(&mut self, place: Step) -> Result<(), CycleStop> {
        if !self.context.settings.features.steps {
            return Ok(());
        }
        self.enter(place)?;
        self.steps_open = true;
        let steps = &self.context.settings.steps;
        let specs = if place == Step::Before { &steps.before } else { &steps.after };
        let specs = Arc::clone(specs);
        // A cycle that continues an earlier one uses the values that were saved then.
        let known = self.server.inventory.is_some().then(|| self.roots()).transpose()?;
        let known = known.or_else(|| self.steps.look(|ledger| ledger.scope().cloned())).unwrap_or_default();
        let Some(context) = self.step_context(true, mask(&known)) else { return Ok(()) };
        // Once per cycle, before any request to a provider: save the values that the steps after `configure` need.
        if place == Step::Before || self.steps.look(|ledger| ledger.run().is_empty()) {
            let random = hex::encode(rand::rng().random::<[u8; 4]>());
            let run = format!("{}.{}.{random}", self.identity, self.number);
            let scope = Some(pruned(&known, references(&self.context.settings.steps.after)));
            if !context.write(LedgerRecord::Began { run, scope }).await {
                return Err(CycleStop::Replaced);
            }
        }
        match context.run(&specs, known).instrument(info_span!("step", step = place.name())).await {
            None => Err(CycleStop::Replaced),
            Some(StepsOutcome::AllDone) => Ok(()),
            Some(StepsOutcome::Stopped) if self.is_committed() => Err(CycleError::AuthorityLost.into()),
            Some(StepsOutcome::Stopped) => Err(CycleOutcome::Interrupted.into()),
            Some(StepsOutcome::Failed { step, error, unknown: false }) => {
                Err(CycleError::ProviderStep { step, error }.into())
            }
            Some(StepsOutcome::Failed { step, error, unknown: true }) => {
                Err(CycleError::ProviderStepUnknown { step, error }.into())
            }
        }
    }

    /// Only undoes what an earlier cycle left behind.
    pub(super) fn only_undo(&mut self) -> CycleOutcome {
        self.steps_open = true;
        if self.has_lost_authority() { CycleOutcome::Interrupted } else { CycleOutcome::Undone }
    }

    /// Undoes the provider steps, unless the server is provisioned or the next cycle continues this one. Returns how
    /// the cycle ends, or `None` if the roster has replaced it.
    pub(super) async fn undo_unless_done(&mut self, outcome: CycleOutcome) -> Option<CycleOutcome> {
        if self.key_is_replaced() {
            // The server was configured with a token for the old key, so a restart alone is not enough in the next
            // cycle.
            self.set_unfinished(false);
        }
        let continues = self.is_unfinished && outcome.error().is_some();
        if !self.steps_open || continues || self.has_lost_authority() || outcome == CycleOutcome::Provisioned
        {
            return Some(outcome);
        }
        self.progress.note(Step::Undo, 1, None, Instant::now().into_std());
        let why = outcome.message().unwrap_or_else(|| outcome.result().name().to_owned());
        let result = self.undo(&why).await?;
        if result.stopped {
            // The next cycle undoes the rest.
            return Some(if outcome == CycleOutcome::Undone { CycleOutcome::Interrupted } else { outcome });
        }
        if result.left.is_empty() {
            return Some(outcome);
        }
        let left: Vec<String> = result.left.iter().map(ToString::to_string).collect();
        let left = escape_bounded(&left.join("; "), MAX_LEFT);
        let (first, asks_operator) = (outcome.message(), result.asks_operator);
        Some(CycleOutcome::Failed(CycleError::NotUndone { first, left, asks_operator }))
    }

    /// Returns `None` if the roster has replaced this cycle.
    async fn undo(&self, why: &str) -> Option<UndoResult> {
        let known = self.steps.look(|ledger| ledger.scope().cloned()).unwrap_or_default();
        let Some(context) = self.step_context(false, mask(&known)) else {
            return Some(UndoResult { stopped: true, ..UndoResult::default() });
        };
        let result =
            context.undo(why, UNDO_TRIES).instrument(info_span!("step", step = Step::Undo.name())).await?;
        for left in result.left.iter().filter(|_| !result.stopped) {
            let asks_operator = left.asks_operator();
            self.context.recorder.step_left(self.identity.as_str(), &left.to_string(), asks_operator);
        }
        Some(result)
    }

    /// Creates the context for running steps; `None` without providers. If `forward` is true, a pause stops the steps
    /// too.
    fn step_context(&self, forward: bool, mask: Mask) -> Option<StepContext> {
        let port = self.context.steps.clone()?;
        let (journal, identity) = (self.context.journal.clone(), self.identity.clone());
        let wall_ms = self.context.wall_ms;
        let write: WriteRecord = Arc::new(move |record| {
            let (journal, identity) = (journal.clone(), identity.clone());
            Box::pin(async move { journal.commit_step(&identity, &record).await })
        });
        let (recorder, host) = (self.context.recorder.clone(), self.identity.to_string());
        let progress = self.progress.clone();
        let told = Arc::new(move |record: &LedgerRecord, ledger: &Ledger| {
            progress.note_record(record, Instant::now().into_std());
            recorder.step_recorded(&host, record, ledger);
        });
        let (log, owner, stops) = (self.steps.clone(), self.number, self.stops(forward));
        let mask = Arc::new(move |text: &str| mask.text(text));
        Some(StepContext { port, log, owner, write, stops, told, mask, wall_ms })
    }

    /// Returns a function that tells whether no further step may start. Neither the steps after `configure` nor an undo
    /// are stopped by a pause.
    fn stops(&self, forward: bool) -> StopCheck {
        let (run_state, claim, stop) =
            (self.context.run_state.clone(), self.claim.clone(), self.stop.clone());
        let (may_pause, is_called) = (forward && !self.is_committed(), self.is_called);
        let may_stop = !forward || may_pause;
        Arc::new(move || {
            let (state, claim) = (run_state.borrow(), claim.as_deref());
            let lost_authority =
                state.has_lapsed() || claim.is_some_and(super::ports::ClaimedHost::has_expired);
            let paused =
                may_pause && (state.stops_cycle(is_called) || claim.is_some_and(|claim| !claim.holds()));
            lost_authority || paused || (may_stop && stop.is_cancelled())
        })
    }

    /// The values that steps can refer to.
    fn roots(&self) -> Result<Members, CycleError> {
        let mut roots = Members::from([("server".to_owned(), self.server_root()?)]);
        if roots.values().any(|server| server.footprint() > KEPT_WHOLE) {
            let steps = &self.context.settings.steps;
            roots = pruned(&roots, references(&steps.before).chain(references(&steps.after)));
        }
        roots.insert("helper".to_owned(), self.helper_root());
        roots.extend(self.server.machine.as_ref().map(|machine| ("machine".to_owned(), machine.value())));
        Ok(roots)
    }

    fn server_root(&self) -> Result<Value, CycleError> {
        let inventory = self.server.inventory.as_ref().map(|inventory| inventory.raw.get());
        let steps = &self.context.settings.steps;
        let paths = references(&steps.before)
            .chain(references(&steps.after))
            .filter_map(|reference| reference.below("server"));
        let server = self.server_input(String::new())?.server_value(inventory.unwrap_or_default(), paths);
        server.map_err(|error| CycleError::InvalidReply { step: Step::Inventory, reason: error.to_string() })
    }

    fn helper_root(&self) -> Value {
        let Some(reply) = self.decision.as_deref() else { return Value::empty() };
        let map = |map: &BTreeMap<String, String>| -> Value {
            map.iter().map(|(name, text)| (name.clone(), Value::from(text.as_str()))).collect()
        };
        [
            ("defer", reply.defer.into()),
            ("shutdown", reply.shutdown.into()),
            ("msg", reply.msg.as_str().into()),
            ("key", reply.key.as_ref().map_or("", |key| key.expose_secret()).into()),
            ("certificate", reply.certificate.as_str().into()),
            ("ca", reply.ca.as_str().into()),
            ("ssldir", reply.ssldir.as_str().into()),
            ("configuration", map(&reply.configuration)),
            ("action_policies", map(&reply.action_policies)),
            ("opa_policies", map(&reply.opa_policies)),
            ("upgrade", reply.upgrade.as_str().into()),
        ]
        .into_iter()
        .collect()
    }
}

impl SiteSteps {
    /// Whether a step refers to `machine`.
    pub(super) fn read_machine(&self) -> bool {
        references(&self.before)
            .chain(references(&self.after))
            .any(|reference| reference.below("machine").is_some())
    }
}

fn references(specs: &[StepSpec]) -> impl Iterator<Item = &StepReference> {
    specs.iter().flat_map(|spec| {
        spec.attrs.references().into_iter().chain(spec.when.iter().flat_map(|when| when.references()))
    })
}
