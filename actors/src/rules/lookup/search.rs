//! Picks a server's row from the pages that `http.rs` has fetched from an inventory. A search for a key may also
//! return similar names, and an inventory that doesn't know a filter may return all of its rows. A response that
//! could be read in several ways is an error, and doesn't make the server count as unknown.
//!
//! Most rules see that row as `row`. Some read the page around it instead, as in `row.results[0]`. They get
//! the first page, changed so that it lists only the matching row.
//!
//! The distinction between an error and an unknown server matters because the rules may shut unknown servers down.

use quartermaster_kit::provider::Value;

use super::FoundRow;
use crate::rules::table::{Page, Table, TableError, TableLayout, Unmatched, is_total, normalize_key};

#[derive(Debug, thiserror::Error)]
pub(super) enum RowSearchError {
    #[error("in the response, {0}")]
    Row(TableError),
    #[error("the response has several rows for this server; keep only one in the inventory")]
    SeveralRows,
    #[error("the response is nested too deeply")]
    TooDeep,
    #[error(
        "the response has {rows}, but no column was found that contains the server's name; set `lookup.column`"
    )]
    UnknownColumn { rows: &'static str },
    #[error(
        "the response is ambiguous: it could be this server's row or a list of other servers; set `lookup.format: \
         row` if it is one row, and otherwise set `lookup.rows` to the path of the list, or set `lookup.column`"
    )]
    Unclear,
}

/// The search of an HTTP inventory for one key. Add each page, and then finish it.
pub(super) struct Search<'a> {
    key: &'a str,
    layout: &'a TableLayout,
    /// The number of rows so far, for any key.
    pub row_count: usize,
    found: Option<Value>,
    /// The key of the first row that has one. While it is `None`, no column of keys was found.
    first_row_key: Option<String>,
    /// Only kept if the rules read the page itself.
    first_page: Option<FirstPage>,
    /// What the first response means if no row matches: that the server is unknown, that the response is itself the
    /// server's row, or either of them (`Unclear`).
    without_match: Unmatched,
    /// The first response as a whole, if it counts as the server's row when no row in it matches.
    response_as_row: Option<Value>,
    /// A part of a response that was not understood, and may be about the server.
    unparsed_error: Option<TableError>,
}

struct FirstPage {
    /// Says where in the response the list of rows is.
    page: Page,
    whole_document: Value,
    /// The last row of the page. Only used if the search returned exactly one row.
    last_row: Value,
}

impl<'a> Search<'a> {
    pub(super) const fn new(key: &'a str, layout: &'a TableLayout) -> Self {
        Self {
            key,
            layout,
            row_count: 0,
            found: None,
            first_row_key: None,
            first_page: None,
            without_match: Unmatched::UnknownServer,
            response_as_row: None,
            unparsed_error: None,
        }
    }

    /// Adds the next response. Until a response has had rows, each one counts as the first.
    pub(super) fn add(&mut self, table: &Table) -> Result<(), RowSearchError> {
        if let Some(row) = table.listed_row(&[self.key]).map_err(RowSearchError::Row)? {
            if self.found.is_some() {
                return Err(RowSearchError::SeveralRows);
            }
            self.found = Some(row);
        }

        if self.unparsed_error.is_none() {
            // This fails if a part that could not be parsed mentions the key.
            self.unparsed_error = table.confirm_absent(&[self.key]).err();
        }

        if self.row_count == 0 {
            // The address of one server may answer with a list that belongs to that server, such as its interfaces.
            let is_unclear_list =
                self.layout.has_key_in_path && self.layout.column.is_none() && table.is_json_list();
            self.without_match = match &table.page {
                // A list of plain values inside an object may be a field of the server's own row.
                _ if table.has_non_object_rows() && !table.is_json_list() => Unmatched::Unclear,
                Some(page) => page.without_match,
                // Without a `page`, there is no object around the rows.
                None if is_unclear_list && table.row_count > 0 => Unmatched::Unclear,
                None => Unmatched::UnknownServer,
            };
            if self.without_match == Unmatched::OwnRow {
                self.response_as_row = Some(table.whole_document().ok_or(RowSearchError::TooDeep)?);
            }
        }

        if self.row_count == 0
            && let Some(page) = &table.page
            && page.is_read_by_rules
        {
            let whole_document = table.whole_document().ok_or(RowSearchError::TooDeep)?;
            let last_row = table.last_row().ok_or(RowSearchError::TooDeep)?;
            self.first_page = Some(FirstPage { page: page.clone(), whole_document, last_row });
        }

        if self.first_row_key.is_none() {
            self.first_row_key = table.keys().next().map(normalize_key);
        }
        self.row_count += table.row_count;
        Ok(())
    }

    /// Returns the server's row, or says that the server is unknown.
    ///
    /// If no row has the key, the first of these cases applies:
    ///
    /// 1. The response is itself the server's row.
    /// 2. The rules read the page, and its only row is not clearly that of another server. That row is taken.
    /// 3. The response doesn't prove that the server is unknown, which is an error.
    /// 4. The server is unknown. Rules that read the page get it without rows (`EmptyPage`), so that they can still
    ///    test a field such as `row.count`.
    pub(super) fn finish(mut self) -> Result<FoundRow, RowSearchError> {
        if self.found.is_none()
            && let Some(row) = self.response_as_row.take()
        {
            return Ok(FoundRow::Row(row));
        }

        // Rows without a match only prove that the server is unknown if the right column was compared. That
        // is so if the rules name the column, or if the key is a host name and the rows have a usual column
        // for that.
        let knows_key_column = self.first_row_key.is_some()
            && (self.layout.key_depends_only_on_name || self.layout.column.is_some());

        // Rules that read the page rely on the inventory's search, unless it has clearly found another
        // server.
        if let Some(first) = &self.first_page
            && self.found.is_none()
            && self.row_count == 1
            && (!knows_key_column || self.may_be_row_of_server(&first.last_row))
        {
            self.found = Some(first.last_row.clone());
        }

        if self.found.is_none() && self.row_count > 0 && !knows_key_column {
            let rows = if self.row_count > 1 { "several rows" } else { "a row" };
            return Err(RowSearchError::UnknownColumn { rows });
        }

        if self.found.is_none() && self.without_match == Unmatched::Unclear {
            return Err(RowSearchError::Unclear);
        }

        if let (None, Some(unparsed_error)) = (&self.found, self.unparsed_error) {
            return Err(RowSearchError::Row(unparsed_error));
        }

        Ok(match (self.first_page, self.found) {
            (None, found) => found.map_or(FoundRow::None, FoundRow::Row),
            (Some(first), None) => FoundRow::EmptyPage(first.with_rows(Vec::new(), self.row_count)),
            (Some(first), Some(row)) => FoundRow::Row(first.with_rows(vec![row], self.row_count)),
        })
    }

    /// Whether the only row may be the server's: the key is the value of any of its fields, or the key and the row's
    /// name are the short and the full form of one name, such as `web1` and `web1.example.net`.
    fn may_be_row_of_server(&self, row: &Value) -> bool {
        let key = normalize_key(self.key);
        let name = self.first_row_key.as_deref().unwrap_or_default();
        let is_short_for = |short: &str, full: &str| full.split('.').next() == Some(short);

        is_short_for(name, &key) || is_short_for(&key, name) || mentions(row, &key)
    }
}

fn mentions(value: &Value, key: &str) -> bool {
    match value {
        Value::String(text) => normalize_key(text) == key,
        Value::List(items) => items.iter().any(|item| mentions(item, key)),
        Value::Object(members) => members.values().any(|member| mentions(member, key)),
        _ => false,
    }
}

impl FirstPage {
    /// The page as it would be if the search had returned only these of its `row_count` rows.
    fn with_rows(mut self, rows: Vec<Value>, row_count: usize) -> Value {
        if rows.len() == row_count {
            return self.whole_document;
        }

        if let Value::Object(members) = &mut self.whole_document {
            for (_, total) in members.iter_mut().filter(|(name, _)| is_total(name)) {
                *total = (rows.len() as u64).into();
            }
        }

        let list = self.page.path.iter().try_fold(&mut self.whole_document, |value, name| match value {
            Value::Object(members) => members.get_mut(name),
            _ => None,
        });
        if let Some(list) = list {
            *list = rows.into();
        }
        self.whole_document
    }
}
