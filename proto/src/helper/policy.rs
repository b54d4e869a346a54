//! Reads Choria's action policies as far as that is possible without the server.
//!
//! A policy says which callers may run which actions on a server, which gets its policies and settings from
//! the helper's reply. Renewal calls a server back with the action `reprovision`, so a policy that denies
//! this prevents renewal. Only the server knows its groups, facts and classes, so a denial that depends on
//! them is not reported.

use regex::Regex;

use super::HelperReply;

/// A line that allows or denies actions. Its fields are separated by tabs: `allow` or `deny`, callers,
/// actions, and the conditions on the server's facts and, optionally, its classes.
struct PolicyLine<'a> {
    allows: bool,
    callers: &'a str,
    actions: &'a str,
    /// It applies whatever facts and classes the server has.
    is_unconditional: bool,
}

impl<'a> PolicyLine<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let fields: Vec<_> = line.split('\t').filter(|field| !field.is_empty()).collect();
        let [verdict @ ("allow" | "deny"), callers, actions, conditions @ ..] = fields.as_slice() else {
            return None;
        };
        // Choria ignores a line that is indented or has no field for facts.
        if conditions.is_empty() || line.starts_with('\t') {
            return None;
        }

        Some(Self {
            allows: *verdict == "allow",
            callers,
            actions,
            is_unconditional: conditions == ["*", "*"],
        })
    }

    /// Whether the line applies to this caller. `None` if we can't tell, as with a group, whose members only
    /// the server knows.
    fn names(&self, caller: Option<&str>) -> Option<bool> {
        if self.callers == "*" {
            return Some(true);
        }
        let caller = caller?;

        let mut has_group = false;
        for word in self.callers.split_whitespace() {
            let pattern = word.strip_prefix('/').and_then(|rest| rest.strip_suffix('/'));
            match pattern {
                Some(pattern) if Regex::new(pattern).ok()?.is_match(caller) => return Some(true),
                Some(_) => {}
                None if word == caller => return Some(true),
                // Callers look like `choria=NAME`, so another word may be a group.
                None => has_group |= !word.contains('='),
            }
        }

        (!has_group).then_some(false)
    }
}

/// Whether this policy certainly forbids `reprovision` to the caller, or without one, to everybody.
pub fn denies_call_back(policy: &str, caller: Option<&str>) -> bool {
    let mut denies_by_default = true;
    for text in policy.lines() {
        if let ["policy", "default", verdict, ..] = text.split_whitespace().collect::<Vec<_>>()[..] {
            denies_by_default = !verdict.starts_with("allow");
        }

        let Some(line) = PolicyLine::parse(text) else { continue };
        let has_action = line.actions == "*" || line.actions.split(' ').any(|action| action == "reprovision");
        if !has_action {
            continue;
        }

        // The first line that matches decides. A denial is only certain if no earlier line may allow the
        // call, and it doesn't depend on the server's facts or classes.
        match line.names(caller) {
            Some(true) | None if line.allows => return false,
            Some(true) if line.is_unconditional => return true,
            _ => {}
        }
    }

    denies_by_default
}

impl HelperReply {
    /// Whether a server with this configuration obeys action policies.
    pub fn uses_action_policies(&self) -> bool {
        let provider = self.configuration.get("rpcauthprovider");
        !self.disables("rpcauthorization")
            && provider.is_none_or(|provider| provider.eq_ignore_ascii_case("action_policy"))
    }

    /// The policy that alone decides who may call the server back. `None` if its other files or settings have
    /// a say.
    pub fn call_back_policy(&self) -> Option<&str> {
        const UNCONFIGURED: &str = "plugin.actionpolicy.allow_unconfigured";
        let policy = self.action_policies.get("choria_provision.policy")?;
        // With this setting, Choria allows what no line decides, while `denies_call_back` assumes a denial.
        let allows_unconfigured =
            self.configuration.contains_key(UNCONFIGURED) && !self.disables(UNCONFIGURED);

        (self.uses_action_policies() && !allows_unconfigured).then_some(policy)
    }

    /// The callers, groups and patterns to which the action policies allow something.
    pub fn allowed_callers(&self) -> impl Iterator<Item = &str> {
        let lines = self.action_policies.values().flat_map(|policy| policy.lines());
        let allowing = lines.filter_map(PolicyLine::parse).filter(|line| line.allows);
        allowing.flat_map(|line| line.callers.split_whitespace())
    }
}
