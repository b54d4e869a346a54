//! Resolves scalars like the Choria Provisioner's YAML library (YAML 1.1: `yes` and `on` are booleans, `010`
//! is 8, `0x1f` is 31).
//!
//! Quartermaster replaces that Go program, so its configuration files must keep their meaning.

use super::{ScalarStyle, YamlValue};

/// The beginning of the tags that are written as `!!name`.
pub(super) const CORE_TAGS: &str = "tag:yaml.org,2002:";

/// The value of a scalar. `is_plain` means that it is neither quoted nor a block.
pub(super) fn resolve(text: String, is_plain: bool, tag: Option<&str>) -> YamlValue {
    match tag.map(|tag| tag.strip_prefix(CORE_TAGS)) {
        Some(Some("int" | "float" | "bool" | "null")) => resolve_plain(&text),
        None if is_plain => resolve_plain(&text),
        _ => YamlValue::Text(text),
    }
}

/// Says whether a scalar's spelling decides its type, or it is text in any case. Returns `None` for a tag
/// that is unknown, or that would convert the value.
pub(super) fn style(text: &str, is_plain: bool, tag: Option<&str>) -> Option<ScalarStyle> {
    let name = match tag {
        None if is_plain => return Some(ScalarStyle::Plain),
        None => return Some(ScalarStyle::Text),
        // Ansible's tag for text that must not be run as a template.
        Some("!unsafe") => return Some(ScalarStyle::Unsafe),
        Some(tag) => tag.strip_prefix(CORE_TAGS)?,
    };

    match (name, resolve_plain(text)) {
        ("str", _) => Some(ScalarStyle::Text),
        ("int", YamlValue::Integer(_))
        | ("float", YamlValue::Float(_))
        | ("bool", YamlValue::Bool(_))
        | ("null", YamlValue::Null) => is_plain.then_some(ScalarStyle::Plain),
        _ => None,
    }
}

fn resolve_plain(text: &str) -> YamlValue {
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

    // Rust would also parse words such as `+inf` and `-nan`, which are text here.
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

    // `from_str_radix` would accept a second sign.
    if digits.starts_with(['+', '-']) {
        return None;
    }

    let number = i128::from_str_radix(digits, base).ok()?;
    i64::try_from(if negative { -number } else { number }).ok()
}
