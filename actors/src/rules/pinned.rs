//! One fixed version of the rules and their inventory, for preflight checks.
//!
//! A preflight check predicts from stored data which configuration a server would get. A whole batch of servers is
//! checked against the same version, even if the files change meanwhile. The check also needs to know which inputs
//! the rules read, because some of them may not be stored.

use std::sync::Arc;

use quartermaster_kit::provider::{Members, Segment};
use quartermaster_proto::choria::Identity;
use quartermaster_proto::helper::{HelperInput, HelperReply};
use quartermaster_providers::steps::StepTemplate;

use super::evaluate::refers_to;
use super::file::RuleSet;
use super::{RulesFailure, RulesSite, needs_inventory_rpc};

pub(crate) struct PinnedRules<'a> {
    set: Arc<RuleSet>,
    site: &'a RulesSite,
    /// Whether the rules refer to `machine`: a server's verified host key, and the labels that an operator gave it.
    pub reads_machine: bool,
    /// Whether the rules read a part of `server` that comes from the `inventory` RPC, such as facts or version.
    pub reads_facts: bool,
    /// Whether the rules read nothing of `server` but its identity.
    pub needs_only_name: bool,
}

impl<'a> PinnedRules<'a> {
    pub(super) fn new(set: Arc<RuleSet>, site: &'a RulesSite) -> Self {
        let references = || set.templates().flat_map(StepTemplate::references);

        let reads_facts = references().any(needs_inventory_rpc);
        let needs_only_name = references()
            .filter_map(|reference| reference.below("server"))
            .all(|path| matches!(path.first(), Some(Segment::Key(name)) if name == "identity"));
        let reads_machine = set.templates().any(|template| refers_to(template, "machine"));
        Self { set, site, reads_machine, reads_facts, needs_only_name }
    }

    /// Whether a rule that may be tried for this server reads the labels of its machine.
    ///
    /// A server's labels are stored with its binding. If they may have been lost, the rules would run as if there were
    /// none, so the preflight check asks this first and reports that the labels are unknown.
    pub(crate) fn reads_labels(&self, name: &Identity) -> bool {
        let refers_to_labels = |template: &StepTemplate| {
            let references = template.references();
            let mut paths = references.iter().filter_map(|reference| reference.below("machine"));
            // `machine.labels`, or `machine` as a whole.
            paths.any(|path| !matches!(path.first(), Some(Segment::Key(member)) if member != "labels"))
        };

        // If the key of the inventory lookup uses labels, a rule that reads `row` depends on them too.
        let is_looked_up_by_labels =
            self.set.lookup.as_ref().is_some_and(|lookup| refers_to_labels(&lookup.key));
        let reads =
            |template| refers_to_labels(template) || (is_looked_up_by_labels && refers_to(template, "row"));
        for rule in self.set.rules.iter().filter(|rule| rule.allows_name(Some(name))) {
            if rule.templates().any(reads) {
                return true;
            }
            // This rule matches for certain, so no later one is tried.
            if rule.when.is_none() {
                break;
            }
        }
        false
    }

    /// Looks the server up in the inventory, and returns the variables that this adds, such as `row`.
    pub(crate) async fn row_variables(&self, input: &HelperInput) -> Result<Members, RulesFailure> {
        self.set.row_variables(input).await
    }

    /// The response of the first rule that matches.
    pub(crate) async fn decide(&self, input: &HelperInput) -> Result<HelperReply, RulesFailure> {
        Ok(self.set.first_match(input, self.site, &mut Vec::new()).await?.reply)
    }
}
