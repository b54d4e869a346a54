//! Reads columns of the inventory for selectors such as `row.role=db`, which `preflight/rows.rs` evaluates.
//!
//! The loaded inventory only decodes and checks the columns that the rules read. So it is opened again, as if the rules
//! read the selected columns too, and a cell that a rule could not use is an error here as well. That copy is only
//! used if it comes from the same files as the loaded one.

use std::collections::BTreeSet;
use std::sync::Arc;

use quartermaster_common::suggest::near;
use quartermaster_common::text::chain;
use quartermaster_common::threads::spawn_blocking;
use quartermaster_kit::provider::{Members, Segment, Value};
use quartermaster_proto::helper::HelperInput;
use quartermaster_providers::steps::{Scope, StepReference, StepTemplate};

use super::lookup::RowLookup;
use super::reply::scalar_text;
use super::table::CellAudit;
use super::{EMPTY_PAGE, Rules};
use crate::model::{SelectionError, Selectors};

/// The inventory, opened for the columns of some selectors.
pub(crate) struct ColumnReader(RowLookup);

impl Rules {
    /// Fails if the inventory is a file in which no row has one of the selected columns.
    pub(crate) async fn column_reader(&self, selectors: &Selectors) -> Result<ColumnReader, SelectionError> {
        let reload_count = self.reload_count().await;
        let set = self.active_set();
        let sources = Arc::clone(&self.sources);
        let selectors = selectors.clone();

        let open = move || {
            let lookup = set.lookup.as_ref().ok_or(SelectionError::NoInventory)?;
            let selected: Vec<_> = selectors.columns().flat_map(references_to).collect();
            let audit = CellAudit::of(set.templates().chain(&sources.steps).chain(&selected));

            let reader = ColumnReader(lookup.reopen(audit).map_err(SelectionError::InventoryUnavailable)?);
            reader.check_columns(&selectors).map(|()| reader)
        };
        let opened = spawn_blocking(open).await;

        if let Some(why) = self.unapplied().await {
            return Err(SelectionError::InventoryUnavailable(why));
        }
        if self.reload_count().await != reload_count {
            return Err(SelectionError::InventoryUnavailable("it has just changed, so try again".to_owned()));
        }
        opened.map_err(|error| SelectionError::InventoryUnavailable(error.to_string()))?
    }
}

/// The cells that a column may stand for. `os.family` is a cell with that name, or a part of the cell `os`.
fn references_to(column: &str) -> impl Iterator<Item = StepTemplate> {
    splits(column).map(|(cell, _)| {
        let path = ["row".to_owned(), cell.to_lowercase()].map(Segment::Key).into();
        StepTemplate::Reference(StepReference { path })
    })
}

/// Each way to split a path into the name of a field and the path below it, the longest name first.
fn splits(path: &str) -> impl Iterator<Item = (&str, &str)> {
    let at_dots = path.rmatch_indices('.').filter_map(|(at, _)| Some((path.get(..at)?, path.get(at + 1..)?)));
    std::iter::once((path, "")).chain(at_dots.filter(|(_, below)| !below.is_empty()))
}

impl ColumnReader {
    /// What the lookup key reads.
    pub(crate) fn key_references(&self) -> Vec<&StepReference> {
        self.0.key.references()
    }

    pub(crate) const fn is_over_http(&self) -> bool {
        self.0.is_over_http()
    }

    /// The server's row. `None` if the inventory doesn't list the server.
    pub(crate) async fn row(&self, input: &HelperInput) -> Result<Option<InventoryRow>, String> {
        let paths = self.key_references().into_iter().filter_map(|reference| reference.below("server"));
        let server = input.server_value(&input.inventory, paths).map_err(|error| chain(&error))?;
        let scope = Scope::known(Members::from([
            ("server".to_owned(), server),
            ("machine".to_owned(), input.machine.clone().unwrap_or_default().value()),
        ]));

        let mut found = self.0.roots(&scope).await.map_err(|failure| chain(&failure.error))?;
        let is_empty_page = found.get(EMPTY_PAGE).and_then(Value::as_bool) == Some(true);
        Ok(found.remove("row").filter(|row| !row.is_null() && !is_empty_page).map(InventoryRow))
    }

    fn check_columns(&self, selectors: &Selectors) -> Result<(), SelectionError> {
        let Some(rows) = self.0.rows() else { return Ok(()) };

        let mut search = ColumnSearch::new(selectors);
        for row in rows.filter_map(|(_, row)| row.ok()) {
            search.add(&InventoryRow(row));
            if search.missing.is_empty() {
                break;
            }
        }
        search.finish()
    }
}

/// Finds out whether each selected column is in any row.
pub(crate) struct ColumnSearch {
    missing: BTreeSet<String>,
    /// The columns of the first row, for a suggestion.
    examples: Vec<String>,
}

impl ColumnSearch {
    pub(crate) fn new(selectors: &Selectors) -> Self {
        Self { missing: selectors.columns().map(str::to_owned).collect(), examples: Vec::new() }
    }

    pub(crate) fn add(&mut self, InventoryRow(row): &InventoryRow) {
        self.missing.retain(|column| values_at(row, column).is_none());
        if self.examples.is_empty() {
            self.examples.extend(row.as_object().into_iter().flat_map(Members::keys).cloned());
        }
    }

    pub(crate) fn finish(mut self) -> Result<(), SelectionError> {
        let Some(name) = self.missing.pop_first() else { return Ok(()) };
        let similar = near(&name, self.examples.iter().map(String::as_str)).map(str::to_owned);
        Err(SelectionError::UnknownColumn { name, similar })
    }
}

pub(crate) struct InventoryRow(Value);

impl InventoryRow {
    /// Whether the row passes the selectors of columns. The error has no values, which may be secret.
    pub(crate) fn matches(&self, selectors: &Selectors) -> Result<bool, String> {
        let mut matches_all = true;
        for selector in selectors.all() {
            let Some(column) = selector.column() else { continue };

            let values = values_at(&self.0, column).unwrap_or_default();
            let texts: Option<Vec<_>> = values.into_iter().map(scalar_text).collect();
            let texts = texts.ok_or_else(|| {
                format!("`row.{column}` has fields instead of a value: select one, as in `row.{column}.name`")
            })?;
            matches_all &= selector.matches(texts.iter().map(String::as_str));
        }
        Ok(matches_all)
    }
}

/// The values at this path, without nulls. A list stands for each of its items. `None` if the path doesn't exist.
fn values_at<'v>(value: &'v Value, path: &str) -> Option<Vec<&'v Value>> {
    match value {
        Value::List(items) => {
            let found: Vec<_> = items.iter().filter_map(|item| values_at(item, path)).collect();
            (path.is_empty() || !found.is_empty()).then(|| found.concat())
        }
        Value::Null if path.is_empty() => Some(Vec::new()),
        _ if path.is_empty() => Some(vec![value]),
        Value::Object(fields) => {
            splits(path).find_map(|(name, below)| values_at(field(fields, name)?, below))
        }
        _ => None,
    }
}

/// The field with this name, or else with this name in another case.
fn field<'v>(fields: &'v Members, name: &str) -> Option<&'v Value> {
    fields.get(name).or_else(|| {
        let name = name.to_lowercase();
        fields.iter().find(|(other, _)| other.trim().to_lowercase() == name).map(|(_, value)| value)
    })
}

#[cfg(test)]
mod tests {
    use quartermaster_kit::provider::Limits;

    use super::*;

    /// The loaded inventory drops the variables that no rule reads, and doesn't check them.
    #[tokio::test]
    async fn ansible_variables_are_read_although_no_rule_needs_them() {
        let directory = tempfile::tempdir().unwrap();
        let inventory = "[web]\nweb1\nweb2 role=db\nweb3 role='{{ other }}'\n[web:vars]\nrole=web\n";
        std::fs::write(directory.path().join("hosts.ini"), inventory).unwrap();
        let path = directory.path().join("rules.yaml");
        std::fs::write(&path, "lookup: {file: hosts.ini}\nrules: [{defer: later}]\n").unwrap();
        let rules = Rules::open(&path, crate::rules::RulesSite::default()).0.unwrap();

        let selectors =
            Selectors::parse(&["row.role!=db".to_owned(), "row.group_names=web".to_owned()]).unwrap();
        let reader = rules.column_reader(&selectors).await.unwrap();
        for (name, expected) in
            [("web1", Ok(Some(true))), ("web2", Ok(Some(false))), ("web3", Err(())), ("web4", Ok(None))]
        {
            let row = reader.row(&HelperInput { identity: name.to_owned(), ..HelperInput::default() }).await;
            assert_eq!(
                row.map(|row| Some(row?.matches(&selectors).unwrap())).map_err(drop),
                expected,
                "{name}"
            );
        }
    }

    #[test]
    fn cells_match_as_text_in_any_shape() {
        let row = r#"{"Role": "db", "port": 80, "active": true, "rack": null, "os.family": "Debian",
            "site": {"slug": "ams"}, "tags": [{"name": "a"}, {"name": "b"}], "groups": ["x", "y"], "none": []}"#;
        let row = InventoryRow(Value::from_json(row, &Limits::PROVIDER).unwrap());
        let matches = |text: &str| row.matches(&Selectors::parse(&[text.to_owned()]).unwrap());

        for selector in
            "role=db port=80 active=true rack= os.family=Debian site.slug=ams tags.name=b groups=x none= other="
                .split(' ')
        {
            assert_eq!(matches(&format!("row.{selector}")), Ok(true), "{selector}");
            assert_eq!(matches(&format!("row.{}", selector.replace('=', "!="))), Ok(false), "{selector}");
        }
        for selector in ["role=DB", "role=d", "groups=z", "rack=null", "other=a"] {
            assert_eq!(matches(&format!("row.{selector}")), Ok(false), "{selector}");
        }
        assert!(matches("row.site!=ams").is_err());
    }
}
