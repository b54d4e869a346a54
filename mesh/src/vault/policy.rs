//! Decides who may read or deposit a value, based on the assignments and the site's rules. Requests can't influence it.

use std::collections::{BTreeMap, BTreeSet};

use crate::wire::accounts::Account;
use crate::wire::plan::{Assignment, Credential, Plan, ProvisionPlan};
use crate::wire::vault::{Binding, SecretName};

/// All assignments of the mesh.
#[derive(Debug, Default)]
pub struct AssignmentIndex {
    /// By machine and module.
    assignments: BTreeMap<String, BTreeMap<String, Assignment>>,
}

impl AssignmentIndex {
    pub fn put(&mut self, assignment: Assignment) {
        let modules = self.assignments.entry(assignment.node.clone()).or_default();
        modules.insert(assignment.module.clone(), assignment);
    }

    pub fn remove(&mut self, node: &str, module: &str) {
        if let Some(modules) = self.assignments.get_mut(node) {
            modules.remove(module);
        }
    }

    fn is_assigned(&self, node: &str, module: &str) -> bool {
        self.assignments.get(node).is_some_and(|modules| modules.contains_key(module))
    }

    pub(super) fn plan(&self, node: &str, module: &str) -> Option<&Plan> {
        self.assignments.get(node)?.get(module)?.plan()
    }

    /// The machines that have modules.
    fn nodes(&self) -> impl Iterator<Item = &str> {
        self.assignments.iter().filter(|(_, modules)| !modules.is_empty()).map(|(node, _)| node.as_str())
    }

    /// The machines that a module is assigned to.
    pub(super) fn nodes_of<'a>(&'a self, module: &'a str) -> impl Iterator<Item = &'a str> {
        self.nodes().filter(move |node| self.is_assigned(node, module))
    }

    /// Finds this binding in the consumer's plan.
    fn binding(&self, binding: &Binding) -> Option<&ProvisionPlan> {
        self.plan(&binding.node, &binding.module)?.contents.provisions.iter().find(|entry| {
            entry.provider == binding.provider
                && entry.provision == binding.provision
                && entry.local == binding.local
        })
    }
}

/// The values that may answer a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadAccess {
    /// Their names, in order of preference. The first that exists is used.
    pub names: Vec<String>,
    /// The vault generates the first value if none exists yet.
    pub is_generated: bool,
}

impl ReadAccess {
    fn existing(names: impl IntoIterator<Item = String>) -> Self {
        Self { names: names.into_iter().collect(), is_generated: false }
    }

    /// Access to a credential that both sides can read.
    fn generated(name: &SecretName) -> Self {
        Self { names: vec![name.to_string()], is_generated: true }
    }
}

/// Checks whether an account may read a value. The site's `deny` rules come first, then the assignments, then the `allow` rules.
///
/// # Errors
/// The reason if it is not allowed.
pub(crate) fn may_get(
    rules: &Rules,
    assignments: &AssignmentIndex,
    account: &Account,
    name: &SecretName,
) -> Result<ReadAccess, String> {
    let (who, what) = (account.name(), name.to_string());
    if rules.denies(&who, &what) {
        return Err(format!("a rule denies {what} to {who}"));
    }
    match assigned(assignments, account, name) {
        Err(_) if rules.allows(&who, &what) => Ok(ReadAccess::existing([what])),
        access => access,
    }
}

fn assigned(
    assignments: &AssignmentIndex,
    account: &Account,
    name: &SecretName,
) -> Result<ReadAccess, String> {
    let Account::Provisioner { node } = account else {
        return Err(format!("{} has no access to the vault", account.name()));
    };
    match name {
        SecretName::Own { module, name: secret, node: None } => {
            let is_named = assignments
                .plan(node, module)
                .is_some_and(|plan| plan.contents.secrets.iter().any(|entry| entry.name == *secret));
            if !is_named {
                return Err(format!("{name} is not in the plan of {node}.{module}"));
            }
            Ok(ReadAccess::existing([format!("{name}/{node}"), name.to_string()]))
        }
        SecretName::Own { .. } => Err(format!("{name} was requested without its machine")),
        SecretName::Provision(binding) => {
            let entry =
                assignments.binding(binding).filter(|entry| entry.name.is_some() && binding.node == *node);
            match entry.map(|entry| entry.credential) {
                Some(Credential::Pair) => Ok(ReadAccess::generated(&SecretName::Pair(binding.clone()))),
                Some(Credential::Issued) => Ok(ReadAccess::existing([name.to_string()])),
                Some(Credential::None) => Err(format!("{name} has no credential")),
                None => Err(format!("{name} is not in the plan of {node}.{}", binding.module)),
            }
        }
        SecretName::Pair(binding) => {
            if !assignments.is_assigned(node, &binding.provider) {
                return Err(format!("{} is not assigned to {node}", binding.provider));
            }
            let entry = assignments.binding(binding);
            match entry.filter(|entry| entry.at.as_ref().is_none_or(|at| at == node)) {
                Some(entry) if entry.credential == Credential::None => {
                    Err(format!("{name} has no credential"))
                }
                Some(_) => Ok(ReadAccess::generated(name)),
                None => {
                    let Binding { node: consumer, module, provider, .. } = binding;
                    Err(format!("{consumer}.{module} does not use {provider} on {node} in this way"))
                }
            }
        }
    }
}

/// Checks whether an account may deposit a value, and returns the name to store it under.
///
/// # Errors
/// The reason if it is not allowed.
pub(crate) fn may_put(
    rules: &Rules,
    assignments: &AssignmentIndex,
    account: &Account,
    name: &SecretName,
) -> Result<String, String> {
    let (who, what) = (account.name(), name.to_string());
    if rules.denies(&who, &what) {
        return Err(format!("a rule denies {what} to {who}"));
    }
    let (Account::Provider { node, module }, SecretName::Provision(binding)) = (account, name) else {
        return Err(format!("{who} is not allowed to deposit {what}"));
    };
    let entry = assignments.binding(binding).filter(|_| binding.provider == *module);
    match entry {
        Some(entry) if entry.at.as_ref().is_some_and(|at| at != node) => {
            Err(format!("{}.{} uses {module} on another machine", binding.node, binding.module))
        }
        Some(entry) if entry.credential == Credential::Issued => Ok(what),
        _ => Err(format!("{}.{} does not request it from {module}", binding.node, binding.module)),
    }
}

/// All accounts that may currently read this value, each with the name it uses to request it.
pub fn readers(rules: &Rules, assignments: &AssignmentIndex, row: &str) -> Vec<(Account, String)> {
    let provisioner = |node: &str| Account::Provisioner { node: node.to_owned() };
    let Ok(stored) = row.parse::<SecretName>() else { return Vec::new() };
    let mut asked: Vec<(Account, SecretName)> = Vec::new();
    match stored.clone() {
        SecretName::Own { module, name, node } => {
            let for_all = SecretName::Own { module: module.clone(), name, node: None };
            let nodes =
                assignments.nodes_of(&module).filter(|own| node.as_deref().is_none_or(|node| node == *own));
            asked.extend(nodes.map(|node| (provisioner(node), for_all.clone())));
        }
        SecretName::Provision(binding) => {
            asked.push((provisioner(&binding.node), SecretName::Provision(binding)));
        }
        SecretName::Pair(binding) => {
            asked.push((provisioner(&binding.node), SecretName::Provision(binding.clone())));
            let providers = assignments.nodes_of(&binding.provider);
            asked.extend(providers.map(|node| (provisioner(node), SecretName::Pair(binding.clone()))));
        }
    }
    let allowed = assignments.nodes().map(provisioner).filter(|account| rules.allows(&account.name(), row));
    asked.extend(allowed.map(|account| (account, stored.clone())));
    let mut readers: Vec<(Account, String)> = Vec::new();
    let mut listed = BTreeSet::new();
    for (account, name) in asked {
        let access = may_get(rules, assignments, &account, &name);
        let reader = (account, name.to_string());
        let is_read = access.is_ok_and(|access| access.names.iter().any(|name| name == row));
        if is_read && listed.insert(reader.clone()) {
            readers.push(reader);
        }
    }
    readers
}

/// An invalid line in the rules.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line} of the rules must have `deny` or `allow`, an account and a name")]
pub struct RulesError {
    /// Starts at 1.
    pub line: usize,
}

/// The site's rules, which extend or restrict the assignments. Each line is `deny` or `allow`, an account and a name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rules {
    deny: Vec<Rule>,
    allow: Vec<Rule>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Rule {
    account: String,
    name: String,
}

impl Rules {
    /// Parses rules. `#` starts a comment, and `*` matches any number of characters in accounts and names.
    pub fn parse(text: &str) -> Result<Self, RulesError> {
        let mut rules = Self::default();
        for (at, line) in text.lines().enumerate() {
            let line = line.split('#').next().unwrap_or_default();
            let words: Vec<&str> = line.split_whitespace().collect();
            let rule =
                |account: &str, name: &str| Rule { account: account.to_owned(), name: name.to_owned() };
            match words.as_slice() {
                [] => {}
                ["deny", account, name] => rules.deny.push(rule(account, name)),
                ["allow", account, name] => rules.allow.push(rule(account, name)),
                _ => return Err(RulesError { line: at + 1 }),
            }
        }
        Ok(rules)
    }

    fn denies(&self, account: &str, name: &str) -> bool {
        matches_any(&self.deny, account, name)
    }

    fn allows(&self, account: &str, name: &str) -> bool {
        matches_any(&self.allow, account, name)
    }
}

fn matches_any(rules: &[Rule], account: &str, name: &str) -> bool {
    rules.iter().any(|rule| glob(&rule.account, account) && glob(&rule.name, name))
}

/// Matches `text` against a pattern in which `*` stands for any characters.
fn glob(pattern: &str, text: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(mut rest) = parts.next().and_then(|first| text.strip_prefix(first)) else { return false };
    let Some(last) = parts.next_back() else { return rest.is_empty() };
    for part in parts {
        let Some((_, after)) = rest.split_once(part) else { return false };
        rest = after;
    }
    rest.ends_with(last)
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_star_stands_for_anything() {
        for (pattern, text, is_match) in [
            ("a", "a", true),
            ("a", "ab", false),
            ("*", "", true),
            ("own/*", "own/a/b", true),
            ("own/*/pw", "own/a/pw", true),
            ("own/*/pw", "own/pw", false),
            ("*.web1", "provisioner.web1", true),
            ("a*b*c", "axxbyyc", true),
            ("a*b*c", "axxcyyb", false),
            ("a*a", "a", false),
        ] {
            assert_eq!(glob(pattern, text), is_match, "{pattern} {text}");
        }
    }

    #[test]
    fn rules_are_lines_of_three_words() {
        let rules = Rules::parse("# site\n\ndeny provisioner.* own/x/* # not these\nallow a b\n").unwrap();
        assert!(rules.denies("provisioner.web1", "own/x/pw") && !rules.denies("engine.web1", "own/x/pw"));
        assert!(rules.allows("a", "b") && !rules.allows("a", "c"));
        for (text, line) in [("deny a", 1), ("\npermit a b", 2), ("deny a b c", 1)] {
            assert_eq!(Rules::parse(text), Err(RulesError { line }));
        }
    }
}
