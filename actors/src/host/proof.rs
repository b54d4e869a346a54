//! Tells the failures that a machine may have caused from those of the site.
//!
//! A put-back replaces a decision. If a machine could make the decision fail, it could get a called server's
//! credentials without being judged. So after such a failure, it has to prove the server's host key.

use quartermaster_kit::provider::Members;
use quartermaster_proto::choria::agents::{CsrReply, Gen25519Reply};
use quartermaster_proto::helper::HelperInput;
use quartermaster_providers::steps::{StepReference, StepTemplate, pruned};

use super::cycle::{Cycle, CycleStop};
use crate::model::{CycleError, CycleOutcome, Step};
use crate::rules::{comes_with_facts, is_in_inventory};
use crate::snapshot::ServerSnapshot;

/// Why a server has got no new reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Setback {
    /// The site has decided against it for now, instead of failing to decide.
    Deferred,
    NoFacts {
        /// The site would have configured it whatever its facts are.
        is_accepted_by_name: bool,
    },
    /// The look-up, the rules or the helper have failed, or their reply can't be used.
    Decision,
    Update,
    Step,
}

/// Why only the machine with the server's host key may be put back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum ProofNeed {
    #[error("the server was deferred")]
    Deferred,
    #[error("the server's facts cannot be read")]
    UnreadableFacts,
    #[error("changed facts may have caused the failure")]
    ChangedFacts,
}

impl Setback {
    /// As far as the failure shows it. Only the rules can tell whether they accept a name.
    pub(super) const fn of(failure: &CycleOutcome) -> Self {
        match failure.error() {
            None => Self::Deferred,
            Some(
                CycleError::Call { step: Step::Inventory, .. }
                | CycleError::InvalidReply { step: Step::Inventory, .. },
            ) => Self::NoFacts { is_accepted_by_name: false },
            Some(CycleError::ProviderStep { .. } | CycleError::ProviderStepUnknown { .. }) => Self::Step,
            Some(CycleError::Update { .. }) => Self::Update,
            Some(_) => Self::Decision,
        }
    }
}

impl Cycle {
    pub(super) async fn setback(&self, failure: &CycleOutcome) -> Result<Setback, CycleStop> {
        match Setback::of(failure) {
            Setback::NoFacts { .. } => {
                Ok(Setback::NoFacts { is_accepted_by_name: self.is_accepted_by_name().await? })
            }
            setback => Ok(setback),
        }
    }

    /// Only rules show what they read. A helper, admission or a step may judge a machine by its facts.
    async fn is_accepted_by_name(&self) -> Result<bool, CycleStop> {
        let steps_read_facts = self.read_by_steps().iter().any(comes_with_facts);
        if steps_read_facts || self.context.rollout.admissions().is_some() {
            return Ok(false);
        }

        let input = self.server_input(String::new())?;
        self.unless_stopped(self.context.helper.accepts_without_facts(input)).await
    }

    /// `None` if the server of the `last` cycle would have met the same setback.
    pub(super) fn need_of_proof(&self, setback: Setback, last: &ServerSnapshot) -> Option<ProofNeed> {
        let is_unchanged = match setback {
            // A helper may be the site's only gatekeeper.
            Setback::Deferred => return Some(ProofNeed::Deferred),
            Setback::NoFacts { is_accepted_by_name: false } => return Some(ProofNeed::UnreadableFacts),
            Setback::NoFacts { is_accepted_by_name: true } => return None,
            Setback::Decision => self.is_same_to_rules(last),
            Setback::Update => self.is_same_to_rules(last) && self.has_same_software(last),
            Setback::Step => self.reports_the_same(last, &self.read_by_steps()),
        };
        (!is_unchanged).then_some(ProofNeed::ChangedFacts)
    }

    /// Always true with a helper, because what that reads is unknown.
    fn is_same_to_rules(&self, last: &ServerSnapshot) -> bool {
        let helper = &self.context.helper;
        if !helper.is_rules() {
            return true;
        }

        // The reply of every rule has the folder in which the server keeps its key.
        let keys = self.server.key.as_ref().zip(last.input.ed25519_pubkey.as_ref());
        let requests = self.server.csr.as_ref().zip(last.input.csr.as_ref());
        let has_same_folders = keys.is_none_or(|(now, then)| now.reply.directory == then.directory)
            && requests.is_none_or(|(now, then)| now.ssldir == then.ssldir);

        has_same_folders && self.reports_the_same(last, &helper.references(&self.identity))
    }

    fn has_same_software(&self, last: &ServerSnapshot) -> bool {
        let inventory = self.server.inventory.as_ref();
        inventory.is_some_and(|now| now.version == last.version && now.upgradable == last.is_upgradable)
    }

    /// What the steps refer to, directly or through the rules.
    fn read_by_steps(&self) -> Vec<StepReference> {
        let steps = &self.context.settings.steps;
        let mut references: Vec<_> = steps.templates().flat_map(StepTemplate::references).cloned().collect();
        if steps.read("helper") || steps.read("row") {
            references.extend(self.context.helper.references(&self.identity));
        }
        references
    }

    fn reports_the_same(&self, last: &ServerSnapshot, references: &[StepReference]) -> bool {
        let inventory = self.server.inventory.as_ref().map(|inventory| inventory.raw.get().to_owned());
        let Ok(mut now) = self.server_input(inventory.unwrap_or_default()) else { return false };
        now.machine.clone_from(&self.server.machine);

        // A renamed server may have returned under its other name.
        let then = HelperInput { identity: now.identity.clone(), jwt: last.claims(), ..last.input.clone() };
        have_same_values(now, then, references)
    }
}

/// False also if one of the values is unknown.
fn have_same_values(now: HelperInput, then: HelperInput, references: &[StepReference]) -> bool {
    let now = referred_values(now, references);
    now.is_some() && now == referred_values(then, references)
}

/// `None` if the references need facts that were not kept, or that can't be used.
fn referred_values(input: HelperInput, references: &[StepReference]) -> Option<Members> {
    if input.inventory.is_empty() && references.iter().any(is_in_inventory) {
        return None;
    }

    let input = without_keys(input);
    let paths = references.iter().filter_map(|reference| reference.below("server"));
    let server = input.server_value(&input.inventory, paths).ok()?;
    let machine = input.machine.unwrap_or_default().value();

    let roots = Members::from([("server".to_owned(), server), ("machine".to_owned(), machine)]);
    Some(pruned(&roots, references))
}

/// A server makes a new key in each cycle, so that is not a change.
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
    use quartermaster_kit::provider::Segment;
    use quartermaster_proto::choria::evidence::MachineKey;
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
