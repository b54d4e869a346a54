//! Finds the values that a Jinja template computes with. A dummy value for any other value only appears in the
//! output, so it can neither cause an error elsewhere nor change the text around it.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::Path;

use minijinja::machinery::{Token, tokenize};
use minijinja::syntax::SyntaxConfig;
use quartermaster_mesh_proto::Kind;
use quartermaster_mesh_render::archive::Templates;
use quartermaster_mesh_render::template::ValueFilter;

/// Filters that take any text and only change its spelling, besides those of [`ValueFilter`].
const SPELLING_FILTERS: [&str; 10] =
    ["b64encode", "d", "default", "indent", "mandatory", "quote", "string", "to_json", "tojson", "trim"];

/// With these words, what one output computes can affect other lines.
const SIDE_EFFECT_WORDS: [&str; 8] =
    ["append", "extend", "insert", "macro", "pop", "remove", "setdefault", "update"];

/// What a template and those that it includes do with their values, which are named `kind:name`.
#[derive(Debug, Default)]
pub(super) struct Computations {
    /// The values that aren't just printed, each with the lines that may depend on it.
    lines: Vec<(String, RangeInclusive<usize>)>,
    has_side_effects: bool,
    /// Anything may depend on any value: output is captured, or the template has its own delimiters.
    is_opaque: bool,
}

impl Computations {
    pub(super) fn of(name: &str, templates: &Templates) -> Self {
        let mut found = Self::default();
        let mut visited = BTreeSet::from([name]);
        let mut queue = vec![name];

        while let Some(name) = queue.pop() {
            let source = String::from_utf8_lossy(templates.get(name).map_or(&[][..], |bytes| bytes));
            let header = source.lines().next().unwrap_or_default();
            // Ansible's header sets delimiters with options such as `variable_start_string`.
            found.is_opaque |= header.contains("#jinja2:") && header.contains("_string");

            let tokens = tokenize(&source, false, SyntaxConfig::default());
            let tokens = tokens.map(|token| token.map(|(token, span)| (token, usize::from(span.start_line))));
            let Ok((tokens, lines)) = tokens.collect::<Result<(Vec<_>, Vec<_>), _>>() else {
                found.is_opaque = true;
                break;
            };
            found.add(&tokens, &lines);

            // Any string that ends in the name of a template may include it.
            for file in tokens.iter().filter_map(literal).filter_map(|text| Path::new(text).file_name()) {
                let included = templates.keys().filter(|other| Path::new(other).ends_with(file));
                for other in included {
                    if visited.insert(other.as_str()) {
                        queue.push(other.as_str());
                    }
                }
            }
        }
        found
    }

    /// Whether one of these values may decide what happens in a line or, without one, anywhere.
    pub(crate) fn depends_on(&self, values: &BTreeSet<String>, line: Option<usize>) -> bool {
        if self.is_opaque {
            return !values.is_empty();
        }

        let mut computed = self.lines.iter().filter(|(value, _)| values.contains(value));
        computed.any(|(_, lines)| self.has_side_effects || line.is_none_or(|line| lines.contains(&line)))
    }

    /// `lines` has the line of each token.
    fn add(&mut self, tokens: &[Token<'_>], lines: &[usize]) {
        let mut output_start = None;
        for (at, (token, line)) in tokens.iter().zip(lines).enumerate() {
            match token {
                Token::VariableStart => output_start = Some(*line),
                Token::VariableEnd => output_start = None,
                Token::Ident("endset" | "endfilter") => self.is_opaque = true,
                Token::Ident(word) => self.has_side_effects |= SIDE_EFFECT_WORDS.contains(word),
                _ => {}
            }

            let (before, rest) = tokens.split_at(at);
            let Some((value, after)) = reference(rest) else { continue };
            if matches!(before.last(), Some(Token::VariableStart)) && is_only_printed(after) {
                continue;
            }

            // Within `{{ … }}`, a value affects only those lines. In a statement, it may affect all.
            let length = rest.iter().position(|token| matches!(token, Token::VariableEnd));
            let affected_lines = match (output_start, length.and_then(|length| lines.get(at + length))) {
                (Some(first), Some(last)) => first..=*last,
                _ => 0..=usize::MAX,
            };
            self.lines.push((value, affected_lines));
        }
    }
}

fn literal<'t>(token: &'t Token<'_>) -> Option<&'t str> {
    match token {
        Token::Str(text) => Some(text),
        Token::String(text) => Some(text),
        _ => None,
    }
}

/// The value that these tokens begin with, and the tokens after it.
fn reference<'t, 's>(tokens: &'t [Token<'s>]) -> Option<(String, &'t [Token<'s>])> {
    let (kind, name, after) = match tokens {
        [Token::Ident(kind), Token::Dot, Token::Ident(name), after @ ..] => (kind, *name, after),
        [Token::Ident(kind), Token::BracketOpen, name, Token::BracketClose, after @ ..] => {
            (kind, literal(name)?, after)
        }
        _ => return None,
    };
    Kind::from_name(kind)?;
    Some((format!("{kind}:{name}"), after))
}

/// Whether only filters that change the spelling stand between a value and the closing `}}`.
fn is_only_printed(mut rest: &[Token<'_>]) -> bool {
    while let [Token::Pipe, Token::Ident(filter), after @ ..] = rest {
        if !SPELLING_FILTERS.contains(filter) && ValueFilter::parse(filter).is_none() {
            return false;
        }

        rest = after;
        if matches!(rest.first(), Some(Token::ParenOpen)) {
            rest = rest.splitn(2, |token| matches!(token, Token::ParenClose)).nth(1).unwrap_or_default();
        }
    }
    matches!(rest.first(), Some(Token::VariableEnd))
}
