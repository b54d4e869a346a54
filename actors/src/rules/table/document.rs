//! Finds the rows in a JSON inventory, for `Table::parse`. They may be a list, a mapping from keys to rows, or one of
//! these inside a *page*, the object in which an API wraps its results.
//!
//! Rows are added to the table's index as slices of the text, and [`row`] decodes one when its server needs it.
//!
//! A row with a defect is indexed too, so that its server gets an error and doesn't count as unknown.
//!
//! YAML is converted to JSON before it gets here, so this file also handles the typical mistakes in YAML. A *key* is
//! the value by which a row is found, usually a server's name. It is in the column `layout.column`, or else in the
//! first of the usual `KEY_COLUMNS` that the row has.

use std::borrow::Cow;
use std::collections::BTreeMap;

use quartermaster_kit::provider::Value;

use super::decoded::{CellCache, DecodedCell, DecodedCells, into_members};
use super::index::{EntryKind, RowDefect, Span};
use super::json::{self, Member, Repeats};
use super::page::{self, Page};
use super::spreadsheet::is_host_name;
use super::{KEY_COLUMNS, TableError, TableFormat, TableLayout, TableReader};

const SHAPE_HELP: &str =
    "write a map from names to rows or a list of rows, or set `lookup.rows` to their path";

impl<'t> TableReader<'t> {
    /// Adds the rows of one top-level value. The text has `document_count` of these: several for JSON Lines or for
    /// pages that were appended to each other.
    pub(super) fn add_document(
        &mut self,
        document: &'t str,
        document_count: usize,
    ) -> Result<(), TableError> {
        let Some(object) = json::members(document) else { return self.add_rows(document) };

        // `found` is the path and the text of the rows within a page. The section `lookup` can rule out a page: with
        // the format `row` the object is one row, and with the path `.` it holds the rows directly.
        let found = match self.layout.rows.as_deref() {
            _ if self.layout.format == Some(TableFormat::Row) => None,
            Some(".") => return self.add_rows(document),
            Some(path) => {
                let missing = || {
                    self.error(
                        document,
                        format!("the inventory data has no `{path}`"),
                        "correct `lookup.rows`",
                    )
                };
                let rows = json::at(&object, path).ok_or_else(missing)?;
                Some((path.split('.').map(str::to_owned).collect(), rows))
            }
            None => page::find_rows(&object, self.layout),
        };

        if let Some((path, rows)) = found {
            if page::is_failed_page(&object) {
                return Err(self.error(
                    document,
                    "the inventory reports an error",
                    "check the log of the inventory service",
                ));
            }
            // The page says whether the API has further rows.
            self.page = Some(Page::new(&object, path, rows, self.layout));
            return self.add_rows(rows);
        }

        // The object is not a page. So it is one row of several, the HTTP response for one key, or a file's map of
        // rows.
        match self.http_lookup_key {
            _ if document_count > 1 => self.add_row(None, document),
            Some(key) => self.add_response(key, document, &object)?,
            None => self.add_map(document, &object),
        }
        Ok(())
    }

    /// Adds an HTTP response that is a single object, as the row of the requested `key`. Fails if the object may
    /// instead be the API's way of saying "not found".
    fn add_response(
        &mut self,
        key: &str,
        document: &'t str,
        object: &[Member<'t>],
    ) -> Result<(), TableError> {
        if self.layout.format != Some(TableFormat::Row) && page::may_mean_not_found(object, self.layout) {
            let help = "set `lookup.rows` to the path of the rows, or `lookup.format: row` if this is a row";
            return Err(self.error(
                document,
                "the data does not look like a server's row, and may mean that the server was not found",
                help,
            ));
        }

        // If the rules name the column of keys, go by that, so that the row of another server doesn't match.
        let has_own_key = self.layout.column.is_some() && self.key_of(object).is_some();
        self.add_row(if has_own_key { None } else { Some(key) }, document);
        Ok(())
    }

    /// Adds a list of rows, or a map from keys to rows. `null` stands for no rows.
    fn add_rows(&mut self, rows: &'t str) -> Result<(), TableError> {
        if let Some(items) = json::items(rows) {
            for row in items {
                self.add_row(None, row);
            }
        } else if let Some(object) = json::members(rows) {
            self.add_map(rows, &object);
        } else if rows != "null" {
            return Err(self.error(rows, "the rows are not a JSON object or list", SHAPE_HELP));
        }
        Ok(())
    }

    /// Adds an object that is either a map from keys to rows, or a single row.
    fn add_map(&mut self, map: &'t str, object: &[Member<'t>]) {
        // PowerShell writes a list of one row as that row. In a real map of rows, most values are objects.
        let rows = object.iter().filter(|(_, json)| json.starts_with('{')).count();
        // An HTTP lookup asks for one key, so a single row is likely then.
        let may_be_row = self.http_lookup_key.is_some() || rows * 2 < object.len();
        if may_be_row && self.key_of(object).is_some() {
            return self.add_row(None, map);
        }

        for (key, row) in object {
            self.add_row(Some(key), row);
        }
    }

    /// Audits and indexes one row. Without `key`, the key is taken from the row's own key column.
    fn add_row(&mut self, key: Option<&str>, row: &'t str) {
        self.row_count += 1;
        self.last_row = Span::of(row, self.text);

        let Some(object) = json::members(row) else {
            // A bare name in a YAML map has the value null, and is a valid row without cells. Any other value
            // is a defect. In a list, its own text is the only hint of the server that it was meant for.
            let kind = if row == "null" { EntryKind::Row } else { EntryKind::Defect(RowDefect::NotAMap) };
            let own_key = json::scalar(row);
            return self.add(key.or(own_key.as_deref()).unwrap_or_default(), row, kind);
        };

        let kind = match cells_read_by_rules(&object, self.layout, &mut self.cell_cache) {
            Ok(cells) => {
                // Collect warnings about values that the rules may misread.
                self.audit.audit_row(&cells, self.last_row, self.layout);
                EntryKind::Row
            }
            Err(defect) => EntryKind::Defect(defect),
        };

        self.note_nested_hosts(&object, row);
        match key {
            Some(key) => self.add(key, row, kind),
            None => self.add_under_own_key(row, &object, kind),
        }
    }

    /// Notes fields that look like hosts, because a YAML row that is indented too far becomes a field of the previous
    /// row.
    pub(super) fn note_nested_hosts(&mut self, members: &[Member<'_>], row: &str) {
        for (name, json) in members {
            if (json.starts_with('{') || *json == "null") && is_host_name(name) {
                self.unparsed.add_pattern(name, Span::of(row, self.text));
            }
        }
    }

    /// Indexes a row under the value in its key column.
    ///
    /// Without its dash, a row of YAML becomes a part of the one before it. That row then has several keys, and is
    /// added as defective under each of them.
    fn add_under_own_key(&mut self, row: &'t str, object: &[Member<'t>], kind: EntryKind) {
        let (column, key) = self.key_of(object).unwrap_or_default();
        let named = object.iter().filter(|(name, _)| !column.is_empty() && name.eq_ignore_ascii_case(column));
        let conflicting_keys: Vec<_> =
            named.filter_map(|(_, json)| json::scalar(json)).filter(|other| *other != key).collect();

        // If the row has several of the usual key columns, we may have guessed the wrong one. A server that is only
        // named in another one must not count as unknown.
        let is_guessed = self.layout.column.is_none();
        for other in KEY_COLUMNS.into_iter().filter(|other| is_guessed && *other != column) {
            if let Some(cell) = json::at(object, other).filter(|cell| cell.starts_with('"')) {
                self.mark_unparsed(cell);
            }
        }

        let kind =
            if conflicting_keys.is_empty() { kind } else { EntryKind::Defect(RowDefect::RepeatedMember) };
        for key in conflicting_keys.iter().chain([&key]) {
            self.add(key, row, kind);
        }
    }

    /// The column with the key, and the key.
    fn key_of(&self, row: &[Member<'t>]) -> Option<(&'t str, Cow<'t, str>)> {
        let cell = |column: &'t str| Some((column, json::at(row, column)?));
        let (column, key) = match &self.layout.column {
            Some(column) => cell(column),
            None => KEY_COLUMNS.into_iter().find_map(cell),
        }?;
        Some((column, json::scalar(key)?))
    }
}

/// As in CSV, the cells also have their names in lower case.
fn cells_read_by_rules<'t>(
    row: &[Member<'t>],
    layout: &TableLayout,
    cell_cache: &mut CellCache<'t>,
) -> Result<DecodedCells, RowDefect> {
    let mut cells = DecodedCells::new();
    for member in row.iter().filter(|(name, _)| layout.rules_read(name)) {
        let (name, _) = member;
        // It is a defect if an object within the cell has different values for one name.
        let cell = cell_cache
            .get_or_decode(member, |text| json::value(text, Repeats::Refuse).map(DecodedCell::plain))?;
        if cells.get(&**name).is_some_and(|earlier| earlier.value != cell.value) {
            return Err(RowDefect::RepeatedMember);
        }
        cells.insert(name.to_string(), cell);
    }

    add_lower_case(&mut cells, layout);
    Ok(cells)
}

/// Copies the cells that rules refer to under their names in lower case, so that `row.site` finds `Site`.
pub(super) fn add_lower_case<T: Clone>(cells: &mut BTreeMap<String, T>, layout: &TableLayout) {
    for wanted in &layout.read_columns {
        if !cells.contains_key(wanted)
            && let Some((_, value)) = cells.iter().find(|(name, _)| name.trim().to_lowercase() == *wanted)
        {
            cells.insert(wanted.clone(), value.clone());
        }
    }
}

/// Decodes a row. Anything but an object, such as the null of a bare name, gives a row without cells.
pub(super) fn row(text: &str, layout: &TableLayout) -> Result<Value, RowDefect> {
    // Aliases of YAML can make a row huge, and cells that nobody reads must not fail their server. So only the cells
    // that rules refer to are decoded, unless the rules use the row as a whole (`reads_whole_row`).
    if text.len() > json::MAX_VALUE && !layout.reads_whole_row {
        let members = json::members(text).unwrap_or_default();
        let cells = cells_read_by_rules(&members, layout, &mut CellCache::default())?;
        return Ok(into_members(cells).into());
    }

    // `cells_read_by_rules` has already refused conflicting repetitions in the cells that rules read.
    let Value::Object(mut cells) = json::value(text, Repeats::LastCounts)? else { return Ok(Value::empty()) };
    add_lower_case(&mut cells, layout);
    Ok(cells.into())
}
