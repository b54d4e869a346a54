//! The record of what a restore has lost, which `serve` keeps and commands read before a change.
//!
//! A loss is recorded when a machine reports a newer revision or secret than the mesh has, and stays recorded
//! while that machine is offline. It ends when the module's history moves on, when the vault has the secret
//! again, or when the machines that reported it are removed. Every reader checks this itself, so a recovery
//! takes effect at once, and an outdated record refuses nothing.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_mesh_proto::key::ROLLOUTS;
use quartermaster_mesh_proto::restore::UsedSecret;
use quartermaster_mesh_proto::revision::module_of;
use quartermaster_mesh_proto::status_poll::StatusPollReply;
use serde::{Deserialize, Serialize};

use super::restored::{LostSecrets, find_lost, secrets_of};
use crate::broker::BrokerConnection;
use crate::broker::auth::Connections;
use crate::broker::entries::{get, pack, put, unpack};
use crate::control::state::{Snapshot, removed_machines};
use crate::error::MeshError;

/// The key of the record.
const LOSSES: &str = "losses";
/// Number of machines that are recorded for each loss.
const MAX_REPORTERS: usize = 8;
/// Number of lost secrets that are recorded.
const MAX_SECRETS: usize = 10_000;
/// A change signs assignments with its own serial number and this many further ones.
const FURTHER_SERIALS: u64 = 2;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RestoreLosses {
    /// By module.
    pub revisions: BTreeMap<String, LostRevision>,
    /// The versions that machines have used, by the name that an operator must set again.
    pub secrets: BTreeMap<String, Vec<UsedSecret>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LostRevision {
    /// The serial number of the module's last change in the backup.
    pub declared: u64,
    /// Some of the machines that have had a later one.
    pub machines: BTreeSet<String>,
}

fn last_change(snapshot: &Snapshot, module: &str) -> Option<u64> {
    snapshot.changes_of(module).last().copied()
}

/// Whether a machine has had a revision of the module that was declared after the change `declared`.
fn has_later_revision(
    snapshot: &Snapshot,
    module: &str,
    declared: u64,
    (node, reply): (&String, &StatusPollReply),
) -> bool {
    let has_later_values = reply.changes.get(module).is_some_and(|change| *change > declared);

    // The broker may offer an old assignment although the declaration has the machine's.
    let has_later_plan = reply.newer.get(module).and_then(|newer| newer.serial).is_some_and(|serial| {
        let role = snapshot.rollouts(module).declared_role();
        let signature = snapshot.modules.get(module).and_then(|revisions| revisions.signature(role, node));
        serial > declared.saturating_add(FURTHER_SERIALS)
            && signature.is_none_or(|(_, signed)| serial > signed)
    });
    has_later_values || has_later_plan
}

impl RestoreLosses {
    /// The losses that these replies show. The snapshot must be read after them, so that it has every change
    /// that was not lost.
    pub(super) fn reported(
        snapshot: &Snapshot,
        replies: &[(&String, &StatusPollReply)],
        lost: &LostSecrets,
    ) -> Self {
        let mut losses = Self::default();

        for module in snapshot.modules.keys() {
            let Some(declared) = last_change(snapshot, module) else { continue };
            for (node, reply) in replies {
                if has_later_revision(snapshot, module, declared, (node, reply)) {
                    losses.add_revision(module, declared, node);
                }
            }
        }

        let replies: BTreeMap<_, _> = replies.iter().copied().collect();
        for ((node, requested), name) in lost {
            let used = replies.get(node).map(|reply| secrets_of(reply, module_of(requested)));
            if let Some(versions) = used.and_then(|used| used.get(requested).copied()) {
                losses.add_secret(name, UsedSecret { node: node.clone(), name: requested.clone(), versions });
            }
        }
        losses
    }

    fn add_revision(&mut self, module: &str, declared: u64, node: &str) {
        let lost = self.revisions.entry(module.to_owned()).or_default();
        if lost.declared != declared {
            *lost = LostRevision { declared, machines: BTreeSet::new() };
        }
        if lost.machines.len() < MAX_REPORTERS {
            lost.machines.insert(node.to_owned());
        }
    }

    fn add_secret(&mut self, name: &str, used: UsedSecret) {
        if self.secrets.len() >= MAX_SECRETS && !self.secrets.contains_key(name) {
            return;
        }

        let reports = self.secrets.entry(name.to_owned()).or_default();
        if let Some(known) = reports.iter_mut().find(|known| known.node == used.node) {
            known.versions.answer = known.versions.answer.max(used.versions.answer);
            known.versions.source = known.versions.source.max(used.versions.source);
        } else if reports.len() < MAX_REPORTERS {
            reports.push(used);
        }
    }

    /// Drops the lost revisions of the modules whose history has moved on.
    pub(crate) fn drop_replaced_revisions(&mut self, snapshot: &Snapshot) {
        self.revisions.retain(|module, lost| last_change(snapshot, module) == Some(lost.declared));
    }

    /// Adds the losses of a record that is at least as recent as this one.
    pub(crate) fn merge(&mut self, other: &Self) {
        for (module, lost) in &other.revisions {
            for node in &lost.machines {
                self.add_revision(module, lost.declared, node);
            }
        }
        for (name, reports) in &other.secrets {
            for used in reports {
                self.add_secret(name, used.clone());
            }
        }
    }

    /// Drops the losses that have ended. Without an answer from the vault, a secret stays lost.
    pub(crate) async fn drop_ended(
        &mut self,
        connections: &Connections,
        snapshot: &Snapshot,
    ) -> Result<(), MeshError> {
        if *self == Self::default() {
            return Ok(());
        }

        let removed = removed_machines(&connections.state).await?;
        self.drop_replaced_revisions(snapshot);
        self.revisions.retain(|_, lost| {
            lost.machines.retain(|node| !removed.contains(node));
            !lost.machines.is_empty()
        });

        let used: Vec<_> = self.secrets.values().flatten().cloned().collect();
        let answers = find_lost(connections, &used).await;
        for (name, reports) in std::mem::take(&mut self.secrets) {
            for used in reports.into_iter().filter(|used| !removed.contains(&used.node)) {
                match answers.get(&(used.node.clone(), used.name.clone())) {
                    Some(Some(lost)) => self.add_secret(lost, used),
                    Some(None) => {}
                    None => self.add_secret(&name, used),
                }
            }
        }
        Ok(())
    }

    /// Returns the record, or `None` if it is damaged, with the revision of its entry.
    pub(crate) async fn load(state: &BrokerConnection) -> Result<(Option<Self>, u64), MeshError> {
        let (value, revision) = get(state, ROLLOUTS, LOSSES).await?;
        let Some(value) = value else { return Ok((Some(Self::default()), revision)) };

        let record = unpack(&value, "the record of data lost by restoring a backup").inspect_err(|error| {
            tracing::warn!(component = "mesh", %error, "could not read which data was lost when a backup was \
                 restored; only losses that online machines report are detected");
        });
        Ok((record.ok(), revision))
    }

    /// Stores the record, unless its entry has changed since this revision.
    pub(crate) async fn save(&self, state: &BrokerConnection, revision: u64) -> Result<(), MeshError> {
        put(state, ROLLOUTS, LOSSES, pack(self), None, Some(revision)).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE: &str = r#"{"revisions":{"app":{"declared":10,"machines":["web1"]}},"secrets":{"own/app/key/@web":[{"node":"web1","name":"own/app/key","versions":{"answer":30,"source":20}}]}}"#;

    #[test]
    fn stored_record_opens_whole() {
        let record: RestoreLosses = serde_json::from_str(SAMPLE).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), SAMPLE);
    }

    #[test]
    fn further_reports_settle() {
        let mut record: RestoreLosses = serde_json::from_str(SAMPLE).unwrap();
        let mut add_reporters = |numbers: std::ops::Range<u32>| {
            for number in numbers {
                record.merge(&serde_json::from_str(&SAMPLE.replace("web1", &format!("db{number}"))).unwrap());
            }
            record.clone()
        };

        let full = add_reporters(10..20);
        assert_eq!([full.revisions["app"].machines.len(), full.secrets["own/app/key/@web"].len()], [8, 8]);
        assert_eq!(add_reporters(0..30), full);
    }
}
