//! Finds mistakes in rules before a server meets them.

use quartermaster_kit::provider::{Field, Segment, Type, Value};
use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::helper::reply_of_outputs;
use quartermaster_providers::steps::{BinaryOperator, PartialValue, Scope, StepTemplate};
use quartermaster_runtime::config::Faults;
use quartermaster_runtime::config::setting::join;
use quartermaster_runtime::suggest::near;

use super::evaluate::{ending, refers_to};
use super::file::{Rule, RuleSet, report};
use super::reply::tidy;

/// The members of `server`. A server chooses the first three freely.
const SERVER: [&str; 7] = ["facts", "inventory", "version", "identity", "jwt", "csr", "ed25519_pubkey"];
/// The keys of a reply that say what a server or its callers may do.
const PERMISSIONS: [&[&str]; 4] =
    [&["server_claims"], &["action_policies"], &["opa_policies"], &["configuration", "collectives"]];
const CLAIMS: [&str; 5] = ["exp", "collectives", "ou", "permissions", "pub_subjects"];
const CLAIMED_PERMISSIONS: [&str; 4] = ["submission", "streams", "governor", "service_host"];

impl RuleSet {
    pub(super) fn check(&self, faults: &mut Faults) {
        let mut scope = Scope::default();
        scope.roots.insert("server".to_owned(), PartialValue::Unknown(object(SERVER, &Type::Any)));
        let machine = object(["key", "evidence", "labels"], &Type::Any);
        scope.roots.insert("machine".to_owned(), PartialValue::Unknown(machine));
        if let Some(lookup) = &self.lookup {
            report("lookup.key", lookup.key.evaluate(&scope).err().unwrap_or_default(), faults);
            let row = lookup.columns().map_or(Type::Any, |columns| object(columns, &Type::String));
            scope.roots.insert("row".to_owned(), PartialValue::Unknown(row));
        }
        let is_row_chosen = self.lookup.as_ref().is_some_and(|lookup| uses_facts(&lookup.key));
        let is_chosen =
            |template: &StepTemplate| uses_facts(template) || (is_row_chosen && refers_to(template, "row"));
        self.check_lookup(faults);
        let (mut catches_all, mut has_asked_row, mut has_asked_facts) = (None, false, false);
        for rule in &self.rules {
            rule.check_values(&scope, faults);
            let always_ends =
                |(name, template): &(&str, _)| matches!(ending(name, template, &scope), Ok(Some(_)));
            let configures = !rule.endings.iter().any(always_ends);
            // What an earlier rule has sorted out doesn't reach this one.
            let conditions = || rule.when.iter().chain(rule.endings.iter().map(|(_, template)| template));
            has_asked_facts |= conditions().any(is_chosen);
            let mut permissions = PERMISSIONS.iter().filter_map(|path| part(&rule.own, path)).peekable();
            let shared = PERMISSIONS.iter().filter_map(|path| part(&rule.shared, path));
            let is_selected_by_facts = permissions.peek().is_some() && has_asked_facts;
            if configures && (is_selected_by_facts || permissions.chain(shared).any(is_chosen)) {
                let what = "permissions depend on facts, which every server chooses itself";
                faults.warning(
                    &rule.key,
                    what,
                    "decide by `names`, by a look-up of the name, or by `server.jwt`",
                );
            }
            has_asked_row |=
                conditions().any(|condition| refers_to(condition, "row") || refers_to(condition, "machine"));
            let is_for_all = rule.names.is_empty() || rule.names.iter().any(|name| name == "*");
            if let Some(earlier) = catches_all {
                faults.warning(
                    &rule.key,
                    format!("it is never reached, because {earlier} matches every server"),
                    "move it up",
                );
            } else if configures && rule.names.is_empty() && !has_asked_row {
                let what = "it admits any name that a machine gives itself";
                faults.warning(&rule.key, what, "add `names`; write `names: ['*']` if this is intended");
            }
            catches_all = catches_all.or((is_for_all && rule.when.is_none()).then_some(&rule.title));
        }
    }

    fn check_lookup(&self, faults: &mut Faults) {
        let Some(lookup) = &self.lookup else { return };
        if !self.rules.iter().flat_map(Rule::templates).any(|template| refers_to(template, "row")) {
            let help =
                "to admit only servers that have one, begin with `{when: '${row == null}', defer: unknown}`";
            faults.warning("lookup", "it has no effect, because no rule refers to `row`", help);
        }
        for rule in self.rules.iter().filter(|_| lookup.columns().is_some()) {
            if rule.templates().any(compares_cell_in_vain) {
                let what = "it compares a cell with a boolean or a number, but all cells of CSV are text";
                faults.error(&rule.key, what, "put the value in quotes, as in `row.blocked == \"true\"`");
            }
        }
        let Some(mut keys) = lookup.names().map(Iterator::peekable) else { return };
        let patterns: Vec<_> = self.rules.iter().flat_map(|rule| &rule.names).collect();
        let is_named = |key: &str| {
            Identity::parse(key).is_ok_and(|name| patterns.iter().any(|pattern| name.matches(pattern)))
        };
        match keys.peek().map(|key| escape_bounded(key, 255)) {
            None => faults.warning("lookup.file", "the table has no rows", "add the servers"),
            Some(example) if !patterns.is_empty() && !keys.any(is_named) => {
                let what = format!("none of its keys, such as {example:?}, matches `names` of a rule");
                faults.warning("lookup.file", what, "write full names, or set `lookup.column`");
            }
            Some(_) => {}
        }
    }
}

fn compares_cell_in_vain(template: &StepTemplate) -> bool {
    let is_cell = |side: &StepTemplate| matches!(side, StepTemplate::Reference(_)) && refers_to(side, "row");
    let is_no_text =
        |side: &StepTemplate| matches!(side, StepTemplate::Literal(Value::Bool(_) | Value::Number(_)));
    match template {
        StepTemplate::Binary(BinaryOperator::Equal | BinaryOperator::NotEqual, sides)
            if sides.iter().any(is_cell) =>
        {
            sides.iter().any(is_no_text)
        }
        _ => template.parts().into_iter().any(compares_cell_in_vain),
    }
}

impl Rule {
    fn check_values(&self, scope: &Scope, faults: &mut Faults) {
        for (index, name) in self.names.iter().enumerate().filter(|(_, name)| !Identity::is_pattern(name)) {
            let help = "write a host name in which `*` stands for any text";
            faults.error(
                &format!("{}.names[{index}]", self.key),
                format!("no server can match {name:?}"),
                help,
            );
        }
        if let Some(Err(errors)) = self.when.as_ref().map(|when| when.condition(scope)) {
            report(&join(&self.key, "when"), errors, faults);
        }
        for (name, template) in &self.endings {
            report(&join(&self.key, name), ending(name, template, scope).err().unwrap_or_default(), faults);
        }
        for (key, template) in [("all", &self.shared), (self.key.as_str(), &self.own)] {
            let value = match template.evaluate(scope) {
                Ok(value) => tidy(&known_parts(&value)),
                Err(errors) => {
                    report(key, errors, faults);
                    continue;
                }
            };
            let mut refuse = |key: &str, what: String, help: &str| {
                if !faults.errors().any(|known| known.key.as_deref() == Some(key)) {
                    faults.error(key, what, help);
                }
            };
            if let Some(Err(error)) = value.as_object().map(|_| reply_of_outputs(&value)) {
                refuse(key, error.to_string(), "see docs/helpers.md#reply");
            }
            for (path, known) in [
                (&["server_claims"][..], &CLAIMS[..]),
                (&["server_claims", "permissions"], &CLAIMED_PERMISSIONS),
            ] {
                let Some(StepTemplate::Object(members)) = part(template, path) else { continue };
                for name in members.keys().filter(|name| !known.contains(&name.as_str())) {
                    let help = near(name, known.iter().copied()).map_or_else(
                        || format!("known: {}", known.join(", ")),
                        |near| format!("did you mean `{near}`?"),
                    );
                    refuse(&format!("{key}.{}.{name}", path.join(".")), "unknown key".to_owned(), &help);
                }
            }
        }
    }
}

fn object<'a>(names: impl IntoIterator<Item = &'a str>, ty: &Type) -> Type {
    Type::Object(
        names.into_iter().map(|name| (name.to_owned(), Field { ty: ty.clone(), optional: false })).collect(),
    )
}

/// The part of a template at this path, or the expression that contains it.
fn part<'t>(template: &'t StepTemplate, path: &[&str]) -> Option<&'t StepTemplate> {
    path.iter().try_fold(template, |at, name| match at {
        StepTemplate::Object(members) => members.get(*name),
        StepTemplate::Literal(_) => None,
        expression => Some(expression),
    })
}

fn uses_facts(template: &StepTemplate) -> bool {
    template.references().iter().any(|reference| match reference.path.as_slice() {
        [Segment::Key(root), Segment::Key(member), ..] => {
            root == "server" && SERVER.iter().take(3).any(|name| name == member)
        }
        [Segment::Key(root)] => root == "server",
        _ => false,
    })
}

/// What is only known later becomes null.
fn known_parts(value: &PartialValue) -> Value {
    match value {
        PartialValue::Known(value) => value.clone(),
        PartialValue::Unknown(_) => Value::Null,
        PartialValue::List(items) => items.iter().map(known_parts).collect(),
        PartialValue::Object(members) => {
            members.iter().map(|(name, part)| (name.clone(), known_parts(part))).collect()
        }
    }
}
