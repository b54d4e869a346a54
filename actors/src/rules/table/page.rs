//! Recognizes a *page*, the object that an API puts around a list of rows, and reads what it says about further
//! pages. `document.rs` finds the rows with it, and HTTP lookups follow the pagination.
//!
//! An inventory may answer with the row of one server, or with a page such as `{"count": 1, "results": […]}`. No
//! standard tells them apart, so this file goes by common names, and by the fields that the rules read. A response that
//! may be either is `Unmatched::Unclear`, which fails the lookup unless a row matches.
//!
//! The *envelope* is the fields that describe the response itself. Values are slices of JSON text.

use std::borrow::Cow;

use super::json::{self, Member};
use super::{KEY_COLUMNS, TableLayout};

// Names are compared in lower case, and by their letters only.

const USUAL_LIST_NAMES: &str = "results result data items records rows entries objects value values content hits response \
                     hosts devices nodes servers";
/// Those of [`USUAL_LIST_NAMES`] that the row of a server may have too.
const AMBIGUOUS_LIST_NAMES: &str = "hosts devices nodes servers";
/// Lists that the row of a server usually has.
const SERVER_LIST_NAMES: &str =
    "tags labels groups roles classes aliases collectives interfaces addresses disks";
/// Names of the number of matches, the most exact first. Foreman's `total` counts all hosts.
const TOTAL_NAMES: &str = "subtotal totalcount totalresults totalelements totalsize odatacount total count";
/// Fields in which the total may be.
const TOTAL_PLACES: [&str; 4] = ["meta", "pagination", "paging", "meta.pagination"];
/// Other fields that describe a response, and not a server.
const ENVELOPE: &str = "next previous prev page pages perpage pagesize limit offset size search sort query meta \
                        metadata links pagination paging hasmore cursor nextcursor nextpagetoken nexttoken status \
                        success ok code message msg detail error errors found took kind apiversion odatacontext \
                        odatanextlink";
/// Paths of the address of the next page, or of another sign that there is one.
const NEXT_PAGE_PATHS: [&str; 12] = [
    "next",
    "links.next",
    "links.next.href",
    "_links.next.href",
    "meta.next",
    "paging.next",
    "pagination.next",
    "@odata.nextLink",
    "next_cursor",
    "nextPageToken",
    "nextToken",
    "has_more",
];
/// How deep a list is searched for.
const MAX_DEPTH: usize = 3;

#[derive(Debug, Clone, Default)]
pub(in crate::rules) struct Page {
    /// Where the rows are.
    pub path: Vec<String>,
    /// The number of rows in all pages.
    pub total: Option<usize>,
    /// Whether the page has no rows, although its `count` says that some match.
    pub lacks_counted_rows: bool,
    /// The number of this page.
    pub number: Option<usize>,
    /// The address of the next page, or a cursor or flag which says that there is one.
    pub next: Option<String>,
    /// The rules refer to the page itself, as in `row.results[0]` or `row.count`.
    pub is_read_by_rules: bool,
    /// What the response means if none of its rows is for the server.
    pub without_match: Unmatched,
}

/// What a response means if none of its rows has the lookup key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::rules) enum Unmatched {
    /// The response lists other servers, or none.
    #[default]
    UnknownServer,
    /// The response is the server's own row, which happens to contain a list.
    OwnRow,
    /// The response may be either.
    Unclear,
}

impl Unmatched {
    /// Classifies a response whose list `rows`, at `path`, was found by its name and its neighbors, and not by
    /// `lookup.rows`.
    ///
    /// A wrong `UnknownServer` would treat a known server as unknown, and a wrong `OwnRow` would do the opposite. The
    /// first of these cases that applies decides: the list is empty, `lookup.column` is set, the URL is a search, or
    /// the URL addresses one server.
    fn of_guess(object: &[Member<'_>], path: &[String], rows: &str, layout: &TableLayout) -> Self {
        let list = path.last().map_or("", String::as_str);
        let has_usual_name = is_among(list, USUAL_LIST_NAMES);
        let has_total = total(object).is_some();

        // Something beside the list, within a wrapper such as `data`, may describe the server.
        let inner =
            path.split_last().and_then(|(_, above)| json::members(json::at(object, &above.join("."))?));
        let parent = inner.as_deref().unwrap_or(object);
        let neighbours =
            || parent.iter().map(|(name, _)| name).filter(|name| *name != list && !is_total(name));
        // The list may be one value (a *cell*) in the server's own row, and not a list of rows.
        let may_be_cell = !has_usual_name || is_among(list, AMBIGUOUS_LIST_NAMES);
        // A neighbor may describe the server if it is no envelope field. Beside a list that may be a cell, and without
        // a total, even an envelope field such as `status` may.
        let may_describe_server = neighbours().any(|name| !is_envelope(name) || (may_be_cell && !has_total));
        // The rules refer to the list or its wrapper, as in `row.devices`.
        let is_read = path.first().is_some_and(|first| layout.rules_read(first));

        // `{"count": 0, "results": []}` has found nothing. `{"status": "active", "devices": []}` is the server's row if
        // the rules read `row.devices`, and is unclear otherwise.
        if is_empty(rows) {
            return match (may_describe_server && total(parent) != Some(0), is_read && may_be_cell) {
                (false, _) => Self::UnknownServer,
                (true, true) => Self::OwnRow,
                (true, false) => Self::Unclear,
            };
        }

        let has_hosts = names_a_host(rows);
        // The operator has named the key column, so rows are expected. Doubt only remains for a list with an unusual
        // name and no host names, beside fields that may describe the server.
        if layout.column.is_some() {
            return if has_usual_name || has_hosts || !may_describe_server {
                Self::UnknownServer
            } else {
                Self::Unclear
            };
        }

        // The URL is a search, so the list is taken as its result if the name or a total says so. The exception is a
        // list such as `[{"name": "rack", "value": "r1"}]`, which may be the parameters of the server that was found.
        if !layout.has_key_in_path {
            let is_result = !may_be_cell || (has_total && !may_describe_server);
            return if is_result && (has_hosts || !are_parameters(rows)) {
                Self::UnknownServer
            } else {
                Self::Unclear
            };
        }

        // The URL addresses one server, so `{"nics": […]}` is that server's row. A list with a usual name may still be
        // a search that has found other servers: if the rules don't read it, or if it has a total and host names.
        let may_be_search = has_usual_name && (!is_read || (has_total && has_hosts));
        if may_be_search { Self::Unclear } else { Self::OwnRow }
    }
}

/// Whether these rows are pairs of a name and a value, as the parameters of one server are.
fn are_parameters(rows: &str) -> bool {
    json::items(rows)
        .into_iter()
        .flatten()
        .filter_map(json::members)
        .all(|row| json::at(&row, "value").is_some())
}

/// Whether one of these rows has a name with a domain.
fn names_a_host(rows: &str) -> bool {
    let has_host_name = |row: Vec<Member<'_>>| {
        let mut names = KEY_COLUMNS.into_iter().filter_map(|column| json::scalar(json::at(&row, column)?));
        names.any(|name| name.contains('.'))
    };
    json::items(rows).into_iter().flatten().filter_map(json::members).any(has_host_name)
}

impl Page {
    pub(super) fn new(object: &[Member<'_>], path: Vec<String>, rows: &str, layout: &TableLayout) -> Self {
        let text = |path: &str| json::scalar(json::at(object, path)?);
        let next =
            NEXT_PAGE_PATHS.into_iter().filter_map(text).find(|next| !matches!(&**next, "" | "false" | "0"));

        let is_structure = |name: &str| is_total(name) || path.first().is_some_and(|first| first == name);
        let is_read = object.iter().any(|(name, _)| layout.rules_read(name) && is_structure(name));

        Self {
            total: total(object).or_else(|| {
                TOTAL_PLACES.into_iter().find_map(|place| total(&json::members(json::at(object, place)?)?))
            }),
            lacks_counted_rows: is_empty(rows) && text("count").is_some_and(|count| count != "0"),
            number: text("page").and_then(|number| number.parse().ok()),
            next: next.map(Cow::into_owned),
            is_read_by_rules: is_read && layout.rows.is_none(),
            without_match: match layout.rows {
                Some(_) => Unmatched::UnknownServer,
                None => Unmatched::of_guess(object, &path, rows, layout),
            },
            path,
        }
    }
}

/// Whether `name` is one of the space-separated `names`, ignoring case and punctuation.
fn is_among(name: &str, names: &str) -> bool {
    let letters = || name.bytes().filter(u8::is_ascii_alphanumeric).map(|letter| letter.to_ascii_lowercase());
    names.split(' ').any(|known| known.bytes().eq(letters()))
}

pub(in crate::rules) fn is_total(name: &str) -> bool {
    is_among(name, TOTAL_NAMES)
}

fn is_envelope(name: &str) -> bool {
    is_total(name) || is_among(name, ENVELOPE)
}

fn total(object: &[Member<'_>]) -> Option<usize> {
    TOTAL_NAMES.split(' ').find_map(|known| {
        let (_, value) = object.iter().find(|(name, _)| is_among(name, known))?;
        json::scalar(value)?.parse().ok()
    })
}

/// Whether the object names a server, as a row does.
fn has_name(object: &[Member<'_>]) -> bool {
    KEY_COLUMNS.into_iter().any(|column| json::at(object, column).and_then(json::scalar).is_some())
}

/// Whether this is `null`, `[]` or `{}`.
fn is_empty(json: &str) -> bool {
    json == "null" || json.strip_prefix(['[', '{']).is_some_and(|rest| rest.trim_start().len() == 1)
}

/// Whether this is a list that begins with an object, or an empty list.
fn is_list_of_maps(json: &str) -> bool {
    json.strip_prefix('[').is_some_and(|rest| rest.trim_start().starts_with(['{', ']']))
}

/// The path and the JSON of the rows, if this object is a page. A list alone doesn't make it one, because the row of
/// a server can have lists too.
pub(super) fn find_rows<'t>(object: &[Member<'t>], layout: &TableLayout) -> Option<(Vec<String>, &'t str)> {
    find_below(object, layout, 1)
}

/// Searches one object for the rows. `depth` is 1 for the response itself, and grows with each wrapper.
fn find_below<'t>(
    object: &[Member<'t>],
    layout: &TableLayout,
    depth: usize,
) -> Option<(Vec<String>, &'t str)> {
    // A map from names to rows has many fields, and a page has few.
    const MAX_MEMBERS: usize = 64;
    if object.len() > MAX_MEMBERS || depth > MAX_DEPTH {
        return None;
    }

    let content: Vec<_> = object.iter().filter(|(name, _)| !is_envelope(name)).collect();
    let lists = content.iter().filter(|(_, json)| is_list_of_maps(json)).count();
    let has_total = total(object).is_some();

    for (name, json) in &content {
        let has_usual_name = is_among(name, USUAL_LIST_NAMES);
        let is_row = looks_like_row(object, name, has_total, layout);
        let is_only_content = content.len() == 1 && !is_row;

        // A wrapper, such as `data` in `{"data": {"hosts": […]}}`.
        if has_usual_name
            && is_only_content
            && let Some(inner) = json::members(json)
        {
            let (mut path, rows) = find_below(&inner, layout, depth + 1)?;
            path.insert(0, name.to_string());
            return Some((path, rows));
        }

        // The less the field's name says, the more other signs are needed. In the order of the branches:
        // 1. A list such as `tags` or `interfaces` belongs to a server.
        // 2. `null` or `{}` stands for an empty list only under a usual name, and beside a total.
        // 3. `results` needs any one sign: a total, no other content, or an object that doesn't look like a row.
        // 4. A list beside a total must have a usual name, or be the only list.
        // 5. A list without a total must be all of the content. At the top and under an unusual name, it is still taken
        //    as a cell if it is empty or the rules read it.
        let is_page = if is_among(name, SERVER_LIST_NAMES) {
            false
        } else if !is_list_of_maps(json) {
            has_usual_name && has_total && !is_row && is_empty(json)
        } else if name == "results" {
            has_total || content.len() == 1 || !is_row
        } else if has_total {
            !is_row && (has_usual_name || lists == 1)
        } else {
            let may_be_cell = layout.rules_read(name) || is_empty(json);
            is_only_content && (has_usual_name || depth > 1 || !may_be_cell)
        };
        if is_page {
            return Some((vec![name.to_string()], *json));
        }
    }
    None
}

/// Whether the object looks like a row that merely has the field `list`: it names a server, or the rules read another
/// of its fields.
fn looks_like_row(object: &[Member<'_>], list: &str, has_total: bool, layout: &TableLayout) -> bool {
    // A page and its rows may both have a `status`, but a server may also have a `status` and `devices`.
    let may_be_own_list =
        !has_total && (!is_among(list, USUAL_LIST_NAMES) || is_among(list, AMBIGUOUS_LIST_NAMES));
    let is_cell = |name: &str| layout.rules_read(name) && (may_be_own_list || !is_envelope(name));

    let has_other_cell = object.iter().any(|(name, _)| name != list && is_cell(name));
    has_other_cell || has_name(object)
}

/// Whether a response that is not a known kind of page may still mean "not found", such as `{}`,
/// `{"machines": []}` or `{"error": "unknown host"}`. Taken as a row, it would make an unknown server count
/// as known.
pub(super) fn may_mean_not_found(object: &[Member<'_>], layout: &TableLayout) -> bool {
    const RESULT_FLAGS: &str = "found exists success";
    let denies = |(name, json): &Member<'_>| is_among(name, RESULT_FLAGS) && *json == "false";
    let mut read = object.iter().filter(|(name, _)| layout.rules_read(name));

    if reports_error(object) || object.iter().any(denies) {
        // The response is only taken as a row if the rules read one of its other fields. The fields below don't count,
        // because an error may have them too: rules that ask for a server's `status` must not get that of an error.
        return read.all(|(name, _)| is_among(name, "status name host hostname"));
    }

    let rules_find_nothing = read.all(|(name, json)| is_among(name, USUAL_LIST_NAMES) && is_empty(json));
    rules_find_nothing && !has_name(object) && is_empty_result(object, 1)
}

/// Whether the object has an empty list of rows, a total of zero, or nothing that could describe a server.
fn is_empty_result(object: &[Member<'_>], depth: usize) -> bool {
    let holds_nothing = |json: &str| {
        is_empty(json)
            || (depth < MAX_DEPTH
                && json::members(json).is_some_and(|inner| is_empty_result(&inner, depth + 1)))
    };
    let may_have_rows = |name: &str, json: &str| {
        is_among(name, USUAL_LIST_NAMES) || (json.starts_with('[') && !is_among(name, SERVER_LIST_NAMES))
    };

    let has_empty_list = object.iter().any(|(name, json)| may_have_rows(name, json) && holds_nothing(json));
    let has_content = object.iter().any(|(name, json)| !is_envelope(name) && !holds_nothing(json));

    // `{"status": "active"}` and `{"found": true}` are rows.
    let is_affirmative = |(name, json): &Member<'_>| {
        !holds_nothing(json) && *json != "false" && !is_among(name, "error errors detail message msg")
    };
    let affirms = !object.is_empty() && object.iter().all(is_affirmative);

    has_empty_list || total(object) == Some(0) || !(has_content || affirms)
}

/// Whether the response says that the search has failed, as GraphQL does with status 200.
pub(super) fn reports_error(object: &[Member<'_>]) -> bool {
    let is_set = |json: &str| !is_empty(json) && !matches!(json, "false" | "0" | "\"\"");
    object.iter().any(|(name, json)| is_among(name, "error errors") && is_set(json))
}

/// Whether a page reports a failure, also by its status. Not for rows, in which these fields may describe the server.
/// A status of 404 is no failure, as an inventory may answer an unknown server with it.
pub(super) fn is_failed_page(object: &[Member<'_>]) -> bool {
    let denies = |(name, json): &Member<'_>| {
        let value = json::scalar(json).unwrap_or_default();
        let is_failure = is_among(&value, "error fail failed failure")
            || value.parse().is_ok_and(|status: u16| (400..600).contains(&status) && status != 404);
        (is_among(name, "success ok") && *json == "false") || (is_among(name, "status code") && is_failure)
    };
    reports_error(object) || object.iter().any(denies)
}
