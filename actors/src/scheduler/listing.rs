//! Removes duplicates when the fleet overviews of a cluster's instances are merged, so that `status` counts each
//! server once.
//!
//! An instance counts a server by its own roster (its list of servers in provisioning mode), or else by the stored
//! records. Several instances may therefore count the same server. Each attaches a `HostListing`, which names the
//! servers that need attention, and those whose state differs from the shared records.
//!
//! Of several rows for one name, only the row of the best-informed instance counts, as in `hosts`. If a listing is
//! truncated or missing, the overview is marked as approximate.
//!
//! The merge is in `joined_overview` (`src/api/cluster_requests.rs`). It calls `settle_duplicates`, adds up the
//! counts of all instances, and subtracts the counts of the shared records for all instances but one. The sum is
//! right if at most one instance counts a server differently from its shared record.
//!
//! An overview counts a server in up to three places: by its state in `counts`, by the `cause` of its last failed
//! attempt in `failures`, and by the `reason` for which it needs attention in `problems`. A row's `rank` is lowest on
//! the instance that is provisioning the server, or has tried to, and highest on those that only have its record.

use std::collections::HashMap;

use quartermaster_proto::choria::Identity;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::view::{Advice, FleetOverview};
use crate::model::HostState;
use crate::model::reason::FailureReason;

/// Maximum number of rows. Even with the longest names, they take less than half of a broker's usual maximum
/// payload.
pub(super) const MAX_LISTED: usize = 1000;

/// The hosts that another instance may count too.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostListing {
    /// At most 1,000 hosts, those that need attention first.
    pub hosts: Vec<ListedHost>,
    /// True if there are more.
    pub is_cut: bool,
}

/// How one instance has counted a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ListedHost {
    /// Name of the host.
    #[schema(value_type = String)]
    pub name: Identity,
    /// Its state on this instance.
    pub state: HostState,
    /// Its state by the shared records. Null if they don't have it.
    pub recorded: Option<HostState>,
    /// Its group among `problems`. Null if it has none.
    pub reason: Option<String>,
    /// Its group among `failures`. Null if it has none.
    pub cause: Option<String>,
    /// True if it counts in `also_recorded`.
    #[serde(default)]
    pub is_also_recorded: bool,
    /// The instance with the lowest rank knows most.
    pub rank: u8,
}

impl ListedHost {
    /// The row with the lowest key wins. Instances that don't share their records may disagree about a running server,
    /// and the row that reports a problem then wins.
    const fn sort_key(&self) -> (bool, u8) {
        (self.state.is_recorded() && self.reason.is_none(), self.rank)
    }
}

impl FleetOverview {
    /// Removes each server from all overviews except that of the best-informed instance, so that their sums count
    /// it once.
    pub fn settle_duplicates(overviews: &mut [Self]) {
        let listings: Vec<_> = overviews.iter_mut().map(|overview| overview.listing.take()).collect();
        let mut best = HashMap::<_, &ListedHost>::new();
        for host in listings.iter().flatten().flat_map(|listing| &listing.hosts) {
            let best_so_far = best.entry(&host.name).or_insert(host);
            if host.sort_key() < best_so_far.sort_key() {
                *best_so_far = host;
            }
        }

        let has_peers = overviews.len() > 1;
        for (overview, listing) in overviews.iter_mut().zip(&listings) {
            // Servers that no row names can't be checked for duplicates.
            let has_unlisted_servers =
                listing.as_ref().map_or_else(|| overview.has_roster_only_states(), |listing| listing.is_cut);
            overview.is_approximate |= has_peers && has_unlisted_servers;

            let is_best =
                |host: &&ListedHost| best.get(&host.name).is_some_and(|best| std::ptr::eq(*best, *host));
            let (kept, duplicates): (Vec<_>, Vec<_>) =
                listing.iter().flat_map(|listing| &listing.hosts).partition(is_best);
            for host in duplicates {
                let has_other_reason = best.get(&host.name).is_some_and(|best| best.reason != host.reason);
                if has_other_reason {
                    overview.replace_example(host, &kept);
                }
                overview.count_as_recorded(host);
                if host.is_also_recorded && best.get(&host.name).is_some_and(|best| best.is_also_recorded) {
                    overview.also_recorded = overview.also_recorded.saturating_sub(1);
                }
            }
            overview.failures.retain(|group| group.hosts > 0);
            overview.problems.retain(|problem| problem.hosts > 0);
        }
    }

    /// Whether any server is counted in a state that only a roster can give it, such as `waiting` or `failed`.
    fn has_roster_only_states(&self) -> bool {
        HostState::ALL.into_iter().any(|state| !state.is_recorded() && self.counts.of(state) > 0)
    }

    /// Counts a server as if this instance only had its record.
    ///
    /// The server moves to the state of its shared record instead of disappearing, because the merge subtracts the
    /// shared records from this instance's counts, and would otherwise subtract the server a second time.
    fn count_as_recorded(&mut self, host: &ListedHost) {
        if let Some(recorded) = host.recorded {
            *self.counts.of_mut(recorded) = self.counts.of(recorded).saturating_add(1);
        }
        *self.counts.of_mut(host.state) = self.counts.of(host.state).saturating_sub(1);

        if let Some(group) = self.failures.iter_mut().find(|group| Some(&group.cause) == host.cause.as_ref())
        {
            group.hosts = group.hosts.saturating_sub(1);
        }

        if let Some(problem) =
            self.problems.iter_mut().find(|problem| Some(&problem.advice.reason) == host.reason.as_ref())
        {
            problem.hosts = problem.hosts.saturating_sub(1);
        }
    }

    /// If `host` is the example of a problem that it doesn't have after all, makes one of the `kept` servers the
    /// example.
    fn replace_example(&mut self, host: &ListedHost, kept: &[&ListedHost]) {
        if let Some(problem) = self.problems.iter_mut().find(|problem| problem.example == host.name)
            && let Some(other) = kept.iter().find(|other| other.reason == host.reason)
            && let Some(reason) = FailureReason::from_name(&problem.advice.reason)
        {
            let detail = format!("see `quartermaster host {}`", other.name);
            problem.advice = Advice::new(reason, detail, &other.name);
            problem.example = other.name.clone();
        }
    }
}
