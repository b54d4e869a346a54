//! A minimal Rust parser that finds the paths used in a file.

use std::ops::Range;

/// The line (starting at 1) and text of a path such as `tokio::process::Command`.
pub type Named = (usize, String);

/// Replaces comments, string contents and test-only items with spaces. Keeps line breaks.
pub fn shipped(text: &str) -> String {
    fill_test_items(&without_comments_and_strings(text), ' ')
}

/// Replaces comments and string contents with spaces.
pub fn without_comments_and_strings(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut end = 0;
    for range in skipped(text) {
        out.push_str(&text[end..range.start]);
        end = range.end;
        out.extend(text[range].chars().map(|c| if c == '\n' { '\n' } else { ' ' }));
    }
    out.push_str(&text[end..]);
    out
}

/// The positions of comments, strings and character literals.
fn skipped(text: &str) -> Vec<Range<usize>> {
    let mut ranges = Vec::new();
    let bytes = text.as_bytes();
    let mut at = 0;

    while let Some(rest) = bytes.get(at..) {
        let may_begin_here =
            matches!(rest, [b'/' | b'"' | b'\'', ..] | [b'r', b'#' | b'"', ..] | [b'b', b'r', ..]);
        if !may_begin_here {
            at += 1;
            continue;
        }

        let length = skipped_at(&text[at..], text[..at].chars().next_back());
        if length > 0 {
            ranges.push(at..at + length);
        }
        at += length.max(1);
    }
    ranges
}

/// The string literals and comments of shipped code, each with its place in the text.
pub fn shipped_texts(text: &str) -> Vec<Range<usize>> {
    let blank = without_comments_and_strings(text);
    let tested: Vec<bool> = fill_test_items(&blank, '\0').lines().map(|line| line.contains('\0')).collect();
    let (mut line, mut end) = (0, 0);
    let mut ranges = skipped(text);
    ranges.retain(|range| {
        line += text[end..range.start].matches('\n').count();
        end = range.start;
        !tested.get(line).copied().unwrap_or_default()
    });
    ranges
}

/// Length in bytes of the comment, string or character literal that starts here.
fn skipped_at(rest: &str, before: Option<char>) -> usize {
    if rest.starts_with("//") {
        return rest.find('\n').unwrap_or(rest.len());
    }
    if rest.starts_with("/*") {
        return rest.find("*/").map_or(rest.len(), |end| end + 2);
    }
    let in_a_word = before.is_some_and(|c| c.is_alphanumeric() || c == '_');
    let raw = rest.strip_prefix("br").or_else(|| rest.strip_prefix('r')).filter(|_| !in_a_word);
    if let Some(after) = raw {
        let hashes = after.len() - after.trim_start_matches('#').len();
        if after[hashes..].starts_with('"') {
            let end = format!("\"{}", "#".repeat(hashes));
            let start = rest.len() - after.len() + hashes + 1;
            return rest[start..].find(&end).map_or(rest.len(), |at| start + at + end.len());
        }
    }
    if rest.starts_with('"') {
        return quoted(rest, '"');
    }
    // A character literal, not a lifetime.
    let mut chars = rest.chars();
    if chars.next() == Some('\'') {
        match (chars.next(), chars.next()) {
            (Some('\\'), _) => return quoted(rest, '\''),
            (Some(c), Some('\'')) => return 2 + c.len_utf8(),
            _ => {}
        }
    }
    0
}

fn quoted(rest: &str, end: char) -> usize {
    let mut escaped = false;
    for (at, c) in rest.char_indices().skip(1) {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            c if c == end => return at + c.len_utf8(),
            _ => {}
        }
    }
    rest.len()
}

/// Replaces every item after `#[cfg(test)]`, `#[cfg(feature = "testing")]` or a combination of both. Strings are already replaced
/// with spaces, so the name of the feature is missing.
fn fill_test_items(code: &str, with: char) -> String {
    let mut out = code.to_owned();
    let mut from = 0;
    while let Some(at) = out[from..].find("#[cfg(").map(|at| from + at) {
        let Some(close) = out[at..].find(")]").map(|close| at + close) else { break };
        let condition = out[at + 6..close].replace(' ', "");
        from = close + 2;
        if ["test", "feature=", "any(test,feature=)"].contains(&condition.as_str()) {
            let end = item_end(&out[from..]) + from;
            let blank: String = out[at..end].chars().map(|c| if c == '\n' { '\n' } else { with }).collect();
            out.replace_range(at..end, &blank);
            from = at + blank.len();
        }
    }
    out
}

/// The end of the item that starts here: its `;` or closing brace.
fn item_end(code: &str) -> usize {
    let mut depth = 0usize;
    for (at, c) in code.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth <= 1 => return at + 1,
            '}' => depth -= 1,
            ';' if depth == 0 => return at + 1,
            _ => {}
        }
    }
    code.len()
}

/// All paths with at least two parts in the code. Lists in `use` items are expanded.
pub fn paths(code: &str) -> Vec<Named> {
    let mut named = Vec::new();
    let tokens = tokens(code);
    let mut at = 0;
    while let Some((_, token)) = tokens.get(at) {
        if token == "use" {
            at += 1;
            at = used(&tokens, at, "", &mut named);
        } else {
            at = plain(&tokens, at, &mut named);
        }
    }
    named
}

/// Splits code into words, `::` and single characters, each with its line.
fn tokens(code: &str) -> Vec<(usize, String)> {
    let mut tokens: Vec<(usize, String)> = Vec::new();
    for (number, line) in code.lines().enumerate() {
        let mut rest = line;
        while let Some(c) = rest.chars().next() {
            let word = rest.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(rest.len());
            let length = if word > 0 {
                word
            } else if rest.starts_with("::") {
                2
            } else {
                c.len_utf8()
            };
            let (token, after) = rest.split_at(length);
            if !token.trim().is_empty() {
                tokens.push((number + 1, token.to_owned()));
            }
            rest = after;
        }
    }
    tokens
}

fn is_word(token: &str) -> bool {
    token.chars().all(|c| c.is_alphanumeric() || c == '_')
}

/// Reads a tree of a `use` item. Returns the position after it.
fn used(tokens: &[(usize, String)], mut at: usize, prefix: &str, named: &mut Vec<Named>) -> usize {
    let mut path = prefix.to_owned();
    while let Some((line, token)) = tokens.get(at) {
        match token.as_str() {
            "::" if path.is_empty() => {}
            "::" => path.push_str("::"),
            "{" => {
                at += 1;
                while tokens.get(at).is_some_and(|(_, token)| token != "}") {
                    at = used(tokens, at, &path, named);
                    at += usize::from(tokens.get(at).is_some_and(|(_, token)| token == ","));
                }
                return at + 1;
            }
            "as" => at += 1,
            "self" if !prefix.is_empty() => {
                path.truncate(path.len().saturating_sub(2));
                named.push((*line, path.clone()));
            }
            token if is_word(token) || token == "*" => {
                path.push_str(token);
                if tokens.get(at + 1).is_none_or(|(_, next)| next != "::") {
                    named.push((*line, path.clone()));
                }
            }
            _ => return at,
        }
        at += 1;
    }
    at
}

/// Reads a path outside of a `use` item. Returns the position to continue at.
fn plain(tokens: &[(usize, String)], mut at: usize, named: &mut Vec<Named>) -> usize {
    let Some((line, first)) = tokens.get(at).filter(|(_, first)| is_word(first)) else { return at + 1 };
    let mut path = first.clone();
    while let (Some((_, colons)), Some((_, word))) = (tokens.get(at + 1), tokens.get(at + 2))
        && colons == "::"
        && is_word(word)
    {
        path.push_str("::");
        path.push_str(word);
        at += 2;
    }
    if path.contains("::") {
        named.push((*line, path));
    }
    at + 1
}

/// True if `path` is `prefix` or an item in it.
pub fn within(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}
