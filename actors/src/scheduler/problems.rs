//! Groups the servers that need attention by reason, for the overview that `status` and the web UI show.
//!
//! Failing and pending servers come from the roster. Unconfirmed servers, and servers in service with an outstanding
//! provider step, come from the stored records. Each group has one example server and a suggested fix. The example
//! stays the same from one attempt to the next.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use quartermaster_kit::time::whole_ms;

use quartermaster_proto::choria::Identity;

use super::listing::{HostListing, ListedHost, MAX_LISTED};
use super::summary::ServerSummary;
use super::view::rank;
use super::{Advice, Problem, Roster, RosterEntry, Scheduler};
use crate::model::reason::FailureReason;

impl Scheduler {
    pub(super) fn problems(&self, now: Instant) -> Vec<Problem> {
        let mut problems = self.failing_or_pending_problems(now);
        self.add_outstanding_steps(&mut problems);
        problems.extend(self.unconfirmed_problem());
        problems.sort_by_key(|problem| std::cmp::Reverse(problem.hosts));
        problems
    }

    /// The servers whose record shows that they need attention. They are only needed if `problems` may count them too.
    pub(super) fn recorded_attention(&self, problems: &[Problem]) -> Arc<BTreeSet<Identity>> {
        if problems.is_empty() { Arc::default() } else { self.tracker().forecaster.summary().attention.names }
    }

    /// How many of these servers [`Self::problems`] counts.
    pub(super) fn count_with_problem(&self, roster: &Roster, hosts: &BTreeSet<Identity>) -> usize {
        self.read_fleet(roster, |fleet| {
            hosts.iter().filter(|host| self.has_problem(&fleet.server(host))).count()
        })
    }

    fn has_problem(&self, host: &ServerSummary<'_>) -> bool {
        let is_unconfirmed = host.reason_of_state() == Some(FailureReason::Unconfirmed);
        host.problem().is_some() || (is_unconfirmed && self.recount.sees_restarts)
    }

    /// Lists the servers that need attention, and those whose state differs from the shared records.
    ///
    /// Several instances of a cluster may count the same server. When their overviews are merged (`listing.rs`), these
    /// lists reveal the duplicates, and only the row with the lowest `rank`, from the best-informed instance, counts.
    pub(super) fn listing(&self, roster: &Roster, recorded_attention: &BTreeSet<Identity>) -> HostListing {
        let is_shared = self.tracker().store.is_shared();
        let mut needing_attention = Vec::new();
        let mut without_problem = Vec::new();

        self.read_fleet(roster, |fleet| {
            for host in fleet.listed_servers() {
                let recorded = host.recorded_state().filter(|_| is_shared);
                let reason = host.problem().map(|(_, reason)| reason).or_else(|| host.reason_of_state());
                // The other instances already know a healthy server that is in the state of its shared record.
                let must_be_listed = reason.is_some() || recorded != Some(host.state);
                let list = if reason.is_some() { &mut needing_attention } else { &mut without_problem };
                // A list may take one row more than the limit, so that `is_cut` notices an overflow.
                if !must_be_listed || list.len() > MAX_LISTED {
                    continue;
                }

                let has_failure = host.entry.and_then(RosterEntry::last_failure).is_some();
                let has_result = host.entry.and_then(|entry| entry.state.result()).is_some();
                list.push(ListedHost {
                    name: host.name.clone(),
                    state: host.state,
                    recorded,
                    reason: reason.map(|reason| reason.name().to_owned()),
                    cause: host.entry.and_then(RosterEntry::failing).map(|failure| failure.cause.to_string()),
                    is_also_recorded: self.has_problem(&host) && recorded_attention.contains(host.name),
                    rank: rank(host.state, has_failure, has_result),
                });
            }
        });

        let is_cut = needing_attention.len() + without_problem.len() > MAX_LISTED;
        HostListing {
            hosts: needing_attention.into_iter().chain(without_problem).take(MAX_LISTED).collect(),
            is_cut,
        }
    }

    /// One problem per reason. Unlike the state `retrying`, a problem also lasts while the next attempt runs.
    fn failing_or_pending_problems(&self, now: Instant) -> Vec<Problem> {
        let roster = self.roster();
        let mut groups: BTreeMap<FailureReason, Vec<_>> = BTreeMap::new();
        for (host, entry) in roster.entries() {
            if let Some(failure) = entry.problem() {
                groups.entry(failure.reason()).or_default().push((host, failure));
            }
        }

        let problems = groups.into_values().filter_map(|hosts| {
            // The example is the server that has had the problem longest, so that it doesn't change with each
            // attempt.
            let (host, failure) = *hosts.iter().min_by_key(|(host, failure)| (failure.since, *host))?;
            let mut advice = failure.advice(host);
            if failure.reason() == FailureReason::Pending
                && let Some(fix) = roster.get(host).and_then(|entry| self.accept_fix(host, entry))
            {
                advice.fix = fix;
            }

            Some(Problem {
                hosts: hosts.len(),
                since_ms: whole_ms(now.saturating_duration_since(failure.since)),
                example: host.clone(),
                advice,
            })
        });
        problems.collect()
    }

    /// The fix for a pending machine. `None` if the machine may have been removed, because the command would let it back
    /// in.
    fn accept_fix(&self, host: &Identity, entry: &RosterEntry) -> Option<String> {
        let admissions = self.tracker().store.admissions()?;
        let key = entry.presented_host_key.as_ref();
        if admissions.may_be_removed(host, key) {
            return None;
        }

        let option = key.map_or_else(|| "--without-key".to_owned(), |key| format!("--key {key}"));
        Some(format!("if this machine is yours, run: quartermaster accept {host} {option} --reason checked"))
    }

    /// Adds the servers in service that have an outstanding step, unless the roster has a failure for them.
    fn add_outstanding_steps(&self, problems: &mut Vec<Problem>) {
        let store = &self.tracker().store;
        let mut hosts = store.with_outstanding_steps();
        hosts.retain(|host| self.roster().get(host).and_then(RosterEntry::problem).is_none());
        let Some(example) = hosts.first().and_then(|host| self.host(host)) else { return };

        if let Some(existing) =
            problems.iter_mut().find(|existing| existing.advice.reason == FailureReason::Step.name())
        {
            existing.hosts += hosts.len();
            return;
        }
        let advice = example.failure.map_or_default(|failure| failure.advice);
        problems.push(Problem {
            hosts: hosts.len(),
            since_ms: example.in_state_ms,
            example: example.identity,
            advice,
        });
    }

    /// The problem of the servers that were not seen after their restart. `None` if this instance cannot see
    /// running servers, because it then cannot tell whether they have a problem.
    fn unconfirmed_problem(&self) -> Option<Problem> {
        // The last count saves visiting every server if none is unconfirmed.
        if !self.recount.sees_restarts
            || self.recount.adjusted_by_roster(self.roster().counts()).unconfirmed == 0
        {
            return None;
        }

        let (hosts, first) = self.read_fleet(&self.roster(), |fleet| {
            let unconfirmed = fleet
                .listed_servers()
                .filter(|host| host.reason_of_state() == Some(FailureReason::Unconfirmed));
            let names: Vec<_> = unconfirmed.map(|host| host.name).collect();
            (names.len(), names.into_iter().min().cloned())
        });

        let example = self.host(&first?)?;
        let advice =
            Advice::new(FailureReason::Unconfirmed, example.note.unwrap_or_default(), &example.identity);
        Some(Problem { hosts, since_ms: example.in_state_ms, example: example.identity, advice })
    }
}
