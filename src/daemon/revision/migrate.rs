//! The configuration as 0.3.0 and 0.4.0 hashed it: with all of their keys, even those that the file doesn't set.
//!
//! `earlier.txt` has these keys in their order, each with its default as JSON, and never changes. A key without a
//! default is a section, is required, or follows from other keys.

use serde_json::Value;

use crate::config::settings::Config;

const KEYS: &str = include_str!("earlier.txt");
const NEW_IN_0_4: [&str; 5] =
    ["helper_dry_run", "renewal.put_back", "renewal.window", "steps.before.once", "steps.after.once"];
/// The keys that were not hashed, in the order of their removal.
const UNHASHED_KEYS: [&str; 12] = [
    "helper_dry_run",
    "identity",
    "files",
    "choria_config",
    "choria_cfg",
    "state_dir",
    "facts_key_file",
    "listen",
    "monitor_port",
    "logfile",
    "web",
    "admission",
];

/// The hashed text of each formula that knows all `relevant` keys, the latest release first.
pub(super) fn settings(config: &Config, relevant: &Value) -> Vec<String> {
    let shown = config.redacted();
    let written = config.written();

    let mut texts = Vec::new();
    for unknown_keys in [&[][..], &NEW_IN_0_4] {
        for is_sorted in [true, false] {
            let formula = Formula { unknown_keys, is_sorted };
            if formula.has_all_keys("", relevant) {
                texts.push(formula.text("", &shown, Some(&written)));
            }
        }
    }
    texts
}

struct Formula {
    unknown_keys: &'static [&'static str],
    /// A binary that was built together with the tests keeps the order of JSON fields. Any other sorts them.
    is_sorted: bool,
}

#[derive(Clone, Copy)]
struct Key<'a> {
    path: &'static str,
    name: &'a str,
    default: Option<&'static str>,
}

impl Formula {
    /// The keys of the section at `path`, which has this value. `None` if it is no section.
    fn keys<'a>(&self, path: &str, value: &'a Value) -> Option<Vec<Key<'a>>> {
        let mut keys = Vec::new();
        for line in KEYS.lines() {
            let mut words = line.splitn(2, ' ');
            let own_path = words.next()?;
            let (section, name) = own_path.rsplit_once('.').unwrap_or(("", own_path));
            if section == path && !self.unknown_keys.contains(&own_path) {
                keys.push(Key { path: own_path, name, default: words.next() });
            }
        }

        let members = value.as_object()?;
        match keys.as_slice() {
            [] => None,
            [any] if any.name == "NAME" => Some(members.keys().map(|name| Key { name, ..*any }).collect()),
            _ => Some(keys),
        }
    }

    /// Whether the release had all keys of this value. A change of any other would not show in its digest.
    fn has_all_keys(&self, path: &str, value: &Value) -> bool {
        if let Value::Array(items) = value {
            return items.iter().all(|item| self.has_all_keys(path, item));
        }

        let Some(keys) = self.keys(path, value) else { return true };
        let mut members = value.as_object().into_iter().flatten();
        members.all(|(name, member)| {
            keys.iter().any(|key| key.name == name && self.has_all_keys(key.path, member))
        })
    }

    /// The JSON of the value at `path`. `written` is the part of it that the file has.
    fn text(&self, path: &str, shown: &Value, written: Option<&Value>) -> String {
        if let Value::Array(items) = shown {
            let item_text = |(index, item)| self.text(path, item, written.and_then(|list| list.get(index)));
            let items: Vec<_> = items.iter().enumerate().map(item_text).collect();
            return format!("[{}]", items.join(","));
        }

        let Some(keys) = self.keys(path, shown) else {
            let mut value = shown.clone();
            if self.is_sorted {
                value.sort_all_objects();
            }
            return value.to_string();
        };

        let mut members = Vec::new();
        for key in self.hashed_keys(keys) {
            let written = written.and_then(|section| section.get(key.name));
            let text = match (written, key.default) {
                (None, Some(default)) => default.to_owned(),
                _ => self.text(key.path, shown.get(key.name).unwrap_or(&Value::Null), written),
            };

            let is_omitted = key.name == "once" && text == "false";
            if !is_omitted {
                members.push(format!("{}:{text}", Value::from(key.name)));
            }
        }
        format!("{{{}}}", members.join(","))
    }

    /// Those of a section's keys that were hashed, in that order.
    fn hashed_keys<'a>(&self, mut keys: Vec<Key<'a>>) -> Vec<Key<'a>> {
        for removed in UNHASHED_KEYS {
            if let Some(index) = keys.iter().position(|key| key.path == removed) {
                keys.swap_remove(index);
            }
        }

        if self.is_sorted {
            keys.sort_by_key(|key| key.name);
        }
        keys
    }
}
