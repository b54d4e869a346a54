//! Runs fuzz targets as ordinary tests, over fixed seeds and inputs that are known to break parsers, and generates
//! arbitrary texts and JSON for property tests.

use std::fs;
use std::path::PathBuf;

use proptest::prelude::*;
use serde_json::Value;

/// Inputs that have caused errors in parsers.
pub fn nasties() -> Vec<Vec<u8>> {
    let mut nasties: Vec<Vec<u8>> = [
        "",
        " ",
        "null",
        "true",
        "0",
        "-",
        "\"",
        "\"\\",
        "\"\\u",
        "{",
        "[",
        "}",
        "{}",
        "[]",
        "{}{}",
        "{\"a\":1,\"a\":2}",
        "{\"protocol\":\"choria:transport:1\",\"protocol\":\"choria:transport:1\"}",
        "\u{feff}{}",
        "{\"\\ud800\":\"\\ud800\"}",
        "{\"msg\":\"\\udc00\\ud800\"}",
        "{\"message\":\"\\u0000\"}",
        "{\"n\":18446744073709551616,\"m\":-9223372036854775809,\"e\":1e400,\"f\":-0.0}",
        "{\"action\":\"x\",\"statuscode\":18446744073709551615,\"statusmsg\":\"\",\"data\":{}}",
        "{\"action\":\"x\",\"statuscode\":256,\"statusmsg\":\"\",\"data\":{}}",
        "{\"action\":\"x\",\"statuscode\":1.0,\"statusmsg\":\"\",\"data\":{}}",
        "{\"action\":\"x\",\"statuscode\":0,\"statusmsg\":\"OK\",\"data\":[]}",
        "{\"action\":\"x\",\"statuscode\":0,\"statusmsg\":\"OK\",\"data\":null}",
        "{\"action\":\"x\",\"statuscode\":0,\"statusmsg\":\"OK\",\"data\":{\"message\":{}}}",
        "{\"server_claims\":{\"exp\":18446744073709551616}}",
        "{\"server_claims\":{\"exp\":-1e308}}",
        "999999999999999999999999999:1-1",
        "~~~~~~~~",
        "..",
        "eyJhbGciOiJub25lIn0.e30.",
        "eyJhbGciOiJIUzI1NiJ9.bnVsbA.AAAA",
        "eyJhbGciOiJFZERTQSIsImFsZyI6Im5vbmUifQ.eyJjaHQiOjd9.AAAA",
        "-----BEGIN CERTIFICATE REQUEST-----\nMIIC\n-----END CERTIFICATE REQUEST-----\n",
        "-----BEGIN CERTIFICATE REQUEST-----\n-----END CERTIFICATE REQUEST-----\n",
        "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,00\n\nAAAA\n-----END RSA PRIVATE KEY-----\n",
        "-----BEGIN \u{1b}[2J-----\n%%\n-----END \u{1b}[2J-----\n",
        "zzzzzzzzzzzzzzzzzzzzzzzzzzz",
    ]
    .map(|text| text.as_bytes().to_vec())
    .to_vec();
    nasties.push(b"[".repeat(200_000));
    nasties.push(b"{\"a\":".repeat(20_000));
    nasties.push([b"[".repeat(20_000), b"]".repeat(20_000)].concat());
    nasties.push(format!("[{}0]", "0,".repeat(250_000)).into_bytes());
    nasties.push(vec![b'"'; 100_001]);
    nasties.push(vec![b'\\'; 100_001]);
    nasties.push((0..=255).collect());
    nasties.push(b"{\"identity\":\"\xff\xfe\"}".to_vec());
    nasties
}

/// Runs a fuzz target over `seeds` and the [`nasties`]. `make fuzz` sets `FUZZ_CORPUS` to the directory that gets the
/// seeds.
pub fn survives(name: &str, body: fn(&[u8]), seeds: &[Vec<u8>]) {
    if let Some(corpus) = std::env::var_os("FUZZ_CORPUS").map(PathBuf::from) {
        fs::create_dir_all(corpus.join(name)).unwrap();
        for (number, seed) in seeds.iter().enumerate() {
            fs::write(corpus.join(format!("{name}/seed-{number}")), seed).unwrap();
        }
    }
    for input in seeds.iter().chain(&nasties()) {
        body(input);
    }
}

/// Any text, including quotes, escapes, line separators and emoji.
pub fn texts() -> impl Strategy<Value = String> {
    prop_oneof![".{0,20}", "[\\x00-\\x1f\"\\\\/\u{2028}\u{feff}😀é]{0,10}"]
}

/// JSON values of moderate size, as text.
pub fn documents() -> impl Strategy<Value = serde_json::Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<f64>().prop_map(Value::from),
        texts().prop_map(Value::from),
    ];
    leaf.prop_recursive(4, 40, 5, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..5).prop_map(Value::from),
            prop::collection::hash_map(texts(), inner, 0..5)
                .prop_map(|map| Value::from_iter(map.into_iter().collect::<Vec<_>>())),
        ]
    })
}
