//! Filters and tests with Python's regular expressions.
//!
//! Patterns are rewritten for `fancy_regex`, which then finds the same matches as Python's `re`.

use fancy_regex::{Captures, Regex, RegexBuilder};
use minijinja::{Error, Value};

use super::python::{ITEM_SIZE, JinjaResult, check_output_size, list, string, template_error, tuple};
use super::{Builtin, Call};
use crate::template::jinja::budget::check_size;

/// What compiling a pattern counts against the template's budget, in bytes.
const COMPILE_COST: usize = 1024;
/// The cost of each match, in bytes.
const MATCH_COST: usize = 64;
/// What the library keeps for each group of a match, in bytes.
const GROUP_SIZE: usize = 16;
// limit: a Jinja template with Ansible's rules: {bytes} for a regular expression
const MAX_PATTERN: usize = 256 << 10;
/// The library's own limit for each part of a pattern that it compiles separately.
const MAX_COMPILED_PART: usize = 10 << 20;
const MAX_COMPILED: usize = 512 << 20;

type Found<'t> = Captures<'t, str>;

pub(super) const FILTERS: &[Builtin] = &[
    Builtin("regex_replace", "pattern replacement ignorecase multiline count", replace),
    Builtin("regex_search", "pattern * ignorecase multiline", search),
    Builtin("regex_findall", "pattern multiline ignorecase", find_all),
    Builtin("regex_escape", "", escape_pattern),
];

pub(super) const TESTS: &[Builtin] =
    &[Builtin("match search regex", "pattern ignorecase multiline", |call| {
        let text = call.text()?;
        let first = matches(call, &text, 1)?.first().and_then(|found| found.get(0));
        Ok(first.is_some_and(|found| call.name != "match" || found.start() == 0).into())
    })];

fn invalid() -> Error {
    template_error("the regular expression or its replacement is invalid, too large, or not supported")
}

/// Rewrites what the library reads differently. Python's `$` also matches before a final line break.
fn translate(pattern: &str, has_final_newline: bool) -> JinjaResult<String> {
    let mut out = String::new();
    // The place in `out` of the first member of an open class.
    let mut class = None;
    let mut chars = pattern.chars().peekable();
    while let Some(c) = chars.next() {
        match (c, class) {
            ('\\', _) => match chars.next().ok_or_else(invalid)? {
                'Z' => out.push_str(r"\z"),
                // Other letters have no meaning in Python, or not the library's.
                c if c.is_ascii_alphabetic() && !"AbBdDsSwWafnrtvxuU".contains(c) => return Err(invalid()),
                // Python reads these as the character itself. For the library, `\<` and `\>` are word
                // boundaries.
                c if matches!(c, '<' | '>') || !c.is_ascii() => out.push(c),
                c => out.extend(['\\', c]),
            },
            ('[', None) => {
                out.push(c);
                out.extend(chars.next_if_eq(&'^'));
                class = Some(out.len());
            }
            // As the first member, `]` doesn't close the class.
            (']', Some(first)) if out.len() > first => {
                out.push(c);
                class = None;
            }
            // In a class, the library reads `--`, `&&` and `~~` as set operations, and `[` as a nested class.
            // Python has neither.
            ('-', Some(_)) if chars.peek() == Some(&'-') => return Err(invalid()),
            ('[' | ']' | '&' | '~', Some(_)) => out.extend(['\\', c]),
            ('$', None) if has_final_newline => out.push_str(r"(?:$|(?=\n\z))"),
            _ => out.push(c),
        }
    }
    Ok(out)
}

/// A pattern with look-around is compiled in many parts. Only those with a class or a count can be large, so
/// these share the limit.
fn compiled_part_limit(pattern: &str) -> usize {
    let markers = ["{", "[", r"\w", r"\W", r"\d", r"\D"];
    let large_parts: usize = markers.iter().map(|marker| pattern.matches(marker).count()).sum();
    (MAX_COMPILED / large_parts.max(1)).min(MAX_COMPILED_PART)
}

/// Groups may overlap, so together they can be much larger than the text.
fn size_of_groups(found: &Found<'_>) -> usize {
    found.iter().map(|group| GROUP_SIZE + group.map_or(0, |group| group.as_str().len())).sum()
}

/// The first matches. As in Python, an empty one may touch the match before or after it.
fn matches<'t>(call: &Call<'_>, text: &'t str, limit: usize) -> JinjaResult<Vec<Found<'t>>> {
    (call.context.charge_bytes)(COMPILE_COST)?;
    let pattern = string(call.required_argument("pattern")?)?;
    if pattern.len() > MAX_PATTERN {
        return Err(template_error("the regular expression is larger than 256 KiB"));
    }

    let pattern = translate(pattern, text.ends_with('\n'))?;
    let mut builder = RegexBuilder::new(&pattern);
    builder.delegate_size_limit(compiled_part_limit(&pattern));
    builder.case_insensitive(call.flag("ignorecase")).multi_line(call.flag("multiline"));
    let regex = builder.build().map_err(|_| invalid())?;

    // This variant skips empty matches. It can't be built for a pattern that has no others.
    let not_empty = std::cell::LazyCell::new(move || builder.find_not_empty(true).build().ok());
    let find = |regex: &Regex, from| {
        regex
            .captures_from_pos(text, from)
            .map_err(|_| template_error("the regular expression needs too many steps"))
    };
    let range = |found: &Found<'_>| found.get(0).map_or_default(|whole| whole.range());

    let mut all = Vec::new();
    let mut size = 0;
    let mut next = find(&regex, 0)?;
    while let Some(found) = next.take() {
        (call.context.charge_bytes)(MATCH_COST)?;
        size += size_of_groups(&found);
        check_size(size)?;

        let last = range(&found);
        all.push(found);
        if all.len() == limit {
            break;
        }

        if !last.is_empty() {
            next = find(&regex, last.end)?;
        } else if let Some(c) = text.split_at(last.end).1.chars().next() {
            // After an empty match, Python tries a longer one at the same place before it moves on.
            let retried = match not_empty.as_ref() {
                Some(regex) => find(regex, last.end)?,
                None => None,
            };
            next = match retried {
                Some(longer) if range(&longer).start == last.end => Some(longer),
                _ => find(&regex, last.end + c.len_utf8())?,
            };
        }
    }
    Ok(all)
}

/// Reads `1` or `g<name>` after a backslash. Returns what that group has matched, and the rest.
fn group<'t, 'r>(
    call: &Call<'_>,
    found: &Found<'t>,
    reference: &'r str,
) -> JinjaResult<(Option<&'t str>, &'r str)> {
    let digits = reference.bytes().take_while(u8::is_ascii_digit).count();
    let (name, rest) = match reference.strip_prefix("g<") {
        Some(named) => named.split_once('>').ok_or_else(invalid)?,
        // Python reads these as the octal code of a character.
        None if digits > 2 || reference.starts_with('0') => return Err(invalid()),
        None => reference.split_at(digits),
    };

    let matched = match name.parse::<usize>() {
        Ok(number) if number < found.len() => found.get(number),
        _ if call.string_or("pattern", "")?.contains(&format!("(?P<{name}>")) => found.name(name),
        _ => return Err(invalid()),
    };
    Ok((matched.map(|matched| matched.as_str()), rest))
}

/// Appends the argument `replacement`, with its escapes and its references to groups resolved.
fn expand(call: &Call<'_>, found: &Found<'_>, out: &mut String) -> JinjaResult<()> {
    let mut rest = call.string_or("replacement", "")?;
    while let Some((plain, escape)) = rest.split_once('\\') {
        out.push_str(plain);
        let mut chars = escape.chars();
        let first = chars.next().ok_or_else(invalid)?;
        rest = chars.as_str();

        match first {
            'n' => out.push('\n'),
            'r' => out.push('\r'),
            't' => out.push('\t'),
            '\\' => out.push('\\'),
            c if c.is_ascii_alphanumeric() => {
                let (matched, after) = group(call, found, escape)?;
                out.push_str(matched.unwrap_or_default());
                rest = after;
            }
            c => out.extend(['\\', c]),
        }
        check_output_size(out.len())?;
    }

    out.push_str(rest);
    check_output_size(out.len()).map(drop)
}

fn replace(call: &Call<'_>) -> JinjaResult {
    let text = call.text()?;
    let limit = match call.size_or("count", 0)? {
        0 => usize::MAX,
        count => count,
    };

    let mut out = String::new();
    let mut copied = 0;
    for found in matches(call, &text, limit)? {
        let Some(whole) = found.get(0) else { continue };
        out.push_str(text.get(copied..whole.start()).unwrap_or_default());
        expand(call, &found, &mut out)?;
        copied = whole.end();
    }
    Ok((out + text.split_at(copied).1).into())
}

/// For each match: its text if the pattern has no group, the group if it has one, or else a tuple of all.
fn find_all(call: &Call<'_>) -> JinjaResult {
    let text = call.text()?;
    let results = matches(call, &text, usize::MAX)?.into_iter().map(|found| {
        let group = |at| Value::from(found.get(at).map_or("", |group| group.as_str()));
        if found.len() <= 2 { group(found.len() - 1) } else { tuple((1..found.len()).map(group)) }
    });
    call.charge_new_items(list(results))
}

fn escape_pattern(call: &Call<'_>) -> JinjaResult {
    let mut out = String::new();
    for c in call.text()?.chars() {
        if "()[]{}?*+-|^$\\.&~# \t\n\r\x0b\x0c".contains(c) {
            out.push('\\');
        }
        out.push(c);
    }
    Ok(out.into())
}

/// The first match, or none. With further arguments such as `\1`, a list of these groups instead.
fn search(call: &Call<'_>) -> JinjaResult {
    let text = call.text()?;
    let Some(found) = matches(call, &text, 1)?.pop() else { return Ok(().into()) };
    if call.rest.positional.is_empty() {
        return Ok(found.get(0).map(|whole| whole.as_str()).into());
    }

    let mut groups = Vec::new();
    let mut size = 0;
    for reference in &call.rest.positional {
        let reference = string(reference)?.strip_prefix('\\').ok_or_else(invalid)?;
        let (matched, _) = group(call, &found, reference)?;
        size += ITEM_SIZE + matched.map_or(0, str::len);
        check_size(size)?;
        groups.push(matched);
    }
    call.charge_new_items(list(groups))
}
