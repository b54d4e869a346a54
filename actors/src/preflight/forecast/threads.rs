//! Decides how many threads run preflight checks at once, and starts them.

use futures::FutureExt as _;
use futures::future::RemoteHandle;
use quartermaster_common::threads::{cores, spawn_blocking};

use super::port::Decider;

const MAX_THREADS: usize = 4;

/// How many batches are checked at once. One, if more would multiply the load on the helper or the inventory.
pub(crate) fn batches_at_once(decider: Option<Decider>) -> usize {
    match decider {
        Some(Decider::RulesOverHttp | Decider::HelperWithDryRuns(_)) => 1,
        Some(Decider::Rules | Decider::Helper) | None => cores().min(MAX_THREADS),
    }
}

/// Dropping the handle cancels the work, so the thread doesn't outlive this runtime.
pub(crate) fn on_another_thread<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> RemoteHandle<T> {
    let (work, handle) = work.remote_handle();
    spawn_blocking(|| tokio::runtime::Handle::current().block_on(work));
    handle
}
