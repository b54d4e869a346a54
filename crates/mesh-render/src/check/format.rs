//! Renders a template, and ensures that each value changes only its own setting.
//!
//! If a plan declares the format of a text, the template is also rendered with dummy values: harmless
//! numbers, one for each placeholder. Both texts are parsed and must have the same settings. A value that
//! changes other settings, for example by closing a quote or by adding a line with another key, is refused.

use std::borrow::Cow;

use quartermaster_mesh_proto::Kind;
use quartermaster_mesh_proto::plan::Format;

use super::secrets::{first_misread_secret, suggested_filter};
use super::{CheckError, ParsedTemplate, PlaceholderOrigin};
use crate::encoding::lossless;
use crate::managed::{self, FileClaims, ManagedError, Setting, settings};
use crate::template::jinja::Rendered;
use crate::template::{InsertedValue, Template, Value, ValueFilter, chomped};

/// Later placeholders get the numbers that follow. A number is valid in every format, quoted or not, and this
/// one is too long to be in a template by chance.
const FIRST_DUMMY: usize = 900_000_000;
const DUMMY_PREFIX: &str = "900";
const DUMMY_DIGITS: usize = 9;
/// Settings that differ between the two sets of dummy values contain a placeholder.
const FIRST_ALTERNATE_DUMMY: usize = 800_000_000;

/// The index of a value that cannot be written, and the reason.
pub(super) type RejectedValue = (usize, &'static str);

/// A template with a value for each placeholder.
#[derive(Clone)]
pub(super) struct RenderContext<'a> {
    pub format: Format,
    template: &'a Template,
    /// The checks only distinguish secrets, collections, and all other kinds.
    pub values: Vec<(InsertedValue, Kind)>,
}

impl RenderContext<'_> {
    /// Collections may add lines, so they are never replaced by dummy values.
    fn with_dummy_values_from(&self, first: usize, is_replaced: impl Fn(usize) -> bool) -> Vec<u8> {
        let mut texts: Vec<Cow<'_, [u8]>> = Vec::new();
        for (at, (value, kind)) in self.values.iter().enumerate() {
            if is_replaced(at) && *kind != Kind::Collected {
                // A dummy value keeps what the value's filter puts around it, such as quotes.
                let [open, close] = &value.delimiters;
                let text = format!("{open}{}{}{close}", dummy_letter(self.format), first + at);
                texts.push(Cow::Owned(text.into_bytes()));
            } else {
                texts.push(Cow::Borrowed(value.written.as_bytes()));
            }
        }

        self.template.join(texts.iter().map(|text| &**text))
    }

    pub(crate) fn with_dummy_values(&self, is_replaced: impl Fn(usize) -> bool) -> Vec<u8> {
        self.with_dummy_values_from(FIRST_DUMMY, is_replaced)
    }

    pub(super) fn text(&self) -> Vec<u8> {
        self.with_dummy_values(|_| false)
    }

    pub(crate) fn first_rejected_value(&self, path: &str) -> Result<Option<RejectedValue>, ManagedError> {
        if let Some(at) = self.first_value_changing_other_settings()? {
            return Ok(Some((at, "the value would change other settings or make the file invalid")));
        }
        // A secret that stays in its setting must also be read back exactly as it was meant.
        Ok(first_misread_secret(self, path)
            .map(|at| (at, "the application would read a different value from the file")))
    }

    fn first_value_changing_other_settings(&self) -> Result<Option<usize>, ManagedError> {
        let template = settings(self.format, &self.with_dummy_values(|_| true))?;
        let alternate = settings(self.format, &self.with_dummy_values_from(FIRST_ALTERNATE_DUMMY, |_| true))?;
        // Settings that are equal for both sets contain no placeholder and must not change.
        let is_fixed: Vec<bool> = template.iter().zip(&alternate).map(|(a, b)| a.value == b.value).collect();

        // Whether the settings are intact if the first `rendered` placeholders have their real values.
        let are_settings_intact = |rendered: usize| {
            let values = self.values.get(..rendered).unwrap_or_default();
            let found = settings(self.format, &self.with_dummy_values(|at| at >= rendered));
            found.is_ok_and(|found| has_expected_settings(self.format, &template, &is_fixed, &found, values))
        };
        if are_settings_intact(self.values.len()) {
            return Ok(None);
        }

        // The settings are right with none of the values and wrong with all of them. A binary search finds
        // the value that makes the difference.
        let mut good = 0;
        let mut bad = self.values.len();
        while bad.saturating_sub(good) > 1 {
            let middle = good.midpoint(bad);
            if are_settings_intact(middle) {
                good = middle;
            } else {
                bad = middle;
            }
        }
        Ok(Some(good))
    }
}

impl ParsedTemplate {
    /// Renders the template with one value per placeholder, in order.
    ///
    /// # Errors
    /// A filter rejects a value, a value would change more than its own setting, or a secret would be read as
    /// another text. The error names the first such value.
    pub fn render(&self, origins: &[PlaceholderOrigin], values: &[Value]) -> Result<Vec<u8>, CheckError> {
        let Some(jinja) = &self.jinja else {
            let values = self.apply_filters(origins, values)?;
            return self.render_checked(&self.template, values, |line| line);
        };

        let failed = |error| CheckError::jinja(&self.name, error);
        let content = jinja.render(values).map_err(failed)?;
        if self.format.is_none() {
            return Ok(content);
        }

        // Each output of an expression is checked like the value of a placeholder.
        let Rendered { template, outputs } = jinja.split(values, &content).map_err(failed)?;
        let outputs = outputs.into_iter().map(|(output, is_secret)| {
            let kind = if is_secret {
                Kind::Secret
            } else if is_collection(&output, origins, values) {
                Kind::Collected
            } else {
                Kind::Config
            };
            (output, kind)
        });
        self.render_checked(&template, outputs.collect(), |index| jinja.line_of(values, index))
    }

    fn apply_filters(
        &self,
        origins: &[PlaceholderOrigin],
        values: &[Value],
    ) -> Result<Vec<(InsertedValue, Kind)>, CheckError> {
        let mut filtered = Vec::new();
        for (at, (placeholder, origin)) in self.template.placeholders().zip(origins).enumerate() {
            let value = values.get(at).cloned().unwrap_or_default();
            let inserted = InsertedValue::new(value, &placeholder.filters)
                .map_err(|error| CheckError::value(placeholder, error.into()))?;
            filtered.push((inserted, origin.kind()));
        }
        Ok(filtered)
    }

    /// Returns the rendered text if it passes the checks of its format. `line` converts the position that a
    /// placeholder has stored to its line in the template.
    fn render_checked(
        &self,
        template: &Template,
        values: Vec<(InsertedValue, Kind)>,
        line: impl Fn(usize) -> usize,
    ) -> Result<Vec<u8>, CheckError> {
        let Some(format) = self.format else {
            return Ok(template.join(values.iter().map(|(value, _)| value.written.as_bytes())));
        };

        let context = RenderContext { format, template, values };
        // A secret that only fails the checks because of its final line break is written without it.
        let (at, what) = match context.checked_text(&self.path).map_err(|error| self.format_error(error))? {
            Ok(text) => return Ok(text),
            Err(refusal) => refusal,
        };

        let Some((found, (value, kind))) = template.placeholders().zip(&context.values).nth(at) else {
            return Err(self.format_error(ManagedError::Broken { format: format.name_when_unmanaged() }));
        };
        // The usual advice is to add a filter, which is of no use if the value has the right one already.
        let has_line_break = chomped(value.intended.as_bytes()).is_some();
        let help = if value.filter == Some(ValueFilter::Quote(format)) && !has_line_break {
            "the filter cannot escape this value at this position; remove any quotes around it, or use the \
             filter `base64`"
                .to_owned()
        } else {
            suggested_filter(
                format,
                self.jinja.is_some(),
                has_line_break || found.filters.contains(&ValueFilter::Chomp),
            )
        };
        let trim = if *kind == Kind::Secret && is_padded(value.intended.as_bytes()) {
            ". If the whitespace around the secret is unintended, store the secret again with `vault set --trim`"
        } else {
            ""
        };

        let mut found = found.clone();
        found.line = line(found.line);
        Err(self.placeholder_error(&found, &format!("{what}: {help}{trim}"), None))
    }

    /// Checks that the template has the declared format and can be merged into a file, before any value is
    /// known.
    pub(super) fn check_format(&self, origins: &[PlaceholderOrigin]) -> Result<(), CheckError> {
        let Some(format) = self.format else { return Ok(()) };
        if self.jinja.is_some() {
            // The text of a Jinja template depends on its values.
            return Ok(());
        }

        let context =
            RenderContext { format, template: &self.template, values: self.apply_filters(origins, &[])? };
        let text = context.with_dummy_values(|_| true);
        settings(format, &text).map_err(|error| self.format_error(error))?;

        // A `managed` text is merged into a file that has other keys too. If one value is the whole text,
        // there are no keys to merge yet.
        let is_single_value = text.trim_ascii() == dummy_value(format, 0).as_bytes();
        if let Some(managed) = &self.managed
            && !is_single_value
        {
            managed::merge(managed, "", None, &text, &FileClaims::default())
                .map_err(|error| self.format_error(error))?;
        }
        Ok(())
    }

    pub(super) fn unfiltered_secret_warnings(&self) -> Vec<String> {
        let Some(format) = self.format else { return Vec::new() };
        let found: Vec<_> = match &self.jinja {
            Some(jinja) => jinja.unfiltered_secrets.iter().collect(),
            None => self
                .template
                .placeholders()
                .filter(|found| {
                    found.kind == Kind::Secret.name()
                        && matches!(found.filters[..], [] | [ValueFilter::Chomp])
                })
                .collect(),
        };

        let help = suggested_filter(format, self.jinja.is_some(), false);
        found
            .iter()
            .map(|found| {
                format!(
                    "line {}: secret {}: some values cannot be written safely without a filter: {help}. If \
                     the secret may end with a newline, put `chomp|` before the filter to remove the newline",
                    found.line, found.name
                )
            })
            .collect()
    }

    fn format_error(&self, error: ManagedError) -> CheckError {
        CheckError::Format { template: self.name.clone(), error }
    }
}

/// Whether an output of a Jinja template is the text of one of its collections.
fn is_collection(output: &InsertedValue, origins: &[PlaceholderOrigin], values: &[Value]) -> bool {
    origins.iter().zip(values).any(|(origin, value)| {
        origin.kind() == Kind::Collected && value.as_bytes() == output.intended.as_bytes()
    })
}

/// Whether a value is one line with white space around it.
fn is_padded(value: &[u8]) -> bool {
    let line = value.trim_ascii();
    line.len() < value.len() && !line.contains(&b'\n')
}

/// Compares the settings of a rendered text with those of its template, after replacing the dummy values in
/// the template's keys with values. A value may be a list or an object and have settings of its own. Fixed
/// settings must not change.
fn has_expected_settings(
    format: Format,
    template: &[Setting],
    is_fixed: &[bool],
    found: &[Setting],
    values: &[(InsertedValue, Kind)],
) -> bool {
    let mut found = found.iter().peekable();
    for (setting, is_fixed) in template.iter().zip(is_fixed) {
        let path: Vec<String> = setting
            .path
            .iter()
            .map(|part| {
                replace_dummy_values(format, part, |at| Some(lossless(values.get(at)?.0.intended.as_bytes())))
            })
            .collect();
        let is_within = |other: &Setting| starts_with_path(&other.path, &path, &setting.path);

        let Some(next) = found.next().filter(|next| is_within(next)) else { return false };
        let is_nested = next.path.len() > path.len();
        if *is_fixed && (is_nested || next.value != setting.value) {
            return false;
        }

        // The value is a list or an object, so its other fields follow.
        if is_nested {
            while found.next_if(|member| is_within(member)).is_some() {}
        }
    }

    found.next().is_none()
}

/// Whether `path` begins with `prefix`, which is `template_path` with values in place of its dummy values.
fn starts_with_path(path: &[String], prefix: &[String], template_path: &[String]) -> bool {
    // Some formats ignore the case of a key, and the difference between `_` and `-`.
    let normalized = |part: &str| part.trim().to_lowercase().replace('_', "-");

    path.len() >= prefix.len()
        && path.iter().zip(prefix).zip(template_path).all(|((found, expected), in_template)| {
            let contains_value = expected != in_template;
            found == expected || (contains_value && normalized(found) == normalized(expected))
        })
}

/// Replaces the dummy values in a text with the values for their indexes.
pub(super) fn replace_dummy_values(
    format: Format,
    text: &str,
    mut value: impl FnMut(usize) -> Option<String>,
) -> String {
    let mut out = String::new();
    let mut rest = text;
    while let Some(at) = rest.find(DUMMY_PREFIX) {
        let (before, from) = rest.split_at(at);
        let number = from.get(..DUMMY_DIGITS).and_then(|digits| digits.parse::<usize>().ok());
        let value = number.and_then(|number| value(number.checked_sub(FIRST_DUMMY)?));

        if let Some(value) = value {
            out.push_str(before.strip_suffix(dummy_letter(format)).unwrap_or(before));
            out.push_str(&value);
            rest = from.split_at(DUMMY_DIGITS).1;
        } else {
            // This is another number. A dummy value may still begin at one of its later digits.
            let (digit, after) = from.split_at(1);
            out.extend([before, digit]);
            rest = after;
        }
    }
    out + rest
}

/// In several dialects of INI, no key begins with a digit.
const fn dummy_letter(format: Format) -> &'static str {
    if format.is_ini() { "k" } else { "" }
}

pub(super) fn dummy_value(format: Format, at: usize) -> String {
    format!("{}{}", dummy_letter(format), FIRST_DUMMY + at)
}
