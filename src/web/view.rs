//! The parts of live pages that differ between viewers.

use quartermaster_actors::fleet::{HostQuery, HostState, RetriedHosts};
use serde::Deserialize;
use serde_json::json;

use super::html::Html;
use super::pages::{self, Part};
use super::rate::Range;
use super::site::WebSite;

/// Query parameters of `/`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct FleetParameters {
    range: String,
    retried: Option<usize>,
    undecided: usize,
    unfinished: bool,
}

impl FleetParameters {
    pub fn range(&self) -> Range {
        Range::parse(&self.range).unwrap_or_default()
    }

    /// The result of a retry, which the redirect passes on.
    pub fn retried(&self) -> Option<RetriedHosts> {
        let Self { undecided, unfinished, .. } = *self;
        self.retried.map(|hosts| RetriedHosts { hosts, undecided, unfinished })
    }
}

/// Query parameters of `/hosts`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct HostsParameters {
    q: String,
    state: String,
    cause: String,
    expires: String,
    after: String,
}

impl HostsParameters {
    /// The search with these parameters. Forms send empty ones, too. The error is a message for users.
    pub fn query(self) -> Result<HostQuery, &'static str> {
        let Self { q, state, cause, expires, after } = self;
        let given = |text: String| Some(text.trim().to_owned()).filter(|text| !text.is_empty());
        let state =
            given(state).map(|state| HostState::from_name(&state).ok_or("unknown state")).transpose()?;
        Ok(HostQuery {
            state,
            cause: given(cause),
            text: given(q),
            expires_within: given(expires),
            after: given(after),
            ..HostQuery::default()
        })
    }
}

/// The content of a live page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum LiveView {
    /// The fleet, with a chart of this range.
    Fleet(Range),
    Hosts(HostQuery),
    Host(String),
}

impl LiveView {
    /// Whether the page contains this shared part.
    pub fn has(&self, part: &str) -> bool {
        matches!(self, Self::Fleet(_)) || ["state", "notices"].contains(&part)
    }

    /// Renders the parts that only this view has. Empty if the fleet doesn't respond.
    pub async fn parts(&self, site: &WebSite) -> Vec<Part> {
        let found = match self {
            Self::Fleet(range) => return vec![("chart", site.live.chart(*range))],
            Self::Hosts(query) => {
                site.state.ask("hosts", query).await.map(|found| pages::list(query, &found))
            }
            Self::Host(name) => {
                let report = site.state.ask("host", &json!({"name": name})).await;
                report.map(|report| pages::host_parts(&report))
            }
        };
        match found {
            Ok(parts) => parts,
            Err(error) if error.status() == 404 => {
                vec![("now", Html::of("<p class=\"calm\">This server is no longer known.</p>\n", &[]))]
            }
            Err(error) => {
                tracing::debug!(component = "web", "could not update a live page: {error}");
                Vec::new()
            }
        }
    }
}
