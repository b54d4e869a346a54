//! Reads and changes the state on the broker, and never goes back to an older one.
//!
//! The state is a small head, which is changed by compare-and-swap, and large, immutable *parts* that it
//! names by their digests: one for the groups and one for each module. A [`Snapshot`] has them all. Every
//! state that is read or written also goes into the copy on disk, from which it is written back if the broker
//! loses it.
//!
//! The head has the rollouts and the signed declaration: the list of the parts, and a serial number, a time
//! in milliseconds, above which the next assignments are numbered. New parts are stored before the head that
//! names them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use quartermaster_mesh_proto::accounts::kv_stream;
use quartermaster_mesh_proto::join::purpose;
use quartermaster_mesh_proto::key::{DECLARED, kv_subject};
use quartermaster_mesh_proto::message::{decode, encode};
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::plan::{Digest, Plan};
use serde::de::DeserializeOwned;

use super::copy::HEAD_FILE;
use super::linked::{align_linked, linked_group};
use super::part::Part;
use super::{
    Declaration, DeclaredState, Groups, Head, ModuleRevisions, ModuleRollout, ModuleRolloutState,
    ModuleRollouts, ModuleSetting, PartName, StateCopy,
};
use crate::broker::entries::{get, get_entry, put, serial_after, unpack};
use crate::broker::request::purge;
use crate::broker::{BrokerConnection, BrokerError};
use crate::error::MeshError;
use crate::logged::OrLog as _;
use crate::signer::SigningNkey;

/// The key of the head. Those of format 2 have at most three tokens.
const HEAD: &str = "state.of.the.mesh";
/// The directory with the parts in the copy.
const PARTS: &str = "parts";
/// Largest entry of a part, in bytes.
pub(super) const CHUNK: usize = 512 * 1024;
/// Attempts to read while others replace the parts.
const READ_TRIES: usize = 10;
/// Parts that are fetched and decoded at the same time.
const PARTS_AT_ONCE: usize = 4;

/// The digest of a module's part, its last rollout, and [`Head::restored`].
pub(crate) type ModuleVersion = (Option<String>, Option<(String, ModuleRolloutState)>, u64);

/// The state at one moment. It is empty if nothing was declared yet.
#[derive(Debug, Clone, Default)]
pub(crate) struct Snapshot {
    head: Option<Head>,
    declaration: Declaration,
    /// The revision of the head in its bucket.
    pub revision: u64,
    pub groups: Arc<Part<Groups>>,
    pub modules: BTreeMap<String, Arc<Part<ModuleRevisions>>>,
}

impl Snapshot {
    pub(crate) const fn exists(&self) -> bool {
        self.head.is_some()
    }

    /// When the state was last changed.
    pub(crate) fn changed_at_ms(&self) -> u64 {
        self.head.as_ref().map_or(0, |head| head.changed)
    }

    /// When the state was last written back into a broker that had lost it. A new value causes all machines'
    /// entries to be written again.
    pub(crate) fn written_back_at_ms(&self) -> u64 {
        self.head.as_ref().map_or(0, |head| head.restored)
    }

    /// Whether it was written back from a copy since its last declaration.
    pub(crate) fn is_written_back(&self) -> bool {
        self.written_back_at_ms() > self.declaration.serial
    }

    pub(crate) fn rollouts(&self, module: &str) -> ModuleRollouts {
        self.head.as_ref().and_then(|head| head.rollouts.get(module)).cloned().unwrap_or_default()
    }

    /// The rollouts of other modules that must end like the last one of this module.
    pub(crate) fn linked_rollouts(&self, module: &str) -> BTreeMap<&String, &ModuleRollout> {
        let mut group = self.head.as_ref().map_or_default(|head| linked_group(&head.rollouts, module));
        group.retain(|name, _| *name != module);
        group
    }

    /// Whether a module still has the revision from before its last rollout.
    pub(crate) fn has_base(&self, module: &str) -> bool {
        self.modules.get(module).is_some_and(|revisions| revisions.base.is_some())
    }

    /// The first of three serial numbers for the assignments of the next change: one each for the old
    /// revision, the new one, and a rollback.
    pub(crate) fn next_serial(&self) -> u64 {
        serial_after(self.declaration.serial)
    }

    /// The serial numbers of a module's latest changes, the oldest first. If an earlier release has stored the
    /// module, that of the whole declaration stands for them.
    pub(crate) fn changes_of(&self, module: &str) -> Vec<u64> {
        match self.modules.get(module) {
            None => Vec::new(),
            Some(part) if part.changes.is_empty() => vec![self.declaration.serial],
            Some(part) => part.changes.clone(),
        }
    }

    /// Changes whenever the entries of a module's machines may have to.
    pub(crate) fn version_of(&self, module: &str) -> ModuleVersion {
        let rollout = self.rollouts(module).last.map(|last| (last.id, last.state));
        (
            self.declaration.modules.get(module).map(|name| name.sha256.clone()),
            rollout,
            self.written_back_at_ms(),
        )
    }

    /// What is declared. A change that was rolled back no longer is.
    pub(crate) fn declared(&self) -> DeclaredState {
        let mut declared = DeclaredState { groups: self.groups.value.clone(), values: BTreeMap::new() };

        for (name, module) in &self.modules {
            for (setting, values) in &module.revision(self.rollouts(name).declared_role()).values {
                // A rollback brings back the groups that were removed with its rollout.
                for (target, group) in &module.former_groups {
                    if values.contains_key(target) {
                        declared.groups.entry(target.clone()).or_insert_with(|| group.clone());
                    }
                }

                let values = values.iter().map(|(target, id)| (target.clone(), module.text(*id).to_owned()));
                declared.values.insert(ModuleSetting::new(name, setting), values.collect());
            }
        }

        declared
    }

    /// The machines that have one of these modules, or had its assignment.
    pub(crate) fn machines_of(&self, modules: &BTreeSet<String>) -> BTreeSet<String> {
        let declared = modules.iter().filter_map(|module| self.modules.get(module));
        let machines: BTreeSet<_> = declared.flat_map(|module| module.machines()).collect();
        machines.into_iter().cloned().collect()
    }

    pub(crate) fn needs_vault(&self) -> bool {
        self.modules.values().any(|module| module.plans().values().any(Plan::needs_vault))
    }

    /// Fails if the module has a plan that this version can't read.
    pub(crate) fn check_readable(&self, module: &str) -> Result<(), MeshError> {
        self.modules.get(module).map_or(Ok(()), |part| part.check_readable(module))
    }

    /// Fails if any module has such a plan.
    pub(crate) fn check_all_readable(&self) -> Result<(), MeshError> {
        self.modules.keys().try_for_each(|module| self.check_readable(module))
    }

    fn recency(&self) -> StateRecency {
        self.head.as_ref().map_or(StateRecency::Missing, |head| StateRecency::of(head, &self.declaration))
    }

    fn parts(&self) -> impl Iterator<Item = (&PartName, &[u8])> {
        let modules = self.modules.values().map(|part| (&part.name, &part.bytes));
        let parts = modules.chain([(&self.groups.name, &self.groups.bytes)]);
        parts.filter_map(|(name, bytes)| Some((name.as_ref()?, bytes.as_slice())))
    }

    fn has_part(&self, sha256: &str) -> bool {
        self.parts().any(|(name, _)| name.sha256 == sha256)
    }
}

/// Orders states: the newer of two is the greater. The fields are compared in this order. `number` counts the
/// declarations, so the longer history wins. `changed` also rises when only a rollout has moved on.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum StateRecency {
    Missing,
    Declared { number: u64, serial: u64, changed: u64 },
}

impl StateRecency {
    const fn of(head: &Head, declaration: &Declaration) -> Self {
        Self::Declared { number: declaration.number, serial: declaration.serial, changed: head.changed }
    }
}

/// A head with its declaration, whose signature was checked.
struct VerifiedHead {
    head: Head,
    declaration: Declaration,
}

impl VerifiedHead {
    const fn recency(&self) -> StateRecency {
        StateRecency::of(&self.head, &self.declaration)
    }
}

#[derive(Debug)]
pub(crate) struct StateStore {
    pub(super) connection: BrokerConnection,
    /// The controller's public key, with which the declaration must be signed.
    pub pin: PublicNkey,
    pub copy: StateCopy,
    latest: Mutex<Arc<Snapshot>>,
}

impl StateStore {
    /// `connection` must use the state's account.
    pub(crate) fn new(connection: BrokerConnection, pin: PublicNkey, copy: StateCopy) -> Self {
        Self { connection, pin, copy, latest: Mutex::default() }
    }

    /// The newest state that was read or written.
    pub(crate) fn latest(&self) -> Arc<Snapshot> {
        Arc::clone(&self.latest.lock())
    }

    fn verified(&self, bytes: &[u8]) -> Result<VerifiedHead, MeshError> {
        let head: Head = decode(bytes)?;

        match head.declaration.open(&[self.pin], purpose::DECLARE) {
            Ok(declaration) => Ok(VerifiedHead { head, declaration }),
            Err(why) => Err(MeshError::refused(format!(
                "the declared state on the broker is not valid: {why}; start `quartermaster-mesh serve`, \
                 which restores it from a local copy"
            ))),
        }
    }

    /// Reads the state. If the broker has an older one than this program or its copy, that is written back,
    /// unless the copy is read-only.
    pub(crate) async fn load(&self) -> Result<Arc<Snapshot>, MeshError> {
        for _ in 1..READ_TRIES {
            match self.load_once().await {
                Err(MeshError::Changed(_)) => {}
                loaded => return loaded,
            }
        }
        self.load_once().await
    }

    async fn load_once(&self) -> Result<Arc<Snapshot>, MeshError> {
        // Our own head is read before the broker's, so that a change in between doesn't look like a loss.
        let latest = self.latest();
        let known = self.known_head(&latest);

        let (value, revision) = match get_entry(&self.connection, DECLARED, HEAD).await? {
            Some(entry) => (entry.value.map(Vec::from), entry.revision),
            None => (None, 0),
        };
        let is_unchanged = latest.revision == revision
            && latest.head.as_ref().map(encode) == value
            && known.is_some() == value.is_some();
        if is_unchanged {
            return Ok(latest);
        }

        // An invalid head is only an error if there is none to replace it with.
        let found = value.as_deref().map(|value| self.verified(value)).transpose();
        let found_recency = match &found {
            Ok(Some(found)) => found.recency(),
            Ok(None) | Err(_) => StateRecency::Missing,
        };

        if let Some(known) = known
            && known.recency() > found_recency
        {
            let from_copy = self.with_parts(known.head, known.declaration, revision, &latest).await?;
            if self.copy.is_read_only() {
                return Ok(self.use_copy_without_write_back(from_copy, &latest));
            }
            return self.write_back(from_copy).await;
        }

        let Some(VerifiedHead { head, declaration }) = found? else {
            return Ok(Arc::new(Snapshot { revision, ..Snapshot::default() }));
        };
        let snapshot = self.with_parts(head, declaration, revision, &latest).await?;
        Ok(self.remember(snapshot))
    }

    /// The head in memory, or else the one in the copy.
    fn known_head(&self, latest: &Snapshot) -> Option<VerifiedHead> {
        match &latest.head {
            Some(head) => Some(VerifiedHead { head: head.clone(), declaration: latest.declaration.clone() }),
            None => self.verified(&self.copy.read(HEAD_FILE)?).or_log("read the copy of the state"),
        }
    }

    fn use_copy_without_write_back(&self, mut from_copy: Snapshot, latest: &Snapshot) -> Arc<Snapshot> {
        let has_warned = latest.exists() && latest.revision == from_copy.revision;
        if !has_warned {
            tracing::warn!(
                component = "mesh",
                "the broker has lost the newest declared state, so a local copy is shown: start \
                 `quartermaster-mesh serve` to restore it"
            );
        }

        // This makes the state count as just written back, so that `export` waits for `serve`. The broker may
        // have lost the list of joined machines too, and `serve` has a copy of that.
        if let Some(head) = &mut from_copy.head {
            head.restored = serial_after(head.restored);
        }
        self.remember(from_copy)
    }

    /// Gives the broker a state that it has lost, with all its parts.
    async fn write_back(&self, from_copy: Snapshot) -> Result<Arc<Snapshot>, MeshError> {
        tracing::warn!(
            component = "mesh",
            "the broker has lost the newest declared state; restoring it from the local copy"
        );

        // Its recency stays the same, so that a program with a newer copy still replaces it.
        let restored = serial_after(from_copy.written_back_at_ms());
        let on_broker = Snapshot { revision: from_copy.revision, ..Snapshot::default() };
        self.write(&on_broker, from_copy, |head| head.restored = restored).await
    }

    async fn with_parts(
        &self,
        head: Head,
        declaration: Declaration,
        revision: u64,
        known: &Snapshot,
    ) -> Result<Snapshot, MeshError> {
        let groups = match &declaration.groups {
            Some(name) => self.part(name, Some(&known.groups), None, |_, _| {}).await?,
            None => Arc::default(),
        };

        let mut parts = Vec::new();
        for (module, name) in &declaration.modules {
            let settled = head.rollouts.get(module).and_then(|rollouts| rollouts.settled);
            parts.push(self.part(name, known.modules.get(module), settled, ModuleRevisions::settle));
        }
        let parts: Vec<_> = stream::iter(parts).buffered(PARTS_AT_ONCE).try_collect().await?;
        let modules = declaration.modules.keys().cloned().zip(parts).collect();

        Ok(Snapshot { head: Some(head), declaration, revision, groups, modules })
    }

    /// Gets a part from memory, from the copy, or else from the broker. If `settled` is set, `settle` drops
    /// the revision that machines no longer have.
    async fn part<T: DeserializeOwned + Send + 'static>(
        &self,
        name: &PartName,
        known: Option<&Arc<Part<T>>>,
        settled: Option<bool>,
        settle: fn(&mut T, bool),
    ) -> Result<Arc<Part<T>>, MeshError> {
        let known = known.filter(|known| known.name.as_ref() == Some(name));
        if let Some(known) = known.filter(|known| known.settled == settled) {
            return Ok(Arc::clone(known));
        }

        let what = format!("the part {} of the declared state", name.sha256);
        let copied = || self.copy.read_checked(PARTS, &name.sha256);
        let mut bytes = known.map(|known| known.bytes.clone()).or_else(copied).unwrap_or_default();
        if bytes.is_empty() {
            for chunk in 0..name.chunks {
                let (value, _) = get(&self.connection, DECLARED, &part_key(name, &chunk.to_string())).await?;
                bytes.extend(value.unwrap_or_default());
            }

            // A writer deletes the parts that it has replaced, so the head must be read again.
            if Digest::of(&bytes).hex() != name.sha256 {
                return Err(MeshError::Changed(what));
            }
        }

        let name_of_part = what.clone();
        let decode = move || unpack::<(u64, T)>(&bytes, &name_of_part).map(|(_, value)| (bytes, value));
        let decoded = tokio::task::spawn_blocking(decode).await;
        let (bytes, mut value) =
            decoded.map_err(|error| BrokerError::Damaged { what, source: error.into() })??;

        if let Some(is_rolled_back) = settled {
            settle(&mut value, is_rolled_back);
        }
        Ok(Arc::new(Part::stored(name.clone(), bytes, settled, value)))
    }

    /// Keeps a state in memory and in the copy, unless they have a newer one.
    fn remember(&self, snapshot: Snapshot) -> Arc<Snapshot> {
        let snapshot = Arc::new(snapshot);

        let mut latest = self.latest.lock();
        if snapshot.recency() >= latest.recency() {
            *latest = Arc::clone(&snapshot);
        }
        drop(latest);

        self.save_to_copy(&snapshot);
        snapshot
    }

    fn save_to_copy(&self, snapshot: &Snapshot) {
        for (name, bytes) in snapshot.parts() {
            let file = format!("{PARTS}/{}", name.sha256);
            if !self.copy.has(&file) {
                self.copy.write(&file, bytes, || true);
            }
        }

        // The closure runs while the directory is locked, so no other program can store a newer head
        // meanwhile.
        self.copy.write(HEAD_FILE, &encode(&snapshot.head), || {
            let copied = self.copy.read(HEAD_FILE).and_then(|bytes| self.verified(&bytes).ok());
            let is_newer = snapshot.recency() > copied.map_or(StateRecency::Missing, |head| head.recency());
            if is_newer {
                self.copy.sweep(PARTS, |sha256| snapshot.has_part(sha256));
            }
            is_newer
        });
    }

    /// Stores the new parts and then the head, unless that is no longer the one of `before`.
    async fn write(
        &self,
        before: &Snapshot,
        mut after: Snapshot,
        change: impl FnOnce(&mut Head),
    ) -> Result<Arc<Snapshot>, MeshError> {
        let Some(mut head) = after.head.take() else { return Err(MeshError::NotConverted) };
        change(&mut head);
        // `change` may have settled a rollout, so the module's part in memory must be settled too.
        after = self.with_parts(head, after.declaration.clone(), 0, &after).await?;

        for (name, bytes) in after.parts().filter(|(name, _)| !before.has_part(&name.sha256)) {
            for (number, chunk) in bytes.chunks(CHUNK).enumerate() {
                put(
                    &self.connection,
                    DECLARED,
                    &part_key(name, &number.to_string()),
                    chunk.to_vec(),
                    None,
                    None,
                )
                .await?;
            }
        }

        after.revision =
            put(&self.connection, DECLARED, HEAD, encode(&after.head), None, Some(before.revision)).await?;

        let after = self.remember(after);
        self.delete_parts(before, &after).await;
        Ok(after)
    }

    /// Deletes the parts of `unused` that `used` doesn't have. A failure only wastes space.
    async fn delete_parts(&self, unused: &Snapshot, used: &Snapshot) {
        for (name, _) in unused.parts().filter(|(name, _)| !used.has_part(&name.sha256)) {
            purge(&self.connection, &kv_stream(DECLARED), kv_subject(DECLARED, &part_key(name, "*")))
                .await
                .or_log("delete an unused part of the declared state");
        }
    }

    /// Signs and stores a declaration that differs from `before` in these groups and modules. `serial` is the
    /// highest one in use.
    pub(crate) async fn declare(
        &self,
        before: &Snapshot,
        signer: &SigningNkey,
        serial: u64,
        groups: &Groups,
        modules: BTreeMap<String, (ModuleRevisions, ModuleRollouts)>,
    ) -> Result<Arc<Snapshot>, MeshError> {
        let mut after = before.clone();
        if before.groups.value != *groups {
            after.groups = Arc::new(Part::new(groups.clone()));
        }

        let mut rollouts = before.head.as_ref().map_or_default(|head| head.rollouts.clone());
        for (name, (module, its_rollouts)) in modules {
            after.modules.insert(name.clone(), Arc::new(Part::new(module)));
            if its_rollouts.last.is_some() {
                // The new part was made from the settled value, so readers have nothing left to drop.
                rollouts.insert(name, ModuleRollouts { settled: None, ..its_rollouts });
            }
        }

        align_linked(&mut rollouts, |module| after.has_base(module));

        let names =
            after.modules.iter().filter_map(|(module, part)| Some((module.clone(), part.name.clone()?)));
        after.declaration = Declaration {
            number: before.declaration.number + 1,
            serial,
            groups: after.groups.name.clone(),
            modules: names.collect(),
        };

        let declaration = signer.sign_record(purpose::DECLARE, &after.declaration);
        let changed = serial_after(before.changed_at_ms());
        // A declaration that starts from nothing must not look like one that machines have seen. Read as a
        // time, the random number is in 1970, so the state doesn't count as written back.
        let restored =
            if before.exists() { before.written_back_at_ms() } else { rand::random::<u32>().into() };
        after.head = Some(Head { declaration, changed, restored, rollouts });

        let written = self.write(before, after.clone(), |_| {}).await;
        if matches!(written, Err(MeshError::Changed(_))) {
            self.delete_parts(&after, before).await;
        }
        written
    }

    /// Changes the rollouts of a module, which linked rollouts follow, and returns the state afterwards. `change`
    /// is repeated if others change it meanwhile.
    pub(crate) async fn update_rollouts(
        &self,
        module: &str,
        change: impl Fn(&mut ModuleRollouts, &ModuleRevisions) -> Result<(), MeshError>,
    ) -> Result<Arc<Snapshot>, MeshError> {
        loop {
            let before = self.load().await?;
            let mut rollouts = before.rollouts(module);
            let revisions = before.modules.get(module).cloned().unwrap_or_default();

            change(&mut rollouts, &revisions)?;
            if rollouts == before.rollouts(module) {
                return Ok(before);
            }

            let insert = |head: &mut Head| {
                head.changed = serial_after(head.changed);
                head.rollouts.insert(module.to_owned(), rollouts);
                align_linked(&mut head.rollouts, |module| before.has_base(module));
            };
            match self.write(&before, Snapshot::clone(&before), insert).await {
                Err(MeshError::Changed(_)) => {}
                written => return written,
            }
        }
    }
}

fn part_key(name: &PartName, chunk: &str) -> String {
    format!("state.part.{}.{chunk}", name.sha256)
}
