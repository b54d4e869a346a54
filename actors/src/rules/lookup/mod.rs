//! The section `lookup` of the rules: finds a server in the deployment's inventory, which is a file or an HTTP API.
//!
//! When a rule or a provider step reads `row`, the lookup evaluates a *key*, by default the server's name, and
//! returns the entry with that key.
//!
//! `row` is only null if the inventory doesn't list the server. An ambiguous or unreadable entry is an error.

mod http;
mod search;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quartermaster_common::config::Faults;
use quartermaster_common::section;
use quartermaster_common::text::chain;
use quartermaster_kit::provider::{Members, ValidationError, Value};
use quartermaster_proto::choria::Identity;
use quartermaster_providers::steps::{Scope, StepReference, StepTemplate};

use self::http::HttpRows;
use super::cells::EMPTY_PAGE;
use super::file::template;
use super::reply::scalar_text;
use super::table::{CellAudit, RowError, TableFile, TableFormat, TableLayout, normalize_key};
use super::{RulesError, RulesFailure, TrackedFiles};

/// Maximum length of a key, in bytes.
const MAX_KEY: usize = 1024;

section! {
    pub struct LookupSettings {
        /// The inventory file: a table or an Ansible inventory.
        file: Option<PathBuf> = None;
        /// URL of an HTTP inventory, with `{key}` where the lookup key is inserted. Set either `url` or `file`.
        url: Option<String> = None;
        /// The value by which a server's row is looked up.
        key: String = "${server.identity}".to_owned();
        /// Servers in this domain are also looked up by their short name.
        domain: Option<String> = None;
        /// The column that contains the lookup keys.
        column: Option<String> = None;
        /// The path to the rows within a JSON or YAML document.
        rows: Option<String> = None;
        /// The format of the inventory. By default, it is detected from a file's name and content, and is JSON for a
        /// URL.
        format: Option<TableFormat> = None;
        /// File with the token that authenticates requests to `url`.
        token_file: Option<PathBuf> = None;
        /// The authentication scheme that precedes the token in the `Authorization` header.
        scheme: String = "Bearer".to_owned();
        /// CA file that verifies the inventory's TLS certificate. The file may also contain that certificate itself.
        ca: Option<PathBuf> = None;
        /// Timeout of one HTTP request.
        timeout: Duration = Duration::from_secs(5), in Duration::from_millis(1)..=Duration::from_mins(1);
    }
}

pub(super) struct RowLookup {
    pub key: StepTemplate,
    /// `lookup.domain` in lower case, with a dot before it.
    domain_suffix: Option<String>,
    source: RowSource,
    /// The settings that it was opened with, and the directory that their paths are relative to.
    origin: (LookupSettings, PathBuf),
}

enum RowSource {
    File(Box<TableFile>),
    Http(Box<HttpRows>),
}

enum FoundRow {
    None,
    Row(Value),
    /// An HTTP inventory has no row for the server, but the rules read the response itself, as in `row.count`. This is
    /// that response, with an empty list of rows.
    EmptyPage(Value),
}

impl LookupSettings {
    /// Opens the inventory. Paths are relative to `directory`.
    ///
    /// With `skips_secrets`, the token and the CA file of an HTTP inventory are not read, for a check of the rules
    /// alone.
    pub(super) fn open(
        mut self,
        directory: &Path,
        audit: CellAudit,
        skips_secrets: bool,
        faults: &mut Faults,
        tracked_files: &mut TrackedFiles,
    ) -> Option<RowLookup> {
        let key = template("lookup.key", &self.key.as_str().into(), &["server", "machine"], faults);

        let suffix =
            self.domain.as_ref().map(|domain| format!(".{}", normalize_key(domain).trim_start_matches('.')));
        if let Some(suffix) = &suffix
            && !is_domain_suffix(suffix)
        {
            faults.error("lookup.domain", "the value is not a domain name", "write it like `example.net`");
        }

        let layout = TableLayout {
            format: self.format,
            rows: self.rows.clone(),
            column: self.column.clone(),
            read_columns: audit.read_columns(),
            reads_whole_row: audit.reads_whole_row,
            // `HttpRows::open` sets this from the URL.
            has_key_in_path: false,
            key_depends_only_on_name: key.references().into_iter().all(is_identity),
        };
        let source = match (&self.file, &self.url) {
            (Some(file), None) => {
                let file = TableFile::read(&directory.join(file), &layout, audit, faults, tracked_files)?;
                let for_http = ["lookup.token_file", "lookup.scheme", "lookup.ca", "lookup.timeout"];
                for key in for_http.iter().chain(file.unused_keys()) {
                    if faults.is_set(key) {
                        faults.warning(key, "this key has no effect for this type of inventory", "remove it");
                    }
                }
                RowSource::File(Box::new(file))
            }
            (None, Some(_)) => {
                if skips_secrets {
                    self.ca = None;
                }
                let rows = HttpRows::open(&self, layout, directory, faults, tracked_files)?;
                // Read the token once now, so that a mistake is found before the first lookup.
                if !skips_secrets && let Err(error) = rows.authorization() {
                    return faults.reject("lookup.token_file", chain(&error), "");
                }
                RowSource::Http(Box::new(rows))
            }
            _ => {
                return faults.reject(
                    "lookup",
                    "this section needs either `file` or `url`",
                    "see docs/inventories.md",
                );
            }
        };

        Some(RowLookup { key, domain_suffix: suffix, source, origin: (self, directory.to_owned()) })
    }
}

/// Whether a short name with this suffix is a valid host name.
fn is_domain_suffix(suffix: &str) -> bool {
    suffix != "." && Identity::parse(&format!("a{suffix}")).is_ok()
}

fn is_identity(reference: &StepReference) -> bool {
    reference.to_string() == "server.identity"
}

impl RowLookup {
    /// Opens the same inventory again, for the columns in `audit`. Returns its first error if that fails.
    pub(super) fn reopen(&self, audit: CellAudit) -> Result<Self, String> {
        let (settings, directory) = self.origin.clone();
        let mut faults = Faults::default();
        let lookup = settings.open(&directory, audit, false, &mut faults, &mut TrackedFiles::default());
        lookup.ok_or_else(|| faults.errors().next().map_or_default(ToString::to_string))
    }

    pub(super) const fn is_over_http(&self) -> bool {
        matches!(self.source, RowSource::Http(_))
    }

    fn file(&self) -> Option<&TableFile> {
        if let RowSource::File(file) = &self.source { Some(file) } else { None }
    }

    /// The columns, if all rows have the same.
    pub(super) fn columns(&self) -> Option<Vec<String>> {
        self.file()?.table.columns()
    }

    /// Describes the table's first defective row, for `quartermaster status`.
    pub(super) fn warning(&self) -> Option<String> {
        self.file()?.warning()
    }

    /// The names of the servers that a table has rows for, if its keys are names.
    pub(super) fn names(&self) -> Option<impl Iterator<Item = String>> {
        let keys = self.file().filter(|_| self.is_by_name())?.table.keys();
        Some(keys.filter_map(|key| self.name_of(key)))
    }

    /// Whether the key is exactly `${server.identity}`, so that the keys in the inventory are names of servers.
    fn is_by_name(&self) -> bool {
        matches!(&self.key, StepTemplate::Reference(key) if is_identity(key))
    }

    /// The name of the server that gets the row with this key. `None` if the keys are not names.
    pub(super) fn name_of(&self, key: &str) -> Option<String> {
        let key = normalize_key(key);
        self.is_by_name().then(|| match &self.domain_suffix {
            Some(suffix) if !key.contains('.') => key + suffix,
            _ => key,
        })
    }

    /// Each key of an inventory file once, with its row or the reason why that can't be read.
    pub(super) fn rows(&self) -> Option<impl Iterator<Item = (String, Result<Value, RowError>)>> {
        let file = self.file()?;
        let keys: BTreeSet<String> = file.table.keys().map(normalize_key).collect();

        Some(keys.into_iter().filter_map(|key| {
            let row = file.row(&[&key]).transpose()?;
            Some((key, row))
        }))
    }

    /// Looks the server up, and returns the variables that this adds to the scope. `row` is null if there is no row.
    ///
    /// For `FoundRow::EmptyPage`, `row` is the response, so that `row.count` works. The hidden variable `EMPTY_PAGE` is
    /// then true, which makes the rules' test `row == null` true all the same.
    pub(super) async fn roots(&self, scope: &Scope) -> Result<Members, RulesFailure> {
        let found = self.find(scope).await?;
        let is_empty_page = matches!(found, FoundRow::EmptyPage(_));
        let row = match found {
            FoundRow::None => Value::Null,
            FoundRow::Row(row) | FoundRow::EmptyPage(row) => row,
        };

        Ok(Members::from([("row".to_owned(), row), (EMPTY_PAGE.to_owned(), is_empty_page.into())]))
    }

    /// Evaluates the key, and looks it up. With `lookup.domain: example.net`, the key `db1.example.net` is also looked
    /// up as `db1`. A key that is null has no row.
    async fn find(&self, scope: &Scope) -> Result<FoundRow, RulesFailure> {
        let failed = |problem| RulesError::Expression { place: "`lookup.key`".to_owned(), problem };
        let key = self.key.evaluate(scope).map_err(|errors| failed(ValidationError::join(&errors)))?;
        let Some(key) = key.known().filter(|key| !key.is_null()) else { return Ok(FoundRow::None) };
        let key =
            scalar_text(key).ok_or_else(|| failed(format!("the key must be text, but is {}", key.kind())))?;

        // The short name must be one label, or `db1.example.org.example.net` would get the row of
        // `db1.example.org`.
        let full = normalize_key(&key);
        let short = self.domain_suffix.as_deref().and_then(|suffix| full.strip_suffix(suffix));
        let mut keys = vec![key.as_str()];
        if let Some(short) = short
            && !short.contains('.')
        {
            keys.push(short);
        }

        // No row has a key that is empty or only dots, and in an address it would mean another path.
        keys.retain(|key| !normalize_key(key).is_empty() && key.len() <= MAX_KEY);

        match &self.source {
            RowSource::File(file) => {
                let row = file.row(&keys).map_err(|error| RulesError::Lookup(error.to_string()))?;
                Ok(row.map_or(FoundRow::None, FoundRow::Row))
            }
            RowSource::Http(rows) => rows.row(&keys).await.map_err(|error| RulesFailure {
                error: RulesError::Lookup(error.to_string()),
                outage: rows.outage(&error),
            }),
        }
    }
}
