//! Ensures that a value changes only its own setting. If a plan declares the format of a text, the filled text must have the same
//! settings as the template filled with harmless values.

use std::borrow::Cow;

use zeroize::Zeroizing;

use super::secrets::{first_changed, remedy};
use super::{CheckError, Meaning, ParsedTemplate};
use crate::encoding::lossless;
use crate::managed::{self, FileClaims, ManagedError, Setting, settings};
use crate::template::jinja::Rendered;
use crate::template::{Inserted, Template, Value, ValueFilter, chomped};
use crate::wire::Kind;
use crate::wire::plan::Format;

/// Number that stands in for the first value; the other values get the numbers that follow. A number is valid in every format,
/// quoted or not, and this one is too long to be in a template by chance.
const STAND_IN: usize = 900_000_000;
/// Prefix of all stand-ins, and their number of digits.
const STAND_IN_START: &str = "900";
const STAND_IN_DIGITS: usize = 9;
/// First number of a second set of stand-ins. Settings that differ between the two sets contain a placeholder.
const OTHER_STAND_IN: usize = 800_000_000;

/// The index of a value that cannot be written, and the reason.
pub(super) type Refusal = (usize, &'static str);

/// A template with a value for each placeholder.
#[derive(Clone)]
pub(super) struct Filling<'a> {
    pub format: Format,
    template: &'a Template,
    /// Each with its kind, as far as it matters: a secret, a collection, or config for all others.
    pub values: Vec<(Inserted, Kind)>,
}

impl Filling<'_> {
    /// The text with stand-ins, from `first` on, for the values with these indexes. Collections may add lines, so they have none.
    fn numbered(&self, first: usize, is_replaced: impl Fn(usize) -> bool) -> Zeroizing<Vec<u8>> {
        let texts = self.values.iter().enumerate().map(|(at, (value, kind))| match &value.around {
            [open, close] if is_replaced(at) && *kind != Kind::Collected => {
                format!("{open}{}{}{close}", letter(self.format), first + at).into_bytes().into()
            }
            _ => Cow::from(value.written.as_bytes()),
        });
        self.template.join(texts.collect::<Vec<_>>().iter().map(|text| &**text))
    }

    pub fn with_stand_ins(&self, is_replaced: impl Fn(usize) -> bool) -> Zeroizing<Vec<u8>> {
        self.numbered(STAND_IN, is_replaced)
    }

    pub fn text(&self) -> Zeroizing<Vec<u8>> {
        self.with_stand_ins(|_| false)
    }

    /// `path` is that of the file.
    pub fn first_refusal(&self, path: &str) -> Result<Option<Refusal>, ManagedError> {
        if let Some(at) = self.first_spreading()? {
            return Ok(Some((at, "its value would change other settings or make the text invalid")));
        }
        Ok(first_changed(self, path).map(|at| (at, "the program would not read the same text")))
    }

    /// The index of the first value that changes more than its own setting.
    fn first_spreading(&self) -> Result<Option<usize>, ManagedError> {
        let template = settings(self.format, &self.with_stand_ins(|_| true))?;
        let others = settings(self.format, &self.numbered(OTHER_STAND_IN, |_| true))?;
        // Settings that are equal for both sets contain no placeholder and must not change.
        let is_fixed: Vec<bool> = template.iter().zip(&others).map(|(a, b)| a.value == b.value).collect();
        let is_kept = |filled: usize| {
            let values = self.values.get(..filled).unwrap_or_default();
            let found = settings(self.format, &self.with_stand_ins(|at| at >= filled));
            found.is_ok_and(|found| is_alike(self.format, &template, &is_fixed, &found, values))
        };
        if is_kept(self.values.len()) {
            return Ok(None);
        }
        // The settings are right with none of the values and wrong with all of them. A binary search finds the value that makes
        // the difference.
        let (mut good, mut bad) = (0, self.values.len());
        while bad.saturating_sub(good) > 1 {
            let middle = good.midpoint(bad);
            *(if is_kept(middle) { &mut good } else { &mut bad }) = middle;
        }
        Ok(Some(good))
    }
}

impl ParsedTemplate {
    /// Fills the template with one value per placeholder, in order.
    ///
    /// # Errors
    /// A filter rejects a value, a value would change more than its own setting, or a secret would be read as another text. The
    /// error names the first such value.
    pub fn fill(&self, meanings: &[Meaning], values: &[Value]) -> Result<Zeroizing<Vec<u8>>, CheckError> {
        let Some(jinja) = &self.jinja else {
            let values = self.inserted(meanings, values)?;
            return self.verified(&self.template, values, |line| line);
        };
        let failed = |error| CheckError::Jinja { template: self.name.clone(), error };
        let content = jinja.render(values).map_err(failed)?;
        if self.format.is_some() {
            let Rendered { template, outputs } = jinja.split(values, &content).map_err(failed)?;
            let collections =
                || meanings.iter().zip(values).filter(|(meaning, _)| meaning.kind() == Kind::Collected);
            let outputs = outputs.into_iter().map(|(output, is_secret)| {
                let is_collection =
                    collections().any(|(_, value)| value.as_bytes() == output.meant.as_bytes());
                (
                    output,
                    if is_secret {
                        Kind::Secret
                    } else if is_collection {
                        Kind::Collected
                    } else {
                        Kind::Config
                    },
                )
            });
            return self.verified(&template, outputs.collect(), |index| jinja.line_of(values, index));
        }
        Ok(content)
    }

    fn inserted(&self, meanings: &[Meaning], values: &[Value]) -> Result<Vec<(Inserted, Kind)>, CheckError> {
        let found = self.template.placeholders().zip(meanings).enumerate();
        found
            .map(|(at, (found, meaning))| {
                let inserted = Inserted::new(values.get(at).cloned().unwrap_or_default(), &found.filters);
                Ok((inserted.map_err(|error| CheckError::value(found, error.into()))?, meaning.kind()))
            })
            .collect()
    }

    /// Returns the filled text if it passes the checks of its format.
    fn verified(
        &self,
        template: &Template,
        values: Vec<(Inserted, Kind)>,
        line: impl Fn(usize) -> usize,
    ) -> Result<Zeroizing<Vec<u8>>, CheckError> {
        let Some(format) = self.format else {
            return Ok(template.join(values.iter().map(|(value, _)| value.written.as_bytes())));
        };
        let filling = Filling { format, template, values };
        let (at, what) = match filling.checked_text(&self.path).map_err(|error| self.unreadable(error))? {
            Ok(text) => return Ok(text),
            Err(refusal) => refusal,
        };

        let Some((found, (value, kind))) = template.placeholders().zip(&filling.values).nth(at) else {
            return Err(self.unreadable(ManagedError::Broken { format: format.as_text_str() }));
        };
        let has_line_break = chomped(value.meant.as_bytes()).is_some();
        let help = if value.filter == Some(ValueFilter::Quote(format)) && !has_line_break {
            "its filter cannot write this value at this place; remove any quotes around it, or use the filter `base64`".to_owned()
        } else {
            remedy(
                format,
                self.jinja.is_some(),
                has_line_break || found.filters.contains(&ValueFilter::Chomp),
            )
        };
        let trim = if *kind == Kind::Secret && is_padded(value.meant.as_bytes()) {
            ". If the white space around the secret is not meant, store it again with `vault set --trim`"
        } else {
            ""
        };

        let mut found = found.clone();
        found.line = line(found.line);
        Err(self.fault(&found, &format!("{what}: {help}{trim}"), None))
    }

    /// Checks that the template has the declared format and can be merged into a file, before any value is known.
    pub(super) fn check_format(&self, meanings: &[Meaning]) -> Result<(), CheckError> {
        let Some(format) = self.format.filter(|_| self.jinja.is_none()) else { return Ok(()) };
        let text = Filling { format, template: &self.template, values: self.inserted(meanings, &[])? }
            .with_stand_ins(|_| true);
        let merged = |managed| managed::merge(managed, "", None, &text, &FileClaims::default()).map(drop);
        // A value may be the whole text.
        let managed = self.managed.as_ref().filter(|_| text.trim_ascii() != stand_in(format, 0).as_bytes());
        settings(format, &text)
            .and_then(|_| managed.map_or(Ok(()), merged))
            .map_err(|error| self.unreadable(error))
    }

    /// A warning for each secret that has no filter although the format is known.
    pub(super) fn unfiltered_secrets(&self) -> Vec<String> {
        let Some(format) = self.format else { return Vec::new() };
        let found: Vec<_> = match &self.jinja {
            Some(jinja) => jinja.unfiltered.iter().collect(),
            None => self
                .template
                .placeholders()
                .filter(|found| {
                    found.kind == Kind::Secret.name()
                        && matches!(found.filters[..], [] | [ValueFilter::Chomp])
                })
                .collect(),
        };
        let help = remedy(format, self.jinja.is_some(), false);
        found
            .iter()
            .map(|found| {
                format!(
                    "line {}: secret {}: some values cannot be written without a filter: {help}. If the secret may \
                     end with a newline, write `chomp|` before the filter, which would keep it",
                    found.line, found.name
                )
            })
            .collect()
    }

    fn unreadable(&self, error: ManagedError) -> CheckError {
        CheckError::Format { template: self.name.clone(), error }
    }
}

/// Whether a value is one line with white space around it.
fn is_padded(value: &[u8]) -> bool {
    let line = value.trim_ascii();
    line.len() < value.len() && !line.contains(&b'\n')
}

/// Compares the settings of a filled text with those of its template, after replacing the stand-ins in the template's keys with
/// values. A value may be a list or an object and have settings of its own. Fixed settings must not change.
fn is_alike(
    format: Format,
    template: &[Setting],
    is_fixed: &[bool],
    found: &[Setting],
    values: &[(Inserted, Kind)],
) -> bool {
    let mut found = found.iter().peekable();
    let all = template.iter().zip(is_fixed).all(|(setting, is_fixed)| {
        let path: Vec<String> = setting
            .path
            .iter()
            .map(|part| restored(format, part, |at| Some(lossless(values.get(at)?.0.meant.as_bytes()))))
            .collect();
        let begins = |longer: &Setting| {
            // Some formats ignore the case of a key, and the difference between `_` and `-`.
            let id = |part: &str| part.trim().to_lowercase().replace('_', "-");
            longer.path.len() >= path.len()
                && longer
                    .path
                    .iter()
                    .zip(&path)
                    .zip(&setting.path)
                    .all(|((a, b), own)| a == b || b != own && id(a) == id(b))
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

/// Replaces the stand-ins in a text with the values for their indexes.
pub(super) fn restored(format: Format, text: &str, mut value: impl FnMut(usize) -> Option<String>) -> String {
    let (mut out, mut rest) = (String::new(), text);
    while let Some(at) = rest.find(STAND_IN_START) {
        let (before, from) = rest.split_at(at);
        let number = from.get(..STAND_IN_DIGITS).and_then(|digits| digits.parse::<usize>().ok());
        let value = number.and_then(|number| value(number.checked_sub(STAND_IN)?));
        let (shown, after) = from.split_at(if value.is_some() { STAND_IN_DIGITS } else { 1 });
        let before = before.strip_suffix(letter(format)).filter(|_| value.is_some()).unwrap_or(before);
        out.extend([before, value.as_deref().unwrap_or(shown)]);
        rest = after;
    }
    out + rest
}

/// What a stand-in begins with. In several dialects of INI, no key begins with a digit.
const fn letter(format: Format) -> &'static str {
    if format.is_ini() { "k" } else { "" }
}

pub(super) fn stand_in(format: Format, at: usize) -> String {
    format!("{}{}", letter(format), STAND_IN + at)
}
