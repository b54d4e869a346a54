//! Keeps local copies of the buckets with values for this node: the registry, config values, items of collections, and what
//! providers serve.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;

use super::lookup::RegistryView;
use super::{Node, NodeState};
use crate::bus::bucket::{BucketEvent, BucketWatcher};
use crate::bus::seen::Seen;
use crate::bus::{Bus, StreamEntry};
use crate::check::Want;
use crate::wire::key::ConfigKey;
use crate::wire::nkey::PublicNkey;
use crate::wire::records::CollectionItem;
use crate::wire::registry::{RegistryEntry, ValueSource, VaultSource};
use crate::wire::report::MissingReason;
use crate::wire::{Kind, esc, key, unesc};

/// A bucket with values of this kind: config values, collections or bound values.
pub(super) type Bucket = (Kind, String);

/// The local copy of this node's part of a bucket.
#[derive(Debug, Default)]
pub(super) struct Mirror {
    /// The values by key; `None` if the bucket has only a value that is older than one seen before.
    entries: BTreeMap<String, Option<Bytes>>,
    /// All entries were received at least once.
    pub(super) is_loaded: bool,
    /// The bucket doesn't exist. Known entries stay valid.
    is_missing: bool,
}

/// The keys that have changed.
#[derive(Debug, PartialEq, Eq)]
enum Changed {
    Nothing,
    Key(String),
    /// Missing entries are missing for another reason than before.
    Everything,
}

impl Mirror {
    /// Returns why an entry is missing.
    pub(super) const fn why(&self) -> MissingReason {
        match (self.is_missing, self.is_loaded) {
            (true, _) => MissingReason::NoBucket,
            (false, true) => MissingReason::NoEntry,
            (false, false) => MissingReason::NotLoaded,
        }
    }

    pub(super) fn get(&self, key: &str) -> Result<&Bytes, MissingReason> {
        match self.entries.get(key) {
            Some(Some(value)) => Ok(value),
            Some(None) => Err(MissingReason::Outdated),
            None => Err(self.why()),
        }
    }

    /// Returns the entries whose keys have this prefix.
    pub(super) fn below(&self, prefix: String) -> impl Iterator<Item = (&String, &Bytes)> {
        let entries = self.entries.range(prefix.clone()..);
        let entries = entries.take_while(move |(key, _)| key.starts_with(&prefix));
        entries.filter_map(|(key, value)| Some((key, value.as_ref()?)))
    }

    fn update(&mut self, event: BucketEvent) -> Changed {
        let key = match event {
            BucketEvent::Put { key, entry, .. } => {
                let value = Some(entry.ok().and_then(|entry| entry.body).unwrap_or_default());
                if self.entries.get(&key) == Some(&value) {
                    return Changed::Nothing;
                }
                self.entries.insert(key.clone(), value);
                key
            }
            BucketEvent::Deleted(key) if self.entries.remove(&key).is_some() => key,
            // A known value stays in use. After a restart there is none, and modules wait until it is set again.
            BucketEvent::Outdated(key) if !self.entries.contains_key(&key) => {
                self.entries.insert(key.clone(), None);
                key
            }
            BucketEvent::Loaded | BucketEvent::NoBucket => {
                let before = (self.is_loaded, self.is_missing);
                self.is_missing = event == BucketEvent::NoBucket;
                self.is_loaded |= !self.is_missing;
                let is_same = before == (self.is_loaded, self.is_missing);
                return if is_same { Changed::Nothing } else { Changed::Everything };
            }
            BucketEvent::Deleted(_) | BucketEvent::Outdated(_) | BucketEvent::Held { .. } => {
                return Changed::Nothing;
            }
        };
        Changed::Key(key)
    }
}

/// Mirrors exactly the buckets that the registry names and modules need.
pub(super) async fn mirror_buckets(node: Arc<Node>, bus: Bus) -> Result<(), String> {
    let keys = format!("{}.>", esc(&node.name));
    let mut watchers: BTreeMap<Bucket, BucketWatcher> = BTreeMap::new();
    loop {
        let wanted = wanted_buckets(&node);
        watchers.retain(|bucket, _| wanted.contains(bucket));
        node.state().mirrors.retain(|bucket, _| wanted.contains(bucket));
        for bucket in wanted {
            watchers.entry(bucket).or_insert_with_key(|bucket| {
                node.state().mirrors.insert(bucket.clone(), Mirror::default());
                BucketWatcher::new(bus.clone(), &bucket.1, &keys, node.seen.clone())
            });
        }
        let watchers = watchers.iter_mut().map(|(bucket, watcher)| next_events(bucket, watcher));
        let mut changes: FuturesUnordered<_> = watchers.collect();
        loop {
            tokio::select! {
                () = node.wake.mirrors.notified() => break,
                Some((bucket, watcher, events)) = changes.next() => {
                    for event in events {
                        node.update_mirror(bucket, event);
                    }
                    changes.push(next_events(bucket, watcher));
                }
            }
        }
    }
}

async fn next_events<'a>(
    bucket: &'a Bucket,
    watcher: &'a mut BucketWatcher,
) -> (&'a Bucket, &'a mut BucketWatcher, Vec<BucketEvent>) {
    let events = watcher.next().await;
    (bucket, watcher, events)
}

fn wanted_buckets(node: &Node) -> BTreeSet<Bucket> {
    let state = node.state();
    if state.registry.unknown.is_some() {
        return state.mirrors.keys().cloned().collect();
    }
    let bucket = |kind, provider: &str| Some((kind, state.registry.bucket(kind, provider)?));
    let config = bucket(Kind::Config, "");
    if config.is_none() {
        node.has_config.send_replace(true);
    }
    let providers: BTreeSet<&str> = state
        .wants()
        .filter_map(|want| match want {
            Want::Bound { provider, .. } => Some(provider.as_str()),
            _ => None,
        })
        .collect();
    let bound = providers.into_iter().filter_map(|provider| bucket(Kind::Bound, provider));
    config.into_iter().chain(bucket(Kind::Collected, "")).chain(bound).collect()
}

impl Node {
    /// Updates the local copy of a bucket and wakes the modules that read what has changed.
    pub(super) fn update_mirror(&self, bucket: &Bucket, event: BucketEvent) {
        let (kind, name) = bucket;
        match &event {
            BucketEvent::Put { key, entry, .. } => {
                if let Err(why) = check(*kind, key, entry) {
                    tracing::warn!(bucket = name, key, why, "ignoring an invalid entry of a bucket");
                    return;
                }
            }
            BucketEvent::Held { keys, wait, .. } => tracing::warn!(
                bucket = name,
                keys,
                seconds = wait.as_secs(),
                "a bucket was lost or restored from a backup: no values will be removed for a while"
            ),
            // The client writes its own items again.
            BucketEvent::Outdated(key) if *kind != Kind::Collected => tracing::warn!(
                bucket = name,
                key,
                "ignoring a value that is older than the one in use, because the bucket was restored from a backup: set it again"
            ),
            _ => {}
        }
        let is_complete = matches!(event, BucketEvent::Loaded | BucketEvent::NoBucket);
        let is_loaded = event == BucketEvent::Loaded;
        let mut state = self.state();
        let Some(mirror) = state.mirrors.get_mut(bucket) else { return };
        let was_loaded = mirror.is_loaded;
        match mirror.update(event) {
            Changed::Nothing => {}
            Changed::Key(key) => state.entry_changed(*kind, &key, was_loaded),
            Changed::Everything => state.wake_readers(|_, want| want.kind() == *kind),
        }
        if *kind == Kind::Config && is_complete && self.has_config.send_replace(true) && is_loaded {
            // Changes may have been missed while the broker or the bucket was unavailable.
            let modules: Vec<String> = state.assigned.keys().cloned().collect();
            state.announcements.extend(modules.into_iter().map(|module| (module, None)));
        }
        drop(state);
        self.wake.announcer.notify_one();
    }
}

/// Checks an entry before it is used. An invalid one is ignored, and the previous one stays in use.
fn check(kind: Kind, key: &str, entry: &Result<StreamEntry, &'static str>) -> Result<(), String> {
    let entry = entry.as_ref().map_err(|why| (*why).to_owned())?;
    match kind {
        Kind::Config if ConfigKey::read(key).is_none() => Err("its key is invalid".to_owned()),
        Kind::Collected => {
            let item = CollectionItem::read(key, entry.body.as_deref().unwrap_or_default());
            item.map(drop).map_err(|fault| fault.to_string())
        }
        _ => Ok(()),
    }
}

impl NodeState {
    fn entry_changed(&mut self, kind: Kind, key: &str, was_loaded: bool) {
        match kind {
            Kind::Config => {
                let Some(ConfigKey { module, name, .. }) = ConfigKey::read(key) else { return };
                self.wake_reader(&module, |want| matches!(want, Want::Config(wanted) if *wanted == name));
                if was_loaded && self.is_assigned(&module) {
                    self.announcements.insert((module, Some(name)));
                }
            }
            Kind::Collected => {
                let Some([_, collection, _]) = key::parts::<3>(key) else { return };
                self.wake_readers(|_, want| matches!(want, Want::Collection(name) if *name == collection));
            }
            _ => {
                let Some(module) = key.split('.').nth(1).and_then(unesc) else {
                    return;
                };
                self.wake_reader(&module, |want| matches!(want, Want::Bound { .. }));
            }
        }
    }

    /// Returns where to request values from the vault, according to the registry.
    pub(super) fn vault(&self) -> Option<&VaultSource> {
        match &self.registry.entries.get(&Kind::Secret)?.source {
            ValueSource::Vault(source) => Some(source),
            ValueSource::Bucket(_) | ValueSource::Plan => None,
        }
    }
}

/// Mirrors the registry. If keys are pinned, only entries and removals signed with one of them count.
pub(super) async fn mirror_registry(node: Arc<Node>, bus: Bus, pins: Vec<PublicNkey>) -> Result<(), String> {
    let mut watcher = BucketWatcher::new(bus.clone(), key::REGISTRY, ">", node.seen.clone());
    let mut entries: BTreeMap<Kind, RegistryEntry> = BTreeMap::new();
    // An incomplete registry doesn't reliably name the owners.
    let mut is_complete = false;
    loop {
        for event in watcher.next().await {
            match event {
                BucketEvent::Put { key, entry, .. } => {
                    match registered(&node.seen, &bus.trusted(&pins), &key, entry) {
                        Ok(Some(entry)) => drop(entries.insert(entry.kind, entry)),
                        Ok(None) => drop(Kind::from_name(&key).and_then(|kind| entries.remove(&kind))),
                        Err(why) => tracing::warn!(
                            key,
                            why,
                            "ignoring an invalid entry of the registry; the earlier one stays in use"
                        ),
                    }
                }
                BucketEvent::Deleted(key) if pins.is_empty() => {
                    drop(Kind::from_name(&key).and_then(|kind| entries.remove(&kind)));
                }
                // Its entries are signed, so those of a bucket that was restored or is being written back can be used.
                BucketEvent::Loaded | BucketEvent::Held { .. } => is_complete = true,
                BucketEvent::NoBucket if entries.is_empty() => {
                    is_complete = false;
                    node.set_registry(RegistryView::unknown(MissingReason::NoBucket));
                }
                BucketEvent::Deleted(_) | BucketEvent::NoBucket | BucketEvent::Outdated(_) => {}
            }
        }
        if is_complete {
            node.set_registry(RegistryView { unknown: None, entries: Arc::new(entries.clone()) });
        }
    }
}

/// Verifies and parses an entry of the registry. Returns `None` for a removal.
fn registered(
    seen: &Seen,
    pins: &[PublicNkey],
    key: &str,
    entry: Result<StreamEntry, &str>,
) -> Result<Option<RegistryEntry>, String> {
    let entry = entry?;
    if !pins.is_empty() {
        seen.verify_entry(pins, key, &entry).map_err(|error| error.to_string())?;
    }
    let value = entry.body.filter(|body| !body.is_empty());
    value.map(|value| RegistryEntry::read(key, &value).map_err(|fault| fault.to_string())).transpose()
}
