//! The fuzz target for Jinja. It reports a finding by panicking.

use quartermaster_mesh_proto::value::Json;
use quartermaster_proto::fuzzing::assert_printable;

use super::JinjaTemplate;
use crate::archive::Templates;
use crate::template::Value;
use crate::yaml_value::read_value;

/// Parses and renders a template, with Ansible's rules and with those of version 0.2.0.
///
/// Zero bytes split the input into the template, the YAML of all its values, and the template `part`.
pub fn fuzz_jinja(bytes: &[u8]) {
    let mut parts = bytes.splitn(3, |byte| *byte == 0);
    let main = parts.next().unwrap_or_default();
    let value = parts.next().and_then(stored).unwrap_or_default();
    let part = parts.next().unwrap_or_default();
    let templates = Templates::from([("main".to_owned(), main.into()), ("part".to_owned(), part.into())]);

    for parsed in [JinjaTemplate::parse("main", main, &templates), JinjaTemplate::parse_earlier(main)] {
        match parsed {
            Ok(template) => render(&template, &value),
            Err(error) => assert_printable(&error),
        }
    }
}

fn stored(yaml: &[u8]) -> Option<Value> {
    let text = read_value(std::str::from_utf8(yaml).ok()?)?;
    Value::stored(&Json::read(&text)?).ok()
}

fn render(template: &JinjaTemplate, value: &Value) {
    let values: Vec<Value> = template.references.iter().map(|_| value.clone()).collect();
    let rendered = template.render(&values).and_then(|content| template.split(&values, &content));
    if let Err(error) = rendered {
        assert_printable(&error);
    }
}
