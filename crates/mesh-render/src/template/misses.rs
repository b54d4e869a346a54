//! Finds what looks like a placeholder but isn't one, or doesn't mean what it seems to.
//!
//! Whatever isn't exactly `${kind:name}` is copied as text, so a typing mistake would reach the file
//! unnoticed. These *near misses* become warnings for the template's author, because other programs have similar
//! forms. Those that can only have been meant for the mesh are *broken placeholders*, which are errors.
//!
//! A Jinja template writes `{{ kind.name }}`, so there even a correct `${kind:name}` is a miss.

use quartermaster_kit::text::escape_bounded;
use quartermaster_mesh_proto::Kind;

use super::{MAX_PLACEHOLDER, Placeholder, Template, split_placeholder};
use crate::encoding::Encoding;

const MAX_MISSES: usize = 50;
/// The names of the other kinds, such as `port`, are also common as variables of other programs.
const DISTINCTIVE_KINDS: [Kind; 2] = [Kind::Config, Kind::Secret];

/// Returns the line of the first placeholder in a UTF-16 template. Only a managed file's template is decoded, so
/// the placeholders of others are copied as text.
pub(crate) fn utf16_placeholder(bytes: &[u8]) -> Option<usize> {
    let (Encoding::Utf16 { .. }, text) = Encoding::decode(bytes) else { return None };
    let template = Template::parse(text.as_bytes(), false).ok()?;
    template.placeholders().find(|found| Kind::from_name(&found.kind).is_some()).map(|found| found.line)
}

/// Returns the line of each broken placeholder, with its message. A Jinja template has no placeholders.
pub(crate) fn broken_placeholders(bytes: &[u8]) -> Vec<(usize, String)> {
    let (_, text) = Encoding::decode(bytes);
    let broken = (1..).zip(text.lines()).filter_map(|(number, line)| {
        let kind = DISTINCTIVE_KINDS
            .map(Kind::name)
            .into_iter()
            .find(|kind| has_malformed_placeholder(line, kind))?;
        let fix = format!("a placeholder has the form `${{{kind}:NAME}}`");
        Some((number, format!("this placeholder would be written unrendered: {fix}")))
    });
    broken.take(MAX_MISSES).collect()
}

/// Whether a line has `${kind:name}` with a space too many, or without its closing brace.
fn has_malformed_placeholder(line: &str, kind: &str) -> bool {
    line.match_indices("${").filter_map(|(at, _)| line.split_at_checked(at + 1)).any(|(before, body)| {
        let after_kind = body.strip_prefix('{').and_then(|inner| inner.trim_start().strip_prefix(kind));
        let name = after_kind.and_then(|rest| rest.trim_start().strip_prefix(':'));
        let has_name = name.is_some_and(|name| name.trim_start().starts_with(char::is_alphabetic));
        has_name && !before.ends_with("$$") && split_placeholder(body.as_bytes()).is_none()
    })
}

/// Returns the warnings for a template, whose source is `bytes`. Each begins with its line.
pub(crate) fn near_misses(bytes: &[u8], template: &Template, is_jinja: bool) -> Vec<String> {
    let (_, text) = Encoding::decode(bytes);
    let broken = if is_jinja { Vec::new() } else { broken_placeholders(bytes) };
    let mut found = Vec::new();

    if !is_jinja {
        for placeholder in template.placeholders() {
            let Some(help) = misleading_name(placeholder) else { continue };
            let name = escape_bounded(&placeholder.name, 80);
            found.push((
                placeholder.line,
                format!(
                    "the whole of `{name}` is treated as the name of the value: \
                {help}"
                ),
            ));
        }
    }

    for (number, line) in (1..).zip(text.lines()) {
        if broken.iter().any(|(broken_line, _)| *broken_line == number) {
            continue;
        }

        let lower = line.to_ascii_lowercase();
        for kind in Kind::ALL.map(Kind::name) {
            let mut places = lower.match_indices(kind).filter_map(|(at, _)| line.split_at_checked(at));
            if let Some(help) =
                places.find_map(|(before, rest)| advice_for_near_miss(kind, before, rest, is_jinja))
            {
                found.push((
                    number,
                    format!(
                        "this looks like a placeholder, but is written to the file \
                    literally: {help}"
                    ),
                ));
            }
        }
    }

    found.sort();
    found.iter().take(MAX_MISSES).map(|(line, what)| format!("line {line}: {what}")).collect()
}

/// Advice for a valid placeholder whose name has a part that was probably not meant as a name.
fn misleading_name(placeholder: &Placeholder) -> Option<&'static str> {
    if placeholder.name.contains('|') {
        Some("filters need \"filters\":true")
    } else if [":-", ":=", ":?", ":+"].iter().any(|mark| placeholder.name.contains(mark)) {
        Some("for a default, use \"engine\":\"jinja\"")
    } else if placeholder.name.ends_with(' ') {
        Some("remove the space")
    } else {
        None
    }
}

/// Advice for a line that has the name of a kind, in any case, if that was probably meant as a placeholder.
/// `before` is the line up to that word, and `rest` begins with it.
fn advice_for_near_miss(kind: &str, before: &str, rest: &str, is_jinja: bool) -> Option<String> {
    let (word, after) = rest.split_at_checked(kind.len())?;
    let opening = before.trim_end_matches(' ');
    let after = after.trim_start_matches(' ');
    let name = after.strip_prefix([':', '.'])?.trim_start_matches(' ');

    // The forms of a shell, such as `${PORT:-80}`, and the escape `$${` are meant as text.
    if name.starts_with(|c: char| "-=+?/".contains(c) || c.is_ascii_digit()) || opening.ends_with("$${") {
        return None;
    }

    let body = rest.get(..rest.floor_char_boundary(MAX_PLACEHOLDER))?;
    let is_placeholder =
        before.ends_with("${") && split_placeholder(["{", body].concat().as_bytes()).is_some();
    if is_jinja {
        return is_placeholder.then(|| format!("in Jinja, write `{{{{ {kind}.NAME }}}}`"));
    }

    let is_lowercase = word == kind;
    let has_colon = after.starts_with(':');
    if opening.ends_with("{{") && !has_colon {
        // For these two kinds it is an error, unless the template's entry says that it is not Jinja.
        let is_warned = is_lowercase && !matches!(kind, "config" | "secret");
        return is_warned.then(|| "Jinja needs \"engine\":\"jinja\"".to_owned());
    }

    // As in `${Config:port}` or `${config.port}`.
    let has_wrong_body = opening.ends_with("${") && !is_placeholder && (has_colon || is_lowercase);

    // As in `$(config:port)` or `{config:port}`.
    let has_right_body = is_lowercase && has_colon && !after.starts_with(": ");
    let has_other_opening = ["$", "$(", "{{", "%{"].iter().any(|start| before.ends_with(start));
    let lacks_dollar = before.ends_with('{') && !is_placeholder && matches!(kind, "config" | "secret");

    let is_near = has_wrong_body || (has_right_body && (has_other_opening || lacks_dollar));
    is_near.then(|| format!("a placeholder has the form `${{{kind}:NAME}}`"))
}
