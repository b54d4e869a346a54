//! The filters of Jinja and Ansible for texts and paths. Some also serve as methods of Python's `str`.
//!
//! Results must equal Ansible's, so the special cases and defaults here are those of Python, Jinja and Ansible.

use std::sync::atomic::{AtomicBool, Ordering};

use minijinja::Value;

use super::encodings::record_encoding;
use super::operators::{inherit_markup, printf};
use super::python::{
    ITEM_SIZE, JinjaResult, check_output_size, dict, escaped, list, string, template_error, text, tuple,
};
use super::{Builtin, Call};
use crate::template::jinja::budget::check_size;

pub(super) const FILTERS: &[Builtin] = &[
    Builtin("string", "", |call| map_text(call, str::to_owned)),
    Builtin("lower", "", |call| map_text(call, str::to_lowercase)),
    Builtin("upper", "", |call| map_text(call, str::to_uppercase)),
    Builtin("capitalize", "", |call| Ok(inherit_markup(call.input, title(&call.text()?, |_| false)))),
    Builtin("title", "", |call| Ok(title(&call.text()?, |c| c.is_whitespace() || "-({[<".contains(c)))),
    Builtin("trim", "chars", |call| {
        let chars = call.get("chars").map(string).transpose()?;
        let is_trimmed = |c: char| chars.map_or(c.is_whitespace(), |chars| chars.contains(c));
        map_text(call, |text| text.trim_matches(is_trimmed).to_owned())
    }),
    Builtin("replace", "old new count", replace),
    Builtin("split", "sep maxsplit", split),
    Builtin("lines", "", |call| call.charge_new_items(list(string(call.input)?.lines()))),
    Builtin("center", "width", |call| Ok(inherit_markup(call.input, pad(call)?))),
    Builtin("indent", "width first blank", indent),
    Builtin("truncate", "length killwords end leeway", truncate),
    Builtin("wordwrap", "width break_long_words wrapstring break_on_hyphens", |call| {
        let mut wrapped = Vec::new();
        for paragraph in lines(string(call.input)?, false) {
            wrapped.extend(wrap(call, paragraph)?);
        }
        join(&wrapped, call.string_or("wrapstring", "\n")?)
    }),
    Builtin("urlsplit", "query", url_part),
    Builtin("wordcount", "", |call| {
        let text = call.text()?;
        let words = text.split(|c: char| !c.is_alphanumeric() && c != '_');
        Ok(words.filter(|word| !word.is_empty()).count().into())
    }),
    Builtin("format", "* **", |call| {
        if call.rest.named.is_empty() {
            return printf(&call.text()?, &call.rest.positional);
        }
        printf(&call.text()?, &[dict(call.rest.members())?])
    }),
    Builtin("safe", "", |call| Ok(Value::from_safe_string(call.text()?))),
    Builtin("escape e", "", |call| Ok(Value::from_safe_string(escaped(call.input)?))),
    Builtin("forceescape", "", |call| Ok(Value::from_safe_string(escaped(&call.text()?.into())?))),
    Builtin("comment", "style decoration beginning end prefix postfix prefix_count postfix_count", comment),
    Builtin("basename", "", |call| Ok(split_path(string(call.input)?).1.into())),
    Builtin("dirname", "", |call| {
        let (directory, _) = split_path(string(call.input)?);
        let trimmed = directory.trim_end_matches('/');
        Ok(if trimmed.is_empty() { directory } else { trimmed }.into())
    }),
    Builtin("splitext", "", |call| {
        let path = string(call.input)?;
        let name = split_path(path).1.trim_start_matches('.');
        let extension_length = name.rfind('.').map_or(0, |at| name.len() - at);
        let (stem, extension) = path.split_at(path.len() - extension_length);
        call.charge_new_items(tuple([stem, extension]))
    }),
    Builtin("path_join", "", |call| {
        if call.input.as_str().is_some() {
            return Ok(call.input.clone());
        }
        let path: JinjaResult<std::path::PathBuf> = call.items()?.iter().map(string).collect();
        Ok(path?.to_string_lossy().into())
    }),
];

fn map_text(call: &Call<'_>, change: impl Fn(&str) -> String) -> JinjaResult {
    Ok(inherit_markup(call.input, change(&call.text()?).into()))
}

fn split_path(path: &str) -> (&str, &str) {
    path.split_at(path.rfind('/').map_or(0, |at| at + 1))
}

pub(crate) fn title(text: &str, ends_word: fn(char) -> bool) -> Value {
    let mut out = String::new();
    for word in text.split_inclusive(ends_word) {
        let mut chars = word.chars();
        out.extend(chars.next().into_iter().flat_map(char::to_uppercase));
        out.push_str(&chars.as_str().to_lowercase());
    }
    out.into()
}

pub(crate) fn replace(call: &Call<'_>) -> JinjaResult {
    let input = call.text()?;
    let old = text(call.required_argument("old")?)?;
    let new = text(call.required_argument("new")?)?;
    let count = call.limit("count")?;

    check_output_size(input.matches(&old).take(count).count().saturating_mul(new.len()))?;
    Ok(input.replacen(&old, &new, count).into())
}

pub(crate) fn join(parts: &[Value], separator: &str) -> JinjaResult {
    let mut out = String::new();
    for (at, part) in parts.iter().enumerate() {
        if at > 0 {
            out.push_str(separator);
        }
        out.push_str(&text(part)?);
        check_output_size(out.len())?;
    }
    Ok(out.into())
}

/// Returns a function that gives the separator on each call but the first.
pub(super) fn joiner(call: &Call<'_>) -> JinjaResult {
    let separator = Value::from(call.string_or("sep", ", ")?);
    let is_used = AtomicBool::new(false);
    Ok(Value::from_function(move || {
        if is_used.swap(true, Ordering::Relaxed) { separator.clone() } else { Value::UNDEFINED }
    }))
}

pub(crate) fn split(call: &Call<'_>) -> JinjaResult {
    let text = string(call.input)?;
    let max_parts = call.limit("maxsplit")?.saturating_add(1);
    let from_end = call.name == "rsplit";
    let mut parts: Vec<&str> = match call.get("sep").map(string).transpose()? {
        Some("") => return Err(template_error("the separator is empty")),
        Some(separator) if from_end => text.rsplitn(max_parts, separator).collect(),
        Some(separator) => text.splitn(max_parts, separator).collect(),
        None => words(text, max_parts, from_end),
    };

    if from_end {
        parts.reverse();
    }
    call.charge_new_items(list(parts))
}

fn words(mut rest: &str, max_parts: usize, from_end: bool) -> Vec<&str> {
    let mut words = Vec::new();
    loop {
        rest = if from_end { rest.trim_end() } else { rest.trim_start() };
        if rest.is_empty() {
            return words;
        }

        let split = if words.len() + 1 == max_parts {
            None
        } else if from_end {
            rest.rsplit_once(char::is_whitespace).map(|(others, word)| (word, others))
        } else {
            rest.split_once(char::is_whitespace)
        };
        let (word, others) = split.unwrap_or((rest, ""));
        words.push(word);
        rest = others;
    }
}

/// Python's `splitlines`.
pub(crate) fn lines(mut rest: &str, keeps_ends: bool) -> Vec<&str> {
    let is_break = |c| matches!(c, '\n'..='\r' | '\x1c'..='\x1e' | '\u{85}' | '\u{2028}' | '\u{2029}');
    let mut lines = Vec::new();
    while !rest.is_empty() {
        let (line, after) = rest.split_at(rest.find(is_break).unwrap_or(rest.len()));
        let next = after.strip_prefix("\r\n").or_else(|| after.strip_prefix(is_break)).unwrap_or_default();
        lines.push(if keeps_ends { rest.split_at(rest.len() - next.len()).0 } else { line });
        rest = next;
    }
    lines
}

pub(crate) fn partition(call: &Call<'_>) -> JinjaResult {
    let text = string(call.input)?;
    let separator = string(call.required_argument("sep")?)?;
    let with_separator = |(before, after)| [before, separator, after];
    call.charge_new_items(tuple(match call.name {
        _ if separator.is_empty() => return Err(template_error("the separator is empty")),
        "partition" => text.split_once(separator).map_or([text, "", ""], with_separator),
        _ => text.rsplit_once(separator).map_or(["", "", text], with_separator),
    }))
}

pub(crate) fn pad(call: &Call<'_>) -> JinjaResult {
    let text = call.text()?;
    let width = call.size_or("width", 80)?;
    let padding = width.saturating_sub(text.chars().count());
    let fill = call.string_or("fillchar", " ")?;
    if fill.chars().count() != 1 {
        return Err(call.unsupported("fillchar"));
    }

    let left = match call.name {
        "zfill" => {
            let (sign, digits) =
                if text.starts_with(['+', '-']) { text.split_at(1) } else { ("", text.as_str()) };
            return Ok([sign, &"0".repeat(padding), digits].concat().into());
        }
        "ljust" => 0,
        "rjust" => padding,
        // Python's `center` puts an odd remainder on the left if the width is odd.
        _ if width % 2 == 1 => padding.div_ceil(2),
        _ => padding / 2,
    };
    Ok([fill.repeat(left), text, fill.repeat(padding - left)].concat().into())
}

fn indent(call: &Call<'_>) -> JinjaResult {
    let prefix = match call.get("width").and_then(Value::as_str) {
        Some(prefix) => prefix.to_owned(),
        None => " ".repeat(call.size_or("width", 4)?),
    };
    let first = if call.flag("first") { prefix.as_str() } else { "" };

    // As in Jinja, the added line break keeps `lines` from dropping one at the end of the input.
    let ended = format!("{}\n", string(call.input)?);
    let mut out = first.to_owned();
    for (at, line) in lines(&ended, false).into_iter().enumerate() {
        if at > 0 {
            out.push('\n');
            if !line.is_empty() || call.flag("blank") {
                out.push_str(&prefix);
            }
        }
        out.push_str(line);
        check_output_size(out.len())?;
    }

    Ok(inherit_markup(call.input, record_encoding(call, call.input, &out, None, [first, ""])?))
}

fn truncate(call: &Call<'_>) -> JinjaResult {
    let text = string(call.input)?;
    let length = call.size_or("length", 255)?;
    let end = call.string_or("end", "...")?;
    let kept = length.checked_sub(end.chars().count()).ok_or_else(|| call.unsupported("length"))?;
    if text.chars().count() <= length + call.size_or("leeway", 5)? {
        return Ok(call.input.clone());
    }

    let mut start: String = text.chars().take(kept).collect();
    if !call.flag("killwords") {
        start.truncate(start.rfind(' ').unwrap_or(start.len()));
    }
    Ok((start + end).into())
}

/// Breaks lines between words, and refuses where Python might break inside of one.
fn wrap(call: &Call<'_>, paragraph: &str) -> JinjaResult<Vec<Value>> {
    let width = call.size_or("width", 79)?;
    let breaks_words = call.value_or("break_long_words", true).is_true();
    let breaks_hyphens = call.value_or("break_on_hyphens", true).is_true();

    let mut lines = Vec::new();
    let mut line = String::new();
    let mut line_length = 0;
    for piece in paragraph.split_inclusive([' ', '\t']) {
        let word = piece.trim_ascii_end();
        let length = word.chars().count();
        if length > 0 && line_length + length > width {
            let might_split = (breaks_words && length > width) || (breaks_hyphens && word.contains('-'));
            if might_split {
                return Err(template_error(
                    "`wordwrap` cannot split a word: set `break_long_words` and `break_on_hyphens` to false",
                ));
            }
            if !line.trim_ascii_end().is_empty() {
                lines.push(Value::from(line.trim_ascii_end()));
            }
            line.clear();
            line_length = 0;
        }
        line.push_str(piece);
        line_length += piece.chars().count();
    }

    lines.push(Value::from(line.trim_ascii_end()));
    Ok(lines)
}

/// A parser of URLs would normalize the parts. Python gives them as they are written.
fn url_part(call: &Call<'_>) -> JinjaResult {
    let url = string(call.input)?;
    let (url, fragment) = url.split_once('#').unwrap_or((url, ""));
    let (url, query) = url.split_once('?').unwrap_or((url, ""));
    let (scheme, rest) =
        url.split_once("://").ok_or_else(|| template_error("`urlsplit` needs a URL with a scheme"))?;
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let address = authority.rsplit('@').next().unwrap_or_default();
    let (host, port) =
        address.rsplit_once(':').filter(|(_, port)| !port.contains(']')).unwrap_or((address, ""));

    Ok(match call.string_or("query", "")? {
        "scheme" => scheme.to_lowercase().into(),
        "netloc" => authority.into(),
        "hostname" if host.is_empty() => ().into(),
        "hostname" => host.trim_matches(['[', ']']).to_lowercase().into(),
        "port" if port.is_empty() => ().into(),
        "port" => port.parse::<u16>().map_err(|_| template_error("the port of the URL is invalid"))?.into(),
        "path" => path.into(),
        "query" => query.into(),
        "fragment" => fragment.into(),
        _ => return Err(call.unsupported("query")),
    })
}

/// Turns a text into a comment: a `beginning` line, `prefix` lines, each line of the text behind the
/// `decoration`, `postfix` lines, and an `end` line.
fn comment(call: &Call<'_>) -> JinjaResult {
    let [beginning, decoration, end] = match call.string_or("style", "plain")? {
        "plain" => ["", "# ", ""],
        "erlang" => ["", "% ", ""],
        "c" => ["", "// ", ""],
        "cblock" => ["/*", " * ", " */"],
        "xml" => ["<!--", " - ", "-->"],
        _ => return Err(call.unsupported("style")),
    };
    let decoration = call.string_or("decoration", decoration)?;
    let bare = decoration.trim_end();

    let text = string(call.input)?;
    check_output_size(text.lines().count().saturating_mul(decoration.len()))?;
    check_size((call.size_or("prefix_count", 1)? + call.size_or("postfix_count", 1)?) * ITEM_SIZE)?;
    let body = format!("{decoration}{}", text.replace('\n', &format!("\n{decoration}")));

    let mut lines: Vec<Value> = Vec::new();
    let mut add = |line: &str, count: usize| lines.extend(std::iter::repeat_n(line.into(), count));
    let beginning = call.string_or("beginning", beginning)?;
    if !beginning.is_empty() {
        add(beginning, 1);
    }
    match call.string_or("prefix", bare)? {
        "" => {}
        "\n" => add("", call.size_or("prefix_count", 1)?),
        prefix => add(prefix, call.size_or("prefix_count", 1)?),
    }
    add(&body.replace(&format!("{decoration}\n"), &format!("{bare}\n")), 1);
    add(call.string_or("postfix", bare)?, call.size_or("postfix_count", 1)?);
    let end = call.string_or("end", end)?;
    if !end.is_empty() {
        add(end, 1);
    }

    let written = join(&lines, "\n")?;
    // `record_encoding` needs the text around the input. `body` isn't found if its empty lines were trimmed above.
    match string(&written)?.split_once(&body) {
        Some((before, after)) => record_encoding(
            call,
            call.input,
            string(&written)?,
            None,
            [&format!("{before}{decoration}"), after],
        ),
        None => Ok(written.clone()),
    }
}
