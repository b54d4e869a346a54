//! Groups the servers that need attention by reason, for the operator's overview.
//!
//! These are servers whose provisioning fails, and those that are pending or unconfirmed. The first two kinds
//! are in the roster. Each group has one example, with advice on what to do.

use std::collections::BTreeMap;
use std::time::Instant;

use quartermaster_kit::time::whole_ms;

use super::{Advice, FleetKeeper, Problem};
use crate::model::HostState;
use crate::model::reason::FailureReason;

impl FleetKeeper {
    pub(super) fn problems(&self, now: Instant) -> Vec<Problem> {
        let mut problems = self.failing_or_pending(now);
        problems.extend(self.unconfirmed());
        problems.sort_by_key(|problem| std::cmp::Reverse(problem.hosts));
        problems
    }

    fn failing_or_pending(&self, now: Instant) -> Vec<Problem> {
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
            Some(Problem {
                hosts: hosts.len(),
                since_ms: whole_ms(now.saturating_duration_since(failure.since)),
                example: host.clone(),
                advice: failure.advice(host),
            })
        });
        problems.collect()
    }

    /// An instance that can't see running servers can't tell whether the unconfirmed ones have a problem.
    fn unconfirmed(&self) -> Option<Problem> {
        // The cached count saves visiting every server if none is unconfirmed.
        if !self.recount.sees_restarts || self.recount.with(self.roster().counts()).unconfirmed == 0 {
            return None;
        }

        let mut hosts = Vec::new();
        self.for_each_host(&self.roster(), |host, state, _| {
            if state == HostState::Unconfirmed {
                hosts.push(host.clone());
            }
        });

        let example = self.host(hosts.iter().min()?)?;
        let advice =
            Advice::about(FailureReason::Unconfirmed, example.note.unwrap_or_default(), &example.identity);
        Some(Problem { hosts: hosts.len(), since_ms: example.in_state_ms, example: example.identity, advice })
    }
}
