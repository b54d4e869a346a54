//! Merge keys as YAML defines them: a map's own entries win, wherever `<<` stands.

use std::collections::HashMap;

use super::{YamlKey, YamlNode};

pub(super) type Entries = Vec<(YamlKey, YamlNode)>;

/// Merged entries come first, as in PyYAML. An entry that overrides another takes its place. A key that is
/// twice in `own` stays so, for the caller to report.
pub(super) fn override_entries(merged: Entries, own: Entries) -> Entries {
    let mut entries = Entries::new();
    let mut places: HashMap<String, usize> = HashMap::new();
    for entry in merged {
        let place = *places.entry(entry.0.text.clone()).or_insert(entries.len());
        put(&mut entries, place, entry);
    }

    for entry in own {
        let place = places.remove(&entry.0.text).unwrap_or(entries.len());
        put(&mut entries, place, entry);
    }
    entries
}

fn put(entries: &mut Entries, place: usize, entry: (YamlKey, YamlNode)) {
    match entries.get_mut(place) {
        Some(earlier) => *earlier = entry,
        None => entries.push(entry),
    }
}
