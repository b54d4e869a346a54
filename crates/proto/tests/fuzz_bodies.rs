//! Runs every fuzz target over the recorded messages, over malformed inputs, and over malformed inputs in
//! valid envelopes.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quartermaster_proto::{
    choria::{
        agents::{CsrReply, JwtReply, decode_output},
        envelope::{open_reply, open_request},
        event, rpc,
    },
    fuzzing::{self, BODIES},
};
use quartermaster_test_support::fuzzing::{nasties, survives};

use crate::support::{
    Kind, RECORDINGS,
    forged::{REPLY_V1, REPLY_V2, reply_v1, reply_v2, request_v1, request_v2, transport_v1, transport_v2},
    recording, replies, requests, vector,
};

/// Recorded messages and their payloads.
fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for name in RECORDINGS {
        seeds.extend(recording(name).into_iter().map(|line| line.data.into_bytes()));
        seeds.extend(requests(name).into_iter().map(|open| open.signed.to_vec()));
        seeds.extend(requests(name).into_iter().map(|open| open.request.payload.to_vec()));
        seeds.extend(replies(name).into_iter().map(|open| open.reply.payload));
    }

    for name in RECORDINGS {
        let answers =
            replies(name).into_iter().filter_map(|open| rpc::decode_reply(&open.reply.payload).ok());
        for answer in answers {
            seeds.extend(decode_output::<JwtReply>(&answer).ok().map(|answer| answer.jwt.into_bytes()));
            seeds.extend(decode_output::<CsrReply>(&answer).ok().map(|answer| answer.csr.into_bytes()));
        }
    }

    for name in ["v2.signer.jwt", "v1-x509.provisioner.pem", "v1-x509-key.plaintext-key.pem"] {
        seeds.push(vector(name).into_bytes());
    }
    for name in ["v1-insecure", "v1-x509", "v2"] {
        seeds.push(vector(&format!("{name}.helper-input.json")).into_bytes());
    }

    let exchange = vector("provider-exchange.txt");
    seeds.extend(exchange.lines().filter_map(|line| line.get(2..)).map(|line| line.as_bytes().to_vec()));
    seeds.extend(PROVIDER_SEEDS.map(|text| text.as_bytes().to_vec()));
    seeds.push(exchange.into_bytes());

    for kind in ["ed25519", "rsa", "ecdsa"] {
        let attestation = vector(&format!("evidence-{kind}.json"));
        let fact =
            &serde_json::from_str::<serde_json::Value>(&attestation).unwrap()["quartermaster_evidence"];
        seeds.push(fact["signature"].as_str().unwrap().into());
        seeds.push(format!(r#"{{"facts":{attestation},"version":"1"}}"#).into_bytes());
    }

    seeds.extend(hex::decode(SIGNED_NAMES));
    seeds
}

/// The length of a subject, the subject `CN=web1.example.net`, and the attributes that request this name
/// twice.
const SIGNED_NAMES: &str = "1d301b3119301706035504030c10776562312e6578616d706c652e6e6574a040303e06092a864886f70d01090e3131302f302d\
    0603551d11042630248210776562312e6578616d706c652e6e65748210776562312e6578616d706c652e6e6574";

/// Inputs for the provider protocol that don't occur in provider-exchange.txt.
const PROVIDER_SEEDS: [&str; 14] = [
    r#"{"id":6,"error":{"code":"failed","message":"m","detail":"d","x_retry_after_ms":5,"x_state":"partial","x_undo":[{"action":"a","attrs":{"b":1e3}}],"x_diagnostics":[{"severity":"warning","path":["a",1],"message":"m"}]}}"#,
    r#"{"id":8,"result":{"state":"done","outputs":{"a":"\u2028\ud800"},"undo":{"action":"a"}}}"#,
    r#"{"id":8,"result":{"diagnostics":[{"message":"m"}]}}"#,
    r#"{"method":"x/progress","params":{"id":7,"done":3,"total":10.5,"message":"m"}}"#,
    r#"{"method":"x/cancel","params":{"id":7,"reason":"timeout","grace_ms":10000}}"#,
    r#"{"id":10,"method":"execute","params":{"action":"a","attrs":{"n":-0.10},"undo":true,"x_call":{"run":"r","step":"s","attempt":1,"key":"k","deadline_ms":600000,"traceparent":"t"}}}"#,
    r#"{"id":12,"method":"x/validate","params":{"action":"a","attrs":{"name":null},"unknown":[["name",3]]}}"#,
    r#"{"id":2,"method":"configure","params":{"config":{},"x_host":{"name":"h","version":"0","protocol":"1","extensions":["cancel"],"max_in_flight":8,"max_frame_bytes":16777216}}}"#,
    r#"{"id":1,"result":{"name":"a","protocol":1,"x_protocols":["1"],"x_extensions":{"max_in_flight":8,"new":[1],"require":["cancel"]},"config":{"s":{"type":"string","default":"\"\\\"q\\\"\"","x_enum":["a"]},"a":{"type":"any","default":"\"[1]\"","x_sensitive":true}}}}"#,
    r#"{"name":"a","version":"1","protocol":"1","actions":{"b":{"attrs":{"c":{"type":"set(number)","default":"[2,1.0,1]"}},"outputs":{"type":"object({a=optional(tuple([any])), b:string\n})"},"x_timeout_ms":0}}}"#,
    "object({ status = number, body: string,\n headers = optional(map(set(list(tuple([any,bool,]))))) })",
    "[1, 1.0, 10e-1, 1e400, -0, {\"a\": {\"b\": null}, \"b\": \"12\"}, [[\"1\", 2]], [true, {}]]",
    "{\"level\":\"warn\",\"msg\":\"m\",\"k\":1}\n[ERROR] x\r\npanic: y\n\ngoroutine 1\nthread 'main' panicked at z",
    "\u{feff}{\"id\":1}\r\n\r\nstray\u{2028}text\u{85}\r",
];

#[test]
fn fuzz_targets_survive_their_seeds() {
    let seeds = seeds();
    for (name, body) in BODIES {
        survives(name, body, &seeds);
    }
}

#[test]
fn every_body_survives_nasties_inside_good_layers() {
    for nasty in nasties().iter().filter_map(|nasty| std::str::from_utf8(nasty).ok()) {
        for text in [
            transport_v1("{}", nasty),
            transport_v2("{}", nasty),
            reply_v1(nasty),
            reply_v2(nasty),
            request_v1(nasty),
            request_v2(nasty),
            reply_v1(&REPLY_V1.replace("\"pong\"", &serde_json::to_string(nasty).unwrap())),
            reply_v2(&REPLY_V2.replace("cG9uZw==", &STANDARD.encode(nasty))),
        ] {
            fuzzing::open_request(text.as_bytes());
            fuzzing::open_reply(text.as_bytes());
        }
    }
}

#[test]
fn recorded_messages_cut_short_anywhere_are_errors() {
    for name in ["v1-insecure", "v2"] {
        for line in recording(name) {
            for end in (0..line.data.len()).step_by(7) {
                let cut = &line.data.as_bytes()[..end];
                match line.kind() {
                    Kind::Event => assert!(event::decode(cut).is_err()),
                    Kind::Request(_) => assert!(open_request(cut).is_err()),
                    Kind::Reply(_) => assert!(open_reply(cut).is_err()),
                }
            }
        }
    }
}
