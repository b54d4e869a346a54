//! The latest rehearsal of each server. Results are not stored, because each instance can work them out.
//!
//! A result is stale once its snapshot or the edition has changed. It stays readable until it is replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use quartermaster_proto::choria::Identity;

use crate::model::Rehearsal;
use crate::rollout::time::UnixMillis;
use crate::snapshot::RecentSnapshots;

#[derive(Default)]
pub struct Rehearsals {
    /// Each result, and when its rehearsal began. Boxed, because the nodes of the map are often half empty.
    found: BTreeMap<Identity, (Box<Rehearsal>, UnixMillis)>,
    stale: BTreeSet<Identity>,
    /// Since when the inventory could not be asked about these servers.
    unasked_since: BTreeMap<Identity, UnixMillis>,
    /// Stands for everything but the snapshots that results depend on.
    edition: String,
    /// When one edition last replaced another.
    edition_changed: UnixMillis,
    /// Counts the changes, so that readers know when to count again.
    generation: u64,
    pub recent: RecentSnapshots,
}

impl Rehearsals {
    pub fn get(&self, host: &Identity) -> Option<&Rehearsal> {
        self.found.get(host).map(|(found, _)| found.as_ref())
    }

    pub fn iter(&self) -> impl Iterator<Item = (&Identity, &Rehearsal)> {
        self.found.iter().map(|(host, (found, _))| (host, found.as_ref()))
    }

    pub fn found_at(&self, host: &Identity) -> Option<UnixMillis> {
        self.found.get(host).map(|(_, at)| *at)
    }

    /// When the server's result was worked out. `None` if it has none, or a stale one.
    pub fn current_at(&self, host: &Identity) -> Option<UnixMillis> {
        self.found.get(host).filter(|_| !self.stale.contains(host)).map(|(_, at)| *at)
    }

    /// Whether the server was rehearsed after this time, and with the present edition. A doubt about all results
    /// doesn't undo that, because a long comparison may raise it itself.
    pub fn is_later(&self, host: &Identity, since: UnixMillis) -> bool {
        let Some((_, at)) = self.found.get(host).filter(|(_, at)| *at > since) else { return false };
        !self.stale.contains(host) || (!since.is_unset() && *at > self.edition_changed)
    }

    /// Whether the server's result is of an earlier edition, and not only in doubt.
    pub fn predates_change(&self, host: &Identity) -> bool {
        self.stale.contains(host) && self.found.get(host).is_some_and(|(_, at)| *at <= self.edition_changed)
    }

    pub const fn stale(&self) -> &BTreeSet<Identity> {
        &self.stale
    }

    pub fn edition(&self) -> &str {
        &self.edition
    }

    pub const fn edition_changed(&self) -> UnixMillis {
        self.edition_changed
    }

    pub const fn generation(&self) -> u64 {
        self.generation
    }

    pub fn set_edition(&mut self, edition: String, now: UnixMillis) {
        if self.edition == edition {
            return;
        }

        if !self.edition.is_empty() {
            self.edition_changed = now;
        }
        self.edition = edition;
        self.doubt_all();
    }

    /// Returns the previous result.
    pub(super) fn insert(&mut self, host: &Identity, found: Rehearsal, at: UnixMillis) -> Option<Rehearsal> {
        self.generation += 1;
        self.found.insert(host.clone(), (Box::new(found), at)).map(|(old, _)| *old)
    }

    /// Notes that the server's result is of this edition.
    pub fn settle(&mut self, host: &Identity, edition: &str) {
        if self.edition == edition && self.found.contains_key(host) {
            self.stale.remove(host);
        }
    }

    /// Handles a new record, or a new snapshot.
    pub(super) fn reset(&mut self, host: &Identity) {
        self.remove(host);
        self.recent.remove(host);
        self.stale.insert(host.clone());
    }

    pub(super) fn remove(&mut self, host: &Identity) {
        self.found.remove(host);
        self.unasked_since.remove(host);
        self.stale.remove(host);
    }

    pub fn doubt(&mut self, host: &Identity) {
        if self.found.contains_key(host) {
            self.stale.insert(host.clone());
            self.generation += 1;
        }
    }

    pub fn doubt_all(&mut self) {
        self.stale.extend(self.found.keys().cloned());
        self.generation += 1;
    }

    pub fn doubt_where(&mut self, selects: fn(&Rehearsal) -> bool) {
        let selected = self.found.iter().filter(|(_, (found, _))| selects(found));
        self.stale.extend(selected.map(|(host, _)| host.clone()));
        self.generation += 1;
    }

    /// Notes that the inventory could not be asked about this server, and returns since when that is so.
    pub fn note_unasked(&mut self, host: &Identity, now: UnixMillis) -> UnixMillis {
        *self.unasked_since.entry(host.clone()).or_insert(now)
    }

    pub fn note_asked(&mut self, host: &Identity) {
        self.unasked_since.remove(host);
    }

    /// Up to `count` stale servers round-robin, beginning with `first` or the next after it.
    pub fn stale_from(&self, first: Option<&Identity>, count: usize) -> Vec<Identity> {
        let from = first.map_or(Bound::Unbounded, Bound::Included);
        let later = self.stale.range::<Identity, _>((from, Bound::Unbounded));
        let earlier = self.stale.iter().take_while(|host| first.is_some_and(|first| *host < first));
        later.chain(earlier).take(count).cloned().collect()
    }

    /// Selects up to `count` servers round-robin, beginning after `last`. Moves `last` to the last of them.
    pub fn in_turn(
        &self,
        last: &mut Option<Identity>,
        count: usize,
        selects: fn(&Rehearsal) -> bool,
    ) -> Vec<Identity> {
        let from = last.clone().map_or(Bound::Unbounded, Bound::Excluded);
        let later = self.found.range((from, Bound::Unbounded));
        let earlier =
            self.found.iter().take_while(|(host, _)| last.as_ref().is_some_and(|last| *host <= last));

        let selected = later.chain(earlier).filter(|(_, (found, _))| selects(found));
        let hosts: Vec<_> = selected.take(count).map(|(host, _)| host.clone()).collect();
        *last = hosts.last().cloned();
        hosts
    }
}
