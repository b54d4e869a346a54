//! Certificate requests for a key that only this process has, and that is never used for anything else.

use std::sync::OnceLock;

use quartermaster_proto::choria::agents::CsrReply;
use quartermaster_proto::internal::{ThrowawayError, ThrowawayKey};
use quartermaster_runtime::internal::spawn_blocking;

/// A new key for each request would take a hundred times as long.
static KEY: OnceLock<ThrowawayKey> = OnceLock::new();

/// See [`ThrowawayKey::request`].
pub(crate) async fn throwaway_request(
    names: Vec<String>,
    ssldir: String,
) -> Result<CsrReply, ThrowawayError> {
    let request = spawn_blocking(move || {
        let key = if let Some(key) = KEY.get() {
            key
        } else {
            let new = ThrowawayKey::generate()?;
            KEY.get_or_init(|| new)
        };
        key.request(&names, &ssldir)
    });
    request.await.map_err(|_| ThrowawayError::Interrupted)?
}
