//! Follows the assignments bucket: the modules of this node, and the consumers on any node that are bound to them.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use quartermaster_proto::mesh::{
    FieldError, esc, key,
    plan::{Assignment, Digest, Planned},
    signature::PublicNkey,
};

use super::{
    bus::Bus,
    consumers::Consumers,
    node::{Node, OwnAssignment},
    seen::Seen,
};
use crate::{
    assigned::{Assigned, AssignmentWatcher},
    check::Want,
    join::Membership,
};

/// How often the last seen versions are saved, if they have changed.
const SAVE_EVERY: Duration = Duration::from_secs(1);

/// Follows the assignments. If keys are pinned, only those signed with one of them count. A machine that has joined reads only its
/// own; see [`follow_consumers`].
pub(super) async fn follow_assignments(
    node: Arc<Node>,
    bus: Bus,
    pins: Vec<PublicNkey>,
    membership: Option<Arc<Membership>>,
) -> Result<(), String> {
    let (is_pinned, reads_all) = (!pins.is_empty(), membership.is_none());
    let mut watcher =
        AssignmentWatcher::new(bus, (!reads_all).then_some(&node.name), pins, node.seen.clone());
    let mut updater =
        AssignmentUpdater { node: Arc::clone(&node), is_pinned, loading: Some(BTreeSet::new()) };
    let mut consumers = Some(Consumers::default());
    let mut save = tokio::time::interval(SAVE_EVERY);
    loop {
        let changes = tokio::select! {
            changes = watcher.next() => changes,
            _ = save.tick() => {
                node.seen.save();
                continue;
            }
        };
        for change in changes {
            if reads_all {
                update_consumers(&node, &mut consumers, &change);
            }
            updater.apply(change);
        }
        if let Some(membership) = &membership {
            let is_provider = |planned: &Planned| matches!(planned, Planned::Plan(plan) if !plan.contents.provides.is_empty());
            let state = node.state();
            let provider = state.assigned().find(|(_, assigned)| is_provider(&assigned.planned));
            membership.provider.send_replace(provider.map(|(module, _)| module.clone()));
        }
    }
}

/// On a machine that has joined: follows all assignments while it has a provider.
pub(super) async fn follow_consumers(
    node: Arc<Node>,
    bus: Bus,
    pins: Vec<PublicNkey>,
    membership: Arc<Membership>,
    seen: Seen,
) -> Result<(), String> {
    let mut provider = membership.provider.subscribe();
    while provider.wait_for(Option::is_some).await.is_ok() {
        membership.wait_for_provider_login().await;
        let mut watcher = AssignmentWatcher::new(bus.clone(), None, pins.clone(), seen.clone());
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

/// Updates the index of consumers, which is in `loading` until it is complete, and wakes the providers whose consumers have changed.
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
        state.wake_readers(|_, want| matches!(want, Want::Consumers(_)));
    } else if loading.is_none() && !changed.is_empty() {
        state.wake_readers(|module, want| match want {
            Want::Consumers(provision) => changed.contains(&(module.to_owned(), provision.clone())),
            _ => false,
        });
    }
}

struct AssignmentUpdater {
    node: Arc<Node>,
    is_pinned: bool,
    /// Until all assignments were received: the modules of this node that have an entry in the bucket.
    loading: Option<BTreeSet<String>>,
}

impl AssignmentUpdater {
    fn apply(&mut self, change: Assigned) {
        match change {
            Assigned::Put { key, assignment, value, revision } => {
                if let Some(module) = self.own(&key) {
                    let Assignment { planned, .. } = *assignment;
                    self.node.assign(
                        &module,
                        Some(OwnAssignment { revision, digest: Digest::of(&value), planned }),
                    );
                    self.received(module);
                }
            }
            Assigned::Refused(key) => {
                if let Some(module) = self.own(&key) {
                    self.received(module);
                }
            }
            Assigned::Gone(key) => {
                if let Some(module) = self.own(&key) {
                    self.node.assign(&module, None);
                }
            }
            Assigned::Loaded => {
                if let Some(loading) = self.loading.take() {
                    self.loaded(&loading);
                }
            }
            Assigned::Restored { .. } => self.report_missing(),
        }
    }

    /// Returns the module of a key if it belongs to this node.
    fn own(&self, key: &str) -> Option<String> {
        let [node, module] = key::parts(key)?;
        (node == self.node.name).then_some(module)
    }

    fn received(&mut self, module: String) {
        if let Some(loading) = &mut self.loading {
            loading.insert(module);
        }
    }

    fn loaded(&self, own: &BTreeSet<String>) {
        let left: Vec<String> = {
            let state = self.node.state();
            state
                .assigned()
                .map(|(module, _)| module)
                .filter(|module| !own.contains(*module))
                .cloned()
                .collect()
        };
        // If keys are pinned, only a signed removal counts.
        for module in left.iter().filter(|_| !self.is_pinned) {
            self.node.assign(module, None);
        }
        self.report_missing();
        tracing::info!(modules = own.len(), "all assignments are loaded");
        self.node.has_assignments.send_replace(true);
    }

    /// Reports the modules of this node that were assigned when an earlier run ended and now have neither a valid entry nor a
    /// signed removal in the bucket.
    fn report_missing(&self) {
        let prefix = format!("{}.", esc(&self.node.name));
        for module in self.node.seen.signed_keys(&prefix).iter().filter_map(|key| self.own(key)) {
            if self.node.assigned(&module).is_none() {
                let what = "its assignment disappeared from the bucket, which was restored from a backup or \
                            changed by another client: assign the module again, or unassign it";
                let planned = Planned::Unreadable(FieldError::new("", what));
                let missing = OwnAssignment { revision: 0, digest: Digest::of(b""), planned };
                self.node.assign(&module, Some(missing));
            }
        }
    }
}
