//! Validates a rules file on its own, for `check --rules`: without a configuration, secrets or a network.
//!
//! The rules are evaluated for every row of their inventory file. The row is known, and so is the server's name if
//! rows are looked up by name. What a server reports (`server`) and what admission knows (`machine`) are unknown. A
//! failure is therefore only an error if it can't depend on those, and a warning otherwise.

use std::collections::BTreeMap;
use std::path::Path;

use quartermaster_common::config::{Faults, Severity};
use quartermaster_common::text::causes;
use quartermaster_kit::provider::{Segment, Type, Value};
use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::helper::{policy_findings, problems_in_every_network, reply_of_outputs};
use quartermaster_providers::steps::{PartialValue, Scope, StepReference, StepTemplate};
use serde::Serialize;

use super::cells::EMPTY_PAGE;
use super::check::{SERVER_FIELDS, known_parts, with_permissive_policies};
use super::evaluate::{refers_to, stop_message};
use super::file::{Rule, RuleSet};
use super::fleet::{self, OperatorCallers, OperatorList};
use super::reply::{merge, normalize_reply};
use super::{RulesError, RulesSources};

const DUMMY_COLLECTIVE: &str = "choria";
const DUMMY_ADMIN: &str = "choria=admin";
const DUMMY_READER: &str = "choria=reader";
const DUMMY_CALLER: &str = "choria=quartermaster";
/// Maximum length of a row's key in messages, in characters.
const MAX_KEY: usize = 255;

/// What the rules do with the rows of their inventory.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct RowCounts {
    pub configured: usize,
    /// Deferred by a rule, or because no rule matches.
    pub deferred: usize,
    pub shut_down: usize,
    pub failed: usize,
    /// The result depends on what the server reports.
    pub undecided: usize,
    /// The key is not a host name, so no server gets the row.
    pub skipped: usize,
}

/// Reads and checks the rules. There are no counts if they can't be read, or have no inventory file.
pub fn validate_rules(path: &Path) -> (Option<RowCounts>, Faults) {
    let callers =
        OperatorCallers { admins: vec![DUMMY_ADMIN.to_owned()], readers: vec![DUMMY_READER.to_owned()] };
    let operators = OperatorList { path: path.to_owned(), read: Box::new(move |_| Ok(callers.clone())) };
    let sources = RulesSources { operators: Some(operators), skips_secrets: true, ..RulesSources::default() };

    let (set, mut faults, _) = RuleSet::read(path, &sources);
    let counts = set.and_then(|set| set.validate(&mut faults));
    faults.sort();
    (counts, faults)
}

/// The problems of all rows, by path in the rules file, severity and text. Rows with the same problem are reported
/// together.
#[derive(Default)]
struct RowProblems<'r>(BTreeMap<(&'r str, Severity, String), AffectedRows>);

struct AffectedRows {
    first: String,
    count: usize,
}

impl<'r> RowProblems<'r> {
    fn add(&mut self, rule_path: &'r str, severity: Severity, problem: String, row: &str) {
        let new = || AffectedRows { first: escape_bounded(row, MAX_KEY), count: 0 };
        self.0.entry((rule_path, severity, problem)).or_insert_with(new).count += 1;
    }

    fn report(self, faults: &mut Faults) {
        for ((rule_path, severity, problem), AffectedRows { first, count }) in self.0 {
            let rows = match count {
                1 => first,
                _ => format!("{first} and {} more", count - 1),
            };
            let effect = if severity == Severity::Error { "fails" } else { "may fail" };
            faults.about(severity, rule_path, format!("provisioning {effect} for {rows}: {problem}"), "");
        }
    }
}

impl RuleSet {
    /// Checks the parts of each rule that are the same for all servers, and then evaluates the rules for each row.
    fn validate(&self, faults: &mut Faults) -> Option<RowCounts> {
        // This scope has the type of each variable, but no values. Its faults were reported when the rules were read.
        let mut scope = self.unknown_scope(&mut Faults::default());
        let names = fleet::value_with_fields(DUMMY_COLLECTIVE, &self.operators, DUMMY_CALLER);
        scope.roots.insert(fleet::ROOT.to_owned(), PartialValue::Known(names));

        for rule in self.rules.iter().filter(|rule| rule.may_configure(&scope)) {
            rule.validate_constants(&scope, faults);
        }
        // Stop after an error in a constant, which would be reported again for the rows.
        if !faults.may_start() {
            return None;
        }

        let lookup = self.lookup.as_ref()?;
        let mut counts = RowCounts::default();
        let mut problems = RowProblems::default();
        scope.roots.insert(EMPTY_PAGE.to_owned(), PartialValue::Known(false.into()));

        for (row_key, row) in lookup.rows()? {
            let name = match lookup.name_of(&row_key).map(|name| Identity::parse(&name)) {
                Some(Err(_)) => {
                    counts.skipped += 1;
                    continue;
                }
                name => name.and_then(Result::ok),
            };

            match row {
                Ok(row) => {
                    scope.roots.insert("row".to_owned(), PartialValue::Known(row));
                    scope.roots.insert("server".to_owned(), server_named(name.as_ref()));
                    let shown = name.as_ref().map_or(row_key.as_str(), Identity::as_str);
                    let report =
                        |rule_path, severity, problem| problems.add(rule_path, severity, problem, shown);
                    counts.add(self.validate_row(name.as_ref(), &scope, report));
                }
                Err(defect) => {
                    counts.failed += 1;
                    problems.add("lookup.file", Severity::Error, defect.to_string(), &row_key);
                }
            }
        }

        problems.report(faults);

        let RowCounts { configured, deferred, shut_down, failed, undecided, .. } = counts;
        let shuts_down_every_row = shut_down > 0 && configured + deferred + failed + undecided == 0;
        if shuts_down_every_row && !self.may_configure_unlisted(scope) {
            let what = "the rules shut down every server in the inventory, and configure no other server";
            faults.error(
                "rules",
                what,
                "check the conditions of the rules with `shutdown`, and the inventory",
            );
        }
        Some(counts)
    }

    /// Whether a server without a row may be configured, as it is if the inventory only lists retired servers.
    fn may_configure_unlisted(&self, mut scope: Scope) -> bool {
        scope.roots.insert("row".to_owned(), PartialValue::Known(Value::Null));
        scope.roots.insert("server".to_owned(), server_named(None));

        for rule in &self.rules {
            // A rule that fails for every unlisted server configures none.
            let holds = rule.condition(&scope);
            let fails =
                holds.is_err() && rule.when.as_ref().is_some_and(|when| reads_only_known_values(when, None));
            if holds == Ok(Some(false)) {
                continue;
            }

            let may_configure = match rule.result(&scope, None) {
                Ok(RowResult::Configured | RowResult::Undecided) => rule.may_configure(&scope),
                Ok(RowResult::Deferred | RowResult::ShutDown | RowResult::Failed) => false,
                Err(problem) => !problem.is_certain,
            };
            if may_configure && !fails {
                return true;
            }
            if rule.allows_every_name() && (fails || holds == Ok(Some(true))) {
                break;
            }
        }
        false
    }

    /// Tries each rule that may be reached with this row. The first rule that matches a server decides.
    ///
    /// For example, if the `when` of the first rule reads a fact, that rule may or may not match. The second rule is
    /// then tried too, but the problems of both are only warnings, and the row is `Undecided`.
    fn validate_row<'r>(
        &'r self,
        name: Option<&Identity>,
        scope: &Scope,
        mut report: impl FnMut(&'r str, Severity, String),
    ) -> RowResult {
        // False once an earlier rule may or may not have matched.
        let mut is_surely_reached = true;

        for rule in self.rules.iter().filter(|rule| name.is_none() || rule.allows_name(name)) {
            let name_surely_matches = name.is_some() || rule.names.is_empty();
            let (surely_matches, result) = match rule.condition(scope) {
                Ok(Some(false)) => continue,
                Ok(holds) => (name_surely_matches && holds.is_some(), rule.result(scope, name)),
                Err(problem) => {
                    let is_certain =
                        rule.when.as_ref().is_some_and(|when| reads_only_known_values(when, name));
                    (name_surely_matches && is_certain, Err(RuleProblem { problem, is_certain }))
                }
            };

            let result = result.unwrap_or_else(|RuleProblem { problem, is_certain }| {
                let is_certain = is_certain && is_surely_reached && surely_matches;
                report(&rule.key, if is_certain { Severity::Error } else { Severity::Warning }, problem);
                if is_certain { RowResult::Failed } else { RowResult::Undecided }
            });
            if surely_matches {
                return if is_surely_reached { result } else { RowResult::Undecided };
            }
            is_surely_reached = false;
        }

        if is_surely_reached { RowResult::Deferred } else { RowResult::Undecided }
    }
}

/// What the rules do with one row; see [`RowCounts`].
#[derive(Clone, Copy)]
enum RowResult {
    Configured,
    Deferred,
    ShutDown,
    Failed,
    Undecided,
}

impl RowCounts {
    const fn add(&mut self, result: RowResult) {
        match result {
            RowResult::Configured => self.configured += 1,
            RowResult::Deferred => self.deferred += 1,
            RowResult::ShutDown => self.shut_down += 1,
            RowResult::Failed => self.failed += 1,
            RowResult::Undecided => self.undecided += 1,
        }
    }
}

struct RuleProblem {
    problem: String,
    /// The rule has this problem whatever the server reports.
    is_certain: bool,
}

impl Rule {
    /// Reports the mistakes that are the same for every server.
    fn validate_constants(&self, scope: &Scope, faults: &mut Faults) {
        // A policy whose text depends on the server is assumed to allow everything, so that it causes no false problem.
        let known = |template: &StepTemplate| template.evaluate(scope).ok().map(with_permissive_policies);
        let (Some(inherited), Some(own)) = (known(&self.inherited_keys), known(&self.own_keys)) else {
            return;
        };
        let rule_output = merge(known_parts(&inherited), known_parts(&own));
        let Ok(reply) = reply_of_outputs(&normalize_reply(&rule_output)) else { return };

        // A list of which no item is known would look empty.
        if !self.has_computed_list(scope) {
            // Settings with which a server would not come into service, whatever its network and credentials are.
            for problem in problems_in_every_network(&reply) {
                faults.error(&self.key, problem, "");
            }
        }
        for policy_warning in policy_findings(&reply) {
            if !faults.warnings().any(|known| known.what == policy_warning) {
                faults.warning(&self.key, policy_warning, "see docs/policies.md");
            }
        }
    }

    /// Whether the rule's output has a list whose items all depend on unknown values.
    fn has_computed_list(&self, scope: &Scope) -> bool {
        [&self.inherited_keys, &self.own_keys]
            .iter()
            .any(|part| part.evaluate(scope).is_ok_and(|it| has_wholly_unknown_list(&it)))
    }

    /// The value of `when`. `None` if it depends on the server.
    fn condition(&self, scope: &Scope) -> Result<Option<bool>, String> {
        let Some(when) = &self.when else { return Ok(Some(true)) };
        when.condition(scope).map_err(|errors| problem_of(self.expression_error("`when`: ", &errors, scope)))
    }

    /// What the rule does with a server that it matches.
    fn result(&self, scope: &Scope, name: Option<&Identity>) -> Result<RowResult, RuleProblem> {
        // An earlier `defer` or `shutdown` that depends on unknown values may or may not apply.
        let mut may_have_stopped = false;
        for (key, template) in &self.defer_and_shutdown {
            match stop_message(key, template, scope) {
                Ok(Some(_)) if may_have_stopped => return Ok(RowResult::Undecided),
                Ok(Some(_)) if *key == "shutdown" => return Ok(RowResult::ShutDown),
                Ok(Some(_)) => return Ok(RowResult::Deferred),
                Ok(None) => may_have_stopped |= !matches!(template.condition(scope), Ok(Some(_))),
                Err(errors) => {
                    let problem = problem_of(self.expression_error(&format!("`{key}`: "), &errors, scope));
                    return Err(RuleProblem {
                        problem,
                        is_certain: !may_have_stopped && reads_only_known_values(template, name),
                    });
                }
            }
        }

        match self.configuration_problem(scope) {
            None if may_have_stopped => Ok(RowResult::Undecided),
            None => Ok(RowResult::Configured),
            Some(problem) => {
                let is_certain = !may_have_stopped
                    && is_failure_certain(&self.inherited_keys, name)
                    && is_failure_certain(&self.own_keys, name);
                Err(RuleProblem { problem, is_certain })
            }
        }
    }

    /// The first problem of the rule's output: an expression fails, an inserted value would become syntax, the
    /// response is invalid, or no server would come into service with it.
    fn configuration_problem(&self, scope: &Scope) -> Option<String> {
        let mut rule_output = Value::Null;
        for (part, template) in [("`all`: ", &self.inherited_keys), ("", &self.own_keys)] {
            match template.evaluate(scope) {
                Ok(value) => rule_output = merge(rule_output, known_parts(&value)),
                Err(errors) => return Some(problem_of(self.expression_error(part, &errors, scope))),
            }
            if let Err(error) = super::inserted::check(template, scope) {
                return Some(format!("{part}{error}"));
            }
        }

        match reply_of_outputs(&normalize_reply(&rule_output)) {
            Err(error) => Some(causes(&error)),
            Ok(_) if self.has_computed_list(scope) => None,
            Ok(reply) => problems_in_every_network(&reply).into_iter().next(),
        }
    }
}

/// The text of an error without its rule, which the report names already.
fn problem_of(error: RulesError) -> String {
    match error {
        RulesError::Expression { problem, .. } => problem,
        other => causes(&other),
    }
}

fn has_wholly_unknown_list(value: &PartialValue) -> bool {
    match value {
        PartialValue::List(items) => items.iter().all(|item| item.known().is_none()),
        PartialValue::Object(fields) => fields.values().any(has_wholly_unknown_list),
        PartialValue::Known(_) | PartialValue::Unknown(_) => false,
    }
}

fn reads_only_known_values(template: &StepTemplate, name: Option<&Identity>) -> bool {
    let is_name = |path: &[Segment]| matches!(path, [Segment::Key(field)] if field == "identity");
    let is_unknown = |reference: &StepReference| {
        reference.below("server").is_some_and(|path| name.is_none() || !is_name(path))
    };
    !refers_to(template, "machine") && !template.references().into_iter().any(is_unknown)
}

/// Whether a failure of this template would occur whatever the server reports.
///
/// That is so unless one expression reads both the row and unknown values. An expression that doesn't read the row was
/// checked when the rules were read, so the failure must come from an expression whose values are all known.
fn is_failure_certain(template: &StepTemplate, name: Option<&Identity>) -> bool {
    match template {
        StepTemplate::Object(_) | StepTemplate::List(_) => {
            template.parts().into_iter().all(|part| is_failure_certain(part, name))
        }
        _ => reads_only_known_values(template, name) || !refers_to(template, "row"),
    }
}

/// The value of `server`, of which at most the name is known.
fn server_named(name: Option<&Identity>) -> PartialValue {
    let field = |field: &str| match name {
        Some(name) if field == "identity" => PartialValue::Known(name.as_str().into()),
        _ => PartialValue::Unknown(Type::Any),
    };
    PartialValue::Object(SERVER_FIELDS.into_iter().map(|name| (name.to_owned(), field(name))).collect())
}
