//! A file with one row for each server: CSV, YAML or JSON. Keys match in any case.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::path::Path;

use quartermaster_kit::provider::{Limits, Value};
use quartermaster_kit::text::escape_bounded;
use quartermaster_runtime::config::yaml::{self, YamlNode, YamlValue};
use quartermaster_runtime::config::{Faults, SettingType as _, Severity, TextPosition};

use super::file::{parse_yaml, read_text};
use super::reply::scalar_text;
use super::spreadsheet::Spreadsheet;

/// Maximum size of the file, in bytes.
const MAX_FILE: u64 = 64 << 20;
/// Maximum number of values in YAML and JSON.
const MAX_VALUES: usize = 2_000_000;
/// Further errors in a table are not reported.
const MAX_ERRORS: usize = 20;
/// Without `lookup.column`, the first of these columns has the keys.
pub(super) const KEY_COLUMNS: [&str; 7] =
    ["identity", "fqdn", "hostname", "host name", "host", "server", "name"];

/// A problem in a table: its line, what it is, and what to do.
pub(super) struct TableError(pub usize, pub String, pub &'static str);

#[derive(Default)]
pub(super) struct Table {
    /// The line and the JSON of each row, which needs a fraction of the memory of its value.
    rows: HashMap<Box<str>, (usize, Box<str>)>,
    /// `None` if rows may differ.
    columns: Option<Vec<String>>,
    errors: Vec<TableError>,
}

impl Table {
    /// `column` has the keys. `wanted` are the columns that rules refer to.
    pub(super) fn read(
        file: &Path,
        column: Option<&str>,
        wanted: &BTreeSet<String>,
        faults: &mut Faults,
    ) -> Option<Self> {
        let (text, mut table) = (read_text(file, MAX_FILE, faults)?, Self::default());
        let ending = file.extension().unwrap_or_default().to_ascii_lowercase();
        if ["yaml", "yml", "json"].iter().any(|known| ending == *known) {
            let mut root = parse_yaml(file, &text, yaml::parse_up_to(&text, MAX_VALUES), faults)?;
            root.keep_as_written(&text);
            table.add_document(root, column);
        } else {
            match Spreadsheet::open(&text, column, wanted) {
                Ok(sheet) => {
                    table.columns = Some(sheet.columns());
                    sheet.each_row(|row| table.add(row));
                }
                Err(error) => table.errors.push(error),
            }
        }
        let is_valid = table.errors.is_empty();
        for TableError(line, what, help) in table.errors.drain(..) {
            let place = TextPosition { line, column: 1, offset: line, length: 0 };
            faults.about_file(Severity::Error, file, Some(place), what, help);
        }
        is_valid.then_some(table)
    }

    pub(super) fn columns(&self) -> Option<Vec<&str>> {
        self.columns.as_ref().map(|columns| columns.iter().map(String::as_str).collect())
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &str> {
        self.rows.keys().map(AsRef::as_ref)
    }

    /// Null if there is none.
    pub(super) fn row(&self, key: &str) -> Value {
        let row = self.rows.get(normal(key).as_str());
        row.and_then(|(_, json)| Value::from_json(json, &Limits::PROVIDER).ok()).unwrap_or_default()
    }

    /// Adds a row with its line and key, or its error.
    fn add(&mut self, row: Result<(usize, String, Value), TableError>) {
        let added = row.and_then(|(line, key, row)| match self.rows.entry(normal(&key).into()) {
            Entry::Vacant(free) => {
                free.insert((line, row.to_json().into()));
                Ok(())
            }
            Entry::Occupied(first) => {
                let what =
                    format!("lines {} and {line} are both for {}", first.get().0, escape_bounded(&key, 255));
                Err(TableError(line, what, "remove one of the two"))
            }
        });
        self.errors.extend(added.err().filter(|_| self.errors.len() < MAX_ERRORS));
    }

    /// Either a map from keys to rows, or a list of rows.
    fn add_document(&mut self, root: YamlNode, column: Option<&str>) {
        const HELP: &str = "write a map from names to rows, or a list of rows; a row is a map";
        let row = |line: usize, node: YamlNode| match node.value {
            YamlValue::Null => Ok(Value::empty()),
            YamlValue::Map(_) => Ok(Value::read("", node, &mut Faults::default()).unwrap_or_default()),
            other => Err(TableError(line, format!("this row is {}", other.kind()), HELP)),
        };
        match root.value {
            YamlValue::Map(entries) => {
                for (key, node) in entries {
                    self.add(row(key.place.line, node).map(|row| (key.place.line, key.text, row)));
                }
            }
            YamlValue::List(items) => {
                for node in items {
                    let line = node.place.line;
                    self.add(row(line, node).and_then(|row| match key_of(&row, column) {
                        Some(key) => Ok((line, key, row)),
                        None => Err(TableError(
                            line,
                            "this row has no name".to_owned(),
                            "add `name`, or set `lookup.column`",
                        )),
                    }));
                }
            }
            other => {
                self.errors.push(TableError(root.place.line, format!("the file is {}", other.kind()), HELP));
            }
        }
    }
}

fn key_of(row: &Value, column: Option<&str>) -> Option<String> {
    let member = |wanted: &str| row.as_object()?.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted));
    scalar_text(column.map_or_else(|| KEY_COLUMNS.into_iter().find_map(member), member)?.1)
}

fn normal(key: &str) -> String {
    key.trim().to_lowercase()
}
