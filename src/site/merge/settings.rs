//! The three-way merge of Choria's `key = value` files.
//!
//! Each key that differs between the previous generated text (`base`) and the `new` one is changed in the
//! operator's `edited` copy. If the operator has given it a third value, that is a conflict.

use super::{Merged, Side, describe_conflict, join};

/// The key and the value in a line. `None` for comments and other lines.
fn setting(line: &str) -> Option<(&str, &str)> {
    let (key, value) = line.trim().split_once('=')?;
    if key.starts_with('#') {
        return None;
    }
    Some((key.trim(), value.trim()))
}

/// The value of a key. If several lines set it, the last one counts, as in Choria.
pub(in crate::site) fn value<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.lines().rev().filter_map(setting).find(|(found, _)| *found == key).map(|(_, value)| value)
}

pub(super) fn merge(base: &str, edited: &str, new: &str, winner: Side) -> Merged {
    let mut keys: Vec<_> = new.lines().chain(base.lines()).filter_map(setting).map(|(key, _)| key).collect();
    keys.sort_unstable();
    keys.dedup();

    let mut lines: Vec<String> = edited.lines().map(str::to_owned).collect();
    let mut conflicts = Vec::new();
    for key in keys {
        let [base, edited, new] = [base, edited, new].map(|text| value(text, key));
        if base == new || edited == new {
            continue;
        }
        if edited != base {
            conflicts.push(describe_conflict(key, edited, new));
            if winner == Side::Edited {
                continue;
            }
        }

        // One line replaces all that set the key, at the place of the first.
        let has_key = |line: &String| setting(line).is_some_and(|(found, _)| found == key);
        let place = lines.iter().position(has_key).unwrap_or(lines.len());
        lines.retain(|line| !has_key(line));
        if let Some(value) = new {
            lines.insert(place, format!("{key} = {value}"));
        }
    }

    Merged { text: join(lines), conflicts }
}
