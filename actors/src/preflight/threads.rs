//! Spreads preflight checks over the cores, for the forecast of an instance and for commands that preview rules.

use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::{RemoteHandle, join_all};
use quartermaster_common::threads::{cores, spawn_blocking};

use super::forecast::port::Decider;
use super::{PreflightChecker, PreflightInput, PreflightPort as _};
use crate::model::PreflightResult;

const MAX_THREADS: usize = 4;

/// How many batches are checked at once. One, if more would multiply the load on the helper or the inventory.
pub(super) fn batches_at_once(decider: Option<Decider>) -> usize {
    match decider {
        Some(Decider::RulesOverHttp | Decider::HelperWithDryRuns(_)) => 1,
        Some(Decider::Rules | Decider::Helper) | None => cores().min(MAX_THREADS),
    }
}

/// Dropping the handle cancels the work, so the thread doesn't outlive this runtime.
pub(super) fn on_another_thread<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> RemoteHandle<T> {
    let (work, handle) = work.remote_handle();
    spawn_blocking(|| tokio::runtime::Handle::current().block_on(work));
    handle
}

impl PreflightChecker {
    /// Checks the servers on as many threads as is safe, and returns the results in the same order.
    pub async fn check_on_threads(self: &Arc<Self>, inputs: &[PreflightInput]) -> Vec<PreflightResult> {
        let size = inputs.len().div_ceil(batches_at_once(Some(self.decider())));
        let mut batches = inputs.chunks(size.max(1));
        let first = batches.next().unwrap_or_default();
        let start = |batch: &[PreflightInput]| {
            let (checker, batch) = (Arc::clone(self), batch.to_vec());
            on_another_thread(async move { checker.run_preflight(&batch).await })
        };
        let others: Vec<_> = batches.map(start).collect();

        let mut results = self.run_preflight(first).await;
        results.extend(join_all(others).await.into_iter().flatten());
        results
    }
}
