//! The states that servers had in the first release. They are still accepted as filters, and counted.

use quartermaster_actors::fleet::HostQuery;
use quartermaster_actors::model::HostState;
use quartermaster_actors::model::HostState::{
    Deferred, Failed, Provisioning, Restarting, Retrying, Serving, Unconfirmed,
};
use serde::Deserialize;
use serde_json::Value;
use utoipa::openapi::{RefOr, Schema};
use utoipa::{PartialSchema, ToSchema};

use crate::operate::RequestFields;

/// The field of a request that has a state.
const FIELD: &str = "state";

/// The old states, and today's states that each stands for. No server is `known`, because one that doesn't fit into the queue
/// is not remembered.
const STATES: [(&str, &[HostState]); 6] = [
    ("known", &[]),
    ("in_flight", &[Provisioning]),
    ("held", &[Serving, Restarting]),
    ("cooling", &[Retrying, Deferred]),
    ("gave_up", &[Failed]),
    ("done", &[Unconfirmed]),
];

/// The old states that had a count.
pub(super) fn counted() -> impl Iterator<Item = (&'static str, &'static [HostState])> {
    STATES.into_iter().filter(|(name, _)| *name != "done")
}

/// Today's states for an old one, the most common first. `None` if the name is not that of an old state.
pub fn current(name: &str) -> Option<&'static [HostState]> {
    STATES.iter().find(|(old, _)| *old == name).map(|(_, states)| *states)
}

/// The values that a field of a request accepts besides those in its schema. An empty state selects all servers.
pub(crate) fn hidden_values(field: &str) -> impl Iterator<Item = &'static str> {
    let mut values = Vec::new();
    if field == FIELD {
        values.extend(STATES.map(|(name, _)| name));
        values.push("");
    }
    values.into_iter()
}

/// The line that names today's form, if a command filters by an old state.
pub fn notice(fields: &RequestFields) -> Option<String> {
    let name = fields.get(FIELD)?.as_str()?;
    let states: Vec<_> = current(name)?.iter().map(|state| format!("`--state {}`", state.name())).collect();

    Some(if states.is_empty() {
        format!(
            "warning: no server has the state `{name}` any more; `quartermaster status` counts dropped servers\n"
        )
    } else {
        format!("warning: `--state {name}` is deprecated: use {}\n", states.join(" and "))
    })
}

/// A request for hosts, with today's state or an old one.
#[derive(Debug, Deserialize)]
#[serde(try_from = "RequestFields")]
pub struct HostsRequest(pub HostQuery);

impl TryFrom<RequestFields> for HostsRequest {
    type Error = serde_json::Error;

    fn try_from(mut fields: RequestFields) -> Result<Self, Self::Error> {
        let state = fields.get(FIELD).and_then(Value::as_str);
        let any_of = state.and_then(current);

        // `HostQuery` would refuse an old or empty state.
        if any_of.is_some() || state == Some("") {
            fields.remove(FIELD);
        }

        Ok(Self(HostQuery { any_of, ..serde_json::from_value(fields.into())? }))
    }
}

impl PartialSchema for HostsRequest {
    fn schema() -> RefOr<Schema> {
        HostQuery::schema()
    }
}

impl ToSchema for HostsRequest {
    fn schemas(schemas: &mut Vec<(String, RefOr<Schema>)>) {
        HostQuery::schemas(schemas);
    }
}
