//! A simulated provider, a journal, and a process that can end at any point between the two.

use std::collections::BTreeMap;
use std::future::{Future, pending, ready};
use std::sync::{Arc, Mutex, MutexGuard};

use quartermaster_kit::provider::{
    ErrorCode, Executed, HostCode, Invocation, LookupResult, Members, ProviderError, UndoRequest, Value,
};
use tokio::sync::Notify;

use super::super::*;
use crate::provider::{CallError, CallOutcome};

/// What the simulated provider supports.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Skill {
    /// Lookups by key.
    Lookup,
    /// Idempotent actions.
    Idempotent,
    #[default]
    Plain,
}

/// The process ended here.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Cut;

#[derive(Default)]
pub(super) struct State {
    pub skill: Skill,
    /// Existing things: the key of the step that created them, and how often they were created.
    pub things: BTreeMap<String, usize>,
    /// All effects in order: `+key` and `-key`.
    pub log: Vec<String>,
    pub journal: Vec<LedgerRecord>,
    /// The number of points passed so far. The process ends at point `cut`.
    pub passed: usize,
    pub cut: Option<usize>,
    /// Number of undo calls that fail with `unavailable`.
    pub broken_undos: usize,
}

#[derive(Clone, Default)]
pub(super) struct World {
    state: Arc<Mutex<State>>,
    ended: Arc<Notify>,
}

pub(crate) fn specs(names: &[&str]) -> Vec<StepSpec> {
    let spec = |name: &&str| StepSpec {
        name: (*name).to_owned(),
        provider: "p".to_owned(),
        action: "make".to_owned(),
        attrs: StepTemplate::read(&Value::empty()).unwrap(),
        when: None,
        timeout: None,
        undo: UndoRequest::Auto,
        tries: 1,
        retry: crate::steps::StepRetry::DEFAULT,
        ignore_failure: false,
    };
    names.iter().map(spec).collect()
}

/// A context without journal, events and secrets.
pub(crate) fn context(port: Arc<dyn StepPort>, ledger: Ledger) -> StepContext {
    StepContext {
        port,
        log: StepLog::of(ledger),
        owner: 0,
        write: Arc::new(|_| Box::pin(ready(()))),
        stops: Arc::new(|| false),
        told: Arc::new(|_, _| {}),
        mask: Arc::new(str::to_owned),
        wall_ms: || 1,
    }
}

impl World {
    pub(super) fn new(skill: Skill) -> Self {
        let world = Self::default();
        world.state().skill = skill;
        world
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Never completes if the process ends here.
    fn point(&self) -> Boxed<()> {
        let mut state = self.state();
        state.passed += 1;
        if state.cut == Some(state.passed) {
            self.ended.notify_one();
            return Box::pin(pending());
        }
        Box::pin(ready(()))
    }

    pub(super) fn ledger(&self) -> Ledger {
        // Encode and decode the records, as a restart would.
        let read = |record: &LedgerRecord| {
            let (open, secret) = record.split();
            LedgerRecord::join(&open, secret.as_ref().map(|secret| secret.as_str())).unwrap()
        };
        let records: Vec<_> = self.state().journal.iter().map(read).collect();
        Ledger::of(&records)
    }

    pub(super) fn context(&self) -> StepContext {
        let world = self.clone();
        let write: WriteRecord = Arc::new(move |record| {
            let world = world.clone();
            Box::pin(async move {
                world.point().await;
                world.state().journal.push(record);
                world.point().await;
            })
        });
        StepContext { write, ..context(Arc::new(self.clone()), self.ledger()) }
    }

    async fn until_cut<T>(&self, work: impl Future<Output = Option<T>>) -> Result<T, Cut> {
        tokio::select! {
            biased;
            done = work => Ok(done.unwrap()),
            () = self.ended.notified() => Err(Cut),
        }
    }

    /// The thing that belongs to this key: `r/a` for a step and for its undo calls.
    fn thing(key: &str) -> String {
        key.split("/undo/").next().unwrap().to_owned()
    }

    /// Runs the steps once. If one fails, undoes them all.
    pub(super) async fn live(&self, names: &[&str]) -> Result<(StepsOutcome, Option<UndoResult>), Cut> {
        let context = self.context();
        let specs = specs(names);
        let run = async {
            context.write(LedgerRecord::Began { run: "r".to_owned(), scope: Some(Members::new()) }).await;
            context.run(&specs, Members::new()).await
        };

        let ended = self.until_cut(run).await?;
        let undone = if ended == StepsOutcome::AllDone { None } else { Some(self.undo().await?) };
        Ok((ended, undone))
    }

    pub(super) async fn undo(&self) -> Result<UndoResult, Cut> {
        let context = self.context();
        self.until_cut(context.undo("a test", 3)).await
    }

    /// Undoes the steps after an interruption.
    pub(super) async fn recover(&self) -> UndoResult {
        self.state().cut = None;
        self.undo().await.unwrap()
    }
}

impl State {
    fn execute(&mut self, call: &StepCall) -> Result<Executed, CallError> {
        let thing = World::thing(&call.key);
        if call.action == "make" {
            if thing.ends_with("/fails") {
                return Err(CallError::answered(ProviderError::new(ErrorCode::Denied, "no")));
            }
            assert_eq!(call.undo, UndoRequest::Auto, "an undo is asked for");
            let made = self.things.entry(thing.clone()).or_default();
            let again = *made > 0;
            if !(again && self.skill == Skill::Idempotent) {
                *made += 1;
                self.log.push(format!("+{thing}"));
            }
            return Ok(made_thing(&thing));
        }

        assert!(call.is_undo && call.undo == UndoRequest::Never && call.attrs["id"].as_str() == Some(&thing));
        if self.broken_undos > 0 {
            self.broken_undos -= 1;
            return Err(CallError::answered(ProviderError::new(ErrorCode::Unavailable, "later")));
        }

        match self.things.remove(&thing) {
            Some(_) => {
                self.log.push(format!("-{thing}"));
                Ok(Executed::default())
            }
            None => Err(CallError::answered(ProviderError::new(ErrorCode::NotFound, "gone"))),
        }
    }

    fn lookup(&self, key: &str) -> Result<LookupResult, CallError> {
        if self.skill != Skill::Lookup {
            return Err(CallError::refused(ErrorCode::UnknownMethod, "no such method"));
        }

        let thing = World::thing(key);
        let exists = self.things.contains_key(&thing);
        // An undo call was executed if the thing no longer exists.
        Ok(match (key != thing, exists) {
            (true, false) => LookupResult::Done(Executed::default()),
            (false, true) => LookupResult::Done(made_thing(&thing)),
            _ => LookupResult::Absent,
        })
    }
}

impl StepPort for World {
    fn execute(&self, call: StepCall) -> Boxed<Result<Executed, CallError>> {
        let world = self.clone();
        Box::pin(async move {
            let answer = world.state().execute(&call);
            world.point().await;
            answer
        })
    }

    fn lookup(&self, _: String, key: String) -> Boxed<Result<LookupResult, CallError>> {
        let found = self.state().lookup(&key);
        Box::pin(ready(found))
    }

    fn repeatable(&self, _: String, _: String) -> Boxed<Result<bool, CallError>> {
        let is_idempotent = self.state().skill == Skill::Idempotent;
        Box::pin(ready(Ok(is_idempotent)))
    }
}

fn made_thing(thing: &str) -> Executed {
    let attrs: Members = [("id".to_owned(), Value::from(thing))].into();
    let undo = Invocation { action: "drop".to_owned(), attrs: attrs.clone() };
    Executed { outputs: attrs, undo: Some(undo) }
}

/// An error with an unknown outcome.
pub(crate) fn lost() -> CallError {
    CallError::host(CallOutcome::Unknown, HostCode::Exited, "it ended")
}
