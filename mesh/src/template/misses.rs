//! Finds what looks like a placeholder but isn't one, or doesn't mean what it seems to.

use quartermaster_kit::text::escape_bounded;

use super::{Template, TemplatePart};
use crate::encoding::Encoding;
use crate::wire::Kind;

const MAX_MISSES: usize = 50;

/// Each begins with its line.
pub fn near_misses(bytes: &[u8], template: &Template, is_jinja: bool) -> Vec<String> {
    let (encoding, text) = Encoding::decode(bytes);
    let mut found = Vec::new();
    let has_none = template.parts.iter().all(|part| matches!(part, TemplatePart::Text(_)));
    if matches!(encoding, Encoding::Utf16 { .. }) && has_none && text.contains("${") {
        found.push((1, "placeholders are not found in UTF-16: save the template as UTF-8".to_owned()));
    }
    for placeholder in template.placeholders().filter(|_| !is_jinja) {
        let help = if placeholder.name.contains('|') {
            "filters need \"filters\":true"
        } else if [":-", ":=", ":?", ":+"].iter().any(|mark| placeholder.name.contains(mark)) {
            "for a default, use \"engine\":\"jinja\""
        } else if placeholder.name.ends_with(' ') {
            "remove the space"
        } else {
            continue;
        };
        let name = escape_bounded(&placeholder.name, 80);
        found.push((placeholder.line, format!("all of `{name}` is the name of the value: {help}")));
    }
    for (number, line) in (1..).zip(text.lines()) {
        let lower = line.to_ascii_lowercase();
        for kind in Kind::ALL.map(Kind::name) {
            let mut places = lower.match_indices(kind).filter_map(|(at, _)| line.split_at_checked(at));
            let miss = places.find_map(|(before, rest)| miss(kind, before, rest, is_jinja));
            found.extend(miss.map(|help| (number, format!("this is written as text: {help}"))));
        }
    }
    found.sort();
    found.iter().take(MAX_MISSES).map(|(line, what)| format!("line {line}: {what}")).collect()
}

/// Judges the name of a kind, with which `rest` begins.
fn miss(kind: &str, before: &str, rest: &str, is_jinja: bool) -> Option<String> {
    let (word, after) = rest.split_at_checked(kind.len())?;
    let (opening, after) = (before.trim_end_matches(' '), after.trim_start_matches(' '));
    let name = after.strip_prefix([':', '.'])?.trim_start_matches(' ');
    // The forms of a shell, such as `${PORT:-80}`.
    if name.starts_with(|c: char| "-=+?/".contains(c) || c.is_ascii_digit()) || opening.ends_with("$${") {
        return None;
    }
    let is_placeholder = before.ends_with("${")
        && super::split_placeholder(
            ["{", rest.get(..rest.floor_char_boundary(super::MAX_PLACEHOLDER))?].concat().as_bytes(),
        )
        .is_some();
    let is_colon = after.starts_with(':');
    if is_jinja {
        return is_placeholder.then(|| format!("in Jinja, write `{{{{ {kind}.NAME }}}}`"));
    }
    if opening.ends_with("{{") && !is_colon {
        return (word == kind).then(|| "Jinja needs \"engine\":\"jinja\"".to_owned());
    }
    let is_near = opening.ends_with("${") && !is_placeholder && (is_colon || word == kind)
        || word == kind
            && is_colon
            && !after.starts_with(": ")
            && ["$", "$(", "{{", "%{"].iter().any(|start| before.ends_with(start))
        || word == kind
            && is_colon
            && !after.starts_with(": ")
            && before.ends_with('{')
            && !is_placeholder
            && matches!(kind, "config" | "secret");
    is_near.then(|| format!("a placeholder has the form `${{{kind}:NAME}}`"))
}
