//! Tests of parsing, checking, comparing and printing schemas.

use std::time::Duration;

use quartermaster_kit::provider::{HostCode, ProviderError, Schema, SchemaError, Value, Warning};

use super::support::{json, reply, schema_text, ty};

fn read(document: &str) -> Schema {
    Schema::from_value(&json(document)).unwrap_or_else(|error| panic!("{document}: {error:?}")).value
}

/// A valid schema with these members added.
fn with(members: &str) -> Schema {
    read(&schema_text(members))
}

fn warnings(members: &str) -> Vec<String> {
    Schema::from_value(&json(&schema_text(members)))
        .unwrap()
        .warnings
        .iter()
        .map(ToString::to_string)
        .collect()
}

/// The errors of an otherwise valid schema with these members added.
fn faults(members: &str) -> Vec<String> {
    match Schema::from_value(&json(&schema_text(members))) {
        Err(SchemaError::Faults(faults)) => faults.iter().map(ToString::to_string).collect(),
        other => panic!("{members}: {other:?}"),
    }
}

const FULL: &str = r#"{"name":"dns","version":"0.4.1","protocol":"1",
    "config":{"endpoint":{"type":"string","required":true,"description":"where the API is"},
              "token":{"type":"string","required":true,"x_sensitive":true},
              "retries":{"type":"number","default":3}},
    "actions":{"record_create":{"description":"create one record","x_idempotent":true,"x_timeout_ms":5000,"x_exclusive":true,"x_returns_undo":true,
        "attrs":{"zone":{"type":"string","required":true},
                 "kind":{"type":"string","default":"A","x_enum":["A","AAAA"]},
                 "file":{"type":"string","x_path":true,"x_deprecated":"use text"}},
        "outputs":{"type":"object({ record_id = string, fqdn = string })"}},
      "zone_list":{}},
    "x_protocols":["1","2"],"x_extensions":{"max_in_flight":8,"cancel":true},"x_future":{"a":1},"homepage":"https://example.test"}"#;

#[test]
fn everything_a_schema_can_say_is_read() {
    let schema = read(FULL);
    assert_eq!((schema.name.as_str(), schema.version.as_str()), ("dns", "0.4.1"));
    assert_eq!(schema.protocols, ["1", "2"]);
    assert!(schema.config["endpoint"].required && schema.config["token"].sensitive);
    assert_eq!(schema.config["endpoint"].description, "where the API is");
    assert_eq!(schema.config["retries"].default, Some(Value::from(3_i64)));

    let create = &schema.actions["record_create"];
    assert_eq!(create.description, "create one record");
    assert_eq!((create.idempotent, create.exclusive, create.returns_undo), (true, true, Some(true)));
    assert_eq!(create.timeout, Some(Duration::from_secs(5)));
    assert_eq!(create.attrs["kind"].choices, ["A", "AAAA"].map(Value::from));
    assert!(create.attrs["file"].is_path && !create.attrs["zone"].is_path);
    assert_eq!(create.attrs["file"].deprecated.as_deref(), Some("use text"));
    assert_eq!(create.outputs.as_ref().unwrap().ty, ty("object({fqdn=string,record_id=string})"));

    let list = &schema.actions["zone_list"];
    assert!(
        list.attrs.is_empty()
            && list.outputs.is_none()
            && list.timeout.is_none()
            && list.returns_undo.is_none()
    );
}

#[test]
fn config_attributes_and_outputs_may_be_absent_or_null() {
    for members in [
        "",
        r#""config":null"#,
        r#""config":{},"actions":{"b":{"attrs":null,"outputs":null,"description":null}}"#,
    ] {
        assert!(with(members).config.is_empty(), "{members}");
    }
}

#[test]
fn describe_answers_with_the_schema_in_its_member() {
    let describe = |result: &str| reply(&format!("{{\"id\":1,\"result\":{result}}}")).body.describe();
    assert_eq!(describe(&format!("{{\"schema\":{}}}", schema_text(""))).unwrap().value, with(""));

    for (result, message) in [
        ("{}", "the response has no `schema`; put the schema in that field"),
        ("null", "the response has no `schema`; put the schema in that field"),
        (r#"{"name":"a"}"#, "the response has no `schema`; put the schema in that field"),
        (r#"{"schema":null}"#, "expected an object, found null"),
        (r#"{"schema":[]}"#, "expected an object, found a list"),
    ] {
        let error = describe(result).unwrap_err();
        assert_eq!(error.to_string(), format!("host.bad_schema: invalid schema: {message}"), "{result}");
    }
}

#[test]
fn only_protocol_one_is_spoken() {
    for (protocol, found) in [
        ("\"2\"", "\"2\""),
        ("2", "2 (a number)"),
        ("\"1.0\"", "\"1.0\""),
        ("null", "(null)"),
        ("true", "(a bool)"),
        ("\"\\u001b[2J\"", "\"\\u{1b}[2J\""),
    ] {
        let document = schema_text(&format!("\"protocol\":{protocol}"));
        let error = ProviderError::from(Schema::from_value(&json(&document)).unwrap_err());
        assert_eq!(
            error.to_string(),
            format!(
                "host.unsupported_protocol: the provider uses protocol {found}, but the host application uses \"1\""
            )
        );
    }

    let none = Schema::from_value(&json(r#"{"name":"a"}"#)).unwrap_err();
    assert_eq!(
        none.to_string(),
        "the provider uses protocol (not specified), but the host application uses \"1\""
    );
}

#[test]
fn name_is_required() {
    assert_eq!(faults(r#""name":"""#), ["name: expected a non-empty string"]);
}

#[test]
fn paths_are_marked_in_the_configuration_and_named_in_actions() {
    let schema = with(
        r#""config":{"db":{"path":true},"file":{},"x":{"x_path":true}},
        "actions":{"a":{"attrs":{"file":{},"key":{"x_path":true},"path":{"path":true}}}}"#,
    );
    let paths = |attrs: &quartermaster_kit::provider::Attrs| -> Vec<String> {
        attrs.iter().filter(|(_, attr)| attr.is_path).map(|(name, _)| name.clone()).collect()
    };

    assert_eq!(paths(&schema.config), ["db", "x"]);
    assert_eq!(paths(&schema.actions["a"].attrs), ["file", "key"]);
    assert_eq!(read(&schema.to_value().to_json()), schema);
}

#[test]
fn every_fault_is_named_with_its_place() {
    assert_eq!(
        faults(
            r#""config":{"a":{"type":"strin"},"c":{"type":7}},
            "actions":{"x":{"attrs":{"y":{"type":"list(string"}},"outputs":{"type":"object({a})"}},"z":7}"#
        ),
        [
            "config.a.type: unknown type `strin` at column 1",
            "config.c.type: expected a string, found a number",
            "actions.z: expected an object, found a number",
            "actions.x.outputs.type: `=` is missing at column 10",
            "actions.x.attrs.y.type: `)` is missing at column 12",
        ]
    );
}

#[test]
fn names_are_identifiers() {
    let rule = "the name must consist of letters, digits, `_` and `-`";
    assert_eq!(faults(r#""config":{"a b":{"type":"string"}}"#), [format!("config.a b: {rule}")]);
    assert_eq!(
        faults(r#""actions":{"":{},"1x":{}}"#),
        [format!("actions.: {rule}"), format!("actions.1x: {rule}")]
    );
    assert_eq!(
        faults(r#""actions":{"a":{"attrs":{"x.y":{"type":"any"}}}}"#),
        [format!("actions.a.attrs.x.y: {rule}")]
    );
}

#[test]
fn members_of_other_types_are_faults_also_those_of_ours() {
    let flag = |place: &str| format!("{place}: expected true or false, found a string");
    assert_eq!(faults(r#""config":{"a":{"type":"string","required":"yes"}}"#), [flag("config.a.required")]);
    assert_eq!(
        faults(r#""config":{"a":{"type":"string","x_sensitive":"yes"}}"#),
        [flag("config.a.x_sensitive")]
    );
    assert_eq!(faults(r#""actions":{"a":{"x_idempotent":"yes"}}"#), [flag("actions.a.x_idempotent")]);
    assert_eq!(
        faults(r#""actions":{"a":{"x_timeout_ms":-1}}"#),
        ["actions.a.x_timeout_ms: expected a non-negative integer"]
    );
    assert_eq!(
        faults(r#""config":{"a":{"type":"string","description":1}}"#),
        ["config.a.description: expected a string, found a number"]
    );
    assert_eq!(faults(r#""config":[]"#), ["config: expected an object, found a list"]);
    assert_eq!(
        faults(r#""actions":{"a":{"outputs":"string"}}"#),
        ["actions.a.outputs: expected an object, found a string"]
    );
    assert_eq!(
        faults(r#""config":{"a":{"type":"number","x_enum":["x"]}}"#),
        ["config.a.x_enum: `a`: expected a number, found a string that is not a number"]
    );
    assert_eq!(
        faults(r#""config":{"a":{"type":"number","x_enum":1}}"#),
        ["config.a.x_enum: expected a list, found a number"]
    );
    assert_eq!(faults(r#""x_extensions":[]"#), ["x_extensions: expected an object, found a list"]);
    assert_eq!(faults(r#""x_extensions":{"cancel":"yes"}"#), [flag("x_extensions.cancel")]);
    assert_eq!(
        faults(r#""x_extensions":{"require":[1]}"#),
        ["x_extensions.require: expected a list of strings"]
    );
    assert_eq!(faults(r#""x_protocols":"2""#), ["x_protocols: expected a list of strings"]);
}

#[test]
fn what_is_odd_but_works_is_a_warning() {
    assert_eq!(
        warnings(r#""config":{"a":{"type":"number","required":true,"default":1}}"#),
        ["config.a: a required attribute should not have a default"]
    );
    assert_eq!(
        warnings(r#""config":{"a":{"type":"number","default":"many"}}"#),
        ["config.a.default: `a`: expected a number, found a string that is not a number"]
    );
    assert_eq!(
        warnings(r#""config":{"a":{"type":"string","default":"C","x_enum":["A"]}}"#),
        ["config.a.default: the default is not one of the allowed values"]
    );
    assert_eq!(
        warnings(r#""x_extensions":{"max_in_flight":0}"#),
        ["x_extensions.max_in_flight: 0 is treated as 1"]
    );
    assert_eq!(Schema::from_value(&json(FULL)).unwrap().warnings, []);
}

#[test]
fn a_bad_schema_is_one_short_line_with_all_faults_in_its_detail() {
    let many: Vec<String> = (0..200).map(|n| format!("\"a{n}\":{{\"type\":\"x\\u001b\"}}")).collect();
    let document = schema_text(&format!("\"config\":{{{}}}", many.join(",")));
    let error = ProviderError::from(Schema::from_value(&json(&document)).unwrap_err());

    assert_eq!(
        error.to_string(),
        "host.bad_schema: config.a0.type: unknown type `x` at column 1 (and 49 more)"
    );
    assert_eq!(error.detail.unwrap().lines().count(), 50);
}

#[test]
fn a_probe_is_one_document_also_over_several_lines() {
    let probe = |stdout: &str| Schema::from_probe(stdout.as_bytes());
    let pretty = schema_text("").replace(',', ",\r\n  ") + "\r\n\n";
    assert_eq!(probe(&pretty).unwrap().value, with(""));
    assert_eq!(
        probe(&schema_text(r#""name":"b""#)).unwrap().warnings,
        [Warning::Repeated { name: "name".to_owned() }]
    );

    for (stdout, message) in [
        ("", "invalid schema: the output is empty"),
        (" \r\n", "invalid schema: the output is empty"),
        (
            "usage: provider",
            "invalid schema: the output is not a single JSON document: invalid syntax at byte 0",
        ),
        (
            "{}\n{}",
            "invalid schema: the output is not a single JSON document: unexpected text after the value at byte 3",
        ),
        ("[]", "invalid schema: expected an object, found a list"),
    ] {
        assert_eq!(probe(stdout).unwrap_err().to_string(), message, "{stdout:?}");
    }

    assert_eq!(
        Schema::from_probe(b"\xff").unwrap_err().to_string(),
        "invalid schema: the output is not UTF-8 at byte 0"
    );

    let long = schema_text(&format!("\"name\":\"{}\"", "x".repeat(4 * 1024 * 1024)));
    let error = ProviderError::from(probe(&long).unwrap_err());
    assert!(
        error.to_string().contains("exceeds the limit of 4194304")
            && error.host_code() == Some(HostCode::BadSchema)
    );
}

#[test]
fn a_schema_is_written_canonically_and_reads_back() {
    let schema = read(FULL);
    let written = schema.to_value();
    assert_eq!(Schema::from_value(&written).unwrap().value, schema);

    let text = written.to_json();
    assert!(text.contains(r#""type":"object({fqdn=string,record_id=string})""#), "{text}");
    assert!(!text.contains("x_future") && !text.contains("homepage"));
}

#[test]
fn documents_that_mean_the_same_have_the_same_digest() {
    let one = with(r#""config":{"x":{"type":"object({b=string,a=number})","default":{"a":1.0,"b":""}}}"#);
    let same = with(
        r#""config":{"x":{"required":false,"default":{"b":"","a":1},"type":"object({ a = number\n b = string })"}},"other":1"#,
    );

    assert_eq!(one.to_value().to_canonical(), same.to_value().to_canonical());
    assert_eq!(one.differences(&same), [""; 0]);

    let other = with(r#""config":{"x":{"type":"object({b=string,a=number})"}}"#);
    assert_ne!(one.to_value().to_canonical(), other.to_value().to_canonical());
}

#[test]
fn differences_are_told_one_by_one() {
    let before = read(FULL);
    let after = FULL
        .replace("\"0.4.1\"", "\"0.5.0\"")
        .replace("\"default\":3", "\"default\":5")
        .replace("\"zone_list\":{}", "\"zone_drop\":{}")
        .replace("record_id = string", "record_id = number");
    let sentences = [
        r#"`actions.record_create.outputs.type` changed from "object({fqdn=string,record_id=string})" to "object({fqdn=string,record_id=number})""#,
        "`actions.zone_list` was removed",
        "`actions.zone_drop` was added",
        "`config.retries.default` changed from 3 to 5",
        r#"`version` changed from "0.4.1" to "0.5.0""#,
    ];

    assert_eq!(before.differences(&read(&after)), sentences);
}

#[test]
fn differences_hide_sensitive_values() {
    let schema = |secret: &str, sensitive: bool| {
        with(&format!(
            r#""config":{{"x":{{"type":"string","default":"{secret}","x_enum":["{secret}"],"x_sensitive":{sensitive}}}}}"#
        ))
    };

    for (before, after) in [(true, true), (true, false), (false, true)] {
        let found = schema("secret1", before).differences(&schema("secret2", after));
        assert_eq!(found[..2], ["`config.x.default` has changed", "`config.x.x_enum` has changed"]);
        assert!(!found.concat().contains("secret"), "{found:?}");
    }
}

#[test]
fn people_read_a_schema_as_plain_text() {
    let expected = "dns 0.4.1 (protocol 1)
extensions: cancel, 8 concurrent calls

config
  endpoint  string \
(required)  where the API is
  retries   number (default 3)
  token     string (required, \
sensitive)

action record_create
  create one record
  file  string (path, deprecated: use text)
  kind  \
string (default \"A\", one of \"A\" \"AAAA\")
  zone  string (required)
  outputs \
object({fqdn=string,record_id=string})
  idempotent, runs exclusively, timeout 5000 ms, can be \
undone

action zone_list
  no attributes
  outputs not declared
";
    assert_eq!(read(FULL).to_text(), expected);

    let least =
        "a 1 (protocol 1)\n\nconfig\n  no attributes\n\naction do\n  no attributes\n  outputs not declared\n";
    assert_eq!(with("").to_text(), least);
}

#[test]
fn what_people_read_moves_no_cursor_and_shows_no_secret() {
    let text = with(
        r#""name":"a\u001b[2J","version":"1\n2","config":{"k":{"type":"string","x_sensitive":true,"default":"hunter2","x_enum":["hunter2"],"description":"\u202e"}}"#,
    )
    .to_text();

    assert!(!text.contains("hunter2") && !text.contains(['\u{1b}', '\u{202e}']), "{text}");
    assert!(text.contains("k  string (has a default, sensitive)"), "{text}");
}
