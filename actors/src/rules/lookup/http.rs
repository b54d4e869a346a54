//! Fetches a server's row from an HTTP inventory. `RowLookup` uses this if the rules have `lookup.url`.
//!
//! The lookup key replaces `{key}` in the URL. The response may be one row or a list with several pages. This file
//! fetches all pages, and [`Search`] picks the row from them.
//!
//! The token only goes to the configured origin: neither a server's name, a redirect nor a link to the next page can
//! send it elsewhere. A failed or incomplete response is an error, and never means that the server is unknown.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use quartermaster_common::config::Faults;
use quartermaster_common::file::decode;
use quartermaster_common::text::chain;
use quartermaster_vault_client::{HttpClient, HttpLimits, SetupError, is_confidential, read_credential};
use url::Url;
use zeroize::Zeroizing;

use super::search::{RowSearchError, Search};
use super::{FoundRow, LookupSettings};
use crate::model::conditions::InventoryOutage;
use crate::rules::TrackedFiles;
use crate::rules::table::{Table, TableError, TableFormat, TableLayout};
use crate::vault::is_closed_to_others;

const PLACEHOLDER: &str = "{key}";
/// Maximum size of a response, in bytes.
// limit: an inventory: {bytes} for a page over HTTP
const MAX_RESPONSE: usize = 1 << 20;
/// Maximum number of pages for one key.
// limit: an inventory: {} pages for a lookup over HTTP
const MAX_PAGES: usize = 100;
/// All but the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
/// A token file may begin with one of these.
const SCHEMES: [&str; 3] = ["Bearer", "Token", "Basic"];

#[derive(Debug, thiserror::Error)]
pub(super) enum HttpLookupError {
    #[error("{}", chain(.0))]
    Token(SetupError),
    /// No response arrived.
    #[error("{0}")]
    Request(String),
    #[error(transparent)]
    Address(#[from] url::ParseError),
    #[error("status {0}; check `lookup.token_file` and `lookup.scheme`")]
    Denied(u16),
    #[error("status {0}; redirects are not followed, so correct `lookup.url`")]
    Redirected(u16),
    #[error("status 404 instead of a list of rows; correct `lookup.url`")]
    ListNotFound,
    #[error("status {0}")]
    Status(u16),
    #[error("the response cannot be used: {0}")]
    Response(TableError),
    #[error("line {0} of the response is not UTF-8; make the inventory respond in UTF-8")]
    NotUtf8(usize),
    #[error(transparent)]
    Search(#[from] RowSearchError),
    #[error("the inventory has several rows for this server, under its full name and its short name")]
    AmbiguousName,
    #[error("the response has more than {MAX_PAGES} pages; make the search in `lookup.url` exact")]
    TooManyPages,
    #[error("the URL of the next page is not valid")]
    NextPageInvalid,
    #[error("the next page is on another host; configure the inventory to use the host name in `lookup.url`")]
    NextPageElsewhere,
    #[error(
        "the response has only some of the rows, and no URL for the next page; make the search in `lookup.url` exact"
    )]
    Incomplete,
}

/// The client for one HTTP inventory.
pub(super) struct HttpRows {
    client: HttpClient,
    url: String,
    token_file: Option<PathBuf>,
    scheme: String,
    layout: TableLayout,
}

impl HttpRows {
    /// Checks the settings without sending a request. Paths are relative to `directory`, and are added to
    /// `tracked_files`, so that the rules are read again when one of these files changes.
    pub(super) fn open(
        keys: &LookupSettings,
        layout: TableLayout,
        directory: &Path,
        faults: &mut Faults,
        tracked_files: &mut TrackedFiles,
    ) -> Option<Self> {
        let url = keys.url.clone()?;
        let Some((example, other)) = example_addresses(&url) else {
            let what = "the value must be a URL with `{key}` in its path or query, and without a user name or password";
            return faults.reject("lookup.url", what, "for example https://cmdb.example.net/hosts/{key}");
        };

        let token_file = keys.token_file.as_ref().map(|path| directory.join(path));
        let ca = keys.ca.as_ref().map(|path| directory.join(path));
        for path in token_file.iter().chain(&ca) {
            tracked_files.add(path);
        }

        // Plain HTTP only counts as confidential if it stays on this machine.
        if !is_confidential(&example) {
            if token_file.is_some() {
                return faults.reject("lookup.url", "the token would be sent without TLS", "use https://");
            }
            let what = "without TLS, others on the network can forge the inventory's responses and change the \
                configuration of servers";
            faults.warning("lookup.url", what, "use https://");
        }

        let scheme = keys.scheme.clone();
        if scheme.is_empty() || !scheme.chars().all(|next| next.is_ascii_alphanumeric() || next == '-') {
            return faults.reject(
                "lookup.scheme",
                "the authentication scheme must be one word",
                "write `Bearer`, `Token` or `Basic`",
            );
        }
        if token_file.is_none() && faults.is_set("lookup.scheme") {
            faults.warning("lookup.scheme", "it has no effect without a token", "set `lookup.token_file`");
        }

        let limits = HttpLimits { timeout: keys.timeout, max_body: MAX_RESPONSE };
        let client = match HttpClient::new(&example, ca.as_deref(), limits) {
            Ok(client) => client,
            Err(error) => return faults.reject("lookup", chain(&error), ""),
        };

        let layout = TableLayout { has_key_in_path: example.path() != other.path(), ..layout };
        Some(Self { client, url, token_file, scheme, layout })
    }

    /// The value of the header `Authorization`.
    pub(super) fn authorization(&self) -> Result<Option<Zeroizing<String>>, SetupError> {
        let Some(file) = &self.token_file else { return Ok(None) };
        let text = read_credential(file, is_closed_to_others)?;

        let (scheme, token) = match text.trim().split_once(' ') {
            Some((scheme, token)) if SCHEMES.contains(&scheme) => (scheme, token),
            _ => (self.scheme.as_str(), text.trim()),
        };

        // For `Basic`, the file may have `user:password` or its Base64 form, which never contains a colon.
        let needs_encoding = scheme.eq_ignore_ascii_case("basic") && token.contains(':');
        let token = Zeroizing::new(if needs_encoding { STANDARD.encode(token) } else { token.to_owned() });
        Ok(Some(Zeroizing::new([scheme, " ", &token].concat())))
    }

    /// Asks for each of the keys, which are the full and the short name of one server. All are asked, so that
    /// two different rows are noticed.
    pub(super) async fn row(&self, keys: &[&str]) -> Result<FoundRow, HttpLookupError> {
        let mut found = FoundRow::None;
        for key in keys {
            found = match (found, self.search(key).await?) {
                (FoundRow::Row(one), FoundRow::Row(other)) if one != other => {
                    return Err(HttpLookupError::AmbiguousName);
                }
                // An earlier row is kept. Otherwise the latest result counts, which may also say that there is no row.
                (row @ FoundRow::Row(_), _) | (_, row) => row,
            };
        }
        Ok(found)
    }

    /// Whether this error means that the inventory is down or rate-limits us. `None` if it is an answer about the
    /// server.
    pub(super) fn outage(&self, error: &HttpLookupError) -> Option<InventoryOutage> {
        use HttpLookupError::{Denied, Request, Status, Token};

        match error {
            Status(429) => Some(InventoryOutage::Limited),
            // The inventory has asked for a pause with `Retry-After`, which has not ended yet.
            Token(_) | Request(_) if self.client.is_paused() => Some(InventoryOutage::Limited),
            Token(_) | Request(_) | Denied(_) | Status(408 | 500..) => Some(InventoryOutage::Down),
            _ => None,
        }
    }

    /// Reads all pages, because a later one may have a second row for the key.
    async fn search(&self, key: &str) -> Result<FoundRow, HttpLookupError> {
        let url = self.url.replace(PLACEHOLDER, &utf8_percent_encode(key, ESCAPED).to_string());
        let mut url = Url::parse(&url)?;

        let mut search = Search::new(key, &self.layout);
        for number in 1..=MAX_PAGES {
            let Some((table, link)) = self.get(&url, key).await? else {
                // Status 404 only means an unknown server on the first page of a URL for one host. A search answers an
                // unknown key with an empty list, so there the status means a wrong address, which must not make the
                // server count as unknown.
                let is_search = self.layout.rows.is_some() && !self.layout.has_key_in_path;
                if number > 1 || is_search {
                    return Err(HttpLookupError::ListNotFound);
                }
                return Ok(FoundRow::None);
            };

            search.add(&table)?;
            match next_page(&url, &table, link, search.row_count)? {
                Some(next) => url = next,
                None => return Ok(search.finish()?),
            }
        }

        Err(HttpLookupError::TooManyPages)
    }

    /// One page, and the address of the next one in its headers. `None` for status 404.
    async fn get(&self, url: &Url, key: &str) -> Result<Option<(Table, Option<String>)>, HttpLookupError> {
        let accepted = match self.layout.format {
            None | Some(TableFormat::Json | TableFormat::Row) => "application/json",
            Some(_) => "*/*",
        };
        let authorization = self.authorization().map_err(HttpLookupError::Token)?;
        let mut headers = vec![("accept", accepted)];
        headers.extend(authorization.as_ref().map(|authorization| ("authorization", authorization.as_str())));

        let response = self.client.get_page(url, &headers).await;
        let ((status, body), link) = response.map_err(|error| HttpLookupError::Request(error.0))?;

        match status {
            200 => {
                let text = decode(&body).map_err(|error| HttpLookupError::NotUtf8(error.line))?;
                let table = Table::of_response(text, key, &self.layout).map_err(HttpLookupError::Response)?;
                Ok(Some((table, link)))
            }
            404 => Ok(None),
            401 | 403 => Err(HttpLookupError::Denied(status)),
            300..=399 => Err(HttpLookupError::Redirected(status)),
            _ => Err(HttpLookupError::Status(status)),
        }
    }
}

/// The addresses for two different keys, which show where the key goes. `None` if `url` is not usable.
fn example_addresses(url: &str) -> Option<(Url, Url)> {
    let one = Url::parse(&url.replace(PLACEHOLDER, "a")).ok()?;
    let other = Url::parse(&url.replace(PLACEHOLDER, "b")).ok()?;

    let is_http = matches!(one.scheme(), "http" | "https");
    // A server chooses its own name, so the key must not decide where the token is sent.
    let has_fixed_origin = one.origin() == other.origin();
    let sends_key = one.path() != other.path() || one.query() != other.query();
    let has_userinfo = !one.username().is_empty() || one.password().is_some();

    (is_http && has_fixed_origin && sends_key && !has_userinfo).then_some((one, other))
}

/// The address of the page after `url`, or `None` after the last one. `link` comes from the response's headers, and
/// `row_count` is the number of rows in all pages so far.
fn next_page(
    url: &Url,
    table: &Table,
    link: Option<String>,
    row_count: usize,
) -> Result<Option<Url>, HttpLookupError> {
    let page = table.page.clone().unwrap_or_default();
    let mut next = url.clone();

    // The body may have a cursor or a flag in place of an address.
    let address = page.next.clone().filter(|next| next.contains(['/', '?']));
    if let Some(address) = link.or(address) {
        let linked = url.join(&address).map_err(|_| HttpLookupError::NextPageInvalid)?;
        if linked.host() != url.host() {
            return Err(HttpLookupError::NextPageElsewhere);
        }

        // Behind a proxy, inventories often name the wrong scheme or port. The token must not go there.
        next.set_path(linked.path());
        next.set_query(linked.query());
        return Ok(Some(next));
    }

    // Rows are missing if the total exceeds those received. If no row has arrived at all, the total is taken to count
    // all hosts of the inventory and not the matches, unless the page's own field `count` says that some rows match.
    let lacks_rows =
        (row_count > 0 || page.lacks_counted_rows) && page.total.is_some_and(|total| total > row_count);
    if !lacks_rows && page.next.is_none() {
        return Ok(None);
    }

    // There are more rows but no address, so the only way on is to count pages. That needs the number of this page, and
    // rows on it.
    let number = match page.number {
        Some(number) if table.row_count > 0 => number.saturating_add(1),
        _ => return Err(HttpLookupError::Incomplete),
    };
    let other_parameters = url.query_pairs().filter(|(name, _)| name != "page");
    next.query_pairs_mut().clear().extend_pairs(other_parameters).append_pair("page", &number.to_string());
    Ok(Some(next))
}
