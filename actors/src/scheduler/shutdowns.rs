//! The part of the `Scheduler` that lists the servers that were told to shut down within the last day, for
//! `status` and for `hosts --cause shut_down`.
//!
//! Such a server soon leaves the roster, and has no stored record if it was never configured. The list therefore
//! comes from the journal's history of attempts, which is bounded and survives a restart. Each instance only knows
//! the shutdowns that it has sent.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_proto::choria::Identity;

use super::queries::age_ms;
use super::{HostPage, HostQuery, HostView, Scheduler};
use crate::model::failure::decider;
use crate::model::shutdowns::{HostShutdown, RECENT_MS, RecentShutdowns};
use crate::model::{AttemptResult, HostState};

impl Scheduler {
    pub(super) fn shutdown_overview(&self) -> RecentShutdowns {
        let sent = RecentShutdowns::of(self.recent_shutdowns());
        let roster = self.roster();
        let withheld = self.tracker().withheld_shutdowns(|name| roster.get(name).is_some());
        RecentShutdowns { withheld, ..sent }
    }

    /// The shutdowns of the last day. Leaves out the servers that have had another attempt since, or that another
    /// instance has brought into service.
    pub(super) fn recent_shutdowns(&self) -> Vec<HostShutdown> {
        let since_ms = self.clocks().wall_ms.saturating_sub(RECENT_MS);
        let mut shutdowns = self.settings.attempts.journal.shutdowns_since(since_ms);

        shutdowns.retain(|shutdown| {
            // When the server was last seen, if another instance has configured it.
            let seen_ms = self.tracker().store.configured_elsewhere(&shutdown.name);
            seen_ms.is_none_or(|seen_ms| seen_ms <= shutdown.at_ms)
        });
        shutdowns
    }

    /// The page for a query with the cause `shut_down`.
    pub(super) fn shut_down_hosts(&self, query: &HostQuery) -> HostPage {
        let shutdowns = self.recent_shutdowns();
        let by_name: BTreeMap<_, _> = shutdowns.iter().map(|shutdown| (&shutdown.name, shutdown)).collect();

        let other_filters = HostQuery { cause: None, ..query.clone() };
        let (names, total) = self.read_fleet(&self.roster(), |fleet| {
            other_filters.select(by_name.keys().map(|name| fleet.server(name)))
        });

        let on_page = names.iter().filter_map(|name| by_name.get(name));
        let hosts: Vec<_> = on_page.map(|shutdown| self.view_of_shutdown(shutdown)).collect();
        HostPage { next: query.next(&hosts), hosts, total, ..HostPage::default() }
    }

    /// The names on all pages of a query with the cause `shut_down`.
    pub(super) fn shut_down_names(&self, query: &HostQuery) -> BTreeSet<Identity> {
        let names = self.recent_shutdowns().into_iter().map(|shutdown| shutdown.name);
        let other_filters = HostQuery { cause: None, ..query.clone() };
        let passes = other_filters.filter();
        self.read_fleet(&self.roster(), |fleet| names.filter(|name| passes(&fleet.server(name))).collect())
    }

    /// The server as `hosts` shows it anyway, with the shutdown as its result and note.
    fn view_of_shutdown(&self, shutdown: &HostShutdown) -> HostView {
        let ago_ms = age_ms(shutdown.at_ms, self.clocks().wall_ms);
        let unknown_server = || HostView {
            attempt: 1,
            in_state_ms: ago_ms,
            first_seen_ms: ago_ms,
            last_seen_ms: ago_ms,
            ..HostView::new(shutdown.name.clone(), HostState::Deferred)
        };

        HostView {
            result: Some(AttemptResult::ShutDown),
            note: Some(self.shutdown_note(shutdown.message.as_deref())),
            ..self.host(&shutdown.name).unwrap_or_else(unknown_server)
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
