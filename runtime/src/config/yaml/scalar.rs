//! Resolves scalars like the Choria Provisioner's YAML library (YAML 1.1: `yes` and `on` are booleans, `010` is 8, `0x1f` is 31).

use super::YamlValue;

/// The beginning of the tags that are written as `!!name`.
const CORE_TAGS: &str = "tag:yaml.org,2002:";

pub(super) fn resolve(text: String, is_plain: bool, tag: Option<&str>) -> YamlValue {
    match tag.map(|tag| tag.strip_prefix(CORE_TAGS)) {
        Some(Some("int" | "float" | "bool" | "null")) => plain(&text),
        None if is_plain => plain(&text),
        _ => YamlValue::Text(text),
    }
}

/// Resolves a plain scalar according to YAML 1.1.
fn plain(text: &str) -> YamlValue {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => return YamlValue::Null,
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => {
            return YamlValue::Bool(true);
        }
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => {
            return YamlValue::Bool(false);
        }
        _ => {}
    }
    let looks_numeric = text.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '+' | '-' | '.'));
    if !looks_numeric {
        return YamlValue::Text(text.to_owned());
    }
    let bare = text.replace('_', "");
    if let Some(number) = integer(&bare) {
        return YamlValue::Integer(number);
    }
    let digits = bare.trim_start_matches(['+', '-']);
    let is_float = digits.starts_with(|c: char| c.is_ascii_digit() || c == '.')
        && digits.contains(|c: char| c.is_ascii_digit())
        && digits.bytes().all(|b| b.is_ascii_digit() || matches!(b, b'.' | b'e' | b'E' | b'+' | b'-'));
    match bare.parse::<f64>() {
        // Numbers that exceed `f64` become strings, like in the Choria Provisioner.
        Ok(number) if is_float && number.is_finite() => YamlValue::Float(number),
        _ => YamlValue::Text(text.to_owned()),
    }
}

fn integer(text: &str) -> Option<i64> {
    let (negative, digits) = match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    let (digits, base) = match digits.get(..2) {
        Some("0x" | "0X") => (digits.get(2..)?, 16),
        Some("0b" | "0B") => (digits.get(2..)?, 2),
        Some("0o" | "0O") => (digits.get(2..)?, 8),
        Some(start) if start.starts_with('0') => (digits.get(1..)?, 8),
        _ => (digits, 10),
    };
    if digits.starts_with(['+', '-']) {
        return None;
    }
    let number = i128::from_str_radix(digits, base).ok()?;
    i64::try_from(if negative { -number } else { number }).ok()
}
