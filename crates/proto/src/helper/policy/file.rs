//! Reads one file of action policies as Choria does. `tests/choria/policies.rs` compares the two.

use std::sync::LazyLock;

use regex::Regex;

/// At a line of this many bytes, Choria stops reading and refuses.
const MAX_LINE: usize = 64 * 1024;

/// Tabs at the end of a line count as text, and the last of all further fields has the classes.
static RULE: LazyLock<Result<Regex, regex::Error>> =
    LazyLock::new(|| Regex::new("^(allow|deny)\t+(.+?)\t+(.+?)\t+(.+?)(?:\t+(.+?))*$"));

pub(super) enum PolicyLine<'a> {
    Comment,
    /// The word after `policy default`.
    Default(&'a str),
    Rule(PolicyRule<'a>),
    /// Choria skips these two.
    Compound,
    Invalid,
    TooLong,
}

pub(super) struct PolicyRule<'a> {
    pub allows: bool,
    pub callers: &'a str,
    pub actions: &'a str,
    facts: &'a str,
    pub classes: &'a str,
}

pub(super) struct PolicyRequest<'a> {
    /// `None` if it is unknown.
    pub caller: Option<&'a str>,
    pub action: &'a str,
    /// The server may have a file with groups of callers.
    pub has_groups: bool,
}

impl<'a> PolicyLine<'a> {
    pub(super) fn parse(line: &'a str) -> Self {
        if line.len() >= MAX_LINE {
            return Self::TooLong;
        }
        if line.starts_with('#') || line.trim_ascii().is_empty() {
            return Self::Comment;
        }
        if let Some(word) = default_of(line) {
            return Self::Default(word);
        }

        let Some(fields) = RULE.as_ref().ok().and_then(|rule| rule.captures(line)) else {
            return Self::Invalid;
        };
        let [effect, callers, actions, facts, classes] =
            [1, 2, 3, 4, 5].map(|field| fields.get(field).map_or("", |found| found.as_str()));
        if facts.split(' ').chain(classes.split(' ')).any(is_compound) {
            return Self::Compound;
        }
        Self::Rule(PolicyRule { allows: effect == "allow", callers, actions, facts, classes })
    }
}

fn default_of(line: &str) -> Option<&str> {
    let mut words = line.split_ascii_whitespace();
    if !line.starts_with("policy") || [words.next()?, words.next()?] != ["policy", "default"] {
        return None;
    }

    let word = words.next()?.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next()?;
    (!word.is_empty()).then_some(word)
}

fn is_compound(word: &str) -> bool {
    let has_brackets = word.find('(').zip(word.rfind(')')).is_some_and(|(open, close)| open + 1 < close);
    has_brackets || word.starts_with('!') || ["not", "and", "or"].contains(&word)
}

fn is_comparison(word: &str) -> bool {
    word.match_indices(['<', '>', '=']).any(|(at, _)| at > 0 && at + 1 < word.len())
}

/// The regular expression in `/…/`.
pub(super) fn pattern_of(word: &str) -> Option<&str> {
    word.strip_prefix('/')?.strip_suffix('/').filter(|pattern| !pattern.is_empty())
}

impl PolicyRule<'_> {
    /// Choria then refuses every caller that the rule names.
    pub(super) fn has_unreadable_conditions(&self) -> bool {
        let has_valid_facts = self.facts == "*" || self.facts.split(' ').all(is_comparison);
        !has_valid_facts || self.classes.is_empty() || self.classes.split(' ').any(is_comparison)
    }

    /// `None` if we can't tell.
    fn matches_caller_and_action(&self, request: &PolicyRequest<'_>) -> Option<bool> {
        if self.actions != "*" && !self.actions.split(' ').any(|action| action == request.action) {
            return Some(false);
        }
        if self.callers == "*" {
            return Some(true);
        }

        let caller = request.caller?;
        for word in self.callers.split(' ') {
            match pattern_of(word) {
                _ if word == caller => return Some(true),
                // Go accepts some patterns that Rust doesn't.
                Some(pattern) if Regex::new(pattern).ok()?.is_match(caller) => return Some(true),
                None if word.starts_with('/') => break,
                _ => {}
            }
        }

        let names_group = self.callers.split_whitespace().any(|word| !word.contains(['=', '/']));
        (!(request.has_groups && names_group)).then_some(false)
    }
}

/// `None` if that depends on what only the server knows, such as its facts.
pub(super) fn allows(policy: &str, request: &PolicyRequest<'_>) -> Option<bool> {
    // The results of the rules that may match, and that of the first certain one or the default.
    let mut possible = Vec::new();
    let mut fallback_result = false;

    for line in policy.lines().map(PolicyLine::parse) {
        match line {
            PolicyLine::Comment | PolicyLine::Compound | PolicyLine::Invalid => {}
            PolicyLine::Default(word) => fallback_result = word == "allow",
            PolicyLine::TooLong => {
                fallback_result = false;
                break;
            }
            PolicyLine::Rule(rule) => {
                let result = rule.allows && !rule.has_unreadable_conditions();
                let is_unconditional =
                    rule.has_unreadable_conditions() || [rule.facts, rule.classes] == ["*", "*"];
                match rule.matches_caller_and_action(request) {
                    Some(false) => {}
                    Some(true) if is_unconditional => {
                        fallback_result = result;
                        break;
                    }
                    _ => possible.push(result),
                }
            }
        }
    }

    possible.iter().all(|result| *result == fallback_result).then_some(fallback_result)
}
