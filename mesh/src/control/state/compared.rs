//! Finds the machines whose entries a new version of a module changes. It needs no broker.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::part::Part;
use super::{ModuleRevisions, ModuleVersion, RevisionRole, Snapshot};

/// A version of a module with which the entries of all machines have agreed.
#[derive(Debug)]
pub(crate) struct ComparedModule {
    version: ModuleVersion,
    revisions: Arc<Part<ModuleRevisions>>,
}

impl ComparedModule {
    pub(crate) fn of(snapshot: &Snapshot, module: &str) -> Option<Self> {
        let revisions = Arc::clone(snapshot.modules.get(module)?);
        Some(Self { version: snapshot.version_of(module), revisions })
    }

    /// The machines that have other entries in a later state, with the settings that they had until then.
    /// `None` if all may have.
    pub(crate) fn changes(
        &self,
        later: &Snapshot,
        module: &str,
    ) -> Option<BTreeMap<String, BTreeSet<String>>> {
        let version = later.version_of(module);
        if version == self.version {
            return Some(BTreeMap::new());
        }

        let (_, rollout, written_back_at) = &version;
        let (_, earlier_rollout, earlier_written_back_at) = &self.version;
        if rollout != earlier_rollout || written_back_at != earlier_written_back_at {
            return None;
        }

        let settings = |node: &str| self.revisions.settings_of(node).into_iter().map(str::to_owned).collect();
        let changed = changed_machines(&self.revisions, later.modules.get(module)?)?;
        Some(changed.into_iter().map(|node| (node.clone(), settings(node))).collect())
    }
}

/// `None` if the batch has changed, which is in the manifest of every machine.
fn changed_machines<'a>(old: &'a ModuleRevisions, new: &'a ModuleRevisions) -> Option<BTreeSet<&'a String>> {
    let roles =
        [RevisionRole::Before, RevisionRole::Target].map(|role| (old.revision(role), new.revision(role)));
    if roles.iter().any(|(old, new)| old.batch != new.batch) {
        return None;
    }

    let is_changed = |node: &&String| {
        roles.iter().any(|(old, new)| old.machines.get(*node) != new.machines.get(*node))
            || old.signatures.get(*node) != new.signatures.get(*node)
            || old.at_once.get(*node) != new.at_once.get(*node)
    };
    Some(old.machines().into_iter().chain(new.machines()).filter(is_changed).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn module(machines: &str, signatures: &str) -> ModuleRevisions {
        let text = format!(
            r#"{{"texts":{{}},"target":{{"values":{{}},"machines":{{{machines}}}}},"base":null,
                "signatures":{{{signatures}}},"earlier":[],"at_once":{{}},"former_groups":{{}}}}"#
        );
        serde_json::from_str(&text).unwrap()
    }

    #[test]
    fn only_machines_with_other_inputs_or_signatures_are_changed() {
        let old = module(
            r#""same":{"":1},"edited":{"":1,"port":2},"gone":{"port":2},"signed":{"":1}"#,
            r#""signed":{"serial":1,"target":"x"}"#,
        );
        let new = module(
            r#""same":{"":1},"edited":{"":1,"port":3},"new":{"":1},"signed":{"":1}"#,
            r#""signed":{"serial":4,"target":"y"}"#,
        );

        let changed = changed_machines(&old, &new).unwrap();
        assert_eq!(Vec::from_iter(changed), ["edited", "gone", "new", "signed"]);
    }
}
