//! Creates certificate requests (CSRs) where no server is there to send one: for the dry runs of preflight checks,
//! and for trial certificates from HashiCorp Vault.
//!
//! All requests use one key that only this process has, and that is never used for anything else. So nobody can use a
//! certificate that is issued for them.

use std::sync::OnceLock;

use quartermaster_common::threads::spawn_blocking;
use quartermaster_proto::choria::agents::CsrReply;
use quartermaster_proto::choria::throwaway::{ThrowawayError, ThrowawayKey};

/// Generated once, because a new key for each request would take a hundred times as long.
static KEY: OnceLock<ThrowawayKey> = OnceLock::new();

/// What a server would reply to `gencsr`. `names` are the common name, followed by the alternative names. `ssldir` is
/// the server's directory for certificates, and is only copied into the reply.
///
/// The key is an RSA key, which is slow to generate, so the work runs on a blocking thread.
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
