//! Tests that each hostile server fails alone: with its own error, logged and counted once, while all others are provisioned.

use quartermaster_emulator::emulate::NetworkFiles;

use super::field::{Fate, Field, Kind, Row, node};
use crate::support::{eventually, replace};
use Fate::{Busy, CameBack, Decided, Misreported, Provisioned, Quiet, Refused};

/// All kinds of wrong replies except those to certificate requests.
const ROWS: &[Row] = &[
    // No reply, or an invalid one.
    ("silence", Quiet),
    ("silence/inventory", Refused("inventory", "failed after 5 attempts: no reply within")),
    // In base64, this exceeds the broker's limit of 1 MiB.
    ("facts:800KiB", Refused("inventory", "failed after 5 attempts: no reply within")),
    ("facts:300KiB", Provisioned),
    ("duplicate", Provisioned),
    ("late:1500ms", Provisioned),
    ("late:8s/inventory", Refused("inventory", "failed after 5 attempts: no reply within")),
    ("two_replies", Refused("conflict", "two different replies to one request")),
    ("lock:10m", Busy),
    ("wrong_token", Refused("jwt", "failed after 1 attempt: the server refused: Incorrect provision token")),
    ("clock:-3600", Quiet),
    // Errors in the envelope.
    ("headers_null", Refused("jwt", "cannot decode the transport layer of the Choria message: ")),
    ("headers_missing", Refused("jwt", "cannot decode the transport layer of the Choria message: ")),
    ("bad_hash", Refused("jwt", "hash of the reply does not match")),
    ("wrong_sender", Refused("jwt", "its sender is `somebody.else.example.net`")),
    ("wrong_request", Refused("jwt", "the reply belongs to another request")),
    ("wrong_agent", Refused("jwt", "the reply comes from agent `scout`")),
    ("other_generation", Refused("jwt", "wrong protocol version")),
    ("truncated", Refused("jwt", "cannot decode the transport layer of the Choria message: ")),
    ("bad_base64", Refused("jwt", "not base64")),
    ("empty_frame", Refused("jwt", "cannot decode the transport layer of the Choria message: ")),
    ("not_json", Refused("jwt", "invalid reply: cannot decode the RPC payload: ")),
    ("deep_json", Refused("jwt", "invalid reply: cannot decode the RPC payload: ")),
    // Errors in the outputs. The first bad one is named, and the emulator sorts them by name.
    ("wrong_types/jwt", Refused("jwt", "invalid reply: `ecdh_public`: invalid type")),
    (
        "null_outputs/jwt",
        Refused("jwt", "invalid reply: `ecdh_public`: invalid type null, expected a string"),
    ),
    ("data_not_object/jwt", Refused("jwt", "invalid reply: invalid type")),
    ("wrong_types/gen25519", Refused("gen25519", "invalid reply: `directory`: invalid type")),
    ("missing_outputs/gen25519", Refused("key_proof", "")),
    ("wrong_types/inventory", Refused("inventory", "invalid reply: `upgradable`: invalid type")),
    ("missing_version", Refused("inventory", "invalid reply: missing field `version`")),
    ("unknown_status", Refused("jwt", "unknown RPC status code 99")),
    ("hostile_text", Refused("jwt", "failed after 3 attempts: the server refused: no")),
    // Errors in the key.
    ("public_key_short", Refused("key_proof", "is not 64 hexadecimal digits (62 characters)")),
    ("public_key_long", Refused("key_proof", "is not 64 hexadecimal digits (66 characters)")),
    ("public_key_not_hex", Refused("key_proof", "is not 64 hexadecimal digits")),
    ("signature_wrong", Refused("key_proof", "signature does not match")),
    ("signature_short", Refused("key_proof", "is not 128 hexadecimal digits (126 characters)")),
    // Errors in the token.
    ("jwt_alg_none", Refused("token", "signed with `none`, but the configured key requires")),
    ("jwt_hs256", Refused("token", "signed with `HS256`, but the configured key requires")),
    ("jwt_rs256", Refused("token", "signed with `RS256`, but the configured key requires")),
    ("jwt_expired", Refused("token", "provisioning.jwt was rejected: expired 20")),
    ("jwt_not_yet_valid", Refused("token", "token is not yet valid")),
    ("jwt_wrong_purpose", Refused("token", "token purpose is `choria_server`")),
    ("jwt_other_key", Refused("token", "signature does not match")),
    ("jwt_garbage", Refused("token", "token is malformed")),
    ("jwt_empty", Refused("token", "the server sent no provisioning.jwt")),
    // The ECDH key isn't used if the helper returned no private key.
    ("ecdh_zero", Provisioned),
    ("ecdh_short", Provisioned),
    // Errors late in the cycle.
    ("abort_configure:1", Provisioned),
    ("abort_configure:9", Decided("configure", "failed after 5 attempts: the server refused:")),
    ("lose_reply:1/jwt", Provisioned),
    ("missing_outputs/configure", Misreported("configure", "invalid reply: missing field `message`")),
    ("wrong_types/configure", Misreported("configure", "invalid reply: `message`: invalid type")),
    ("relapse:9", CameBack),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: needs the machine to itself"]
async fn in_a_plain_network_each_hostile_server_fails_alone() {
    let rows = ROWS;
    let field = Field::start(Kind::Plain, rows, &[], |_| {}).await;
    field.check(rows, Provisioned).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: needs the machine to itself"]
async fn in_an_issuer_network_over_tls_each_hostile_server_fails_alone() {
    let rows = ROWS;
    let field = Field::start(Kind::Issuer, rows, &[], |_| {}).await;
    field.check(rows, Provisioned).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_attempt_is_told_and_counted_once_with_its_number() {
    let rows = &[("jwt_hs256", Refused("token", ""))];
    let often = |files: &NetworkFiles| replace(&files.config, "  first: 10m", "  first: 1s\n  cap: 1s");
    let mut field = Field::start(Kind::Plain, rows, &[], often).await;
    field.daemon.listens().await;
    let attempts = |field: &Field| -> Vec<u64> {
        let lines = field.daemon.lines();
        let of_it = lines.iter().filter(|line| line["cause"] == "token" && line["host"] == node(1));
        of_it.map(|line| line["attempt"].as_u64().unwrap()).collect()
    };
    eventually("it is tried again and again", || attempts(&field).len() >= 4).await;
    let counted = || field.daemon.metric("quartermaster_cycle_ends_total", "cause")["token"];
    let seen = attempts(&field);
    assert_eq!(seen, (1..=seen.len() as u64).collect::<Vec<_>>());
    eventually("each is counted once", || counted() == attempts(&field).len() as u64).await;
    assert_eq!(field.fleet.server(&node(1)).unwrap().record.configures, 0);
}
