//! Finds mistakes in the rules whenever their file is read (`file.rs`), before any server is affected.
//!
//! Each expression is evaluated with unknown values in place of `server`, `machine` and `row` (the server's row in
//! the inventory), which reveals wrong names and types. An error rejects the file. Rules that are valid but risky get
//! a warning, such as those that grant permissions by facts that a server can forge.

use quartermaster_common::config::Faults;
use quartermaster_common::config::setting::join;
use quartermaster_common::suggest::near;
use quartermaster_kit::provider::{Field, Segment, Type, Value};
use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::helper::{HelperReply, reply_of_outputs};
use quartermaster_providers::steps::{PartialValue, Scope, StepTemplate};

use super::cells::EMPTY_PAGE;
use super::evaluate::{refers_to, stop_message};
use super::file::{Rule, RuleSet, report};
use super::reply::{RulesSite, merge, normalize_reply};
use super::{fleet, typos};

pub(super) const SERVER_FIELDS: [&str; 7] =
    ["facts", "inventory", "version", "identity", "jwt", "csr", "ed25519_pubkey"];
/// The fields of `server` that a server chooses freely.
const SELF_REPORTED: [&str; 3] = ["facts", "inventory", "version"];
/// The keys of a reply that say what a server or its callers may do.
const PERMISSIONS: [&[&str]; 4] =
    [&["server_claims"], &["action_policies"], &["opa_policies"], &["configuration", "collectives"]];
/// The keys of `server_claims`.
const CLAIMS: [&str; 5] = ["exp", "collectives", "ou", "permissions", "pub_subjects"];
/// The keys of `server_claims.permissions`.
const CLAIMED_PERMISSIONS: [&str; 4] = ["submission", "streams", "governor", "service_host"];
/// Stands for a Rego policy whose text depends on the server.
const PERMISSIVE_REGO: &str = "default allow := true";

impl RuleSet {
    /// Adds the mistakes to `faults`. `steps` has the expressions of the provider steps, which may read `row` too.
    pub(super) fn check(&self, steps: &[StepTemplate], faults: &mut Faults) {
        let scope = self.unknown_scope(faults);
        self.check_lookup(steps, faults);

        // A server only reaches a rule if no earlier one has matched, so their conditions count for it too.
        let mut is_selected_by_facts = false;
        let mut is_name_verified = false;
        let mut catch_all = None;

        for rule in &self.rules {
            rule.check_values(&scope, faults);

            let configures = rule.may_configure(&scope);
            is_selected_by_facts |= rule.conditions().any(|condition| self.depends_on_facts(condition));
            // A condition on `row` or `machine` is taken to restrict which names are accepted. A server can forge
            // neither: operators write the inventory, and `machine` has the verified host key and an operator's labels.
            is_name_verified |= rule
                .conditions()
                .any(|condition| refers_to(condition, "row") || refers_to(condition, "machine"));

            if configures && self.grants_by_facts(rule, is_selected_by_facts) {
                let what = "this rule grants permissions based on facts, which a server can forge";
                let help = "base them on `names`, an inventory lookup by name, or `server.jwt`";
                faults.warning(&rule.key, what, help);
            }

            if let Some(earlier) = catch_all {
                let what = format!("this rule is never reached, because {earlier} matches every server");
                faults.warning(&rule.key, what, "move it up");
            } else if configures && rule.names.is_empty() && !is_name_verified {
                let what = "this rule accepts any name that a machine claims";
                faults.warning(&rule.key, what, "add `names`; write `names: ['*']` if this is intended");
            }

            if catch_all.is_none() && rule.matches_every_server() {
                catch_all = Some(&rule.title);
            }
        }
    }

    /// The title and the output of each rule that configures servers, for `quartermaster check`. Values that depend
    /// on the server are assumed to be valid.
    ///
    /// A rule that can't be evaluated is left out; `RuleSet::check` reports such errors.
    pub(super) fn known_replies(&self, site: &RulesSite) -> Vec<(String, HelperReply)> {
        let mut scope = self.unknown_scope(&mut Faults::default());
        self.set_fleet(&mut scope, &site.network);
        // A rule's shared and own keys, with null or a permissive policy for each part that depends on the server.
        let known = |rule: &Rule, scope: &Scope| {
            let part = |part: &StepTemplate| {
                Some(known_parts(&with_permissive_policies(part.evaluate(scope).ok()?)))
            };
            part(&rule.inherited_keys).zip(part(&rule.own_keys))
        };

        // A rule is evaluated twice: its brokers select the network, and the values of `fleet` depend on that
        // network.
        let reply = |rule: &Rule| {
            let (inherited, own) = known(rule, &scope)?;
            let network = site.network_for(&merge(inherited, own));
            let mut scope = scope.clone();
            self.set_fleet(&mut scope, network);

            let (inherited, own) = known(rule, &scope)?;
            let rule_output = merge(inherited, own);
            let brokers = site
                .broker_defaults(&rule_output)
                .map(|(key, value)| ((*key).to_owned(), value.as_str().into()));
            let defaults = Value::object([
                ("configuration", brokers.collect()),
                ("action_policies", RulesSite::default_policies(network)),
            ]);
            let rule_output = merge(defaults, rule_output);
            let mut reply = reply_of_outputs(&normalize_reply(&rule_output)).ok()?;
            if let Some(collective) = network.current().collectives.first() {
                reply.configuration.entry("collectives".to_owned()).or_insert_with(|| collective.clone());
            }
            Some((rule.title.clone(), reply))
        };
        self.rules.iter().filter(|rule| rule.may_configure(&scope)).filter_map(reply).collect()
    }

    /// Builds a scope that has the types of all names, but no values. `lookup.key` is checked on the way,
    /// because it must not see `row`.
    pub(super) fn unknown_scope(&self, faults: &mut Faults) -> Scope {
        let mut scope = Scope::default();
        scope
            .roots
            .insert("server".to_owned(), PartialValue::Unknown(object_type(SERVER_FIELDS, &Type::Any)));
        let machine = object_type(["key", "evidence", "labels"], &Type::Any);
        scope.roots.insert("machine".to_owned(), PartialValue::Unknown(machine));

        if let Some(lookup) = &self.lookup {
            if let Err(errors) = lookup.key.evaluate(&scope) {
                report("lookup.key", errors, faults);
            }

            typos::check_braces("lookup.key", &lookup.key, faults);

            let row = match lookup.columns() {
                Some(columns) => object_type(columns.iter().map(String::as_str), &Type::String),
                None => Type::Any,
            };
            scope.roots.insert(EMPTY_PAGE.to_owned(), PartialValue::Unknown(Type::Bool));
            scope.roots.insert("row".to_owned(), PartialValue::Unknown(row));
        }

        let names = object_type(fleet::FIELDS, &Type::String);
        scope.roots.insert(fleet::ROOT.to_owned(), PartialValue::Unknown(names));
        scope
    }

    /// Whether a server can influence this value: directly, or by choosing the row that is looked up.
    fn depends_on_facts(&self, template: &StepTemplate) -> bool {
        let facts_select_row = self.lookup.as_ref().is_some_and(|lookup| uses_facts(&lookup.key));
        uses_facts(template) || (facts_select_row && refers_to(template, "row"))
    }

    /// Whether facts decide which permissions this rule grants.
    ///
    /// `is_selected_by_facts` means that a condition of this rule or of an earlier one depends on facts, so that a
    /// server can influence which rule applies.
    fn grants_by_facts(&self, rule: &Rule, is_selected_by_facts: bool) -> bool {
        // Shared permissions are the same whichever rule the facts select.
        let has_own_permissions = permissions_in(&rule.own_keys).next().is_some();
        if has_own_permissions && is_selected_by_facts {
            return true;
        }

        let mut permissions = permissions_in(&rule.own_keys).chain(permissions_in(&rule.inherited_keys));
        permissions.any(|permission| self.depends_on_facts(permission))
    }

    /// Warns about a lookup that no rule uses, and about a table that has none of the rules' servers.
    fn check_lookup(&self, steps: &[StepTemplate], faults: &mut Faults) {
        let Some(lookup) = &self.lookup else { return };
        if !self
            .rules
            .iter()
            .flat_map(Rule::templates)
            .chain(steps)
            .any(|template| refers_to(template, "row"))
        {
            let help = "to accept only servers that are in the inventory, make this the first rule: `{when: '${row == \
                 null}', defer: unknown}`";
            faults.warning("lookup", "the lookup has no effect, because no rule refers to `row`", help);
        }

        // `names` is `None` unless the inventory is a file whose keys are the names of servers.
        let Some(mut keys) = lookup.names().map(Iterator::peekable) else { return };
        let patterns: Vec<_> = self.rules.iter().flat_map(|rule| &rule.names).collect();
        let matches_a_rule = |key: String| {
            Identity::parse(&key).is_ok_and(|name| patterns.iter().any(|pattern| name.matches(pattern)))
        };

        match keys.peek().map(|key| escape_bounded(key, 255)) {
            None => faults.warning("lookup.file", "the table has no rows", "add the servers"),
            Some(example) if !patterns.is_empty() && !keys.any(matches_a_rule) => {
                let what =
                    format!("no name in the inventory, such as {example:?}, matches the `names` of any rule");
                faults.warning(
                    "lookup.file",
                    what,
                    "set `lookup.domain` for short names, or `lookup.column` or `lookup.rows`",
                );
            }
            Some(_) => {}
        }
    }
}

/// Whether a message of `defer` was probably meant as a condition. That key takes either, and with a message
/// it always applies.
fn resembles_condition(message: &StepTemplate) -> bool {
    match message {
        StepTemplate::Literal(Value::String(text)) => {
            let has_operator = ["==", "!=", "&&", "||", "{{"].iter().any(|sign| text.contains(sign));
            let starts_like_expression =
                ["row.", "!row.", "server.", "contains("].iter().any(|start| text.starts_with(start));
            let is_negation = ["no", "false", "!"].contains(&text.trim().to_lowercase().as_str());

            has_operator || starts_like_expression || is_negation
        }
        StepTemplate::Text(parts) => {
            !parts.iter().any(is_nonblank_literal) || parts.iter().any(resembles_condition)
        }
        _ => false,
    }
}

fn is_nonblank_literal(part: &StepTemplate) -> bool {
    matches!(part, StepTemplate::Literal(Value::String(text)) if !text.trim().is_empty())
}

impl Rule {
    /// False if it defers or shuts down every server that it matches.
    pub(super) fn may_configure(&self, scope: &Scope) -> bool {
        !self
            .defer_and_shutdown
            .iter()
            .any(|(name, template)| matches!(stop_message(name, template, scope), Ok(Some(_))))
    }

    pub(super) fn allows_every_name(&self) -> bool {
        self.names.is_empty() || self.names.iter().any(|name| name == "*")
    }

    fn matches_every_server(&self) -> bool {
        self.allows_every_name() && self.when.is_none()
    }

    fn check_values(&self, scope: &Scope, faults: &mut Faults) {
        for (index, name) in self.names.iter().enumerate().filter(|(_, name)| !Identity::is_pattern(name)) {
            let help = "write a host name, with `*` as a wildcard";
            faults.error(
                &format!("{}.names[{index}]", self.key),
                format!("no server can match {name:?}"),
                help,
            );
        }

        if let Some(when) = &self.when
            && let Err(errors) = when.condition(scope)
        {
            report(&join(&self.key, "when"), errors, faults);
        }

        for (name, template) in &self.defer_and_shutdown {
            let key = join(&self.key, name);
            match stop_message(name, template, scope) {
                Err(errors) => report(&key, errors, faults),
                Ok(Some(_)) if resembles_condition(template) => {
                    let what = "the value looks like a condition, but is treated as a message, so the rule always defers";
                    let help = "write the whole condition in one `${…}`, with nothing around it";
                    faults.warning(&key, what, help);
                }
                Ok(_) => {}
            }
        }

        check_reply("all", &self.inherited_keys, scope, faults);
        check_reply(&self.key, &self.own_keys, scope, faults);
    }
}

/// Checks the parts of a reply that are the same for every server. `key` is its place in the file.
fn check_reply(key: &str, reply: &StepTemplate, scope: &Scope, faults: &mut Faults) {
    typos::check_reply(key, reply, faults);

    let value = match reply.evaluate(scope) {
        Ok(value) => normalize_reply(&known_parts(&value)),
        Err(errors) => return report(key, errors, faults),
    };
    if value.as_object().is_some()
        && let Err(error) = reply_of_outputs(&value)
    {
        error_once(key, error.to_string(), "see docs/helpers.md#response", faults);
    }

    check_members(key, reply, &["server_claims"], &CLAIMS, faults);
    check_members(key, reply, &["server_claims", "permissions"], &CLAIMED_PERMISSIONS, faults);
}

/// Rejects the fields of the mapping at `path` that are not among `known`.
fn check_members(key: &str, reply: &StepTemplate, path: &[&str], known: &[&str], faults: &mut Faults) {
    let Some(StepTemplate::Object(members)) = part_at(reply, path) else { return };

    for name in members.keys().filter(|name| !known.contains(&name.as_str())) {
        let help = match near(name, known.iter().copied()) {
            Some(near) => format!("did you mean `{near}`?"),
            None => format!("known: {}", known.join(", ")),
        };
        error_once(&format!("{key}.{}.{name}", path.join(".")), "unknown key".to_owned(), &help, faults);
    }
}

/// The section `all` is checked with every rule, but each of its errors should be shown once.
fn error_once(key: &str, what: String, help: &str, faults: &mut Faults) {
    if !faults.errors().any(|known| known.key.as_deref() == Some(key)) {
        faults.error(key, what, help);
    }
}

fn permissions_in(reply: &StepTemplate) -> impl Iterator<Item = &StepTemplate> {
    PERMISSIONS.into_iter().filter_map(move |path| part_at(reply, path))
}

fn object_type<'a>(names: impl IntoIterator<Item = &'a str>, ty: &Type) -> Type {
    Type::Object(
        names.into_iter().map(|name| (name.to_owned(), Field { ty: ty.clone(), optional: false })).collect(),
    )
}

/// The part of a template at this path, or the expression that contains it.
fn part_at<'t>(template: &'t StepTemplate, path: &[&str]) -> Option<&'t StepTemplate> {
    path.iter().try_fold(template, |at, name| match at {
        StepTemplate::Object(members) => members.get(*name),
        StepTemplate::Literal(_) => None,
        expression => Some(expression),
    })
}

/// Whether the template reads a field that a server chooses freely, or all of `server`.
fn uses_facts(template: &StepTemplate) -> bool {
    template.references().iter().any(|reference| match reference.path.as_slice() {
        [Segment::Key(root), Segment::Key(member), ..] => {
            root == "server" && SELF_REPORTED.iter().any(|name| name == member)
        }
        [Segment::Key(root)] => root == "server",
        _ => false,
    })
}

/// Replaces each policy whose text depends on the server with one that allows everything, so that checks report no
/// false problem.
pub(super) fn with_permissive_policies(mut reply: PartialValue) -> PartialValue {
    let PartialValue::Object(members) = &mut reply else { return reply };

    for (key, open) in [("action_policies", "policy default allow"), ("opa_policies", PERMISSIVE_REGO)] {
        if let Some(PartialValue::Object(policies)) = members.get_mut(key) {
            for policy in policies.values_mut().filter(|policy| policy.known().is_none()) {
                *policy = PartialValue::Known(open.into());
            }
        }
    }
    if let Some(policies @ PartialValue::Unknown(_)) = members.get_mut("opa_policies") {
        *policies = PartialValue::Known(Value::object([("default.rego", PERMISSIVE_REGO.into())]));
    }
    reply
}

/// Converts to a plain value, with null for each part that depends on the server.
pub(super) fn known_parts(value: &PartialValue) -> Value {
    match value {
        PartialValue::Known(value) => value.clone(),
        PartialValue::Unknown(_) => Value::Null,
        PartialValue::List(items) => items.iter().map(known_parts).collect(),
        PartialValue::Object(members) => {
            members.iter().map(|(name, part)| (name.clone(), known_parts(part))).collect()
        }
    }
}
