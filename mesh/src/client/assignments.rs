//! Follows the assignments bucket, and runs a task for each module that is assigned to this node.
//!
//! A provider's consumers can be on any node, so the index of consumers is built from the assignments of all
//! nodes. If keys are pinned, only a signed removal unassigns a module.

use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::plan::{Digest, Plan, Planned, read_validators};
use quartermaster_mesh_proto::revision::AssignmentScope;
use quartermaster_mesh_proto::{FieldError, esc, key};
use quartermaster_mesh_render::check::NeededValue;
use tokio::task::JoinSet;

use super::lookup::Consumers;
use super::module::Module;
use super::{Node, OwnAssignment};
use crate::broker::BrokerConnection;
use crate::broker::assigned::{Assigned, AssignmentWatcher};
use crate::broker::backoff::RetryDelays;
use crate::broker::membership::Membership;
use crate::broker::seen::SeenVersions;
use crate::local::tasks::TaskError;

/// How often the seen versions are saved, if they have changed.
const SAVE_EVERY: Duration = Duration::from_secs(1);

/// Follows the assignments. A machine that got its credentials from the command `join` has a `membership`. Its
/// JWT may only read the machine's own assignments; see [`follow_consumers`].
pub(super) async fn follow_assignments(
    node: Arc<Node>,
    connection: BrokerConnection,
    pins: Vec<PublicNkey>,
    membership: Option<Arc<Membership>>,
) -> Result<(), TaskError> {
    let is_pinned = !pins.is_empty();
    let reads_all_nodes = membership.is_none();
    let only_node = if reads_all_nodes { None } else { Some(node.name.as_str()) };
    let mut watcher = AssignmentWatcher::new(connection, only_node, pins, node.seen_versions.clone());

    // Both become `None` when the whole bucket has been read once.
    let mut loading = Some(BTreeSet::new());
    let mut consumers = Some(Consumers::default());
    let mut saving = std::pin::pin!(node.seen_versions.keep_saved(SAVE_EVERY));

    loop {
        let changes = tokio::select! {
            changes = watcher.next() => changes,
            () = &mut saving => return Err(TaskError::SavingVersionsStopped),
        };

        for change in changes {
            if reads_all_nodes {
                update_consumers(&node, &mut consumers, &change);
            }
            update_modules(&node, &mut loading, is_pinned, change);
        }

        if let Some(membership) = &membership {
            publish_provider(&node, membership);
        }
    }
}

/// Tells the membership whether this node has a provider, which needs a JWT that may read all assignments.
fn publish_provider(node: &Node, membership: &Membership) {
    let is_provider = |plan: &Plan| !plan.contents.provides.is_empty();

    let state = node.state();
    let provider = state.assigned.iter().find(|(_, assigned)| assigned.plan().is_some_and(is_provider));
    membership.provider.send_replace(provider.map(|(module, _)| module.clone()));
}

/// On a machine that has joined: follows all assignments while it has a provider.
pub(super) async fn follow_consumers(
    node: Arc<Node>,
    connection: BrokerConnection,
    pins: Vec<PublicNkey>,
    membership: Arc<Membership>,
    seen_versions: SeenVersions,
) -> Result<(), TaskError> {
    let mut provider = membership.provider.subscribe();
    while provider.wait_for(Option::is_some).await.is_ok() {
        membership.wait_for_provider_role().await;
        let mut watcher =
            AssignmentWatcher::new(connection.clone(), None, pins.clone(), seen_versions.clone());
        let mut consumers = Some(Consumers::default());

        loop {
            tokio::select! {
                changes = watcher.next() => for change in &changes {
                    update_consumers(&node, &mut consumers, change);
                },
                _ = provider.wait_for(Option::is_none) => break,
            }
        }

        node.state().consumers = None;
    }
    Ok(())
}

/// Updates the index of consumers, which is in `loading` until it is complete, and wakes the providers whose
/// consumers have changed.
fn update_consumers(node: &Node, loading: &mut Option<Consumers>, change: &Assigned) {
    let mut state = node.state();
    if let Assigned::Put { revision, .. } = change {
        state.revision = *revision;
    }

    let Some(consumers) = loading.as_mut().or(state.consumers.as_mut()) else { return };
    let changed = match change {
        Assigned::Put { key, assignment, .. } => consumers.put(key, assignment),
        Assigned::Gone(key) => consumers.gone(key),
        _ => BTreeSet::new(),
    };

    if loading.is_some() && *change == Assigned::Loaded {
        state.consumers = loading.take();
        state.wake_readers(|_, want| matches!(want, NeededValue::Consumers(_)));
    } else if loading.is_none() && !changed.is_empty() {
        state.wake_readers(|module, want| match want {
            NeededValue::Consumers(provision) => changed.contains(&(module.to_owned(), provision.clone())),
            _ => false,
        });
    }
}

/// Updates the assignments of this node. Until all were received, `loading` collects the modules that have an
/// entry in the bucket.
fn update_modules(node: &Node, loading: &mut Option<BTreeSet<String>>, is_pinned: bool, change: Assigned) {
    if let Some(loading) = loading.as_mut()
        && let Assigned::Put { key, .. } | Assigned::Refused { key, .. } = &change
    {
        loading.extend(own_module(node, key));
    }

    match change {
        Assigned::Put { key, assignment, value, revision } => {
            let Some(module) = own_module(node, &key) else { return };
            let assigned = OwnAssignment {
                revision,
                digest: Digest::of(&value),
                planned: assignment.planned,
                scope: AssignmentScope::read(&value),
                has_validate_command: read_validators(&value).is_ok_and(|commands| !commands.is_empty()),
            };
            node.assign(&module, Some(assigned));
        }
        // Another release has signed the entry of a module that this node has accepted before. It gets a
        // reason of its own, because assigning the module again wouldn't help.
        Assigned::Refused { key, version: Some(error) } if node.seen_versions.has_serial(&key) => {
            let Some(module) = own_module(node, &key) else { return };
            fail_if_unassigned(
                node,
                &module,
                &format!("the module's assignment was rejected, because {error}"),
            );
        }
        Assigned::Refused { .. } => {}
        Assigned::Gone(key) => {
            let Some(module) = own_module(node, &key) else { return };
            node.assign(&module, None);
        }
        Assigned::Loaded => {
            let Some(received) = loading.take() else { return };
            // A module whose entry is gone was unassigned. But if keys are pinned, only a signed removal
            // counts.
            if !is_pinned {
                let known: BTreeSet<String> = node.state().assigned.keys().cloned().collect();
                for module in known.difference(&received) {
                    node.assign(module, None);
                }
            }

            report_missing(node);
            tracing::info!(modules = received.len(), "loaded all module assignments");
            node.has_assignments.send_replace(true);
        }
        // The bucket was lost or restored from a backup, so it may lack entries.
        Assigned::Restored { .. } => {
            report_missing(node);
            // `Loaded` may be minutes away, and status polls are incomplete until the engine has been asked.
            node.wake.removals.notify_one();
        }
    }
}

/// Returns the module of a key if it belongs to this node.
fn own_module(node: &Node, key: &str) -> Option<String> {
    let [name, module] = key::parts(key)?;
    (name == node.name).then_some(module)
}

/// Reports the modules of this node that were assigned when an earlier run ended, and now have neither a valid
/// entry nor a signed removal in the bucket.
fn report_missing(node: &Node) {
    let prefix = format!("{}.", esc(&node.name));
    for module in node.seen_versions.signed_keys(&prefix).iter().filter_map(|key| own_module(node, key)) {
        let what = "its assignment disappeared from the broker, because the bucket was restored from a backup \
            or changed by another client: assign the module again, or unassign it";
        fail_if_unassigned(node, &module, what);
    }
}

/// Reports a module as failed, unless an earlier assignment is in use.
fn fail_if_unassigned(node: &Node, module: &str, reason: &str) {
    if node.assigned(module).is_none() {
        let planned = Planned::Unreadable(FieldError::new("", reason));
        // No entry has the revision 0, so it identifies an assignment that is lost.
        let placeholder = OwnAssignment {
            revision: 0,
            digest: Digest::of(b""),
            planned,
            scope: None,
            has_validate_command: false,
        };
        node.assign(module, Some(placeholder));
    }
}

/// How often unused archives are removed from the cache.
const SWEEP_EVERY: Duration = Duration::from_hours(1);
/// After this long without a panic, the next one counts as the first.
const PANIC_WINDOW: Duration = Duration::from_mins(1);
/// The periodic writes of each machine get a random offset below this many seconds.
const PHASE_RANGE_SECONDS: u64 = 60;
/// Modules that share an offset wake the machine only once, but a change may have to wait for all of their
/// writes.
const MODULES_PER_PHASE: u64 = 32;

/// Runs a task for each assigned module.
pub(super) async fn run_modules(node: Arc<Node>) -> Result<(), TaskError> {
    let mut tasks = JoinSet::new();
    let mut running = BTreeSet::new();
    let mut sweep = tokio::time::interval(SWEEP_EVERY);
    let first_phase = rand::random_range(0..PHASE_RANGE_SECONDS);

    // Modules that were removed while this task didn't run still have to delete their reports and other
    // entries from the broker.
    let mut changed: BTreeSet<String> = node.statuses.shown().into_keys().collect();
    changed.extend(node.state().assigned.keys().cloned());

    loop {
        for module in changed {
            if running.insert(module.clone()) {
                let phase = (first_phase + running.len() as u64 / MODULES_PER_PHASE) % PHASE_RANGE_SECONDS;
                tasks.spawn(run_module(Arc::clone(&node), module, Duration::from_secs(phase)));
            }
        }

        changed = tokio::select! {
            () = node.wake.modules.notified() => node.take_changed_modules(),
            Some(ended) = tasks.join_next() => {
                let module = ended.map_err(|_| TaskError::ModuleStopped)?;
                running.remove(&module);
                node.forget(&module);
                // It may have been assigned again in the meantime.
                if node.assigned(&module).is_some() { BTreeSet::from([module]) } else { BTreeSet::new() }
            }
            _ = sweep.tick() => {
                // Before all assignments are loaded, it isn't known which archives are in use.
                if *node.has_assignments.borrow() {
                    node.templates.sweep(archives(&node));
                }
                BTreeSet::new()
            }
        };
    }
}

/// The template archives that the plans of this node name.
fn archives(node: &Node) -> BTreeSet<Digest> {
    node.state()
        .assigned
        .values()
        .filter_map(|assigned| assigned.plan())
        .map(|plan| plan.templates.digest)
        .collect()
}

/// Runs a module until its assignment is removed. After a panic, it starts over with all values that are
/// known.
async fn run_module(node: Arc<Node>, name: String, phase: Duration) -> String {
    let mut panics = 0;
    loop {
        let began = Instant::now();
        let module = Module::new(Arc::clone(&node), name.clone(), phase);
        if AssertUnwindSafe(module.run()).catch_unwind().await.is_ok() {
            return name;
        }

        panics = if began.elapsed() > PANIC_WINDOW { 1 } else { panics + 1 };
        tracing::warn!(module = name, "the task that processes a module failed unexpectedly; restarting it");

        // The first restart is immediate; only repeated panics are delayed.
        if panics > 1 {
            tokio::time::sleep(RetryDelays::NO_ANSWER.delay(panics - 2)).await;
        }
    }
}
