//! How each dialect of INI reads a value: where it ends, and what the program gets.
//!
//! Each function that is named after a program is a [`ValueReader`], which follows that program's rules for
//! quotes, escapes, comments and continuation lines. The table in `dialect` selects one.

use std::iter::Peekable;
use std::str::CharIndices;

use crate::managed::text::{BLANKS, Spans as _};

/// Marks a place in a value that its program replaces, such as `$HOME`. It is a noncharacter of Unicode, so a
/// value with such a place differs from the text that was inserted. The check that the program reads a secret
/// unchanged then fails, as it should.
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
    /// In bytes, without a trailing comment or blanks.
    pub length: usize,
    /// The text that the program gets, with an [`EXPANSION`] before each part that it would replace.
    pub meaning: String,
}

/// The error says why the value is invalid.
pub(super) type ValueReader = fn(&ValueStart<'_>) -> Result<ReadValue, &'static str>;

/// The sections of systemd's unit files. Only there does `systemd` treat `%` and quotes as special.
pub(super) const UNIT_SECTIONS: [&str; 11] =
    ["Unit", "Install", "Service", "Socket", "Mount", "Automount", "Swap", "Path", "Timer", "Slice", "Scope"];

const OPEN_QUOTE: &str = "a quote is not closed";

fn trimmed_value(text: &str, end: usize, meaning: String) -> ReadValue {
    ReadValue { length: text.span(0..end).trim_end_matches(BLANKS).len(), meaning }
}

/// The lines of a text without their endings, each with the offset of its end.
fn lines(text: &str) -> impl Iterator<Item = (&str, usize)> {
    text.split_inclusive('\n').scan(0, |at, line| {
        let start = *at;
        let length = line.line_end(0);
        *at += line.len();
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
fn with_indented_lines(start: &ValueStart<'_>, continues: fn(&str) -> bool) -> ReadValue {
    let mut all = lines(start.rest);
    let (first, mut end) = all.next().unwrap_or_default();
    let mut meaning = first.trim().to_owned();
    // Empty lines only belong to the value if more of it follows.
    let mut breaks = 1;

    for (line, at) in all.filter(|(line, _)| !is_comment(line)) {
        if line.trim().is_empty() {
            breaks += 1;
        } else if line.indentation(0).len() > start.column && continues(line) {
            meaning.push_str(&"\n".repeat(breaks));
            meaning.push_str(line.trim());
            breaks = 1;
            end = at;
        } else {
            break;
        }
    }

    trimmed_value(start.rest, end, meaning)
}

/// For `ini` without a named dialect. An indented line continues the value, unless it could be a key or a
/// section header.
#[expect(clippy::unnecessary_wraps, reason = "the form of a `ValueReader`")]
pub(super) fn common(start: &ValueStart<'_>) -> Result<ReadValue, &'static str> {
    Ok(with_indented_lines(start, |line| !line.contains('=') && !may_be_header(line.trim())))
}

/// False for lines that only begin like a header: the addresses `[::1]` and `[mail.example.net]:587`, a list
/// in a list, or a test of a shell.
pub(in crate::managed) fn may_be_header(line: &str) -> bool {
    let Some(inner) = line.strip_prefix('[') else { return false };
    let Some((name, rest)) = inner.split_once(']') else { return true };

    // The `]` may be part of a quoted name, as in `[remote "a]b"]`. Then `rest` says nothing.
    let is_in_quotes = name.matches('"').count() % 2 == 1;
    let is_test = ["&&", "||"].iter().any(|word| rest.trim_start_matches([']', ' ']).starts_with(word));
    let is_value = name.parse::<std::net::Ipv6Addr>().is_ok() || rest.starts_with([':', '/', ',']);
    is_in_quotes || !(is_test || is_value)
}

#[expect(clippy::unnecessary_wraps, reason = "the form of a `ValueReader`")]
pub(super) fn python(start: &ValueStart<'_>) -> Result<ReadValue, &'static str> {
    Ok(with_indented_lines(start, |_| true))
}

pub(super) fn systemd(start: &ValueStart<'_>) -> Result<ReadValue, &'static str> {
    let mut joined = String::new();
    let mut end = 0;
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
        meaning = mark_expansions(&meaning, "%");
        if is_command {
            meaning = mark_expansions(&meaning, "$");
        }
    }

    Ok(trimmed_value(start.rest, end, meaning))
}

/// Marks each `sign` as an expansion, unless it is doubled: then it stands for itself.
fn mark_expansions(text: &str, sign: &str) -> String {
    let marked = format!("{EXPANSION}{sign}");
    let parts: Vec<String> = text.split(&sign.repeat(2)).map(|part| part.replace(sign, &marked)).collect();
    parts.join(sign)
}

/// Removes quotes and escapes. The blank between two words gets an `EXPANSION`, because systemd splits the
/// text there, so that it differs from a blank in quotes.
fn systemd_words(text: &str) -> Result<String, &'static str> {
    let mut out = String::new();
    let mut quote = None;
    let mut chars = text.chars().peekable();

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

/// The offset of the first `#` outside of quotes.
fn mysql_comment(line: &str) -> Option<usize> {
    let mut quote = None;
    let mut is_escaped = false;
    for (at, c) in line.char_indices() {
        match (c, quote) {
            ('#', None) => return Some(at),
            ('"' | '\'', None) => quote = Some(c),
            (_, Some(open)) if c == open && !is_escaped => quote = None,
            _ => {}
        }
        is_escaped = quote.is_some() && c == '\\' && !is_escaped;
    }
    None
}

pub(super) fn mysql(start: &ValueStart<'_>) -> Result<ReadValue, &'static str> {
    /// MySQL splits longer lines.
    const MAX_LINE: usize = 4_000;

    let line = start.rest.span(0..start.rest.line_end(0));
    if line.len() + start.key.len() > MAX_LINE {
        return Err("a line is longer than 4,000 bytes");
    }

    let end = mysql_comment(line).unwrap_or(line.len());
    let written = line.span(0..end).trim_end_matches(BLANKS);
    let unquoted = ['"', '\''].iter().find_map(|quote| written.strip_prefix(*quote)?.strip_suffix(*quote));

    let mut meaning = String::new();
    let mut chars = unquoted.unwrap_or(written).trim_matches(['\u{b}', '\u{c}']).chars();
    while let Some(c) = chars.next() {
        let escaped = if c == '\\' { chars.next() } else { None };
        match escaped {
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
    let text = start.rest;
    let mut chars = text.char_indices().peekable();
    let mut meaning = String::new();
    let mut is_quoted = false;
    // Blanks outside of quotes only count if they are between other characters.
    let mut blanks = 0;
    let mut end = text.len();

    while let Some((at, c)) = chars.next() {
        if is_line_end(text, at) || !is_quoted && matches!(c, '#' | ';') {
            end = at;
            break;
        }
        if !is_quoted && BLANKS.contains(&c) {
            if !meaning.is_empty() {
                blanks += 1;
            }
            continue;
        }

        meaning.extend(std::iter::repeat_n(' ', blanks));
        blanks = 0;
        match c {
            '"' => is_quoted = !is_quoted,
            '\\' => match chars.next().map(|(_, c)| c) {
                Some('\r') if is_line_end(text, at + 1) => {
                    chars.next();
                }
                Some('\n') | None => {}
                Some('n') => meaning.push('\n'),
                Some('t') => meaning.push('\t'),
                Some('b') => meaning.push('\u{8}'),
                Some(c @ ('"' | '\\')) => meaning.push(c),
                Some(_) => return Err("an escape sequence is unknown"),
            },
            _ => meaning.push(c),
        }
    }

    if is_quoted { Err(OPEN_QUOTE) } else { Ok(trimmed_value(text, end, meaning)) }
}

/// Reads a string of PHP or of a shell up to its closing quote. Only double quotes have escapes and
/// expansions.
fn read_quoted(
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
            ('$' | '`', _) if !is_php => skip_expansion(text, chars, c, out)?,
            _ => out.push(c),
        }
    }
}

pub(super) fn php(start: &ValueStart<'_>) -> Result<ReadValue, &'static str> {
    const SYNTAX: &str = "a value has an operator or `=` where PHP allows none";

    let text = start.rest;
    let mut chars = text.char_indices().peekable();
    let mut meaning = String::new();
    let mut end = text.len();
    // The text without quotes since the last string.
    let mut bare = String::new();

    // A value may be an expression such as `E_ALL & ~E_NOTICE`, which is checked but not evaluated.
    let mut has_operand = false;
    let mut has_operator = false;
    let mut open_brackets = 0_usize;

    while let Some((at, c)) = chars.next() {
        match c {
            _ if c == ';' || is_line_end(text, at) => {
                end = at;
                break;
            }
            '"' | '\'' => {
                meaning.push_str(&php_words(bare.trim_matches(BLANKS), false));
                bare.clear();
                read_quoted(text, &mut chars, c, true, &mut meaning)?;
                has_operand = true;
            }
            '|' | '&' | '^' if has_operand => {
                has_operand = false;
                has_operator = true;
            }
            '~' | '!' if !has_operand => has_operator = true,
            '(' if !has_operand => {
                open_brackets += 1;
                has_operator = true;
            }
            ')' if has_operand && open_brackets > 0 => open_brackets -= 1,
            '|' | '&' | '^' | '~' | '!' | '(' | ')' | '=' => return Err(SYNTAX),
            _ => {
                has_operand |= !BLANKS.contains(&c);
                bare.push(c);
            }
        }
    }

    if open_brackets > 0 || (has_operator && !has_operand) {
        return Err(SYNTAX);
    }

    let is_entire_value = !text.span(0..end).contains(['"', '\'']);
    meaning.push_str(&php_words(bare.trim_matches(BLANKS), is_entire_value));
    if has_operator {
        meaning = format!("{EXPANSION}{}", text.span(0..end).replace(BLANKS, ""));
    }
    Ok(trimmed_value(text, end, meaning))
}

/// Text without quotes, in which PHP replaces keywords, constants and variables.
fn php_words(text: &str, is_entire_value: bool) -> String {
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
        Some(meaning) if is_entire_value => meaning.to_owned(),
        _ if text.split(BLANKS).any(is_replaced) => format!("{EXPANSION}{text}"),
        _ => text.to_owned(),
    }
}

/// Skips what a shell replaces after `$` or a backtick, or an array after `(`.
fn skip_expansion(
    text: &str,
    chars: &mut Chars<'_>,
    first: char,
    out: &mut String,
) -> Result<(), &'static str> {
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
        let (_, next) = chars.next().ok_or("a bracket or quote is not closed")?;
        match next {
            c if c == wanted => {
                closers.pop();
            }
            _ if wanted == '\'' => {}
            '\\' => {
                chars.next();
            }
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
    let text = start.rest;
    let mut chars = text.char_indices().peekable();
    let mut meaning = String::new();

    while let Some((at, c)) = chars.next() {
        match c {
            '(' if at == 0 => skip_expansion(text, &mut chars, c, &mut meaning)?,
            _ if is_line_end(text, at) || " \t;&|<>()".contains(c) => {
                return Ok(ReadValue { length: at, meaning });
            }
            '"' | '\'' => read_quoted(text, &mut chars, c, false, &mut meaning)?,
            '\\' => meaning.extend(chars.next().map(|(_, c)| c).filter(|c| *c != '\n')),
            '$' | '`' => skip_expansion(text, &mut chars, c, &mut meaning)?,
            '~' if at == 0 || meaning.ends_with(':') => meaning.extend([EXPANSION, c]),
            _ => meaning.push(c),
        }
    }
    Ok(ReadValue { length: text.len(), meaning })
}

pub(super) fn properties(start: &ValueStart<'_>) -> Result<ReadValue, &'static str> {
    let mut joined = String::new();
    let mut length = 0;
    for (line, end) in lines(start.rest) {
        length = end;
        joined.push_str(line.trim_start_matches([' ', '\t', '\u{c}']));
        if !is_continued(line) {
            break;
        }
        joined.pop();
    }

    Ok(ReadValue { length, meaning: unescape_property(&joined).ok_or("an escape sequence is invalid")? })
}

pub(super) fn unescape_property(text: &str) -> Option<String> {
    // An escape `\uXXXX` is a code unit of UTF-16, which may be half of a character.
    let mut units = Vec::new();
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        let escaped = if c == '\\' { chars.next() } else { None };
        let c = match escaped {
            Some('u') => {
                let digits: String = chars.by_ref().take(4).collect();
                units.push(u16::from_str_radix(&digits, 16).ok()?);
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
