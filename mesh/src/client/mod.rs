//! The client that runs on each node. It keeps the files of the node's modules as their assignments say: it renders
//! their templates, and the engine writes the results.
//!
//! Each module has a task that runs `module::Module::reconcile` whenever something that it has read changes.
//! What it reads is in `Node`, which all tasks share and which outlives each of them. `assignments`,
//! `mirrors` and `secrets` keep it current, `records` writes what the modules report, and [`service`] starts
//! all tasks.
//!
//! Whoever changes a value wakes the modules that read it. A module reads all its values at once, and from
//! then on is woken by changes, so it can't miss one. Whoever needs both `state` and `records` locks `state`
//! first.

mod assignments;
mod engine;
mod lookup;
mod mirrors;
mod module;
mod preview;
mod records;
mod removals;
mod restore;
mod revision;
mod secret_requests;
mod secrets;

pub mod service;
pub mod vault;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quartermaster_common::clock::Clock;
use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::Kind;
use quartermaster_mesh_proto::plan::{Digest, Plan, Planned};
use quartermaster_mesh_proto::registry::RegistryEntry;
use quartermaster_mesh_proto::report::MissingReason;
use quartermaster_mesh_proto::revision::AssignmentScope;
use quartermaster_mesh_render::check::NeededValue;
use svix_ksuid::{Ksuid, KsuidLike as _};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::engine::EngineClient;
use self::lookup::{Consumers, StoredValue, ValueSources, ValueState};
use self::mirrors::{Bucket, Mirror};
use self::records::Records;
use self::revision::MissingPart;
use self::secrets::Secrets;
use self::service::{DigestKey, NodeMetrics, Statuses};
use crate::broker::fetch::TemplateStore;
use crate::broker::seen::SeenVersions;

/// The shared parts of the client.
struct Node {
    name: String,
    /// Identifies this run of the client.
    run: String,
    timers: Timers,
    templates: TemplateStore,
    engine: EngineClient,
    metrics: NodeMetrics,
    /// The key for the digests in reports of contents that have secrets.
    digest_key: DigestKey,
    /// The versions that this and earlier runs have seen, to recognize outdated data.
    seen_versions: SeenVersions,
    statuses: Statuses,
    /// Counts the connections to the broker.
    connects: watch::Receiver<u64>,
    /// True after all assignments were received for the first time.
    has_assignments: watch::Sender<bool>,
    /// True after all config values were received for the first time, or if there is no bucket for them.
    has_config: watch::Sender<bool>,
    wake: Wake,
    state: Mutex<NodeState>,
    records: Mutex<Records>,
}

/// Wakes the tasks that have new work.
#[derive(Debug, Default)]
struct Wake {
    modules: Notify,
    mirrors: Notify,
    vault: Notify,
    recorder: Notify,
    announcer: Notify,
    removals: Notify,
}

/// An assignment of this node.
#[derive(Debug)]
struct OwnAssignment {
    /// Revision in the assignments bucket.
    revision: u64,
    /// Digest of the stored value.
    digest: Digest,
    planned: Planned,
    /// Set if the module must wait for a manifest, which lists the values that belong to the plan.
    scope: Option<AssignmentScope>,
    has_validate_command: bool,
}

impl OwnAssignment {
    /// True for the placeholder of an assignment that the bucket no longer has.
    const fn is_lost(&self) -> bool {
        self.revision == 0
    }

    fn plan(&self) -> Option<&Plan> {
        if let Planned::Plan(plan) = &self.planned { Some(plan) } else { None }
    }
}

/// The values that a module's task reads, and how to wake it when they change.
#[derive(Debug, Default)]
struct ModuleReader {
    signals: Arc<ModuleSignals>,
    /// Revision of the assignment for which the values are read.
    revision: u64,
    /// The names of the values, such as config values and secrets.
    wants: BTreeSet<NeededValue>,
}

/// What a module's task shares with the tasks that wake it or ask for its progress.
#[derive(Debug, Default)]
struct ModuleSignals {
    assignment: Notify,
    value: Notify,
    /// A list has changed to which many modules contribute, such as the consumers of a provider. It is separate
    /// from `value` because a burst of such changes is collected with its own delay.
    list: Notify,
    /// Something has arrived that may give the module a matching set of plan, values and secrets.
    input: Notify,
    /// Counts the changes of values and lists.
    changes: AtomicU64,
    /// The number of changes that the last report takes into account; `u64::MAX` if it is outdated.
    reconciled: AtomicU64,
    /// The revision of the assignment whose run waits for what the last report names, or 0.
    waiting: AtomicU64,
    /// Set while a rollout changes several inputs, which the module must use together.
    held_until: watch::Sender<Option<Instant>>,
    /// The collections in which the module has added, changed or dropped an item since a rollout began to update
    /// this machine.
    changed_items: Mutex<BTreeSet<String>>,
    /// This happens, for example, when a bound value changes.
    have_items_changed_within_revision: AtomicBool,
}

impl ModuleSignals {
    fn value_changed(&self) {
        self.count_change();
        self.value.notify_one();
    }

    fn list_changed(&self) {
        self.count_change();
        self.list.notify_one();
    }

    fn count_change(&self) {
        self.changes.fetch_add(1, Ordering::SeqCst);
        self.input.notify_one();
    }

    /// Says that the last report is from the middle of a run. It only holds until [`Self::end_wait`], because
    /// the rest of the run can take long and have any result.
    fn begin_wait(&self, revision: u64) {
        self.outdate_report();
        self.waiting.store(revision, Ordering::SeqCst);
    }

    /// Makes the module count as not reconciled until its run ends.
    fn outdate_report(&self) {
        self.reconciled.store(u64::MAX, Ordering::SeqCst);
    }

    fn end_wait(&self) {
        self.waiting.store(0, Ordering::SeqCst);
    }

    async fn wait_until_released(&self) {
        let mut held = self.held_until.subscribe();
        loop {
            let until = *held.borrow_and_update();
            let Some(until) = until.filter(|until| *until > Instant::now()) else { return };
            let _ = tokio::time::timeout_at(until, held.changed()).await;
        }
    }

    /// Waits until a value that the module reads has changed. Returns true for a list to which many modules
    /// contribute.
    async fn changed(&self) -> bool {
        tokio::select! {
            () = self.value.notified() => false,
            () = self.list.notified() => true,
        }
    }
}

/// The data behind the lock. It is locked only for short calculations.
#[derive(Debug)]
struct NodeState {
    node: String,
    assigned: BTreeMap<String, Arc<OwnAssignment>>,
    /// Modules whose assignment has changed since the last call of [`Node::take_changed_modules`].
    changed: BTreeSet<String>,
    /// The latest revision read from the assignments bucket.
    revision: u64,
    /// The modules of all nodes that use a service of another module, their provider. `None` until all
    /// assignments are known.
    consumers: Option<Consumers>,
    registry: ValueSources,
    mirrors: BTreeMap<Bucket, Mirror>,
    /// Counts the changes in the mirrors, so that a status poll can tell that there were none.
    mirror_changes: u64,
    secrets: Secrets,
    readers: BTreeMap<String, ModuleReader>,
    /// Changed config values to announce to the tool runner, the external program that runs the code of
    /// modules. Each has the module, and the key or `None` for all keys.
    announcements: BTreeSet<(String, Option<String>)>,
}

impl NodeState {
    /// Wakes the modules that read a value for which `is_changed` is true.
    fn wake_readers(&self, is_changed: impl Fn(&str, &NeededValue) -> bool) {
        for (module, reader) in &self.readers {
            match reader.wants.iter().find(|want| is_changed(module, want)) {
                Some(NeededValue::Collection(_) | NeededValue::Consumers(_)) => reader.signals.list_changed(),
                Some(_) => reader.signals.value_changed(),
                None => {}
            }
        }
    }

    /// Wakes a module if it reads a value for which `is_changed` is true.
    fn wake_reader(&self, module: &str, is_changed: impl Fn(&NeededValue) -> bool) {
        if let Some(reader) = self.readers.get(module)
            && reader.wants.iter().any(is_changed)
        {
            reader.signals.value_changed();
        }
    }

    /// Returns the values that a module reads, or `None` if it hasn't processed all their changes yet.
    fn reconciled_wants(&self, module: &str) -> Option<&BTreeSet<NeededValue>> {
        let ModuleReader { signals, wants, .. } = self.readers.get(module)?;
        let is_up_to_date =
            signals.reconciled.load(Ordering::SeqCst) == signals.changes.load(Ordering::SeqCst);
        is_up_to_date.then_some(wants)
    }

    fn is_waiting(&self, module: &str, revision: u64) -> bool {
        self.readers
            .get(module)
            .is_some_and(|reader| reader.signals.waiting.load(Ordering::SeqCst) == revision)
    }

    fn is_assigned(&self, module: &str) -> bool {
        self.assigned.contains_key(module)
    }

    /// All values that modules read from elsewhere.
    fn wants(&self) -> impl Iterator<Item = &NeededValue> {
        self.readers.values().flat_map(|reader| &reader.wants)
    }

    /// Adds the credentials of the consumers that a provider reads, which come from the vault.
    fn with_consumer_credentials(
        &self,
        module: &str,
        wants: &BTreeSet<NeededValue>,
    ) -> BTreeSet<NeededValue> {
        let mut all = wants.clone();
        for want in wants.iter().filter(|want| matches!(want, NeededValue::Consumers(_))) {
            if let ValueState::Available(StoredValue::Consumers(consumers)) = self.find(module, want) {
                all.extend(
                    consumers.iter().filter_map(|consumer| Some(NeededValue::Vault(consumer.pair()?))),
                );
            }
        }
        all
    }

    /// Sets the values that a module reads for a revision of its assignment. Returns false if nothing
    /// changes.
    fn set_wants(&mut self, now: Moment, module: &str, revision: u64, wants: BTreeSet<NeededValue>) -> bool {
        let reader = self.readers.entry(module.to_owned()).or_default();
        if reader.revision == revision && reader.wants == wants {
            return false;
        }

        let before = std::mem::replace(&mut reader.wants, wants);
        reader.revision = revision;
        self.secrets.want(now, module, revision, &before, &reader.wants);
        true
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Node").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Node {
    fn new(
        name: String,
        timers: Timers,
        templates: TemplateStore,
        metrics: NodeMetrics,
        digest_key: DigestKey,
        seen_versions: SeenVersions,
        connects: watch::Receiver<u64>,
    ) -> Self {
        let state = NodeState {
            node: name.clone(),
            assigned: BTreeMap::new(),
            changed: BTreeSet::new(),
            revision: 0,
            consumers: None,
            registry: ValueSources::unknown(MissingReason::NotLoaded),
            mirrors: BTreeMap::new(),
            mirror_changes: 0,
            secrets: Secrets::new(seen_versions.clone()),
            readers: BTreeMap::new(),
            announcements: BTreeSet::new(),
        };

        let run = Ksuid::new(None::<time::OffsetDateTime>, None).to_string();
        Self {
            records: Mutex::new(Records::new(name.clone(), run.clone())),
            name,
            run,
            timers,
            templates,
            engine: EngineClient::default(),
            metrics,
            digest_key,
            statuses: Statuses::default(),
            seen_versions,
            connects,
            has_assignments: watch::Sender::new(false),
            has_config: watch::Sender::new(false),
            wake: Wake::default(),
            state: Mutex::new(state),
        }
    }

    fn state(&self) -> MutexGuard<'_, NodeState> {
        self.state.lock()
    }

    /// What the modules publish in buckets, such as their reports. Lock `state` first if both are needed.
    fn records(&self) -> MutexGuard<'_, Records> {
        self.records.lock()
    }

    /// Changes the records of the modules and has them written.
    fn record(&self, change: impl FnOnce(&mut Records)) {
        change(&mut self.records());
        self.wake.recorder.notify_one();
    }

    /// Sets or removes the assignment of a module.
    fn assign(&self, module: &str, assigned: Option<OwnAssignment>) {
        let now = self.timers.now();
        let mut state = self.state();

        let is_unplanned =
            assigned.as_ref().is_none_or(|assigned| matches!(assigned.planned, Planned::Nothing));
        if is_unplanned {
            // The vault announces changes of a secret only to nodes whose plans name it. If the module is
            // assigned again, its secrets must therefore be requested again.
            state.set_wants(now, module, 0, BTreeSet::new());
        }

        let had_plan = state.has_plan(module);
        if let Some(assigned) = assigned {
            let previous = state.assigned.insert(module.to_owned(), Arc::new(assigned));
            if previous.is_none() {
                // The module is new here, so all its config values are announced.
                state.announcements.insert((module.to_owned(), None));
            }
        } else {
            state.assigned.remove(module);
        }

        // The engine removes the files of a module without a plan; the client tracks that to report it.
        match (had_plan, state.has_plan(module)) {
            (true, false) => self.begin_removal(module),
            (false, true) => self.end_removal(module),
            _ => {}
        }

        state.changed.insert(module.to_owned());
        if let Some(reader) = state.readers.get(module) {
            reader.signals.assignment.notify_one();
        }

        drop(state);
        self.wake.modules.notify_one();
        self.wake.mirrors.notify_one();
        self.wake.announcer.notify_one();
    }

    fn assigned(&self, module: &str) -> Option<Arc<OwnAssignment>> {
        self.state().assigned.get(module).cloned()
    }

    /// Waits until an assignment is replaced or removed.
    async fn wait_until_reassigned(
        &self,
        module: &str,
        signals: &ModuleSignals,
        current: &Arc<OwnAssignment>,
    ) {
        while self.assigned(module).is_some_and(|assigned| Arc::ptr_eq(&assigned, current)) {
            signals.assignment.notified().await;
        }
    }

    /// Returns the assigned modules whose assignment has changed since the last call.
    fn take_changed_modules(&self) -> BTreeSet<String> {
        let mut state = self.state();
        let changed = std::mem::take(&mut state.changed);
        changed.into_iter().filter(|module| state.is_assigned(module)).collect()
    }

    /// Returns the signals of a module, and creates them if its task is just starting.
    fn signals(&self, module: &str) -> Arc<ModuleSignals> {
        Arc::clone(&self.state().readers.entry(module.to_owned()).or_default().signals)
    }

    /// Forgets a module that has ended, unless it was assigned again.
    fn forget(&self, module: &str) {
        let mut state = self.state();
        if !state.is_assigned(module) {
            state.readers.remove(module);
            self.statuses.remove(module);
        }
    }

    /// Reads the values for a module's assignment. They arrive separately, so this fails while they are a mix
    /// of old and new ones. From now on, their changes wake the module.
    fn read(
        &self,
        module: &str,
        assigned: &OwnAssignment,
        wants: &BTreeSet<NeededValue>,
    ) -> Result<(ValueSources, BTreeMap<NeededValue, ValueState>), MissingPart> {
        let revision = assigned.revision;
        let now = self.timers.now();
        let mut state = self.state();
        let wants = state.with_consumer_credentials(module, wants);

        // If the assignment was replaced in the meantime, the module starts over anyway.
        let is_current = state.assigned.get(module).is_some_and(|assigned| assigned.revision == revision);
        if is_current {
            let has_changed = state.set_wants(now, module, revision, wants.clone());
            if has_changed {
                self.wake.mirrors.notify_one();
                self.wake.vault.notify_one();
            }
        }

        let mut found = BTreeMap::new();
        for want in wants {
            let value = state.find(module, &want);
            found.insert(want, value);
        }

        state.select_revision(module, assigned, &mut found)?;
        Ok((state.registry.clone(), found))
    }

    fn registry(&self) -> Arc<BTreeMap<Kind, RegistryEntry>> {
        Arc::clone(&self.state().registry.entries)
    }

    /// Replaces the registry, which says where each kind of value is stored. A change wakes all modules.
    fn set_registry(&self, registry: ValueSources) {
        let now = self.timers.now();
        let mut state = self.state();
        if state.registry.unknown == registry.unknown && state.registry.entries == registry.entries {
            return;
        }

        state.registry = registry;
        // Secrets can only be requested once the registry says where the vault is.
        let is_vault_known = state.vault().is_some();
        state.secrets.set_vault_known(now, is_vault_known);

        for reader in state.readers.values() {
            reader.signals.value_changed();
        }

        drop(state);
        self.wake.mirrors.notify_one();
        self.wake.vault.notify_one();
    }
}

/// A point in time on two clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Moment {
    /// Time since the client started, for timers.
    pub mono: Duration,
    /// Wall-clock time, for reports.
    pub wall: WallClock,
}

impl Moment {
    /// Converts a time since the client started to wall-clock time.
    pub(crate) fn wall_at(&self, mono: Duration) -> WallClock {
        let ahead = mono.saturating_sub(self.mono);
        let nanos = i64::try_from(ahead.as_nanos()).unwrap_or(i64::MAX);
        WallClock::from_nanos(self.wall.nanos().saturating_add(nanos))
    }
}

/// The clocks of the client. Timers count from its start, and tests can run them faster.
struct Timers {
    began: Instant,
    /// How many times faster than real time the timers run.
    pace: u32,
    clock: Clock,
}

impl Timers {
    fn new(pace: u32, clock: Clock) -> Self {
        Self { began: Instant::now(), pace: pace.max(1), clock }
    }

    fn now(&self) -> Moment {
        Moment { mono: self.began.elapsed() * self.pace, wall: (self.clock)() }
    }

    /// Waits until this time since the start, or forever.
    async fn sleep_until(&self, at: Option<Duration>) {
        match at {
            Some(at) => tokio::time::sleep_until(self.began + at / self.pace).await,
            None => std::future::pending().await,
        }
    }
}
