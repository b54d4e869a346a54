//! Tests that malicious certificate requests and server names are rejected with the right reason before the helper is called.

use super::field::{Fate, Field, Kind, Row};
use crate::support::eventually;
use Fate::Refused;

const DENIED: &str = r"ops.privileged.choria matches denied certificate pattern \.privileged.choria$";
const OTHER_KIND: &str = "neither a DNS name nor an IP address";

const ROWS: &[Row] = &[
    ("non_pem_csr", Refused("csr", "is not a single PEM block")),
    ("csr_garbage", Refused("csr", "is not a valid PKCS#10 request")),
    ("csr_wrong_name", Refused("csr", "common name somebody.else.example.net does not match identity")),
    ("csr_ca", Refused("csr", "requests the extension 2.5.29.19")),
    ("csr_cert_sign", Refused("csr", "requests the extension 2.5.29.15")),
    ("csr_bad_proof", Refused("csr", "is not signed with its own key")),
    ("csr_unknown_critical", Refused("csr", "requests the extension 1.3.6.1.4.1.99999.1")),
    ("csr_privileged_name", Refused("csr", DENIED)),
    ("csr_privileged_upper", Refused("csr", "OPS.PRIVILEGED.CHORIA matches denied certificate pattern")),
    ("csr_privileged_dot", Refused("csr", "requests the name ops.privileged.choria.")),
    ("csr_privileged_nul", Refused("csr", "requests the name ops.privileged.choria")),
    ("csr_privileged_email", Refused("csr", OTHER_KIND)),
    ("csr_privileged_uri", Refused("csr", OTHER_KIND)),
    ("csr_privileged_directory", Refused("csr", OTHER_KIND)),
    ("csr_privileged_other", Refused("csr", OTHER_KIND)),
    ("wrong_types/gencsr", Refused("gencsr", "invalid reply: `csr`: invalid type integer")),
    ("null_outputs/gencsr", Refused("gencsr", "invalid reply: `csr`: invalid type null")),
    ("missing_outputs/gencsr", Refused("gencsr", "invalid reply: missing field `csr`")),
    ("jwt_alg_none", Refused("token", "signed with `none`")),
];

/// Server names for which no certificate may be issued.
const NAMES: &[&str] =
    &["x.choria", "x.mcollective", "x.privileged.choria", "X.PRIVILEGED.MCOLLECTIVE", "X.Choria"];

/// Invalid server names. Their events are ignored.
const IMPOSSIBLE: &[&str] = &[
    "x.privileged.choria.",
    "x.choria\0.example.net",
    "x.choria\n",
    "x choria",
    "*.example.net",
    "",
    ".x",
    "x,DNS:root.privileged.mcollective,DNS:y",
    "${ENV::HOME}",
    "../x",
    "-x",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_hostile_request_or_name_reaches_the_helper() {
    let mut field = Field::start(Kind::PlainPki, ROWS, NAMES, |_| {}).await;
    field.daemon.listens().await;
    eventually("it is ready", || field.daemon.get("/readyz").0 == 200).await;
    for name in IMPOSSIBLE {
        field.announce(name).await;
    }
    let rejected = || field.daemon.metric("quartermaster_rejected_events_total", "site")["emulated"];
    eventually("every impossible name is counted", || rejected() == IMPOSSIBLE.len() as u64).await;
    field.check(ROWS, Refused("csr", "matches denied certificate pattern")).await;
}
