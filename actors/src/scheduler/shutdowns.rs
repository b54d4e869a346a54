//! The part of the `Scheduler` that lists the servers that were told to shut down within the last day, for
//! `status` and for `hosts --cause shut_down`.
//!
//! Such a server soon leaves the roster, and has no stored record if it was never configured. The list therefore
//! comes from the journal's history of attempts, which is bounded and survives a restart. Each instance only knows
//! the shutdowns that it has sent.

use std::collections::BTreeMap;

use quartermaster_proto::choria::Identity;

use super::queries::age_ms;
use super::recorded::shown_state;
use super::view::{HostPage, HostQuery, HostView};
use super::{RosterEntry, Scheduler};
use crate::model::failure::decider;
use crate::model::shutdowns::{HostShutdown, RECENT_MS, RecentShutdowns};
use crate::model::{AttemptResult, HostState};

impl Scheduler {
    pub(super) fn shutdown_overview(&self) -> RecentShutdowns {
        let sent = RecentShutdowns::of(self.recent_shutdowns());
        let roster = self.roster();
        let withheld = self.rollout().withheld_shutdowns(|name| roster.get(name).is_some());
        RecentShutdowns { withheld, ..sent }
    }

    /// The shutdowns of the last day. Leaves out the servers that have had another attempt since, or that another
    /// instance has brought into service.
    pub(super) fn recent_shutdowns(&self) -> Vec<HostShutdown> {
        let since_ms = self.clocks().wall_ms.saturating_sub(RECENT_MS);
        let mut shutdowns = self.settings.attempts.journal.shutdowns_since(since_ms);

        shutdowns.retain(|shutdown| {
            // When the server was last seen, if another instance has configured it.
            let seen_ms = self.rollout().records.configured_elsewhere(&shutdown.name);
            seen_ms.is_none_or(|seen_ms| seen_ms <= shutdown.at_ms)
        });
        shutdowns
    }

    /// The page for a query with the cause `shut_down`.
    ///
    /// `is_among` restricts the servers that are considered.
    pub(super) fn shut_down_hosts(
        &self,
        query: &HostQuery,
        is_among: impl Fn(&Identity) -> bool,
    ) -> HostPage {
        let shutdowns = self.recent_shutdowns();
        let selected = shutdowns.iter().filter(|shutdown| is_among(&shutdown.name));
        let by_name: BTreeMap<_, _> = selected.map(|shutdown| (&shutdown.name, shutdown)).collect();

        // `select` filters and pages the servers that are passed to `each`, with their state and their causes. It
        // returns the names on the requested page, and the number of all matches.
        let (names, total) = query.select(|each| {
            let roster = self.roster();
            self.rollout().records.read_states(|records| {
                for name in by_name.keys().copied() {
                    let state = state_after_shutdown(roster.get(name), records.get(name));
                    each(name, state, &[AttemptResult::ShutDown.name()]);
                }
            });
        });

        let on_page = names.iter().filter_map(|name| by_name.get(name));
        let hosts: Vec<_> = on_page.map(|shutdown| self.view_of_shutdown(shutdown)).collect();
        HostPage { next: query.next(&hosts), hosts, total, ..HostPage::default() }
    }

    /// The server as `hosts` shows it anyway (`self.host`), with the shutdown as its result and note.
    fn view_of_shutdown(&self, shutdown: &HostShutdown) -> HostView {
        let ago_ms = age_ms(shutdown.at_ms, self.clocks().wall_ms);
        // The view of a server that neither the roster nor the records know.
        let gone = || HostView {
            attempt: 1,
            in_state_ms: ago_ms,
            first_seen_ms: ago_ms,
            last_seen_ms: ago_ms,
            ..HostView::new(shutdown.name.clone(), HostState::Deferred)
        };

        HostView {
            result: Some(AttemptResult::ShutDown),
            note: Some(self.shutdown_note(shutdown.message.as_deref())),
            ..self.host(&shutdown.name).unwrap_or_else(gone)
        }
    }

    /// The note for a server that was shut down. `message` comes from the rules or the helper, or from
    /// Quartermaster itself if the machine was a duplicate.
    pub(super) fn shutdown_note(&self, message: Option<&str>) -> String {
        match message {
            Some(message) => format!("shut down: {message}"),
            None => format!("shut down by {}", decider(self.settings.attempts.helper.is_rules())),
        }
    }
}

/// The state of a server that was shut down. If only the shutdown is known, that is `deferred`, as it was in the
/// roster.
///
/// `recorded` is the state according to its record. `shown_state` combines that with the roster's entry. An entry is
/// *hidden* if another instance has tried the server more recently, and is then ignored.
fn state_after_shutdown(entry: Option<&RosterEntry>, recorded: Option<HostState>) -> HostState {
    match entry.filter(|entry| !entry.is_hidden) {
        Some(entry) => shown_state(entry, recorded),
        None => recorded.unwrap_or(HostState::Deferred),
    }
}
