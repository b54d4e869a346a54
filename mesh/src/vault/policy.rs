//! Decides who may read or deposit a value, based on the assignments and the site's rules. Requests can't
//! influence it.
//!
//! A plan lists the module's own secrets (`own/…`) and its bindings. The consumer requests the credential of a
//! binding as `provision/…`, and the provider as `pair/…`.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::plan::{Assignment, Credential, Plan, Planned, ProvisionPlan};
use quartermaster_mesh_proto::revision::secret_names;
use quartermaster_mesh_proto::vault::{Binding, SecretName};
use quartermaster_proto::wildcard;

/// All assignments of the mesh.
#[derive(Debug, Default)]
pub(crate) struct AssignmentIndex {
    /// By machine and module.
    assignments: BTreeMap<String, BTreeMap<String, Assignment>>,
    /// The machines of each module.
    machines: BTreeMap<String, BTreeSet<String>>,
    /// The machine's groups, by machine and module, if the assignment lists them. A group can have its own
    /// value of a secret.
    groups: BTreeMap<(String, String), Vec<String>>,
}

impl AssignmentIndex {
    pub(crate) fn put(&mut self, assignment: Assignment) {
        self.machines.entry(assignment.module.clone()).or_default().insert(assignment.node.clone());
        let modules = self.assignments.entry(assignment.node.clone()).or_default();
        modules.insert(assignment.module.clone(), assignment);
    }

    /// Returns true if the groups have changed.
    pub(super) fn set_groups(
        &mut self,
        node_and_module: (String, String),
        groups: Option<Vec<String>>,
    ) -> bool {
        let previous = self.groups.remove(&node_and_module);
        let is_changed = previous != groups;

        if let Some(groups) = groups {
            self.groups.insert(node_and_module, groups);
        }
        is_changed
    }

    pub(super) fn groups(&self, node: &str, module: &str) -> Option<&[String]> {
        self.groups.get(&(node.to_owned(), module.to_owned())).map(Vec::as_slice)
    }

    pub(crate) fn remove(&mut self, node: &str, module: &str) {
        self.groups.remove(&(node.to_owned(), module.to_owned()));
        if let Some(modules) = self.assignments.get_mut(node) {
            modules.remove(module);
        }
        if let Some(nodes) = self.machines.get_mut(module) {
            nodes.remove(node);
        }
    }

    fn is_assigned(&self, node: &str, module: &str) -> bool {
        self.assignments.get(node).is_some_and(|modules| modules.contains_key(module))
    }

    pub(super) fn plan(&self, node: &str, module: &str) -> Option<&Plan> {
        self.assignments.get(node)?.get(module)?.plan()
    }

    pub(super) fn has_unreadable_plan(&self, node: &str, module: &str) -> bool {
        let assignment = self.assignments.get(node).and_then(|modules| modules.get(module));
        assignment.is_some_and(|assignment| matches!(assignment.planned, Planned::Unreadable(_)))
    }

    /// The machines that have modules.
    fn nodes(&self) -> impl Iterator<Item = &str> {
        self.assignments.iter().filter(|(_, modules)| !modules.is_empty()).map(|(node, _)| node.as_str())
    }

    /// The machines that a module is assigned to.
    pub(super) fn nodes_of<'a>(&'a self, module: &'a str) -> impl Iterator<Item = &'a str> {
        self.machines.get(module).into_iter().flatten().map(String::as_str)
    }

    /// The machines that have a module: all, or `only` this one.
    pub(super) fn select<'a>(&'a self, module: &'a str, only: Option<&'a str>) -> Vec<&'a str> {
        match only {
            Some(node) if self.is_assigned(node, module) => vec![node],
            Some(_) => Vec::new(),
            None => self.nodes_of(module).collect(),
        }
    }

    /// All plans, with machine and module.
    pub(super) fn plans(&self) -> impl Iterator<Item = (&str, &str, &Plan)> {
        let all = self.assignments.values().flat_map(BTreeMap::values);
        all.filter_map(|assignment| {
            let plan = assignment.plan()?;
            Some((assignment.node.as_str(), assignment.module.as_str(), plan))
        })
    }

    /// Finds this binding in the consumer's plan.
    fn binding(&self, binding: &Binding) -> Option<&ProvisionPlan> {
        let plan = self.plan(&binding.node, &binding.module)?;
        plan.contents.provisions.iter().find(|entry| {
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

    /// Access to a `pair/…` value, which the vault generates at the first request.
    fn generated(name: &SecretName) -> Self {
        Self { names: vec![name.to_string()], is_generated: true }
    }
}

/// Why an account may not read or deposit a value. The message is sent to that account.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AccessDenied {
    #[error("a vault access rule denies {who} access to {what}")]
    ByRule { who: String, what: String },
    #[error("{0} has no access to the vault")]
    NotAClient(String),
    #[error("{name} is not in the plan of {node}.{module}")]
    NotInPlan { name: String, node: String, module: String },
    #[error("{0} must be requested without a machine or group in its name")]
    ScopedName(String),
    #[error("{0} has no credential")]
    NoCredential(String),
    #[error("{provider} is not assigned to {node}")]
    ProviderNotAssigned { provider: String, node: String },
    #[error(
        "the plan of {}.{} does not request this credential from {} on {node}",
        binding.node, binding.module, binding.provider
    )]
    NotRequested { binding: Box<Binding>, node: String },
    #[error("{who} is not allowed to deposit {what}")]
    Deposit { who: String, what: String },
    #[error("{}.{} uses the provider {} on another machine", .0.node, .0.module, .0.provider)]
    OtherMachine(Binding),
    #[error("{}.{} does not request an issued credential from {provider}", binding.node, binding.module)]
    NotIssued { binding: Box<Binding>, provider: String },
}

impl AccessDenied {
    fn not_in_plan(name: &SecretName, node: &str, module: &str) -> Self {
        Self::NotInPlan { name: name.to_string(), node: node.to_owned(), module: module.to_owned() }
    }
}

/// Checks whether an account may read a value. The site's `deny` rules come first, then the assignments, then
/// the `allow` rules.
pub(crate) fn may_get(
    rules: &Rules,
    assignments: &AssignmentIndex,
    account: &Account,
    name: &SecretName,
) -> Result<ReadAccess, AccessDenied> {
    let who = account.name();
    let what = name.to_string();
    if rules.denies(&who, &what) {
        return Err(AccessDenied::ByRule { who, what });
    }

    match access_by_assignments(assignments, account, name) {
        Err(_) if rules.allows(&who, &what) => Ok(ReadAccess::existing([what])),
        access => access,
    }
}

fn access_by_assignments(
    assignments: &AssignmentIndex,
    account: &Account,
    name: &SecretName,
) -> Result<ReadAccess, AccessDenied> {
    let Account::Client { node } = account else {
        return Err(AccessDenied::NotAClient(account.name()));
    };

    match name {
        SecretName::Own { module, name: secret, node: None } => {
            let is_named = assignments
                .plan(node, module)
                .is_some_and(|plan| plan.contents.secrets.iter().any(|entry| entry.name == *secret));
            if !is_named {
                return Err(AccessDenied::not_in_plan(name, node, module));
            }

            // The machine's own value comes first, then those of its groups, and then the shared one.
            let groups = assignments.groups(node, module).unwrap_or_default();
            Ok(ReadAccess::existing(secret_names(&name.to_string(), node, groups)))
        }
        // This name includes a machine or a group, which is refused whatever the plan says. Machines must
        // request the shared name, and the vault chooses the machine's or group's value.
        SecretName::Own { .. } => Err(AccessDenied::ScopedName(name.to_string())),
        SecretName::Provision(binding) => consumer_access(assignments, node, name, binding),
        SecretName::Pair(binding) => provider_access(assignments, node, name, binding),
    }
}

/// The access of the machine `node` to a credential that it requests as the consumer.
fn consumer_access(
    assignments: &AssignmentIndex,
    node: &str,
    name: &SecretName,
    binding: &Binding,
) -> Result<ReadAccess, AccessDenied> {
    let credential = match assignments.binding(binding) {
        // Templates can't use a credential that has no name in the plan.
        Some(entry) if entry.name.is_some() && binding.node == node => entry.credential,
        _ => return Err(AccessDenied::not_in_plan(name, node, &binding.module)),
    };

    match credential {
        // The vault creates this one, and stores it once for both sides.
        Credential::Pair => Ok(ReadAccess::generated(&SecretName::Pair(binding.clone()))),
        // The provider creates this one and deposits it, so the consumer has to wait for that.
        Credential::Issued => Ok(ReadAccess::existing([name.to_string()])),
        Credential::None => Err(AccessDenied::NoCredential(name.to_string())),
    }
}

/// The access of the machine `node` to a credential that it requests as the provider.
fn provider_access(
    assignments: &AssignmentIndex,
    node: &str,
    name: &SecretName,
    binding: &Binding,
) -> Result<ReadAccess, AccessDenied> {
    if !assignments.is_assigned(node, &binding.provider) {
        return Err(AccessDenied::ProviderNotAssigned {
            provider: binding.provider.clone(),
            node: node.to_owned(),
        });
    }

    let Some(entry) = assignments.binding(binding).filter(|entry| uses_provider_on(entry, node)) else {
        return Err(AccessDenied::NotRequested { binding: Box::new(binding.clone()), node: node.to_owned() });
    };
    if entry.credential == Credential::None {
        return Err(AccessDenied::NoCredential(name.to_string()));
    }

    // This includes `Credential::Issued`. The provider's client requests `pair/…` for every consumer that has
    // a credential, and a refusal would leave that one out of its list of consumers. Such a consumer doesn't
    // get the generated value: it reads what the provider deposits under `provision/…`.
    Ok(ReadAccess::generated(name))
}

/// A consumer uses its provider on any machine, unless its plan names one.
fn uses_provider_on(entry: &ProvisionPlan, node: &str) -> bool {
    entry.at.as_deref().is_none_or(|at| at == node)
}

/// Checks whether an account may deposit a value: only a provider may, for a credential that a consumer's
/// plan asks it to issue. Returns the name to store it under.
pub(crate) fn may_put(
    rules: &Rules,
    assignments: &AssignmentIndex,
    account: &Account,
    name: &SecretName,
) -> Result<String, AccessDenied> {
    let who = account.name();
    let what = name.to_string();
    if rules.denies(&who, &what) {
        return Err(AccessDenied::ByRule { who, what });
    }

    let (Account::Provider { node, module }, SecretName::Provision(binding)) = (account, name) else {
        return Err(AccessDenied::Deposit { who, what });
    };

    let entry = if binding.provider == *module { assignments.binding(binding) } else { None };
    match entry {
        Some(entry) if !uses_provider_on(entry, node) => Err(AccessDenied::OtherMachine(binding.clone())),
        Some(entry) if entry.credential == Credential::Issued => Ok(what),
        _ => Err(AccessDenied::NotIssued { binding: Box::new(binding.clone()), provider: module.clone() }),
    }
}

/// All accounts that may currently read this value, each with the name it uses to request it.
pub(crate) fn readers(rules: &Rules, assignments: &AssignmentIndex, row: &str) -> Vec<(Account, String)> {
    let Ok(stored) = row.parse::<SecretName>() else { return Vec::new() };

    let mut candidates = assigned_requests(assignments, &stored);
    for rule in rules.allow.iter().filter(|rule| wildcard::matches(&rule.name, row)) {
        for account in rule.machines(assignments) {
            candidates.push((account, stored.clone()));
        }
    }

    let mut readers = Vec::new();
    let mut listed = BTreeSet::new();
    for (account, name) in candidates {
        let access = may_get(rules, assignments, &account, &name);
        let may_read_row = access.is_ok_and(|access| access.names.iter().any(|name| name == row));
        if !may_read_row {
            continue;
        }

        let reader = (account, name.to_string());
        let is_new = listed.insert(reader.clone());
        if is_new {
            readers.push(reader);
        }
    }
    readers
}

/// The requests that a stored value might answer, as account and requested name. [`may_get`] decides which of
/// them are allowed.
fn assigned_requests(assignments: &AssignmentIndex, stored: &SecretName) -> Vec<(Account, SecretName)> {
    let client_on = |node: &str| Account::Client { node: node.to_owned() };
    let mut requests = Vec::new();

    match stored {
        SecretName::Own { module, name, node: target } => {
            let shared = SecretName::Own { module: module.clone(), name: name.clone(), node: None };
            // A target with `@` is a group, to which any machine with the module may belong.
            let machine = target.as_deref().filter(|target| !target.starts_with('@'));
            for node in assignments.select(module, machine) {
                requests.push((client_on(node), shared.clone()));
            }
        }
        SecretName::Provision(binding) => requests.push((client_on(&binding.node), stored.clone())),
        SecretName::Pair(binding) => {
            requests.push((client_on(&binding.node), SecretName::Provision(binding.clone())));

            let at = assignments.binding(binding).and_then(|entry| entry.at.as_deref());
            for node in assignments.select(&binding.provider, at) {
                requests.push((client_on(node), stored.clone()));
            }
        }
    }
    requests
}

/// An invalid line in the rules.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "line {line} of the vault's access rules must consist of `deny` or `allow`, an account and a secret name"
)]
pub struct RulesError {
    /// Starts at 1.
    pub line: usize,
}

/// The site's rules, which extend or restrict the assignments. Each line is `deny` or `allow`, an account and
/// a name.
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

impl Rule {
    /// The accounts that this rule matches, among the machines that have modules.
    fn machines(&self, assignments: &AssignmentIndex) -> Vec<Account> {
        if self.account.contains('*') {
            let all = assignments.nodes().map(|node| Account::Client { node: node.to_owned() });
            return all.filter(|account| wildcard::matches(&self.account, &account.name())).collect();
        }

        let has_modules = |node: &str| assignments.assignments.get(node).is_some_and(|own| !own.is_empty());
        match Account::parse(&self.account) {
            Ok(Account::Client { node }) if has_modules(&node) => vec![Account::Client { node }],
            _ => Vec::new(),
        }
    }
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

    pub(super) fn has_denials(&self) -> bool {
        !self.deny.is_empty()
    }

    pub(super) fn denies(&self, account: &str, name: &str) -> bool {
        matches_any(&self.deny, account, name)
    }

    fn allows(&self, account: &str, name: &str) -> bool {
        matches_any(&self.allow, account, name)
    }
}

fn matches_any(rules: &[Rule], account: &str, name: &str) -> bool {
    rules.iter().any(|rule| wildcard::matches(&rule.account, account) && wildcard::matches(&rule.name, name))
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
            assert_eq!(wildcard::matches(pattern, text), is_match, "{pattern} {text}");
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
