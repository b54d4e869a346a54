//! Checks that a value which a rule inserts into an action policy can't change the policy's structure. Action policies
//! are Choria's files that say who may run which RPC action.
//!
//! A line of a policy has fields between tabs: `allow` or `deny`, callers, actions, facts and classes. A field is `*`,
//! or has words between spaces. There is no quoting, so unsafe values are refused.
//!
//! A value that operators control, such as an inventory cell, is *trusted*: if it fills a whole word or line, it is
//! meant as syntax. A value that a server reports never is.

use quartermaster_providers::steps::{Insertion, InsertionProblem, InsertionResult};

use super::syntax::{check_line_length, check_pattern, is_trusted_lines};

const POLICY: &str = "an action policy";
/// The position of the facts among the fields. They and the classes are *conditions*, such as `site=ams`.
const FIRST_CONDITION: usize = 3;

pub(super) fn check(policy: Insertion<'_>) -> InsertionResult {
    let Some(line) = line_to_check(policy)? else { return Ok(()) };

    let field = line.between(&['\t']);
    if field.text().trim().is_empty() {
        return Err(InsertionProblem::Effect(
            "leave a field of the policy empty, so that the following fields shift",
        ));
    }

    let word = field.between(&[' ']);
    if word.is_meant_as_syntax() {
        return Ok(());
    }
    word.check_word(POLICY, "")?;

    let fields_before = line.before.rsplit('\t').skip(1).filter(|field| !field.is_empty()).count();
    if fields_before == 0 && !matches!(word.value, "allow" | "deny") {
        return Err(InsertionProblem::Effect("be placed where the policy needs `allow` or `deny`"));
    }
    if fields_before >= FIRST_CONDITION {
        check_condition(word)?;
    }

    // Regular expressions are written as `/…/`, `fact=~…` or `fact=/…/`.
    let is_in_pattern = word.before.starts_with('/')
        || word.before.contains("=~")
        || (word.before.contains("=/") && word.text().ends_with('/'));
    if is_in_pattern {
        return check_pattern(word);
    }

    let text = word.text();
    if text == "*" || text.starts_with('/') {
        return Err(InsertionProblem::Effect("be a wildcard or a pattern in the policy"));
    }
    Ok(())
}

/// Each line of the file `groups` has a name and its members, between spaces.
pub(super) fn check_groups(groups: Insertion<'_>) -> InsertionResult {
    let Some(line) = line_to_check(groups)? else { return Ok(()) };

    let word = line.between(&[' ']);
    if word.is_meant_as_syntax() { Ok(()) } else { word.check_word("a group of callers", "#") }
}

/// Checks that the value stays in its line and field. Returns the line, unless there is nothing more to
/// check.
fn line_to_check(file: Insertion<'_>) -> Result<Option<Insertion<'_>>, InsertionProblem> {
    let line = file.between(&['\n']).without_final_break();
    // Whole lines from a trusted value are policy that an operator has written.
    if is_trusted_lines(file) || line.text().is_empty() {
        return Ok(None);
    }
    // Choria stops reading the file at a line of 64 KiB, so a long value could disable the lines that follow.
    check_line_length(line.text().len())?;

    let is_comment = line.before.trim_start().starts_with('#');
    line.refuse(POLICY, |c| c.is_control() && !(is_comment && c == '\t'))?;
    Ok((!is_comment).then_some(line))
}

/// Keeps a value from changing how a condition is parsed.
///
/// The value must not make the condition compound, with `and` or parentheses, because Choria skips such a line even
/// if it denies. Nor may it add a comparison, because Choria splits at the last one.
fn check_condition(word: Insertion<'_>) -> InsertionResult {
    // Before the comparison, the value is part of the name of a fact or class, where fewer characters are allowed.
    let follows_comparison = word.before.contains(['=', '<', '>']);
    let forbidden = if follows_comparison { "=<>!~()" } else { "=<>!~()*?#|@" };
    word.check_word("a policy condition", forbidden)?;

    // The value must also not leave its side of the comparison empty, or turn that side into a pattern, `/…/`.
    let operand = word.between(&['=', '<', '>', '~']);
    let text = operand.text();
    let becomes_pattern = operand.before.is_empty() && text.starts_with('/') && text.ends_with('/');
    let is_operator = matches!(word.text().as_str(), "and" | "or" | "not");
    if text.is_empty() || is_operator || (becomes_pattern && !operand.is_meant_as_syntax()) {
        return Err(InsertionProblem::Effect("change the meaning of a condition in the policy"));
    }
    Ok(())
}
