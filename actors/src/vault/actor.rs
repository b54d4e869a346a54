//! The vault's actor, which passes requests to the signing threads.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, Addr, Context, Handler, Message, ResponseFuture, SyncArbiter, SyncContext};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::store::Store;
use super::{VaultEnvironment, VaultError, VaultHandle, VaultSettings};
use crate::supervise::{ChildSpec, ExitNotice, Liveness, RestartPolicy, Slot};

/// If requests wait and none finishes for this long, the threads count as stuck, for example because of a failing disk.
const STALLED_AFTER: Duration = Duration::from_secs(30);

/// Holds all private keys, tokens and passwords, and signs for the rest of the process. See the module documentation.
pub struct VaultKeeper {
    workers: Addr<Worker>,
    places: Arc<Semaphore>,
    queue: usize,
    /// When a request last made progress.
    progress: Rc<Cell<Instant>>,
    // Dropped with the actor, which tells the owner that it has ended.
    _notice: Option<ExitNotice>,
}

impl VaultKeeper {
    /// Creates the actor and its threads. `notice` tells its supervisor when it ends.
    pub fn new(settings: VaultSettings, environment: VaultEnvironment, notice: Option<ExitNotice>) -> Self {
        let threads = settings.threads.get();
        let queue = settings.queue.get();
        let store = Arc::new(Store::new(settings, environment));
        let builder = || std::thread::Builder::new().name("vault".to_owned());
        let workers =
            SyncArbiter::start_with_thread_builder(threads, builder, move || Worker(Arc::clone(&store)));
        let progress = Rc::new(Cell::new(Instant::now()));
        let places = Arc::new(Semaphore::new(queue.min(Semaphore::MAX_PERMITS)));
        Self { workers, places, queue, progress, _notice: notice }
    }

    /// A supervised vault. It restarts without limit: the first time at once, then with backoff.
    pub fn owned(settings: VaultSettings, environment: VaultEnvironment) -> (VaultHandle, ChildSpec<Self>) {
        let slot = Slot::new(settings.position, settings.queue.get());
        let handle = VaultHandle::new(slot.clone(), settings.unsigned());
        let owned = ChildSpec::new(slot, RestartPolicy::standard().at_once(), move |notice| {
            Self::new(settings.clone(), environment.clone(), Some(notice))
        });
        (handle, owned)
    }

    /// Starts a vault without a supervisor on the current arbiter.
    pub fn start_alone(settings: VaultSettings, environment: VaultEnvironment) -> VaultHandle {
        let slot = Slot::new(settings.position, settings.queue.get());
        let unsigned = settings.unsigned();
        slot.set(Self::new(settings, environment, None).start());
        VaultHandle::new(slot, unsigned)
    }

    fn liveness(&self) -> Liveness {
        let busy = self.queue.saturating_sub(self.places.available_permits());
        let idle = self.progress.get().elapsed();
        if busy > 0 && idle > STALLED_AFTER {
            return Liveness::Stalled(format!(
                "{busy} requests are waiting and none was finished for {} s",
                idle.as_secs()
            ));
        }
        Liveness::Alive
    }
}

impl Actor for VaultKeeper {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.set_mailbox_capacity(self.queue);
    }
}

crate::supervised!(VaultKeeper, |me| me.liveness());

/// A function that runs on a signing thread. It may read files and compute signatures.
type Work<T> = Box<dyn FnOnce(&Store) -> Result<T, VaultError> + Send>;

pub(super) struct VaultRequest<T>(pub(super) Work<T>);

impl<T: Send + 'static> Message for VaultRequest<T> {
    type Result = Result<T, VaultError>;
}

impl<T: Send + 'static> Handler<VaultRequest<T>> for VaultKeeper {
    type Result = ResponseFuture<Result<T, VaultError>>;

    fn handle(&mut self, request: VaultRequest<T>, _: &mut Self::Context) -> Self::Result {
        let Ok(place) = Arc::clone(&self.places).try_acquire_owned() else {
            let queue = self.queue;
            return Box::pin(async move { Err(VaultError::Busy { queue }) });
        };
        if self.places.available_permits() + 1 == self.queue {
            // The first request after an idle period. The idle time must not count as a stall.
            self.progress.set(Instant::now());
        }
        let progress = Rc::clone(&self.progress);
        let answer = self.workers.send(request);
        Box::pin(async move {
            let answer = answer.await;
            progress.set(Instant::now());
            drop(place);
            answer.unwrap_or(Err(VaultError::Panicked))
        })
    }
}

/// One of the threads that carry out requests.
struct Worker(Arc<Store>);

impl Actor for Worker {
    type Context = SyncContext<Self>;
}

impl<T: Send + 'static> Handler<VaultRequest<T>> for Worker {
    type Result = Result<T, VaultError>;

    fn handle(&mut self, request: VaultRequest<T>, _: &mut SyncContext<Self>) -> Self::Result {
        // A panic would remove this thread from the pool, so turn it into an error of this request.
        catch_unwind(AssertUnwindSafe(|| request.0(&self.0))).unwrap_or(Err(VaultError::Panicked))
    }
}
