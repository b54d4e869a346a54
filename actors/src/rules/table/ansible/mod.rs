//! Lets the rules look servers up in an Ansible inventory, as one of the formats of `Table`. The row of a host has
//! its variables as `ansible-inventory --host` shows them. Templates are not rendered and nothing is decrypted, so a
//! host gets an error if a rule reads such a variable.
//!
//! `ini` and `tree` read groups and hosts, whose names can be `patterns`. `vars_directories` adds `group_vars` and
//! `host_vars`, and `literal` gives values their types. `variables` holds what each of these places defines, and
//! `rows` combines that for a host.
//!
//! Hosts are not stored here. `add_hosts` adds them to the table's index, with an entry for each place that lists a
//! host.

mod ini;
mod literal;
mod patterns;
mod rows;
mod tree;
mod variables;
mod vars_directories;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

pub(super) use self::ini::has_sections;
pub(super) use self::rows::HostRows;
pub(super) use self::tree::{is_inventory, is_yaml, to_json};
use self::variables::{Variables, variable_cell};
use super::decoded::{CellCache, DecodedCell, DecodedCells};
use super::index::{EntryKind, RowDefect, Span, saturating_u32};
use super::{Remark, TableError, TableLayout, TableReader};
use crate::rules::reply::scalar_text;

// The numbers of the groups that always exist.
const ALL: u32 = 0;
const UNGROUPED: u32 = 1;
const PRIORITY: &str = "ansible_group_priority";
/// The priority of a group that doesn't set `ansible_group_priority`.
const DEFAULT_PRIORITY: i64 = 1;
/// Maximum nesting of groups.
const MAX_DEPTH: usize = 64;
/// Maximum number of hosts that all ranges together add.
// limit: an inventory: Ansible host ranges may add {} hosts
const MAX_EXPANDED: usize = 1_000_000;
const INVALID_HOST: Remark = (
    "this is not a host or a range of hosts, so it is skipped",
    "write `web1` or `web[01:20]`, for at most a million hosts",
);

#[derive(Default)]
struct Group {
    name: String,
    parents: BTreeSet<u32>,
    /// The length of the longest chain of parents up to `all`.
    depth: usize,
    /// Among groups of the same depth, the variables of the higher priority win.
    priority: i64,
    variables: Variables,
    /// From `group_vars`.
    from_vars_files: Variables,
}

/// The groups of an inventory. Its hosts are in the index of the table, once for each place that lists
/// them.
#[derive(Default)]
pub(super) struct AnsibleInventory {
    groups: BTreeMap<u32, Group>,
    group_numbers: HashMap<String, u32>,
    /// The ports of hosts that are written as `name:port`.
    ports: HashMap<String, u64>,
    /// From `host_vars`. `None` if a file of the host cannot be read.
    from_vars_files: HashMap<String, Option<Variables>>,
    /// The variables of each range of hosts, by their place in the text. Those of a single host are only
    /// decoded when they are needed.
    ranges: HashMap<Span, Result<Variables, RowDefect>>,
    hosts_from_ranges: usize,
    is_ini: bool,
    /// Whether this is the output of `ansible-inventory --list`, which already includes `group_vars` and `host_vars`.
    is_export: bool,
}

impl AnsibleInventory {
    fn new() -> Self {
        let mut inventory = Self::default();
        inventory.intern_group("all");
        inventory.intern_group("ungrouped");
        inventory
    }

    /// Returns the number of a group, and adds the group if it is new.
    fn intern_group(&mut self, name: &str) -> u32 {
        let next = saturating_u32(self.group_numbers.len());
        let number = *self.group_numbers.entry(name.to_owned()).or_insert(next);

        // A group without parents is a child of `all`.
        let depth = match number {
            ALL => 0,
            _ => 1,
        };
        self.groups.entry(number).or_insert_with(|| Group {
            name: name.to_owned(),
            depth,
            priority: DEFAULT_PRIORITY,
            ..Group::default()
        });
        number
    }

    /// Makes the group `name` a child of `parent`, and returns the child's number.
    fn add_child(&mut self, parent: u32, name: &str) -> u32 {
        let child = self.intern_group(name);
        self.groups.entry(child).or_default().parents.insert(parent);
        child
    }

    /// Sets a variable of a group, if the rules need it. `ansible_group_priority` sets the group's priority instead.
    fn set_variable(&mut self, group: u32, name: &str, cell: Arc<DecodedCell>, layout: &TableLayout) {
        let group = self.groups.entry(group).or_default();
        if name == PRIORITY {
            group.priority =
                scalar_text(&cell.value).and_then(|text| text.parse().ok()).unwrap_or(DEFAULT_PRIORITY);
        } else if layout.must_decode(name) {
            group.variables.set(name.to_owned(), cell, layout);
        }
    }

    /// Adds the hosts of a pattern, such as `web[01:20]:2222`, to the index. `row` is the slice of the text that has
    /// their variables, and `kind` has the group that lists them.
    fn add_hosts<'t>(&mut self, pattern: &str, row: &'t str, kind: EntryKind, reader: &mut TableReader<'t>) {
        let (pattern, port) = patterns::split_port(pattern);
        let Some(hosts) = patterns::expand(pattern, MAX_EXPANDED.saturating_sub(self.hosts_from_ranges))
        else {
            // A server that the pattern may mean then gets an error, instead of counting as unknown.
            reader.unparsed.add_pattern(pattern, Span::of(row, reader.text));
            return reader.remark(row, INVALID_HOST);
        };

        // All hosts of a range have the same variables, so these are decoded once, and shared.
        if hosts.len() > 1 {
            let layout = reader.layout;
            let cells = self.host_variables(row, |name| layout.must_decode(name), &mut reader.cell_cache);
            self.ranges.insert(Span::of(row, reader.text), cells.map(|cells| Variables::of(cells, layout)));
        }

        self.hosts_from_ranges += hosts.len().saturating_sub(1);
        for host in hosts {
            reader.add(&host, row, kind);
            if let Some(port) = port {
                self.ports.entry(host).or_insert(port);
            }
        }
    }

    /// Decodes the variables that stand with a host in the inventory. Those that `must_decode` rejects may be missing.
    fn host_variables<'t>(
        &self,
        text: &'t str,
        must_decode: impl Fn(&str) -> bool,
        cell_cache: &mut CellCache<'t>,
    ) -> Result<DecodedCells, RowDefect> {
        if !self.is_ini {
            return tree::variables(text, must_decode, cell_cache);
        }

        let values = ini::host_variables(text).ok_or(RowDefect::HostVariables)?;
        Ok(values.into_iter().map(|(name, value)| (name, variable_cell(value))).collect())
    }

    /// Computes the depth of each group, which decides the precedence of its variables.
    ///
    /// Each round puts every group one level below its deepest parent, until nothing changes. If groups contain each
    /// other, their depths keep growing, so the limit on rounds detects that too.
    fn with_group_depths(mut self) -> Result<Self, TableError> {
        for _ in 0..MAX_DEPTH {
            let depth_of = |group: &Group| {
                let parents = group.parents.iter().filter_map(|parent| self.groups.get(parent));
                parents.map(|parent| parent.depth + 1).max().unwrap_or(group.depth)
            };
            let depths: Vec<_> = self.groups.values().map(depth_of).collect();
            if self.groups.values().map(|group| &group.depth).eq(&depths) {
                return Ok(self);
            }

            for (group, depth) in self.groups.values_mut().zip(depths) {
                group.depth = depth;
            }
        }

        Err(TableError::new(
            1,
            "the inventory's groups contain each other, or are nested too deeply",
            "correct their `children`",
        ))
    }
}
