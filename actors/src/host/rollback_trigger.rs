//! Decides whether a machine must attest its SSH host key before it may be rolled back. `rollback.rs` enforces the
//! result.
//!
//! A rollback issues credentials without a decision of the rules or the helper. A machine that could make them fail,
//! for example by reporting other facts, could thus get the credentials of a reprovisioned server unchecked. So after
//! any failure that the machine may have caused, it has to attest the host key that the server had before.
//!
//! The machine can't have caused a failure if all values that the failing part reads are the same as in the server's
//! snapshot. What a helper reads is unknown, so with a helper, all facts and provisioning.jwt must be the same.

use quartermaster_kit::provider::{Members, Segment};
use quartermaster_proto::choria::agents::{CsrReply, Gen25519Reply};
use quartermaster_proto::helper::HelperInput;
use quartermaster_providers::steps::{StepReference, StepTemplate, referenced_values};

use super::attempt::{Attempt, AttemptStop};
use crate::model::{AttemptError, AttemptOutcome, Step};
use crate::rules::{depends_on_reported_facts, needs_inventory_rpc};
use crate::snapshot::ServerSnapshot;

/// Why a server has received no new configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RollbackTrigger {
    /// The rules or the helper have deferred the server, which is a decision and not a failure.
    Deferred,
    /// Choria's action `inventory`, which returns the facts, has failed.
    NoFacts {
        /// The rules would have configured the server whatever its facts are.
        is_accepted_by_name: bool,
    },
    /// The inventory lookup, the rules or the helper have failed, or their configuration is unusable or leads to an
    /// unreachable network.
    Decision,
    /// The upgrade of Choria has failed.
    Update,
    /// A provider step has failed, or its outcome is unknown.
    Step,
}

/// Why only the machine with the server's host key may be rolled back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum AttestationNeed {
    #[error("the server was deferred")]
    Deferred,
    #[error("the server's facts cannot be read")]
    UnreadableFacts,
    #[error("changed facts or another provisioning.jwt may have caused the failure")]
    ChangedFacts,
}

impl RollbackTrigger {
    /// Classifies the failure. `is_accepted_by_name` is always false here, because only the rules can tell.
    pub(super) const fn of(failure: &AttemptOutcome) -> Self {
        match failure.error() {
            None => Self::Deferred,
            Some(
                AttemptError::Call { step: Step::Inventory, .. }
                | AttemptError::InvalidReply { step: Step::Inventory, .. },
            ) => Self::NoFacts { is_accepted_by_name: false },
            Some(AttemptError::ProviderStep { .. } | AttemptError::ProviderStepUnknown { .. }) => Self::Step,
            Some(AttemptError::Update { .. }) => Self::Update,
            Some(_) => Self::Decision,
        }
    }
}

impl Attempt {
    /// Like `RollbackTrigger::of`, but also finds out `is_accepted_by_name`, and recognizes a deferral that is only due
    /// to an unreachable network.
    pub(super) async fn rollback_trigger(
        &self,
        failure: &AttemptOutcome,
    ) -> Result<RollbackTrigger, AttemptStop> {
        match RollbackTrigger::of(failure) {
            RollbackTrigger::NoFacts { .. } => {
                Ok(RollbackTrigger::NoFacts { is_accepted_by_name: self.is_accepted_by_name().await? })
            }
            // Neither the rules nor the helper have deferred this server.
            RollbackTrigger::Deferred if self.unreachable_destination().is_some() => {
                Ok(RollbackTrigger::Decision)
            }
            trigger => Ok(trigger),
        }
    }

    /// Whether the server is accepted whatever its facts are. That is only known of rules: a helper, admission or a
    /// provider step may judge a machine by its facts.
    async fn is_accepted_by_name(&self) -> Result<bool, AttemptStop> {
        let steps_read_facts = self.step_references().iter().any(depends_on_reported_facts);
        if steps_read_facts || !self.is_admitted_without_facts().await? {
            return Ok(false);
        }

        // The input of the rules, with an empty inventory and so without facts.
        let input = self.server_input(String::new())?;
        self.unless_stopped(self.context.helper.accepts_without_facts(input)).await
    }

    /// Why an attestation is needed. `None` if the server in the snapshot would have had the same failure.
    pub(super) fn attestation_need(
        &self,
        trigger: RollbackTrigger,
        snapshot: &ServerSnapshot,
    ) -> Option<AttestationNeed> {
        let is_unchanged = match trigger {
            // The helper may be all that keeps unauthorized machines out.
            RollbackTrigger::Deferred => return Some(AttestationNeed::Deferred),
            RollbackTrigger::NoFacts { is_accepted_by_name: false } => {
                return Some(AttestationNeed::UnreadableFacts);
            }
            RollbackTrigger::NoFacts { is_accepted_by_name: true } => return None,
            RollbackTrigger::Decision => self.has_same_rules_input(snapshot),
            RollbackTrigger::Update => {
                self.has_same_rules_input(snapshot) && self.has_same_software(snapshot)
            }
            RollbackTrigger::Step => {
                (self.context.helper.is_rules() || self.has_same_helper_input(snapshot))
                    && self.reports_same_values(snapshot, &self.step_references())
            }
        };
        (!is_unchanged).then_some(AttestationNeed::ChangedFacts)
    }

    /// Whether all values that the rules or the helper read are unchanged.
    fn has_same_rules_input(&self, snapshot: &ServerSnapshot) -> bool {
        let helper = &self.context.helper;
        if !helper.is_rules() {
            return self.has_same_helper_input(snapshot);
        }

        // Every configuration from the rules has the directory in which the server keeps its key. The server reports
        // that directory, so it is an input even if no rule refers to it.
        let keys = self.server.key.as_ref().zip(snapshot.input.ed25519_pubkey.as_ref());
        let requests = self.server.csr.as_ref().zip(snapshot.input.csr.as_ref());
        let has_same_directories = keys.is_none_or(|(now, then)| now.reply.directory == then.directory)
            && requests.is_none_or(|(now, then)| now.ssldir == then.ssldir);

        has_same_directories && self.reports_same_values(snapshot, &helper.references(&self.identity))
    }

    /// Whether the server has the same facts and the same provisioning.jwt as in `snapshot`.
    fn has_same_helper_input(&self, snapshot: &ServerSnapshot) -> bool {
        let facts =
            StepReference { path: ["server", "facts"].map(|name| Segment::Key(name.to_owned())).into() };
        *self.server.provisioning_jwt == snapshot.provisioning_jwt
            && self.reports_same_values(snapshot, &[facts])
    }

    /// Whether the server has the same version of Choria as in `snapshot`, and allows upgrades as it did then.
    fn has_same_software(&self, snapshot: &ServerSnapshot) -> bool {
        let inventory = self.server.inventory.as_ref();
        inventory
            .is_some_and(|now| now.version == snapshot.version && now.upgradable == snapshot.is_upgradable)
    }

    /// What the provider steps refer to. The roots `helper` and `row` come from the rules, so a step that reads them
    /// also depends on all that the rules read.
    fn step_references(&self) -> Vec<StepReference> {
        let steps = &self.context.settings.steps;
        let mut references: Vec<_> = steps.templates().flat_map(StepTemplate::references).cloned().collect();
        if steps.refer_to("helper") || steps.refer_to("row") {
            references.extend(self.context.helper.references(&self.identity));
        }
        references
    }

    /// Whether the values that `references` point to, such as `server.facts.rack`, are the same as in `snapshot`.
    fn reports_same_values(&self, snapshot: &ServerSnapshot, references: &[StepReference]) -> bool {
        let inventory = self.server.inventory.as_ref().map(|inventory| inventory.raw.get().to_owned());
        let Ok(mut now) = self.server_input(inventory.unwrap_or_default()) else { return false };
        now.machine.clone_from(&self.server.machine);

        // A renamed server may have returned under its other name.
        let then =
            HelperInput { identity: now.identity.clone(), jwt: snapshot.claims(), ..snapshot.input.clone() };
        have_same_values(now, then, references)
    }
}

/// Whether the referenced values are equal in both inputs. False also if one of them is unknown.
fn have_same_values(now: HelperInput, then: HelperInput, references: &[StepReference]) -> bool {
    let now = referred_values(now, references);
    now.is_some() && now == referred_values(then, references)
}

/// The values below `server` and `machine` that the references point to, without all others. `None` if the references
/// need facts that were not kept, or that can't be used.
fn referred_values(input: HelperInput, references: &[StepReference]) -> Option<Members> {
    if input.inventory.is_empty() && references.iter().any(needs_inventory_rpc) {
        return None;
    }

    let input = without_keys(input);
    let paths = references.iter().filter_map(|reference| reference.below("server"));
    let server = input.server_value(&input.inventory, paths).ok()?;
    let machine = input.machine.unwrap_or_default().value();

    let roots = Members::from([("server".to_owned(), server), ("machine".to_owned(), machine)]);
    Some(referenced_values(&roots, references))
}

/// Removes the key from the input. A server creates a new key in each attempt, so that is not a change.
fn without_keys(input: HelperInput) -> HelperInput {
    let csr = input.csr.map(|request| CsrReply { csr: String::new(), public_key: String::new(), ..request });
    let ed25519_pubkey = input.ed25519_pubkey.map(|key| Gen25519Reply {
        public_key: String::new(),
        signature: String::new(),
        ..key
    });
    HelperInput { csr, ed25519_pubkey, ..input }
}

#[cfg(test)]
mod tests {
    use quartermaster_proto::choria::attestation::MachineKey;
    use quartermaster_proto::helper::VerifiedMachine;

    use super::*;

    const STORED: &str = r#"{"version": "0.29.4", "facts": {"rack": "r1", "uptime": 1}}"#;

    fn input(inventory: &str, key: &str) -> HelperInput {
        let key = Gen25519Reply {
            public_key: key.to_owned(),
            directory: "/etc/choria".to_owned(),
            signature: key.to_owned(),
        };
        HelperInput { inventory: inventory.to_owned(), ed25519_pubkey: Some(key), ..HelperInput::default() }
    }

    fn reference(path: &str) -> [StepReference; 1] {
        [StepReference { path: path.split('.').map(|name| Segment::Key(name.to_owned())).collect() }]
    }

    #[test]
    fn only_values_that_are_read_count() {
        let later = r#"{"version": "0.29.4", "facts": {"rack": "r1", "uptime": 2}}"#;
        for (path, then, now, is_same) in [
            ("server.facts.rack", STORED, later, true),
            ("server.facts.uptime", STORED, later, false),
            ("server.facts", STORED, later, false),
            ("server", STORED, later, false),
            ("server", STORED, STORED, true),
            ("server.ed25519_pubkey.public_key", STORED, later, true),
            ("server.facts.rack", STORED, r#"{"facts": {}}"#, false),
            ("server.facts.new", STORED, r#"{"facts": {"new": null}}"#, false),
            ("server.version", STORED, r#"{"version": "0.1.0"}"#, false),
            ("server.facts.rack", "", r#"{"facts": {}}"#, false),
            ("server.identity", "", later, true),
            ("row.rack", "", later, true),
        ] {
            let found = have_same_values(input(now, "new"), input(then, "old"), &reference(path));
            assert_eq!(found, is_same, "{path}: {then} and {now}");
        }
    }

    #[test]
    fn withheld_host_key_is_a_change() {
        let key = MachineKey::parse(&format!("SHA256:{}", "A".repeat(43)));
        let machine = Some(VerifiedMachine::new(key, [].into()));
        let then = HelperInput { machine, ..input(STORED, "old") };

        assert!(!have_same_values(input(STORED, "new"), then.clone(), &reference("machine.key")));
        assert!(have_same_values(input(STORED, "new"), then, &reference("server.facts.rack")));
    }
}
