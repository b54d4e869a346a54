//! Records what the last `apply` of each module found in its directory, as far as the declaration doesn't
//! show it.
//!
//! Only new errors block a change. An unknown field, a missing `engine` and the list of secrets leave no
//! trace in the declaration, so `apply` records them to tell later which are new. Nothing else depends on
//! this record. For a module that it lacks, as after an upgrade, the mistakes of an unchanged plan count as
//! old, and every listed secret counts as new.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_mesh_proto::key::ROLLOUTS;
use quartermaster_mesh_proto::revision::{group_of, module_of};
use serde::{Deserialize, Serialize};

use super::{ConfigDir, DirectoryDeclaration};
use crate::broker::BrokerConnection;
use crate::broker::entries::{get, pack, put, unpack};
use crate::control::state::DeclaredState;
use crate::logged::OrLog as _;
use crate::operator::preview::PreviewFindings;

const RECORD_KEY: &str = "applied-folders";

/// By module.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AppliedDirectories(BTreeMap<String, AppliedModule>);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct AppliedModule {
    /// The secrets for groups that mesh.yaml has listed.
    group_secrets: BTreeSet<String>,
    /// The places of the mistakes in its file.
    mistakes: BTreeSet<String>,
}

/// A mistake in the file of a module whose plan stays the same.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct UnchangedMistake {
    pub module: String,
    pub place: String,
    pub message: String,
}

impl AppliedDirectories {
    pub(crate) async fn load(state: &BrokerConnection) -> Self {
        let what = "the record of applied directories";
        let stored = get(state, ROLLOUTS, RECORD_KEY)
            .await
            .and_then(|(value, _)| value.map(|value| unpack(&value, what)).transpose());
        stored.or_log("read the record of applied directories").flatten().unwrap_or_default()
    }

    /// Records a directory that was applied. `after` is the declaration since then.
    pub(crate) async fn record(
        state: &BrokerConnection,
        directory: &ConfigDir,
        desired: &DirectoryDeclaration,
        after: &DeclaredState,
    ) {
        let before = Self::load(state).await;
        let declared: BTreeSet<_> = after.values.keys().map(|setting| &setting.module).collect();

        let mut modules: BTreeMap<_, _> =
            desired.modules().into_iter().map(|module| (module, AppliedModule::default())).collect();
        for name in directory.secrets.keys().filter(|name| group_of(name).is_some()) {
            modules.entry(module_of(name).to_owned()).or_default().group_secrets.insert(name.clone());
        }
        for UnchangedMistake { module, place, .. } in &desired.unchanged_mistakes {
            modules.entry(module.clone()).or_default().mistakes.insert(place.clone());
        }

        let mut next = before.clone();
        next.0.extend(modules);
        next.0.retain(|module, _| declared.contains(module));
        if next != before {
            put(state, ROLLOUTS, RECORD_KEY, pack(&next), None, None)
                .await
                .or_log("record the applied directory");
        }
    }

    /// The secrets for groups that the directory is not known to have listed before.
    pub(crate) fn newly_listed(&self, directory: &ConfigDir) -> BTreeSet<String> {
        let was_listed = |name: &str| {
            self.0.get(module_of(name)).is_some_and(|applied| applied.group_secrets.contains(name))
        };
        directory
            .secrets
            .keys()
            .filter(|name| group_of(name).is_some() && !was_listed(name))
            .cloned()
            .collect()
    }

    /// Adds the mistakes of unchanged modules: as faults if they are new, and otherwise as warnings.
    pub(crate) fn review(&self, desired: &DirectoryDeclaration, found: &mut PreviewFindings) {
        for UnchangedMistake { module, place, message } in &desired.unchanged_mistakes {
            if self.0.get(module).is_some_and(|applied| !applied.mistakes.contains(place)) {
                found.faults.push(message.clone());
            } else {
                found.warnings.push(format!("already wrong before this change: {message}"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_record_opens_whole() {
        let sample = include_str!("../../../../tests/upgrades/stored/next/applied-folders.json").trim_end();
        let record: AppliedDirectories = serde_json::from_str(sample).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), sample);
    }
}
