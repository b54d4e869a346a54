//! Finds the parts of a server's policies that Choria reads differently than their author must have intended.

use quartermaster_kit::text::escape_bounded;
use regex::Regex;

use super::file::{PolicyLine, PolicyRequest, PolicyRule, allows, pattern_of};
use super::{ENABLE_DEFAULT, REPROVISION_POLICY};
use crate::helper::HelperReply;

const MAX_WARNINGS: usize = 5;
/// In characters.
const MAX_NAME: usize = 80;

/// The warnings quote no line, because a policy may be secret.
pub fn policy_findings(reply: &HelperReply) -> Vec<String> {
    if reply.leaves_no_rego(|_| true) {
        let warning = "the server will refuse every request, because it uses `rego_policy` and Choria deletes its Rego \
                       files: send them in `opa_policies`, or keep them with `action_policies: null`";
        return vec![warning.to_owned()];
    }
    if reply.action_policies.is_empty() || !reply.uses_action_policies() {
        return Vec::new();
    }

    let mut warnings = Vec::new();
    let mut admits_operator = false;
    for (file, policy) in &reply.action_policies {
        if *file == reply.default_policy_file() && !reply.enables(ENABLE_DEFAULT) {
            let file = escape_bounded(file, MAX_NAME);
            warnings.push(format!("Choria ignores `{file}`: set `{ENABLE_DEFAULT}` to true"));
            continue;
        }

        let mut allows_by_default = reply.allows_unconfigured() && !policy.is_empty();
        let mut allows_by_rule = false;
        for (number, text) in (1..).zip(policy.lines()) {
            let line = PolicyLine::parse(text);
            match &line {
                PolicyLine::Default(word) => allows_by_default = *word == "allow",
                PolicyLine::Rule(rule) => allows_by_rule |= rule.allows && !rule.has_unreadable_conditions(),
                _ => {}
            }
            if let Some(mistake) = mistake(&line, text).filter(|_| warnings.len() < MAX_WARNINGS) {
                warnings.push(format!("line {number} of `{}` {mistake}", escape_bounded(file, MAX_NAME)));
            }
        }
        admits_operator |= file != REPROVISION_POLICY && (allows_by_default || allows_by_rule);
    }

    if !admits_operator {
        let warning = "the action policies allow no operator to send requests, and they replace all existing \
            policies on the server: add a policy for your operators, or send no policies";
        warnings.push(warning.to_owned());
    }
    warnings
}

/// A warning if the action policies certainly refuse every request of all these admins, given by their caller IDs.
pub fn locked_out_admins(reply: &HelperReply, admins: &[String]) -> Option<String> {
    let first = admins.first()?;
    if reply.action_policies.is_empty() || !reply.uses_action_policies() {
        return None;
    }

    let is_ignored = |file: &str| file == reply.default_policy_file() && !reply.enables(ENABLE_DEFAULT);
    let mut policies = reply.action_policies.keys().filter(|file| !is_ignored(file));
    let admits_admin = policies.any(|file| {
        let policy = reply.policy_in_force(file);
        admins.iter().any(|admin| may_allow_something(&policy, admin))
    });

    let other_admins = if admins.len() > 1 { " and the other admins" } else { "" };
    (!admits_admin).then(|| {
        format!(
            "the action policies allow none of the admins to send requests: allow `{}`{other_admins}. In rules, write \
             `${{fleet.admins}}`",
            escape_bounded(first, MAX_NAME)
        )
    })
}

fn may_allow_something(policy: &str, caller: &str) -> bool {
    let named = policy.lines().filter_map(|line| match PolicyLine::parse(line) {
        PolicyLine::Rule(rule) => Some(rule.actions.split(' ')),
        _ => None,
    });

    // `*` also stands for the actions that no line names.
    let mut actions = named.flatten().chain(["*"]);
    actions.any(|action| {
        allows(policy, &PolicyRequest { caller: Some(caller), action, has_groups: false }) != Some(false)
    })
}

fn mistake(line: &PolicyLine<'_>, text: &str) -> Option<&'static str> {
    match line {
        PolicyLine::Comment | PolicyLine::Default("allow" | "deny") => None,
        PolicyLine::Invalid if text.trim_start().starts_with('#') => None,
        PolicyLine::Default(_) => Some("counts as `policy default deny`: write `allow` or `deny`"),
        PolicyLine::Invalid => {
            Some("is skipped by Choria: write five tab-separated fields, without indentation")
        }
        PolicyLine::Compound => {
            Some("is skipped by Choria, which does not support `and`, `or`, `not`, `!` or brackets")
        }
        PolicyLine::TooLong => Some("is too long for Choria, which then denies requests: split the line"),
        PolicyLine::Rule(rule) => mistake_in_rule(rule, text),
    }
}

fn mistake_in_rule(rule: &PolicyRule<'_>, text: &str) -> Option<&'static str> {
    let is_action = |word: &str| word.chars().all(|c| c.is_alphanumeric() || matches!(c, '_' | '-'));
    let is_caller = |word: &str| match pattern_of(word) {
        Some(pattern) => Regex::new(pattern).is_ok(),
        None => word.contains('=') && !word.starts_with('/') && !word.contains([',', '*']),
    };

    if rule.has_unreadable_conditions() {
        Some(
            "denies every caller that it lists: its fourth field must be facts or `*`, and its fifth classes or `*`",
        )
    } else if text.split('\t').filter(|field| !field.is_empty()).count() > 5 || has_text_after_classes(rule) {
        Some(
            "ends with a space, a comment or an extra field, which Choria reads as classes: remove the trailing text",
        )
    } else if rule.callers != "*" && !rule.callers.split_whitespace().all(is_caller) {
        Some(
            "has a caller that matches no client: write `*` alone, or `choria=NAME` and `/PATTERN/` separated by \
             spaces. Groups do not work, because Choria deletes the file `groups`",
        )
    } else if rule.actions != "*" && !rule.actions.split(' ').all(is_action) {
        Some("has an action that matches nothing: write `*` alone, or action names separated by spaces")
    } else {
        None
    }
}

fn has_text_after_classes(rule: &PolicyRule<'_>) -> bool {
    let is_stray = |word: &str| word.is_empty() || word.starts_with(['#', '*']) || word.contains('\t');
    rule.classes != "*" && rule.classes.split(' ').any(is_stray)
}
