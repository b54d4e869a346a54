//! The API types that report the state of the canary rollout and the expiry of credentials. `servers/report.rs`
//! fills them, and `status`, the web UI and the metrics read them.
//!
//! Instances of different releases exchange these types, so serialized names never change, and new fields need a
//! default.
//!
//! The file also has the fixes that are suggested when one of Quartermaster's own credentials expires.

use quartermaster_common::text::counted;
use quartermaster_kit::named_enum;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The periods of [`CredentialsView::expiring`].
pub(crate) const EXPIRY_DAYS: [i64; 3] = [1, 7, 30];

/// State of the canary rollout and of the hosts' credentials.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TrackerView {
    /// Digest of helper and configuration, followed by the helper's own `revision` if it returns one.
    pub revision: String,
    /// Number of hosts that may be unconfirmed at once. Null if the canary rollout is disabled.
    pub limit: Option<usize>,
    /// Number of hosts that count against the limit, on all instances that share it.
    pub unconfirmed: usize,
    /// During an automatic pause, the latest hosts that are not serving. Empty otherwise.
    pub not_serving: Vec<String>,
    /// Number of hosts that are still to be reprovisioned at an operator's request.
    pub requested: usize,
    /// Why renewal is slowed down or stopped. Null if it is not.
    #[serde(default)]
    pub renewal_held: Option<String>,
    /// True if other instances provision hosts too, and this one knows only its own.
    #[serde(default)]
    pub is_partial: bool,
    /// Expiry of the hosts' tokens and certificates.
    pub credentials: CredentialsView,
    /// True if names are bound to machines, because the configuration has a section `admission`.
    #[serde(default)]
    pub has_admission: bool,
    /// Number of hosts that are pending after a reprovision request. Each counts against `renewal.max_failures`.
    #[serde(default)]
    pub pending_after_call: usize,
}

/// Expiry of the hosts' tokens and certificates. Dates are Unix time in seconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CredentialsView {
    /// Number of hosts with a stored expiry date. One that may be outdated also counts in `expiry_unknown`.
    pub known: usize,
    /// The earliest expiry in the future. Null if there is none.
    pub next_expiry: Option<i64>,
    /// Number of hosts that are past the end of `renewal.between` and still in service.
    pub overdue: usize,
    /// Number of hosts whose credentials have expired, or that have not come back since they were configured or reprovisioned.
    pub stranded: usize,
    /// Number of hosts in `stranded` that are only there because their credentials have expired.
    #[serde(default)]
    pub expired: usize,
    /// Number of hosts that expire within 1, 7 and 30 days.
    pub expiring: Vec<usize>,
    /// Number of hosts that expire in each of the next 53 weeks.
    pub by_week: Vec<usize>,
    /// Expiry of `jwt_signing_token`. Null if there is none.
    pub signer_expires: Option<i64>,
    /// Expiry of the CA that the helper returned last. Null if there is none.
    pub ca_expires: Option<i64>,
    /// Number of running hosts whose expiry date is unknown.
    #[serde(default)]
    pub expiry_unknown: usize,
    /// Number of hosts that are not renewed because the expiry of their provisioning.jwt is unknown.
    #[serde(default)]
    pub token_unknown: usize,
    /// The tokens and certificates with which the instance logs in.
    #[serde(default)]
    pub logins: Vec<OwnCredential>,
}

impl CredentialsView {
    pub fn unknown_expiry(&self) -> Option<UnknownExpiry> {
        let hosts = self.expiry_unknown;
        let servers = counted(hosts, "running server", "running servers");
        let text = format!("credential expiry is unknown for {servers}, so renewal may not happen in time");
        (hosts > 0).then_some(UnknownExpiry { hosts, text })
    }

    pub fn unknown_jwt(&self) -> Option<UnknownExpiry> {
        let hosts = self.token_unknown;
        let servers_are = counted(hosts, "server is", "servers are");
        let their = if hosts == 1 { "its" } else { "their" };
        let text = format!(
            "{servers_are} excluded from automatic renewal until reprovisioned once, because it is unknown whether \
             {their} provisioning.jwt is still valid. Reprovisioning tries one first, and stops unless it comes back"
        );
        (hosts > 0).then_some(UnknownExpiry { hosts, text })
    }
}

/// Servers that must be reprovisioned once, so that we learn an expiry date. We can't tell why it is unknown: another
/// provisioner may have configured them, or their records may have been lost.
pub struct UnknownExpiry {
    pub hosts: usize,
    /// What was observed.
    pub text: String,
}

impl UnknownExpiry {
    pub const FIX: &str = "quartermaster reprovision --expiry-unknown --reason REASON";

    /// The entry among an instance's warnings.
    pub fn warning(&self) -> String {
        format!("{}: run `{}`", self.text, Self::FIX)
    }
}

/// A token or certificate of the instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OwnCredential {
    /// The configuration key that names its file.
    pub key: String,
    /// Its expiry, Unix time in seconds.
    pub expires: i64,
}

/// The token or certificate of a host. Dates are Unix time in seconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CredentialView {
    /// When the host got it.
    pub issued: i64,
    /// When it expires or has expired.
    pub expires: i64,
    /// When its renewal is due. Null if renewal is disabled.
    pub renews: Option<i64>,
    /// True if it has expired, or the host has not come back since it was configured or reprovisioned.
    pub stranded: bool,
    /// Why it is not renewed. Null if no problem is known.
    pub problem: Option<String>,
}

// How the renewal of a server ended, as a metric label. `Refused`: the reprovision request was refused, or could
// not be sent. `Unreachable`: the server doesn't answer, or the request had no effect. `Lost`: the server did not
// come back into service. `Retired`: the server was shut down after the request.
named_enum! {
    pub enum RenewalResult {
        Renewed = "renewed",
        Refused = "refused",
        Unreachable = "unreachable",
        Lost = "lost",
        Retired = "retired",
    }
}

/// The fix for Quartermaster's own credentials, or a signing key, that are about to expire.
pub(crate) const RENEW_CREDENTIALS_FIX: &str = "renew it (`quartermaster init --renew` if `init` created it)";

/// The fix for when the credential of this configuration key expires.
///
/// A key that ends in `.ca`, such as `plugin.security.file.ca`, names a root CA. `init --renew` doesn't extend a root
/// CA, so the fix is a rotation.
pub(crate) fn expiry_fix(key: &str) -> &'static str {
    match key {
        VAULT_TOKEN => "replace it with a periodic token, see docs/certificates.md#the-token",
        VAULT_CA => "replace the CA in Vault, see docs/rotation.md",
        _ if key.rsplit('.').next() == Some("ca") => "replace it, see docs/rotation.md",
        _ => RENEW_CREDENTIALS_FIX,
    }
}

/// The configuration keys under which the token for Vault and the CA in Vault are reported.
pub(crate) const VAULT_TOKEN: &str = "certificates.vault.token_file";
pub(crate) const VAULT_CA: &str = "certificates.vault.path";
