//! Spreads a command's preflight checks over the cores, as the forecast of an instance does.

use std::sync::Arc;

use futures::future::join_all;

use super::forecast::threads::{batches_at_once, on_another_thread};
use super::{PreflightChecker, PreflightInput, PreflightPort as _};
use crate::model::PreflightResult;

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
