//! Ensures that a value changes only its own setting. If a plan declares the format of a text, the filled text must have the same
//! settings as the template filled with harmless values.

use std::borrow::Cow;

use zeroize::Zeroizing;

use super::{CheckError, Meaning, ParsedTemplate, Want};
use crate::managed::{ManagedError, Setting, settings};
use crate::template::Value;
use crate::wire::plan::Format;

/// Number that stands in for the first value; the other values get the numbers that follow. A number is valid in every format,
/// quoted or not, and this one is too long to be in a template by chance.
const STAND_IN: usize = 900_000_000;
/// Prefix of all stand-ins, and their number of digits.
const STAND_IN_START: &str = "900";
const STAND_IN_DIGITS: usize = 9;
/// First number of a second set of stand-ins. Settings that differ between the two sets contain a placeholder.
const OTHER_STAND_IN: usize = 800_000_000;

impl ParsedTemplate {
    /// Fills the template with one value per placeholder, in order.
    ///
    /// # Errors
    /// A filter rejects a value, or a value would change more than its own setting. The error names the first such value.
    pub fn fill(&self, meanings: &[Meaning], values: &[Value]) -> Result<Zeroizing<Vec<u8>>, CheckError> {
        let content = self.with(values)?;
        let Some(format) = self.format else { return Ok(content) };
        let harmless = stand_ins(meanings, values, STAND_IN);
        let template = self.settings(format, &harmless)?;
        let others = self.settings(format, &stand_ins(meanings, values, OTHER_STAND_IN))?;
        // Settings that are equal for both sets contain no placeholder and must not change.
        let is_fixed: Vec<bool> = template.iter().zip(&others).map(|(a, b)| a.value == b.value).collect();
        let is_kept = |text: &[u8], filled: usize| {
            let values = values.get(..filled).unwrap_or_default();
            settings(format, text).is_ok_and(|found| is_alike(&template, &is_fixed, &found, values))
        };
        if is_kept(&content, values.len()) {
            return Ok(content);
        }
        // The settings are right with none of the values and wrong with all of them. A binary search finds the value that makes
        // the difference.
        let (mut good, mut bad) = (0, values.len());
        while bad.saturating_sub(good) > 1 {
            let middle = good.midpoint(bad);
            let mixed = values.iter().take(middle).chain(harmless.iter().skip(middle));
            let mixed: Vec<Value> = mixed.cloned().collect();
            if is_kept(&self.with(&mixed)?, middle) {
                good = middle;
            } else {
                bad = middle;
            }
        }
        let what = "its value would change other settings or make the text invalid";
        Err(match self.template.placeholders().nth(good) {
            Some(found) => self.fault(found, what, None),
            None => self.unreadable(ManagedError::Broken { format: format.as_text_str() }),
        })
    }

    /// Checks that the template has the declared format, before any value is known.
    pub(super) fn check_format(&self, meanings: &[Meaning]) -> Result<(), CheckError> {
        self.format
            .map_or(Ok(()), |format| self.settings(format, &stand_ins(meanings, &[], STAND_IN)).map(drop))
    }

    fn with(&self, values: &[Value]) -> Result<Zeroizing<Vec<u8>>, CheckError> {
        let mut values = values.iter().cloned();
        let filled = self.template.fill(|_| values.next().unwrap_or_default());
        filled.map_err(|(placeholder, error)| CheckError::value(placeholder, error.into()))
    }

    fn settings(&self, format: Format, values: &[Value]) -> Result<Vec<Setting>, CheckError> {
        settings(format, &self.with(values)?).map_err(|error| self.unreadable(error))
    }

    fn unreadable(&self, error: ManagedError) -> CheckError {
        CheckError::Format { template: self.name.clone(), error }
    }
}

/// Returns a harmless value for each placeholder. Collections may add lines, so their real text is used.
fn stand_ins(meanings: &[Meaning], values: &[Value], first: usize) -> Vec<Value> {
    let stand_in = |(at, meaning): (usize, &Meaning)| match meaning {
        Meaning::Want(Want::Collection(_)) => values.get(at).cloned().unwrap_or_default(),
        _ => Value::bytes(Zeroizing::new((first + at).to_string().into_bytes())),
    };
    meanings.iter().enumerate().map(stand_in).collect()
}

/// Compares the settings of a filled text with those of its template, after replacing the stand-ins in the template's keys with
/// values. A value may be a list or an object and have settings of its own. Fixed settings must not change.
fn is_alike(template: &[Setting], is_fixed: &[bool], found: &[Setting], values: &[Value]) -> bool {
    let mut found = found.iter().peekable();
    let all = template.iter().zip(is_fixed).all(|(setting, is_fixed)| {
        let path: Vec<String> = setting.path.iter().map(|part| restored(part, values)).collect();
        let path = Zeroizing::new(path);
        let begins = |longer: &Setting| {
            longer.path.len() >= path.len()
                && longer.path.iter().zip(path.iter()).all(|(a, b)| a.trim() == b.trim())
        };
        let Some(next) = found.next().filter(|next| begins(next)) else { return false };
        if *is_fixed {
            return next.path.len() == path.len() && next.value == setting.value;
        }
        while next.path.len() > path.len() && found.next_if(|more| begins(more)).is_some() {}
        true
    });
    all && found.next().is_none()
}

/// Replaces the stand-ins in a part of a key with their values.
fn restored(part: &str, values: &[Value]) -> String {
    let mut pieces: Vec<Cow<'_, str>> = Vec::new();
    let mut rest = part;
    while let Some(at) = rest.find(STAND_IN_START) {
        let (before, from) = rest.split_at(at);
        let number = from.get(..STAND_IN_DIGITS).and_then(|digits| digits.parse::<usize>().ok());
        let value = number.and_then(|number| values.get(number.checked_sub(STAND_IN)?));
        let length = if value.is_some() { STAND_IN_DIGITS } else { STAND_IN_START.len() };
        let (shown, after) = from.split_at(length);
        pieces.push(before.into());
        pieces.push(value.map_or(shown.into(), |value| String::from_utf8_lossy(value.as_bytes())));
        rest = after;
    }
    pieces.push(rest.into());
    pieces.concat()
}
