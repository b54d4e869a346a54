//! Decimal numbers of any size that keep all digits.

use std::fmt;
use std::str::FromStr;

use crate::json::JsonError;

/// Maximum number of zeros that an exponent can add: `1e4096` is accepted. Without this limit, a short text
/// could become a very long number.
// limit: numbers in steps, rules and providers: one exponent may add {} digits
const MAX_ZEROS: i64 = 4_096;

/// A decimal number, stored as text without exponent. All digits are kept, because it is never converted to a
/// float.
///
/// Numbers are compared by value: `1.50` is stored as `1.50`, but equals `1.5`.
///
/// ```
/// use quartermaster_kit::provider::Number;
/// let number: Number = "9223372036854775808.10".parse().unwrap();
/// assert_eq!(number.to_string(), "9223372036854775808.10");
/// assert_eq!(number.normal(), "9223372036854775808.1");
/// assert_eq!("25e-1".parse::<Number>().unwrap().to_string(), "2.5");
/// ```
#[derive(Clone)]
pub struct Number(Box<str>);

/// Why a text is not a valid number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NumberError {
    /// The text is not a JSON number.
    #[error("not a decimal number")]
    Syntax,
    /// The exponent adds too many zeros.
    #[error("the exponent is too large: it adds more than {MAX_ZEROS} zeros")]
    Exponent,
    /// A float is infinite or NaN, which JSON can't express.
    #[error("infinity and NaN cannot be represented")]
    NotFinite,
}

/// How many digits the exponents of one document may add, beyond its own length.
// limit: numbers in steps, rules and providers: all exponents of a document may add {bytes} more than its length
const MAX_ADDED_DIGITS: usize = 256 * 1024;

/// Counts the digits that exponents add to the numbers of one document. `MAX_ZEROS` only limits each number,
/// so a small document that repeats `1e4096` could otherwise take a lot of memory.
pub(super) struct DigitBudget {
    limit: usize,
    used: usize,
}

impl DigitBudget {
    pub(super) const fn for_text(length: usize) -> Self {
        Self { limit: length.saturating_add(MAX_ADDED_DIGITS), used: 0 }
    }

    /// Counts a number that was written with this many characters.
    pub(super) const fn charge(&mut self, number: &Number, written: usize) -> Result<(), JsonError> {
        self.used = self.used.saturating_add(number.0.len().saturating_sub(written));
        if self.used > self.limit { Err(JsonError::TooManyDigits { limit: self.limit }) } else { Ok(()) }
    }
}

struct NumberParts<'a> {
    negative: bool,
    whole: &'a str,
    fraction: &'a str,
    exponent: Option<&'a str>,
}

/// Splits off leading digits.
fn split_leading_digits(text: &str) -> (&str, &str) {
    let end = text.bytes().position(|byte| !byte.is_ascii_digit()).unwrap_or(text.len());
    text.split_at_checked(end).unwrap_or((text, ""))
}

/// Splits a JSON number into its parts. Returns `None` if it is invalid.
fn split_number(text: &str) -> Option<NumberParts<'_>> {
    let unsigned = text.strip_prefix('-');
    let (whole, mut rest) = split_leading_digits(unsigned.unwrap_or(text));
    if whole.is_empty() || (whole.len() > 1 && whole.starts_with('0')) {
        return None;
    }

    let mut fraction = "";
    if let Some(after) = rest.strip_prefix('.') {
        (fraction, rest) = split_leading_digits(after);
        if fraction.is_empty() {
            return None;
        }
    }

    let mut exponent = None;
    if let Some(after) = rest.strip_prefix(['e', 'E']) {
        let (found, left) = split_leading_digits(after.strip_prefix(['+', '-']).unwrap_or(after));
        if found.is_empty() || !left.is_empty() {
            return None;
        }
        exponent = Some(after.strip_prefix('+').unwrap_or(after));
    } else if !rest.is_empty() {
        return None;
    }

    Some(NumberParts { negative: unsigned.is_some(), whole, fraction, exponent })
}

/// Writes the number without exponent, by moving the decimal point.
fn expand(parts: &NumberParts<'_>, exponent: &str) -> Result<String, NumberError> {
    let all = [parts.whole, parts.fraction].concat();
    if all.bytes().all(|digit| digit == b'0') {
        return Ok("0".to_owned());
    }

    let exponent: i64 = exponent.parse().map_err(|_| NumberError::Exponent)?;
    let length = |text: &str| i64::try_from(text.len()).unwrap_or(i64::MAX);
    // `point` is the number of digits before the new decimal point. If it lies outside of the written digits,
    // `missing` zeros fill the gap.
    let point = length(parts.whole).saturating_add(exponent);
    let missing = if point <= 0 { point.saturating_neg() } else { point.saturating_sub(length(&all)).max(0) };
    if missing > MAX_ZEROS {
        return Err(NumberError::Exponent);
    }

    let zeros = "0".repeat(usize::try_from(missing).unwrap_or_default());
    let plain = if point <= 0 {
        format!("0.{zeros}{all}")
    } else if let Some((whole, fraction)) =
        usize::try_from(point).ok().and_then(|at| all.split_at_checked(at))
    {
        if fraction.is_empty() { whole.to_owned() } else { format!("{whole}.{fraction}") }
    } else {
        format!("{all}{zeros}")
    };

    let kept = plain.trim_start_matches('0');
    let sign = if parts.negative { "-" } else { "" };
    let zero = if kept.is_empty() || kept.starts_with('.') { "0" } else { "" };
    Ok(format!("{sign}{zero}{kept}"))
}

/// See [`Number::normal`]. `text` has no exponent.
pub(super) fn normal(mut text: &str) -> &str {
    if text.contains('.') {
        text = text.trim_end_matches('0').trim_end_matches('.');
    }
    if text == "-0" { "0" } else { text }
}

impl Number {
    /// The canonical form, without trailing zeros after the decimal point and without `-0`. Equal numbers
    /// have the same text.
    pub fn normal(&self) -> &str {
        normal(&self.0)
    }

    /// The digits as written, without exponent.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The number, if it is an integer in this range.
    pub fn as_i64(&self) -> Option<i64> {
        self.normal().parse().ok()
    }

    /// The number, if it is an integer in this range.
    pub fn as_u64(&self) -> Option<u64> {
        self.normal().parse().ok()
    }
}

impl FromStr for Number {
    type Err = NumberError;

    /// Parses a JSON number. Exponents are expanded.
    fn from_str(text: &str) -> Result<Self, NumberError> {
        let parts = split_number(text).ok_or(NumberError::Syntax)?;
        match parts.exponent {
            None => Ok(Self(text.into())),
            Some(exponent) => expand(&parts, exponent).map(|plain| Self(plain.into())),
        }
    }
}

impl From<i64> for Number {
    fn from(number: i64) -> Self {
        Self(number.to_string().into())
    }
}

impl From<u64> for Number {
    fn from(number: u64) -> Self {
        Self(number.to_string().into())
    }
}

impl TryFrom<f64> for Number {
    type Error = NumberError;

    /// Uses the shortest decimal that converts back to the same float.
    fn try_from(number: f64) -> Result<Self, NumberError> {
        if number.is_finite() { Ok(Self(number.to_string().into())) } else { Err(NumberError::NotFinite) }
    }
}

impl PartialEq for Number {
    fn eq(&self, other: &Self) -> bool {
        self.normal() == other.normal()
    }
}

impl Eq for Number {}

impl fmt::Display for Number {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

/// Only shows the length, because numbers can be secret (for example a PIN).
impl fmt::Debug for Number {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Number({} characters)", self.0.len())
    }
}
