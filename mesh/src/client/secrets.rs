//! The secrets that modules of this node use. Each is requested from the vault once per run, and again when
//! the vault announces a change.
//!
//! [`Secrets`] has the values and knows which modules use them, [`SecretRequests`] decides when to ask, and
//! the task [`ask_vault`] sends the requests. The registry says where the vault is, and can change.
//!
//! Secrets are only kept in memory, and the old value stays in use until the new one arrives. After a restore,
//! a module's secret is *outdated* instead, because it may not belong to the declared values. A request has
//! the revision of the assignment that names the secret, so that the vault doesn't answer before it has seen
//! that too.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::{BoxFuture, pending};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use quartermaster_mesh_proto::registry::VaultSource;
use quartermaster_mesh_proto::report::MissingReason;
use quartermaster_mesh_proto::restore::UsedVersions;
use quartermaster_mesh_proto::revision::SecretContext;
use quartermaster_mesh_proto::vault::SecretName;
use quartermaster_mesh_render::check::NeededValue;
use tokio::sync::mpsc;

use super::lookup::ValueState;
use super::revision::SecretContexts;
use super::secret_requests::{SecretEffect, SecretEvent, SecretRequests, Wanted};
use super::vault::{VaultClient, VaultReply};
use super::{Moment, Node, NodeState};
use crate::broker::seen::SeenVersions;
use crate::broker::{BrokerConnection, StreamEvent, watch};
use crate::local::tasks::TaskError;
use crate::signer::SigningNkey;

/// Capacity of the channel for the vault's change notifications.
const QUEUE: usize = 64;
const OUTDATED: &str = "the vault withholds a secret, or sent a version older than the one in use, because \
    the mesh was restored from a backup: set the secret again";

/// The known secrets. What a module reads and what it wants change together, so a module never gets a value
/// that was requested before it last started to want it.
#[derive(Debug)]
pub(super) struct Secrets {
    /// Decides what to request. It starts over with the task that sends the requests; `values` stay.
    requests: SecretRequests,
    /// Remembers the versions in use across restarts, so that an older one is recognized.
    pub(super) seen_versions: SeenVersions,
    values: BTreeMap<SecretName, ValueState>,
    /// The secrets of modules for which the vault's last answer was older than one that was used, or was
    /// withheld.
    outdated: BTreeSet<SecretName>,
    /// For each answer, which other secrets and config values it may be used with.
    pub(super) contexts: SecretContexts,
    /// The modules that use each secret, with the revisions of their assignments.
    users: BTreeMap<SecretName, BTreeMap<String, u64>>,
    is_vault_known: bool,
    /// The next requests, each with the revision of the assignments bucket to which it refers.
    next: Vec<(SecretName, u64)>,
}

/// The secrets among the values that a module reads.
fn names(wants: &BTreeSet<NeededValue>) -> impl Iterator<Item = &SecretName> {
    wants.iter().filter_map(|want| if let NeededValue::Vault(name) = want { Some(name) } else { None })
}

/// The name under which [`SeenVersions`] has the [`SecretContext::source_version`] of a secret for these groups.
fn source_name(name: &SecretName, groups: Option<&[String]>) -> String {
    format!("{name} for [{}]", groups.unwrap_or_default().join(" "))
}

impl Secrets {
    pub(super) fn new(seen_versions: SeenVersions) -> Self {
        Self {
            requests: SecretRequests::default(),
            seen_versions,
            values: BTreeMap::new(),
            outdated: BTreeSet::new(),
            contexts: SecretContexts::default(),
            users: BTreeMap::new(),
            is_vault_known: false,
            next: Vec::new(),
        }
    }

    pub(super) fn get(&self, name: &SecretName) -> ValueState {
        if self.outdated.contains(name) {
            return ValueState::Missing(MissingReason::Outdated);
        }
        self.values.get(name).cloned().unwrap_or(ValueState::Missing(MissingReason::NotLoaded))
    }

    pub(super) fn is_outdated(&self, name: &SecretName) -> bool {
        self.outdated.contains(name)
            || self.values.get(name) == Some(&ValueState::Missing(MissingReason::Outdated))
    }

    pub(super) fn used_versions(&self, name: &SecretName, groups: Option<&[String]>) -> UsedVersions {
        UsedVersions {
            answer: self.seen_versions.secret_version(&name.to_string()).unwrap_or_default(),
            source: self.seen_versions.secret_version(&source_name(name, groups)).unwrap_or_default(),
        }
    }

    /// Compares an answer about a module's secret with what this machine has used, and records the result.
    /// Returns true if the secret is outdated.
    fn note_if_outdated(
        &mut self,
        name: &SecretName,
        answer: &VaultReply,
        context: Option<&SecretContext>,
    ) -> bool {
        let version = match answer {
            VaultReply::Value(_, version) => Some(*version),
            VaultReply::Absent => None,
            VaultReply::Refused(_) => {
                self.outdated.remove(name);
                return false;
            }
            VaultReply::Unproven(_) | VaultReply::NoReply => return false,
        };

        let groups = context.and_then(|context| context.groups.as_deref());
        let source = context.and_then(|context| context.source_version);
        let used = self.used_versions(name, groups);

        let is_withheld = context.is_some_and(|context| context.is_lost);
        let is_older = version.is_some_and(|version| version < used.answer);
        let has_older_source = source.is_some_and(|source| source < used.source);
        if is_withheld || is_older || has_older_source {
            self.outdated.insert(name.clone());
            return true;
        }

        self.outdated.remove(name);
        if let Some((source, version)) = source.zip(version) {
            // `source` is capped, because only `version` is sealed with the value and known not to lie far in
            // the future.
            self.seen_versions.note_secret_version(&source_name(name, groups), source.min(version));
        }
        false
    }

    pub(super) fn has(&self, name: &SecretName) -> bool {
        matches!(self.values.get(name), Some(ValueState::Available(_)))
    }

    /// Changes what a module wants.
    pub(super) fn want(
        &mut self,
        now: Moment,
        module: &str,
        revision: u64,
        before: &BTreeSet<NeededValue>,
        after: &BTreeSet<NeededValue>,
    ) {
        for name in names(before) {
            if let Some(users) = self.users.get_mut(name) {
                users.remove(module);
            }
        }
        for name in names(after) {
            self.users.entry(name.clone()).or_default().insert(module.to_owned(), revision);
        }

        let mut unused = BTreeSet::new();
        for name in names(before) {
            if self.users.get(name).is_some_and(BTreeMap::is_empty) {
                self.users.remove(name);
                self.values.remove(name);
                unused.insert(name.clone());
            }
        }

        self.handle(now, SecretEvent::Unwant(unused));
        self.request(now, names(after).cloned().collect());
    }

    /// Requests these secrets, unless their values are known.
    fn request(&mut self, now: Moment, names: Vec<SecretName>) {
        if !self.is_vault_known {
            return;
        }

        let wanted = |name: &SecretName| {
            let revisions = self.users.get(name).into_iter().flat_map(BTreeMap::values);
            let revision = revisions.max().copied().unwrap_or_default();
            Wanted { revision, version: self.seen_versions.secret_version(&name.to_string()) }
        };
        let wants = names.iter().map(|name| (name.clone(), wanted(name))).collect();
        self.handle(now, SecretEvent::Want(wants));

        // `requests` may already have an answer that `handle` has dropped because no module used it then.
        for name in names {
            if let Some(found) = self.requests.known(&name) {
                self.values.entry(name).or_insert_with(|| found.clone());
            }
        }
    }

    pub(super) fn set_vault_known(&mut self, now: Moment, is_vault_known: bool) {
        let was_vault_known = std::mem::replace(&mut self.is_vault_known, is_vault_known);
        if !was_vault_known {
            self.request(now, self.users.keys().cloned().collect());
        }
    }

    /// Requests everything again, for a new decryption key. The known values stay in use meanwhile.
    fn start_over(&mut self, now: Moment) {
        self.requests = SecretRequests::default();
        self.next.clear();
        self.request(now, self.users.keys().cloned().collect());
    }

    /// Processes an event. Returns the secrets that have changed.
    fn handle(&mut self, now: Moment, event: SecretEvent) -> BTreeSet<SecretName> {
        let mut changed = BTreeSet::new();
        for effect in self.requests.handle(now, event) {
            match effect {
                SecretEffect::Ask(name, revision) => {
                    self.contexts.asked(&name);
                    self.next.push((name, revision));
                }
                SecretEffect::Tell(name, found) => {
                    if self.users.contains_key(&name) && self.should_replace(&name, &found) {
                        self.values.insert(name.clone(), found);
                        changed.insert(name);
                    }
                }
                SecretEffect::Older { name, version, held } => {
                    tracing::warn!(%name, version, held, "{OUTDATED}");
                }
                SecretEffect::Lost(name) => tracing::warn!(%name, "{OUTDATED}"),
                SecretEffect::Use(name, version) => {
                    self.seen_versions.note_secret_version(&name.to_string(), version);
                }
            }
        }
        changed
    }

    /// Whether `found` replaces what modules have. A known value stays until the vault has a better answer.
    /// `requests` has the same rule, but forgets its values when it starts over.
    fn should_replace(&self, name: &SecretName, found: &ValueState) -> bool {
        let is_no_answer = matches!(
            found,
            ValueState::Unproven(_) | ValueState::Missing(MissingReason::NoAnswer | MissingReason::Outdated)
        );

        match self.values.get(name) {
            Some(ValueState::Available(_)) if is_no_answer => false,
            known => known != Some(found),
        }
    }
}

impl NodeState {
    /// Takes the requests to send, each with the revision of the assignments bucket to which it refers.
    fn take_secret_requests(&mut self) -> Vec<(SecretName, u64)> {
        let mut requests = std::mem::take(&mut self.secrets.next);
        for (name, revision) in &mut requests {
            // A consumer's credential is named by the consumer's assignment, which may be newer than the
            // provider's. So the latest known revision is sent.
            if matches!(name, SecretName::Pair(_)) {
                *revision = self.revision.max(*revision);
            }
        }
        requests
    }

    /// Processes an event and wakes the modules that use the changed secrets.
    fn vault_event(&mut self, now: Moment, event: SecretEvent) {
        let changed = self.secrets.handle(now, event);
        self.wake_users(&changed);
    }

    fn wake_users(&self, changed: &BTreeSet<SecretName>) {
        let users = changed.iter().filter_map(|name| self.secrets.users.get(name)).flat_map(BTreeMap::keys);
        for module in users {
            self.wake_reader(
                module,
                |want| matches!(want, NeededValue::Vault(name) if changed.contains(name)),
            );
        }
    }
}

impl Node {
    pub(super) fn vault_event(&self, event: SecretEvent) {
        let now = self.timers.now();
        self.state().vault_event(now, event);
    }

    pub(super) fn vault_answered(
        &self,
        name: SecretName,
        answer: VaultReply,
        context: Option<SecretContext>,
    ) {
        self.metrics.asked(&answer);
        let now = self.timers.now();
        let mut state = self.state();

        let was_outdated = state.secrets.outdated.contains(&name);
        let is_own = matches!(name, SecretName::Own { .. });
        let is_lost = is_own && state.secrets.note_if_outdated(&name, &answer, context.as_ref());
        if state.secrets.outdated.contains(&name) != was_outdated {
            state.wake_users(&[name.clone()].into());
        }

        // Modules that wait for secrets that fit together must look again, even if only the context is new.
        if matches!(answer, VaultReply::Value(..) | VaultReply::Absent) {
            state.secrets.contexts.answered(&name, context);
            let users = state.secrets.users.get(&name).into_iter().flat_map(BTreeMap::keys);
            for reader in users.filter_map(|module| state.readers.get(module)) {
                reader.signals.input.notify_one();
            }
        }

        let event = if is_lost { SecretEvent::Lost(name) } else { SecretEvent::Answered(name, answer) };
        state.vault_event(now, event);
    }

    /// Asks for a secret although it has an answer. Returns false if an earlier request is still open.
    pub(super) fn request_secret_again(&self, name: &SecretName) -> bool {
        if self.state().secrets.requests.is_open(name) {
            return false;
        }

        self.vault_event(SecretEvent::Again(name.clone()));
        self.wake.vault.notify_one();
        true
    }
}

/// Requests secrets from the vault and follows its change notifications. Each start of this task uses a new
/// decryption key, which exists only in memory.
pub(super) async fn ask_vault(
    node: Arc<Node>,
    connection: BrokerConnection,
    key: SigningNkey,
) -> Result<(), TaskError> {
    let client = VaultClient::new(connection.clone(), key);
    let now = node.timers.now();
    node.state().secrets.start_over(now);

    let mut open = FuturesUnordered::new();
    let mut connects = connection.connects();

    // There is nothing to watch until the registry names a vault.
    let mut source: Option<VaultSource> = None;
    let mut watching: BoxFuture<'static, ()> = pending().boxed();
    let (_, mut changes) = mpsc::channel(QUEUE);

    loop {
        let (requests, due) = {
            let mut state = node.state();
            if state.vault() != source.as_ref() {
                source = state.vault().cloned();
                let (out, receiver) = mpsc::channel(QUEUE);
                changes = receiver;
                watching = match &source {
                    Some(source) => watch(connection.clone(), client.changes(source), out).boxed(),
                    None => pending().boxed(),
                };
            }
            (state.take_secret_requests(), state.secrets.requests.due())
        };
        for (name, revision) in requests {
            open.push(request(&node, &client, source.clone(), name, revision));
        }

        tokio::select! {
            () = node.wake.vault.notified() => {}
            () = &mut watching => return Err(TaskError::VaultWatchStopped),
            Some((name, answer, context)) = open.next() => node.vault_answered(name, answer, context),
            Some(event) = changes.recv() => handle_notification(&node, &event),
            _ = connects.changed() => node.vault_event(SecretEvent::Reconnected),
            () = node.timers.sleep_until(due) => node.vault_event(SecretEvent::Due),
        }
    }
}

fn handle_notification(node: &Node, event: &StreamEvent) {
    let StreamEvent::Entry(entry) = event else { return };

    if let Some((name, version)) = VaultClient::read_change(entry) {
        node.vault_event(SecretEvent::Changed(name, version));
    } else if entry.body.is_some() {
        tracing::warn!("ignoring an invalid change notification from the vault");
    }
}

async fn request(
    node: &Node,
    client: &VaultClient,
    source: Option<VaultSource>,
    name: SecretName,
    revision: u64,
) -> (SecretName, VaultReply, Option<SecretContext>) {
    let (answer, context) = match &source {
        Some(source) => client.ask_with_context(source, &name, revision, node.timers.now().wall).await,
        None => (VaultReply::NoReply, None),
    };
    (name, answer, context)
}

#[cfg(test)]
mod tests {

    use std::time::Duration;

    use quartermaster_kit::time::WallClock;
    use quartermaster_mesh_render::template::Value;

    use super::*;
    use crate::client::lookup::StoredValue;

    const NOW: Moment = Moment { mono: Duration::ZERO, wall: WallClock::from_seconds(0) };
    const A: &str = "own/forge/a";

    struct TestSecrets {
        secrets: Secrets,
        wants: BTreeMap<String, BTreeSet<NeededValue>>,
    }

    impl TestSecrets {
        fn new() -> Self {
            let mut secrets = Secrets::new(SeenVersions::open("/does/not/exist".into()));
            secrets.set_vault_known(NOW, true);
            Self { secrets, wants: BTreeMap::new() }
        }

        /// The module reads exactly these secrets. Returns the number of requests that this causes.
        fn want(&mut self, module: &str, names: &[&str], revision: u64) -> usize {
            let after = names.iter().map(|name| NeededValue::Vault(name.parse().unwrap())).collect();
            let before = self.wants.insert(module.to_owned(), after).unwrap_or_default();
            self.secrets.want(NOW, module, revision, &before, &self.wants[module]);
            self.requests()
        }

        fn requests(&mut self) -> usize {
            std::mem::take(&mut self.secrets.next).len()
        }

        /// Returns whether modules have to be woken.
        fn answer(&mut self, answer: VaultReply) -> bool {
            !self.secrets.handle(NOW, SecretEvent::Answered(A.parse().unwrap(), answer)).is_empty()
        }

        fn value(&mut self, value: &str, version: u64) -> bool {
            self.answer(VaultReply::Value(Value::bytes(value.as_bytes().to_vec()), version))
        }

        fn known(&self) -> String {
            match self.secrets.get(&A.parse().unwrap()) {
                ValueState::Available(StoredValue::Secret(value)) => {
                    String::from_utf8(value.as_bytes().to_vec()).unwrap()
                }
                ValueState::Missing(why) => why.name().to_owned(),
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn a_value_is_requested_once_for_all_modules() {
        let mut drive = TestSecrets::new();
        assert_eq!((drive.want("forge", &[A], 1), drive.known().as_str()), (1, "not-loaded"));
        assert!(drive.value("x", 1));
        assert_eq!((drive.want("blog", &[A], 2), drive.known().as_str()), (0, "x"));
        assert_eq!((drive.want("forge", &[], 1), drive.known().as_str()), (0, "x"));
    }

    #[test]
    fn an_answer_that_no_module_needs_any_more_is_not_used_later() {
        let mut drive = TestSecrets::new();
        drive.want("forge", &[A], 1);
        drive.want("forge", &[], 1);
        assert!(!drive.value("old", 1));
        assert_eq!((drive.want("forge", &[A], 2), drive.known().as_str()), (1, "not-loaded"));
        assert!(drive.value("new", 2));
        assert_eq!(drive.known(), "new");
    }

    #[test]
    fn an_unused_answer_that_is_older_than_an_announced_change_is_no_fallback() {
        let mut drive = TestSecrets::new();
        drive.want("forge", &[A], 1);
        drive.want("forge", &[], 1);
        drive.secrets.handle(NOW, SecretEvent::Changed(A.parse().unwrap(), 2));
        drive.value("old", 1);
        drive.want("forge", &[A], 2);
        drive.answer(VaultReply::NoReply);
        assert_eq!(drive.known(), "no-answer");
    }

    #[test]
    fn with_a_new_key_all_is_requested_again_and_known_values_serve_until_there_is_a_better_answer() {
        let mut drive = TestSecrets::new();
        drive.want("forge", &[A], 1);
        drive.value("x", 1);
        drive.secrets.start_over(NOW);
        assert_eq!((drive.requests(), drive.known().as_str()), (1, "x"));
        assert!(!drive.answer(VaultReply::NoReply));
        assert_eq!(drive.known(), "x");
        drive.secrets.start_over(NOW);
        assert!(drive.answer(VaultReply::Absent));
        assert_eq!(drive.known(), "absent");
    }

    #[test]
    fn nothing_is_requested_before_the_registry_says_where() {
        let mut drive = TestSecrets::new();
        drive.secrets.set_vault_known(NOW, false);
        assert_eq!(drive.want("forge", &[A], 1), 0);
        drive.secrets.set_vault_known(NOW, true);
        assert_eq!(drive.requests(), 1);
    }
}
