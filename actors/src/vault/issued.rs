//! The audit log of issued tokens and certificates: files in the state directory with one JSON line for each.
//! `store.rs` and `certificates/mod.rs` append to them.
//!
//! Choria cannot revoke these credentials, so after an incident an operator needs to know which ones exist. A
//! line is written before the credential is sent, and never contains the credential itself.

use std::io::Write as _;
use std::path::Path;

use quartermaster_proto::choria::token::{ServerClaims, StandardClaims};
use serde_json::{Value, json};

/// Logs a server token, and appends it to the list if there is one.
pub(super) fn record_token(list: Option<&Path>, claims: &ServerClaims) {
    let name = &claims.identity;
    let StandardClaims { jti, public_key, iat, exp, .. } = &claims.standard;
    let (id, public_key) = (jti.as_deref(), public_key.as_deref());
    tracing::info!(target: "quartermaster::vault", host = %name, id, public_key, expires = *exp, "issued a token");

    if let Some(path) = list {
        let line = json!({"name": name, "id": id, "public_key": public_key, "issued": iat, "expires": exp});
        append(path, "token", &line);
    }
}

/// Appends one line. A full disk must not stop renewals, so a failure is only a warning. The log still has the same
/// facts.
pub(super) fn append(path: &Path, kind: &str, line: &Value) {
    let file = std::fs::File::options().create(true).append(true).open(path);
    if let Err(error) = file.and_then(|mut file| file.write_all(format!("{line}\n").as_bytes())) {
        tracing::warn!(target: "quartermaster::vault", "could not record a {kind} in {}: {error}", path.display());
    }
}
