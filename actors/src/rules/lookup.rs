//! The section `lookup`: finds the row of a server in a file or over HTTP.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use quartermaster_kit::provider::{Limits, ValidationError, Value};
use quartermaster_providers::steps::{Scope, StepTemplate};
use quartermaster_runtime::config::Faults;
use quartermaster_runtime::section;
use quartermaster_runtime::text::chain;
use quartermaster_vault_client::{HttpClient, HttpLimits, Method, is_confidential, read_credential};
use url::Url;
use zeroize::Zeroizing;

use super::file::template;
use super::reply::scalar_text;
use super::table::Table;
use super::{RulesError, SeenFiles};
use crate::vault::is_closed_to_others;

const PLACEHOLDER: &str = "{key}";
/// Maximum size of a response, in bytes.
const MAX_RESPONSE: usize = 1 << 20;
/// Maximum length of a key, in bytes.
const MAX_KEY: usize = 1024;
/// All but the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

section! {
    pub struct LookupKeys {
        /// A table: CSV, or YAML or JSON if its name ends like that.
        file: Option<PathBuf> = None;
        /// An address with `{key}` in it, instead of a file.
        url: Option<String> = None;
        /// What is looked up.
        key: String = "${server.identity}".to_owned();
        /// The column with the keys.
        column: Option<String> = None;
        /// File with a bearer token.
        token_file: Option<PathBuf> = None;
        /// File with the authorities that verify the address.
        ca: Option<PathBuf> = None;
        /// Limit of one request.
        timeout: Duration = Duration::from_secs(5), in Duration::from_millis(1)..=Duration::from_mins(1);
    }
}

pub(super) struct RowLookup {
    pub key: StepTemplate,
    source: RowSource,
}

enum RowSource {
    File(Table),
    Http(HttpRows),
}

struct HttpRows {
    client: HttpClient,
    url: String,
    token_file: Option<PathBuf>,
}

impl LookupKeys {
    /// Paths are relative to `folder`. `wanted` are the columns that rules refer to.
    pub(super) fn open(
        self,
        folder: &Path,
        wanted: &BTreeSet<String>,
        faults: &mut Faults,
        seen: &mut SeenFiles,
    ) -> Option<RowLookup> {
        let key = template("lookup.key", &self.key.as_str().into(), &["server", "machine"], faults);
        let unused: &[&str] = if self.url.is_some() { &["column"] } else { &["token_file", "ca", "timeout"] };
        for key in unused.iter().map(|key| format!("lookup.{key}")) {
            if faults.is_set(&key) {
                faults.warning(&key, "it has no effect for this kind of look-up", "remove it");
            }
        }
        let source = match (&self.file, &self.url) {
            (Some(file), None) => {
                let file = folder.join(file);
                seen.add(&file);
                RowSource::File(Table::read(&file, self.column.as_deref(), wanted, faults)?)
            }
            (None, Some(url)) => RowSource::Http(self.http(url, folder, faults, seen)?),
            _ => {
                return faults.reject(
                    "lookup",
                    "it needs either `file` or `url`",
                    "see docs/rules.md#look-ups",
                );
            }
        };
        Some(RowLookup { key, source })
    }

    fn http(&self, url: &str, folder: &Path, faults: &mut Faults, seen: &mut SeenFiles) -> Option<HttpRows> {
        let [one, other] = ["a", "b"].map(|key| Url::parse(&url.replace(PLACEHOLDER, key)).ok());
        let is_usable = |(one, other): &(Url, Url)| {
            matches!(one.scheme(), "http" | "https")
                && one.origin() == other.origin()
                && (one.path(), one.query()) != (other.path(), other.query())
                && one.username().is_empty()
                && one.password().is_none()
        };
        let Some((example, _)) = one.zip(other).filter(is_usable) else {
            let what = "it must be an address with `{key}` in its path or query, and without a login";
            return faults.reject("lookup.url", what, "for example https://cmdb.example.net/hosts/{key}");
        };
        let [token_file, ca] =
            [&self.token_file, &self.ca].map(|path| path.as_ref().map(|path| folder.join(path)));
        token_file.iter().chain(&ca).for_each(|path| seen.add(path));
        if !is_confidential(&example) {
            if token_file.is_some() {
                return faults.reject("lookup.url", "the token would be sent without TLS", "use https://");
            }
            faults.warning(
                "lookup.url",
                "without TLS, others in the network can decide what servers get",
                "use https://",
            );
        }
        if let Some(Err(error)) = token_file.as_deref().map(|file| read_credential(file, is_closed_to_others))
        {
            return faults.reject("lookup.token_file", chain(&error), "");
        }
        match HttpClient::new(
            &example,
            ca.as_deref(),
            HttpLimits { timeout: self.timeout, max_body: MAX_RESPONSE },
        ) {
            Ok(client) => Some(HttpRows { client, url: url.to_owned(), token_file }),
            Err(error) => faults.reject("lookup", chain(&error), ""),
        }
    }
}

impl RowLookup {
    pub(super) const fn is_over_http(&self) -> bool {
        matches!(self.source, RowSource::Http(_))
    }

    /// The columns, if all rows have the same.
    pub(super) fn columns(&self) -> Option<Vec<&str>> {
        match &self.source {
            RowSource::File(table) => table.columns(),
            RowSource::Http(_) => None,
        }
    }

    /// The keys of a table, if they are the names of servers.
    pub(super) fn names(&self) -> Option<impl Iterator<Item = &str>> {
        match (&self.source, &self.key) {
            (RowSource::File(table), StepTemplate::Reference(key))
                if key.to_string() == "server.identity" =>
            {
                Some(table.keys())
            }
            _ => None,
        }
    }

    /// Null if there is none.
    pub(super) async fn row(&self, scope: &Scope) -> Result<Value, RulesError> {
        let failed = |problem| RulesError::Expression { place: "`lookup.key`".to_owned(), problem };
        let key = self.key.evaluate(scope).map_err(|errors| failed(ValidationError::join(&errors)))?;
        let Some(key) = key.known().filter(|key| !key.is_null()) else { return Ok(Value::Null) };
        let key =
            scalar_text(key).ok_or_else(|| failed(format!("it must be text, but is {}", key.kind())))?;
        // No row has such a key, and in an address it would mean another path.
        if matches!(key.trim(), "" | "." | "..") || key.len() > MAX_KEY {
            return Ok(Value::Null);
        }
        match &self.source {
            RowSource::File(table) => Ok(table.row(&key)),
            RowSource::Http(rows) => rows.get(&key).await.map_err(RulesError::Lookup),
        }
    }
}

impl HttpRows {
    async fn get(&self, key: &str) -> Result<Value, String> {
        let url = self.url.replace(PLACEHOLDER, &utf8_percent_encode(key, ESCAPED).to_string());
        let url = Url::parse(&url).map_err(|error| error.to_string())?;
        let token =
            self.token_file.as_deref().map(|file| read_credential(file, is_closed_to_others)).transpose();
        let bearer =
            token.map_err(|error| chain(&error))?.map(|token| Zeroizing::new(["Bearer ", &token].concat()));
        let login = bearer.as_ref().map(|bearer| ("authorization", bearer.as_str()));
        let headers: Vec<_> = [("accept", "application/json")].into_iter().chain(login).collect();
        match self.client.send(Method::Get, &url, &headers, None).await.map_err(|error| error.0)? {
            (404, _) => Ok(Value::Null),
            (200, body) => {
                let text = std::str::from_utf8(&body).unwrap_or_default().trim_start_matches('\u{feff}');
                let row = Value::from_json(text, &Limits::PROVIDER)
                    .ok()
                    .filter(|row| row.is_null() || row.as_object().is_some());
                row.ok_or_else(|| "the response is not a JSON object".to_owned())
            }
            (status @ (401 | 403), _) => Err(format!("status {status}; check `lookup.token_file`")),
            (status @ 300..=399, _) => {
                Err(format!("status {status}; redirects are not followed, so correct `lookup.url`"))
            }
            (status, _) => Err(format!("status {status}")),
        }
    }
}
