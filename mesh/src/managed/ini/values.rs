//! How each dialect of INI reads a value: where it ends, and what the program gets.

use std::iter::Peekable;
use std::str::CharIndices;

use crate::managed::text::{BLANKS, Spans as _};

/// Marks a place in a value that its program replaces, such as `$HOME`. No text reads back the same with it.
pub(in crate::managed) const EXPANSION: char = '\u{fdd0}';

/// The text from the start of a value to the end of the file.
pub(super) struct ValueStart<'a> {
    pub rest: &'a str,
    pub section: &'a str,
    pub key: &'a str,
    /// The indentation of the key.
    pub column: usize,
}

pub(super) struct ReadValue {
    /// Without a comment and blanks at its end.
    pub length: usize,
    pub meaning: String,
}

/// The error says why the value is invalid.
pub(super) type ValueReader = fn(&ValueStart<'_>) -> Result<ReadValue, &'static str>;

pub(super) const UNIT_SECTIONS: [&str; 11] =
    ["Unit", "Install", "Service", "Socket", "Mount", "Automount", "Swap", "Path", "Timer", "Slice", "Scope"];

const OPEN_QUOTE: &str = "a quote is not closed";

fn value(text: &str, end: usize, meaning: String) -> ReadValue {
    ReadValue { length: text.span(0..end).trim_end_matches(BLANKS).len(), meaning }
}

/// The lines of a text without their endings, each with the offset of its end.
fn lines(text: &str) -> impl Iterator<Item = (&str, usize)> {
    text.split_inclusive('\n').scan(0, |at, line| {
        let (start, length) = (std::mem::replace(at, *at + line.len()), line.line_end(0));
        Some((line.span(0..length), start + length))
    })
}

fn is_continued(line: &str) -> bool {
    line.bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 1
}

fn is_comment(line: &str) -> bool {
    line.trim_start().starts_with(['#', ';'])
}

/// Joins the first line and the more deeply indented ones after it that pass the test.
fn indented(start: &ValueStart<'_>, continues: fn(&str) -> bool) -> ReadValue {
    let mut all = lines(start.rest);
    let (first, mut end) = all.next().unwrap_or_default();
    let (mut meaning, mut breaks) = (first.trim().to_owned(), 1);
    for (line, at) in all.filter(|(line, _)| !is_comment(line)) {
        if line.trim().is_empty() {
            breaks += 1;
        } else if line.indentation(0).len() > start.column && continues(line) {
            meaning.extend(std::iter::repeat_n("\n", std::mem::replace(&mut breaks, 1)).chain([line.trim()]));
            end = at;
        } else {
            break;
        }
    }
    value(start.rest, end, meaning)
}

#[expect(clippy::unnecessary_wraps, reason = "the form of a `ValueReader`")]
pub(super) fn common(start: &ValueStart<'_>) -> Result<ReadValue, &'static str> {
    Ok(indented(start, |line| !line.contains('=') && !may_be_header(line.trim())))
}

/// False for lines that only begin like a header: the addresses `[::1]` and `[mail.example.net]:587`, a list in
/// a list, or a test of a shell.
pub(in crate::managed) fn may_be_header(line: &str) -> bool {
    let Some(inner) = line.strip_prefix('[') else { return false };
    let Some((name, rest)) = inner.split_once(']') else { return true };

    let is_in_quotes = name.matches('"').count() % 2 == 1;
    let is_test = ["&&", "||"].iter().any(|word| rest.trim_start_matches([']', ' ']).starts_with(word));
    let is_value = name.parse::<std::net::Ipv6Addr>().is_ok() || rest.starts_with([':', '/', ',']);
    is_in_quotes || !(is_test || is_value)
}

#[expect(clippy::unnecessary_wraps, reason = "the form of a `ValueReader`")]
pub(super) fn python(start: &ValueStart<'_>) -> Result<ReadValue, &'static str> {
    Ok(indented(start, |_| true))
}

pub(super) fn systemd(start: &ValueStart<'_>) -> Result<ReadValue, &'static str> {
    let (mut joined, mut end) = (String::new(), 0);
    for (number, (line, at)) in lines(start.rest).enumerate() {
        if number > 0 && is_comment(line) {
            continue;
        }
        end = at;
        joined.push_str(line);
        if !is_continued(line) {
            break;
        }
        joined.pop();
        joined.push(' ');
    }
    let mut meaning = joined.trim_matches(BLANKS).to_owned();
    if UNIT_SECTIONS.contains(&start.section) {
        let is_command = start.key.starts_with("Exec");
        if is_command || start.key == "Environment" {
            meaning = systemd_words(&meaning)?;
        }
        for mark in ["%", "$"].into_iter().take(1 + usize::from(is_command)) {
            let parts: Vec<String> = meaning
                .split(&mark.repeat(2))
                .map(|part| part.replace(mark, &format!("{EXPANSION}{mark}")))
                .collect();
            meaning = parts.join(mark);
        }
    }
    Ok(value(start.rest, end, meaning))
}

/// Removes quotes and escapes. The words are separated by a marked blank.
fn systemd_words(text: &str) -> Result<String, &'static str> {
    let (mut out, mut quote, mut chars) = (String::new(), None, text.chars().peekable());
    while let Some(c) = chars.next() {
        match (c, quote) {
            ('\\', _) => match chars.next() {
                Some('n') => out.push('\n'),
                Some('r') => out.push('\r'),
                Some('t') => out.push('\t'),
                Some(c @ ('\\' | '"' | '\'')) => out.push(c),
                other => out.extend([EXPANSION].into_iter().chain(other)),
            },
            ('"' | '\'', None) => quote = Some(c),
            (_, Some(open)) if c == open => quote = None,
            (' ' | '\t', None) => {
                while chars.next_if(|c| BLANKS.contains(c)).is_some() {}
                out.extend([EXPANSION, ' ']);
            }
            _ => out.push(c),
        }
    }
    if quote.is_some() { Err(OPEN_QUOTE) } else { Ok(out) }
}

pub(super) fn mysql(start: &ValueStart<'_>) -> Result<ReadValue, &'static str> {
    /// Longer lines are split.
    const MAX_LINE: usize = 4_000;
    let line = start.rest.span(0..start.rest.line_end(0));
    if line.len() + start.key.len() > MAX_LINE {
        return Err("a line is longer than 4,000 bytes");
    }
    let (mut quote, mut is_escaped) = (None, false);
    let end = line.find(|c| {
        if matches!(c, '"' | '\'') && !is_escaped && quote.is_none_or(|open| open == c) {
            quote = quote.xor(Some(c));
        }
        is_escaped = quote.is_some() && c == '\\' && !is_escaped;
        quote.is_none() && c == '#'
    });
    let written = line.span(0..end.unwrap_or(line.len())).trim_end_matches(BLANKS);
    let unquoted = ['"', '\''].iter().find_map(|quote| written.strip_prefix(*quote)?.strip_suffix(*quote));
    let (mut meaning, mut chars) =
        (String::new(), unquoted.unwrap_or(written).trim_matches(['\u{b}', '\u{c}']).chars());
    while let Some(c) = chars.next() {
        match if c == '\\' { chars.next() } else { None } {
            None => meaning.push(c),
            Some('n') => meaning.push('\n'),
            Some('t') => meaning.push('\t'),
            Some('r') => meaning.push('\r'),
            Some('b') => meaning.push('\u{8}'),
            Some('s') => meaning.push(' '),
            Some(c @ ('"' | '\'' | '\\')) => meaning.push(c),
            Some(other) => meaning.extend(['\\', other]),
        }
    }
    Ok(ReadValue { length: written.len(), meaning })
}

type Chars<'a> = Peekable<CharIndices<'a>>;

fn is_line_end(text: &str, at: usize) -> bool {
    let rest = text.after(at);
    rest.is_empty() || rest.starts_with('\n') || rest.starts_with("\r\n")
}

pub(super) fn git(start: &ValueStart<'_>) -> Result<ReadValue, &'static str> {
    let (text, mut chars) = (start.rest, start.rest.char_indices().peekable());
    let (mut meaning, mut is_quoted, mut blanks, mut end) = (String::new(), false, 0, text.len());
    while let Some((at, c)) = chars.next() {
        if is_line_end(text, at) || !is_quoted && matches!(c, '#' | ';') {
            end = at;
            break;
        }
        if !is_quoted && BLANKS.contains(&c) {
            blanks += usize::from(!meaning.is_empty());
            continue;
        }
        meaning.extend(std::iter::repeat_n(' ', std::mem::take(&mut blanks)));
        match c {
            '"' => is_quoted = !is_quoted,
            '\\' => match chars.next().map(|(_, c)| c) {
                Some('\r') if is_line_end(text, at + 1) => drop(chars.next()),
                Some('\n') | None => {}
                Some('n') => meaning.push('\n'),
                Some('t') => meaning.push('\t'),
                Some('b') => meaning.push('\u{8}'),
                Some(c @ ('"' | '\\')) => meaning.push(c),
                Some(_) => return Err("an escape is unknown"),
            },
            _ => meaning.push(c),
        }
    }
    if is_quoted { Err(OPEN_QUOTE) } else { Ok(value(text, end, meaning)) }
}

/// Reads up to the closing quote. In double quotes, a backslash escapes these characters.
fn quoted(
    text: &str,
    chars: &mut Chars<'_>,
    quote: char,
    is_php: bool,
    out: &mut String,
) -> Result<(), &'static str> {
    loop {
        let (at, c) = chars.next().ok_or(OPEN_QUOTE)?;
        let next = chars.peek().map(|(_, next)| *next);
        match (c, next) {
            _ if c == quote => return Ok(()),
            _ if quote == '\'' => out.push(c),
            // PHP ends a path such as "C:\" here.
            ('\\', Some('"'))
                if is_php && (is_line_end(text, at + 2) || text.after(at + 2).starts_with('\r')) =>
            {
                out.push(c);
            }
            ('\\', Some('"' | '\\' | '$')) => out.extend(chars.next().map(|(_, c)| c)),
            ('\\', Some('`' | '\n')) if !is_php => {
                out.extend(chars.next().map(|(_, c)| c).filter(|c| *c != '\n'));
            }
            ('$', Some('{')) if is_php => out.extend([EXPANSION, c]),
            ('$' | '`', _) if !is_php => expansion(text, chars, c, out)?,
            _ => out.push(c),
        }
    }
}

pub(super) fn php(start: &ValueStart<'_>) -> Result<ReadValue, &'static str> {
    const SYNTAX: &str = "a value has an operator or `=` where PHP allows none";
    let (text, mut chars) = (start.rest, start.rest.char_indices().peekable());
    let (mut meaning, mut end, mut has_operand, mut open, mut has_operator) =
        (String::new(), text.len(), false, 0_usize, false);
    let mut bare = String::new();
    while let Some((at, c)) = chars.next() {
        match c {
            _ if c == ';' || is_line_end(text, at) => {
                end = at;
                break;
            }
            '"' | '\'' => {
                meaning.push_str(&php_words(std::mem::take(&mut bare).trim_matches(BLANKS), false));
                quoted(text, &mut chars, c, true, &mut meaning)?;
                has_operand = true;
            }
            '|' | '&' | '^' if has_operand => (has_operand, has_operator) = (false, true),
            '~' | '!' | '(' if !has_operand => (open, has_operator) = (open + usize::from(c == '('), true),
            ')' if has_operand && open > 0 => open -= 1,
            '|' | '&' | '^' | '~' | '!' | '(' | ')' | '=' => return Err(SYNTAX),
            _ => {
                has_operand |= !BLANKS.contains(&c);
                bare.push(c);
            }
        }
    }
    if open > 0 || has_operator && !has_operand {
        return Err(SYNTAX);
    }
    let is_alone = !text.span(0..end).contains(['"', '\'']);
    meaning.push_str(&php_words(bare.trim_matches(BLANKS), is_alone));
    if has_operator {
        meaning = format!("{EXPANSION}{}", text.span(0..end).replace(BLANKS, ""));
    }
    Ok(value(text, end, meaning))
}

/// Text without quotes, in which PHP replaces keywords, constants and variables.
fn php_words(text: &str, is_alone: bool) -> String {
    let keyword = |word: &str| match word.to_ascii_lowercase().as_str() {
        "true" | "on" | "yes" => Some("1"),
        "false" | "off" | "no" | "none" | "null" => Some(""),
        _ => None,
    };
    let is_replaced = |word: &str| {
        keyword(word).is_some()
            || word.contains("${")
            || word.ends_with('$')
            || ["E_", "PHP_"].iter().any(|start| word.starts_with(start))
    };
    match keyword(text) {
        Some(meaning) if is_alone => meaning.to_owned(),
        _ if text.split(BLANKS).any(is_replaced) => format!("{EXPANSION}{text}"),
        _ => text.to_owned(),
    }
}

/// Skips what a shell replaces after `$` or a backtick, or an array after `(`.
fn expansion(text: &str, chars: &mut Chars<'_>, first: char, out: &mut String) -> Result<(), &'static str> {
    let start = chars.peek().map_or(text.len(), |(at, _)| *at);
    let open = if first == '$' {
        chars.next_if(|(_, c)| matches!(c, '(' | '{')).map(|(_, c)| c)
    } else {
        Some(first)
    };
    let closer = |c| match c {
        '(' => ')',
        '{' => '}',
        other => other,
    };
    let mut closers: Vec<char> = open.map(closer).into_iter().collect();
    while let Some(wanted) = closers.last().copied() {
        match chars.next().ok_or("a bracket or quote is not closed")?.1 {
            c if c == wanted => drop(closers.pop()),
            _ if wanted == '\'' => {}
            '\\' => drop(chars.next()),
            c @ ('(' | '{' | '\'' | '"') if wanted != '"' => closers.push(closer(c)),
            _ => {}
        }
    }
    out.extend([EXPANSION, first]);
    out.push_str(text.span(start..chars.peek().map_or(text.len(), |(at, _)| *at)));
    Ok(())
}

/// One word of a shell.
pub(super) fn shell(start: &ValueStart<'_>) -> Result<ReadValue, &'static str> {
    let (text, mut chars, mut meaning) = (start.rest, start.rest.char_indices().peekable(), String::new());
    while let Some((at, c)) = chars.next() {
        match c {
            '(' if at == 0 => expansion(text, &mut chars, c, &mut meaning)?,
            _ if is_line_end(text, at) || " \t;&|<>()".contains(c) => {
                return Ok(ReadValue { length: at, meaning });
            }
            '"' | '\'' => quoted(text, &mut chars, c, false, &mut meaning)?,
            '\\' => meaning.extend(chars.next().map(|(_, c)| c).filter(|c| *c != '\n')),
            '$' | '`' => expansion(text, &mut chars, c, &mut meaning)?,
            '~' if at == 0 || meaning.ends_with(':') => meaning.extend([EXPANSION, c]),
            _ => meaning.push(c),
        }
    }
    Ok(ReadValue { length: text.len(), meaning })
}

pub(super) fn properties(start: &ValueStart<'_>) -> Result<ReadValue, &'static str> {
    let (mut joined, mut length) = (String::new(), 0);
    for (line, end) in lines(start.rest) {
        length = end;
        joined.push_str(line.trim_start_matches([' ', '\t', '\u{c}']));
        if !is_continued(line) {
            break;
        }
        joined.pop();
    }
    Ok(ReadValue { length, meaning: unescape_property(&joined).ok_or("an escape is invalid")? })
}

pub(super) fn unescape_property(text: &str) -> Option<String> {
    let (mut units, mut chars) = (Vec::new(), text.chars());
    while let Some(c) = chars.next() {
        let c = match if c == '\\' { chars.next() } else { None } {
            Some('u') => {
                units.push(u16::from_str_radix(&chars.by_ref().take(4).collect::<String>(), 16).ok()?);
                continue;
            }
            Some('n') => '\n',
            Some('r') => '\r',
            Some('t') => '\t',
            Some('f') => '\u{c}',
            other => other.unwrap_or(c),
        };
        units.extend_from_slice(c.encode_utf16(&mut [0; 2]));
    }
    Some(String::from_utf16_lossy(&units))
}
