//! Finds the first rule that matches a server, and evaluates it.

use std::fmt;

use quartermaster_kit::provider::{Members, Segment, ValidationError, Value};
use quartermaster_proto::choria::Identity;
use quartermaster_proto::helper::{HelperInput, HelperReply, reply_of_outputs};
use quartermaster_providers::steps::{PartialValue, Scope, StepTemplate};
use serde::Serialize;

use super::RulesError;
use super::file::{Rule, RuleSet};
use super::reply::{RulesSite, merge, tidy};

pub struct RulesDecision {
    /// Of each rule up to the one that matched.
    pub verdicts: Vec<RuleVerdict>,
    pub reply: Result<RulesReply, RulesError>,
}

pub struct RulesReply {
    pub reply: HelperReply,
    /// The same, as a helper would have written it.
    pub value: Value,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RuleVerdict {
    /// Its number and line.
    pub rule: String,
    pub matches: bool,
    pub why: &'static str,
}

impl fmt::Display for RuleVerdict {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {}", self.rule, self.why)
    }
}

impl RuleSet {
    pub(super) async fn decide(&self, input: &[u8], site: &RulesSite) -> RulesDecision {
        let mut verdicts = Vec::new();
        let reply = match serde_json::from_slice(input) {
            Ok(input) => self.first_match(&input, site, &mut verdicts).await,
            Err(error) => Err(RulesError::Input(error)),
        };
        RulesDecision { verdicts, reply }
    }

    pub(super) async fn first_match(
        &self,
        input: &HelperInput,
        site: &RulesSite,
        verdicts: &mut Vec<RuleVerdict>,
    ) -> Result<RulesReply, RulesError> {
        let name = Identity::parse(&input.identity).ok();
        let is_named = |rule: &Rule| {
            rule.names.is_empty()
                || name.as_ref().is_some_and(|name| rule.names.iter().any(|pattern| name.matches(pattern)))
        };
        let mut scope = Scope::known(Members::from([
            ("server".to_owned(), self.server(input)?),
            ("machine".to_owned(), input.machine.clone().unwrap_or_default().value()),
        ]));
        for rule in &self.rules {
            let mut note =
                |matches, why| verdicts.push(RuleVerdict { rule: rule.title.clone(), matches, why });
            if !is_named(rule) {
                note(false, "the name matches none of `names`");
                continue;
            }
            // A server that no rule looks up doesn't depend on the inventory.
            let needs_row = !scope.roots.contains_key("row")
                && rule.templates().any(|template| refers_to(template, "row"));
            if let Some(lookup) = self.lookup.as_ref().filter(|_| needs_row) {
                let row = lookup.row(&scope).await?;
                scope.roots.insert("row".to_owned(), PartialValue::Known(row));
            }
            let when = rule.when.as_ref().map(|when| when.condition(&scope)).transpose();
            if when
                .map_err(|errors| rule.failed("`when`: ", &errors, &scope))?
                .is_some_and(|is_true| is_true != Some(true))
            {
                note(false, "`when` is false");
                continue;
            }
            note(true, "matches");
            return reply(&rule.title, rule.value(&scope, || site.defaults(input))?);
        }
        reply(
            "no rule",
            Value::object([("defer", true.into()), ("msg", "no rule matches this server".into())]),
        )
    }

    pub(super) fn templates(&self) -> impl Iterator<Item = &StepTemplate> {
        self.rules.iter().flat_map(Rule::templates).chain(self.lookup.as_ref().map(|lookup| &lookup.key))
    }

    fn server(&self, input: &HelperInput) -> Result<Value, RulesError> {
        let paths = self
            .templates()
            .flat_map(StepTemplate::references)
            .filter_map(|reference| reference.below("server"));
        Ok(input.server_value(&input.inventory, paths)?)
    }
}

fn reply(place: &str, value: Value) -> Result<RulesReply, RulesError> {
    let reply =
        reply_of_outputs(&value).map_err(|source| RulesError::Reply { place: place.to_owned(), source })?;
    Ok(RulesReply { reply, value })
}

impl Rule {
    fn value(&self, scope: &Scope, defaults: impl FnOnce() -> Value) -> Result<Value, RulesError> {
        let evaluate = |template: &StepTemplate, part: &str| match template.evaluate(scope) {
            Ok(value) => Ok(value.known().cloned().unwrap_or_default()),
            Err(errors) => Err(self.failed(part, &errors, scope)),
        };
        for (name, template) in &self.endings {
            let found = ending(name, template, scope)
                .map_err(|errors| self.failed(&format!("`{name}`: "), &errors, scope))?;
            let Some(mut message) = found else { continue };
            // The rest of the reply isn't needed, and may refer to a row that is missing.
            if let (true, StepTemplate::Object(own)) = (message.is_empty(), &self.own) {
                let written =
                    own.get("msg").map(|msg| evaluate(msg, "`msg`: ")).transpose()?.unwrap_or_default();
                message = written.as_str().map_or_else(|| format!("by {}", self.title), str::to_owned);
            }
            return Ok(Value::object([(*name, true.into()), ("msg", message.into())]));
        }
        let written = merge(evaluate(&self.shared, "`all`: ")?, evaluate(&self.own, "")?);
        Ok(tidy(&merge(defaults(), written)))
    }

    fn failed(&self, part: &str, errors: &[ValidationError], scope: &Scope) -> RulesError {
        let problem = ValidationError::join(errors);
        let has_no_row = scope.roots.get("row").and_then(PartialValue::known).is_some_and(Value::is_null);

        let mut missing: Vec<_> = self.templates().flat_map(StepTemplate::references).collect();
        missing.retain(|reference| errors.iter().any(|error| reference.causes(error, scope)));
        let help = if has_no_row && missing.iter().any(|reference| reference.below("row").is_some()) {
            "; the look-up found no row for this server"
        } else if missing.is_empty() {
            ""
        } else {
            "; `try(VALUE, DEFAULT)` allows a missing value"
        };

        RulesError::Expression { place: self.title.clone(), problem: format!("{part}{problem}{help}") }
    }
}

/// If `defer` or `shutdown` applies, returns its message, which may be empty. Only `defer` can be a message itself, so that
/// neither a mistyped condition nor the word `no` in a table shuts a server down.
pub(super) fn ending(
    name: &str,
    template: &StepTemplate,
    scope: &Scope,
) -> Result<Option<String>, Vec<ValidationError>> {
    let condition = template.condition(scope).map(|applies| (applies == Some(true)).then(String::new));
    let is_message = match template {
        StepTemplate::Text(_) => true,
        StepTemplate::Literal(text) => text.as_str().is_some() && condition.is_err(),
        _ => false,
    };
    if !is_message || name != "defer" {
        return condition;
    }
    Ok(Some(template.evaluate(scope)?.known().and_then(Value::as_str).unwrap_or_default().to_owned()))
}

pub(super) fn refers_to(template: &StepTemplate, root: &str) -> bool {
    template
        .references()
        .iter()
        .any(|reference| matches!(reference.path.first(), Some(Segment::Key(name)) if name == root))
}
