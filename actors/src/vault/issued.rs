//! The audit log of issued tokens and certificates: files in the state directory with one JSON line for each.
//! `store.rs` and `certificates/mod.rs` append to them.
//!
//! Choria cannot revoke these credentials, so after an incident an operator needs to know which ones exist. A
//! line is written before the credential is sent, and never contains the credential itself.

use std::io::Write as _;
use std::path::Path;

use quartermaster_proto::choria::token::{ServerClaims, StandardClaims};
use serde_json::{Value, json};

/// Reports a new server token in the daemon's log, and in the audit log if there is one.
pub(super) fn record_token(audit_log: Option<&Path>, claims: &ServerClaims) {
    let name = &claims.identity;
    let StandardClaims { jti, public_key, iat, exp, .. } = &claims.standard;
    let (id, public_key) = (jti.as_deref(), public_key.as_deref());
    tracing::info!(target: "quartermaster::vault", host = %name, id, public_key, expires = *exp, "issued a token");

    if let Some(path) = audit_log {
        let line = json!({"name": name, "id": id, "public_key": public_key, "issued": iat, "expires": exp});
        append(path, "token", &line);
    }
}

/// Appends one line to an audit log file. A full disk must not stop renewals, so a failure is only a warning, which
/// names the `kind` of credential. The daemon's log still has the same information.
pub(super) fn append(path: &Path, kind: &str, line: &Value) {
    let file = std::fs::File::options().create(true).append(true).open(path);
    if let Err(error) = file.and_then(|mut file| file.write_all(format!("{line}\n").as_bytes())) {
        tracing::warn!(target: "quartermaster::vault", "could not record a {kind} in {}: {error}", path.display());
    }
}
