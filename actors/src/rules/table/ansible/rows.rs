//! Builds the row of a host in an Ansible inventory, for the lookup of one server and for the audit of all rows when
//! the file is read. Variables are applied in Ansible's order of precedence, and later ones replace earlier ones.
//!
//! A row shares its *cells* (values) with the groups and files that define them, so a large variable adds nothing to
//! the work for each host of its group. It is only copied when a server is looked up.
//!
//! From the lowest precedence to the highest, a host's variables come from:
//!
//! 1. its groups in the inventory file, ordered by depth, priority and name;
//! 2. the same groups in `group_vars`;
//! 3. the port in `name:port`, and each place in the inventory file that lists the host;
//! 4. `host_vars`.
//!
//! Only the variables that a rule names are audited. The others are kept if a rule uses the row as a whole.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use quartermaster_kit::provider::Value;
use quartermaster_kit::text::escape_bounded;

use super::variables::Variables;
use super::{ALL, AnsibleInventory, Group, UNGROUPED};
use crate::rules::table::decoded::{CellCache, DecodedCell, DecodedCells, into_members};
use crate::rules::table::document::add_lower_case;
use crate::rules::table::index::{Entry, EntryKind};
use crate::rules::table::{Table, TableError};

const GROUP_NAMES: &str = "group_names";

/// What a host gets from its groups.
#[derive(Clone)]
struct Inheritance {
    cells: DecodedCells,
    /// Ansible's variable `group_names`. `None` in an audit, unless a rule names it.
    group_names: Option<Arc<DecodedCell>>,
}

/// Builds the rows of one table.
pub(in crate::rules::table) struct HostRows<'t> {
    inventory: &'t AnsibleInventory,
    table: &'t Table,
    includes_all_variables: bool,
    /// A cache, keyed by the set of groups that list a host.
    inherited: HashMap<BTreeSet<u32>, Inheritance>,
    cell_cache: CellCache<'t>,
}

impl<'t> HostRows<'t> {
    /// A builder for auditing many hosts. Its rows only need the variables that the rules refer to.
    pub(crate) fn for_audit(inventory: &'t AnsibleInventory, table: &'t Table) -> Self {
        Self {
            inventory,
            table,
            includes_all_variables: false,
            inherited: HashMap::new(),
            cell_cache: CellCache::default(),
        }
    }

    /// The row of a server. `entries` are all places that list it, and `first` is the first of them.
    pub(crate) fn look_up(
        inventory: &'t AnsibleInventory,
        table: &'t Table,
        first: &Entry,
        entries: &[&Entry],
    ) -> Result<Value, TableError> {
        let cells = Self { includes_all_variables: true, ..Self::for_audit(inventory, table) }
            .cells(first, entries)?;
        Ok(into_members(cells).into())
    }

    /// The variables of one host, with Ansible's own `group_names` and `inventory_hostname`. The arguments are those of
    /// `look_up`.
    pub(crate) fn cells(&mut self, first: &Entry, entries: &[&Entry]) -> Result<DecodedCells, TableError> {
        let table = self.table;
        let host = table.index.key(first);

        let Inheritance { mut cells, group_names } = self.inheritance(listed_groups(entries));
        self.add_own_variables(&mut cells, first, entries)?;

        // We neither render templates nor decrypt, so a rule that reads such a variable would get a wrong
        // value.
        let unresolved =
            cells.iter().find(|(name, cell)| cell.needs_ansible && table.layout.rules_read(name));
        if let Some((name, _)) = unresolved {
            let what = format!("`{}` of this host is a template or encrypted", escape_bounded(name, 60));
            return Err(table.error(first, what, "use plain values for the variables that the rules read"));
        }

        cells.extend(group_names.map(|names| (GROUP_NAMES.to_owned(), names)));
        cells.insert("inventory_hostname".to_owned(), DecodedCell::plain(host.into()));
        // This lets `row.site` find the variable `Site`.
        add_lower_case(&mut cells, &table.layout);
        Ok(cells)
    }

    fn inheritance(&mut self, listed: BTreeSet<u32>) -> Inheritance {
        if let Some(known) = self.inherited.get(&listed) {
            return known.clone();
        }

        let groups = self.inventory.with_ancestors(&listed);
        let mut cells = DecodedCells::new();
        let in_file = groups.iter().map(|group| &group.variables);
        for variables in in_file.chain(groups.iter().map(|group| &group.from_vars_files)) {
            self.add(&mut cells, variables);
        }

        let needs_names = self.includes_all_variables || self.table.layout.rules_read(GROUP_NAMES);
        let inheritance = Inheritance { cells, group_names: needs_names.then(|| names_of(&groups)) };
        self.inherited.insert(listed, inheritance.clone());
        inheritance
    }

    /// Adds the variables that are set for the host itself, which replace those of its groups in `cells`.
    fn add_own_variables(
        &mut self,
        cells: &mut DecodedCells,
        first: &Entry,
        entries: &[&Entry],
    ) -> Result<(), TableError> {
        let Self { inventory, table, includes_all_variables, .. } = *self;
        let host = table.index.key(first);

        if let Some(port) = inventory.ports.get(host) {
            cells.insert("ansible_port".to_owned(), DecodedCell::plain((*port).into()));
        }

        let must_decode = |name: &str| {
            if includes_all_variables {
                table.layout.must_decode(name)
            } else {
                table.layout.rules_read(name)
            }
        };
        for entry in entries {
            let failed = |defect| table.defect(entry, defect);
            if let Some(of_range) = inventory.ranges.get(&entry.row) {
                self.add(cells, of_range.as_ref().map_err(|defect| failed(*defect))?);
            } else {
                let text = entry.row.within(&table.text);
                cells.extend(
                    inventory.host_variables(text, must_decode, &mut self.cell_cache).map_err(failed)?,
                );
            }
        }

        match inventory.from_vars_files.get(host) {
            Some(Some(variables)) => self.add(cells, variables),
            Some(None) => {
                let help = "`quartermaster check` shows why";
                return Err(table.error(first, "the `host_vars` of this host cannot be read", help));
            }
            None => {}
        }
        Ok(())
    }

    fn add(&self, cells: &mut DecodedCells, variables: &Variables) {
        cells.extend(variables.read_by_rules.clone());
        if self.includes_all_variables {
            cells.extend(variables.not_read_by_rules.clone());
        }
    }
}

/// The numbers of the groups that list the host, except for `all` and `ungrouped`.
fn listed_groups(entries: &[&Entry]) -> BTreeSet<u32> {
    let listed = entries.iter().filter_map(|entry| match entry.kind {
        EntryKind::Member(group) if group > UNGROUPED => Some(group),
        _ => None,
    });
    listed.collect()
}

fn names_of(groups: &[&Group]) -> Arc<DecodedCell> {
    let names: BTreeSet<_> =
        groups.iter().map(|group| group.name.as_str()).filter(|name| *name != "all").collect();
    DecodedCell::plain(names.into_iter().map(Value::from).collect())
}

impl AnsibleInventory {
    /// All groups of a host that is listed in these. Variables of later ones take precedence.
    fn with_ancestors(&self, listed: &BTreeSet<u32>) -> Vec<&Group> {
        let mut pending: Vec<u32> = listed.iter().copied().collect();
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
}
