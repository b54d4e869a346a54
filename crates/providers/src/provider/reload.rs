//! Replaces the processes of a provider at an operator's request, so that they read their code and their
//! credentials again.
//!
//! A reload never takes a working provider away: the old processes are kept unless the program on disk passes its
//! checks, starts, and declares the same schema.

use std::sync::Arc;

use quartermaster_kit::provider::Schema;

use super::call::CallError;
use super::probe::probe_by_describe;
use super::process::require_same_schema;
use super::{ProviderHandle, ProviderParts, RunnerCommand};

/// Calls that are made from now on go to new processes, and open ones finish in the old processes.
pub fn reload(provider: &ProviderHandle) {
    if let Some(runner) = provider.slot.addr().filter(|_| !provider.is_builtin()) {
        runner.do_send(RunnerCommand::Reload);
    }
}

/// Why the latest reload has kept the old processes.
pub fn reload_error(provider: &ProviderHandle) -> Option<String> {
    provider.parts.reload_error.lock().clone()
}

/// Checks that a new process could take the place of those that have declared `expected`.
pub(super) async fn check_program(parts: &ProviderParts, expected: &Schema) -> Result<(), CallError> {
    let found = probe_by_describe(&parts.settings, &parts.orphans).await?.schema;
    let found =
        Arc::unwrap_or_clone(found).with_any_encoding(parts.settings.compat.any_encoding.unwrap_or_default());
    require_same_schema(&parts.settings, expected, &found)
}
