//! The background tasks of a program.

use std::error::Error;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _};
use quartermaster_common::supervise::{
    ActorEnding, RestartPolicy, SupervisedChild, Supervisor, SupervisorHandle, SupervisorSettings, task,
};

/// Why a background task has ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TaskError {
    #[error(transparent)]
    Subscribe(#[from] async_nats::SubscribeError),
    #[error("the subscription ended")]
    SubscriptionEnded,
    #[error("the subscription to requests ended")]
    RequestsEnded,
    #[error("could not listen on the socket: {0}")]
    Listen(#[source] io::Error),
    #[error("could not serve the status: {0}")]
    StatusSocket(#[source] io::Error),
    #[error("failed to read {}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("the task that saves the last seen versions has stopped")]
    SavingVersionsStopped,
    #[error("the task that processes a module stopped unexpectedly")]
    ModuleStopped,
    #[error("the task that watches the vault for changed secrets has stopped")]
    VaultWatchStopped,
    #[error("an internal task stopped")]
    Stopped,
    /// An error of a module that depends on this one.
    #[error(transparent)]
    Other(Box<dyn Error + Send + Sync>),
}

impl TaskError {
    pub(crate) fn other(error: impl Error + Send + Sync + 'static) -> Self {
        Self::Other(Box::new(error))
    }
}

type StartTask = Box<dyn Fn() -> LocalBoxFuture<'static, Result<(), TaskError>> + Send + Sync>;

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
        F: Future<Output = Result<(), TaskError>> + 'static,
    {
        let shared = shared.clone();
        self.0.push((name, Box::new(move || run(shared.clone()).boxed_local())));
    }

    /// Runs each task on its own thread, and restarts it if it fails or is stuck.
    pub(crate) fn supervise(self, program: &'static str) -> SupervisorHandle {
        let child = |(name, run): (_, StartTask)| -> Box<dyn SupervisedChild> {
            Box::new(task(name, RestartPolicy::standard(), move || run().err_into()))
        };
        let observer = Arc::new(move |ending: &ActorEnding| {
            tracing::warn!(child = %ending.child, cause = %ending.cause, decision = ending.decision, "an \
                internal task of the {program} stopped");
        });

        Supervisor::launch(SupervisorSettings::default(), self.0.into_iter().map(child).collect(), observer)
    }

    /// Runs all tasks on this thread until one of them ends.
    pub(crate) async fn run(self) -> TaskError {
        let mut running: FuturesUnordered<_> = self.0.iter().map(|(_, run)| run()).collect();
        match running.next().await {
            Some(Err(error)) => error,
            Some(Ok(())) | None => TaskError::Stopped,
        }
    }
}
