//! Tests a whole exchange between Orchard and a provider, byte for byte (vectors/provider-exchange.txt).

use quartermaster_kit::provider::{
    ActionSchema, AttrSchema, Body, Call, CallId, Configure, Declared as _, ErrorCode, Execute, Executed,
    Incoming, Invocation, Limits, Members, Reply, Request, Schema, Type, UndoRequest, Value, decode_incoming,
    encode, encode_reply,
};

use super::support::{members, reply, ty};

const EXCHANGE: &str = include_str!("../../../crates/proto/tests/vectors/provider-exchange.txt");

fn lines(whose: &'static str) -> [&'static str; 6] {
    let lines: Vec<_> = EXCHANGE.lines().filter_map(|line| line.strip_prefix(whose)).collect();
    lines.try_into().unwrap()
}

/// The declaration of the action `tank_fill`.
fn fill() -> ActionSchema {
    let attrs = [("litres", Type::Number), ("note", Type::String), ("left_out", Type::String)];
    ActionSchema {
        attrs: attrs.into_iter().map(|(name, ty)| (name.to_owned(), AttrSchema::new(ty))).collect(),
        outputs: Some(AttrSchema::new(ty("object({level=number,seal=string})"))),
        ..ActionSchema::default()
    }
}

fn execute(action: &str, attrs: Members, undo: UndoRequest) -> Call {
    Call::Execute(Execute { action: action.to_owned(), attrs, undo, context: None })
}

#[test]
fn the_host_writes_what_orchard_writes_and_a_provider_of_ours_reads_it() {
    let fill = |given: &str, undo| execute("tank_fill", fill().attrs.check(&members(given)).unwrap(), undo);
    let calls = [
        Call::Describe,
        Call::Configure(Configure::default()),
        fill(r#"{"litres":2.5,"note":"oil & water"}"#, UndoRequest::Auto),
        fill(r#"{"litres":1,"note":null}"#, UndoRequest::Always),
        execute("tank_drain", members(r#"{"litres":2.5}"#), UndoRequest::Never),
        Call::Shutdown,
    ];

    for ((call, expected), id) in calls.into_iter().zip(lines("> ")).zip(1..) {
        let request = Request { id: CallId(id), call };
        let line = encode(&request, &Limits::PROVIDER).unwrap();
        // Two members that Orchard leaves out are written with the value that they have then.
        let explicit = expected
            .replace(r#""configure","params":{}"#, r#""configure","params":{"config":{}}"#)
            .replace(r#""undo":{}"#, r#""undo":{"requested":false}"#);
        assert_eq!(String::from_utf8(line.to_vec()).unwrap(), format!("{explicit}\n"));
        assert_eq!(
            decode_incoming(expected.as_bytes(), &Limits::PROVIDER),
            Ok(Incoming::Request(request.clone()))
        );
        assert_eq!(decode_incoming(&line, &Limits::PROVIDER), Ok(Incoming::Request(request)));
    }
}

#[test]
fn the_host_reads_every_answer_and_a_provider_of_ours_writes_the_same() {
    let [described, configured, filled, full, drained, left] = lines("< ");
    let schema = reply(described).body.describe().unwrap();
    assert_eq!(schema.warnings, []);
    let schema: Schema = schema.value;
    assert_eq!((schema.name.as_str(), schema.version.as_str(), schema.config.len()), ("tank", "1", 0));
    assert!(schema.actions["tank_drain"].attrs["litres"].required);

    assert_eq!(reply(configured).body.configure(), Ok(()));
    let done = reply(filled).body.execute().unwrap();
    assert_eq!(done.warnings, []);
    let mut undo = done.value.undo.unwrap();
    assert_eq!(undo, Invocation { action: "tank_drain".to_owned(), attrs: members(r#"{"litres":2.5}"#) });
    assert_eq!(schema.read_undo(&mut undo), None);
    let outputs = fill().read_outputs(&done.value.outputs).unwrap();
    assert_eq!(Value::Object(outputs).to_json(), r#"{"level":2.5,"seal":null}"#);

    let error = reply(full).body.execute().unwrap_err();
    assert_eq!((error.code, error.message.as_str()), (ErrorCode::ExecuteFailed, "tank 7 is full"));
    assert_eq!(reply(drained).body.execute().unwrap().value, Executed::default());
    assert_eq!(reply(left).body.shutdown(), Ok(()));

    // Without the schema, because its author chooses the order of its members.
    for line in [configured, filled, full, drained, left] {
        let Reply { id, body } = reply(line);
        let body = if line == filled { Body::executed(body.execute().unwrap().value) } else { body };
        let written = encode_reply(&Reply { id, body }, &Limits::PROVIDER).unwrap();
        assert_eq!(String::from_utf8(written.to_vec()).unwrap(), format!("{line}\n"));
    }
}

#[test]
fn a_provider_of_ours_refuses_what_orchard_never_sends() {
    let [_, configure, fill, ..] = lines("> ");
    for line in [fill.replace(r#""undo":{}"#, r#""undo":true"#), configure.replace(r#","params":{}"#, "")] {
        let refused = decode_incoming(line.as_bytes(), &Limits::PROVIDER).unwrap_err();
        assert_eq!(refused.error.code, ErrorCode::InvalidRequest, "{line}");
        assert!(refused.id.is_some(), "{line}");
    }
}
