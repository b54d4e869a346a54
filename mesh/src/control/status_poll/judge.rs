//! Gives each module of a machine its state. It does no I/O, and needs the replies of only that machine.
//!
//! The machine's reply to a status poll has the digests of its plans and values, and the versions of its secrets.
//! They are compared with what is [`Expected`]. Each [`Finding`] also says whether the state will pass by itself,
//! and what `serve` can send again to repair it.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_common::clock::rfc3339;
use quartermaster_kit::text::escape_bounded;
use quartermaster_mesh_proto::key::config_key;
use quartermaster_mesh_proto::report::MAX_REASON;
use quartermaster_mesh_proto::revision::MANIFEST;
use quartermaster_mesh_proto::rollout::{ModuleAnswer, ModuleHealth, ShortDigest};
use quartermaster_mesh_proto::status_poll::{Cause, DENIED, StatusPollReply};
use quartermaster_mesh_proto::vault::SecretName;
use quartermaster_mesh_proto::version::UNSUPPORTED_MACHINE;

use super::PolledState::{Applied, Behind, Failed, Offline, Unchecked, Unknown, Waiting};
use super::{Finding, MachineView, PolledState, Repair};
use crate::control::state::{ModuleRevisions, PLAN, RevisionRole, has_no_plan};

const APPLYING: &str = "the machine is still applying a change";

/// The versions that the vault has, by machine and secret. A secret that it denies to the machine has
/// `DENIED`, which is higher than any real version.
pub(super) type Versions = BTreeMap<(String, String), u64>;

/// What the machines should have.
pub(super) struct Expected<'a> {
    pub modules: Vec<ExpectedModule<'a>>,
    /// `None` if the vault doesn't respond.
    pub versions: Option<Versions>,
}

pub(super) struct ExpectedModule<'a> {
    pub name: &'a str,
    pub revisions: &'a ModuleRevisions,
    pub role: RevisionRole,
    /// The ID of an active rollout, and the machines that it still has to change.
    pub awaiting_turn: Option<(String, BTreeSet<String>)>,
    /// Config values that others have written directly into the bucket, by machine and name.
    pub direct: BTreeMap<(String, String), ShortDigest>,
}

/// A state that the machine is about to leave.
fn transient(state: PolledState, reason: &str) -> Finding {
    Finding {
        state,
        reason: escape_bounded(reason, MAX_REASON),
        is_expected: false,
        is_settled: false,
        is_leftover: false,
        has_files: false,
        repair: None,
    }
}

/// A state that nothing on its way to the machine will change.
fn settled(state: PolledState, reason: &str) -> Finding {
    Finding { is_settled: true, ..transient(state, reason) }
}

/// A state that the machine leaves when it gets its entries.
fn needs_entries(state: PolledState, reason: &str) -> Finding {
    Finding { repair: Some(Repair::Entries { differing_value: None }), ..transient(state, reason) }
}

impl Finding {
    /// The state of a module that has the declared files. `Behind` means that its programs are still being
    /// watched.
    pub(crate) fn of_programs(state: PolledState, reason: &str) -> Self {
        Self { has_files: true, is_settled: state != Behind, ..transient(state, reason) }
    }

    /// Unchecked, because units are stopped or the machine doesn't run systemd.
    pub(crate) fn skipped(reason: &str) -> Self {
        Self { is_expected: true, ..Self::of_programs(Unchecked, reason) }
    }

    pub(crate) fn is_skipped(&self) -> bool {
        self.state == Unchecked && self.is_expected
    }
}

/// The state of a module that the machine has, but should no longer have.
fn leftover(answer: &ModuleAnswer, cause: Option<Cause>) -> Finding {
    let found = match (&answer.health, cause) {
        (ModuleHealth::Failed(reason), Some(Cause::Removing)) => settled(Failed, reason),
        (ModuleHealth::Pending(reason), Some(Cause::Removing)) => needs_entries(Waiting, reason),
        _ => needs_entries(Behind, "the machine still has the module, which is no longer declared"),
    };
    Finding { is_leftover: true, ..found }
}

impl Expected<'_> {
    /// `replies` has one item for each machine that answered to this name; `None` if its client is too old.
    pub(super) fn view(
        &self,
        node: &str,
        replies: &[Option<StatusPollReply>],
        last_seen: Option<i64>,
    ) -> MachineView {
        let mut modules = BTreeMap::new();
        for module in &self.modules {
            if module.revisions.revision(module.role).plan_of(node).is_none() {
                continue;
            }

            let found = match (replies, last_seen) {
                ([], None) => settled(Offline, "not seen yet"),
                ([], Some(at)) => settled(Offline, &format!("last seen {}", rfc3339(at))),
                ([Some(reply)], _) => self.judge(module, node, reply),
                ([None], _) => settled(Unknown, UNSUPPORTED_MACHINE),
                _ => settled(
                    Failed,
                    "several machines use this name: if they are clones, join each with its own name and \
                     new keys",
                ),
            };
            modules.insert(module.name.to_owned(), found);
        }

        if let [Some(reply)] = replies {
            for (name, answer) in &reply.modules {
                let entry = modules.entry(escape_bounded(name, MAX_REASON));
                entry.or_insert_with(|| leftover(answer, reply.cause(name)));
            }
        }

        MachineView {
            is_online: !replies.is_empty(),
            is_complete: matches!(replies, [Some(reply)] if !reply.starting),
            is_starting: matches!(replies, [Some(reply)] if reply.starting),
            last_seen,
            modules,
        }
    }

    fn judge(&self, module: &ExpectedModule<'_>, node: &str, reply: &StatusPollReply) -> Finding {
        let Some(answer) = reply.modules.get(module.name) else {
            return self.judge_confirmed(module, node, reply);
        };

        let cause = reply.cause(module.name);
        let difference = module.difference(node, answer);
        let secrets = self.judge_secrets(node, &answer.secrets);

        if cause == Some(Cause::Programs) && difference.is_none() && secrets.has_files {
            return match &answer.health {
                ModuleHealth::Failed(reason) => Finding::of_programs(Failed, reason),
                ModuleHealth::Incomplete(reason) if reply.skipped.contains(module.name) => {
                    Finding::skipped(reason)
                }
                ModuleHealth::Incomplete(reason) => Finding::of_programs(Unchecked, reason),
                ModuleHealth::Pending(reason) => Finding::of_programs(Behind, reason),
                ModuleHealth::Applied(_) => secrets,
            };
        }

        if let ModuleHealth::Failed(reason) = &answer.health {
            // The plan has vanished from the broker, so writing it again cures this failure.
            if cause == Some(Cause::LostAssignment) {
                return needs_entries(Failed, reason);
            }
            // The entries that the machine has not received yet may correct the failure.
            let Finding { is_settled, repair, .. } = difference.unwrap_or(secrets);
            return Finding { is_settled, repair, ..transient(Failed, reason) };
        }

        // A denied secret must not be hidden by the harmless wait for a rollout.
        if secrets.state == Failed && difference.as_ref().is_none_or(|found| found.is_expected) {
            return secrets;
        }
        if let Some(difference) = difference {
            return difference;
        }

        match (&answer.health, cause) {
            (_, Some(Cause::Removing)) => leftover(answer, cause),
            (ModuleHealth::Applied(_), _) | (_, Some(Cause::Programs)) => secrets,
            // Without a plan, there is nothing to report.
            (ModuleHealth::Pending(_), _) if has_no_plan(&module.assignment(node)) => secrets,
            // `Incomplete` lacks a value that nobody has set, and `Missing` one that may still come.
            (ModuleHealth::Incomplete(reason), _) => settled(Waiting, reason),
            (ModuleHealth::Pending(reason), Some(Cause::Missing)) => transient(Waiting, reason),
            // Only some entries have arrived; or the engine has another plan than the client that replies.
            // Sending the entries again helps in both cases.
            (ModuleHealth::Pending(reason), Some(Cause::PartialRevision)) => needs_entries(Waiting, reason),
            (ModuleHealth::Pending(reason), Some(Cause::EngineDiffers)) => needs_entries(Behind, reason),
            // The machine has all entries, and would start over if it got them again.
            (_, None) => transient(Behind, APPLYING),
            _ => needs_entries(Behind, APPLYING),
        }
    }

    /// A confirmed module is applied, and has the declared plan and values.
    fn judge_confirmed(&self, module: &ExpectedModule<'_>, node: &str, reply: &StatusPollReply) -> Finding {
        let Some(secrets) = reply.confirmed.get(module.name) else {
            let missing = || needs_entries(Behind, "the machine has not received the module");
            return module.waiting_finding(node).unwrap_or_else(missing);
        };

        let secrets = self.judge_secrets(node, secrets);
        module.waiting_finding(node).filter(|_| secrets.state != Failed).unwrap_or(secrets)
    }

    /// The state of a module if only its secrets counted.
    fn judge_secrets(&self, node: &str, secrets: &BTreeMap<String, u64>) -> Finding {
        let mut outdated = Vec::new();
        for (name, used) in secrets {
            let Some(versions) = &self.versions else {
                return settled(
                    Unknown,
                    "the vault does not respond, so it is unknown whether the machine's secrets are current",
                );
            };
            if let Some(current) = versions.get(&(node.to_owned(), name.clone()))
                && current > used
            {
                outdated.push((name.clone(), *current));
            }
        }

        // A `Pair` is the credential of another module that uses this one's service. If it is denied, this
        // module leaves that user out instead of failing.
        let is_required = |name: &str| !matches!(name.parse(), Ok(SecretName::Pair(_)));
        let denied = outdated.iter().find(|(name, version)| *version == DENIED && is_required(name));
        let found = match (denied, outdated.first()) {
            (Some((name, _)), _) => {
                transient(Failed, &format!("the vault denies the machine access to the secret {name}"))
            }
            (None, Some((name, _))) => {
                transient(Behind, &format!("the machine has an old version of the secret {name}"))
            }
            (None, None) => return Finding::of_programs(Applied, ""),
        };
        Finding { repair: Some(Repair::Secrets(outdated)), ..found }
    }
}

impl ExpectedModule<'_> {
    fn assignment(&self, node: &str) -> String {
        self.revisions.entry(self.role, node, PLAN).unwrap_or_default()
    }

    /// The machine's values that no revision has. [`Self::direct`] is needed for them.
    pub(crate) fn undeclared_values(&self, node: &str, reply: &StatusPollReply) -> BTreeSet<String> {
        let Some(answer) = reply.modules.get(self.name) else { return BTreeSet::new() };
        let known = self.revisions.settings_of(node);
        let names = answer.values.keys().filter(|name| is_value(name) && !known.contains(name.as_str()));
        names.filter(|name| config_key(node, self.name, name).is_ok()).cloned().collect()
    }

    fn waiting_finding(&self, node: &str) -> Option<Finding> {
        let (id, _) =
            self.awaiting_turn.as_ref().filter(|(_, awaiting_turn)| awaiting_turn.contains(node))?;
        let reason = format!("the rollout {id} has not reached this machine yet");
        Some(Finding { is_expected: true, ..transient(Behind, &reason) })
    }

    /// How the machine's entries differ from the declared ones.
    fn difference(&self, node: &str, answer: &ModuleAnswer) -> Option<Finding> {
        if let Some(waiting) = self.waiting_finding(node) {
            return Some(waiting);
        }

        if answer.plan != ShortDigest::of(self.assignment(node)) {
            return Some(needs_entries(
                Behind,
                "the machine has a different version of the module than the declared one",
            ));
        }

        let declared = self.revisions.revision(self.role).machines.get(node)?;
        let wanted =
            |name: &String| declared.get(name).or_else(|| self.direct.get(&(node.to_owned(), name.clone())));
        let mut names = declared.keys().chain(answer.values.keys());
        let name = names.find(|name| is_value(name) && answer.values.get(*name) != wanted(name))?;

        // The repair names the value, so that it is covered even if it is no longer declared. The name may
        // come from the machine's reply, so it has to be checked.
        let value = config_key(node, self.name, name).is_ok().then(|| name.clone());
        let reason = format!("the machine does not have the current value of the config key {name}");
        Some(Finding {
            repair: Some(Repair::Entries { differing_value: value }),
            ..transient(Behind, &reason)
        })
    }
}

/// The manifest is stored among the config values, but only lists them.
fn is_value(setting: &str) -> bool {
    setting != PLAN && setting != MANIFEST
}
