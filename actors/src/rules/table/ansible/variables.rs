//! The variables that one place in an Ansible inventory defines, such as a group or a file in `host_vars`.
//!
//! The readers of the inventory fill them in, and `rows.rs` combines them for a host. Each value is decoded once, and
//! shared by all hosts that inherit it. Templates and encrypted values are flagged, because only Ansible knows what
//! they stand for.

use std::sync::Arc;

use quartermaster_kit::provider::Value;

use crate::rules::table::TableLayout;
use crate::rules::table::decoded::{DecodedCell, DecodedCells};

#[derive(Default)]
pub(super) struct Variables {
    pub read_by_rules: DecodedCells,
    /// These only matter to rules that use the row as a whole.
    pub not_read_by_rules: DecodedCells,
}

impl Variables {
    pub(super) fn of(cells: DecodedCells, layout: &TableLayout) -> Self {
        let (read_by_rules, not_read_by_rules) =
            cells.into_iter().partition(|(name, _)| layout.rules_read(name));
        Self { read_by_rules, not_read_by_rules }
    }

    pub(super) fn set(&mut self, name: String, cell: Arc<DecodedCell>, layout: &TableLayout) {
        let cells =
            if layout.rules_read(&name) { &mut self.read_by_rules } else { &mut self.not_read_by_rules };
        cells.insert(name, cell);
    }
}

pub(super) fn variable_cell(mut value: Value) -> Arc<DecodedCell> {
    let needs_ansible = needs_ansible(&value);
    unwrap_unsafe(&mut value);
    DecodedCell::new(value, needs_ansible)
}

/// Whether the value contains a Jinja template or text encrypted with Ansible Vault, which only Ansible can resolve.
fn needs_ansible(value: &Value) -> bool {
    match value {
        Value::String(text) => text.contains("{{") || text.contains("{%") || is_encrypted(text),
        Value::List(items) => items.iter().any(needs_ansible),
        Value::Object(members) => members.values().any(needs_ansible),
        _ => false,
    }
}

pub(super) fn is_encrypted(text: &str) -> bool {
    text.starts_with("$ANSIBLE_VAULT;")
}

/// Replaces each `{"__ansible_unsafe": "text"}` with its text. `ansible-inventory --list` prints text that comes from
/// inventory plugins in that form.
fn unwrap_unsafe(value: &mut Value) {
    if let Some(text) = value.get("__ansible_unsafe") {
        *value = text.clone();
    }

    match value {
        Value::List(items) => {
            for item in items {
                unwrap_unsafe(item);
            }
        }
        Value::Object(members) => {
            for member in members.values_mut() {
                unwrap_unsafe(member);
            }
        }
        _ => {}
    }
}
