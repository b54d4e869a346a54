//! The one reader of inventories, which `lookup` uses for files and for HTTP responses. See docs/inventories.md.
//!
//! A [`Table`] keeps its text and an `index` of the keys, and decodes a row when a server needs it.
//!
//! The rules may shut unknown servers down. So a server only counts as unknown if no *unparsed* part of the text may be
//! about it: a part that was skipped or may have been misread, such as a row without a name. Otherwise, its lookup
//! fails.
//!
//! `spreadsheet` finds the rows in CSV, `document` those in JSON, and `ansible` the hosts of an Ansible inventory.
//! `yaml` is converted to JSON first. `file` reads a table from disk and reports its problems.

mod ansible;
mod audit;
mod decoded;
mod document;
mod file;
mod fuzzing;
mod index;
mod json;
mod page;
mod records;
mod spreadsheet;
mod unread;
mod yaml;

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_common::choices;
use quartermaster_kit::provider::Value;
use quartermaster_kit::text::escape_bounded;
use zeroize::Zeroizing;

use self::ansible::{AnsibleInventory, HostRows};
pub(super) use self::audit::CellAudit;
use self::decoded::CellCache;
pub(super) use self::file::{RowError, TableFile};
pub use self::fuzzing::fuzz_inventory;
pub(super) use self::index::normalize_key;
use self::index::{Entry, EntryKind, RowDefect, RowIndex, Span};
pub(super) use self::page::{Page, Unmatched, is_total};
use self::spreadsheet::Spreadsheet;
use self::unread::UnparsedParts;

/// Without `lookup.column`, the first of these columns has the keys.
const KEY_COLUMNS: [&str; 7] = ["identity", "fqdn", "hostname", "host name", "host", "server", "name"];
const NO_NAME: Remark = ("this row has no name", "add `name`, or set `lookup.column`");

choices! {
    pub enum TableFormat {
        "csv" => Csv,
        "json" => Json,
        "yaml" => Yaml,
        "ansible" => Ansible,
        /// JSON in which an object is always one row, and never a page.
        "row" => Row,
    }
}

/// What the rules say about their table.
#[derive(Clone)]
pub(super) struct TableLayout {
    pub format: Option<TableFormat>,
    /// Where the rows are within JSON or YAML, as a path of field names.
    pub rows: Option<String>,
    /// The column with the keys.
    pub column: Option<String>,
    /// The columns that rules refer to, in lower case.
    pub read_columns: BTreeSet<String>,
    pub reads_whole_row: bool,
    /// Whether the keys come from the names of servers.
    pub key_depends_only_on_name: bool,
    /// Whether the key is in the path of the URL, as opposed to being a search term in its query.
    pub has_key_in_path: bool,
}

impl TableLayout {
    fn rules_read(&self, column: &str) -> bool {
        self.read_columns.contains(&column.trim().to_lowercase())
    }

    fn must_decode(&self, column: &str) -> bool {
        self.reads_whole_row || self.rules_read(column)
    }
}

/// A problem in a table. It contains no cells, except for keys.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{what}; {help}")]
pub(super) struct TableError {
    line: usize,
    what: String,
    help: &'static str,
}

impl TableError {
    fn new(line: usize, what: impl Into<String>, help: &'static str) -> Self {
        Self { line, what: what.into(), help }
    }
}

/// A warning about a row that doesn't fail its server: what is doubtful, and how to fix it.
type Remark = (&'static str, &'static str);

/// The rows to which one remark applies.
struct RemarkedRows {
    first: Span,
    count: usize,
}

/// The state of the one pass over a table's text. The reader of each format adds its rows here.
struct TableReader<'t> {
    text: &'t str,
    layout: &'t TableLayout,
    /// `None` for a file.
    http_lookup_key: Option<&'t str>,
    /// Collects warnings about values that the rules may misread.
    audit: &'t mut CellAudit,
    cell_cache: CellCache<'t>,
    index: RowIndex,
    remarks: BTreeMap<Remark, RemarkedRows>,
    unparsed: UnparsedParts,
    page: Option<Page>,
    row_count: usize,
    last_row: Span,
}

impl TableReader<'_> {
    /// Indexes a row under this key. Here and below, `row` is a slice of the text.
    fn add(&mut self, key: &str, row: &str, kind: EntryKind) {
        if key.trim().is_empty() {
            self.remark(row, NO_NAME);
            self.mark_unparsed(row);
        } else {
            self.index.add(key, Span::of(row, self.text), kind);
        }
    }

    /// Notes a part of the text in which a server may be listed without being found.
    fn mark_unparsed(&mut self, part: &str) {
        self.unparsed.add(Span::of(part, self.text));
    }

    fn remark(&mut self, row: &str, remark: Remark) {
        let first = Span::of(row, self.text);
        let rows = self.remarks.entry(remark).or_insert(RemarkedRows { first, count: 0 });
        rows.count += 1;
    }

    fn error(&self, row: &str, what: impl Into<String>, help: &'static str) -> TableError {
        TableError::new(Span::of(row, self.text).line(self.text), what, help)
    }
}

/// The syntax of the text that a table keeps.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Syntax {
    Csv,
    Json,
    AnsibleIni,
    AnsibleJson,
}

/// What is needed to turn the text of a row into a value.
enum RowDecoder {
    Csv(Spreadsheet),
    Json,
    Ansible(AnsibleInventory),
}

/// An inventory with a row for each server. Rows are found by their key, which is usually the server's name.
pub(super) struct Table {
    text: Zeroizing<String>,
    layout: TableLayout,
    decoder: RowDecoder,
    index: RowIndex,
    remarks: BTreeMap<Remark, RemarkedRows>,
    unparsed: UnparsedParts,
    last_row: Span,
    /// What an API has said around the rows. If the text has several pages, this is the last one.
    pub page: Option<Page>,
    /// The number of rows, also of those without a key.
    pub row_count: usize,
}

impl Table {
    /// Reads what an inventory has answered for `key`.
    pub(crate) fn of_response(
        text: Zeroizing<String>,
        key: &str,
        layout: &TableLayout,
    ) -> Result<Self, TableError> {
        let format = layout.format.unwrap_or(TableFormat::Json);
        Self::parse(text, format, Some(key), layout, &mut CellAudit::default())
    }

    fn parse(
        text: Zeroizing<String>,
        format: TableFormat,
        http_lookup_key: Option<&str>,
        layout: &TableLayout,
        audit: &mut CellAudit,
    ) -> Result<Self, TableError> {
        refuse_conflict_markers(&text)?;
        let (text, syntax) = normalize_format(text, format, layout)?;
        let is_empty = text.trim().is_empty() || (http_lookup_key.is_none() && text.trim() == "null");
        if is_empty {
            let what = if http_lookup_key.is_some() { "the body is empty" } else { "the file is empty" };
            return Err(TableError::new(1, what, "see docs/inventories.md"));
        }

        let mut reader = TableReader {
            text: &text,
            layout,
            http_lookup_key,
            audit,
            cell_cache: CellCache::default(),
            index: RowIndex::default(),
            remarks: BTreeMap::new(),
            unparsed: UnparsedParts::default(),
            page: None,
            row_count: 0,
            last_row: Span::default(),
        };
        let decoder = match syntax {
            Syntax::Csv => RowDecoder::Csv(Spreadsheet::read(&mut reader)?),
            Syntax::AnsibleIni => RowDecoder::Ansible(AnsibleInventory::read_ini(&mut reader)?),
            Syntax::AnsibleJson => RowDecoder::Ansible(AnsibleInventory::read_json(&mut reader)?),
            Syntax::Json => {
                let documents = json::documents(&text).map_err(|error| invalid_json(&error))?;
                for document in &documents {
                    reader.add_document(document, documents.len())?;
                }
                RowDecoder::Json
            }
        };

        let TableReader { mut index, cell_cache, remarks, unparsed, page, row_count, last_row, .. } = reader;
        drop(cell_cache);
        index.finish();
        Ok(Self {
            text,
            layout: layout.clone(),
            decoder,
            index,
            remarks,
            unparsed,
            last_row,
            page,
            row_count,
        })
    }

    /// The columns, if all rows have the same.
    pub(super) fn columns(&self) -> Option<Vec<String>> {
        if let RowDecoder::Csv(sheet) = &self.decoder { Some(sheet.columns()) } else { None }
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &str> {
        self.index.entries().iter().map(|entry| self.index.key(entry))
    }

    /// The row that has one of these keys. `None` only if no unparsed part may be about them.
    pub(super) fn row(&self, keys: &[&str]) -> Result<Option<Value>, TableError> {
        match self.listed_row(keys)? {
            None => self.confirm_absent(keys).map(|()| None),
            found => Ok(found),
        }
    }

    /// Fails if a part of the text that could not be read may be about one of these keys.
    pub(crate) fn confirm_absent(&self, keys: &[&str]) -> Result<(), TableError> {
        self.unparsed.confirm_absent(keys, &self.text)
    }

    /// Whether some of the supposed rows are not objects, which suggests that they are the cells of a single row.
    pub(crate) fn has_non_object_rows(&self) -> bool {
        self.index.entries().iter().any(|entry| entry.kind == EntryKind::Defect(RowDefect::NotAMap))
    }

    /// The row that has one of these keys, without regard to the parts that could not be read.
    pub(crate) fn listed_row(&self, keys: &[&str]) -> Result<Option<Value>, TableError> {
        let entries = self.entries(keys)?;
        let Some(first) = entries.first() else { return Ok(None) };

        let text = first.row.within(&self.text);
        let row = match &self.decoder {
            RowDecoder::Csv(sheet) => sheet.row(text),
            RowDecoder::Json => {
                document::row(text, &self.layout).map_err(|defect| self.defect(first, defect))?
            }
            RowDecoder::Ansible(inventory) => HostRows::look_up(inventory, self, first, &entries)?,
        };
        Ok(Some(row))
    }

    /// The last row of JSON, whatever its key. Like `whole_document`, this is for rules that read an API's page
    /// themselves, and rely on its search to have found the server.
    pub(crate) fn last_row(&self) -> Option<Value> {
        document::row(self.last_row.within(&self.text), &self.layout).ok()
    }

    pub(crate) fn is_json_list(&self) -> bool {
        matches!(self.decoder, RowDecoder::Json) && self.text.trim_start().starts_with('[')
    }

    pub(super) fn whole_document(&self) -> Option<Value> {
        document::row(self.text.trim(), &self.layout).ok()
    }

    /// The entries of the index for these keys. Fails if one is defective, or if there are several. Only a
    /// host of Ansible may have several, one for each place where it is listed.
    fn entries(&self, keys: &[&str]) -> Result<Vec<&Entry>, TableError> {
        let found = keys.iter().flat_map(|key| self.index.find(key));
        // `Quoted` lines of CSV may be rows that stray quotes have swallowed. They only matter if there is no
        // other row, because the server would then count as unknown.
        let (quoted, entries): (Vec<_>, Vec<_>) = found.partition(|entry| entry.kind == EntryKind::Quoted);

        let Some((first, others)) = entries.split_first() else {
            let Some(entry) = quoted.first() else { return Ok(entries) };
            let what = "this line looks like a row, but is inside the quotes of an earlier cell";
            return Err(self.error(entry, what, "close that quote, or reword the cell"));
        };

        for entry in &entries {
            if let EntryKind::Defect(defect) = entry.kind {
                return Err(self.defect(entry, defect));
            }
        }

        // Ansible may list a host in several groups, as long as its name is written in the same way.
        let is_duplicate =
            |other: &Entry| other.kind == EntryKind::Row || self.index.key(other) != self.index.key(first);
        if let Some(second) = others.iter().find(|other| is_duplicate(other)) {
            let key = escape_bounded(self.index.key(second), 255);
            let what = match [first, second].map(|entry| entry.row.line(&self.text)) {
                [one, other] if one == other => format!("there are several rows for {key}"),
                [one, other] => format!("lines {one} and {other} are both for {key}"),
            };
            return Err(self.error(second, what, "keep one of them"));
        }
        Ok(entries)
    }

    fn defect(&self, entry: &Entry, defect: RowDefect) -> TableError {
        let (what, help) = defect.texts();
        self.error(entry, what, help)
    }

    fn error(&self, entry: &Entry, what: impl Into<String>, help: &'static str) -> TableError {
        TableError::new(entry.row.line(&self.text), what, help)
    }
}

/// Refuses a text in which a merge has left a conflict. In CSV and INI, the rows of both sides would be valid.
///
/// git, Mercurial and Subversion start a marker's line with seven or more equal characters. A line of `=` alone only
/// counts at git's length, because it may also underline a heading in a cell.
fn refuse_conflict_markers(text: &str) -> Result<(), TableError> {
    const LENGTH: usize = 7;
    let is_marker = |line: &str| {
        let is_run_of = |sign: char| {
            let rest = line.trim_start_matches(sign);
            line.len() - rest.len() >= LENGTH && (rest.is_empty() || rest.starts_with([' ', ',', ';', '\t']))
        };
        // A spreadsheet that has saved the file again fills the line with empty cells.
        ['<', '>'].into_iter().any(is_run_of)
            || line.starts_with("||||||| ")
            || line.trim_end_matches([' ', ',', ';', '\t']) == "======="
    };

    match text.lines().position(is_marker) {
        Some(index) => Err(TableError::new(
            index + 1,
            "this line is a conflict marker of an unfinished merge",
            "resolve the conflict, and remove its markers",
        )),
        None => Ok(()),
    }
}

/// Turns YAML into JSON, and recognizes the inventories of Ansible.
fn normalize_format(
    text: Zeroizing<String>,
    format: TableFormat,
    layout: &TableLayout,
) -> Result<(Zeroizing<String>, Syntax), TableError> {
    match format {
        TableFormat::Csv => Ok((text, Syntax::Csv)),
        TableFormat::Json if ansible::is_inventory(&text, layout) => Ok((text, Syntax::AnsibleJson)),
        TableFormat::Json | TableFormat::Row => Ok((text, Syntax::Json)),
        TableFormat::Ansible if !ansible::is_yaml(&text) => Ok((text, Syntax::AnsibleIni)),
        TableFormat::Ansible => Ok((ansible::to_json(text)?, Syntax::AnsibleJson)),
        TableFormat::Yaml => {
            let json = yaml::to_json(&text, yaml::as_written)?;
            if !ansible::is_inventory(&json, layout) {
                return Ok((json, Syntax::Json));
            }

            // Ansible gives values other types, so convert the text again.
            drop(json);
            Ok((ansible::to_json(text)?, Syntax::AnsibleJson))
        }
    }
}

fn invalid_json(error: &serde_json::Error) -> TableError {
    let what = format!("the data is not a JSON object or list: {error}");
    TableError::new(error.line(), what, "correct it, or set `lookup.format`")
}
