//! The state of the steps of one run, computed from their records: what was done, and what must still be
//! undone.
//!
//! The records are the truth: one is written to the journal before and after each call, and applying them in
//! order restores the `Ledger`. Attributes, outputs and undos are encrypted there, so they can be unreadable
//! while the rest is known.
//!
//! `entries` has each step at most once, and in the order of completion, because steps are undone in the reverse
//! order. Only the owner of a `StepLog` can write to it, so a provisioning attempt that was replaced can't. An
//! operator's decision is the one exception.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use quartermaster_kit::provider::{Invocation, Members, Value};

use super::record::LedgerRecord;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ledger {
    run: String,
    scope: Option<Members>,
    undo_reason: Option<String>,
    pub(super) skipped: Vec<String>,
    /// Finished steps in the order of their completion, followed by the unfinished ones.
    entries: Vec<StepEntry>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepEntry {
    pub step: String,
    /// The provider's name in the configuration.
    pub provider: String,
    pub action: String,
    /// The key by which the provider can look up the call.
    pub key: String,
    /// `None` if they can't be read from the journal.
    pub attrs: Option<Members>,
    /// Number of times the step was sent.
    pub attempts: u32,
    pub state: EntryState,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EntryState {
    /// Sent; the outcome is unknown.
    Sent,
    /// Done, with its outputs and undo calls. The outputs are `None` if they can't be read.
    Done(Option<Members>, Undos),
    Failed {
        /// True if the step certainly had no effect.
        clean: bool,
        error: String,
        /// Calls that clean up after the failed step.
        undo: Undos,
    },
}

/// The calls that undo a step, in order; `None` if they can't be read from the journal.
pub(crate) type Undos = Option<Vec<UndoEntry>>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UndoEntry {
    pub call: Invocation,
    pub state: UndoState,
    /// Number of times the call was sent.
    pub attempts: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UndoState {
    /// Not sent yet.
    Waiting,
    /// Sent; the outcome is unknown.
    Sent,
    /// The last attempt failed with this error.
    Failed(String),
    Done,
}

/// A step or undo call that still needs attention.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnresolvedStep {
    pub step: String,
    /// The provider's name in the configuration.
    pub provider: String,
    /// The action of the step or of its undo call.
    pub action: String,
    /// The key by which the provider can look up the step.
    pub key: String,
    pub why: UnresolvedReason,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UnresolvedReason {
    /// It is unknown whether the step was executed.
    Unknown,
    /// It is unknown whether the undo call was executed.
    UndoUnknown,
    /// The undo call failed with this error; `None` if it has not been sent yet.
    Failed(Option<String>),
    /// The undo calls can't be read from the journal.
    Lost,
}

impl UnresolvedStep {
    /// True if only an operator can find out the outcome.
    pub const fn asks_operator(&self) -> bool {
        matches!(self.why, UnresolvedReason::Unknown | UnresolvedReason::UndoUnknown | UnresolvedReason::Lost)
    }
}

impl std::fmt::Display for UnresolvedStep {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { step, provider, action, .. } = self;
        write!(f, "step {step}: ")?;
        match &self.why {
            UnresolvedReason::Unknown => {
                write!(f, "the outcome of the call to {provider} {action} is unknown")
            }
            UnresolvedReason::UndoUnknown => {
                write!(f, "the outcome of the undo action {provider} {action} is unknown")
            }
            UnresolvedReason::Failed(Some(error)) => {
                write!(f, "the undo action {provider} {action} failed: {error}")
            }
            UnresolvedReason::Failed(None) => {
                write!(f, "the undo action {provider} {action} has not run yet")
            }
            UnresolvedReason::Lost => write!(f, "the stored undo action for {provider} cannot be read"),
        }
    }
}

impl Ledger {
    pub fn of<'r>(records: impl IntoIterator<Item = &'r LedgerRecord>) -> Self {
        let mut ledger = Self::default();
        for record in records {
            ledger.apply(record);
        }
        ledger
    }

    /// Applies a record. Ignores results of steps that were never sent.
    pub fn apply(&mut self, record: &LedgerRecord) {
        match record {
            LedgerRecord::Began { run, scope } => {
                *self = Self { run: run.clone(), scope: scope.clone(), ..Self::default() };
            }
            LedgerRecord::Sent { step, provider, action, key, attempt, attrs, .. } => {
                self.entries.retain(|entry| entry.step != *step);
                self.entries.push(StepEntry {
                    step: step.clone(),
                    provider: provider.clone(),
                    action: action.clone(),
                    key: key.clone(),
                    attrs: attrs.clone(),
                    attempts: *attempt,
                    state: EntryState::Sent,
                });
            }
            LedgerRecord::Ok { step, outputs, undo, .. } => {
                let state = EntryState::Done(outputs.clone(), waiting_undos(undo.as_deref()));
                if let Some(at) = self.entries.iter().position(|entry| entry.step == *step) {
                    // Keep the order of completion, because steps are undone in the reverse order.
                    let mut entry = self.entries.remove(at);
                    entry.state = state;
                    let open = |entry: &StepEntry| entry.state == EntryState::Sent;
                    let end = self.entries.iter().position(open).unwrap_or(self.entries.len());
                    self.entries.insert(end, entry);
                }
            }
            LedgerRecord::Failed { step, clean, error, undo } => {
                let undo = waiting_undos(undo.as_deref());
                if let Some(entry) = self.entry_mut(step) {
                    entry.state = EntryState::Failed { clean: *clean, error: error.clone(), undo };
                }
            }
            LedgerRecord::Skipped { step, .. } => self.skipped.push(step.clone()),
            LedgerRecord::Undoing { why } => self.undo_reason = Some(why.clone()),
            LedgerRecord::UndoSent { step, index, attempt } => {
                if let Some(undo) = self.undo_mut(step, *index) {
                    undo.attempts = *attempt;
                    undo.state = UndoState::Sent;
                }
            }
            LedgerRecord::Undone { step, index } => self.set_undo(step, *index, UndoState::Done),
            LedgerRecord::UndoFailed { step, index, error } => {
                self.set_undo(step, *index, UndoState::Failed(error.clone()));
            }
            // Earlier attempts had no effect, or there would not have been another one.
            LedgerRecord::NotSent { step, index: None } => self.entries.retain(|entry| entry.step != *step),
            LedgerRecord::NotSent { step, index: Some(index) } => {
                self.set_undo(step, *index, UndoState::Waiting);
            }
            LedgerRecord::Decided => self.decide(),
        }
    }

    /// Handles a record of this step that can't be read, for example because a newer version wrote it. The
    /// step may have been sent, so it is neither sent again nor treated as not executed. An operator must
    /// check it.
    pub fn apply_unreadable(&mut self, step: &str) {
        let error = "its record cannot be read".to_owned();
        let state = EntryState::Failed { clean: false, error, undo: None };

        if let Some(entry) = self.entry_mut(step) {
            entry.state = state;
            return;
        }

        self.entries.push(StepEntry {
            step: step.to_owned(),
            provider: "an unknown provider".to_owned(),
            action: String::new(),
            key: format!("{}/{step}", self.run),
            attrs: None,
            attempts: 1,
            state,
        });
    }

    /// Applies an operator's decision: steps with an unknown or unreadable result count as cleaned up, and
    /// undo calls with an unknown outcome are sent again.
    fn decide(&mut self) {
        for entry in &mut self.entries {
            match &mut entry.state {
                EntryState::Sent
                | EntryState::Done(_, None)
                | EntryState::Failed { clean: false, undo: None, .. } => {
                    let error = "resolved by an operator".to_owned();
                    entry.state = EntryState::Failed { clean: true, error, undo: Some(Vec::new()) };
                }
                EntryState::Done(_, Some(undos)) | EntryState::Failed { undo: Some(undos), .. } => {
                    for undo in undos.iter_mut().filter(|undo| undo.state == UndoState::Sent) {
                        undo.state = UndoState::Waiting;
                    }
                }
                EntryState::Failed { undo: None, .. } => {}
            }
        }
    }

    fn entry_mut(&mut self, step: &str) -> Option<&mut StepEntry> {
        self.entries.iter_mut().find(|entry| entry.step == step)
    }

    fn set_undo(&mut self, step: &str, index: usize, state: UndoState) {
        if let Some(undo) = self.undo_mut(step, index) {
            undo.state = state;
        }
    }

    fn undo_mut(&mut self, step: &str, index: usize) -> Option<&mut UndoEntry> {
        match &mut self.entry_mut(step)?.state {
            EntryState::Done(_, undo) | EntryState::Failed { undo, .. } => undo.as_mut()?.get_mut(index),
            EntryState::Sent => None,
        }
    }

    pub fn run(&self) -> &str {
        &self.run
    }

    /// The values that steps can refer to, besides the outputs of earlier steps.
    pub const fn scope(&self) -> Option<&Members> {
        self.scope.as_ref()
    }

    /// Why the run is being undone; `None` if it is not.
    pub fn undo_reason(&self) -> Option<&str> {
        self.undo_reason.as_deref()
    }

    /// True if no step was ever sent.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The steps that were sent, in the order of their completion.
    pub fn entries(&self) -> &[StepEntry] {
        &self.entries
    }

    pub fn entry(&self, step: &str) -> Option<&StepEntry> {
        self.entries.iter().find(|entry| entry.step == step)
    }

    /// The outputs of the steps so far; `null` for those that were skipped, failed or have an unknown outcome.
    pub fn outputs(&self) -> BTreeMap<String, Value> {
        let skipped = self.skipped.iter().map(|step| (step.clone(), Value::Null));

        let sent = self.entries.iter().map(|entry| {
            let outputs = match &entry.state {
                EntryState::Done(outputs, _) => outputs.clone().map_or(Value::Null, Value::Object),
                EntryState::Failed { .. } | EntryState::Sent => Value::Null,
            };
            (entry.step.clone(), outputs)
        });

        skipped.chain(sent).collect()
    }

    /// Steps that had an effect, or may have had one, and have no undo. Newest first.
    pub fn permanent(&self) -> impl Iterator<Item = &StepEntry> {
        self.entries.iter().rev().filter(|entry| match &entry.state {
            EntryState::Done(_, undos) | EntryState::Failed { clean: false, undo: undos, .. } => {
                undos.as_ref().is_some_and(Vec::is_empty)
            }
            EntryState::Sent | EntryState::Failed { clean: true, .. } => false,
        })
    }

    /// Everything that is not undone yet, in the order in which to undo it.
    pub fn left(&self) -> Vec<UnresolvedStep> {
        let mut left = Vec::new();

        for entry in self.entries.iter().rev() {
            let mut add = |action: &str, why| {
                left.push(UnresolvedStep {
                    step: entry.step.clone(),
                    provider: entry.provider.clone(),
                    action: action.to_owned(),
                    key: entry.key.clone(),
                    why,
                });
            };

            match &entry.state {
                EntryState::Sent => add(&entry.action, UnresolvedReason::Unknown),
                EntryState::Done(_, None) | EntryState::Failed { clean: false, undo: None, .. } => {
                    add(&entry.action, UnresolvedReason::Lost);
                }
                // It had no effect, so its unreadable undo isn't needed.
                EntryState::Failed { undo: None, .. } => {}
                EntryState::Done(_, Some(undos)) | EntryState::Failed { undo: Some(undos), .. } => {
                    for undo in undos {
                        match &undo.state {
                            UndoState::Done => {}
                            UndoState::Waiting => add(&undo.call.action, UnresolvedReason::Failed(None)),
                            UndoState::Sent => add(&undo.call.action, UnresolvedReason::UndoUnknown),
                            UndoState::Failed(error) => {
                                add(&undo.call.action, UnresolvedReason::Failed(Some(error.clone())));
                            }
                        }
                    }
                }
            }
        }

        left
    }
}

fn waiting_undos(calls: Option<&[Invocation]>) -> Undos {
    let entry = |call: &Invocation| UndoEntry { call: call.clone(), state: UndoState::Waiting, attempts: 0 };
    calls.map(|calls| calls.iter().map(entry).collect())
}

#[derive(Debug, Default)]
struct OwnedLedger {
    owner: u64,
    ledger: Ledger,
}

/// A ledger with an owner, such as the number of a provisioning attempt. Clones share it. The lock is never held for
/// longer than it takes to read or copy the data.
#[derive(Debug, Clone, Default)]
pub struct StepLog(Arc<Mutex<OwnedLedger>>);

impl StepLog {
    pub fn of(ledger: Ledger) -> Self {
        Self(Arc::new(Mutex::new(OwnedLedger { owner: 0, ledger })))
    }

    fn lock(&self) -> MutexGuard<'_, OwnedLedger> {
        self.0.lock()
    }

    /// Changes the owner. Only the owner may write, so a provisioning attempt that was replaced but is still running
    /// can't.
    pub fn set_owner(&self, owner: u64) {
        self.lock().owner = owner;
    }

    /// Applies a record. Returns false if the log has another owner.
    pub fn write(&self, owner: u64, record: &LedgerRecord) -> bool {
        let mut log = self.lock();
        let is_owner = log.owner == owner;
        if is_owner {
            log.ledger.apply(record);
        }
        is_owner
    }

    /// Applies an operator's decision, regardless of the owner.
    pub fn decide(&self) {
        self.lock().ledger.apply(&LedgerRecord::Decided);
    }

    pub fn is_owned_by(&self, owner: u64) -> bool {
        self.lock().owner == owner
    }

    pub fn ledger(&self) -> Ledger {
        self.lock().ledger.clone()
    }

    /// Gives access to the ledger while the log is locked.
    pub fn look<T>(&self, look: impl FnOnce(&Ledger) -> T) -> T {
        look(&self.lock().ledger)
    }
}

impl PartialEq for StepLog {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for StepLog {}
