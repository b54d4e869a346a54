//! Deviations from the protocol: those that are refused, and the encodings of `any` that a host can configure.

use quartermaster_kit::provider::{
    AnyEncoding, CallId, Frame, HostCode, Limits, Progress, Schema, decode, encode_progress,
};

use super::support::{members, reply, schema_text};

#[test]
fn misplaced_undo_and_outputs_are_refused() {
    for (result, fix) in [
        (r#"{"outputs":{},"inverse":{"action":"a"}}"#, "rename it to `undo`"),
        (r#"{"outputs":{},"undo":[{"action":"a"}]}"#, "return a single action"),
        (r#"{"id":7}"#, "move the outputs into that field"),
    ] {
        let error = reply(&format!(r#"{{"id":1,"result":{result}}}"#)).body.execute().unwrap_err();
        assert!(error.host_code() == Some(HostCode::BadFrame) && error.message.contains(fix), "{error}");
    }

    let line = br#"{"id":1,"error":{"code":"execute_failed","x_undo":[{"action":"a"}]}}"#;
    assert!(decode(line, &Limits::PROVIDER).unwrap_err().to_string().contains("`x_undo` has the wrong type"));
}

#[test]
fn schemas_that_orchard_refuses_are_refused() {
    let valid = schema_text("");
    for (printed, why) in [
        (valid.replace(r#""version":"1","#, ""), "version: expected a non-empty string"),
        (valid.replace(r#""protocol":"1""#, r#""protocol":1"#), "protocol 1 (a number)"),
        (valid.replace(r#""do":{}"#, ""), "actions: expected at least one action"),
        (valid.replace("{}", r#"{"outputs":{"type":"map(string)"}}"#), "`object({…})` or `any`"),
        (format!("{{\"schema\":{valid}}}"), "provide the schema itself"),
        (format!("\u{feff}{valid}"), "byte order mark"),
    ] {
        let error = Schema::from_probe(printed.as_bytes()).unwrap_err().to_string();
        assert!(error.contains(why), "{printed}: {error}");
    }
}

#[test]
fn outputs_follow_any_encoding() {
    let read = |ty: &str, encoding, outputs: &str| {
        let text = schema_text("").replace("{}", &format!(r#"{{"outputs":{{"type":"{ty}"}}}}"#));
        let schema = Schema::from_probe(text.as_bytes()).unwrap().value.with_any_encoding(encoding);
        schema.actions["do"].read_outputs(&members(outputs)).unwrap()
    };

    let outputs = r#"{"a":{"type":"number","value":1}}"#;
    assert_eq!(read("object({a=any})", AnyEncoding::Plain, outputs), members(outputs));
    assert_eq!(read("object({a=any})", AnyEncoding::Cty, outputs), members(r#"{"a":1}"#));

    let whole = r#"{"type":["object",{"a":"number"}],"value":{"a":1}}"#;
    assert_eq!(read("any", AnyEncoding::Cty, whole), members(r#"{"a":1}"#));
    assert_eq!(read("any", AnyEncoding::Nested, whole), members(whole));
}

#[test]
fn encoded_progress_is_decoded() {
    let progress =
        Progress { id: CallId(7), done: Some(3_u64.into()), total: None, message: Some("a".into()) };
    let line = encode_progress(&progress, &Limits::PROVIDER).unwrap();
    assert_eq!(decode(&line, &Limits::PROVIDER).unwrap().value, Frame::Progress(progress));
}
