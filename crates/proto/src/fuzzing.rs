//! Fuzz targets: functions that process untrusted bytes and check properties of the result. Normal tests run
//! them with a seed corpus (tests/fuzz_bodies.rs); `make fuzz` runs them with libFuzzer.
#![expect(clippy::missing_panics_doc, reason = "a panic is how a fuzz body reports a finding")]

use quartermaster_kit::json::{self, Limits};
use quartermaster_kit::text::{MAX_ERROR_TEXT, escape_bounded};
use quartermaster_kit::time::WallClock;

use crate::choria::agents::{
    self, ConfigureInput, CsrInput, CsrReply, Gen25519Input, Gen25519Reply, InventoryReply, JwtReply,
    MessageReply, RestartInput,
};
use crate::choria::attestation::{ATTESTATION_FACT, AdmissionFacts, FreshKey, INVITATION_FACT, MachineKey};
use crate::choria::envelope::{self, OpenReply};
use crate::choria::event::{self, EventFormat};
use crate::choria::identity::Identity;
use crate::choria::ksuid::Ksuid;
use crate::choria::{discovery, pem, rpc, subject, token, version};
use crate::helper;

mod provider;
mod signing;

pub(crate) use provider::{
    provider_lines, provider_log, provider_reply, provider_request, provider_schema, provider_type,
    provider_value,
};
pub(crate) use signing::signed_names;
pub use signing::signing_requests;

pub type Body = (&'static str, fn(&[u8]));

pub const BODIES: [Body; 20] = [
    ("open_request", open_request),
    ("open_reply", open_reply),
    ("rpc_payload", rpc_payload),
    ("lifecycle_event", lifecycle_event),
    ("helper_reply", helper_reply),
    ("json_sorted", json_sorted),
    ("names", names),
    ("texts", texts),
    ("tokens", tokens),
    ("signing_requests", signing_requests),
    ("signed_names", signed_names),
    ("pem_blocks", pem_blocks),
    ("evidence", attestation),
    ("provider_reply", provider_reply),
    ("provider_request", provider_request),
    ("provider_schema", provider_schema),
    ("provider_type", provider_type),
    ("provider_value", provider_value),
    ("provider_lines", provider_lines),
    ("provider_log", provider_log),
];

/// Checks that an error and its causes are short and contain no control characters.
pub fn assert_printable(error: &(dyn std::error::Error + 'static)) {
    let mut next = Some(error);
    while let Some(error) = next {
        let text = error.to_string();
        assert!(text.chars().count() <= MAX_ERROR_TEXT, "an endless error: {text}");
        assert!(!text.contains(char::is_control), "an error that moves the cursor: {text:?}");
        next = error.source();
    }
}

/// Requests stay the same when opened, sealed and opened again.
pub fn open_request(bytes: &[u8]) {
    let open = match envelope::open_request(bytes) {
        Ok(open) => open,
        Err(error) => return assert_printable(&error),
    };
    assert!(open.reply_to.is_empty() || subject::is_publishable(&open.reply_to));

    let _ = discovery::is_ping(&open.request.payload);
    let _ = open.request.filter.matches(&["discovery"], "n1.example.net");
    rpc_payload(&open.request.payload);

    let Ok(body) = envelope::request_body(open.generation, &open.request) else {
        unreachable!("what was text stays text");
    };
    let sent = envelope::seal_request(
        open.generation,
        &body,
        &open.proof,
        &open.reply_to,
        &open.transport_sender,
        Some(["a", "b", "c"]),
    );
    let again = sent.as_deref().map(envelope::open_request);
    let Ok(Ok(again)) = again else { unreachable!("a rebuilt request opens") };

    assert_eq!(open.request, again.request);
    assert_eq!(
        (open.proof, open.reply_to, open.transport_sender),
        (again.proof, again.reply_to, again.transport_sender)
    );
}

/// Replies stay the same when opened, sealed and opened again.
pub fn open_reply(bytes: &[u8]) {
    let open = match envelope::open_reply(bytes) {
        Ok(open) => open,
        Err(error) => return assert_printable(&error),
    };
    rpc_payload(&open.reply.payload);

    let sent = envelope::seal_reply(open.generation, &open.reply, None);
    let again = sent.as_deref().map(envelope::open_reply);
    let Ok(Ok(again)) = again else { unreachable!("a rebuilt reply opens") };

    let sender = open.reply.sender.clone();
    assert_eq!(again, OpenReply { transport_sender: sender, token: None, ..open });
}

/// Decodes a payload as a request and as a reply, with all input and output types.
pub fn rpc_payload(bytes: &[u8]) {
    match rpc::decode_request(bytes) {
        Ok(request) => {
            let _ = agents::decode_input::<ConfigureInput<'_>>(&request.data);
            let _ = agents::decode_input::<CsrInput<'_>>(&request.data);
            let _ = agents::decode_input::<Gen25519Input<'_>>(&request.data);
            let _ = agents::decode_input::<RestartInput<'_>>(&request.data).map(|input| input.to_json());

            let Ok(again) = rpc::encode_request(&request.agent, &request.action, request.data.get()) else {
                unreachable!("data that was read is JSON");
            };
            let again = rpc::decode_request(&again);
            assert!(again.is_ok_and(|again| again.agent == request.agent && again.data.get() == request.data.get()));
        }
        Err(error) => assert_printable(&error),
    }

    match rpc::decode_reply(bytes) {
        Ok(reply) => {
            let faults = [
                agents::decode_output::<JwtReply>(&reply).err(),
                agents::decode_output::<Gen25519Reply>(&reply).err(),
                agents::decode_output::<CsrReply>(&reply).err(),
                agents::decode_output::<InventoryReply>(&reply).err(),
                agents::decode_output::<MessageReply>(&reply).err(),
            ];
            faults.iter().flatten().for_each(|fault| assert_printable(fault));

            let again = rpc::decode_reply(&rpc::encode_reply(&reply));
            assert!(again.is_ok_and(
                |again| again.statusmsg == reply.statusmsg && again.data.get() == reply.data.get()
            ));
        }
        Err(error) => assert_printable(&error),
    }
}

/// Events stay the same when encoded and decoded again, in both encodings.
pub fn lifecycle_event(bytes: &[u8]) {
    match event::decode(bytes) {
        Ok(event) => {
            for format in [EventFormat::CloudEvent, EventFormat::Choria] {
                let written = event::encode(&event, format);
                // The encoded event can exceed the limit, because the CloudEvent repeats identity and id.
                if written.len() <= Limits::EVENT.max_bytes {
                    assert_eq!(event::decode(&written).as_ref(), Ok(&event));
                }
            }

            if let Err(error) = Identity::parse(&event.identity) {
                assert_printable(&error);
            }
        }
        Err(error) => assert_printable(&error),
    }
}

/// A helper's output is decoded or refused with a printable error.
pub fn helper_reply(bytes: &[u8]) {
    match helper::decode_reply(bytes) {
        Ok(reply) => drop(format!("{reply:?}")),
        Err(error) => assert_printable(&error),
    }
}

/// Taking the attestation and the invitation out of a server's facts changes nothing else, and only the key that has
/// signed can be verified. The bytes are also tried as the signature of an attestation that is otherwise right.
pub fn attestation(bytes: &[u8]) {
    let (Ok(text), Ok(name)) = (std::str::from_utf8(bytes), Identity::parse("web1.example.net")) else {
        return;
    };

    let fresh = FreshKey::of_ed25519(&[7; 32]);
    let statement = format!("{} {name}", fresh.as_str());
    let signed = serde_json::json!({"facts": {ATTESTATION_FACT: {"kind": "ssh", "statement": statement, "signature": text}}});

    for text in [text.to_owned(), signed.to_string()] {
        let Ok(mut inventory) = serde_json::value::RawValue::from_string(text.clone()) else { continue };
        match AdmissionFacts::take_from(&mut inventory).verify(&name, &fresh) {
            Ok(key) => {
                assert!(MachineKey::parse(&key.to_string()).is_some() && text.contains("SSH SIGNATURE"));
            }
            Err(error) => assert_printable(&error),
        }

        let parse = serde_json::from_str::<serde_json::Value>;
        if let (Ok(mut before), true) = (parse(&text), text.contains("\"quartermaster_")) {
            if let Some(facts) = before.get_mut("facts").and_then(|facts| facts.as_object_mut()) {
                facts.retain(|name, _| name != ATTESTATION_FACT && name != INVITATION_FACT);
            }
            assert_eq!(parse(inventory.get()).ok(), Some(before));
        }
    }
}

/// Sorting is idempotent and doesn't change the meaning.
pub fn json_sorted(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    match json::sorted(text) {
        Ok(once) => {
            assert_eq!(json::sorted(&once).as_ref(), Ok(&once));
            assert_eq!(json::check(once.as_bytes(), &Limits::FRAME), Ok(()));

            let parse = serde_json::from_str::<serde_json::Value>;
            let (before, after) = (parse(text), parse(&once));
            if let (Ok(before), Ok(after)) = (before, after) {
                assert_eq!(before, after);
            }
        }
        Err(error) => assert_printable(&error),
    }
}

/// Valid names of servers are safe in subjects and logs, ids have one spelling, and versions compare
/// consistently.
pub(crate) fn names(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };

    match Identity::parse(text) {
        Ok(identity) => {
            assert_eq!(identity.as_str(), text);
            assert!(subject::is_publishable(&subject::node("provisioning", &identity)));
            assert_eq!(escape_bounded(text, 255), text);
        }
        Err(error) => assert_printable(&error),
    }

    if let Ok(ksuid) = text.parse::<Ksuid>() {
        assert_eq!(ksuid.to_string(), text);
    }

    let (left, right) = text.split_once('\n').unwrap_or((text, "1.0~rc1-2"));
    assert_eq!(version::compare(left, right), version::compare(right, left).reverse());
    assert!(version::compare(left, left).is_eq());
}

/// Escaped text respects the maximum length and contains no control characters.
pub(crate) fn texts(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    for max in [0, 1, 7, 300] {
        let safe = escape_bounded(&text, max);
        assert!(safe.chars().count() <= max && !safe.contains(char::is_control), "{safe:?}");
        assert_eq!(escape_bounded(&safe, max), safe, "escaping twice changes nothing");
    }
}

/// Tokens are decoded or refused, and never verify without a valid signature.
pub fn tokens(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let (key, now) = (token::VerifyKey::Ed25519([7; 32]), WallClock::from_seconds(1_795_976_700));

    match token::verify_provisioning(text, &key, now) {
        Ok(_) => unreachable!("no one has the private half of that key"),
        Err(error) => assert_printable(&error),
    }

    match token::parse_provisioning(text) {
        Ok(claims) => match claims.helper_json() {
            Ok(json) => assert!(
                serde_json::from_str::<serde_json::Value>(json.get()).is_ok_and(|json| json.is_object())
            ),
            Err(error) => assert_printable(&error),
        },
        Err(error) => assert_printable(&error),
    }

    if let Err(error) = token::parse_server(text) {
        assert_printable(&error);
    }
    if let Err(error) = token::parse_client(text) {
        assert_printable(&error);
    }
    if let Err(error) = token::VerifyKey::from_text(text) {
        assert_printable(&error);
    }
}

/// PEM blocks are parsed or refused, and decrypting an encrypted key returns the original.
pub fn pem_blocks(bytes: &[u8]) {
    if let Ok(text) = std::str::from_utf8(bytes) {
        match pem::first_block(text) {
            Ok(block) => assert!(!format!("{block:?}").contains(char::is_control)),
            Err(error) => assert_printable(&error),
        }
        if let Err(error) = pem::decrypt_der(text, &[7; 32]) {
            assert_printable(&error);
        }
    }

    let sealed = pem::encrypt_der(bytes, &[7; 32], [9; 16]);
    assert!(
        pem::decrypt_der(&sealed, &[7; 32]).is_ok_and(|der| *der == bytes)
            || sealed.len() > pem::MAX_PEM_TEXT
    );
}
