//! Determines the type that Ansible gives to a YAML scalar without quotes, such as `no`, `0640` or `1_000`.
//!
//! Inventories and templates from Ansible need the same types to give the same results. Ansible follows YAML 1.1,
//! except that `y` and `n` are text.

use std::sync::LazyLock;

use regex::Regex;

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Scalar {
    Null,
    Bool(bool),
    Integer(i128),
    Float(f64),
    Date,
    /// A date with a time, a number that is too large, or a word that YAML reserves.
    Unsupported,
    Text,
}

/// The numbers and times of YAML 1.1. The alternatives without a name are [`Scalar::Unsupported`]: floats in
/// base 60, infinity, NaN, and dates with a time.
static NUMERIC: LazyLock<Option<Regex>> = LazyLock::new(|| {
    let forms = r"(?x) ^(?:
        (?<integer> [-+]? (?: 0b[01_]+ | 0x[0-9a-fA-F_]+ | 0[0-7_]* | [1-9][0-9_]* (?::[0-5]?[0-9])* ))
      | (?<float> (?: [-+]?[0-9][0-9_]*\. | \.[0-9] ) [0-9_]* (?:[eE][-+][0-9]+)? )
      | (?<date> [0-9]{4}-[0-9]{2}-[0-9]{2} )
      | [-+]? [0-9][0-9_]* (?::[0-5]?[0-9])+ \.[0-9_]*
      | [-+]? \.(?:inf|Inf|INF) | \.(?:nan|NaN|NAN)
      | [0-9]{4} (?:-[0-9]{1,2}){2} (?:[Tt]|[\x20\t]+) [0-9]{1,2} (?::[0-9]{2}){2} (?:\.[0-9]*)?
        (?: [\x20\t]* (?: Z | [-+][0-9]{1,2} (?::[0-9]{2})? ))?
    )$";
    Regex::new(forms).ok()
});

impl Scalar {
    pub fn of(text: &str) -> Self {
        match text {
            "" | "~" | "null" | "Null" | "NULL" => Self::Null,
            "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => Self::Bool(true),
            "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => Self::Bool(false),
            "=" | "<<" => Self::Unsupported,
            _ if text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c)) => Self::numeric(text),
            _ => Self::Text,
        }
    }

    fn numeric(text: &str) -> Self {
        let Some(form) = NUMERIC.as_ref().and_then(|forms| forms.captures(text)) else {
            return Self::Text;
        };

        let digits = text.replace('_', "");
        if form.name("integer").is_some() {
            integer(&digits).map_or(Self::Unsupported, Self::Integer)
        } else if form.name("float").is_some() {
            digits.parse().map_or(Self::Unsupported, Self::Float)
        } else if form.name("date").is_some() {
            Self::Date
        } else {
            Self::Unsupported
        }
    }
}

/// Parses an integer without underscores. Returns `None` if it has no digits or is too large.
fn integer(text: &str) -> Option<i128> {
    let digits = text.trim_start_matches(['+', '-']);

    let number = match digits.split_at_checked(2) {
        Some(("0b", rest)) => i128::from_str_radix(rest, 2).ok()?,
        Some(("0x", rest)) => i128::from_str_radix(rest, 16).ok()?,
        _ if digits.starts_with('0') => i128::from_str_radix(digits, 8).ok()?,
        _ => sexagesimal(digits)?,
    };
    Some(if text.starts_with('-') { -number } else { number })
}

/// Parses a number in base 60, such as `1:30` for 90. Without a colon, that is a decimal number.
fn sexagesimal(digits: &str) -> Option<i128> {
    let mut number: i128 = 0;
    for part in digits.split(':') {
        let part: i128 = part.parse().ok()?;
        number = number.checked_mul(60)?.checked_add(part)?;
    }
    Some(number)
}
