//! The thread pool on which the vault reads files and signs, so that this blocking work never delays an actor.
//!
//! `VaultKeeper` passes each request here. All threads share one `Store`. A panic fails only its own request, and the
//! thread stays in the pool.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use actix::{Actor, Addr, Handler, ResponseFuture, SyncArbiter, SyncContext};
use quartermaster_common::simulator::is_simulated;

use super::store::Store;
use super::{VaultError, VaultRequest};

pub(super) enum Workers {
    Threads(Addr<Worker>),
    /// Runs each request on the caller's thread, because a simulation has only one.
    InPlace(Worker),
}

impl Workers {
    pub(super) fn start(threads: usize, store: Arc<Store>) -> Self {
        let worker = Worker(store);
        if is_simulated() {
            return Self::InPlace(worker);
        }

        let builder = || std::thread::Builder::new().name("vault".to_owned());
        Self::Threads(SyncArbiter::start_with_thread_builder(threads, builder, move || worker.clone()))
    }

    pub(super) fn run<T: Send + 'static>(
        &self,
        request: VaultRequest<T>,
    ) -> ResponseFuture<Result<T, VaultError>> {
        match self {
            Self::Threads(threads) => {
                let answer = threads.send(request);
                Box::pin(async { answer.await.unwrap_or(Err(VaultError::Panicked)) })
            }
            Self::InPlace(worker) => Box::pin(std::future::ready(worker.run(request))),
        }
    }
}

#[derive(Clone)]
pub(super) struct Worker(Arc<Store>);

impl Worker {
    fn run<T>(&self, request: VaultRequest<T>) -> Result<T, VaultError> {
        // A panic would remove this thread from the pool, so turn it into an error of this request.
        catch_unwind(AssertUnwindSafe(|| request.0(&self.0))).unwrap_or(Err(VaultError::Panicked))
    }
}

impl Actor for Worker {
    type Context = SyncContext<Self>;
}

impl<T: Send + 'static> Handler<VaultRequest<T>> for Worker {
    type Result = Result<T, VaultError>;

    fn handle(&mut self, request: VaultRequest<T>, _: &mut SyncContext<Self>) -> Self::Result {
        self.run(request)
    }
}
