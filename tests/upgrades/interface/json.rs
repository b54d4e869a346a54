//! Lists the members of JSON values and of JSON schemas.

use serde_json::Value;

use super::facts::Facts;

/// Members whose content belongs to a helper or a server.
const FOREIGN: [&str; 4] = ["input", "reply", "stdout", "provisioning"];

/// Ends the recursion in schemas that refer to themselves.
const MAX_DEPTH: usize = 12;

/// The members of an object; nothing for other values.
pub fn members(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

/// The items of an array; nothing for other values.
pub fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Records the path of every member of what `source` printed.
pub fn note_output(facts: &mut Facts, source: &str, value: &Value) {
    note_members(facts, source, "", value);
}

fn note_members(facts: &mut Facts, source: &str, path: &str, value: &Value) {
    for item in items(value) {
        note_members(facts, source, &format!("{path}[]"), item);
    }
    for (name, member) in members(value) {
        let path = format!("{path}.{name}");
        facts.note("json-output", format!("{source} {path}"));
        // The schemas of the NATS endpoints describe the answers of instances, except for the configuration.
        if !FOREIGN.contains(&name.as_str()) && (name != "answers" || source == "config") {
            note_members(facts, source, &path, member);
        }
    }
}

/// A document with JSON schemas, and the list that gets their facts.
pub struct Schemas<'a> {
    pub list: &'a str,
    pub document: &'a Value,
}

impl Schemas<'_> {
    /// Records the members and enumerated values of a schema. Each fact starts with `path`.
    pub fn note(&self, facts: &mut Facts, path: &str, schema: &Value) {
        self.descend(facts, path, schema, 0);
    }

    fn descend(&self, facts: &mut Facts, path: &str, schema: &Value, depth: usize) {
        if depth > MAX_DEPTH || schema.is_null() {
            return;
        }
        let schema = schema["$ref"].as_str().map_or(schema, |reference| {
            let name = reference.rsplit('/').next().unwrap();
            self.document["$defs"].get(name).unwrap_or(&self.document["components"]["schemas"][name])
        });
        for value in items(&schema["enum"]) {
            let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            facts.note(self.list, format!("{path} = {value}"));
        }
        for other in ["oneOf", "anyOf", "allOf"].into_iter().flat_map(|key| items(&schema[key])) {
            self.descend(facts, path, other, depth + 1);
        }
        self.descend(facts, &format!("{path}[]"), &schema["items"], depth + 1);
        for (name, member) in members(&schema["properties"]) {
            let path = format!("{path}.{name}");
            facts.note(self.list, &path);
            self.descend(facts, &path, member, depth + 1);
        }
    }
}
