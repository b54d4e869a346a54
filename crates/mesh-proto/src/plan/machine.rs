//! Makes the name and the groups of a machine available to Jinja templates.
//!
//! They are added to the plan's placement values, with the kind `machine`. They also get the names of
//! Ansible's variables, so that templates from Ansible work.

use std::borrow::Cow;

use serde_json::json;

use super::{FilePlan, Plan};
use crate::registry::Kind;
use crate::value::Json;

/// Ansible's names for these values. Templates can also use them as plain variables, without the kind.
pub const ANSIBLE_NAMES: [&str; 3] = ["inventory_hostname", "inventory_hostname_short", "group_names"];

impl Plan {
    /// Adds the values that describe a machine. Those that the plan has under the same names stay.
    pub fn for_machine(&self, node: &str, groups: &[String]) -> Cow<'_, Self> {
        // Only Jinja templates with Ansible's rules get these values, so other plans needn't be copied.
        if !self.contents.files.iter().any(FilePlan::follows_ansible) {
            return Cow::Borrowed(self);
        }

        // The mesh writes groups as `@NAME`. Ansible has plain names, sorted, and `ungrouped` for none.
        let mut groups: Vec<&str> = groups.iter().map(|group| group.trim_start_matches('@')).collect();
        groups.sort_unstable();
        let group_names = if groups.is_empty() { json!(["ungrouped"]) } else { json!(groups) };

        let is_address = node.parse::<std::net::IpAddr>().is_ok();
        let short_name = match node.split_once('.') {
            Some((host, _)) if !is_address => host,
            _ => node,
        };

        let values = [
            ("name", json!(node)),
            ("groups", json!(groups)),
            ("inventory_hostname", json!(node)),
            ("inventory_hostname_short", json!(short_name)),
            ("group_names", group_names),
        ];

        let mut plan = self.clone();
        let machine_values = plan.placement.entry(Kind::Machine).or_default();
        for (name, value) in values {
            if let Some(value) = Json::read(&value.to_string()) {
                machine_values.entry(name.to_owned()).or_insert(value);
            }
        }
        Cow::Owned(plan)
    }
}
