//! Keeps local copies of the buckets with values for this node: the registry, config values, items of
//! collections, and what providers serve.
//!
//! The registry decides which other buckets are mirrored; each provider has one of its own. When an entry
//! changes, the modules that read it are woken. A known value stays in use if its new entry is invalid, or if
//! a restore has brought back an older one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use quartermaster_mesh_proto::key::ConfigKey;
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::records::CollectionItem;
use quartermaster_mesh_proto::registry::{RegistryEntry, ValueSource, VaultSource};
use quartermaster_mesh_proto::report::MissingReason;
use quartermaster_mesh_proto::revision::MANIFEST;
use quartermaster_mesh_proto::{Kind, esc, key, unesc};
use quartermaster_mesh_render::check::NeededValue;

use super::lookup::ValueSources;
use super::{Node, NodeState};
use crate::broker::bucket::{BucketEvent, BucketWatcher};
use crate::broker::entries::MARK;
use crate::broker::seen::SeenVersions;
use crate::broker::{BrokerConnection, StreamEntry};
use crate::local::tasks::TaskError;

/// A bucket with values of this kind: config values, collections or bound values.
pub(super) type Bucket = (Kind, String);

/// The local copy of this node's part of a bucket.
#[derive(Debug, Default)]
pub(super) struct Mirror {
    /// The values by key; `None` if the bucket has only a value that is older than one seen before.
    entries: BTreeMap<String, Option<Bytes>>,
    /// The keys whose values were written from the operator's declared configuration, as the header `MARK`
    /// shows. Other clients may write into the bucket too.
    pub(super) declared: BTreeSet<String>,
    /// All entries were received at least once.
    pub(super) is_loaded: bool,
    /// The bucket doesn't exist. Known entries stay valid.
    is_missing: bool,
}

/// The keys that have changed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Changed {
    Nothing,
    Key(String),
    /// Missing entries are missing for another reason than before.
    Everything,
}

impl Mirror {
    pub(super) const fn missing_reason(&self) -> MissingReason {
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
            None => Err(self.missing_reason()),
        }
    }

    /// Returns the entries whose keys have this prefix.
    pub(super) fn below(&self, prefix: String) -> impl Iterator<Item = (&String, &Bytes)> {
        let entries = self.entries.range(prefix.clone()..);
        let entries = entries.take_while(move |(key, _)| key.starts_with(&prefix));
        entries.filter_map(|(key, value)| Some((key, value.as_ref()?)))
    }

    pub(super) fn update(&mut self, event: BucketEvent) -> Changed {
        match event {
            BucketEvent::Put { key, entry, .. } => self.put(key, entry.ok()),
            BucketEvent::Deleted(key) => self.delete(key),
            // A restore has brought back an older value. A known value stays in use. After a restart there is
            // none, and modules wait until it is set again.
            BucketEvent::Outdated(key) if !self.entries.contains_key(&key) => {
                self.entries.insert(key.clone(), None);
                Changed::Key(key)
            }
            BucketEvent::Loaded if self.is_missing || !self.is_loaded => {
                self.is_missing = false;
                self.is_loaded = true;
                Changed::Everything
            }
            BucketEvent::NoBucket if !self.is_missing => {
                self.is_missing = true;
                Changed::Everything
            }
            BucketEvent::Outdated(_)
            | BucketEvent::Loaded
            | BucketEvent::NoBucket
            | BucketEvent::Held { .. } => Changed::Nothing,
        }
    }

    fn put(&mut self, key: String, entry: Option<StreamEntry>) -> Changed {
        let is_declared = entry.as_ref().is_some_and(|entry| entry.headers.get(MARK).is_some());
        if is_declared {
            self.declared.insert(key.clone());
        } else {
            self.declared.remove(&key);
        }

        let value = Some(entry.and_then(|entry| entry.body).unwrap_or_default());
        if self.entries.get(&key) == Some(&value) {
            return Changed::Nothing;
        }

        self.entries.insert(key.clone(), value);
        Changed::Key(key)
    }

    fn delete(&mut self, key: String) -> Changed {
        let removed = self.entries.remove(&key);
        if removed.is_none() {
            return Changed::Nothing;
        }

        self.declared.remove(&key);
        Changed::Key(key)
    }
}

/// Mirrors exactly the buckets that the registry names and modules need.
pub(super) async fn mirror_buckets(node: Arc<Node>, connection: BrokerConnection) -> Result<(), TaskError> {
    let keys = format!("{}.>", esc(&node.name));
    let mut watchers: BTreeMap<Bucket, BucketWatcher> = BTreeMap::new();

    loop {
        let wanted = wanted_buckets(&node);
        watchers.retain(|bucket, _| wanted.contains(bucket));
        node.state().mirrors.retain(|bucket, _| wanted.contains(bucket));
        for bucket in wanted {
            watchers.entry(bucket).or_insert_with_key(|bucket| {
                node.state().mirrors.insert(bucket.clone(), Mirror::default());
                BucketWatcher::new(connection.clone(), &bucket.1, &keys, node.seen_versions.clone())
            });
        }

        // Follow these buckets until others may be needed.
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

/// Waits for a watcher's events. It also returns its arguments, so that the caller can wait again.
async fn next_events<'a>(
    bucket: &'a Bucket,
    watcher: &'a mut BucketWatcher,
) -> (&'a Bucket, &'a mut BucketWatcher, Vec<BucketEvent>) {
    let events = watcher.next().await;
    (bucket, watcher, events)
}

/// The buckets to mirror. While the registry is unknown, the present ones stay.
fn wanted_buckets(node: &Node) -> BTreeSet<Bucket> {
    let state = node.state();
    if state.registry.unknown.is_some() {
        return state.mirrors.keys().cloned().collect();
    }

    let bucket = |kind, provider: &str| Some((kind, state.registry.bucket(kind, provider)?));
    let config = bucket(Kind::Config, "");
    if config.is_none() {
        // There is nothing to load, so requests for config values needn't wait.
        node.has_config.send_replace(true);
    }

    let providers: BTreeSet<&str> = state
        .wants()
        .filter_map(|want| match want {
            NeededValue::Bound { provider, .. } => Some(provider.as_str()),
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
                    tracing::warn!(bucket = name, key, why, "ignoring an invalid bucket entry");
                    return;
                }
            }
            BucketEvent::Held { keys, wait, .. } => tracing::warn!(
                bucket = name,
                keys,
                seconds = wait.as_secs(),
                "a bucket on the broker was lost or restored from a backup, so removals of values are paused \
                 for a while"
            ),
            // Outdated items need no warning, because this node writes its own items again.
            BucketEvent::Outdated(key) if *kind != Kind::Collected => tracing::warn!(
                bucket = name,
                key,
                "ignoring a value that is older than the one in use, because the bucket was restored from a \
                 backup: set the value again"
            ),
            _ => {}
        }

        let is_complete = matches!(event, BucketEvent::Loaded | BucketEvent::NoBucket);
        let is_loaded = event == BucketEvent::Loaded;

        let mut state = self.state();
        let Some(mirror) = state.mirrors.get_mut(bucket) else { return };
        let was_loaded = mirror.is_loaded;
        let changed = mirror.update(event);
        state.mirror_changes += u64::from(changed != Changed::Nothing);
        match changed {
            Changed::Nothing => {}
            Changed::Key(key) => state.entry_changed(*kind, &key, was_loaded),
            Changed::Everything => state.wake_readers(|_, want| want.kind() == *kind),
        }

        if *kind == Kind::Config && is_complete {
            let had_config = self.has_config.send_replace(true);
            if had_config && is_loaded {
                // Changes may have been missed while the broker or the bucket was unavailable. `None`
                // announces that any value of the module may have changed.
                let modules: Vec<String> = state.assigned.keys().cloned().collect();
                state.announcements.extend(modules.into_iter().map(|module| (module, None)));
            }
        }

        drop(state);
        self.wake.announcer.notify_one();
    }
}

/// Checks an entry before it is used. An invalid one is ignored, and the previous one stays in use.
fn check(kind: Kind, key: &str, entry: &Result<StreamEntry, &'static str>) -> Result<(), String> {
    let entry = entry.as_ref().map_err(|why| (*why).to_owned())?;
    match kind {
        Kind::Config if ConfigKey::read(key).is_none() => Err("the entry's key is invalid".to_owned()),
        Kind::Collected => {
            let item = CollectionItem::read(key, entry.body.as_deref().unwrap_or_default());
            item.map(drop).map_err(|fault| fault.to_string())
        }
        _ => Ok(()),
    }
}

impl NodeState {
    /// Wakes the modules that read this entry. A changed config value is also queued for announcement to the
    /// external program that runs the code of modules.
    fn entry_changed(&mut self, kind: Kind, key: &str, was_loaded: bool) {
        match kind {
            Kind::Config => {
                let Some(ConfigKey { module, name, .. }) = ConfigKey::read(key) else { return };
                if name == MANIFEST {
                    self.detect_restored_declaration(&module);

                    // The manifest says which values belong together, so it affects all of them.
                    self.wake_reader(&module, |_| true);
                    return;
                }

                self.wake_reader(
                    &module,
                    |want| matches!(want, NeededValue::Config(wanted) if *wanted == name),
                );
                if was_loaded && self.is_assigned(&module) {
                    self.announcements.insert((module, Some(name)));
                }
            }
            Kind::Collected => {
                let Some([_, collection, _]) = key::parts::<3>(key) else { return };
                self.wake_readers(
                    |_, want| matches!(want, NeededValue::Collection(name) if *name == collection),
                );
            }
            _ => {
                // The key of a bound value begins with the node and the module that consumes it.
                let Some(module) = key.split('.').nth(1).and_then(unesc) else {
                    return;
                };
                self.wake_reader(&module, |want| matches!(want, NeededValue::Bound { .. }));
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

/// Mirrors the registry. If there are `pins`, the trusted public keys, only entries and removals signed with
/// one of them count.
pub(super) async fn mirror_registry(
    node: Arc<Node>,
    connection: BrokerConnection,
    pins: Vec<PublicNkey>,
) -> Result<(), TaskError> {
    let mut watcher = BucketWatcher::new(connection.clone(), key::REGISTRY, ">", node.seen_versions.clone());
    let mut entries: BTreeMap<Kind, RegistryEntry> = BTreeMap::new();
    // Modules only get a complete registry, because a part of it may lack the kinds that they read.
    let mut is_complete = false;

    loop {
        for event in watcher.next().await {
            match event {
                BucketEvent::Put { key, entry, .. } => {
                    match read_registry_entry(&node.seen_versions, &connection.trusted(&pins), &key, entry) {
                        Ok(Some(entry)) => {
                            entries.insert(entry.kind, entry);
                        }
                        Ok(None) => unregister(&mut entries, &key),
                        Err(why) => tracing::warn!(
                            key,
                            why,
                            "ignoring an invalid entry in the registry bucket; the previous entry stays in use"
                        ),
                    }
                }
                // A plain deletion has no signature. With pins, a removal is a signed entry without a value.
                BucketEvent::Deleted(key) if pins.is_empty() => unregister(&mut entries, &key),
                // Its entries are signed, so those of a bucket that was restored or is being written back can
                // be used.
                BucketEvent::Loaded | BucketEvent::Held { .. } => is_complete = true,
                BucketEvent::NoBucket if entries.is_empty() => {
                    is_complete = false;
                    node.set_registry(ValueSources::unknown(MissingReason::NoBucket));
                }
                BucketEvent::Deleted(_) | BucketEvent::NoBucket | BucketEvent::Outdated(_) => {}
            }
        }

        if is_complete {
            node.set_registry(ValueSources { unknown: None, entries: Arc::new(entries.clone()) });
        }
    }
}

fn unregister(entries: &mut BTreeMap<Kind, RegistryEntry>, key: &str) {
    if let Some(kind) = Kind::from_name(key) {
        entries.remove(&kind);
    }
}

/// Verifies and parses an entry of the registry. Returns `None` for a removal.
fn read_registry_entry(
    seen_versions: &SeenVersions,
    pins: &[PublicNkey],
    key: &str,
    entry: Result<StreamEntry, &str>,
) -> Result<Option<RegistryEntry>, String> {
    let entry = entry?;
    if !pins.is_empty() {
        seen_versions.verify_and_record_entry(pins, key, &entry).map_err(|error| error.to_string())?;
    }

    let Some(value) = entry.body.filter(|body| !body.is_empty()) else { return Ok(None) };
    RegistryEntry::read(key, &value).map(Some).map_err(|fault| fault.to_string())
}
