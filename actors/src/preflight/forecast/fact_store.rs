//! Caches the *current* facts that running servers have reported. `facts.rs` fills the cache, and reads it for every
//! preflight check, so that a later check doesn't fall back to the *stored* facts, which date from the server's last
//! provisioning and belong to its snapshot.
//!
//! The cache has at most one entry for each server, and is never written to disk. Its facts are encrypted, and the
//! oldest are evicted when their total size exceeds `MAX_BYTES`.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use quartermaster_proto::choria::Identity;

use crate::model::conditions::FactsVersion;
use crate::servers::time::UnixMillis;

/// Maximum size of the facts of all servers, in bytes. The largest batches that run at once need 24 MiB.
const MAX_BYTES: usize = 64 << 20;

/// The facts that a running server has reported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CurrentFacts {
    /// When the facts were fetched, and a digest of those that differ from the stored ones.
    pub version: FactsVersion,
    /// The facts that differ from the stored ones, encrypted. `None` if none differ.
    pub changed: Option<Arc<str>>,
}

/// The result of one request for facts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum FetchResult {
    Facts(CurrentFacts),
    /// The server has refused, or its facts can't be used. Asking again soon won't help.
    Unavailable,
    /// The server was not asked, because it may read other fact files than in provisioning mode.
    OtherFiles,
    NoAnswer,
}

/// What is known from asking one server for its facts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct FactEntry {
    /// When the server's snapshot was taken, in Unix seconds. `facts` are differences from that snapshot, so they don't
    /// apply to a later one.
    pub stored_at: i64,
    pub asked_at: UnixMillis,
    pub last_fetch: LastFetch,
    pub facts: Option<CurrentFacts>,
    /// The facts were evicted to make room, so the next check has to fetch them again.
    pub is_evicted: bool,
}

/// A [`FetchResult`] without the facts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum LastFetch {
    Answered,
    Unavailable,
    OtherFiles,
    #[default]
    NoAnswer,
}

impl FactEntry {
    /// When the changed facts were fetched, in Unix milliseconds, and their size in bytes. `None` if there are none.
    fn usage(&self) -> Option<(i64, usize)> {
        let facts = self.facts.as_ref()?;
        Some((facts.version.fetched_ms, facts.changed.as_ref()?.len()))
    }
}

#[derive(Default)]
pub(super) struct FactStore {
    entries: HashMap<Identity, FactEntry>,
    /// The entries with changed facts, the oldest first.
    by_age: BTreeSet<(i64, Identity)>,
    bytes: usize,
}

impl FactStore {
    pub(super) fn get(&self, host: &Identity) -> Option<&FactEntry> {
        self.entries.get(host)
    }

    /// Stores the result of a request, and evicts old facts if necessary. If the server didn't answer, its earlier
    /// facts stay, unless they belong to another snapshot than that of `stored_at`.
    pub(super) fn record(&mut self, host: &Identity, stored_at: i64, result: FetchResult, now: UnixMillis) {
        let earlier = self.remove(host).filter(|earlier| earlier.stored_at == stored_at).unwrap_or_default();
        let (last_fetch, facts, is_evicted) = match result {
            FetchResult::Facts(facts) => (LastFetch::Answered, Some(facts), false),
            FetchResult::Unavailable => (LastFetch::Unavailable, None, false),
            FetchResult::OtherFiles => (LastFetch::OtherFiles, None, false),
            FetchResult::NoAnswer => (LastFetch::NoAnswer, earlier.facts, earlier.is_evicted),
        };

        let entry = FactEntry { stored_at, asked_at: now, last_fetch, facts, is_evicted };
        if let Some((fetched, size)) = entry.usage() {
            self.by_age.insert((fetched, host.clone()));
            self.bytes += size;
        }
        self.entries.insert(host.clone(), entry);

        while self.bytes > MAX_BYTES
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            if let Some(entry) = self.remove(&oldest) {
                self.entries.insert(oldest, FactEntry { facts: None, is_evicted: true, ..entry });
            }
        }
    }

    pub(super) fn remove(&mut self, host: &Identity) -> Option<FactEntry> {
        let entry = self.entries.remove(host)?;
        if let Some((fetched, size)) = entry.usage() {
            self.by_age.remove(&(fetched, host.clone()));
            self.bytes -= size;
        }
        Some(entry)
    }

    pub(super) fn hosts(&self) -> Vec<Identity> {
        self.entries.keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(number: i64) -> Identity {
        Identity::parse(&format!("web{number}")).unwrap()
    }

    fn facts(fetched_ms: i64, changed: &Arc<str>) -> CurrentFacts {
        CurrentFacts { version: FactsVersion { fetched_ms, digest: 1 }, changed: Some(Arc::clone(changed)) }
    }

    #[test]
    fn oldest_facts_make_room() {
        let mebibyte = Arc::from("x".repeat(1 << 20));
        let mut store = FactStore::default();

        // Each server answers twice, and its facts must only count once.
        for number in (0..100).flat_map(|number| [number, number]) {
            store.record(&host(number), 5, FetchResult::Facts(facts(number, &mebibyte)), UnixMillis(number));
        }

        for number in 0..100 {
            let entry = store.get(&host(number)).unwrap();
            assert_eq!((entry.is_evicted, entry.facts.is_none()), (number < 36, number < 36), "{number}");
        }
        for host in store.hosts() {
            store.remove(&host);
        }
        assert_eq!((store.bytes, store.by_age.len()), (0, 0));
    }

    #[test]
    fn facts_outlast_a_lost_reply_but_no_refusal_or_new_snapshot() {
        let first = facts(1, &Arc::from("x"));

        for (stored_at, result, remain) in [
            (5, FetchResult::NoAnswer, true),
            (5, FetchResult::Unavailable, false),
            (6, FetchResult::NoAnswer, false),
        ] {
            let mut store = FactStore::default();
            store.record(&host(1), 5, FetchResult::Facts(first.clone()), UnixMillis(1));
            store.record(&host(1), stored_at, result, UnixMillis(2));

            assert_eq!(store.get(&host(1)).unwrap().facts, remain.then(|| first.clone()));
        }
    }
}
