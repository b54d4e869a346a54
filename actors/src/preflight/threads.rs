//! Spreads a command's preflight checks over the cores, as the forecast of an instance does.

use std::sync::Arc;

use futures::future::join_all;

use super::forecast::threads::{batches_at_once, on_another_thread};
use super::{PreflightChecker, PreflightInput, PreflightPort as _};
use crate::model::PreflightResult;

impl PreflightChecker {
    /// Checks the servers on as many threads as is safe, and returns the results in the same order. With several, the
    /// caller's thread stays free to fetch further servers.
    pub async fn check_on_threads(self: &Arc<Self>, inputs: &[PreflightInput]) -> Vec<PreflightResult> {
        let threads = batches_at_once(Some(self.decider()));
        if threads == 1 {
            return self.run_preflight(inputs).await;
        }

        let start = |batch: &[PreflightInput]| {
            let (checker, batch) = (Arc::clone(self), batch.to_vec());
            on_another_thread(async move { checker.run_preflight(&batch).await })
        };
        let batches = inputs.chunks(inputs.len().div_ceil(threads).max(1));
        join_all(batches.map(start)).await.into_iter().flatten().collect()
    }
}
