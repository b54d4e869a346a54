//! Finds the first rule that matches a server, and evaluates it. `Rules` and `PinnedRules` both do that here.
//!
//! Rules are the built-in alternative to a helper, so they take a helper's input and produce a helper's response. A
//! rule matches by `names` and `when`, and a server that no rule matches is deferred. Unless its `defer` or `shutdown`
//! applies, the response has three layers: the deployment's defaults, the section `all`, and the rule's own keys on
//! top.
//!
//! Expressions can read the variables, or *roots*, `server` (what it reports), `machine` (what was verified about it),
//! `row` (its entry in the inventory) and `fleet` (the collective and the caller IDs of its broker network). A `Scope`
//! holds their values. All of these values are known here, unlike in the checks of the rules file.

use std::fmt;

use quartermaster_kit::provider::{Members, Segment, ValidationError, Value};
use quartermaster_proto::choria::Identity;
use quartermaster_proto::helper::{HelperInput, HelperReply, reply_of_outputs};
use quartermaster_providers::steps::{PartialValue, Scope, StepTemplate};
use serde::Serialize;

use super::file::{Rule, RuleSet};
use super::reply::{RulesSite, merge, normalize_reply};
use super::{RulesError, RulesFailure, fleet};
use crate::vault::KnownNetwork;

/// The response for one server, and how the rules arrived at it.
pub struct RulesDecision {
    /// The result of each rule that was tried, up to the one that matched.
    pub tried_rules: Vec<RuleMatch>,
    pub reply: Result<RulesReply, RulesError>,
}

pub struct RulesReply {
    pub reply: HelperReply,
    /// The same response as JSON, as a helper would have written it.
    pub value: Value,
}

/// Whether one rule matched a server, and why.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RuleMatch {
    /// The rule's number and line.
    pub rule: String,
    pub matches: bool,
    pub why: &'static str,
}

impl fmt::Display for RuleMatch {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {}", self.rule, self.why)
    }
}

impl RuleSet {
    /// Evaluates the first matching rule, and adds an entry to `tried_rules` for each rule tried. A server that no rule
    /// matches is deferred.
    pub(super) async fn first_match(
        &self,
        input: &HelperInput,
        site: &RulesSite,
        tried_rules: &mut Vec<RuleMatch>,
    ) -> Result<RulesReply, RulesFailure> {
        self.first_match_among(&self.rules, input, site, tried_rules).await
    }

    pub(super) async fn first_match_among(
        &self,
        rules: &[Rule],
        input: &HelperInput,
        site: &RulesSite,
        tried_rules: &mut Vec<RuleMatch>,
    ) -> Result<RulesReply, RulesFailure> {
        let name = Identity::parse(&input.identity).ok();
        let mut scope = self.scope(input)?;
        self.set_fleet(&mut scope, &site.network);

        for rule in rules {
            let mut note =
                |matches, why| tried_rules.push(RuleMatch { rule: rule.title.clone(), matches, why });
            if !rule.allows_name(name.as_ref()) {
                note(false, "the name matches none of `names`");
                continue;
            }

            // The server is only looked up once a rule for its name reads `row`. A server that an earlier rule matches
            // is therefore provisioned even if the inventory is unavailable.
            let needs_row = !scope.roots.contains_key("row")
                && rule.templates().any(|template| refers_to(template, "row"));
            if needs_row && let Some(lookup) = &self.lookup {
                let found = lookup.roots(&scope).await?;
                scope.roots.extend(found.into_iter().map(|(name, value)| (name, PartialValue::Known(value))));
            }

            if !rule.when_holds(&scope)? {
                note(false, "`when` is false");
                continue;
            }

            note(true, "matches");
            // The rule's brokers may send the server to another network. `fleet` must then describe that network.
            if let Some(network) = rule.destination_network(&scope, site) {
                self.set_fleet(&mut scope, network);
            }
            let value = rule.reply_value(&scope, |rule_output| site.defaults(input, rule_output))?;
            return Ok(parse_reply(&rule.title, value)?);
        }

        let deferral = Value::object([("defer", true.into()), ("msg", "no rule matches this server".into())]);
        Ok(parse_reply("no rule", deferral)?)
    }

    /// Gives `fleet` the values of this network, if a rule reads it.
    pub(super) fn set_fleet(&self, scope: &mut Scope, network: &KnownNetwork) {
        if self.reads_fleet {
            let value = fleet::value(network, &self.operators);
            scope.roots.insert(fleet::ROOT.to_owned(), PartialValue::Known(value));
        }
    }

    fn scope(&self, input: &HelperInput) -> Result<Scope, RulesError> {
        Ok(Scope::known(Members::from([
            ("server".to_owned(), self.server_variable(input)?),
            ("machine".to_owned(), input.machine.clone().unwrap_or_default().value()),
        ])))
    }

    /// Looks the server up in the inventory, and returns the variables that this adds to the scope.
    pub(super) async fn row_variables(&self, input: &HelperInput) -> Result<Members, RulesFailure> {
        let Some(lookup) = &self.lookup else { return Ok(Members::new()) };
        lookup.roots(&self.scope(input)?).await
    }

    pub(super) fn templates(&self) -> impl Iterator<Item = &StepTemplate> {
        self.rules.iter().flat_map(Rule::templates).chain(self.lookup.as_ref().map(|lookup| &lookup.key))
    }

    /// The value of `server`, as far as the rules read it. `input.inventory` is the reply to Choria's action
    /// `inventory`, which has the facts.
    fn server_variable(&self, input: &HelperInput) -> Result<Value, RulesError> {
        let paths = self
            .templates()
            .flat_map(StepTemplate::references)
            .filter_map(|reference| reference.below("server"));
        Ok(input.server_value(&input.inventory, paths)?)
    }
}

/// `place` names the rule in an error.
fn parse_reply(place: &str, value: Value) -> Result<RulesReply, RulesError> {
    let reply =
        reply_of_outputs(&value).map_err(|source| RulesError::Reply { place: place.to_owned(), source })?;
    Ok(RulesReply { reply, value })
}

impl Rule {
    /// `name` is `None` if the server's identity is invalid.
    pub(super) fn allows_name(&self, name: Option<&Identity>) -> bool {
        self.names.is_empty()
            || name.is_some_and(|name| self.names.iter().any(|pattern| name.matches(pattern)))
    }

    fn when_holds(&self, scope: &Scope) -> Result<bool, RulesError> {
        let Some(when) = &self.when else { return Ok(true) };

        let holds =
            when.condition(scope).map_err(|errors| self.expression_error("`when`: ", &errors, scope))?;
        Ok(holds == Some(true))
    }

    /// The network to which this rule sends the server, if the deployment has several and the rules read `fleet`.
    fn destination_network<'s>(&self, scope: &Scope, site: &'s RulesSite) -> Option<&'s KnownNetwork> {
        if !site.network.directory().has_several() || !scope.roots.contains_key(fleet::ROOT) {
            return None;
        }

        // An error is reported when the rule is evaluated for its result.
        let part = |template| self.evaluate(template, "", scope).ok();
        Some(site.network_for(&merge(part(&self.inherited_keys)?, part(&self.own_keys)?)))
    }

    /// The response of this rule for a server that it matches.
    ///
    /// `defaults` builds the lowest layer. It receives the two upper layers, because their brokers select the network
    /// whose defaults apply.
    fn reply_value(
        &self,
        scope: &Scope,
        defaults: impl FnOnce(&Value) -> Value,
    ) -> Result<Value, RulesError> {
        // After `defer` or `shutdown`, the rest of the reply isn't needed, and may refer to a row that is missing.
        if let Some(reply) = self.defer_or_shutdown_reply(scope)? {
            return Ok(reply);
        }

        let inherited = self.evaluate(&self.inherited_keys, "`all`: ", scope)?;
        let own = self.evaluate(&self.own_keys, "", scope)?;
        let rule_output = merge(inherited, own);

        // Refuse inserted values that would become syntax, such as a comma that adds an item to a list.
        for (part, template) in [("`all`: ", &self.inherited_keys), ("", &self.own_keys)] {
            super::inserted::check(template, scope).map_err(|error| RulesError::Expression {
                place: self.title.clone(),
                problem: format!("{part}{error}"),
            })?;
        }

        Ok(normalize_reply(&merge(defaults(&rule_output), rule_output)))
    }

    fn defer_or_shutdown_reply(&self, scope: &Scope) -> Result<Option<Value>, RulesError> {
        for (name, template) in &self.defer_and_shutdown {
            let found = stop_message(name, template, scope)
                .map_err(|errors| self.expression_error(&format!("`{name}`: "), &errors, scope))?;
            let Some(mut message) = found else { continue };

            // A plain condition has no message, so use the rule's `msg`, or else name the rule.
            if message.is_empty()
                && let StepTemplate::Object(own) = &self.own_keys
            {
                let msg_value = match own.get("msg") {
                    Some(msg) => self.evaluate(msg, "`msg`: ", scope)?,
                    None => Value::Null,
                };
                message = msg_value.as_str().map_or_else(|| format!("by {}", self.title), str::to_owned);
            }
            return Ok(Some(Value::object([(*name, true.into()), ("msg", message.into())])));
        }
        Ok(None)
    }

    fn evaluate(&self, template: &StepTemplate, part: &str, scope: &Scope) -> Result<Value, RulesError> {
        match template.evaluate(scope) {
            Ok(value) => Ok(value.known().cloned().unwrap_or_default()),
            Err(errors) => Err(self.expression_error(part, &errors, scope)),
        }
    }

    /// Builds the error for an expression, with a hint if a value was missing. `part` begins the message.
    pub(super) fn expression_error(
        &self,
        part: &str,
        errors: &[ValidationError],
        scope: &Scope,
    ) -> RulesError {
        let problem = ValidationError::join(errors);
        let has_no_row = scope.roots.get("row").and_then(PartialValue::known).is_some_and(Value::is_null);

        let mut missing: Vec<_> = self.templates().flat_map(StepTemplate::references).collect();
        // Keep the references that fail with one of these errors when they are evaluated alone.
        missing.retain(|reference| errors.iter().any(|error| reference.causes(error, scope)));
        let help = if has_no_row && missing.iter().any(|reference| reference.below("row").is_some()) {
            "; the lookup found no row for this server"
        } else if missing.is_empty() {
            ""
        } else {
            "; `try(VALUE, DEFAULT)` allows a missing value"
        };

        RulesError::Expression { place: self.title.clone(), problem: format!("{part}{problem}{help}") }
    }
}

/// Returns the message if the key `name`, which is `defer` or `shutdown`, is known to apply. The message is empty if
/// the key is a condition.
///
/// `defer` can also be a message, as in `defer: not in the inventory`, and then always applies. `shutdown` must be a
/// condition, so that neither a mistyped condition nor the word `no` from an inventory shuts a server down.
pub(super) fn stop_message(
    name: &str,
    template: &StepTemplate,
    scope: &Scope,
) -> Result<Option<String>, Vec<ValidationError>> {
    let condition = template.condition(scope).map(|applies| (applies == Some(true)).then(String::new));
    // A plain string is only a message if it is no valid condition.
    let is_message = match template {
        StepTemplate::Text(_) => true,
        StepTemplate::Literal(text) => text.as_str().is_some() && condition.is_err(),
        _ => false,
    };
    if !is_message || name != "defer" {
        return condition;
    }

    let message = template.evaluate(scope)?;
    Ok(Some(message.known().and_then(Value::as_str).unwrap_or_default().to_owned()))
}

/// Whether an expression in the template reads this top-level variable, or a part of it.
pub(super) fn refers_to(template: &StepTemplate, root: &str) -> bool {
    template
        .references()
        .iter()
        .any(|reference| matches!(reference.path.first(), Some(Segment::Key(name)) if name == root))
}
