//! Tests of the forms and names of 929d29f.

use quartermaster_kit::provider::kit::{HostMessage, Responder};
use quartermaster_kit::provider::{
    AnyEncoding, CallId, DoneState, ErrorCode, Executed, Frame, Invocation, Limits, OldForm, Progress,
    ProviderError, Schema, UndoRequest, ValueRules, decode, encode_progress,
};

use super::support::{members, reply, schema_text};

fn call(action: &str) -> Invocation {
    Invocation { action: action.to_owned(), attrs: members("{}") }
}

#[test]
fn kit_sends_several_undo_calls_as_list() {
    let responder = Responder::new(&schema_text("")).unwrap();
    let answer = |result| {
        String::from_utf8(responder.executed(CallId(1), "do", UndoRequest::Auto, result).to_vec()).unwrap()
    };
    let undo = Invocation::all([call("a"), call("b")]);
    let list = r#"[{"action":"a","attrs":{}},{"action":"b","attrs":{}}]"#;

    let line = answer(Ok(Executed { outputs: members("{}"), undo: undo.clone() }));
    assert_eq!(line, format!("{{\"id\":1,\"result\":{{\"outputs\":{{}},\"undo\":{list}}}}}\n"));

    let read = reply(&line).body.execute().unwrap();
    assert_eq!(read.value.undo.unwrap().into_calls(), [call("a"), call("b")]);
    assert_eq!(read.warnings, [OldForm::UndoList.into()]);

    let mut error = ProviderError::new(ErrorCode::ExecuteFailed, "half done").with_detail("a and b exist");
    error.more.undo = undo;
    let line = answer(Err(error.clone()));
    assert!(line.contains(&format!("\"x_undo\":{list}")), "{line}");
    assert_eq!(reply(&line).body.execute().unwrap_err(), error);
    assert_eq!((Invocation::all([]), Invocation::all([call("a")])), (None, Some(call("a"))));
}

#[test]
fn kit_accepts_wrapped_schema() {
    let responder = Responder::new(&format!("{{\"schema\":{}}}", schema_text(""))).unwrap();
    let HostMessage::Answered(line) = responder.receive(br#"{"id":1,"method":"describe"}"#) else { panic!() };
    assert_eq!(reply(std::str::from_utf8(&line).unwrap()).body.describe().unwrap().value.name, "a");
}

#[test]
fn only_a_decoding_error_asks_for_boolean() {
    let invalid = |message: &str| ProviderError::new(ErrorCode::InvalidRequest, message);
    let kit = "`undo` is missing or of another type";
    let go = "json: cannot unmarshal object into Go struct field Params.Undo of type bool";
    for (error, expected) in [
        (invalid(kit), true),
        (invalid(go), true),
        (invalid("bad params").with_detail("undo must be a boolean"), true),
        (invalid("unknown member undo"), false),
        (invalid("`force` must be a boolean"), false),
        (invalid(kit).with_state(DoneState::Partial), false),
        (ProviderError::new(ErrorCode::ExecuteFailed, kit), false),
    ] {
        assert_eq!(error.wants_boolean_undo(), expected, "{error}");
    }
}

#[test]
fn schema_forms_are_read_with_a_warning() {
    for (printed, form) in [
        (schema_text(r#""version":"""#).replacen(r#""version":"1","#, "", 1), OldForm::NoVersion),
        (schema_text("").replace(r#""protocol":"1""#, r#""protocol":1"#), OldForm::ProtocolNumber),
        (schema_text("").replace(r#""do":{}"#, ""), OldForm::NoActions),
        (schema_text("").replace("{}", r#"{"outputs":{"type":"map(string)"}}"#), OldForm::OutputsType),
        (schema_text(r#""config":{"a":{"type":"map(bool)","default":"{}"}}"#), OldForm::DefaultInString),
        (format!("{{\"schema\":{}}}", schema_text("")), OldForm::WrappedSchema),
        (format!("\u{feff}{}", schema_text("")), OldForm::ByteOrderMark),
    ] {
        assert_eq!(Schema::from_probe(printed.as_bytes()).unwrap().warnings, [form.into()], "{printed}");
    }
}

#[test]
fn outputs_follow_value_rules() {
    let wrapped = r#"{"type":"number","value":1}"#;
    let read = |ty: &str, any_encoding, is_legacy, outputs: &str| {
        let text = schema_text("").replace("{}", &format!(r#"{{"outputs":{{"type":"{ty}"}}}}"#));
        let schema = Schema::from_probe(text.as_bytes()).unwrap().value;
        let schema = schema.with_rules(ValueRules { any_encoding, is_legacy });
        schema.actions["do"].read_outputs(&members(outputs)).unwrap()
    };

    let outputs = format!(r#"{{"a":{wrapped}}}"#);
    assert_eq!(read("map(any)", AnyEncoding::Plain, false, &outputs), members(&outputs));
    assert_eq!(read("map(any)", AnyEncoding::Cty, false, &outputs), members(r#"{"a":1}"#));

    let whole = r#"{"type":["object",{"a":"number"}],"value":{"a":1}}"#;
    assert_eq!(read("any", AnyEncoding::Cty, false, whole), members(r#"{"a":1}"#));
    assert_eq!(read("any", AnyEncoding::Nested, false, whole), members(whole));

    let ty = "object({a=string,b=optional(bool)})";
    assert_eq!(read(ty, AnyEncoding::Plain, true, r#"{"a":1}"#), members(r#"{"a":1}"#));
    assert_eq!(read(ty, AnyEncoding::Plain, false, r#"{"a":1}"#), members(r#"{"a":"1","b":null}"#));
}

#[test]
fn encoded_progress_is_decoded() {
    let progress =
        Progress { id: CallId(7), done: Some(3_u64.into()), total: None, message: Some("a".into()) };
    let line = encode_progress(&progress, &Limits::PROVIDER).unwrap();
    assert_eq!(decode(&line, &Limits::PROVIDER).unwrap().value, Frame::Progress(progress));
}

#[test]
#[expect(deprecated, reason = "the earlier names are tested")]
fn old_codes_of_the_kit_keep_their_meaning() {
    for (code, text) in [
        (ErrorCode::InvalidAttrs, "invalid_attrs"),
        (ErrorCode::InvalidConfig, "invalid_config"),
        (ErrorCode::NotConfigured, "not_configured"),
        (ErrorCode::Failed, "failed"),
        (ErrorCode::Internal, "internal"),
    ] {
        assert_eq!(code, ErrorCode::from_wire(text).treated_as());
    }

    assert!(matches!(ErrorCode::from_wire("validation_failed"), ErrorCode::InvalidAttrs));
}
