//! Ensures that a program reads each secret as the text that is in the vault.
//!
//! The text of a file is parsed twice: once with dummy values, harmless numbers, in place of the secrets, and once
//! with the secrets. Putting the secrets into the settings of the first must give those of the second. Otherwise
//! the format has interpreted a part of a secret, such as a backslash or a `#`. A file of plain `ini`, whose module
//! names no dialect, is checked in every dialect that can read it.
//!
//! A secret is `written` with the escapes of its filter and the quotes `around` it; `meant` is what the
//! program should read.

use std::collections::BTreeMap;

use quartermaster_mesh_proto::Kind;
use quartermaster_mesh_proto::plan::Format;

use super::format::{RenderContext, dummy_value, restored};
use crate::encoding::lossless;
use crate::managed::{Setting, guessed_settings, settings};
use crate::template::{Inserted, ValueFilter};

/// What to write so that any value arrives. Filters keep a final line break, so a value that has one needs
/// `chomp` first.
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
enum Reading {
    Same,
    Changed,
    /// The quotes of its filter mean nothing to this reader, and become a part of the value.
    Quoted,
}

/// The index of the first secret that would be read as something else.
pub(super) fn first_changed(context: &RenderContext<'_>, path: &str) -> Option<usize> {
    // With the filter `raw`, the author says that the secret is meant as syntax.
    let is_secret = |at: usize| {
        context
            .values
            .get(at)
            .is_some_and(|(value, kind)| *kind == Kind::Secret && value.filter != Some(ValueFilter::Raw))
    };
    let secrets: BTreeMap<usize, &Inserted> = context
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

    let mut readings: BTreeMap<usize, Vec<(Format, Reading)>> = BTreeMap::new();
    for (format, expected) in &expected {
        let mut note = |at: usize, reading| readings.entry(at).or_default().push((*format, reading));
        if let Some((_, found)) = found.iter().find(|(other, _)| other == format) {
            compare(*format, expected, found, &secrets, &mut note);
            continue;
        }

        // This dialect can read the text with dummy values, but not with the secrets.
        let is_php = *format == Format::Php && points_to_php(path, expected);
        for (at, secret) in &secrets {
            if breaks_dialect(secret, *format, is_php) {
                note(*at, Reading::Changed);
            }
        }
    }

    readings.into_iter().find_map(|(at, by_format)| {
        let filter = secrets.get(&at).and_then(|secret| secret.filter);
        is_misread(filter, &by_format).then_some(at)
    })
}

fn points_to_php(path: &str, settings: &[Setting]) -> bool {
    // The file probably belongs to PHP if its path says so, or if it has the section `[PHP]` of php.ini.
    path.contains("php")
        || settings.iter().any(|setting| setting.path.first().is_some_and(|name| name == "PHP"))
}

/// Whether a secret has characters that explain why a dialect of INI can't read the text.
fn breaks_dialect(secret: &Inserted, format: Format, is_php: bool) -> bool {
    let has = |marks: &[u8]| secret.written.as_bytes().iter().any(|byte| marks.contains(byte));

    // PHP can't read many ordinary values, such as base64. That only counts if something points to PHP.
    let needs_filter = has(if is_php { b"\"'\\=|&^~!()" } else { b"\"" });
    (needs_filter && secret.filter.is_none())
        || (format == Format::Git && has(b"\\"))
        || (format == Format::Systemd && has(b"'"))
}

/// Whether one of the formats changes a secret with this filter, or none of them reads it correctly.
fn is_misread(filter: Option<ValueFilter>, readings: &[(Format, Reading)]) -> bool {
    // A filter says which dialect is meant, so the others don't count.
    let named =
        readings.iter().map(|(format, _)| *format).find(|format| filter == Some(ValueFilter::Quote(*format)));
    let has = |wanted: Reading| {
        readings
            .iter()
            .any(|(format, reading)| *reading == wanted && named.is_none_or(|named| named == *format))
    };

    has(Reading::Changed) || !has(Reading::Same)
}

/// True if a quoted text between these could be a string of JSON or an argument, and isn't a part of
/// something like a URL.
fn is_own_word(before: &str, after: &str) -> bool {
    let starts_word = before.is_empty()
        || before.ends_with([' ', '\n', '=', '(', '[', '{', ','])
        || before.ends_with("\":");
    let ends_word = after.is_empty() || after.starts_with([' ', '\n', ')', ']', '}', ',', ';']);
    starts_word && ends_word
}

/// The dummy value for the secret with this index, in the quotes of its filter.
fn quoted_dummy_value(format: Format, at: usize, secret: &Inserted) -> String {
    let [open, close] = &secret.around;
    format!("{open}{}{close}", dummy_value(format, at))
}

/// Whether the quotes of a secret inside of a longer value are for a second reader, such as the shell that
/// runs a command.
fn is_nested(format: Format, setting: &Setting, at: usize, secret: &Inserted) -> bool {
    let quoted = quoted_dummy_value(format, at, secret);
    if quoted == dummy_value(format, at) {
        return false;
    }
    let Some((before, after)) = setting.value.split_once(&quoted) else { return false };

    match secret.filter {
        Some(ValueFilter::Quote(Format::Env)) => true,
        Some(_) => is_own_word(before, after),
        None => false,
    }
}

/// The secrets whose dummy values are in a text, each with its index.
fn secrets_in<'s>(
    format: Format,
    text: &str,
    secrets: &BTreeMap<usize, &'s Inserted>,
) -> Vec<(usize, &'s Inserted)> {
    let mut found = Vec::new();
    // Only the search for dummy values is needed here, not the restored text.
    restored(format, text, |at| {
        let secret = *secrets.get(&at)?;
        found.push((at, secret));
        Some(String::new())
    });
    found
}

/// The value of a setting without the quotes that filters put around its dummy values. Returns `None` if the
/// program would take such quotes for a part of the value.
fn without_quotes(format: Format, setting: &Setting, secrets: &[(usize, &Inserted)]) -> Option<String> {
    let mut text = setting.value.clone();
    for (at, secret) in secrets.iter().filter(|(_, secret)| secret.filter.is_some()) {
        let quoted = quoted_dummy_value(format, *at, secret);
        let has_quotes = !secret.around.concat().is_empty() && text.contains(&quoted);
        if has_quotes && !is_nested(format, setting, *at, secret) {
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
    secrets: &BTreeMap<usize, &Inserted>,
    note: &mut impl FnMut(usize, Reading),
) {
    let found: BTreeMap<&[String], &Setting> =
        found.iter().map(|setting| (setting.path.as_slice(), setting)).collect();
    let meant = |at: usize| Some(lossless(secrets.get(&at)?.meant.as_bytes()));

    for setting in expected {
        let contained = secrets_in(format, &setting.value, secrets);
        let Some(&(first, first_secret)) = contained.first() else { continue };

        // The format has left the filter's quotes in the value, and there is no other text that they could be
        // meant for.
        let is_whole = setting.value == dummy_value(format, first);
        if !is_whole && setting.value == quoted_dummy_value(format, first, first_secret) {
            note(first, Reading::Quoted);
            continue;
        }
        let Some(text) = without_quotes(format, setting, &contained) else {
            note(first, Reading::Quoted);
            continue;
        };

        // This is the setting as the program should read it.
        let text = restored(format, &text, |at| {
            let secret = secrets.get(&at)?;
            let value = if is_nested(format, setting, at, secret) { &secret.written } else { &secret.meant };
            Some(lossless(value.as_bytes()))
        });
        let path: Vec<String> = setting.path.iter().map(|part| restored(format, part, meant)).collect();

        let is_same = match found.get(path.as_slice()) {
            // The secret was read as a number or the like. In JSON and TOML, text needs quotes, so the
            // template asks for that. In YAML, it may just be a text that looks like a number.
            Some(found) if !found.is_text => format != Format::Yaml && found.value == text,
            // A block of YAML ends with one line break, whether the secret has one or not.
            Some(found) => {
                let is_yaml_block =
                    format == Format::Yaml && setting.value.trim_end() == dummy_value(format, first);
                found.value == text || (is_yaml_block && Some(&found.value) == meant(first).as_ref())
            }
            // Only leaves are listed, so the secret has become a list or an object. That is accepted if it is
            // the whole value. In YAML it must also be JSON, since a text such as `a: b` becomes a map too.
            None => {
                is_whole
                    && (format != Format::Yaml
                        || serde_json::from_str::<serde::de::IgnoredAny>(&text).is_ok())
            }
        };
        for (at, _) in contained {
            note(at, if is_same { Reading::Same } else { Reading::Changed });
        }
    }
}
