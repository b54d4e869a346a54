//! Adds the JSON fields of the first release to responses, to their schemas, and to the output of control commands,
//! because scripts may still read those fields. `Verb::query` applies this to every query.
//!
//! Each old field is derived from current fields after a response has been serialized, so the response types don't
//! have them.

use quartermaster_runtime::exit::Exit;
use serde_json::{Map, Value, json};

use super::states;
use crate::operate::TypeSchema;

/// An old count, and today's counts of which it is the sum.
type Sum = (&'static str, &'static [&'static str]);

/// Old counts besides those of the old states.
const COUNTS: [Sum; 1] = [("not_taken_back", &["pending_undo"])];
/// Old counts of `fleet` only. Nothing is `turned_away`, because a server that doesn't fit into the queue is
/// not remembered.
const FLEET_COUNTS: [Sum; 2] = [("queued", &["waiting"]), ("turned_away", &[])];

/// The fields that a host had. `overview.failures` was a list of hosts, so each cause also gets these fields from
/// its example.
const OLD_HOST_FIELDS: [&str; 15] = [
    "identity",
    "state",
    "in_state_ms",
    "attempt",
    "failures",
    "step",
    "step_tries",
    "in_step_ms",
    "waited_ms",
    "retry_in_ms",
    "held_after",
    "confirmed",
    "first_seen_ms",
    "last_seen_ms",
    "failure",
];

/// Adds the old fields to the response of the operation named `verb`.
pub fn extend_response(verb: &str, response: &mut Value) {
    match verb {
        "status" => {
            if let Some(fleet) = object(response, "fleet") {
                extend_counts(fleet);
                add_sums(fleet, &FLEET_COUNTS);
            }
            if let Some(overview) = response.get_mut("overview") {
                extend_overview(overview);
            }
        }
        "overview" => extend_overview(response),
        "hosts" => {
            for host in objects(response, "hosts") {
                extend_host(host);
            }
        }
        "host" => {
            if let Some(host) = object(response, "now") {
                extend_host(host);
            }
        }
        _ => {}
    }
}

fn object<'a>(value: &'a mut Value, name: &str) -> Option<&'a mut Map<String, Value>> {
    value.get_mut(name)?.as_object_mut()
}

fn objects<'a>(value: &'a mut Value, name: &str) -> impl Iterator<Item = &'a mut Map<String, Value>> {
    value.get_mut(name).and_then(Value::as_array_mut).into_iter().flatten().filter_map(Value::as_object_mut)
}

fn extend_overview(overview: &mut Value) {
    if let Some(counts) = object(overview, "counts") {
        extend_counts(counts);
    }

    for group in objects(overview, "failures") {
        let Some(Value::Object(example)) = group.get_mut("example") else { continue };
        extend_host(example);
        let members = old_host_fields(example);
        group.extend(members);
    }
}

fn old_host_fields(host: &Map<String, Value>) -> Vec<(String, Value)> {
    OLD_HOST_FIELDS.iter().filter_map(|name| Some(((*name).to_owned(), host.get(*name)?.clone()))).collect()
}

fn extend_counts(counts: &mut Map<String, Value>) {
    for (name, states) in states::counted() {
        let sum = sum(counts, states.iter().map(|state| state.name()));
        counts.insert(name.to_owned(), sum);
    }
    add_sums(counts, &COUNTS);
}

fn add_sums(counts: &mut Map<String, Value>, sums: &[Sum]) {
    for (name, parts) in sums {
        let sum = sum(counts, parts.iter().copied());
        counts.insert((*name).to_owned(), sum);
    }
}

fn sum(counts: &Map<String, Value>, parts: impl Iterator<Item = &'static str>) -> Value {
    parts.filter_map(|part| counts.get(part)?.as_u64()).sum::<u64>().into()
}

/// In the first release, a server was `held` after a finished attempt, and `held_after` was that attempt's
/// result. `confirmed` says whether a provisioned server has been seen running since.
fn extend_host(host: &mut Map<String, Value>) {
    let text = |name| host.get(name).and_then(Value::as_str);
    let state = text("state");
    // A server that was not seen in time after its restart was no longer `held`, but `done`.
    let result = if state == Some("unconfirmed") { None } else { text("result") };

    let held_after = match result {
        Some("serving") => json!("already_serving"),
        other => json!(other),
    };
    let confirmed =
        if result == Some("provisioned") { Value::Bool(state == Some("serving")) } else { Value::Null };

    host.insert("held_after".to_owned(), held_after);
    host.insert("confirmed".to_owned(), confirmed);
}

/// Adds the old fields to the schema of a response, as optional and deprecated properties.
pub(crate) fn extend_schema(mut schema: TypeSchema) -> TypeSchema {
    let of_sum = |(name, parts): Sum| count_property(name, parts);
    let of_states = states::counted().map(|(name, states)| {
        let parts: Vec<_> = states.iter().map(|state| state.name()).collect();
        count_property(name, &parts)
    });
    add_properties(&mut schema, "Counts", of_states.chain(COUNTS.map(of_sum)));
    add_properties(&mut schema, "FleetView", FLEET_COUNTS.map(of_sum));

    let host = [
        ("held_after", json!({"type": ["string", "null"], "description": "Use `result`."})),
        ("confirmed", json!({"type": ["boolean", "null"], "description": "Use `state`."})),
    ];
    add_properties(&mut schema, "HostView", host.map(|(name, property)| (name.to_owned(), property)));

    let example = properties(&mut schema, "HostView").map(|host| old_host_fields(host)).unwrap_or_default();
    add_properties(&mut schema, "FailureGroup", example);
    schema
}

/// The name and the schema of an old count that is the sum of `parts`.
fn count_property(name: &str, parts: &[&str]) -> (String, Value) {
    let description = match parts {
        [] => "Always 0.".to_owned(),
        parts => format!("Use `{}`.", parts.join("` + `")),
    };
    (name.to_owned(), json!({"type": "integer", "minimum": 0, "description": description}))
}

fn add_properties(schema: &mut TypeSchema, type_name: &str, old: impl IntoIterator<Item = (String, Value)>) {
    let Some(properties) = properties(schema, type_name) else { return };
    for (name, mut property) in old {
        if let Some(property) = property.as_object_mut() {
            property.insert("deprecated".to_owned(), true.into());
        }
        properties.insert(name, property);
    }
}

/// The properties that a type defines itself; `None` if the schema doesn't use this type.
fn properties<'a>(schema: &'a mut TypeSchema, type_name: &str) -> Option<&'a mut Map<String, Value>> {
    let definition = schema.definitions.get_mut(type_name)?;

    // The schema of a type with a flattened field has several parts.
    if definition.get("allOf").is_some() {
        return objects(definition, "allOf").find_map(|part| part.get_mut("properties")?.as_object_mut());
    }
    object(definition, "properties")
}

/// Adds `exit` to the JSON output of a control command. It has today's exit code.
pub(crate) fn with_exit(mut output: Value, exit: Exit) -> Value {
    if let Some(output) = output.as_object_mut() {
        output.insert("exit".to_owned(), exit.code().into());
    }
    output
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn held_after_and_confirmed_follow_state_and_result() {
        for (state, result, held_after, confirmed) in [
            ("restarting", json!("provisioned"), json!("provisioned"), json!(false)),
            ("serving", json!("provisioned"), json!("provisioned"), json!(true)),
            ("serving", json!("serving"), json!("already_serving"), Value::Null),
            ("restarting", json!("updating"), json!("updating"), Value::Null),
            ("deferred", json!("shut_down"), json!("shut_down"), Value::Null),
            ("unconfirmed", json!("provisioned"), Value::Null, Value::Null),
            ("retrying", Value::Null, Value::Null, Value::Null),
        ] {
            let mut response = json!({"now": {"state": state, "result": result}});
            extend_response("host", &mut response);
            let host = &response["now"];
            assert_eq!((&host["held_after"], &host["confirmed"]), (&held_after, &confirmed), "{host}");
        }
    }
}
