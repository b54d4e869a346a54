//! The field `select` of `hosts`, `diff` and `reprovision`, and the rule that only admins select by column.
//!
//! A selection reveals what the inventory says, which may be secret. A broker can only tell admins from readers by the
//! subject of a request, so `hosts` and `diff` refuse columns before they look at anything, and each has a twin for
//! admins, `admin_hosts` and `admin_diff`. Commands and the web listener choose the twin when they need it.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_actors::model::{SelectedServers, SelectionError, Selector, Selectors};
use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::Identity;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use super::operation::bad_input;
use super::{ApiContext, ApiError, RequestFields};

/// The field of a request that has the selectors.
pub(crate) const SELECT: &str = "select";
/// Maximum number of servers with an unreadable row that a response names.
const MAX_NAMED: usize = 100;
/// Maximum length of the error about a row, in characters.
const MAX_ERROR: usize = 400;

/// Who may have sent a query, going by its operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Audience {
    Readers,
    Admins,
}

/// Parses the field `select`.
pub(super) fn parse_selectors(texts: &[String], audience: Audience) -> Result<Selectors, ApiError> {
    let selectors = Selectors::parse(texts).or_else(|error| bad_input("/select", error.to_string()))?;
    if selectors.has_columns() && audience == Audience::Readers {
        return Err(ApiError::ColumnsNeedAdmin);
    }
    Ok(selectors)
}

pub(crate) fn is_column_selector(text: &str) -> bool {
    text.parse::<Selector>().is_ok_and(|selector| selector.column().is_some())
}

/// The selectors in a request.
pub(crate) fn selector_texts(fields: &RequestFields) -> impl Iterator<Item = &str> {
    fields.get(SELECT).and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str)
}

pub(crate) fn selects_by_column(fields: &RequestFields) -> bool {
    selector_texts(fields).any(is_column_selector)
}

/// The same request without its selectors of columns, which selects more servers.
pub(crate) fn without_columns(fields: &RequestFields) -> RequestFields {
    let others: Vec<_> = selector_texts(fields).filter(|text| !is_column_selector(text)).collect();
    let mut request = fields.clone();
    request.remove(SELECT);
    request.extend((!others.is_empty()).then(|| (SELECT.to_owned(), others.into())));
    request
}

impl From<SelectionError> for ApiError {
    fn from(error: SelectionError) -> Self {
        match error {
            SelectionError::InventoryUnavailable(_) => Self::not_now(error),
            _ => Self::BadInput { at: "/select".to_owned(), what: error.to_string() },
        }
    }
}

impl ApiContext {
    /// Those of the `candidates` that match all selectors.
    pub(super) async fn select(
        &self,
        selectors: &Selectors,
        candidates: BTreeSet<Identity>,
        is_later_page: bool,
    ) -> Result<SelectedServers, ApiError> {
        Ok(self.tracker.forecaster.select(selectors, candidates, is_later_page).await?)
    }
}

/// Hosts that are not selected, because their row in the inventory can't be read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct UnreadableRows {
    /// Number of hosts.
    pub hosts: usize,
    /// The errors of the first 100 hosts, by name.
    pub errors: BTreeMap<String, String>,
}

impl UnreadableRows {
    /// `None` if all rows could be read.
    pub(crate) fn of(selected: &SelectedServers) -> Option<Self> {
        let named = selected.unreadable.iter().take(MAX_NAMED);
        let errors =
            named.map(|(host, error)| (host.to_string(), escape_bounded(error, MAX_ERROR))).collect();
        (!selected.unreadable.is_empty()).then_some(Self { hosts: selected.unreadable.len(), errors })
    }

    /// Merges the findings of several instances, which may know the same servers.
    pub(crate) fn join(all: impl IntoIterator<Item = Self>) -> Option<Self> {
        all.into_iter().reduce(|mut joined, other| {
            joined.errors.extend(other.errors);
            let hosts = joined.hosts.max(other.hosts).max(joined.errors.len());
            Self { hosts, errors: joined.errors.into_iter().take(MAX_NAMED).collect() }
        })
    }

    /// A sentence for each server that is named, and one for the rest.
    pub(crate) fn lines(&self) -> Vec<String> {
        let named = self.errors.iter().map(|(host, error)| {
            format!("{host} is not selected, because its row in the inventory cannot be read: {error}")
        });
        let more = self.hosts.saturating_sub(self.errors.len());
        named.chain((more > 0).then(|| format!("the same applies to {more} more"))).collect()
    }
}
