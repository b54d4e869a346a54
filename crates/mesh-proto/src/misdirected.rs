//! Detects replies of the broker that ended up in a bucket.

use std::collections::BTreeMap;

use quartermaster_kit::json::{self, Limits};
use serde_json::value::RawValue;

/// Headers that only occur in replies of the broker itself.
pub const BROKER_HEADERS: [&str; 2] = ["Nats-Stream", "Nats-Subject"];
/// All fields that the broker's acknowledgement of a publish can have.
const ACKNOWLEDGEMENT_MEMBERS: [&str; 8] =
    ["stream", "seq", "domain", "duplicate", "val", "batch", "count", "error"];

/// Whether `body` is a reply of the broker itself. By naming a bucket's subject as reply subject, anyone can
/// make the broker write its reply into the bucket. To store JSON that looks like a publish acknowledgement,
/// add another field.
pub fn is_broker_answer(body: &[u8]) -> bool {
    let Ok(members) = json::object::<BTreeMap<String, &RawValue>>(body, &Limits::FRAME) else {
        return false;
    };

    let is_api_response = members.get("type").is_some_and(|value| {
        serde_json::from_str::<String>(value.get())
            .is_ok_and(|text| text.starts_with("io.nats.jetstream.api."))
    });
    let is_acknowledgement = members.contains_key("stream")
        && members.contains_key("seq")
        && members.keys().all(|member| ACKNOWLEDGEMENT_MEMBERS.contains(&member.as_str()));

    is_api_response || is_acknowledgement
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_brokers_answer_is_recognised() {
        for body in [
            r#"{"type":"io.nats.jetstream.api.v1.stream_msg_get_response","message":{}}"#,
            r#"{"stream":"KV_mesh-config_resolved","seq":3}"#,
            r#"{"stream":"S","domain":"hub","seq":3,"duplicate":true}"#,
            r#"{"error":{"code":503},"stream":"S","seq":0}"#,
        ] {
            assert!(is_broker_answer(body.as_bytes()), "{body}");
        }
        for body in
            ["", "3000", "{}", r#"{"stream":"S"}"#, r#"{"stream":"S","seq":3,"x":1}"#, r#"{"type":"http"}"#]
        {
            assert!(!is_broker_answer(body.as_bytes()), "{body}");
        }
    }
}
