//! Lets the rules look servers up in Ansible's inventories. The row of a host has its variables as
//! `ansible-inventory --host` shows them.
//!
//! `ini` and `tree` read groups and hosts, whose names can be `patterns`. `folders` adds `group_vars` and
//! `host_vars`, and `literal` gives values their types.

mod folders;
mod ini;
mod literal;
mod patterns;
mod tree;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use quartermaster_kit::provider::{Members, Value};
use quartermaster_kit::text::escape_bounded;

pub(super) use self::ini::has_sections;
pub(super) use self::tree::{is_inventory, is_yaml, to_json};
use super::document::add_lower_case;
use super::index::{Entry, EntryKind, RowDefect, Span, narrow};
use super::{Reading, Remark, Table, TableError};
use crate::rules::reply::scalar_text;

// The numbers of the groups that always exist.
const ALL: u32 = 0;
const UNGROUPED: u32 = 1;
const PRIORITY: &str = "ansible_group_priority";
/// Of a group that doesn't set it.
const DEFAULT_PRIORITY: i64 = 1;
/// Maximum nesting of groups.
const MAX_DEPTH: usize = 64;
/// Maximum number of hosts that all ranges together add.
// limit: an inventory: Ansible's ranges may add {} hosts
const MAX_EXPANDED: usize = 1_000_000;
const INVALID_HOST: Remark = (
    "this is not a host or a range of hosts, so it is skipped",
    "write `web1` or `web[01:20]`, for at most a million hosts",
);

#[derive(Default)]
struct Group {
    name: String,
    parents: BTreeSet<u32>,
    /// The longest way to `all`.
    depth: usize,
    /// Among groups of the same depth, the variables of the higher priority win.
    priority: i64,
    variables: Members,
    /// From `group_vars`.
    from_folder: Members,
}

/// The groups of an inventory. Its hosts are in the index of the [`Table`], once for each place that lists
/// them.
#[derive(Default)]
pub(super) struct AnsibleInventory {
    groups: BTreeMap<u32, Group>,
    /// The number of each group, by its name.
    numbers: HashMap<String, u32>,
    /// The ports of hosts that are written as `name:port`.
    ports: HashMap<String, u64>,
    /// From `host_vars`. `None` if a file of the host cannot be read.
    from_folder: HashMap<String, Option<Members>>,
    /// How many hosts ranges have added so far.
    expanded: usize,
    is_ini: bool,
    /// The output of `--list`, which includes the variables from folders.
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
        let next = narrow(self.numbers.len());
        let number = *self.numbers.entry(name.to_owned()).or_insert(next);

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

    fn add_child(&mut self, parent: u32, name: &str) -> u32 {
        let child = self.intern_group(name);
        self.groups.entry(child).or_default().parents.insert(parent);
        child
    }

    fn set_variable(&mut self, group: u32, name: &str, value: Value) {
        let group = self.groups.entry(group).or_default();
        if name == PRIORITY {
            group.priority =
                scalar_text(&value).and_then(|text| text.parse().ok()).unwrap_or(DEFAULT_PRIORITY);
        } else {
            group.variables.insert(name.to_owned(), value);
        }
    }

    /// `row` is the slice of the text that has the variables of these hosts.
    fn add_hosts(&mut self, pattern: &str, row: &str, kind: EntryKind, reading: &mut Reading<'_>) {
        let (pattern, port) = patterns::split_port(pattern);
        let Some(hosts) = patterns::expand(pattern, MAX_EXPANDED.saturating_sub(self.expanded)) else {
            reading.unread.add_pattern(pattern, Span::of(row, reading.text));
            return reading.remark(row, INVALID_HOST);
        };

        self.expanded += hosts.len().saturating_sub(1);
        for host in hosts {
            reading.add(&host, row, kind);
            if let Some(port) = port {
                self.ports.entry(host).or_insert(port);
            }
        }
    }

    /// Puts each group one level below its deepest parent, until nothing changes. With a loop, that never
    /// happens.
    fn with_depths(mut self) -> Result<Self, TableError> {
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
            "its groups contain each other, or are nested too deeply",
            "correct their `children`",
        ))
    }

    /// The groups of a host with their ancestors. Variables of later ones take precedence.
    fn groups_of(&self, entries: &[&Entry]) -> Vec<&Group> {
        let listed = entries.iter().filter_map(|entry| match entry.kind {
            EntryKind::Member(group) if group > UNGROUPED => Some(group),
            _ => None,
        });
        let mut pending: Vec<u32> = listed.collect();
        if pending.is_empty() {
            pending.push(UNGROUPED);
        }

        let mut numbers = BTreeSet::from([ALL]);
        while let Some(number) = pending.pop() {
            if numbers.insert(number) {
                pending.extend(self.groups.get(&number).into_iter().flat_map(|group| &group.parents));
            }
        }

        let mut groups: Vec<_> = numbers.iter().filter_map(|number| self.groups.get(number)).collect();
        groups.sort_by_key(|&group| (group.depth, group.priority, &group.name));
        groups
    }

    /// Builds the row of a host. `entries` are all places that list it, and `first` is the first of them. Only the
    /// variables that `keeps` selects are copied.
    pub fn row(
        &self,
        table: &Table,
        first: &Entry,
        entries: &[&Entry],
        keeps: impl Fn(&str) -> bool,
    ) -> Result<Value, TableError> {
        let host = table.index.key(first);
        let groups = self.groups_of(entries);

        // In Ansible's order of precedence: later variables replace earlier ones.
        let mut row = Members::new();
        let of_groups = groups.iter().flat_map(|group| &group.variables);
        let shared = of_groups.chain(groups.iter().flat_map(|group| &group.from_folder));
        row.extend(shared.filter(|(name, _)| keeps(name)).map(|(name, value)| (name.clone(), value.clone())));
        row.extend(self.ports.get(host).map(|port| ("ansible_port".to_owned(), (*port).into())));

        for entry in entries {
            let text = entry.row.within(&table.text);
            let own = if self.is_ini {
                ini::host_variables(text).ok_or(RowDefect::HostVariables)
            } else {
                tree::variables(text, &keeps)
            };
            row.extend(own.map_err(|defect| table.defect(entry, defect))?);
        }

        if let Some(from_folder) = self.from_folder.get(host) {
            let Some(variables) = from_folder else {
                let help = "`quartermaster check` shows why";
                return Err(table.error(first, "the `host_vars` of this host cannot be read", help));
            };
            row.extend(variables.clone());
        }

        // We neither render templates nor decrypt, so a rule that reads such a variable would get a wrong
        // value.
        let unresolved = row.iter().find(|(name, value)| table.layout.wants(name) && needs_ansible(value));
        if let Some((name, _)) = unresolved {
            let what = format!("`{}` of this host is a template or encrypted", escape_bounded(name, 60));
            return Err(table.error(first, what, "give variables that the rules read a plain value"));
        }
        for value in row.values_mut() {
            unwrap_unsafe(value);
        }

        let names: BTreeSet<_> =
            groups.iter().map(|group| group.name.as_str()).filter(|name| *name != "all").collect();
        row.insert("group_names".to_owned(), names.into_iter().map(Value::from).collect());
        row.insert("inventory_hostname".to_owned(), host.into());
        // This lets `row.site` find the variable `Site`.
        add_lower_case(&mut row, &table.layout);
        Ok(row.into())
    }
}

/// Whether the real value is only known during a play.
fn needs_ansible(value: &Value) -> bool {
    match value {
        Value::String(text) => text.contains("{{") || text.contains("{%") || is_encrypted(text),
        Value::List(items) => items.iter().any(needs_ansible),
        Value::Object(members) => members.values().any(needs_ansible),
        _ => false,
    }
}

fn is_encrypted(text: &str) -> bool {
    text.starts_with("$ANSIBLE_VAULT;")
}

/// `--list` puts an object around text that comes from inventory plugins.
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
