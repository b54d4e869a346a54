//! What operators declare for groups and machines, and how a change becomes assignments and config values of single machines.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use quartermaster_runtime::suggest::{hint, near};
use serde::{Deserialize, Serialize};

use crate::bus::Bus;
use crate::bus::entries::{BucketEntry, EntryWrite, read_entries, save, serial_after};
use crate::bus::login::Connections;
use crate::error::MeshError;
use crate::rollout::{Change, ModuleRollout};
use crate::signer::SigningNkey;
use crate::wire::message::{decode, encode};
use crate::wire::misdirected::is_broker_answer;
use crate::wire::nkey::PublicNkey;
use crate::wire::plan::{Assignment, read_assignment};
use crate::wire::rollout::RolloutPolicy;
use crate::wire::{FieldError, esc, key, unesc};

/// The group of all machines that are in any group or have a value of their own.
pub(super) const ALL: &str = "@all";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineGroup {
    /// If several groups of a machine have a value, the highest priority wins, then the first name.
    pub priority: i32,
    pub machines: BTreeSet<String>,
}

/// The assignment of a module, or one of its config values.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ModuleSetting {
    pub module: String,
    /// The name of the config value.
    pub config: Option<String>,
}

impl ModuleSetting {
    pub(crate) const fn bucket(&self) -> &'static str {
        if self.config.is_some() { key::CONFIG } else { key::ASSIGNMENTS }
    }

    pub(crate) fn key(&self, target: &str) -> Result<String, FieldError> {
        match &self.config {
            Some(name) => key::config_key(target, &self.module, name),
            None => key::module_key(target, &self.module),
        }
    }
}

/// What operators have declared. A *target* is the name of a machine, or that of a group with its `@`.
#[derive(Debug, Clone, Default)]
pub struct DeclaredState {
    pub groups: BTreeMap<String, MachineGroup>,
    /// JSON by setting and target.
    pub values: BTreeMap<ModuleSetting, BTreeMap<String, String>>,
    /// Serial number and revision by key in the bucket.
    pub(super) versions: BTreeMap<String, (u64, u64)>,
}

impl DeclaredState {
    /// The groups in their order of precedence.
    pub(crate) fn ordered_groups(&self) -> Vec<(&String, &MachineGroup)> {
        let mut groups: Vec<_> = self.groups.iter().collect();
        groups.sort_by_key(|(name, group)| (*name == ALL, std::cmp::Reverse(group.priority)));
        groups
    }

    pub fn machines(&self, target: &str) -> BTreeSet<String> {
        if target == ALL {
            let single =
                self.values.values().flat_map(BTreeMap::keys).filter(|target| !target.starts_with('@'));
            self.groups.values().flat_map(|group| &group.machines).chain(single).cloned().collect()
        } else if target.starts_with('@') {
            self.groups.get(target).map(|group| group.machines.clone()).unwrap_or_default()
        } else {
            BTreeSet::from([target.to_owned()])
        }
    }

    /// The targets that apply to a machine, the most specific first.
    pub fn targets<'a>(&'a self, node: &'a str) -> Vec<&'a str> {
        let groups = self.ordered_groups().into_iter().filter(|(_, group)| group.machines.contains(node));
        let mut targets: Vec<&str> =
            std::iter::once(node).chain(groups.map(|(name, _)| name.as_str())).collect();
        let is_known = targets.len() > 1 || self.values.values().any(|values| values.contains_key(node));
        if is_known && !targets.contains(&ALL) {
            targets.push(ALL);
        }
        targets
    }

    /// The targets that have a value for a setting, with their values. The first one counts; nothing is merged.
    pub fn sources<'a>(
        &'a self,
        targets: &'a [&'a str],
        setting: &ModuleSetting,
    ) -> impl Iterator<Item = (&'a str, &'a str)> + use<'a> {
        let values = self.values.get(setting);
        targets.iter().filter_map(move |target| Some((*target, values?.get(*target)?.as_str())))
    }
}

/// Number of concurrent writes.
const WRITES: usize = 64;

/// A change of what is declared for a target.
pub(crate) enum Edit {
    /// `None` removes the value.
    Value(ModuleSetting, Option<String>),
    Group(MachineGroup),
}

#[derive(Default)]
pub(crate) struct DeclareResult {
    /// The machines that were changed at once.
    pub(crate) changed: BTreeSet<String>,
    pub(crate) rollouts: Vec<ModuleRollout>,
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

impl DeclaredState {
    /// Reads the bucket. Its keys are `<target>`, `<target>.<module>` and `<target>.<module>.<config>`. Entries are signed, because
    /// assignments are signed from them.
    pub async fn load(state: &Bus, controller: &PublicNkey) -> Result<Self, MeshError> {
        let mut declared = Self::default();
        for row in read_entries(state, key::DECLARED, ">").await? {
            let serial = row.serial(controller).map_err(|error| {
                let entry = format!("{} in {}", row.key, key::DECLARED);
                MeshError::refused(format!("{entry}: {error}; restore the broker's store from a backup"))
            })?;
            declared.versions.insert(row.key.clone(), (serial, row.revision));
            let mut parts = row.key.split('.').map_while(unesc);
            let (Some(value), Some(target)) = (&row.value, parts.next()) else { continue };
            let edit = match parts.next() {
                Some(module) => {
                    Edit::Value(ModuleSetting { module, config: parts.next() }, Some(text(value)))
                }
                None => Edit::Group(decode(value)?),
            };
            declared.edit(&target, &edit);
        }
        Ok(declared)
    }

    /// Fails if an entry is missing or older than the last time, according to this file. Otherwise, updates the file.
    pub(crate) fn check_versions(&self, file: &Path) -> Result<(), MeshError> {
        let known: BTreeMap<String, u64> = match std::fs::read(file) {
            Ok(text) => serde_json::from_slice(&text).map_err(|_| MeshError::Settings(file.to_owned()))?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => BTreeMap::new(),
            Err(error) => return Err(MeshError::read(file)(error)),
        };
        let serials: BTreeMap<_, _> = self.versions.iter().map(|(key, (serial, _))| (key, serial)).collect();
        if let Some((key, _)) = known.iter().find(|(key, serial)| serials.get(key) < Some(serial)) {
            return Err(MeshError::refused(format!(
                "the broker has an old version of {}: if it was restored from a backup, delete {} and repeat the later changes",
                key.replace("=40", "@"),
                file.display()
            )));
        }
        crate::files::replace(file, &encode(&serials)).map_err(MeshError::write(file))
    }

    /// Applies an edit. Returns the old and the new value of its entry in the bucket.
    fn edit(&mut self, target: &str, edit: &Edit) -> [Option<String>; 2] {
        match edit {
            Edit::Value(setting, value) => {
                let values = self.values.entry(setting.clone()).or_default();
                let old = values.remove(target);
                values.extend(value.clone().map(|value| (target.to_owned(), value)));
                [old, value.clone()]
            }
            Edit::Group(group) => {
                let old = self.groups.remove(target);
                if !group.machines.is_empty()
                    || self.values.values().any(|values| values.contains_key(target))
                {
                    self.groups.insert(target.to_owned(), group.clone());
                }
                [old.as_ref(), self.groups.get(target)].map(|group| group.map(|group| text(&encode(group))))
            }
        }
    }

    fn assignment(&self, node: &str, module: &str) -> Result<Option<Assignment>, MeshError> {
        let (targets, setting) =
            (self.targets(node), ModuleSetting { module: module.to_owned(), config: None });
        let Some((target, value)) = self.sources(&targets, &setting).next() else { return Ok(None) };
        let (assignment, _) = read_assignment(&setting.key(target)?, value.as_bytes())?;
        Ok(Some(Assignment { node: node.to_owned(), ..assignment }))
    }

    /// The entry that a machine has to get.
    fn resolve(&self, node: &str, setting: &ModuleSetting) -> Result<Option<String>, MeshError> {
        if setting.config.is_none() {
            return Ok(self.assignment(node, &setting.module)?.map(|assignment| text(&assignment.encode())));
        }
        Ok(self.sources(&self.targets(node), setting).next().map(|(_, value)| value.to_owned()))
    }
}

/// Applies an edit to the machines that it concerns: in a rollout where their module has a policy, unless `at_once` is set. The
/// edit itself is stored last, so a command that was interrupted can be repeated. One that changes nothing writes nothing, unless `at_once` is set.
pub(crate) async fn declare(
    connections: &Connections,
    signer: &SigningNkey,
    before: &DeclaredState,
    target: &str,
    edit: &Edit,
    at_once: bool,
) -> Result<DeclareResult, MeshError> {
    let mut after = before.clone();
    let [old, new] = after.edit(target, edit);
    let (own_key, edited) = match edit {
        Edit::Value(_, Some(_))
            if target.starts_with('@') && target != ALL && !before.groups.contains_key(target) =>
        {
            let like = hint(near(target, before.groups.keys().map(String::as_str)));
            return Err(MeshError::refused(format!(
                "there is no group {target}: create it with `quartermaster-mesh group add`{like}"
            )));
        }
        Edit::Value(setting, _) => (setting.key(target)?, Some(setting)),
        Edit::Group(_) => (esc(target), None),
    };
    let (serial, revision) = before.versions.get(&own_key).copied().unwrap_or_default();
    let is_repeated = old == new && !at_once;
    let own = change(key::DECLARED, &own_key, [old, new], Some((signer, serial)));

    let mut immediate = Vec::new();
    let mut staged: BTreeMap<&str, (RolloutPolicy, BTreeMap<String, Vec<Change>>)> = BTreeMap::new();
    let mut result = DeclareResult::default();
    let affected = affected(before, &after, target, edited);
    // Backwards, so that a module's config values are written before its assignment.
    for (setting, nodes) in affected.iter().rev() {
        let current = current_entries(&connections.mesh, setting, nodes).await?;
        for node in nodes {
            let (key, new) = (setting.key(node)?, after.resolve(node, setting)?);
            let stored = current.get(&key).and_then(|row| verified(row, setting, &signer.public()));
            if is_repeated && stored.as_ref().is_some_and(|(old, _)| *old == new) {
                continue;
            }
            let (old, serial) = match stored {
                Some(found) => found,
                None => (before.resolve(node, setting)?, 0),
            };
            let is_same = old == new;
            let policy =
                if at_once || is_same { None } else { policy_of(before, &after, node, &setting.module)? };
            let signing = setting.config.is_none().then_some((signer, serial));
            let change = change(setting.bucket(), &key, [old, new], signing);
            if let Some(policy) = policy {
                let (strictest, changes) =
                    staged.entry(&setting.module).or_insert_with(|| (policy.clone(), BTreeMap::new()));
                if policy.max_parallel.of(nodes.len()) < strictest.max_parallel.of(nodes.len()) {
                    *strictest = policy;
                }
                changes.entry(node.clone()).or_default().push(change);
            } else {
                result.changed.insert(node.clone());
                immediate.push((change, is_same));
            }
        }
    }

    if is_repeated && immediate.is_empty() && staged.is_empty() {
        return Ok(result);
    }
    for module in affected.keys().map(|setting| &setting.module).collect::<BTreeSet<_>>() {
        ModuleRollout::supersede(&connections.state, module).await?;
    }
    let writes = stream::iter(&immediate).map(|(change, _)| change.apply.write(&connections.mesh, None));
    writes.buffered(WRITES).try_collect::<Vec<_>>().await?;
    for (module, (policy, changes)) in staged {
        let what = match edited {
            Some(ModuleSetting { config: Some(name), .. }) => format!("config {name} of {target}"),
            Some(_) => format!("assignment of {target}"),
            None => format!("members of {target}"),
        };
        let mut rollout = ModuleRollout::new(module, what, policy, changes.len());
        // A group may have changed other modules as well, so it stays as it is.
        if edited.is_some() {
            rollout.declared = Some(own.clone());
            for (number, (change, _)) in immediate.iter().filter(|(_, is_same)| !is_same).enumerate() {
                let key = rollout.unstaged_key(&number.to_string());
                save(&connections.state, key::ROLLOUTS, &key, &change.undo, None).await?;
            }
        }
        result.rollouts.push(rollout.start(&connections.state, changes).await?);
    }
    own.apply.write(&connections.state, Some(revision)).await.map(|_| result)
}

/// The machines whose value of each setting changes. Those that get the `edited` one are always included.
fn affected<'a>(
    before: &DeclaredState,
    after: &'a DeclaredState,
    target: &str,
    edited: Option<&ModuleSetting>,
) -> BTreeMap<&'a ModuleSetting, Vec<String>> {
    let mut affected: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for node in before.machines(target).union(&after.machines(target)) {
        let (old_targets, new_targets) = (before.targets(node), after.targets(node));
        for setting in after.values.keys() {
            let (old, new) =
                (before.sources(&old_targets, setting).next(), after.sources(&new_targets, setting).next());
            if old != new || edited == Some(setting) && new.is_none_or(|(source, _)| source == target) {
                affected.entry(setting).or_default().push(node.clone());
            }
        }
    }
    affected
}

/// The policy for a change on a machine: that of the new plan, or else of the old one.
/// There is none if it gets the module for the first time, or loses it.
fn policy_of(
    before: &DeclaredState,
    after: &DeclaredState,
    node: &str,
    module: &str,
) -> Result<Option<RolloutPolicy>, MeshError> {
    let both = before.assignment(node, module)?.zip(after.assignment(node, module)?);
    Ok(both.and_then(|(old, new)| [new, old].iter().find_map(|one| one.plan()?.contents.rollout.clone())))
}

async fn current_entries(
    bus: &Bus,
    setting: &ModuleSetting,
    nodes: &[String],
) -> Result<BTreeMap<String, BucketEntry>, MeshError> {
    let keys = match nodes {
        [only] => setting.key(only)?,
        _ => setting.key("_")?.replacen('_', "*", 1),
    };
    let rows = read_entries(bus, setting.bucket(), &keys).await?;
    Ok(rows.into_iter().map(|row| (row.key.clone(), row)).collect())
}

/// The value and the serial number of an entry; `None` if machines ignore it. Such a value must not be signed for a rollback.
fn verified(
    row: &BucketEntry,
    setting: &ModuleSetting,
    controller: &PublicNkey,
) -> Option<(Option<String>, u64)> {
    let serial = if setting.config.is_none() { row.serial(controller).ok()? } else { 0 };
    (!row.value.as_deref().is_some_and(is_broker_answer)).then(|| (row.value.as_deref().map(text), serial))
}

/// Signs a change and its reverse, which has the higher serial number. `last` is that of the current entry.
fn change(
    bucket: &str,
    key: &str,
    [old, new]: [Option<String>; 2],
    last: Option<(&SigningNkey, u64)>,
) -> Change {
    // Also higher than the reverse of the current entry.
    let signing = last.map(|(signer, last)| (signer, serial_after(last + 1)));
    Change {
        apply: EntryWrite::new(bucket, key, new, signing),
        undo: EntryWrite::new(bucket, key, old, signing.map(|(signer, serial)| (signer, serial + 1))),
    }
}
