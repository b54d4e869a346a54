//! Selects the values that steps need, and the secrets to hide in their error messages.
//!
//! Any string in the helper's reply may be a key or a password. So all of them are hidden, except very short
//! ones and the server's name.

use quartermaster_kit::provider::{Mask, Members, Segment, Value};

use super::expression::StepReference;

/// Minimum length of a secret in the helper's reply, in bytes. Hiding short values such as `yes` would make
/// error messages unreadable.
const SHORTEST_SECRET: usize = 5;

/// Returns the part of `roots` that these references use. The whole can be large, and what the later steps
/// need has to be saved, so that they can continue after a restart.
pub fn referenced_values<'r>(
    roots: &Members,
    references: impl IntoIterator<Item = &'r StepReference>,
) -> Members {
    let mut kept = Members::new();
    for reference in references {
        let Some((Segment::Key(name), path)) = reference.path.split_first() else { continue };
        if let Some(root) = roots.get(name) {
            copy_path(kept.entry(name.clone()).or_insert_with(Value::empty), root, path);
        }
    }
    kept
}

/// Copies the value at the end of `path`. A list on the way is copied as a whole.
fn copy_path(into: &mut Value, from: &Value, path: &[Segment]) {
    if let (Some((Segment::Key(name), rest)), Value::Object(members)) = (path.split_first(), from) {
        let Some(found) = members.get(name) else { return };
        if !matches!(into, Value::Object(_)) {
            *into = Value::empty();
        }

        if let Value::Object(kept) = into {
            let start = if found.as_object().is_some() { Value::empty() } else { Value::Null };
            copy_path(kept.entry(name.clone()).or_insert(start), found, rest);
        }
        return;
    }

    *into = from.clone();
}

/// Creates a mask that hides the values from the helper's reply.
pub fn mask(roots: &Members) -> Mask {
    Mask::new(helper_secrets(roots))
}

/// Returns the values from the helper's reply that may be secret.
pub fn helper_secrets(roots: &Members) -> Vec<&Value> {
    let mut secrets = Vec::new();
    if let Some(helper) = roots.get("helper") {
        collect_secrets(helper, &mut secrets);
    }

    let name = roots.get("server").and_then(|server| server.get("identity"));
    secrets.retain(|value| Some(*value) != name);
    secrets
}

fn collect_secrets<'v>(value: &'v Value, secrets: &mut Vec<&'v Value>) {
    match value {
        Value::String(text) if text.len() >= SHORTEST_SECRET => secrets.push(value),
        Value::List(items) => items.iter().for_each(|item| collect_secrets(item, secrets)),
        Value::Object(members) => members.values().for_each(|item| collect_secrets(item, secrets)),
        Value::String(_) | Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use quartermaster_kit::provider::Limits;

    use super::super::expression::StepTemplate;
    use super::*;

    #[test]
    fn only_referenced_values_are_kept() {
        let roots = r#"{"server":{"identity":"w","facts":{"os":"linux","big":{"x":[1]}},"jwt":{"a":1}},"helper":{"key":"PEM"}}"#;
        let Ok(Value::Object(roots)) = Value::from_json(roots, &Limits::PROVIDER) else { panic!() };
        let kept = |text: &str| {
            let template = StepTemplate::read(&text.into()).unwrap();
            Value::Object(referenced_values(&roots, template.references())).to_json()
        };

        assert_eq!(kept("${server.facts.os}"), r#"{"server":{"facts":{"os":"linux"}}}"#);
        assert_eq!(
            kept("${server.facts.os} ${server.facts.big.x[0]} ${helper.key} ${server.none.x}"),
            r#"{"helper":{"key":"PEM"},"server":{"facts":{"big":{"x":[1]},"os":"linux"}}}"#
        );
        assert_eq!(
            kept("${server.facts.big.x[0]} ${server.facts}"),
            r#"{"server":{"facts":{"big":{"x":[1]},"os":"linux"}}}"#
        );
        assert_eq!(kept("none"), "{}");
    }

    #[test]
    fn values_of_the_helper_are_masked_except_short_ones() {
        let roots = r#"{"server":{"identity":"web1.example.net"},"helper":{"key":"hunter2","msg":"yes","configuration":{"a":"s3cret","identity":"web1.example.net"}}}"#;
        let Ok(Value::Object(roots)) = Value::from_json(roots, &Limits::PROVIDER) else { panic!() };

        assert_eq!(
            mask(&roots).text("hunter2 and s3cret for web1.example.net: yes"),
            "*** and *** for web1.example.net: yes"
        );
    }
}
