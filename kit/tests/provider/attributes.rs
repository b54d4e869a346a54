//! Tests of checking attributes, defaults and outputs against their declaration.

use quartermaster_kit::provider::{Attrs, Declared as _, Invocation, Schema, Value};

use super::support::{json, members, schema_text};

/// Parses a declaration of attributes.
fn declared(attrs: &str) -> Attrs {
    Schema::from_value(&json(&schema_text(&format!("\"config\":{attrs}"))))
        .unwrap_or_else(|error| panic!("{attrs}: {error:?}"))
        .value
        .config
}

fn becomes(attrs: &str, given: &str, expected: &str) {
    let checked =
        declared(attrs).check(&members(given)).unwrap_or_else(|found| panic!("{attrs} {given}: {found:?}"));
    assert_eq!(Value::Object(checked).to_json(), expected, "{attrs} {given}");
}

fn refuses(attrs: &str, given: &str, complaints: &[&str]) {
    let found: Vec<String> =
        declared(attrs).check(&members(given)).unwrap_err().iter().map(ToString::to_string).collect();
    assert_eq!(found, complaints, "{attrs} {given}");
}

const RECORD: &str = r#"{"zone":{"type":"string","required":true},"ttl":{"type":"number","default":300},"labels":{"type":"map(string)"}}"#;

#[test]
fn defaults_stand_in_for_what_is_left_out_and_null_stays_null() {
    becomes(RECORD, r#"{"zone":"example.test"}"#, r#"{"ttl":300,"zone":"example.test"}"#);
    becomes(
        RECORD,
        r#"{"zone":"example.test","ttl":null,"labels":null}"#,
        r#"{"labels":null,"ttl":null,"zone":"example.test"}"#,
    );
    becomes(
        RECORD,
        r#"{"zone":7,"ttl":"60","labels":{"a":1}}"#,
        r#"{"labels":{"a":"1"},"ttl":60,"zone":"7"}"#,
    );
}

#[test]
fn every_complaint_names_the_attribute() {
    refuses(RECORD, "{}", &["`zone`: required, expected string"]);
    refuses(RECORD, r#"{"zone":null}"#, &["`zone`: required, expected string"]);
    refuses(
        RECORD,
        r#"{"tll":5,"ttl":"many","labels":{"a":[]}}"#,
        &[
            "`tll`: unknown attribute; known: labels, ttl, zone",
            "`labels.a`: expected string, found list",
            "`ttl`: expected a number, found a string that is not a number",
            "`zone`: required, expected string",
        ],
    );
    refuses("{}", r#"{"a":1}"#, &["`a`: unknown attribute; the schema declares no attributes"]);
}

#[test]
fn a_required_attribute_with_a_default_need_not_be_given() {
    becomes(r#"{"a":{"type":"number","required":true,"default":1}}"#, "{}", r#"{"a":1}"#);
}

#[test]
fn only_the_values_allowed_are_taken() {
    let attrs = r#"{"kind":{"type":"string","x_enum":["A","AAAA",6]}}"#;
    becomes(attrs, r#"{"kind":"AAAA"}"#, r#"{"kind":"AAAA"}"#);
    becomes(attrs, r#"{"kind":6}"#, r#"{"kind":"6"}"#);
    refuses(attrs, r#"{"kind":"MX"}"#, &[r#"`kind`: must be one of: "A", "AAAA", "6""#]);
    becomes(attrs, "{}", "{}");
}

#[test]
fn a_default_is_encoded_once_and_converted_like_a_value() {
    for (ty, default, sent) in [
        ("string", r#""GET""#, r#""GET""#),
        ("string", r#""\"GET\"""#, r#""\"GET\"""#),
        ("any", r#""[]""#, r#""[]""#),
        ("any", r#"{"a":"1"}"#, r#"{"a":"1"}"#),
        ("number", r#""30""#, "30"),
        ("number", "9223372036854775808", "9223372036854775808"),
        ("object({a=string,b=optional(number)})", r#"{"a":1}"#, r#"{"a":"1","b":null}"#),
    ] {
        let attrs = format!(r#"{{"a":{{"type":"{ty}","default":{default}}}}}"#);
        becomes(&attrs, "{}", &format!("{{\"a\":{sent}}}"));
    }

    becomes(r#"{"a":{"type":"number","default":null}}"#, "{}", "{}");
    // An invalid default is only an error if it is used.
    let wrong = r#"{"a":{"type":"list(string)","default":"a"}}"#;
    becomes(wrong, r#"{"a":["b"]}"#, r#"{"a":["b"]}"#);
    refuses(wrong, "{}", &["`a`: expected list, found string"]);
}

#[test]
fn an_attribute_without_a_type_may_be_anything() {
    for attrs in [r#"{"a":{}}"#, r#"{"a":{"type":""}}"#, r#"{"a":{"type":null}}"#] {
        becomes(attrs, r#"{"a":[1,{"b":null}]}"#, r#"{"a":[1,{"b":null}]}"#);
    }
}

/// An action with this declaration of its outputs.
fn action(outputs: &str) -> quartermaster_kit::provider::ActionSchema {
    let document = schema_text(&format!("\"actions\":{{\"a\":{{{outputs}}}}}"));
    Schema::from_value(&json(&document)).unwrap().value.actions["a"].clone()
}

/// Reads outputs according to their declaration. Returns them as JSON, or the first error.
fn reads(declared: &str, outputs: &str) -> Result<String, String> {
    let read = action(declared).read_outputs(&members(outputs));
    read.map(|read| Value::Object(read).to_json()).map_err(|found| found[0].to_string())
}

#[test]
fn outputs_are_converted_and_what_is_missing_is_null() {
    let declared = r#""outputs":{"type":"object({id=string,n=optional(number),raw=any})"}"#;
    let right = |outputs: &str, expected: &str| {
        assert_eq!(reads(declared, outputs), Ok(expected.to_owned()), "{outputs}");
    };

    right(r#"{"id":7,"n":"8","raw":[1]}"#, r#"{"id":"7","n":8,"raw":[1]}"#);
    right("{}", r#"{"id":null,"n":null,"raw":null}"#);
    assert_eq!(reads(declared, r#"{"id":[]}"#), Err("`id`: expected string, found list".to_owned()));
    assert_eq!(reads(declared, r#"{"z":1}"#), Err("`z`: unknown field; known: id, n, raw".to_owned()));
}

#[test]
fn outputs_of_type_any_and_outputs_that_are_not_declared_may_be_anything() {
    for declared in ["", r#""outputs":{"type":"any"}"#, r#""outputs":{}"#] {
        let outputs = r#"{"x":{"type":"number","value":1}}"#;
        assert_eq!(reads(declared, outputs), Ok(outputs.to_owned()), "{declared}");
    }
}

#[test]
fn values_of_any_inside_another_type_carry_their_type() {
    let attrs = declared(
        r#"{"a":{"type":"any"},"l":{"type":"list(any)"},"o":{"type":"object({x=any,y=string})"},"s":{"type":"string"}}"#,
    );
    let given =
        members(r#"{"a":{"k":[1,true,null]},"l":["x",null,[1]],"more":1,"o":{"x":1,"y":"z"},"s":"t"}"#);
    let written = attrs.write(given.clone());

    assert_eq!(
        written,
        members(
            r#"{"a":{"k":[1,true,null]},"l":[{"value":"x","type":"string"},null,{"value":[1],"type":["tuple",["number"]]}],
            "more":1,"o":{"x":{"value":1,"type":"number"},"y":"z"},"s":"t"}"#
        )
    );

    assert_eq!(attrs.read(written), given);
}

#[test]
fn wrapped_outputs_are_taken_out_of_their_wrappers() {
    let declared = r#""outputs":{"type":"object({a=any,b=string,l=list(any),m=map(any),t=tuple([any])})"}"#;
    let outputs = r#"{"a":{"value":[1],"type":["tuple",["number"]]},"b":"x","l":[{"value":{"q":1},"type":["object",{"q":"number"}]},7],
        "m":{"k":{"value":["a"],"type":["set","string"]}},"t":[{"value":null,"type":"dynamic"}]}"#;
    let read = r#"{"a":[1],"b":"x","l":[{"q":1},7],"m":{"k":["a"]},"t":[null]}"#;
    assert_eq!(reads(declared, outputs), Ok(read.to_owned()));

    let action = action(declared);
    assert_eq!(action.read_outputs(&action.write_outputs(members(read))), Ok(members(read)));
}

#[test]
fn an_object_that_only_looks_like_a_wrapper_stays() {
    let declared = r#""outputs":{"type":"object({a=any})"}"#;
    for value in [
        r#"{"type":"A","value":1}"#,
        r#"{"type":["list"],"value":1}"#,
        r#"{"more":1,"type":"number","value":1}"#,
        r#"{"kind":1,"type":"number"}"#,
        r#"{"type":["tuple",["number",1]],"value":1}"#,
    ] {
        let outputs = format!("{{\"a\":{value}}}");
        assert_eq!(reads(declared, &outputs), Ok(outputs.clone()));
    }
}

#[test]
fn an_undo_is_checked_against_the_schema() {
    let text = schema_text(
        r#""actions":{"drop":{"attrs":{"id":{"type":"string","required":true},"tags":{"type":"map(any)"}}}}"#,
    );
    let schema = Schema::from_value(&json(&text)).unwrap().value;
    let read = |action: &str, attrs: &str| {
        let mut undo = Invocation { action: action.to_owned(), attrs: members(attrs) };
        let warning = schema.read_undo(&mut undo).map(|warning| warning.to_string());
        (Value::Object(undo.attrs).to_json(), warning)
    };

    let wrapped = r#"{"id":"x","tags":{"a":{"type":"number","value":1}}}"#;
    assert_eq!(read("drop", wrapped), (r#"{"id":"x","tags":{"a":1}}"#.to_owned(), None));

    for (action, attrs, warning) in [
        ("a\u{1b}b", "{}", "the returned undo action is `a\\u{1b}b`, which the schema does not declare"),
        (
            "drop",
            "{}",
            "the returned undo action is `drop`, but its attributes are invalid: `id`: required, expected string",
        ),
        (
            "drop",
            r#"{"id":"x","zone":1}"#,
            "the returned undo action is `drop`, but its attributes are invalid: `zone`: unknown attribute; known: id, tags",
        ),
    ] {
        assert_eq!(read(action, attrs), (attrs.to_owned(), Some(warning.to_owned())));
    }
}

#[test]
fn sensitive_attributes_are_found() {
    let attrs = declared(
        r#"{"token":{"type":"string","x_sensitive":true},"keys":{"type":"list(string)","x_sensitive":true},"zone":{"type":"string"}}"#,
    );
    let given = members(r#"{"token":"s3cr3t","keys":["a","b"],"zone":"example.test","more":1}"#);
    assert_eq!(attrs.sensitive(&given), [&json(r#"["a","b"]"#), &json(r#""s3cr3t""#)]);
}
