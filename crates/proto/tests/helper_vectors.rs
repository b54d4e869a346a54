//! Checks that helpers get the same input as from the Choria Provisioner in the recorded runs.

use quartermaster_kit::json;
use quartermaster_proto::choria::agents::{CsrReply, Gen25519Reply, InventoryReply, JwtReply, decode_output};
use quartermaster_proto::choria::rpc::{RpcReply, decode_reply};
use quartermaster_proto::helper::HelperInput;
use serde_json::{Value, value::RawValue};

use crate::support::{replies, vector};

fn answer(name: &str, action: &str) -> Option<RpcReply> {
    replies(name)
        .into_iter()
        .filter_map(|open| decode_reply(&open.reply.payload).ok())
        .find(|answer| answer.action == action)
}

/// The claims of a token, unchanged.
fn claims(jwt: &str) -> Box<RawValue> {
    let payload = jwt.split('.').nth(1).unwrap();
    let bytes = base64::Engine::decode(&base64::engine::general_purpose::URL_SAFE_NO_PAD, payload).unwrap();
    RawValue::from_string(String::from_utf8(bytes).unwrap()).unwrap()
}

/// The input built from the recorded replies of the host.
fn built(name: &str) -> String {
    let jwt: JwtReply = decode_output(&answer(name, "jwt").unwrap()).unwrap();
    let inventory: InventoryReply = decode_output(&answer(name, "inventory").unwrap()).unwrap();

    let mut input = HelperInput {
        identity: "web1.example.net".to_owned(),
        csr: answer(name, "gencsr").map(|answer| decode_output::<CsrReply>(&answer).unwrap()),
        ed25519_pubkey: answer(name, "gen25519")
            .map(|answer| decode_output::<Gen25519Reply>(&answer).unwrap()),
        inventory: json::sorted(inventory.raw.get()).unwrap(),
        ..HelperInput::default()
    };
    input.jwt = Some(claims(&jwt.jwt));
    String::from_utf8(input.to_json()).unwrap()
}

#[test]
fn raw_recordings_are_met_byte_for_byte() {
    for name in ["v1-insecure", "v2"] {
        assert_eq!(built(name), vector(&format!("{name}.helper-input.json")), "{name}");
    }
}

#[test]
fn recordings_are_met_field_for_field() {
    for name in ["v1-insecure", "v1-x509", "v2"] {
        let recorded: Value = serde_json::from_str(&vector(&format!("{name}.helper-input.json"))).unwrap();
        assert_eq!(serde_json::from_str::<Value>(&built(name)).unwrap(), recorded, "{name}");
    }
}

#[test]
fn the_order_of_keys_is_the_recorded_one() {
    let keys = |text: &str| -> Vec<usize> {
        ["\"identity\"", "\"csr\"", "\"ed25519_pubkey\"", "\"inventory\"", "\"jwt\""]
            .iter()
            .map(|key| text.find(key).unwrap())
            .collect()
    };

    assert!(keys(&built("v1-x509")).is_sorted());
    assert!(keys(&vector("v1-x509.helper-input.json")).is_sorted());
}

#[test]
fn what_was_not_fetched_is_null() {
    let input =
        HelperInput { identity: "n1".to_owned(), inventory: "{}".to_owned(), ..HelperInput::default() };

    assert_eq!(
        String::from_utf8(input.to_json()).unwrap(),
        r#"{"identity":"n1","csr":null,"ed25519_pubkey":null,"inventory":"{}","jwt":null}"#
    );
    assert!(!format!("{input:?}").contains("inventory"));
}

#[test]
fn large_numbers_of_facts_reach_the_helper_digit_for_digit() {
    let input = HelperInput {
        identity: "n1".to_owned(),
        inventory: json::sorted(r#"{"facts":{"mem":18446744073709551617,"f":1.50}}"#).unwrap(),
        ..HelperInput::default()
    };

    let text = String::from_utf8(input.to_json()).unwrap();
    assert!(text.contains(r#"{\"facts\":{\"f\":1.50,\"mem\":18446744073709551617}}"#), "{text}");
}
