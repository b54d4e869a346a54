//! Checks the values that rules insert into policies in Rego, the language of the Open Policy Agent.
//!
//! The text before a value shows whether it stands in code, in a comment or in a string. A value is refused if it
//! could leave that context. Only *trusted* values, which operators control (`is_from_site`), may be code. Those that
//! a server reports may not.

use quartermaster_providers::steps::{Insertion, InsertionProblem, InsertionResult};

use super::syntax::check_pattern;

const PATTERN_FUNCTIONS: [&str; 3] = ["regex.", "re_match(", "glob.match("];

#[derive(Clone, Copy)]
enum RegoContext {
    Code,
    Comment,
    /// A template, `$"…"`, has code between braces.
    String {
        quote: char,
        is_template: bool,
    },
    /// Behind a backslash in a string.
    Escape,
}

pub(super) fn check(policy: Insertion<'_>) -> InsertionResult {
    let line = policy.between(&['\n']);
    match context_after(policy.before) {
        RegoContext::Code => check_code(policy),
        // A line break would end the comment. Those at the end of a value that ends its line anyway are harmless.
        RegoContext::Comment => {
            line.without_final_break().refuse("a Rego comment", |c| is_control(c) && c != '\t')
        }
        RegoContext::Escape => {
            Err(InsertionProblem::Effect("form an escape sequence with the `\\` before it"))
        }
        RegoContext::String { quote, is_template } => {
            // A string in backticks is raw: it may span lines and has no escape sequences, except `\{` in a template.
            let is_raw = quote == '`';
            policy.refuse("a Rego string", |c| match c {
                '{' => is_template,
                '\\' => is_template || !is_raw,
                '\t' | '\r' | '\n' => !is_raw,
                _ => c == quote || is_control(c),
            })?;

            // In a pattern, the value could also match more than itself, for example with `.*`.
            let is_pattern = PATTERN_FUNCTIONS.iter().any(|call| line.before.contains(call));
            if is_pattern { check_pattern(line.between(&[quote])) } else { Ok(()) }
        }
    }
}

/// Rego also refuses a byte order mark.
fn is_control(character: char) -> bool {
    character.is_control() || character == '\u{feff}'
}

/// Outside of strings, a trusted value can only be meant as code. A server's value may be a number or a boolean, or
/// complete a name that the policy has begun, as in `data.roles.${…}`.
fn check_code(code: Insertion<'_>) -> InsertionResult {
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    if code.before.ends_with(|c| is_name(c) || c == '.') && !code.is_from_site() {
        return code.refuse("Rego", |c| !is_name(c));
    }

    let is_number = code.value.parse::<serde_json::Number>().is_ok();
    if code.is_from_site() || is_number || matches!(code.value, "true" | "false") {
        return Ok(());
    }
    Err(InsertionProblem::Effect("be Rego code, because it is not in quotes"))
}

/// The context at the end of this text. Templates can be nested, so the open contexts form a stack.
fn context_after(text: &str) -> RegoContext {
    let mut open = Vec::new();
    let mut previous = ' ';

    for character in text.chars() {
        match (open.last().copied().unwrap_or(RegoContext::Code), character) {
            (RegoContext::Code, '#') => open.push(RegoContext::Comment),
            (RegoContext::Code, '"' | '`') => {
                open.push(RegoContext::String { quote: character, is_template: previous == '$' });
            }
            // An escaped brace begins no code, even in a raw template.
            (RegoContext::String { quote: '`', .. }, '{') if previous == '\\' => {}
            (RegoContext::Code | RegoContext::String { is_template: true, .. }, '{') => {
                open.push(RegoContext::Code);
            }
            (RegoContext::String { quote: '"', .. }, '\\') => open.push(RegoContext::Escape),
            (RegoContext::String { quote: '"', .. }, '"')
            | (RegoContext::String { quote: '`', .. }, '`')
            | (RegoContext::Code, '}')
            | (RegoContext::Comment, '\n')
            | (RegoContext::Escape, _) => {
                open.pop();
            }
            _ => {}
        }
        previous = character;
    }

    open.pop().unwrap_or(RegoContext::Code)
}
