//! Lists the settings of a text in any format, to check that a value or an edit changes no others.
//!
//! Callers compare the lists of two texts. What is dangerous without being a setting, such as an unclosed
//! quote, is listed under a pseudo-key, so that the same comparison finds it.

use quartermaster_mesh_proto::plan::Format;

use super::edit::Syntax as _;
use super::ini::{DIALECTS, EXPANSION, IniSyntax, may_be_header};
use super::json::JsonSyntax;
use super::node::{NodeBody, TextNode};
use super::toml::{TomlSyntax, has_toml_1_1_escapes};
use super::{ManagedError, MergeInput, fragment_text, yaml};

/// Pseudo-key for effects of a line beyond its own setting.
const SIDE_EFFECTS: &str = "(side effects)";
/// All characters that some program treats as a line end. The list is that of Python's `splitlines`.
const LINE_ENDS: [char; 10] =
    ['\n', '\r', '\u{b}', '\u{c}', '\u{1c}', '\u{1d}', '\u{1e}', '\u{85}', '\u{2028}', '\u{2029}'];

/// A value and its path.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Setting {
    /// Sections, keys and list indexes, outermost first.
    pub path: Vec<String>,
    /// What the program reads.
    pub value: String,
    /// False for numbers, booleans, null and empty containers.
    pub is_text: bool,
}

/// Lists the leaves of a tree, including empty maps and lists.
pub(super) fn flatten(root: &TextNode) -> Vec<Setting> {
    fn walk(node: &TextNode, path: &mut Vec<String>, found: &mut Vec<Setting>) {
        for (at, child) in node.children().iter().enumerate() {
            path.push(if node.is_map() { child.id.clone() } else { at.to_string() });
            walk(child, path, found);
            path.pop();
        }

        let value = match &node.body {
            NodeBody::Text(text) | NodeBody::Literal(text) => text,
            NodeBody::Map(members) if members.is_empty() => "{}",
            NodeBody::List(items) if items.is_empty() => "[]",
            _ => return,
        };
        found.push(Setting {
            path: path.clone(),
            value: value.to_owned(),
            is_text: matches!(node.body, NodeBody::Text(_)),
        });
    }

    let mut found = Vec::new();
    walk(root, &mut Vec::new(), &mut found);
    found
}

/// The settings of a rendered text, in order.
///
/// # Errors
/// [`ManagedError`] if the text is invalid in this format.
pub fn settings(format: Format, text: &[u8]) -> Result<Vec<Setting>, ManagedError> {
    let text = &fragment_text(format, text)?;
    let input = MergeInput::Fragment;
    let effect = |value: String| Setting { path: vec![SIDE_EFFECTS.to_owned()], value, is_text: false };
    let mut effects = Vec::new();

    let root = match format {
        // Blocks have no known syntax, so each line counts as a setting.
        Format::Block => {
            effects.extend(text.split(LINE_ENDS).map(|line| side_effects(line, true)));
            let lines =
                text.split(LINE_ENDS).map(|line| TextNode::inline(0..0, NodeBody::Text(line.to_owned())));
            TextNode { body: NodeBody::List(lines.collect()), ..TextNode::default() }
        }
        Format::Json => JsonSyntax.read(input, text)?,
        Format::Toml => {
            let root = TomlSyntax.read(input, text)?;
            // Many programs reject a whole file for the escapes `\e` and `\x` of TOML 1.1.
            effects.push(has_toml_1_1_escapes(text, &root).to_string());
            root
        }
        Format::Yaml => {
            TextNode { body: NodeBody::List(yaml::documents(input, text)?), ..TextNode::default() }
        }
        _ => IniSyntax::for_format(format).read(input, text)?,
    };

    let mut found = flatten(&root);
    if format == Format::Ini {
        // The dialect isn't named, so a shell may read the file, but a shell's file has no sections.
        let mut has_section = false;
        for line in text.split(LINE_ENDS) {
            has_section |=
                may_be_header(line.trim()) || line.starts_with('[') && line.trim_end().ends_with(']');
            effects.push(side_effects(line, !has_section) + &extra_closing_brackets(line));
        }
    } else if format == Format::Env {
        // A value must not add something that the shell would expand, such as `$HOME`.
        let expansions: usize = found.iter().map(|setting| setting.value.matches(EXPANSION).count()).sum();
        effects.push(expansions.to_string());
    }

    found.extend(effects.into_iter().map(effect));
    Ok(found)
}

/// The settings of a text of plain `ini` in each dialect that can read it.
pub(crate) fn guessed_settings(text: &[u8]) -> Vec<(Format, Vec<Setting>)> {
    let text = fragment_text(Format::Ini, text).unwrap_or_default();
    let read = |format| {
        let root = IniSyntax::for_guessed_dialect(format).read(MergeInput::Fragment, &text).ok()?;
        Some((format, flatten(&root)))
    };
    DIALECTS.iter().filter_map(|dialect| read(dialect.format)).collect()
}

/// The closing brackets of a header after its first one. Some programs read `[a][b]` as two headers.
fn extra_closing_brackets(line: &str) -> String {
    if !may_be_header(line.trim()) {
        return String::new();
    }

    let unquoted: String = line.replace("\\\"", "").split('"').step_by(2).collect();
    let rest = unquoted.split_once(']').map_or("", |(_, rest)| rest);
    if rest.trim_start().starts_with(['#', ';']) { String::new() } else { rest.matches(']').collect() }
}

/// Returns the characters of a line that may affect more than its own setting.
///
/// These are a backslash at the end and an unclosed quote, which continue in the next line, and shell
/// metacharacters after `NAME=`. In a shell assignment a quote can start anywhere, otherwise only at the
/// start of a word.
fn side_effects(line: &str, may_be_shell: bool) -> String {
    let is_blank = |c: char| c.is_ascii_whitespace();
    let assigned = line
        .split_once('=')
        .filter(|(name, value)| may_be_shell && !name.ends_with(is_blank) && !value.starts_with(is_blank));

    let mut open = None;
    let mut is_word_start = true;
    let mut is_escaped = false;
    let mut effects = String::new();
    for c in assigned.map_or(line, |(_, value)| value).trim_end().chars() {
        if is_escaped {
            is_escaped = false;
        } else {
            match (open, c) {
                (Some(quote), _) if quote == c => open = None,
                (None, '"' | '\'') if assigned.is_some() || is_word_start => open = Some(c),
                (None, ';' | '&' | '|' | '<' | '>' | '(' | ')' | ' ' | '\t')
                | (None | Some('"'), '$' | '`')
                    if assigned.is_some() =>
                {
                    effects.push(c);
                }
                _ => is_escaped = c == '\\' && open != Some('\''),
            }
        }
        is_word_start = is_blank(c) || matches!(c, '=' | '"' | '\'');
    }

    if is_escaped {
        effects.push('\\');
    }
    effects.extend(open);
    effects
}
