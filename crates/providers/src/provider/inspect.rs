//! What our other packages may ask about the processes of a provider.

use std::path::Path;
use std::sync::Arc;

use quartermaster_kit::provider::Schema;

use super::{CallError, ProviderHandle};

/// One of the files in the setting `code` that has changed since a running process was started.
pub fn changed_code(provider: &ProviderHandle) -> Option<&Path> {
    provider.parts.code.changed()
}

/// The schema that all processes must declare. Only starts one if that isn't known yet.
pub async fn declared_schema(provider: &ProviderHandle) -> Result<Arc<Schema>, CallError> {
    let known = provider.parts.schema.lock().clone();
    match known {
        Some(schema) => Ok(schema),
        None => provider.start().await,
    }
}
