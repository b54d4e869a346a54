//! Works out which of a server's inputs the rules read.
//!
//! Provisioning attempts use that to tell which failures of the rules the server itself may have caused, and
//! preflight checks to tell which stored data they need. The answers come from the references in expressions, and may
//! include rules that a server would not reach.

use quartermaster_kit::provider::Segment;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::helper::HelperInput;
use quartermaster_providers::steps::{StepReference, StepTemplate};

use super::Rules;
use super::evaluate::refers_to;
use super::file::{Rule, RuleSet};

/// The fields of `server` that are known before the `inventory` RPC.
const BEFORE_INVENTORY: [&str; 4] = ["identity", "jwt", "csr", "ed25519_pubkey"];

/// Whether this reference reads a part of `server` that comes from the `inventory` RPC, such as facts or version.
pub(crate) fn needs_inventory_rpc(reference: &StepReference) -> bool {
    reference.below("server").is_some_and(
        |path| !matches!(path.first(), Some(Segment::Key(name)) if BEFORE_INVENTORY.contains(&name.as_str())),
    )
}

/// Whether this reference needs the `inventory` RPC, or reads `machine`, whose host key attestation is among the
/// facts.
pub(crate) fn depends_on_reported_facts(reference: &StepReference) -> bool {
    needs_inventory_rpc(reference) || reference.below("machine").is_some()
}

impl Rules {
    /// The references of the lookup key, and of the rules that may be tried for this server.
    pub(crate) fn references(&self, name: &Identity) -> Vec<StepReference> {
        let set = self.active_set();
        let mut templates: Vec<_> = set.lookup.iter().map(|lookup| &lookup.key).collect();

        for rule in set.rules.iter().filter(|rule| rule.allows_name(Some(name))) {
            templates.extend(rule.templates());
            // This rule matches for certain, so no later one is tried.
            if rule.when.is_none() {
                break;
            }
        }
        templates.into_iter().flat_map(StepTemplate::references).cloned().collect()
    }

    /// Whether a rule gives this server a configuration before any rule needs its facts.
    ///
    /// An attempt that could not get the facts asks this when it considers a rollback. If the result is true, the rules
    /// accept the server whatever its facts are.
    pub(crate) async fn accepts_without_facts(&self, input: &HelperInput) -> bool {
        self.reload_if_changed().await;
        let set = self.active_set();
        let name = Identity::parse(&input.identity).ok();

        let needs_facts = |rule: &Rule| rule.allows_name(name.as_ref()) && set.needs_facts(rule);
        // Only the rules before the first one that needs facts can be evaluated. If none of them matches, the result is
        // a deferral.
        let first_rules = set.rules.split(needs_facts).next().unwrap_or_default();
        let found = set.first_match_among(first_rules, input, &self.site, &mut Vec::new()).await;
        found.is_ok_and(|found| !found.reply.defer && !found.reply.shutdown)
    }
}

impl RuleSet {
    /// Whether the rule depends on facts: directly, or because it reads `row` and the lookup key depends on them.
    fn needs_facts(&self, rule: &Rule) -> bool {
        let reads_row = rule.templates().any(|template| refers_to(template, "row"));
        let key = self.lookup.as_ref().filter(|_| reads_row).map(|lookup| &lookup.key);

        rule.templates().chain(key).flat_map(StepTemplate::references).any(depends_on_reported_facts)
    }
}
