//! Ensures that a program reads each secret as the text that is in the vault.

use std::collections::BTreeMap;

use super::format::{Filling, restored, stand_in};
use crate::encoding::lossless;
use crate::managed::{Setting, guessed_settings, settings};
use crate::template::{Inserted, ValueFilter};
use crate::wire::Kind;
use crate::wire::plan::Format;

/// What to write so that any value arrives. Filters keep a final line break, so a value that has one needs
/// `chomp` first.
pub(super) fn remedy(format: Format, is_jinja: bool, has_line_break: bool) -> String {
    let enable = if is_jinja { "" } else { " and \"filters\":true" };
    let chomp = if has_line_break { "chomp|" } else { "" };
    let filter = match format {
        Format::Block => return format!("use the filter `{chomp}shell` or `{chomp}line`{enable}"),
        Format::Ini => {
            let after = if has_line_break { " after `chomp`" } else { "" };
            return format!(
                "name the dialect as the format, and use its filter{after}{enable}: `systemd`, `mysql`, `php`, `git`, `python`, \
                 `properties`, or `env` for a shell. In plain `ini`, `NAME=value` before any section counts as shell"
            );
        }
        Format::Yaml => "json",
        Format::Env => "shell",
        _ => format.name(),
    };
    format!(
        "use the filter `{chomp}{filter}`{enable}, without quotes around it; inside of a URL, `{chomp}urlencode`"
    )
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reading {
    Same,
    Changed,
    /// The quotes of its filter mean nothing to this reader, and become a part of the value.
    Quoted,
}

/// The index of the first secret that would be read as something else. `path` is that of the file.
pub(super) fn first_changed(filling: &Filling<'_>, path: &str) -> Option<usize> {
    let is_secret = |at: usize| {
        filling
            .values
            .get(at)
            .is_some_and(|(value, kind)| *kind == Kind::Secret && value.filter != Some(ValueFilter::Raw))
    };
    let secrets: BTreeMap<usize, &Inserted> = filling
        .values
        .iter()
        .enumerate()
        .filter(|(at, _)| is_secret(*at))
        .map(|(at, (value, _))| (at, value))
        .collect();
    if secrets.is_empty() || filling.format == Format::Block {
        return None;
    }
    let read = |text: &[u8]| match filling.format {
        Format::Ini => guessed_settings(text),
        format => vec![(format, settings(format, text).unwrap_or_default())],
    };
    let (expected, found) =
        (read(&filling.with_stand_ins(is_secret)), read(&filling.with_stand_ins(|_| false)));
    let mut readings: BTreeMap<usize, Vec<(Format, Reading)>> = BTreeMap::new();
    for (format, expected) in &expected {
        let mut note = |at: usize, reading| readings.entry(at).or_default().push((*format, reading));
        if let Some((_, found)) = found.iter().find(|(other, _)| other == format) {
            compare(*format, expected, found, &secrets, &mut note);
            continue;
        }
        // PHP can't read many ordinary values, such as base64. That only counts if something points to PHP.
        let is_php = *format == Format::Php
            && (path.contains("php")
                || expected.iter().any(|setting| setting.path.first().is_some_and(|name| name == "PHP")));
        for (at, value) in &secrets {
            let has = |marks: &[u8]| value.written.as_bytes().iter().any(|byte| marks.contains(byte));
            if has(if is_php { b"\"'\\=|&^~!()" } else { b"\"" }) && value.filter.is_none()
                || *format == Format::Git && has(b"\\")
                || *format == Format::Systemd && has(b"'")
            {
                note(*at, Reading::Changed);
            }
        }
    }
    readings.into_iter().find_map(|(at, all)| {
        // A filter says which dialect is meant.
        let named = all.iter().find(|(format, _)| {
            secrets.get(&at).is_some_and(|value| value.filter == Some(ValueFilter::Quote(*format)))
        });
        let mut counted = all
            .iter()
            .filter(|one| named.is_none_or(|named| named.0 == one.0) && one.1 != Reading::Quoted)
            .peekable();
        (counted.peek().is_none() || counted.any(|(_, reading)| *reading == Reading::Changed)).then_some(at)
    })
}

/// True if a quoted text between these could be a string of JSON or an argument, and isn't a part of something like a URL.
fn is_own_word(before: &str, after: &str) -> bool {
    (before.is_empty() || before.ends_with([' ', '\n', '=', '(', '[', '{', ',']) || before.ends_with("\":"))
        && (after.is_empty() || after.starts_with([' ', '\n', ')', ']', '}', ',', ';']))
}

/// Compares the settings that have stand-ins for the secrets with those that have the secrets.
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
        let (mut indexes, mut text) = (Vec::new(), setting.value.clone());
        restored(format, &text, |at| {
            secrets.get(&at).map(|value| indexes.push((at, *value))).map(|()| String::new())
        });
        let Some(&(first, only)) = indexes.first() else { continue };
        let quoted = |at: usize, Inserted { around: [open, close], .. }: &Inserted| {
            format!("{open}{}{close}", stand_in(format, at))
        };
        let is_whole = text == stand_in(format, first);
        if !is_whole && text == quoted(first, only) {
            note(first, Reading::Quoted);
            continue;
        }
        // Inside of a longer value, the quotes are for a second reader, such as the shell that runs a command.
        let is_nested = |at: usize, value: &Inserted| {
            let parts = setting
                .value
                .split_once(&quoted(at, value))
                .filter(|_| quoted(at, value) != stand_in(format, at));
            parts.is_some_and(|(before, after)| {
                value.filter == Some(ValueFilter::Quote(Format::Env))
                    || value.filter.is_some() && is_own_word(before, after)
            })
        };
        let mut has_stray_quotes = false;
        for (at, value) in indexes.iter().filter(|(_, value)| value.filter.is_some()) {
            has_stray_quotes |= !is_nested(*at, value)
                && !value.around.concat().is_empty()
                && text.contains(&quoted(*at, value));
            text = text.replace(&quoted(*at, value), &stand_in(format, *at));
        }
        if has_stray_quotes {
            note(first, Reading::Quoted);
            continue;
        }
        let text = restored(format, &text, |at| {
            secrets.get(&at).map(|value| {
                lossless(if is_nested(at, value) { &value.written } else { &value.meant }.as_bytes())
            })
        });
        let path: Vec<String> = setting.path.iter().map(|part| restored(format, part, meant)).collect();
        let is_same = match found.get(path.as_slice()) {
            // Without quotes, JSON and TOML have no text: the template asks for a number.
            Some(found) if !found.is_text => format != Format::Yaml && found.value == text,
            // A block of YAML ends with one line break, whether the secret has one or not.
            Some(found) => {
                found.value == text
                    || format == Format::Yaml
                        && setting.value.trim_end() == stand_in(format, first)
                        && Some(&found.value) == meant(first).as_ref()
            }
            // A whole list or object.
            None => {
                is_whole
                    && (format != Format::Yaml
                        || serde_json::from_str::<serde::de::IgnoredAny>(&text).is_ok())
            }
        };
        for (at, _) in indexes {
            note(at, if is_same { Reading::Same } else { Reading::Changed });
        }
    }
}
