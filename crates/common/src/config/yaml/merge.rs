//! Resolves merge keys (`<<`). YAML lets a map's own entries win wherever `<<` stands, but in Choria Provisioner
//! the merged entries replace those before them.

use std::collections::{HashMap, HashSet};

use super::{YamlError, YamlKey, YamlNode, YamlValue};

pub(super) type Entries = Vec<(YamlKey, YamlNode)>;

/// Merged entries come first, as in PyYAML. An entry that overrides another takes its place. Duplicate keys in
/// `own` are kept, for the caller to report.
pub(super) fn override_entries(merged: Entries, own: Entries) -> Entries {
    let mut entries = Entries::new();
    let mut places: HashMap<String, usize> = HashMap::new();
    for entry in merged {
        let place = *places.entry(entry.0.text.clone()).or_insert(entries.len());
        replace_or_append(&mut entries, place, entry);
    }

    for entry in own {
        let place = places.remove(&entry.0.text).unwrap_or(entries.len());
        replace_or_append(&mut entries, place, entry);
    }
    entries
}

fn replace_or_append(entries: &mut Entries, place: usize, entry: (YamlKey, YamlNode)) {
    match entries.get_mut(place) {
        Some(earlier) => *earlier = entry,
        None => entries.push(entry),
    }
}

/// The value of a merge key: a map, or a list of maps.
pub(super) fn merged_maps(node: YamlNode) -> Result<Vec<Entries>, YamlError> {
    let maps = match node.value {
        YamlValue::List(maps) => maps,
        _ => vec![node],
    };

    let entries = |map: YamlNode| match map.value {
        YamlValue::Map(found) => Ok(found),
        YamlValue::Null => Ok(Vec::new()),
        _ => Err(YamlError::merge_needs_map(map.place)),
    };
    maps.into_iter().map(entries).collect()
}

/// Appends the entries of `maps`, and removes earlier ones with the same keys. The first map takes precedence.
pub(super) fn replace_entries(entries: &mut Entries, maps: Vec<Entries>) {
    let (mut names, mut merged) = (HashSet::new(), Vec::new());
    for found in maps {
        // Within one map, the last entry of a key counts.
        let first_new = merged.len();
        merged.extend(found.into_iter().rev().filter(|(key, _)| names.insert(key.text.clone())));
        merged.get_mut(first_new..).unwrap_or_default().reverse();
    }

    entries.retain(|(key, _)| !names.contains(&key.text));
    entries.append(&mut merged);
}
