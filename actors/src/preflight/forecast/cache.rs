//! Caches the result of each server's latest preflight check. The loop in `preflight/forecast/` fills the cache, and renewal
//! decisions and reports read it. Results are not stored, because each instance can compute them again.
//!
//! A result depends on the server's snapshot, and on inputs that all servers share, such as the rules and our keys.
//! A new snapshot removes the result. New shared inputs only make it *stale*: the server is queued for another
//! check, and the old result stays readable until then.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use quartermaster_proto::choria::Identity;

use crate::model::PreflightResult;
use crate::servers::time::UnixMillis;
use crate::snapshot::RecentSnapshots;

#[derive(Default)]
pub(crate) struct PreflightResults {
    /// Each result, and when its check began. Boxed, because the nodes of the map are often half empty.
    results: BTreeMap<Identity, (Box<PreflightResult>, UnixMillis)>,
    /// The servers that need a new check, including those without a result.
    stale: BTreeSet<Identity>,
    /// Since when inventory lookups for these servers have gone unanswered.
    lookup_failing_since: BTreeMap<Identity, UnixMillis>,
    /// Stands for all inputs of the results, other than the snapshots.
    inputs_version: String,
    /// When `inputs_version` last changed.
    inputs_changed_at: UnixMillis,
    /// Increases when a result is stored or marked as stale, so that cached summaries can be invalidated.
    generation: u64,
    /// Snapshots that are stored nowhere else, such as those of failed attempts, for `quartermaster helper test`.
    pub recent: RecentSnapshots,
}

impl PreflightResults {
    pub(crate) fn get(&self, host: &Identity) -> Option<&PreflightResult> {
        self.results.get(host).map(|(result, _)| result.as_ref())
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Identity, &PreflightResult)> {
        self.results.iter().map(|(host, (result, _))| (host, result.as_ref()))
    }

    pub(crate) fn checked_at(&self, host: &Identity) -> Option<UnixMillis> {
        self.results.get(host).map(|(_, at)| *at)
    }

    /// When the server's result was computed. `None` if it has none, or a stale one.
    pub(crate) fn checked_at_unless_stale(&self, host: &Identity) -> Option<UnixMillis> {
        self.results.get(host).filter(|_| !self.stale.contains(host)).map(|(_, at)| *at)
    }

    /// Whether the server was checked after this time, and with the present shared inputs.
    ///
    /// A stale result counts too, if its shared inputs are the present ones. A check that finds an unexpected change
    /// marks all results as stale, and a caller that works through many servers would otherwise have to start over. An
    /// unset `since` (zero) asks for a result that is not stale.
    pub(crate) fn is_checked_since(&self, host: &Identity, since: UnixMillis) -> bool {
        let Some((_, at)) = self.results.get(host).filter(|(_, at)| *at > since) else { return false };
        !self.stale.contains(host) || (!since.is_unset() && *at > self.inputs_changed_at)
    }

    /// Whether the server's result is from earlier shared inputs, and not merely marked for another check.
    pub(crate) fn predates_input_change(&self, host: &Identity) -> bool {
        self.stale.contains(host)
            && self.results.get(host).is_some_and(|(_, at)| *at <= self.inputs_changed_at)
    }

    pub(crate) const fn stale(&self) -> &BTreeSet<Identity> {
        &self.stale
    }

    pub(crate) fn inputs_version(&self) -> &str {
        &self.inputs_version
    }

    pub(crate) const fn inputs_changed_at(&self) -> UnixMillis {
        self.inputs_changed_at
    }

    pub(crate) const fn generation(&self) -> u64 {
        self.generation
    }

    pub(crate) fn set_inputs_version(&mut self, inputs_version: String, now: UnixMillis) {
        if self.inputs_version == inputs_version {
            return;
        }

        // The first version after the start of the process replaces none, so it is not a change.
        if !self.inputs_version.is_empty() {
            self.inputs_changed_at = now;
        }
        self.inputs_version = inputs_version;
        self.mark_all_stale();
    }

    /// Stores a result, and returns the previous one.
    pub(crate) fn insert(
        &mut self,
        host: &Identity,
        result: PreflightResult,
        at: UnixMillis,
    ) -> Option<PreflightResult> {
        self.generation += 1;
        self.results.insert(host.clone(), (Box::new(result), at)).map(|(old, _)| *old)
    }

    /// Notes that the server's result was computed with this version of the shared inputs. If that is the present one,
    /// the result is no longer stale.
    pub(crate) fn mark_current(&mut self, host: &Identity, inputs_version: &str) {
        if self.inputs_version == inputs_version && self.results.contains_key(host) {
            self.stale.remove(host);
        }
    }

    /// Drops the result of a server that has a new record or snapshot, and queues the server for a check.
    pub(crate) fn reset(&mut self, host: &Identity) {
        self.remove(host);
        self.recent.remove(host);
        self.stale.insert(host.clone());
    }

    pub(crate) fn remove(&mut self, host: &Identity) {
        self.results.remove(host);
        self.lookup_failing_since.remove(host);
        self.stale.remove(host);
    }

    pub(crate) fn mark_stale(&mut self, host: &Identity) {
        if self.results.contains_key(host) {
            self.stale.insert(host.clone());
            self.generation += 1;
        }
    }

    pub(crate) fn mark_all_stale(&mut self) {
        self.stale.extend(self.results.keys().cloned());
        self.generation += 1;
    }

    pub(crate) fn mark_stale_where(&mut self, selects: fn(&PreflightResult) -> bool) {
        let selected = self.results.iter().filter(|(_, (result, _))| selects(result));
        self.stale.extend(selected.map(|(host, _)| host.clone()));
        self.generation += 1;
    }

    /// Notes that an inventory lookup for this server went unanswered. Returns since when lookups have.
    pub(crate) fn note_failed_lookup(&mut self, host: &Identity, now: UnixMillis) -> UnixMillis {
        *self.lookup_failing_since.entry(host.clone()).or_insert(now)
    }

    pub(crate) fn note_answered_lookup(&mut self, host: &Identity) {
        self.lookup_failing_since.remove(host);
    }

    /// Up to `count` stale servers round-robin, beginning with `first` or the next after it.
    pub(crate) fn stale_from(&self, first: Option<&Identity>, count: usize) -> Vec<Identity> {
        let from = first.map_or(Bound::Unbounded, Bound::Included);
        let later = self.stale.range::<Identity, _>((from, Bound::Unbounded));
        let earlier = self.stale.iter().take_while(|host| first.is_some_and(|first| *host < first));
        later.chain(earlier).take(count).cloned().collect()
    }

    /// Selects up to `count` servers round-robin, beginning after `last`. Moves `last` to the last of them.
    pub(crate) fn select_round_robin(
        &self,
        last: &mut Option<Identity>,
        count: usize,
        selects: fn(&PreflightResult) -> bool,
    ) -> Vec<Identity> {
        let from = last.clone().map_or(Bound::Unbounded, Bound::Excluded);
        let later = self.results.range((from, Bound::Unbounded));
        let earlier =
            self.results.iter().take_while(|(host, _)| last.as_ref().is_some_and(|last| *host <= last));

        let selected = later.chain(earlier).filter(|(_, (result, _))| selects(result));
        let hosts: Vec<_> = selected.take(count).map(|(host, _)| host.clone()).collect();
        *last = hosts.last().cloned();
        hosts
    }
}
