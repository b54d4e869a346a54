//! The patterns of `cert_deny_list`: names that a certificate request must not contain.
//!
//! Files of the Choria Provisioner have patterns for Go's regular expressions, so the syntax that the `regex`
//! crate reads differently is translated.

use std::ops::Deref;
use std::sync::LazyLock;

use quartermaster_common::config::setting::text;
use quartermaster_common::config::yaml::{YamlNode, YamlValue};
use quartermaster_common::config::{Faults, SettingType};
use quartermaster_proto::choria::csr::deny_pattern;
use regex::{Regex, RegexBuilder};
use serde_json::Value as Json;

/// The patterns of the Choria Provisioner.
pub(crate) const DEFAULT_DENY_LIST: [&str; 4] =
    [r"\.privileged.mcollective$", r"\.privileged.choria$", r"\.mcollective$", r"\.choria$"];

// limit: `cert_deny_list`: {} patterns
const MAX_PATTERNS: usize = 1_000;
/// Maximum number of patterns that take more than [`MAX_SMALL_PATTERN_BYTES`] bytes when they are compiled.
// limit: `cert_deny_list`: {} large patterns
const MAX_LARGE_PATTERNS: usize = 50;
// limit: `cert_deny_list`: a pattern is large above {bytes} compiled
const MAX_SMALL_PATTERN_BYTES: usize = 64 * 1024;
/// How far to look for the end of `[:alpha:]`, `\p{Greek}` or `{1,3}`, in bytes.
const MAX_LOOKAHEAD: usize = 64;
/// How much of an invalid pattern is quoted in its error, in bytes.
const MAX_QUOTED: usize = 200;

pub(crate) fn default_deny_list() -> DenyList {
    // Every `Config::default` needs it, and a clone shares the compiled patterns.
    static COMPILED: LazyLock<Vec<DenyPattern>> = LazyLock::new(|| {
        DEFAULT_DENY_LIST.iter().filter_map(|pattern| deny_pattern(pattern).ok()).map(DenyPattern).collect()
    });
    DenyList(COMPILED.clone())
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
        if let YamlValue::List(items) = &node.value
            && exceeds_limits(items)
        {
            let what = format!(
                "the list has more than {MAX_PATTERNS} patterns, or more than {MAX_LARGE_PATTERNS} large ones"
            );
            return faults.reject(key, what, "join them with `|`, and write `[a-z0-9_]` instead of `\\w`");
        }

        Vec::read(key, node, faults).map(Self)
    }

    fn show(&self) -> Json {
        self.0.show()
    }
}

fn exceeds_limits(patterns: &[YamlNode]) -> bool {
    if patterns.len() > MAX_PATTERNS {
        return true;
    }

    // Measuring compiles each pattern, which a short list doesn't need.
    patterns.len() > MAX_LARGE_PATTERNS
        && patterns.iter().filter(|node| is_large(node)).count() > MAX_LARGE_PATTERNS
}

fn is_large(node: &YamlNode) -> bool {
    let YamlValue::Text(pattern) = &node.value else { return false };
    let compiled = RegexBuilder::new(&escape_literals(&expand_quotes(pattern)))
        .case_insensitive(true)
        .size_limit(MAX_SMALL_PATTERN_BYTES)
        .build();
    matches!(compiled, Err(regex::Error::CompiledTooBig(_)))
}

#[derive(Debug, Clone)]
pub struct DenyPattern(pub Regex);

/// A pattern of `cert_deny_list`. It is unanchored and ignores case, because host names do. An invalid
/// pattern is an error. The Choria Provisioner ignores it, which would allow the names it was meant to deny.
impl SettingType for DenyPattern {
    const KIND: &'static str = "regular expression";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let text = text(key, node, faults)?;
        let pattern = without_slashes(&text);
        let quoted = expand_quotes(pattern);

        // If escaping doesn't help, report the first error, which is about what the user wrote.
        let compiled =
            deny_pattern(&quoted).or_else(|error| deny_pattern(&escape_literals(&quoted)).map_err(|_| error));
        match compiled {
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
                let pattern = pattern.get(..pattern.floor_char_boundary(MAX_QUOTED)).unwrap_or(pattern);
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
fn expand_quotes(pattern: &str) -> String {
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

/// Where the scan of a pattern stands in relation to a character class such as `[a-z]`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ClassPosition {
    Outside,
    /// `may_begin_range` tells whether a hyphen would make a range with the previous item.
    Inside {
        may_begin_range: bool,
    },
}

/// Escapes what Go reads as ordinary characters and our library refuses: a brace that begins no repetition,
/// and in a class a bracket, doubled punctuation, or a hyphen after a class such as `\w`.
fn escape_literals(pattern: &str) -> String {
    use ClassPosition::{Inside, Outside};

    let mut out = String::new();
    let mut rest = pattern;
    let mut position = Outside;

    while let Some(first) = rest.chars().next() {
        let lookahead = rest.get(..rest.floor_char_boundary(MAX_LOOKAHEAD)).unwrap_or(rest);
        let mut length = first.len_utf8();
        let mut needs_escape = false;

        match (first, position) {
            ('\\', _) => {
                let letter = rest.chars().nth(1).unwrap_or_default();
                length = escape_length(lookahead, letter);
                if position != Outside {
                    let is_class = "dDsSwWpP".contains(letter);
                    position = Inside { may_begin_range: !is_class };
                }
            }
            ('[', Outside) => {
                // A `]` at the start of a class doesn't close it.
                let opening = ["[^]", "[^", "[]"].into_iter().find(|start| rest.starts_with(*start));
                length = opening.map_or(1, str::len);
                position = Inside { may_begin_range: false };
            }
            ('[', Inside { .. }) if rest.starts_with("[:") && lookahead.contains(":]") => {
                length = length_through(lookahead, ":]").unwrap_or(1);
                position = Inside { may_begin_range: false };
            }
            (']', Inside { .. }) => position = Outside,
            ('-', Inside { may_begin_range: true }) => position = Inside { may_begin_range: false },
            (_, Inside { .. }) => {
                needs_escape = "-[&~".contains(first);
                position = Inside { may_begin_range: true };
            }
            ('{', Outside) => needs_escape = !begins_repetition(lookahead),
            _ => {}
        }

        let (part, after) = rest.split_at_checked(length).unwrap_or((rest, ""));
        if needs_escape {
            out.push('\\');
        }
        out.push_str(part);
        rest = after;
    }

    out
}

/// The length in bytes of the escape sequence at the start of `text`, whose backslash precedes `letter`.
fn escape_length(text: &str, letter: char) -> usize {
    let has_braces = "pPx".contains(letter) && text.get(2..3) == Some("{");
    if has_braces && let Some(length) = length_through(text, "}") {
        return length;
    }

    // Without braces, the name of a Unicode class is one more letter.
    if "pP".contains(letter) { r"\pL".len() } else { 1 + letter.len_utf8() }
}

/// Whether the brace at the start of `text` begins `{N}`, `{N,}` or `{N,M}`.
fn begins_repetition(text: &str) -> bool {
    let counts = text.find('}').and_then(|end| text.get(1..end)).unwrap_or_default();
    let (min, max) = counts.split_once(',').unwrap_or((counts, ""));
    !min.is_empty() && min.chars().chain(max.chars()).all(|c| c.is_ascii_digit())
}

/// The length of `text` up to and including the first `end`.
fn length_through(text: &str, end: &str) -> Option<usize> {
    text.find(end).map(|offset| offset + end.len())
}
