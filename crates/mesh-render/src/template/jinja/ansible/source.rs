//! What Ansible does with the text of a template before Jinja parses it.
//!
//! Templates are parsed by MiniJinja here, so this also rewrites the few spellings that Python's Jinja
//! accepts and MiniJinja rejects or reads differently.

use minijinja::machinery::{Token, tokenize};
use minijinja::syntax::SyntaxConfig;
use quartermaster_kit::text::escape_bounded;

use crate::template::jinja::JinjaError;

pub(super) fn final_newlines(text: &str) -> usize {
    text.len() - text.trim_end_matches('\n').len()
}

/// With Unix line endings, and without the colon that Jinja allows in `{% else: %}`.
pub(super) fn normalized(text: &str, syntax: &SyntaxConfig) -> String {
    let unix = with_ascii_spaces(text.replace("\r\n", "\n").replace('\r', "\n"), syntax);
    let tokens: Vec<_> = tokenize(&unix, false, syntax.clone()).map_while(Result::ok).collect();

    let mut out = unix.clone();
    for pair in tokens.windows(2) {
        if let [(Token::Colon, span), (Token::BlockEnd, _)] = pair {
            out.replace_range(span.start_offset as usize..span.end_offset as usize, " ");
        }
    }
    out
}

/// In a tag, Jinja takes any white space, such as a no-break space. MiniJinja stops there.
fn with_ascii_spaces(mut text: String, syntax: &SyntaxConfig) -> String {
    const MAX_REPLACED: usize = 50;

    for _ in 0..MAX_REPLACED {
        let Some(end) = first_invalid_token(&text, syntax) else { break };
        let rest = text.get(end..).unwrap_or_default().trim_ascii_start();
        if !rest.starts_with(char::is_whitespace) {
            break;
        }

        let (before, _) = text.split_at(text.len() - rest.len());
        text = [before, &rest.replacen(char::is_whitespace, " ", 1)].concat();
    }
    text
}

/// If the tokenizer fails, returns the end of the last token before that.
fn first_invalid_token(text: &str, syntax: &SyntaxConfig) -> Option<usize> {
    let mut end = 0;
    for token in tokenize(text, false, syntax.clone()) {
        let Ok((_, span)) = token else { return Some(end) };
        end = span.end_offset as usize;
    }
    None
}

/// Splits off the options in a first line such as `#jinja2: lstrip_blocks: True`.
pub(super) fn split_header(text: &str) -> Option<(&str, &str)> {
    text.strip_prefix("#jinja2:")?.split_once('\n')
}

/// Ansible's default syntax, changed by the options of a `#jinja2:` line.
pub(super) fn syntax(options: &str) -> Result<SyntaxConfig, JinjaError> {
    let mut builder = SyntaxConfig::builder();
    builder.trim_blocks(true).keep_trailing_newline(false);
    let mut block = ("{%", "%}");
    let mut variable = ("{{", "}}");
    let mut comment = ("{#", "#}");

    for option in options.split(',').map(str::trim).filter(|option| !option.is_empty()) {
        let (name, value) = option.split_once(':').unwrap_or((option, ""));
        let value = value.trim();
        let quoted = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));

        // Ansible before 2.19 takes any text for true, even "false".
        let is_true = value == "True" || matches!(quoted, Some("True" | "true"));
        let is_flag = is_true || value == "False";
        match (name.trim(), quoted) {
            ("trim_blocks", _) if is_flag => _ = builder.trim_blocks(is_true),
            ("lstrip_blocks", _) if is_flag => _ = builder.lstrip_blocks(is_true),
            ("keep_trailing_newline", _) if is_flag => _ = builder.keep_trailing_newline(is_true),
            ("block_start_string", Some(text)) => block.0 = text,
            ("block_end_string", Some(text)) => block.1 = text,
            ("variable_start_string", Some(text)) => variable.0 = text,
            ("variable_end_string", Some(text)) => variable.1 = text,
            ("comment_start_string", Some(text)) => comment.0 = text,
            ("comment_end_string", Some(text)) => comment.1 = text,
            _ => {
                let what = format!("the option `{}` is not supported", escape_bounded(option, 80));
                return Err(JinjaError::new(1, what));
            }
        }
    }

    builder.block_delimiters(block.0.to_owned(), block.1.to_owned());
    builder.variable_delimiters(variable.0.to_owned(), variable.1.to_owned());
    builder.comment_delimiters(comment.0.to_owned(), comment.1.to_owned());
    builder.build().map_err(|error| JinjaError::new(1, error.to_string()))
}

/// Whether the text ends with `{% raw %}` and a line break, which Jinja keeps and MiniJinja drops.
pub(super) fn ends_with_raw_tag(text: &str, syntax: &SyntaxConfig) -> bool {
    let (start, end) = syntax.block_delimiters();
    let tag = text.strip_suffix('\n').and_then(|text| text.strip_suffix(end)?.rsplit_once(start));
    tag.is_some_and(|(_, words)| words.trim_start_matches(['-', '+']).trim() == "raw")
}

/// Finds the escapes that Python and MiniJinja read differently.
pub(super) fn has_incompatible_escape(literal: &str) -> bool {
    let single = literal.replace(r"\\", "");
    [r"\/", r"\a", r"\v", r"\U", r"\N", "\\\n"].iter().any(|escape| single.contains(escape))
}

/// Rewrites the escapes of a string so that MiniJinja reads them as Python does. Returns `None` for `\U` and
/// `\N`.
pub(super) fn with_compatible_escapes(literal: &str) -> Option<String> {
    let mut parts = Vec::new();
    for part in literal.split(r"\\") {
        if part.contains(r"\U") || part.contains(r"\N") {
            return None;
        }
        let part = part.replace(r"\a", r"\x07").replace(r"\v", r"\x0b").replace(r"\/", r"\\/");
        parts.push(part.replace("\\\n", ""));
    }
    Some(parts.join(r"\\"))
}
