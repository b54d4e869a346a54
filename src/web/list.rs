//! Selects and sorts the servers that the page `/hosts` lists.
//!
//! The operation `hosts` only knows the order of names, and not which renewals are blocked. For any other order, and for
//! that filter, all its pages are read, and the first rows are kept. So a server is sorted by the row that is shown,
//! also if several instances know it.

use std::cmp::Ordering;

use actix_web::web::Query;
use quartermaster_actors::model::{HostState, shown_cause};
use quartermaster_actors::scheduler::{HostQuery, HostView};
use quartermaster_common::page::in_url;
use serde::Deserialize;

use super::WebState;
use super::pages::{Part, ServerMarks, hosts_parts, unknown_hosts_parts};
use super::selectors::SelectorInput;
use crate::api::{ADMIN_HOSTS, ApiError, HOSTS_PER_MESSAGE, HostsReport, removed_names};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Column {
    #[default]
    Server,
    State,
    Duration,
    Details,
    Expires,
    LastSeen,
}

/// The content of a cell, as far as it decides the order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Cell<'a> {
    Text(&'a str),
    Milliseconds(u64),
    Date(i64),
}

impl Column {
    pub(super) const ALL: [Self; 6] =
        [Self::Server, Self::State, Self::Duration, Self::Details, Self::Expires, Self::LastSeen];

    /// The value of the query parameter `sort`.
    const fn name(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::State => "state",
            Self::Duration => "for",
            Self::Details => "what",
            Self::Expires => "expires",
            Self::LastSeen => "seen",
        }
    }

    pub(super) const fn label(self) -> &'static str {
        match self {
            Self::Server => "Server",
            Self::State => "State",
            Self::Duration => "Duration",
            Self::Details => "Details",
            Self::Expires => "Expires",
            Self::LastSeen => "Last seen",
        }
    }

    /// `None` if the cell is empty.
    fn cell(self, host: &HostView, has_rules: bool) -> Option<Cell<'_>> {
        match self {
            Self::Server => Some(Cell::Text(host.identity.as_str())),
            Self::State => Some(Cell::Text(host.state.name())),
            Self::Duration => Some(Cell::Milliseconds(host.in_state_ms)),
            Self::Details => details_prefix(host, has_rules).map(Cell::Text),
            Self::Expires => host.credential.as_ref().map(|credential| Cell::Date(credential.expires)),
            Self::LastSeen => Some(Cell::Milliseconds(host.last_seen_ms)),
        }
    }
}

/// What the column *Details* begins with.
fn details_prefix(host: &HostView, has_rules: bool) -> Option<&str> {
    let reason = host.failure.as_ref().map(|failure| failure.advice.reason.as_str());
    let name = host.step.as_deref().or(reason).map(|name| shown_cause(name, has_rules));

    let credential = host.credential.as_ref();
    let stranded = credential.filter(|credential| credential.stranded).map(|_| "out of service");
    let not_renewed = credential.filter(|credential| credential.problem.is_some()).map(|_| "not renewed");
    name.or(host.note.as_deref()).or(stranded).or(not_renewed)
}

/// The order of the list. The default is that of the operation `hosts`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Order {
    pub column: Column,
    pub is_descending: bool,
}

impl Order {
    /// Reads the name of a column, with `-` before it for the descending order.
    fn parse(text: &str) -> Option<Self> {
        let name = text.strip_prefix('-').unwrap_or(text);
        let column = Column::ALL.into_iter().find(|column| column.name().eq_ignore_ascii_case(name))?;
        Some(Self { column, is_descending: text.starts_with('-') })
    }

    /// The opposite of [`Self::parse`].
    pub(super) fn parameter(self) -> String {
        let sign = if self.is_descending { "-" } else { "" };
        format!("{sign}{}", self.column.name())
    }

    /// The order after a click on the heading of this column.
    pub(crate) fn after_click(self, column: Column) -> Self {
        Self { column, is_descending: column == self.column && !self.is_descending }
    }

    /// In both directions, empty cells come last, and equal ones are in the order of their names.
    fn compare(self, one: &HostView, other: &HostView, has_rules: bool) -> Ordering {
        let by_cell = match (self.column.cell(one, has_rules), self.column.cell(other, has_rules)) {
            (Some(one), Some(other)) if self.is_descending => other.cmp(&one),
            (Some(one), Some(other)) => one.cmp(&other),
            (one, other) => one.is_none().cmp(&other.is_none()),
        };
        by_cell.then_with(|| one.identity.cmp(&other.identity))
    }
}

/// Query parameters of `/hosts`. Forms send empty ones, too.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct HostsParameters {
    /// A part of the name, or names and patterns.
    q: String,
    select: SelectorInput,
    state: String,
    cause: String,
    expires: String,
    /// `outdated` or `blocked`.
    mark: String,
    sort: String,
    /// Where the page begins in the order of names.
    after: String,
    /// Where it begins in any other order.
    skip: usize,
}

impl HostsParameters {
    pub(super) fn list(self) -> Result<HostList, InvalidParameter> {
        let Self { q, select, state, cause, expires, mark, sort, after, skip } = self;
        let state = match non_empty(&state) {
            Some(name) => Some(HostState::from_name(&name).ok_or(InvalidParameter::State(name))?),
            None => None,
        };
        let order = match non_empty(&sort) {
            Some(text) => Order::parse(&text).ok_or(InvalidParameter::Sort)?,
            None => Order::default(),
        };
        let (outdated, only_blocked) = match mark.trim() {
            "" => (false, false),
            "outdated" => (true, false),
            "blocked" => (false, true),
            _ => return Err(InvalidParameter::Mark),
        };

        let mut query = HostQuery {
            state,
            outdated,
            cause: non_empty(&cause),
            expires_within: non_empty(&expires),
            ..HostQuery::default()
        };
        let words: Vec<_> = q.split_whitespace().map(str::to_owned).collect();
        if words.len() > 1 || q.contains('*') {
            query.names = words;
        } else {
            query.text = non_empty(&q);
        }

        let mut list = HostList { query, select, only_blocked, order, skip };
        if list.is_paged_by_name() {
            list.query.after = non_empty(&after);
            list.skip = 0;
        }
        Ok(list)
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidParameter {
    #[error("invalid query")]
    Syntax,
    #[error("{}", removed_names::refusal("state", .0).as_deref().unwrap_or("unknown state"))]
    State(String),
    #[error(
        "`sort` must be server, state, for, what, expires or seen, with a leading `-` for descending order"
    )]
    Sort,
    #[error("`mark` must be outdated or blocked")]
    Mark,
}

fn non_empty(text: &str) -> Option<String> {
    let text = text.trim();
    if text.is_empty() { None } else { Some(text.to_owned()) }
}

/// One page of the list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct HostList {
    /// Without the selectors, which are only parsed for a request, so that a mistake in them is shown in the form.
    pub query: HostQuery,
    pub select: SelectorInput,
    /// Only servers whose renewal is blocked.
    only_blocked: bool,
    pub order: Order,
    /// The number of rows on earlier pages, unless the list is paged by name.
    skip: usize,
}

impl HostList {
    /// The opposite of [`Self::parameters`].
    pub(super) fn from_query(query: &str) -> Option<Self> {
        Query::<HostsParameters>::from_query(query).ok()?.into_inner().list().ok()
    }

    /// Whether a page of the operation `hosts` is a page of this list.
    fn is_paged_by_name(&self) -> bool {
        self.order == Order::default() && !self.only_blocked
    }

    /// The value of the query parameter `mark`.
    pub(super) const fn mark(&self) -> &'static str {
        match (self.only_blocked, self.query.outdated) {
            (true, _) => "blocked",
            (_, true) => "outdated",
            _ => "",
        }
    }

    /// The content of the search field.
    pub(super) fn search(&self) -> String {
        self.query.text.clone().unwrap_or_else(|| self.query.names.join(" "))
    }

    pub(crate) const fn is_first_page(&self) -> bool {
        self.query.after.is_none() && self.skip == 0
    }

    /// The first page of the same servers in this order.
    pub(super) fn url(&self, order: Order) -> String {
        format!("/hosts?{}", self.parameters(order))
    }

    /// The filters and this order, as the query of a URL.
    pub(super) fn parameters(&self, order: Order) -> String {
        let HostQuery { state, cause, expires_within, .. } = &self.query;
        let search = self.search();
        let sort = order.parameter();
        let parameters = [
            ("q", search.as_str()),
            ("select", self.select.as_str()),
            ("state", state.map_or("", HostState::name)),
            ("cause", cause.as_deref().unwrap_or_default()),
            ("expires", expires_within.as_deref().unwrap_or_default()),
            ("mark", self.mark()),
            ("sort", sort.as_str()),
        ];

        let given = parameters.into_iter().filter(|(_, value)| !value.is_empty());
        let pairs: Vec<_> = given.map(|(name, value)| format!("{name}={}", in_url(value))).collect();
        pairs.join("&")
    }

    /// The page after the one that was `found`, if there is one.
    pub(crate) fn next_url(&self, found: &HostsReport) -> Option<String> {
        let first = self.url(self.order);
        if self.is_paged_by_name() {
            let last = found.page.next.as_ref()?;
            return Some(format!("{first}&after={}", in_url(last.as_str())));
        }

        let shown = self.skip.saturating_add(found.page.hosts.len());
        (shown < found.page.total).then(|| format!("{first}&skip={shown}"))
    }

    /// The live parts of this page. Its marks come from the latest preflight checks of this instance.
    pub(super) async fn parts(&self, state: &WebState, admin: bool) -> Result<Vec<Part>, ApiError> {
        match self.find(state, admin).await {
            Ok(found) => Ok(hosts_parts(self, &found, admin, |host| marks(state, host))),
            // For example, it is not known yet which servers are outdated. An open page shows them as soon as it is.
            Err(ApiError::NotNow { state }) => Ok(unknown_hosts_parts(&state)),
            Err(error) => Err(error),
        }
    }

    /// The names of the servers on all pages, as an admin sees them.
    pub(super) async fn all_names(&self, state: &WebState) -> Result<Vec<String>, ApiError> {
        let mut names = Vec::new();
        self.read_all(state, true, |hosts, _| {
            names.extend(hosts.iter().map(|host| host.identity.to_string()));
        })
        .await?;
        Ok(names)
    }

    /// Asks for one page of the operation `hosts`, with the list's selectors.
    async fn ask(&self, state: &WebState, admin: bool, query: &HostQuery) -> Result<HostsReport, ApiError> {
        let operation = if admin && self.select.has_columns() { ADMIN_HOSTS } else { "hosts" };
        state.ask(operation, &HostQuery { select: self.select.selectors()?, ..query.clone() }).await
    }

    /// The servers on this page.
    async fn find(&self, state: &WebState, admin: bool) -> Result<HostsReport, ApiError> {
        if self.is_paged_by_name() {
            return self.ask(state, admin, &self.query).await;
        }

        let mut rows: Vec<HostView> = Vec::new();
        let mut total = 0_usize;
        let keep_first = |hosts: Vec<HostView>, has_rules| {
            total += hosts.len();
            rows.extend(hosts);
            rows.sort_by(|one, other| self.order.compare(one, other, has_rules));
            rows.truncate(self.skip.saturating_add(self.query.page_size()));
        };

        let mut found = self.read_all(state, admin, keep_first).await?;
        found.page.hosts = rows.into_iter().skip(self.skip).collect();
        found.page.total = total;
        found.page.is_approximate = false;
        Ok(found)
    }

    /// Passes all servers that match to `take`, in batches, together with `has_rules`. Returns the last response without
    /// its servers.
    async fn read_all(
        &self,
        state: &WebState,
        admin: bool,
        mut take: impl FnMut(Vec<HostView>, bool),
    ) -> Result<HostsReport, ApiError> {
        let mut query = HostQuery { most: HOSTS_PER_MESSAGE, after: None, ..self.query.clone() };
        loop {
            let mut found = self.ask(state, admin, &query).await?;
            let mut hosts = std::mem::take(&mut found.page.hosts);
            hosts.retain(|host| !self.only_blocked || marks(state, host).is_blocked);
            take(hosts, found.has_rules);

            query.after = found.page.next.as_ref().map(ToString::to_string);
            if query.after.is_none() {
                return Ok(found);
            }
        }
    }
}

fn marks(state: &WebState, host: &HostView) -> ServerMarks {
    ServerMarks::of(host, state.api.tracker.forecaster.of(&host.identity).as_ref())
}
