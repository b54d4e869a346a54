//! The filters of `hosts`, and the paging of their result.
//!
//! A filter is a field of [`HostQuery`] and a line in [`HostQuery::filter`]. The option of the command, the parameter
//! of the HTTP API and their documentation are generated from the field.

use std::collections::BTreeSet;
use std::sync::Arc;

use quartermaster_common::duration::parse_duration;
use quartermaster_proto::choria::identity::Identity;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};
use utoipa::ToSchema;

use super::HostView;
use super::summary::ServerSummary;
use crate::model::failure::internal_cause_name;
use crate::model::reason::FailureReason;
use crate::model::{AttemptResult, HostState};

/// Maximum number of servers per page.
const MAX_PAGE: usize = 1000;

/// Selects one page of hosts, ordered by name. All filters have to match.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(remote = "Self", default, deny_unknown_fields)]
pub struct HostQuery {
    /// Only these servers. `*` stands for any text.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// Only servers that match these selectors: `network=NAME`, `label.NAME=VALUE` or, for admins, `row.COLUMN=VALUE`.
    /// `!=` negates.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub select: Vec<String>,
    /// The servers that match `select`. The caller supplies them, because it may have to ask the inventory.
    #[serde(skip)]
    pub selected_servers: Arc<BTreeSet<Identity>>,
    /// Only servers in this state.
    pub state: Option<HostState>,
    /// Only servers in one of these states.
    #[serde(skip)]
    pub any_of: Option<&'static [HostState]>,
    /// Only servers whose name matches this, where `*` stands for any text.
    #[serde(skip)]
    pub pattern: Option<String>,
    /// Only the server with this name, in this case.
    #[serde(skip)]
    pub exact_name: Option<Identity>,
    /// Only servers that fail with this cause or reason, or whose preflight check has this reason. `shut_down` selects those that
    /// were shut down in the last day.
    #[schema(max_length = 255)]
    pub cause: Option<String>,
    /// The servers whose preflight check has `cause` as its reason. The caller supplies them, because the
    /// `Scheduler` doesn't know these results.
    #[serde(skip)]
    pub checked_with_cause: Arc<BTreeSet<Identity>>,
    /// Only servers whose name contains this text, in any case.
    #[schema(max_length = 255)]
    pub text: Option<String>,
    /// Only servers whose token or certificate expires within this time, such as `30d`, and servers that are out of service.
    #[schema(max_length = 40)]
    pub expires_within: Option<String>,
    /// Only servers whose name sorts after this one, such as `next` of the previous page.
    #[schema(max_length = 255)]
    pub after: Option<String>,
    /// Maximum number of servers. Default: 100.
    #[schema(minimum = 1, maximum = 1000)]
    pub most: usize,
    /// Only servers that would get something else if they were provisioned now.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub outdated: bool,
    /// The servers that `outdated` selects. The caller supplies them, because it has to run preflight checks first.
    #[serde(skip)]
    pub outdated_servers: Arc<BTreeSet<Identity>>,
}

// `serde(remote = "Self")` turns the derived code into inherent functions. This impl and the next call those, and
// don't recurse.
impl Serialize for HostQuery {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self, serializer)
    }
}

/// `state` may also be empty, which selects all servers.
impl<'de> Deserialize<'de> for HostQuery {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut fields = Map::deserialize(deserializer)?;
        if fields.get("state").and_then(Value::as_str) == Some("") {
            fields.remove("state");
        }
        fields.retain(|_, value| !value.is_null());

        Self::deserialize(Value::Object(fields)).map_err(serde::de::Error::custom)
    }
}

impl Default for HostQuery {
    fn default() -> Self {
        Self {
            names: Vec::new(),
            select: Vec::new(),
            selected_servers: Arc::default(),
            state: None,
            any_of: None,
            pattern: None,
            exact_name: None,
            cause: None,
            checked_with_cause: Arc::default(),
            text: None,
            expires_within: None,
            after: None,
            most: 100,
            outdated: false,
            outdated_servers: Arc::default(),
        }
    }
}

impl HostQuery {
    pub fn page_size(&self) -> usize {
        self.most.clamp(1, MAX_PAGE)
    }

    /// Whether the query selects the servers that were shut down recently, most of which are in no other list.
    pub fn selects_shutdowns(&self) -> bool {
        self.cause.as_deref() == Some(AttemptResult::ShutDown.name())
    }

    /// Where the page after these hosts begins.
    pub(super) fn next(&self, hosts: &[HostView]) -> Option<Identity> {
        if hosts.len() < self.page_size() {
            return None;
        }
        hosts.last().map(|host| host.identity.clone())
    }

    /// Whether the query asks about provisioned servers. It then also finds the records that are otherwise not
    /// listed, because nothing keeps their states up to date.
    pub(super) const fn selects_records(&self) -> bool {
        self.expires_within.is_some() || self.outdated
    }

    /// The names on the page, and the number of all matches.
    pub(super) fn select<'a>(
        &self,
        servers: impl Iterator<Item = ServerSummary<'a>>,
    ) -> (Vec<Identity>, usize) {
        let mut page = BTreeSet::new();
        let mut total = 0;

        for ServerSummary { name, .. } in servers.filter(self.filter()) {
            total += 1;

            // Servers arrive in any order, so a name may displace the last one of a full page.
            let fits = page.len() < self.page_size() || page.last().is_some_and(|last| name < *last);
            if fits && self.after.as_deref().is_none_or(|after| name.as_str() > after) {
                page.insert(name);
                if page.len() > self.page_size() {
                    page.pop_last();
                }
            }
        }

        (page.into_iter().cloned().collect(), total)
    }

    /// Tests whether a server passes all filters. No server passes an invalid one.
    pub(super) fn filter(&self) -> impl Fn(&ServerSummary<'_>) -> bool {
        let expires_within = self.expires_within.as_deref().map(|time| parse_duration(time).ok());

        move |server| {
            self.state.is_none_or(|state| server.state == state)
                && self.any_of.is_none_or(|states| states.contains(&server.state))
                && self
                    .cause
                    .as_deref()
                    .is_none_or(|cause| self.has_cause(server, internal_cause_name(cause)))
                && expires_within
                    .is_none_or(|time| time.is_some_and(|time| server.needs_renewal_within(time)))
                && (!self.outdated || self.outdated_servers.contains(server.name))
                && (self.select.is_empty() || self.selected_servers.contains(server.name))
                && self.matches_name(server.name)
        }
    }

    /// Whether `wanted` is the cause or the reason of the server's failure, or the reason of its preflight check.
    fn has_cause(&self, server: &ServerSummary<'_>, wanted: &str) -> bool {
        // The states `deferred`, `pending` and `unconfirmed` match even without a failure.
        let of_state = match server.state {
            HostState::Deferred => Some(server.state.name()),
            state => FailureReason::of_state(state).map(FailureReason::name),
        };
        let failure = if self.selects_records() { server.last_failure() } else { server.problem() };

        failure.is_some_and(|(cause, reason)| cause == wanted || reason.name() == wanted)
            || of_state == Some(wanted)
            || self.checked_with_cause.contains(server.name)
    }

    /// Whether a server passes the filters on its name.
    pub(super) fn matches_name(&self, identity: &Identity) -> bool {
        let contains = |text: &String| {
            let name = identity.as_str().as_bytes();
            text.is_empty() || name.windows(text.len()).any(|part| part.eq_ignore_ascii_case(text.as_bytes()))
        };

        self.text.as_ref().is_none_or(contains)
            && self.exact_name.as_ref().is_none_or(|name| name == identity)
            && self.pattern.as_ref().is_none_or(|pattern| identity.matches(pattern))
            && (self.names.is_empty() || self.names.iter().any(|name| identity.matches(name)))
    }
}
