//! Finds the machines that keep their files after a restore, and the command that ends that.
//!
//! A machine reports what it has refused. One that has kept running may not know yet that the vault has lost
//! a secret, so the vault is also asked about each version that is higher than its own.

use std::collections::BTreeMap;

use quartermaster_kit::text::escape_bounded;
use quartermaster_mesh_proto::key::{MAX_KEY, VAULT_SERVICE};
use quartermaster_mesh_proto::report::MAX_REASON;
use quartermaster_mesh_proto::restore::{
    APPLY_NOW, RestoreRequest, UsedSecret, UsedVersions, set_again_command,
};
use quartermaster_mesh_proto::status_poll::{Cause, StatusPollReply};

use super::judge::{Expected, Versions};
use super::{Finding, MachineView, PolledState, Repair, VERSIONS_AT_ONCE};
use crate::broker::auth::Connections;
use crate::broker::request::request;
use crate::logged::OrLog as _;

/// The names that an operator must set again, by machine and the name that it requests.
pub(super) type LostSecrets = BTreeMap<(String, String), String>;

/// The secrets of a module that a machine uses or refuses.
pub(super) fn secrets_of<'a>(reply: &'a StatusPollReply, module: &str) -> BTreeMap<&'a String, UsedVersions> {
    let used =
        reply.modules.get(module).map(|answer| &answer.secrets).or_else(|| reply.confirmed.get(module));
    let used = used
        .into_iter()
        .flatten()
        .map(|(name, version)| (name, UsedVersions { answer: *version, source: 0 }));
    let refused = reply.newer.get(module).into_iter().flat_map(|newer| &newer.secrets);

    let all = used.chain(refused.map(|(name, versions)| (name, *versions)));
    all.filter(|(name, _)| name.len() <= MAX_KEY).collect()
}

fn is_refused(reply: &StatusPollReply, module: &str, name: &str) -> bool {
    reply.newer.get(module).is_some_and(|newer| newer.secrets.contains_key(name))
}

/// Asks the vault about the secrets that it may have lost. Without an answer, the machines are believed.
pub(super) async fn lost_secrets(
    connections: &Connections,
    replies: &[(&String, &StatusPollReply)],
    current: Option<&Versions>,
) -> LostSecrets {
    let mut lost = LostSecrets::new();
    let mut to_check = Vec::new();

    for (node, reply) in replies {
        for module in reply.modules.keys().chain(reply.confirmed.keys()) {
            for (name, versions) in secrets_of(reply, module) {
                let place = ((*node).clone(), name.clone());
                let current = current.and_then(|current| current.get(&place));

                if is_refused(reply, module, name) {
                    lost.insert(place, name.clone());
                } else if current.is_none_or(|current| *current >= versions.answer) {
                    continue;
                }
                to_check.push(UsedSecret { node: (*node).clone(), name: name.clone(), versions });
            }
        }
    }

    if current.is_none() {
        return lost;
    }

    for (place, name) in find_lost(connections, &to_check).await {
        match name {
            Some(name) => lost.insert(place, name),
            None => lost.remove(&place),
        };
    }
    lost
}

/// The vault's answers to [`RestoreRequest::FindLost`], as far as it gives any, by machine and requested name.
pub(super) async fn find_lost(
    connections: &Connections,
    used: &[UsedSecret],
) -> BTreeMap<(String, String), Option<String>> {
    let mut answers = BTreeMap::new();
    for chunk in used.chunks(VERSIONS_AT_ONCE) {
        let asked = RestoreRequest::FindLost(chunk.to_vec());
        let reply = request::<Vec<Option<String>>>(&connections.mesh, VAULT_SERVICE, &asked).await;
        let Some(names) = reply.or_log("ask the vault for lost secrets") else { break };

        let places = chunk.iter().map(|used| (used.node.clone(), used.name.clone()));
        answers.extend(places.zip(names));
    }
    answers
}

impl Finding {
    /// The command that an operator must run, because a restore has left the mesh with older data than the
    /// machine.
    pub(crate) fn restore_command(&self) -> Option<&str> {
        match &self.repair {
            Some(Repair::Restored { command, .. }) => Some(command),
            _ => None,
        }
    }

    /// `secrets` are those that the machine should request again. Without any, `serve` may still have the
    /// newer declaration to write back, so the state isn't settled.
    fn set_restored(&mut self, why: &str, command: String, secrets: Vec<(String, u64)>) {
        self.reason = escape_bounded(&format!("{why}: run `{command}`"), MAX_REASON);
        self.is_expected = false;
        self.has_files = false;
        self.is_settled = !secrets.is_empty();
        self.repair = Some(Repair::Restored { command, secrets });
    }
}

impl Expected<'_> {
    /// Replaces the findings of the modules for which a machine has something newer than the services.
    pub(crate) fn explain_restore(
        &self,
        view: &mut MachineView,
        node: &str,
        reply: &StatusPollReply,
        lost: &LostSecrets,
    ) {
        for (module, found) in &mut view.modules {
            let has_declaration = reply.newer.get(module).is_some_and(|newer| newer.has_declaration);

            if found.is_leftover {
                let has_removal = self.has_signature(module, node) && !has_declaration;
                if !has_removal && reply.cause(module) != Some(Cause::Removing) {
                    let why = format!("{}, perhaps because a backup was restored", found.reason);
                    found.set_restored(
                        &why,
                        format!("quartermaster-mesh unassign NODE {module} --now"),
                        Vec::new(),
                    );
                }
                continue;
            }

            // A machine requests a secret again when it is told of a higher version.
            let mut names = Vec::new();
            let mut requests = Vec::new();
            for (name, versions) in secrets_of(reply, module) {
                let lost_name = lost.get(&(node.to_owned(), name.clone()));
                names.extend(lost_name.cloned());
                if lost_name.is_some() || is_refused(reply, module, name) {
                    requests.push((name.clone(), versions.answer.saturating_add(1)));
                }
            }

            if !names.is_empty() && found.state != PolledState::Failed {
                found.state = PolledState::Waiting;
                let why = "the machine keeps its files, because a restored backup lacks newer secrets or \
                     the values that belong with them";
                found.set_restored(why, set_again_command(&names), requests);
            } else if has_declaration && found.state == PolledState::Failed {
                let why = format!(
                    "{}; the machine has already had a newer revision than the declared one",
                    found.reason
                );
                found.set_restored(&why, APPLY_NOW.to_owned(), Vec::new());
            } else if has_declaration {
                found.state = PolledState::Waiting;
                let why = "the machine keeps its files, because a restored backup lacks a newer version of \
                     the module or newer values";
                found.set_restored(why, APPLY_NOW.to_owned(), Vec::new());
            } else if !requests.is_empty() && found.repair.is_none() && names.is_empty() {
                // The secrets were set again, and are on their way.
                found.is_settled = false;
                found.repair = Some(Repair::Secrets(requests));
            }
        }
    }

    /// Whether the declaration has the module's assignment for a machine, or its removal.
    fn has_signature(&self, module: &str, node: &str) -> bool {
        let declared = self.modules.iter().find(|declared| declared.name == module);
        declared.is_some_and(|declared| declared.revisions.signature(declared.role, node).is_some())
    }
}
