//! Maps the server states of the first release to the current ones, so that old scripts keep working.
//!
//! Request validation still accepts an old state as a filter, commands print a deprecation warning for it, and
//! `json.rs` still reports the old counts.

use quartermaster_actors::model::{HostState, STATE_GROUPS, state_group};

use crate::operate::RequestFields;

/// The field of a request that has a state.
const FIELD: &str = "state";

/// The old states that had a count.
pub(super) fn counted() -> impl Iterator<Item = (&'static str, &'static [HostState])> {
    STATE_GROUPS.into_iter().filter(|(name, _)| *name != "done")
}

/// Today's states for an old one, the most common first. `None` if the name is not that of an old state.
pub fn current(name: &str) -> Option<&'static [HostState]> {
    state_group(name)
}

/// The values that a field of a request accepts besides those in its schema. An empty state selects all servers.
pub(crate) fn hidden_values(field: &str) -> impl Iterator<Item = &'static str> {
    let mut values = Vec::new();
    if field == FIELD {
        values.extend(STATE_GROUPS.map(|(name, _)| name));
        values.push("");
    }
    values.into_iter()
}

/// The warning that names the current states, if a command filters by an old state.
pub fn notice(fields: &RequestFields) -> Option<String> {
    let name = fields.get(FIELD)?.as_str()?;
    let states: Vec<_> = current(name)?.iter().map(|state| format!("`--state {}`", state.name())).collect();

    Some(if states.is_empty() {
        format!(
            "warning: the state `{name}` no longer exists; `quartermaster status` counts dropped servers\n"
        )
    } else {
        format!("warning: `--state {name}` is deprecated: use {}\n", states.join(" and "))
    })
}
