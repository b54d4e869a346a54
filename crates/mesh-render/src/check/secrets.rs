//! Ensures that a program reads each secret as the text that is in the vault.
//!
//! The text of a file is parsed twice: once with dummy values, harmless numbers, in place of the secrets, and once
//! with the secrets. Putting the secrets into the settings of the first must give those of the second. Otherwise
//! the format has interpreted a part of a secret, such as a backslash or a `#`. A file of plain `ini`, whose module
//! names no dialect, is checked in every dialect that can read it.

use std::collections::BTreeMap;

use quartermaster_mesh_proto::Kind;
use quartermaster_mesh_proto::plan::Format;

use super::format::{RenderContext, dummy_value, replace_dummy_values};
use crate::encoding::lossless;
use crate::managed::{Setting, guessed_settings, settings};
use crate::template::{InsertedValue, ValueFilter};

/// Advice on a filter with which any value is read unchanged. Filters keep a final line break, so a value
/// that has one needs `chomp` first.
pub(super) fn suggested_filter(format: Format, is_jinja: bool, has_line_break: bool) -> String {
    let enable = if is_jinja { "" } else { " and \"filters\":true" };
    let chomp = if has_line_break { "chomp|" } else { "" };
    let filter = match format {
        Format::Block => return format!("use the filter `{chomp}shell` or `{chomp}line`{enable}"),
        Format::Ini => {
            let after = if has_line_break { " after `chomp`" } else { "" };
            return format!(
                "set the format to the file's INI dialect, and use that dialect's filter{after}{enable}: \
                 `systemd`, `mysql`, `php`, `git`, `python`, `properties`, or `env` for a shell. In plain \
                 `ini`, `NAME=value` before any section is treated as shell syntax"
            );
        }
        Format::Yaml => "json",
        Format::Env => "shell",
        _ => format.name(),
    };
    format!(
        "use the filter `{chomp}{filter}`{enable}, without quotes around it; inside a URL, use `{chomp}urlencode`"
    )
}

/// How a secret comes out when its file is parsed in one format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SecretReading {
    Same,
    Changed,
    /// The quotes of its filter mean nothing to this reader, and become a part of the value.
    Quoted,
}

pub(super) fn first_misread_secret(context: &RenderContext<'_>, path: &str) -> Option<usize> {
    // With the filter `raw`, the author says that the secret is meant as syntax.
    let is_secret = |at: usize| {
        context
            .values
            .get(at)
            .is_some_and(|(value, kind)| *kind == Kind::Secret && value.filter != Some(ValueFilter::Raw))
    };
    let secrets: BTreeMap<usize, &InsertedValue> = context
        .values
        .iter()
        .enumerate()
        .filter(|(at, _)| is_secret(*at))
        .map(|(at, (value, _))| (at, value))
        .collect();
    // A block is lines of unknown syntax, so nothing says how its program reads them.
    if secrets.is_empty() || context.format == Format::Block {
        return None;
    }

    let read = |text: &[u8]| match context.format {
        Format::Ini => guessed_settings(text),
        format => vec![(format, settings(format, text).unwrap_or_default())],
    };
    let expected = read(&context.with_dummy_values(is_secret));
    let found = read(&context.text());

    let mut readings: BTreeMap<usize, Vec<(Format, SecretReading)>> = BTreeMap::new();
    for (format, expected) in &expected {
        let mut record_reading =
            |at: usize, reading| readings.entry(at).or_default().push((*format, reading));
        if let Some((_, found)) = found.iter().find(|(other, _)| other == format) {
            compare(*format, expected, found, &secrets, &mut record_reading);
            continue;
        }

        // This dialect can read the text with dummy values, but not with the secrets.
        let is_php = *format == Format::Php && looks_like_php_file(path, expected);
        for (at, secret) in &secrets {
            if breaks_dialect(secret, *format, is_php) {
                record_reading(*at, SecretReading::Changed);
            }
        }
    }

    readings.into_iter().find_map(|(at, by_format)| {
        let filter = secrets.get(&at).and_then(|secret| secret.filter);
        is_misread(filter, &by_format).then_some(at)
    })
}

fn looks_like_php_file(path: &str, settings: &[Setting]) -> bool {
    // The file probably belongs to PHP if its path says so, or if it has the section `[PHP]` of php.ini.
    path.contains("php")
        || settings.iter().any(|setting| setting.path.first().is_some_and(|name| name == "PHP"))
}

/// Whether a secret has characters that explain why a dialect of INI can't read the text.
fn breaks_dialect(secret: &InsertedValue, format: Format, is_php: bool) -> bool {
    let has = |marks: &[u8]| secret.written.as_bytes().iter().any(|byte| marks.contains(byte));

    // PHP can't read many ordinary values, such as base64. That only counts if something points to PHP.
    let needs_filter = has(if is_php { b"\"'\\=|&^~!()" } else { b"\"" });
    (needs_filter && secret.filter.is_none())
        || (format == Format::Git && has(b"\\"))
        || (format == Format::Systemd && has(b"'"))
}

/// Whether one of the formats changes a secret with this filter, or none of them reads it correctly.
fn is_misread(filter: Option<ValueFilter>, readings: &[(Format, SecretReading)]) -> bool {
    // A filter says which dialect is meant, so the others don't count.
    let named =
        readings.iter().map(|(format, _)| *format).find(|format| filter == Some(ValueFilter::Quote(*format)));
    let has = |wanted: SecretReading| {
        readings
            .iter()
            .any(|(format, reading)| *reading == wanted && named.is_none_or(|named| named == *format))
    };

    has(SecretReading::Changed) || !has(SecretReading::Same)
}

/// True if a quoted text between these could be a string of JSON or an argument, and isn't a part of
/// something like a URL.
fn is_separate_word(before: &str, after: &str) -> bool {
    let starts_word = before.is_empty()
        || before.ends_with([' ', '\n', '=', '(', '[', '{', ','])
        || before.ends_with("\":");
    let ends_word = after.is_empty() || after.starts_with([' ', '\n', ')', ']', '}', ',', ';']);
    starts_word && ends_word
}

/// The dummy value for the secret with this index, in the quotes of its filter.
fn quoted_dummy_value(format: Format, at: usize, secret: &InsertedValue) -> String {
    let [open, close] = &secret.delimiters;
    format!("{open}{}{close}", dummy_value(format, at))
}

/// A secret inside of a longer value may be quoted for a second reader, such as the shell that runs a
/// command.
fn is_quoted_for_second_reader(format: Format, setting: &Setting, at: usize, secret: &InsertedValue) -> bool {
    let quoted = quoted_dummy_value(format, at, secret);
    if quoted == dummy_value(format, at) {
        return false;
    }
    let Some((before, after)) = setting.value.split_once(&quoted) else { return false };

    match secret.filter {
        Some(ValueFilter::Quote(Format::Env)) => true,
        Some(_) => is_separate_word(before, after),
        None => false,
    }
}

/// The secrets whose dummy values are in a text, each with its index.
fn secrets_in<'s>(
    format: Format,
    text: &str,
    secrets: &BTreeMap<usize, &'s InsertedValue>,
) -> Vec<(usize, &'s InsertedValue)> {
    let mut found = Vec::new();
    // Only the search for dummy values is needed here, not the restored text.
    replace_dummy_values(format, text, |at| {
        let secret = *secrets.get(&at)?;
        found.push((at, secret));
        Some(String::new())
    });
    found
}

/// The value of a setting without the quotes that filters put around its dummy values. Returns `None` if the
/// program would take such quotes for a part of the value.
fn without_quotes(format: Format, setting: &Setting, secrets: &[(usize, &InsertedValue)]) -> Option<String> {
    let mut text = setting.value.clone();
    for (at, secret) in secrets.iter().filter(|(_, secret)| secret.filter.is_some()) {
        let quoted = quoted_dummy_value(format, *at, secret);
        let has_quotes = !secret.delimiters.concat().is_empty() && text.contains(&quoted);
        if has_quotes && !is_quoted_for_second_reader(format, setting, *at, secret) {
            return None;
        }
        text = text.replace(&quoted, &dummy_value(format, *at));
    }
    Some(text)
}

/// Compares the settings that have dummy values for the secrets with those that have the secrets.
fn compare(
    format: Format,
    expected: &[Setting],
    found: &[Setting],
    secrets: &BTreeMap<usize, &InsertedValue>,
    record_reading: &mut impl FnMut(usize, SecretReading),
) {
    let found: BTreeMap<&[String], &Setting> =
        found.iter().map(|setting| (setting.path.as_slice(), setting)).collect();
    let intended = |at: usize| Some(lossless(secrets.get(&at)?.intended.as_bytes()));

    for setting in expected {
        let contained = secrets_in(format, &setting.value, secrets);
        let Some(&(first, first_secret)) = contained.first() else { continue };

        // The format has left the filter's quotes in the value, and there is no other text that they could be
        // meant for.
        let is_entire_value = setting.value == dummy_value(format, first);
        if !is_entire_value && setting.value == quoted_dummy_value(format, first, first_secret) {
            record_reading(first, SecretReading::Quoted);
            continue;
        }
        let Some(text) = without_quotes(format, setting, &contained) else {
            record_reading(first, SecretReading::Quoted);
            continue;
        };

        // This is the setting as the program should read it.
        let text = replace_dummy_values(format, &text, |at| {
            let secret = secrets.get(&at)?;
            let value = if is_quoted_for_second_reader(format, setting, at, secret) {
                &secret.written
            } else {
                &secret.intended
            };
            Some(lossless(value.as_bytes()))
        });
        let path: Vec<String> =
            setting.path.iter().map(|part| replace_dummy_values(format, part, intended)).collect();

        let is_same = match found.get(path.as_slice()) {
            // The secret was read as a number or the like. In JSON and TOML, text needs quotes, so the
            // template asks for that. In YAML, it may just be a text that looks like a number.
            Some(found) if !found.is_text => format != Format::Yaml && found.value == text,
            // A block of YAML ends with one line break, whether the secret has one or not.
            Some(found) => {
                let is_yaml_block =
                    format == Format::Yaml && setting.value.trim_end() == dummy_value(format, first);
                found.value == text || (is_yaml_block && Some(&found.value) == intended(first).as_ref())
            }
            // Only leaves are listed, so the secret has become a list or an object. That is accepted if it is
            // the whole value. In YAML it must also be JSON, since a text such as `a: b` becomes a map too.
            None => {
                is_entire_value
                    && (format != Format::Yaml
                        || serde_json::from_str::<serde::de::IgnoredAny>(&text).is_ok())
            }
        };
        for (at, _) in contained {
            record_reading(at, if is_same { SecretReading::Same } else { SecretReading::Changed });
        }
    }
}
