//! Tells the keys that the YAML file sets from those that have their default.

use std::collections::BTreeMap;

use quartermaster_common::config::yaml::{YamlNode, YamlValue};
use serde_json::Value;

/// The shape of a value in the file, without its content.
#[derive(Debug, Clone)]
pub enum WrittenKeys {
    /// A single value, or a configuration that comes from no file.
    Whole,
    List(Vec<Self>),
    /// The keys are in lower case.
    Map(BTreeMap<String, Self>),
}

impl WrittenKeys {
    pub(super) fn of(node: &YamlNode) -> Self {
        match &node.value {
            YamlValue::List(items) => Self::List(items.iter().map(Self::of).collect()),
            YamlValue::Map(entries) => {
                let set = entries.iter().filter(|(_, node)| node.value != YamlValue::Null);
                Self::Map(set.map(|(key, node)| (key.text.to_ascii_lowercase(), Self::of(node))).collect())
            }
            _ => Self::Whole,
        }
    }

    /// The written part of a view of the configuration.
    pub(super) fn select(&self, shown: Value) -> Value {
        match (self, shown) {
            (Self::List(written), Value::Array(items)) => {
                written.iter().zip(items).map(|(written, item)| written.select(item)).collect()
            }
            (Self::Map(written), Value::Object(members)) => {
                let if_written = |(key, member): (String, Value)| {
                    let selected = written.get(&key.to_ascii_lowercase())?.select(member);
                    Some((key, selected))
                };
                members.into_iter().filter_map(if_written).collect()
            }
            (_, whole) => whole,
        }
    }
}
