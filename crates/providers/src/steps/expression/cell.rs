//! What a cell of an inventory means in a comparison, and as a flag (true or false).
//!
//! A spreadsheet has `TRUE`, `7` and an empty cell as text, where JSON has a boolean, a number and null. Both
//! must give the same decision.

use quartermaster_kit::provider::{Number, Value};

const AMBIGUOUS_NUMBER: &str =
    "the number is ambiguous; write it with a decimal point and without thousands separators";

/// The value as a spreadsheet has it. `None` for lists and maps.
pub(super) fn text(value: &Value) -> Option<&str> {
    match value {
        Value::Null => Some(""),
        Value::Bool(true) => Some("true"),
        Value::Bool(false) => Some("false"),
        Value::Number(number) => Some(number.as_str()),
        Value::String(text) => Some(text),
        Value::List(_) | Value::Object(_) => None,
    }
}

pub(super) fn is_empty(value: &Value) -> bool {
    text(value).is_some_and(|text| text.trim().is_empty())
}

pub(super) fn flag(value: &Value) -> Result<bool, &'static str> {
    let word = text(value).unwrap_or_default().trim();
    if is_one_of(word, &["true", "yes", "on", "y", "1"]) {
        Ok(true)
    } else if is_one_of(word, &["false", "no", "off", "n", "0"]) {
        Ok(false)
    } else {
        Err("expected true or false, yes or no, on or off, 1 or 0")
    }
}

/// Compares a cell with a value of a rule. The type of `other` says how the cell is read.
pub(super) fn equals(cell: &Value, other: &Value) -> Result<bool, &'static str> {
    if is_empty(cell) || is_empty(other) {
        return Ok(is_empty(cell) && is_empty(other));
    }

    let (written, expected) = match (text(cell), text(other)) {
        (Some(written), Some(expected)) => (written.trim(), expected.trim()),
        (None, None) => return Ok(cell == other),
        _ => {
            return Err(
                "a list or mapping cannot be compared with a single value; select a field of the mapping, or \
                    use `contains` for a list",
            );
        }
    };

    // Two texts are only compared as flags if they can hardly mean anything else.
    let is_yes_or_no = |word| is_one_of(word, &["true", "false", "yes", "no"]);
    match other {
        Value::Bool(expected) => Ok(flag(cell)? == *expected),
        // JSON would have a boolean for this cell, so it is a flag whatever it is compared with.
        _ if is_one_of(written, &["true", "false"]) => Ok(flag(cell) == flag(other)),
        // `yes` equals 1 and `no` equals 0. Any other number is no flag, and so differs.
        Value::Number(_) if is_yes_or_no(written) => Ok(flag(cell) == flag(other)),
        // `1.200` may mean 1200 or 1.2, so it must not silently differ from 1200.
        Value::Number(expected) if groups_thousands(written, expected) => Err(AMBIGUOUS_NUMBER),
        Value::Number(expected) => Ok(number(written)?.as_ref() == Some(expected)),
        _ if is_yes_or_no(written) && is_yes_or_no(expected) => Ok(flag(cell) == flag(other)),
        _ => Ok(written == expected),
    }
}

fn is_one_of(word: &str, words: &[&str]) -> bool {
    words.iter().any(|known| known.eq_ignore_ascii_case(word))
}

/// Whether the text is this number as some countries write it, such as `1.200` for 1200.
fn groups_thousands(text: &str, number: &Number) -> bool {
    text.contains('.')
        && text.split('.').skip(1).all(|group| group.len() == 3)
        && text.replace('.', "") == number.normal()
}

/// `None` for other text. Fails for a number such as `1,500`, whose value depends on the country.
fn number(text: &str) -> Result<Option<Number>, &'static str> {
    let sign = if text.starts_with('-') { "-" } else { "" };
    let digits = text.strip_prefix(['+', '-']).unwrap_or(text);
    if !digits.contains(|next: char| next.is_ascii_digit()) {
        return Ok(None);
    }

    let is_separator = |next: char| next.is_whitespace() || matches!(next, ',' | '\'' | '’' | '_');
    let is_numeric = digits.chars().all(|next| next.is_ascii_digit() || next == '.' || is_separator(next));
    if is_numeric && digits.contains(is_separator) {
        return Err(AMBIGUOUS_NUMBER);
    }

    // `Number` reads the syntax of JSON, which allows neither `007` nor `.5`.
    let digits = digits.trim_start_matches('0');
    let zero = if digits.starts_with(|first: char| first.is_ascii_digit()) { "" } else { "0" };
    Ok(format!("{sign}{zero}{digits}").parse().ok())
}
