//! Recognizes and reads Ansible's inventories in YAML, and the JSON of `ansible-inventory --list`, for
//! `Table::parse`. A document that could also be an ordinary table is only read as Ansible's with `format: ansible`.
//!
//! YAML is converted to JSON first. Both are a map of groups, each with `hosts`, `children` and `vars`.
//! Values are passed around as slices of the JSON text, whose positions give the lines for messages.

use std::collections::HashMap;

use zeroize::Zeroizing;

use super::variables::variable_cell;
use super::{ALL, AnsibleInventory, MAX_DEPTH, PRIORITY, ini, literal};
use crate::rules::table::decoded::{CellCache, DecodedCells};
use crate::rules::table::index::{EntryKind, RowDefect, Span};
use crate::rules::table::json::{self, Member, Repeats};
use crate::rules::table::{Remark, TableError, TableLayout, TableReader, invalid_json, yaml};

const GROUP_KEYS: [&str; 3] = ["hosts", "children", "vars"];
const GROUP_HELP: &str =
    "a group has `hosts`, `children` and `vars`; for a plugin, save the output of `ansible-inventory --list`";
const UNKNOWN_KEY: Remark = ("this group has an unknown key, which is skipped", "put hosts below `hosts`");

/// Whether this JSON has Ansible's groups, and is not an ordinary table with one row for each server.
pub(in crate::rules::table) fn is_inventory(text: &str, layout: &TableLayout) -> bool {
    // If the rules read one of Ansible's own keys as a column, they expect an ordinary table.
    if layout.rows.is_some() || GROUP_KEYS.into_iter().any(|key| layout.rules_read(key)) {
        return false;
    }
    let Some(top) = json::members(text.trim()) else { return false };
    if top.iter().any(|(name, _)| layout.rules_read(name) && matches!(&**name, "all" | "_meta")) {
        return false;
    }

    if ["_meta.hostvars", "all.children", "all.hosts"].into_iter().any(|path| json::at(&top, path).is_some())
    {
        return true;
    }

    // Without those keys, every field must look like a group.
    let mut has_hosts = false;
    for (_, group) in top.iter().filter(|(_, group)| *group != "null") {
        let Some(members) = json::members(group) else { return false };
        if !members.iter().all(|(key, _)| GROUP_KEYS.contains(&&**key)) {
            return false;
        }
        // Only a mapping is a clear sign, because a list, as in `{"web": {"hosts": ["a"]}}`, fits an ordinary table
        // just as well. Such an inventory is only read with `format: ansible`.
        has_hosts |= members.iter().any(|(key, value)| key != "vars" && value.starts_with('{'));
    }
    has_hosts
}

/// Tells YAML and JSON from INI.
pub(in crate::rules::table) fn is_yaml(text: &str) -> bool {
    let word = ini::lines(text).next().and_then(|line| line.split_whitespace().next()).unwrap_or_default();
    word == "---" || word.starts_with(['{', '%']) || word.ends_with(':')
}

/// Converts an inventory to JSON. As in Ansible, the text is tried as JSON first, and then as YAML.
pub(in crate::rules::table) fn to_json(text: Zeroizing<String>) -> Result<Zeroizing<String>, TableError> {
    if json::documents(&text).is_ok() { Ok(text) } else { yaml::to_json(&text, literal::parse_yaml_scalar) }
}

/// Decodes the variables that `must_decode` selects. The others may be large, and are skipped without being decoded.
pub(super) fn variables<'t>(
    text: &'t str,
    must_decode: impl Fn(&str) -> bool,
    cell_cache: &mut CellCache<'t>,
) -> Result<DecodedCells, RowDefect> {
    if text.is_empty() || text == "null" {
        return Ok(DecodedCells::new());
    }

    let members = json::members(text).ok_or(RowDefect::NotAMap)?;
    let mut cells = DecodedCells::new();
    for member in members.into_iter().filter(|(name, _)| must_decode(name)) {
        let cell = cell_cache
            .get_or_decode(&member, |text| json::value(text, Repeats::LastCounts).map(variable_cell))?;
        cells.insert(member.0.into_owned(), cell);
    }
    Ok(cells)
}

/// The fields of a mapping, or the names in a list, each with an empty slice for its place. As in Ansible, a repeated
/// name has its first position and its last value.
fn entries(text: &str) -> Option<Vec<Member<'_>>> {
    let Some(members) = json::members(text) else {
        let names =
            json::items(text).unwrap_or_else(|| vec![text]).into_iter().filter(|name| *name != "null");
        // `name.get(..0)` is empty, as the name has no value. Unlike `""`, it points into the text, so it has a line.
        return names.map(|name| Some((json::scalar(name)?, name.get(..0)?))).collect();
    };

    let mut last: HashMap<&str, &str> = members.iter().map(|(name, value)| (&**name, *value)).collect();
    if last.len() == members.len() {
        return Some(members);
    }

    let mut unique = Vec::new();
    for (name, _) in &members {
        if let Some(value) = last.remove(&**name) {
            unique.push((name.clone(), value));
        }
    }
    Some(unique)
}

impl AnsibleInventory {
    /// Reads the groups of an inventory in JSON. The hosts go into `reader.index`, with one entry for each group that
    /// lists them.
    pub(in crate::rules::table) fn read_json(reader: &mut TableReader<'_>) -> Result<Self, TableError> {
        let documents = json::documents(reader.text).map_err(|error| invalid_json(&error))?;
        let top = match documents.as_slice() {
            [document] if document.starts_with('{') => entries(document).unwrap_or_default(),
            _ => return Err(TableError::new(1, "the inventory is not a single map of groups", GROUP_HELP)),
        };

        let mut inventory = Self::new();
        for (name, text) in top.iter().filter(|(name, _)| name != "_meta") {
            let group = inventory.intern_group(name);
            inventory.add_group(group, text, 0, reader)?;
        }

        if let Some(hosts) = json::at(&top, "_meta.hostvars").and_then(json::members) {
            // The output of `--list` includes the variables from `group_vars` and `host_vars`, so those directories
            // are not read.
            inventory.is_export = true;

            // Variables alone don't make a host, so search the index for those that a group has listed.
            reader.index.finish();
            for (host, variables) in hosts {
                if reader.index.find(&host).next().is_some() {
                    // A further entry for the host, in the group `all`, through which its row gets these variables.
                    reader.add(&host, variables, EntryKind::Member(ALL));
                }
            }
        }

        inventory.with_group_depths()
    }

    /// Adds the hosts, children and variables in `text` to this group. A plain list is taken as the group's hosts.
    /// `depth` limits the nesting.
    fn add_group<'t>(
        &mut self,
        group: u32,
        text: &'t str,
        depth: usize,
        reader: &mut TableReader<'t>,
    ) -> Result<(), TableError> {
        let invalid = |reader: &TableReader<'_>| reader.error(text, "this is not a valid group", GROUP_HELP);
        let keys = match text.chars().next() {
            _ if text.is_empty() || text == "null" => Vec::new(),
            Some('{') if depth < MAX_DEPTH => entries(text).unwrap_or_default(),
            Some('[') => vec![("hosts".into(), text)],
            _ => return Err(invalid(reader)),
        };

        for (key, value) in keys {
            match &*key {
                "hosts" => {
                    for (pattern, variables) in entries(value).ok_or_else(|| invalid(reader))? {
                        // A host that is indented too far becomes a variable of the previous one.
                        reader.note_nested_hosts(&json::members(variables).unwrap_or_default(), variables);
                        self.add_hosts(&pattern, variables, EntryKind::Member(group), reader);
                    }
                }
                "children" => {
                    for (name, text) in entries(value).ok_or_else(|| invalid(reader))? {
                        let child = self.add_child(group, &name);
                        self.add_group(child, text, depth + 1, reader)?;
                    }
                }
                "vars" => {
                    let layout = reader.layout;
                    // `ansible_group_priority` is always needed, because it affects which group's variables win.
                    let must_decode = |name: &str| name == PRIORITY || layout.must_decode(name);
                    let cells =
                        variables(value, must_decode, &mut reader.cell_cache).map_err(|_| invalid(reader))?;
                    for (name, cell) in cells {
                        self.set_variable(group, &name, cell, layout);
                    }
                }
                _ => {
                    reader.remark(value, UNKNOWN_KEY);
                    // Any word of the skipped value may be a host.
                    reader.mark_unparsed(value);
                    // The key too may be a host or a range of hosts without `hosts` above it. The span only gives the
                    // line for the message.
                    reader.unparsed.add_pattern(&key, Span::of(value, reader.text));
                }
            }
        }
        Ok(())
    }
}
