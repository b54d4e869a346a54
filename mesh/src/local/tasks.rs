//! The background tasks of a program.

use std::sync::Arc;

use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use quartermaster_common::supervise::{
    ActorEnding, RestartPolicy, SupervisedChild, Supervisor, SupervisorHandle, SupervisorSettings, task,
};

type StartTask = Box<dyn Fn() -> LocalBoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Tasks in the order in which they are started. They are stopped in reverse order.
#[derive(Default)]
pub(crate) struct Tasks(Vec<(&'static str, StartTask)>);

impl Tasks {
    /// Adds a task. Each start gets a clone of `shared`.
    pub(crate) fn add<S, F>(
        &mut self,
        name: &'static str,
        shared: &S,
        run: impl Fn(S) -> F + Send + Sync + 'static,
    ) where
        S: Clone + Send + Sync + 'static,
        F: Future<Output = Result<(), String>> + 'static,
    {
        let shared = shared.clone();
        self.0.push((name, Box::new(move || run(shared.clone()).boxed_local())));
    }

    /// Runs each task on its own thread, and restarts it if it fails or is stuck.
    pub(crate) fn supervise(self, program: &'static str) -> SupervisorHandle {
        let child = |(name, run): (_, StartTask)| -> Box<dyn SupervisedChild> {
            Box::new(task(name, RestartPolicy::standard(), run))
        };
        let observer = Arc::new(move |ending: &ActorEnding| {
            tracing::warn!(child = %ending.child, cause = %ending.cause, decision = ending.decision, "an \
                internal task of the {program} stopped");
        });

        Supervisor::launch(SupervisorSettings::default(), self.0.into_iter().map(child).collect(), observer)
    }

    /// Runs all tasks on this thread until one of them ends. Returns the reason.
    pub(crate) async fn run(self) -> String {
        let mut running: FuturesUnordered<_> = self.0.iter().map(|(_, run)| run()).collect();
        match running.next().await {
            Some(Err(reason)) => reason,
            Some(Ok(())) | None => "an internal task stopped".to_owned(),
        }
    }
}
