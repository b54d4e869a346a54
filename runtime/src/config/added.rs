//! Reads one file into two structs: a released one, which can't get more fields, and one with added keys.
//!
//! Both have the shape of the file. A path that both define is a section, of which each gets its own keys.
//! Unknown keys go to the released struct, which reports them.

use serde_json::Value as Json;

use super::setting::join;
use super::yaml::{YamlNode, YamlValue};
use super::{Faults, KeyDefinition, SettingType};

/// Reads the top level of a file.
pub fn read_both<Released: SettingType, Added: SettingType>(
    mut root: YamlNode,
    faults: &mut Faults,
) -> Option<(Released, Added)> {
    let keys = BothKeys { released: keys_of::<Released>(), added: keys_of::<Added>() };
    let added_root = keys.split_off("", &mut root);

    let released = Released::read("", root, faults)?;
    let added = faults.read_again(|faults| Added::read("", added_root, faults))?;
    Some((released, added))
}

/// All keys. An added one comes last in its section.
pub fn keys_of_both<Released: SettingType, Added: SettingType>() -> Vec<KeyDefinition> {
    let mut keys = keys_of::<Released>();
    for key in keys_of::<Added>() {
        if defines(&keys, &key.path) {
            continue;
        }

        let section = key.path.trim_end_matches(|character| character != '.');
        let last = keys.iter().rposition(|other| format!("{}.", other.path).starts_with(section));
        // One of the top level goes behind the keys that begin with the same word, if there are any.
        let word = key.path.split('_').next().filter(|_| section.is_empty());
        let relative = word.and_then(|word| keys.iter().rposition(|other| other.path.starts_with(word)));
        keys.insert(relative.or(last).map_or(0, |last| last + 1), key);
    }
    keys
}

/// The values of both as in the file, without secrets.
pub fn show_both(released: &impl SettingType, added: &impl SettingType) -> Json {
    let mut shown = released.show();
    merge(&mut shown, added.show());
    shown
}

fn merge(released: &mut Json, added: Json) {
    match (released, added) {
        (Json::Object(released), Json::Object(added)) => {
            for (key, value) in added {
                match released.get_mut(&key) {
                    Some(section) => merge(section, value),
                    None => drop(released.insert(key, value)),
                }
            }
        }
        (Json::Array(released), Json::Array(added)) => {
            for (item, value) in released.iter_mut().zip(added) {
                merge(item, value);
            }
        }
        // An optional section that isn't set stays null.
        _ => {}
    }
}

struct BothKeys {
    released: Vec<KeyDefinition>,
    added: Vec<KeyDefinition>,
}

impl BothKeys {
    /// Moves the added keys out of a section, into one of the same shape.
    fn split_off(&self, path: &str, section: &mut YamlNode) -> YamlNode {
        let mut split = section.clone();
        split.value = match &mut section.value {
            YamlValue::List(items) => {
                YamlValue::List(items.iter_mut().map(|item| self.split_off(path, item)).collect())
            }
            YamlValue::Map(entries) => {
                let mut moved = Vec::new();
                for (key, mut value) in std::mem::take(entries) {
                    match self.added_path(path, &key.text) {
                        None => entries.push((key, value)),
                        Some(inner) if defines(&self.released, &inner) => {
                            moved.push((key.clone(), self.split_off(&inner, &mut value)));
                            entries.push((key, value));
                        }
                        Some(_) => moved.push((key, value)),
                    }
                }
                YamlValue::Map(moved)
            }
            _ => YamlValue::Null,
        };
        split
    }

    /// The path under which the added struct defines this key of a section.
    fn added_path(&self, section: &str, key: &str) -> Option<String> {
        let paths = [join(section, "NAME"), join(section, &key.to_ascii_lowercase())];
        paths.into_iter().find(|path| defines(&self.added, path))
    }
}

fn keys_of<T: SettingType>() -> Vec<KeyDefinition> {
    let mut keys = Vec::new();
    T::keys("", &mut keys);
    keys
}

fn defines(keys: &[KeyDefinition], path: &str) -> bool {
    keys.iter().any(|key| key.path == path)
}
