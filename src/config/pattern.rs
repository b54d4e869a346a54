//! The patterns of `cert_deny_list`, which are written for Go's regular expressions.

use std::ops::Deref;

use quartermaster_proto::choria::csr::deny_pattern;
use quartermaster_runtime::config::setting::text;
use quartermaster_runtime::config::yaml::{YamlNode, YamlValue};
use quartermaster_runtime::config::{Faults, SettingType};
use regex::{Regex, RegexBuilder};
use serde_json::Value as Json;

/// The patterns of the Choria Provisioner.
pub(crate) const DEFAULT_DENY_LIST: [&str; 4] =
    [r"\.privileged.mcollective$", r"\.privileged.choria$", r"\.mcollective$", r"\.choria$"];

const MAX_PATTERNS: usize = 1_000;
/// Maximum number of patterns that take more than [`SMALL_PATTERN`] bytes when they are compiled.
const MAX_LARGE_PATTERNS: usize = 50;
const SMALL_PATTERN: usize = 64 * 1024;
/// No name of a class and no count of repetitions is longer.
const LONGEST_NAME: usize = 64;

pub(crate) fn default_deny_list() -> DenyList {
    DenyList(
        DEFAULT_DENY_LIST.iter().filter_map(|pattern| deny_pattern(pattern).ok()).map(DenyPattern).collect(),
    )
}

#[derive(Debug, Clone)]
pub struct DenyList(Vec<DenyPattern>);

impl Deref for DenyList {
    type Target = [DenyPattern];

    fn deref(&self) -> &[DenyPattern] {
        &self.0
    }
}

/// A short pattern can take a megabyte, so the list is measured before it is compiled.
impl SettingType for DenyList {
    const KIND: &'static str = Vec::<DenyPattern>::KIND;

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let is_large = |item: &&YamlNode| {
            let YamlValue::Text(pattern) = &item.value else { return false };
            let small = RegexBuilder::new(&literal_parts(&quoted_parts(pattern)))
                .case_insensitive(true)
                .size_limit(SMALL_PATTERN)
                .build();
            matches!(small, Err(regex::Error::CompiledTooBig(_)))
        };
        if let YamlValue::List(items) = &node.value
            && (items.len() > MAX_PATTERNS
                || items.len() > MAX_LARGE_PATTERNS
                    && items.iter().filter(is_large).count() > MAX_LARGE_PATTERNS)
        {
            let what = format!(
                "it has more than {MAX_PATTERNS} patterns, or more than {MAX_LARGE_PATTERNS} large ones"
            );
            return faults.reject(key, what, "join them with `|`, and write `[a-z0-9_]` instead of `\\w`");
        }
        Vec::read(key, node, faults).map(Self)
    }

    fn show(&self) -> Json {
        self.0.show()
    }
}

#[derive(Debug, Clone)]
pub struct DenyPattern(pub Regex);

/// A pattern of `cert_deny_list`. It is unanchored and ignores case, because host names do. An invalid pattern is an error. The
/// Choria Provisioner ignores it, which would allow the names it was meant to deny.
impl SettingType for DenyPattern {
    const KIND: &'static str = "regular expression";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let text = text(key, node, faults)?;
        let pattern = without_slashes(&text);
        let quoted = quoted_parts(pattern);
        match deny_pattern(&quoted).or_else(|error| deny_pattern(&literal_parts(&quoted)).map_err(|_| error))
        {
            Ok(regex) => {
                if regex.is_match("") && regex.is_match("a") {
                    let what = "the pattern matches every name, so every certificate request is refused";
                    faults.warning(key, what, "remove or correct it");
                }
                Some(Self(regex))
            }
            Err(error) => {
                let reason = error.source.to_string();
                let reason = reason.lines().last().unwrap_or_default().trim_start_matches("error: ");
                let pattern = pattern.get(..pattern.floor_char_boundary(200)).unwrap_or(pattern);
                let what = format!("the pattern {pattern:?} is not a valid regular expression: {reason}");
                faults.reject(key, what, "correct or remove it")
            }
        }
    }

    fn show(&self) -> Json {
        self.0.as_str().into()
    }
}

/// Removes the slashes of a pattern written as `/…/`.
fn without_slashes(pattern: &str) -> &str {
    if pattern.len() > 2 && pattern.starts_with('/') && pattern.ends_with('/') {
        pattern.trim_matches('/')
    } else {
        pattern
    }
}

/// Converts `\Q…\E` quotes, which Go's regular expressions support and ours don't.
fn quoted_parts(pattern: &str) -> String {
    let mut out = String::new();
    let mut rest = pattern;
    while let Some((before, after)) = rest.split_once(r"\Q") {
        // In `\\Q`, the backslash is escaped and starts no quote.
        let escaped = before.bytes().rev().take_while(|b| *b == b'\\').count() % 2 == 1;
        out.push_str(before);
        if escaped {
            out.push_str(r"\Q");
            rest = after;
            continue;
        }
        let (literal, after) = after.split_once(r"\E").unwrap_or((after, ""));
        out.push_str(&regex::escape(literal));
        rest = after;
    }
    out.push_str(rest);
    out
}

/// Escapes what Go reads as ordinary characters and our library refuses: a brace that begins no repetition, and in a class a
/// bracket, doubled punctuation, or a hyphen after a class such as `\w`.
fn literal_parts(pattern: &str) -> String {
    let (mut out, mut rest) = (String::new(), pattern);
    // Inside of a class: whether the last item can begin a range.
    let mut class: Option<bool> = None;
    while let Some(first) = rest.chars().next() {
        let near = rest.get(..rest.floor_char_boundary(LONGEST_NAME)).unwrap_or(rest);
        let up_to = |end: &str| near.find(end).map(|at| at + end.len());
        let (mut length, mut is_escaped) = (first.len_utf8(), false);
        match (first, class) {
            ('\\', _) => {
                let letter = rest.chars().nth(1).unwrap_or_default();
                let has_braces = "pPx".contains(letter) && rest.get(2..3) == Some("{");
                length = up_to("}")
                    .filter(|_| has_braces)
                    .unwrap_or(1 + letter.len_utf8() + usize::from("pP".contains(letter)));
                class = class.map(|_| !"dDsSwWpP".contains(letter));
            }
            ('[', None) => {
                length = ["[^]", "[^", "[]"]
                    .iter()
                    .find(|start| rest.starts_with(**start))
                    .map_or(1, |start| start.len());
                class = Some(false);
            }
            ('[', Some(_)) if rest.starts_with("[:") && near.contains(":]") => {
                (length, class) = (up_to(":]").unwrap_or(1), Some(false));
            }
            (']', Some(_)) => class = None,
            ('-', Some(true)) => class = Some(false),
            (_, Some(_)) => (is_escaped, class) = ("-[&~".contains(first), Some(true)),
            ('{', None) => {
                let count = up_to("}").and_then(|end| rest.get(1..end - 1)).unwrap_or_default();
                let (least, most) = count.split_once(',').unwrap_or((count, ""));
                is_escaped =
                    least.is_empty() || !least.chars().chain(most.chars()).all(|c| c.is_ascii_digit());
            }
            _ => {}
        }
        let (part, after) = rest.split_at_checked(length).unwrap_or((rest, ""));
        out.extend([if is_escaped { "\\" } else { "" }, part]);
        rest = after;
    }
    out
}
