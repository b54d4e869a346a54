//! Reads an inventory from CSV as spreadsheets save it: with any common delimiter, and with titles and empty rows
//! around the data. `Table::parse` calls this reader.
//!
//! The reader finds the header and the column with the lookup keys, and adds each row to the table's index. A row
//! with a *defect* fails only its own server, which must not count as unknown. A *remark* is just a warning.
//!
//! Text that may name a server without giving it a row is marked as unparsed. If such a server has no other row, its
//! lookup fails instead of finding it unknown.
//!
//! Without `lookup.column`, the column by which a server's row is found is guessed from the usual titles in
//! `KEY_COLUMNS`.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use quartermaster_kit::provider::Value;
use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::Identity;

use super::index::{EntryKind, RowDefect, Span};
use super::records::{Record, Records};
use super::{KEY_COLUMNS, Remark, TableError, TableLayout, TableReader};

const DELIMITERS: [u8; 4] = *b",;\t|";
/// The header is among this many rows at the top, not counting comments.
const MAX_TITLE_ROWS: usize = 20;
/// After each open quote the text is read again, so their number is limited.
const MAX_OPEN_QUOTES: usize = 1000;
const NEEDS_HEADER: &str = "begin with a header, such as `name,site`";

const SHORT_ROW: Remark = (
    "this row ends before a column that the rules read, so that cell is empty",
    "add the missing delimiters",
);
const NARROW_ROW: Remark = (
    "this row has fewer cells than the header, so they may be in the wrong columns",
    "add the missing delimiters",
);
const LONG_ROW: Remark = (
    "this row has more delimiters than the header and other rows, so its cells may be in the wrong columns",
    "put a value that contains the delimiter in quotes",
);
const MARKED_ROW: Remark = (
    "this line begins with `#`, but counts as a row",
    "to skip a row, put `#` before the name of its server",
);

pub(super) struct Spreadsheet {
    delimiter: u8,
    header: Vec<String>,
    key_position: usize,
}

impl Spreadsheet {
    pub(super) fn read(reader: &mut TableReader<'_>) -> Result<Self, TableError> {
        let (delimiter, header) = find_header(reader.text, reader.layout)
            .ok_or_else(|| TableError::new(1, "the file is empty", NEEDS_HEADER))?;
        let key = key_column(&header, reader)?;

        let sheet =
            Self { delimiter, header: header.cells().map(str::to_owned).collect(), key_position: key };
        // The rows above the header should be titles. If the wrong row was taken for the header, they are data, so the
        // servers that they name must not count as unknown.
        let titles =
            Records::new(reader.text, delimiter).take_while(|row| row.text.as_ptr() < header.text.as_ptr());
        for title in titles.filter(|title| !title.starts_with_hash()) {
            reader.mark_unparsed(title.text);
        }

        reader.index.reserve_lines(header.rest);
        sheet.add_rows(header.rest, reader)?;
        Ok(sheet)
    }

    /// Each column has its name as written, and in lower case.
    pub(super) fn columns(&self) -> Vec<String> {
        self.header.iter().flat_map(|name| spellings(name)).collect()
    }

    /// Decodes the text of one row into a map from columns to cells.
    pub(super) fn row(&self, text: &str) -> Value {
        let Some(record) = Records::new(text, self.delimiter).next() else { return Value::empty() };

        let members = self.header.iter().enumerate().flat_map(|(position, name)| {
            let cell = Value::from(record.cell(position).replace("\r\n", "\n"));
            spellings(name).map(move |name| (name, cell.clone()))
        });
        members.collect()
    }

    /// Adds the rows in `text`, which follows the header, to the index. Fails only for a second header with other
    /// columns, or for too many open quotes.
    fn add_rows(&self, text: &str, reader: &mut TableReader<'_>) -> Result<(), TableError> {
        let columns = self.header.iter().enumerate().filter(|(_, name)| reader.layout.rules_read(name));
        let read_columns: Vec<_> =
            columns.flat_map(|(position, name)| spellings(name).map(move |name| (position, name))).collect();

        // If the header has several of the usual titles for keys, we may have guessed the wrong column. A server that
        // is only named in one of the others must not count as unknown.
        let keys = key_column_titles(reader.layout);
        let is_other_key = |(position, name): &(usize, &String)| {
            *position != self.key_position && keys.contains(&name.to_lowercase())
        };
        let other_key_columns: Vec<_> =
            self.header.iter().enumerate().filter(is_other_key).map(|(position, _)| position).collect();

        let mut open_quotes = 0;
        let mut has_exact_row = false;
        let mut long_row = None;
        let mut narrow_row = None;
        for record in Records::new(text, self.delimiter) {
            if record.has_open_quote {
                open_quotes += 1;
            }
            if open_quotes > MAX_OPEN_QUOTES {
                let what = format!("more than {MAX_OPEN_QUOTES} rows have a quote that is not closed");
                return Err(reader.error(record.text, what, "export the table again"));
            }
            if self.is_skipped(&record) {
                continue;
            }

            if self.is_second_header(&record) {
                return Err(reader.error(
                    record.text,
                    "this line is a second header with different columns",
                    "use the same columns throughout the file",
                ));
            }

            reader.row_count += 1;
            if let Some(defect) = self.defect(&record) {
                reader.mark_unparsed(record.text);
                self.add_defect(&record, defect, reader);
                continue;
            }

            reader.add(record.cell(self.key_position), record.text, EntryKind::Row);
            self.add_quoted_lines(&record, reader);

            // Collect warnings about values that the rules may misread.
            for (position, name) in &read_columns {
                reader.audit.audit_cell(
                    name,
                    &record.cell(*position).into(),
                    Span::of(record.text, reader.text),
                );
            }
            if read_columns.iter().any(|(position, _)| *position >= record.width()) {
                reader.remark(record.text, SHORT_ROW);
            } else if record.width() < self.header.len() {
                narrow_row.get_or_insert(record.text);
            }
            // If a row has too many or too few cells, its key may be wrong. A key after the first column may have moved
            // to another one, and a key such as `web1 paris` may have lost its delimiter.
            let may_be_shifted =
                self.key_position > 0 || record.cell(self.key_position).contains(char::is_whitespace);
            if may_be_shifted && record.width() != self.header.len() {
                reader.mark_unparsed(record.text);
            }
            for position in &other_key_columns {
                reader.unparsed.add_pattern(record.cell(*position), Span::of(record.text, reader.text));
            }
            if record.starts_with_hash() {
                reader.remark(record.text, MARKED_ROW);
            }

            has_exact_row |= record.width() == self.header.len();
            if record.width() > self.header.len() {
                long_row.get_or_insert(record.text);
            }
        }

        // Some tools end every row with a delimiter, so a long row is only suspect beside an exact one.
        if has_exact_row && let Some(row) = long_row {
            reader.remark(row, LONG_ROW);
        }
        if let Some(row) = narrow_row {
            reader.remark(row, NARROW_ROW);
        }
        Ok(())
    }

    /// Empty rows, comments, and the header of a further export in the same file.
    fn is_skipped(&self, record: &Record<'_>) -> bool {
        let repeats_header =
            self.header.len() > 1 && record.cells().eq(self.header.iter().map(String::as_str));
        self.is_comment(record) || record.cells().all(str::is_empty) || repeats_header
    }

    /// Whether the row has the title of the keys and another title, with at least one of them in a new place.
    fn is_second_header(&self, record: &Record<'_>) -> bool {
        let place = |title: &String| {
            record.cells().position(|cell| !cell.is_empty() && cell.eq_ignore_ascii_case(title))
        };
        if self.header.get(self.key_position).and_then(place).is_none() {
            return false;
        }

        let places: Vec<_> =
            self.header.iter().enumerate().filter_map(|(old, title)| Some((old, place(title)?))).collect();
        places.len() > 1 && places.iter().any(|(old, new)| old != new)
    }

    /// Whether the record is a comment, which is skipped.
    ///
    /// A `#` before the key always comments the row out. If the keys are in a later column, a `#` at the start of the
    /// line may be data, as in `#12,web1.example.net`. Such a line is only a comment if it reads like prose, and none
    /// of its cells is a full host name.
    fn is_comment(&self, record: &Record<'_>) -> bool {
        let key = record.cell(self.key_position);
        if key.starts_with('#') {
            return true;
        }
        if !record.starts_with_hash() {
            return false;
        }

        let is_sentence = record.text.starts_with("# ") && key.contains(' ');
        let is_prose = key.is_empty() || self.defect(record).is_some() || is_sentence;
        is_prose && !record.cells().any(is_host_name)
    }

    fn defect(&self, record: &Record<'_>) -> Option<RowDefect> {
        if record.has_open_quote {
            Some(RowDefect::OpenQuote)
        } else if (self.header.len()..record.width()).any(|position| !record.cell(position).is_empty()) {
            Some(RowDefect::ExtraCells)
        } else if record.width() == 1 && self.header.len() > 1 && record.cell(0).contains(is_delimiter) {
            Some(RowDefect::OtherDelimiter)
        } else {
            None
        }
    }

    /// The server of a damaged row must not count as unknown, so each cell that may be its key gets the
    /// defect.
    fn add_defect(&self, record: &Record<'_>, defect: RowDefect, reader: &mut TableReader<'_>) {
        let unquoted = |cell| str::trim_matches(cell, ['"', ' ']);
        let cells: Vec<&str> = match defect {
            RowDefect::OpenQuote => record.text.split(char::from(self.delimiter)).map(unquoted).collect(),
            RowDefect::OtherDelimiter => record.text.split(is_delimiter).map(unquoted).collect(),
            _ => record.cells().collect(),
        };

        // Each extra cell may have moved the key to the right, unless it is in the first column.
        let shift = if self.key_position == 0 { 0 } else { cells.len().saturating_sub(self.header.len()) };
        for position in self.key_position..=self.key_position + shift {
            let key = cells.get(position).copied().unwrap_or_default();
            reader.add(key, record.text, EntryKind::Defect(defect));
        }
    }

    /// Two stray quotes make one valid cell of all rows between them. This indexes the lines in a cell that
    /// look like rows, so that their servers get an error and don't count as unknown.
    fn add_quoted_lines(&self, record: &Record<'_>, reader: &mut TableReader<'_>) {
        if !record.text.contains('"') {
            return;
        }

        for line in record.text.split(['\r', '\n']).skip(1) {
            let cells: Vec<_> = line.split(char::from(self.delimiter)).map(str::trim).collect();
            let key = cells.get(self.key_position).copied().unwrap_or_default();
            // A single word only counts as a server's name if this row's own key has no domain either.
            let is_short_name =
                || !record.cell(self.key_position).contains('.') && Identity::parse(key).is_ok();
            let has_all_cells = cells.len() == self.header.len();
            if (cells.len() > 1 && is_host_name(key))
                || (has_all_cells && (is_host_name(key) || is_short_name()))
            {
                reader.add(key, line, EntryKind::Quoted);
            }
        }
    }
}

/// The titles that the column with the keys may have, in lower case and in order of preference.
fn key_column_titles(layout: &TableLayout) -> Vec<String> {
    match &layout.column {
        Some(column) => vec![column.to_lowercase()],
        None => KEY_COLUMNS.map(str::to_owned).to_vec(),
    }
}

/// How much a row looks like the header. Greater is better, and earlier fields count first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct HeaderScore {
    /// One for a column of keys, and one for each column that the rules read.
    expected_names: usize,
    /// Whether the row has such a name, and is not a comment.
    is_plain_header: bool,
    /// A title has only one cell, and so has a row that is split at the wrong delimiter.
    has_several_cells: bool,
}

impl HeaderScore {
    fn of(row: &Record<'_>, keys: &[String], layout: &TableLayout) -> Self {
        let names: Vec<_> = row.cells().filter(|cell| !cell.is_empty()).map(str::to_lowercase).collect();

        let mut expected_names = layout.read_columns.iter().filter(|name| names.contains(name)).count();
        if names.iter().any(|name| keys.contains(name)) {
            expected_names += 1;
        }

        Self {
            expected_names,
            is_plain_header: expected_names > 0 && !row.text.starts_with("# "),
            has_several_cells: names.len() > 1,
        }
    }
}

/// The delimiter and the header: the first row with the most of the expected names.
fn find_header<'t>(text: &'t str, layout: &TableLayout) -> Option<(u8, Record<'t>)> {
    let keys = key_column_titles(layout);
    let candidates = DELIMITERS
        .into_iter()
        .flat_map(|delimiter| top_rows(text, delimiter).map(move |row| (delimiter, row)));

    // All rows are slices of one text, so the lower address is the earlier row.
    candidates.min_by_key(|(_, row)| (Reverse(HeaderScore::of(row, &keys, layout)), row.text.as_ptr()))
}

/// The rows that may be the header. None of them is empty.
fn top_rows(text: &str, delimiter: u8) -> impl Iterator<Item = Record<'_>> {
    let mut rows = 0;
    let top = Records::new(text, delimiter).take_while(move |row| {
        if !row.starts_with_hash() || row.has_open_quote {
            rows += 1;
        }
        rows <= MAX_TITLE_ROWS
    });
    top.filter(|row| !row.cells().all(str::is_empty))
}

/// Checks the header, and returns the position of the column with the keys.
fn key_column(header: &Record<'_>, reader: &TableReader<'_>) -> Result<usize, TableError> {
    let refuse = |what: &str, help| Err(reader.error(header.text, what, help));
    if header.has_open_quote {
        let (what, help) = RowDefect::OpenQuote.texts();
        return refuse(what, help);
    }

    let layout = reader.layout;
    let names: Vec<_> = header.cells().map(str::to_lowercase).collect();
    let found = key_column_titles(layout).iter().find_map(|key| names.iter().position(|name| name == key));
    let key = match (found, &layout.column) {
        (Some(key), _) => key,
        (None, Some(column)) => {
            return refuse(&format!("the header has no column `{column}`"), "correct `lookup.column`");
        }
        (None, None) => names.iter().position(|name| !name.is_empty()).unwrap_or_default(),
    };

    // In an HTTP response, a page of HTML or a message would pass for a header without rows.
    let has_known_name = found.is_some() || names.iter().any(|name| layout.rules_read(name));
    if reader.http_lookup_key.is_some() && !has_known_name && header.rest.trim().is_empty() {
        return refuse("this line is not a table header", NEEDS_HEADER);
    }

    // A repeated name only matters for a column that is read.
    let mut known = BTreeSet::new();
    for name in names.iter().filter(|name| layout.rules_read(name) || names.get(key) == Some(*name)) {
        let is_new = known.insert(name);
        if !is_new {
            let what = format!("two columns have the name `{}`", escape_bounded(name, 60));
            return refuse(&what, "rename one of them");
        }
    }

    let title = header.cell(key);
    if layout.column.is_none() && title.contains('.') && Identity::parse(title).is_ok() {
        return refuse("this row looks like a server, not like a header", NEEDS_HEADER);
    }
    Ok(key)
}

fn is_delimiter(character: char) -> bool {
    u8::try_from(character).is_ok_and(|byte| DELIMITERS.contains(&byte))
}

/// A full name, but not an address or a version.
pub(super) fn is_host_name(text: &str) -> bool {
    text.rsplit_once('.').is_some_and(|(_, last)| last.starts_with(char::is_alphabetic))
        && Identity::parse(text).is_ok()
}

/// The name as it is written and in lower case, once if these are the same.
fn spellings(name: &str) -> impl Iterator<Item = String> + use<> {
    BTreeSet::from([name.to_owned(), name.to_lowercase()]).into_iter().filter(|name| !name.is_empty())
}
