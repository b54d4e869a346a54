//! Reads the inventory file that the rules name in `lookup.file`, whenever the rules are loaded. `RowLookup` then
//! looks servers up in it. This module also detects the file's format, and reports its problems for `check` and
//! `status`.
//!
//! There are three grades of problems. An *error* refuses the whole file. A *defect* concerns one row and
//! fails only the server of that row. A *remark* fails nothing. Defects and remarks are reported as warnings.
//!
//! The audit (`audit.rs`) adds warnings about values that the rules may misread, and about columns that no row has.

use std::path::{Path, PathBuf};

use quartermaster_common::config::{Faults, Severity};
use quartermaster_kit::provider::Value;
use quartermaster_proto::choria::Identity;

use super::ansible::HostRows;
use super::index::{EntryKind, RowDefect, normalize_key};
use super::{
    CellAudit, NO_NAME, RowDecoder, Table, TableError, TableFormat, TableLayout, ansible, invalid_json, json,
    yaml,
};
use crate::rules::TrackedFiles;
use crate::rules::text::{line_start, read_text};

/// Maximum size of the file, in bytes.
// limit: an inventory: {bytes}
pub(super) const MAX_FILE: u64 = 64 << 20;
/// Further defective rows are not reported.
const MAX_DEFECTS: usize = 20;

pub(in crate::rules) struct TableFile {
    path: PathBuf,
    pub table: Table,
    /// The first row that fails its server.
    defect: Option<TableError>,
}

/// A defective or duplicate row.
#[derive(Debug, thiserror::Error)]
#[error("{}:{}: {error}", path.display(), error.line)]
pub(crate) struct RowError {
    path: PathBuf,
    error: TableError,
}

impl TableFile {
    /// Returns `None` after an error, which is in `faults`.
    pub(crate) fn read(
        path: &Path,
        layout: &TableLayout,
        mut audit: CellAudit,
        faults: &mut Faults,
        tracked_files: &mut TrackedFiles,
    ) -> Option<Self> {
        tracked_files.add(path);
        let text = read_text(path, MAX_FILE, faults)?;

        let mut format = layout.format.unwrap_or_else(|| format_of(path, &text));
        // People write trailing commas and single quotes, which YAML allows. A file that ends early stays an
        // error.
        if format == TableFormat::Json
            && let Err(error) = json::documents(&text)
            && !error.is_eof()
            && yaml::to_json(&text, yaml::as_written).is_ok()
        {
            let help = "correct it; until then it is read as YAML";
            TableError { help, ..invalid_json(&error) }.report(Severity::Warning, path, faults);
            format = TableFormat::Yaml;
        }

        let parsed = Table::parse(text, format, None, layout, &mut audit).and_then(Table::require_complete);
        let mut table = match parsed {
            Ok(table) => table,
            Err(error) => {
                error.report(Severity::Error, path, faults);
                return None;
            }
        };
        if let RowDecoder::Ansible(inventory) = &mut table.decoder {
            inventory.read_vars_directories(path, &table.index, layout, faults, tracked_files);
        }

        let mut warnings = table.defects(&mut audit);
        let defect = warnings.first().cloned();
        warnings.extend(table.remarks());
        // Without rows, the audit would report every column as missing.
        if table.keys().next().is_some() {
            warnings.extend(audit.warnings(&table.text));
        }

        for warning in warnings {
            warning.report(Severity::Warning, path, faults);
        }
        Some(Self { path: path.to_owned(), table, defect })
    }

    /// The row of one server, which may be listed under any of `keys`, such as its full and its short name.
    pub(crate) fn row(&self, keys: &[&str]) -> Result<Option<Value>, RowError> {
        self.table.row(keys).map_err(|error| self.located(error))
    }

    /// Describes the first defective row, for `quartermaster status`.
    pub(crate) fn warning(&self) -> Option<String> {
        let defect = self.located(self.defect.clone()?);
        Some(format!("servers with an invalid inventory row cannot be provisioned or renewed: {defect}"))
    }

    /// The settings of the rules file that have no effect with this file's format.
    pub(crate) const fn unused_keys(&self) -> &'static [&'static str] {
        match self.table.decoder {
            RowDecoder::Json => &[],
            RowDecoder::Csv(_) => &["lookup.rows"],
            RowDecoder::Ansible(_) => &["lookup.rows", "lookup.column"],
        }
    }

    fn located(&self, error: TableError) -> RowError {
        RowError { path: self.path.clone(), error }
    }
}

/// Detects the format by the file's extension, or else by its content. CSV is the fallback.
fn format_of(path: &Path, text: &str) -> TableFormat {
    match path.extension().unwrap_or_default().to_ascii_lowercase().to_str() {
        Some("csv" | "tsv") => TableFormat::Csv,
        Some("json" | "jsonl" | "ndjson") => TableFormat::Json,
        Some("yaml" | "yml") => TableFormat::Yaml,
        Some("ini") => TableFormat::Ansible,
        _ if ansible::has_sections(text) => TableFormat::Ansible,
        _ if text.trim_start().starts_with(['{', '[']) && json::documents(text).is_ok() => TableFormat::Json,
        _ if text.lines().any(|line| matches!(line.trim(), "all:" | "hosts:")) => TableFormat::Yaml,
        _ => TableFormat::Csv,
    }
}

impl TableError {
    pub(super) fn report(self, severity: Severity, file: &Path, faults: &mut Faults) {
        faults.about_file(severity, file, Some(line_start(self.line)), self.what, self.help);
    }
}

impl Table {
    /// Refuses what a failed export from an API leaves: only some of the pages, or JSON that contains no rows.
    fn require_complete(self) -> Result<Self, TableError> {
        if let Some(page) = &self.page
            && (page.next.is_some() || page.total.is_some_and(|total| total > self.row_count))
        {
            let help = "append the other pages to the file, or use `lookup.url`";
            return Err(TableError::new(1, "the file contains only some pages of a paginated list", help));
        }

        // JSON is refused if it has items and none is a row, because they are no maps or have no name. An
        // empty list is a valid inventory.
        let entries = self.index.entries();
        let has_row = entries.iter().any(|entry| entry.kind != EntryKind::Defect(RowDefect::NotAMap));
        if has_row || self.row_count == 0 || !matches!(self.decoder, RowDecoder::Json) {
            return Ok(self);
        }

        // A row without a name gets no entry, so an empty index means that no row has a name.
        let (what, help) = if entries.is_empty() { NO_NAME } else { RowDefect::NotAMap.texts() };
        Err(TableError::new(
            self.last_row.line(&self.text),
            format!("{what}, and the file has no other usable row"),
            help,
        ))
    }

    /// The rows that fail their servers.
    fn defects(&self, audit: &mut CellAudit) -> Vec<TableError> {
        // Inventories also list things such as patch panels, whose names no server can have.
        let may_be_asked = |key: &&str| {
            !self.layout.key_depends_only_on_name || Identity::parse(&normalize_key(key)).is_ok()
        };
        // A key with exactly one valid, plain row needs no closer look. An Ansible host is never a plain row, so every
        // host is examined, which also audits its variables.
        let keys = self.index.keys_to_examine().filter(may_be_asked);

        let mut hosts = match &self.decoder {
            RowDecoder::Ansible(inventory) => Some(HostRows::for_audit(inventory, self)),
            RowDecoder::Csv(_) | RowDecoder::Json => None,
        };
        let defects = keys.filter_map(|key| self.examine(key, hosts.as_mut(), audit).err());
        let mut defects: Vec<_> = defects.take(MAX_DEFECTS + 1).collect();
        if let Some(last) = defects.get_mut(MAX_DEFECTS) {
            *last = TableError::new(
                last.line,
                "this row is invalid too, and further invalid rows are not listed",
                last.help,
            );
        }

        defects.dedup_by(|one, other| one.line == other.line && one.what == other.what);
        defects
    }

    /// Fails as a lookup of this key would. `hosts` is only set for an Ansible inventory, and computes the variables
    /// of a host.
    fn examine(
        &self,
        key: &str,
        hosts: Option<&mut HostRows<'_>>,
        audit: &mut CellAudit,
    ) -> Result<(), TableError> {
        let entries = self.entries(&[key])?;

        // The variables of a host are only known when all of its groups have been read.
        if let (Some(hosts), Some(first)) = (hosts, entries.first()) {
            let cells = hosts.cells(first, &entries)?;
            audit.audit_row(&cells, first.row, &self.layout);
        }
        Ok(())
    }

    fn remarks(&self) -> impl Iterator<Item = TableError> {
        self.remarks.iter().map(|((what, help), rows)| {
            let count = rows.count;
            let others = if count > 1 { format!(" ({count} rows are like this)") } else { String::new() };
            TableError::new(rows.first.line(&self.text), format!("{what}{others}"), help)
        })
    }
}
