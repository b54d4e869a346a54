//! Parses strings with `${…}`. The syntax is a subset of that of HCL templates.

use std::collections::BTreeMap;

use quartermaster_kit::provider::{Number, NumberError, Segment, Value};
use quartermaster_kit::text::escape_bounded;

use super::text::{Piece, dedent, join, push_literal};
use super::{BinaryOperator, REPEATED_NAME, StepFunction, StepReference, StepTemplate};

/// Maximum nesting of values, and of operators. Ensures that no string can overflow the stack.
// limit: an expression of steps or rules: {} levels
const MAX_DEPTH: usize = 100;
/// Maximum length of a name in error messages, in characters.
const MAX_NAME_SHOWN: usize = 40;
/// The operators by precedence, lowest first. An operator that begins with another one must come before it.
const OPERATORS: [&[(&str, BinaryOperator)]; 4] = [
    &[("||", BinaryOperator::Or)],
    &[("&&", BinaryOperator::And)],
    &[("==", BinaryOperator::Equal), ("!=", BinaryOperator::NotEqual)],
    &[
        ("<=", BinaryOperator::LessOrEqual),
        (">=", BinaryOperator::GreaterOrEqual),
        ("<", BinaryOperator::Less),
        (">", BinaryOperator::Greater),
    ],
];

/// Invalid or unsupported syntax. Contains no literals, which may be secret.
#[derive(Debug, thiserror::Error)]
pub(super) enum SyntaxError {
    #[error("a closing quote is missing")]
    UnclosedQuote,
    #[error("`<<` must be followed by a name and a line break")]
    HeredocStart,
    #[error("a backslash must be followed by one of n, r, t, b, f, u, U, \", / and \\")]
    Escape,
    #[error("the comment must end with `*/`")]
    UnclosedComment,
    #[error("an index must be a number or a name in quotes")]
    Index,
    #[error("the index after a function call must be a number")]
    IndexAfterCall,
    #[error("\\u must be followed by the 4 hexadecimal digits of a character, and \\U by 8")]
    CodePoint,
    #[error("the heredoc must end with a line `{0}`")]
    UnclosedHeredoc(String),
    #[error("the expression is nested more than {MAX_DEPTH} levels deep")]
    TooDeep,
    #[error("the operator `{0}` is not supported")]
    Operator(char),
    #[error("the function `{0}` is not supported")]
    Function(String),
    #[error("{usage}")]
    Arguments { usage: &'static str },
    #[error("{REPEATED_NAME}")]
    RepeatedName,
    #[error("there is no `{name}`; known: {known}")]
    UnknownRoot { name: String, known: String },
    #[error("invalid expression: expected {expected} before the end")]
    End { expected: String },
    #[error("invalid expression: expected {expected}, found `{}`", found.escape_default())]
    Unexpected { expected: String, found: char },
    #[error(transparent)]
    Number(#[from] NumberError),
    #[error("the exponent is too large: it adds more than {limit} zeros")]
    Exponent { limit: usize },
}

/// Parses a string. If it consists of a single `${…}`, the result keeps the type of that expression. `roots`
/// are the allowed first names of references.
pub(super) fn parse(text: &str, roots: &[&str]) -> Result<StepTemplate, SyntaxError> {
    Parser { roots, rest: text, depth: 0, line_start: None }.text(TextEnd::Input).map(join)
}

/// What ends a text.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TextEnd<'t> {
    /// The end of a string of the file.
    Input,
    Quote,
    /// A line that begins with this name.
    Heredoc(&'t str),
}

struct Parser<'t> {
    roots: &'t [&'t str],
    rest: &'t str,
    /// The number of values around the current one.
    depth: usize,
    /// The length of `rest` after the latest white space that contained a line break. While `rest` still has
    /// this length, the parser is at the first token of a line.
    line_start: Option<usize>,
}

impl<'t> Parser<'t> {
    /// Parses text with `${…}`, including its end.
    fn text(&mut self, end: TextEnd<'_>) -> Result<Vec<Piece>, SyntaxError> {
        let mut pieces = Vec::new();
        let mut starts_line = true;

        loop {
            if let TextEnd::Heredoc(name) = end
                && std::mem::take(&mut starts_line)
                && let Some(rest) = self.rest.trim_start_matches([' ', '\t']).strip_prefix(name)
                && !rest.starts_with(continues_name)
            {
                self.rest = rest;
                return Ok(pieces);
            }

            if self.take_adjacent("$${") {
                push_literal(&mut pieces, "${");
            } else if self.take_adjacent("%%{") {
                push_literal(&mut pieces, "%{");
            } else if self.take_adjacent("${") {
                let trims_before = self.take_adjacent("~");
                let value = self.expression()?;
                let trims_after = self.take("~");
                self.expect("}")?;
                pieces.push(Piece::Expression { value, trims_before, trims_after });
            } else {
                let character = match (self.next_char(), end) {
                    (None, TextEnd::Input) | (Some('"'), TextEnd::Quote) => return Ok(pieces),
                    (None, TextEnd::Quote) => return Err(SyntaxError::UnclosedQuote),
                    (None, TextEnd::Heredoc(name)) => {
                        return Err(SyntaxError::UnclosedHeredoc(escape_bounded(name, MAX_NAME_SHOWN)));
                    }
                    (Some('\\'), TextEnd::Quote) => self.escaped()?,
                    (Some(character), _) => character,
                };
                starts_line = character == '\n';
                push_literal(&mut pieces, character.encode_utf8(&mut [0; 4]));
            }
        }
    }

    /// Parses a heredoc after its `<<`. The common indentation is removed with and without `-`.
    fn heredoc(&mut self) -> Result<StepTemplate, SyntaxError> {
        self.take_adjacent("-");
        let name = self.take_while(continues_name);
        if name.is_empty() || !(self.take_adjacent("\n") || self.take_adjacent("\r\n")) {
            return Err(SyntaxError::HeredocStart);
        }

        let mut pieces = self.text(TextEnd::Heredoc(name))?;
        dedent(&mut pieces);
        Ok(join(pieces))
    }

    fn next_char(&mut self) -> Option<char> {
        let mut characters = self.rest.chars();
        let next = characters.next();
        self.rest = characters.as_str();
        next
    }

    fn escaped(&mut self) -> Result<char, SyntaxError> {
        match self.next_char() {
            Some('n') => Ok('\n'),
            Some('t') => Ok('\t'),
            Some('r') => Ok('\r'),
            Some('b') => Ok('\u{8}'),
            Some('f') => Ok('\u{c}'),
            Some('u') => self.code_point(4),
            Some('U') => self.code_point(8),
            Some(character @ ('"' | '\\' | '/')) => Ok(character),
            _ => Err(SyntaxError::Escape),
        }
    }

    fn code_point(&mut self, digits: usize) -> Result<char, SyntaxError> {
        let (code, rest) = self.rest.split_at_checked(digits).unwrap_or_default();
        self.rest = rest;
        let code = u32::from_str_radix(code, 16).ok().filter(|_| !code.starts_with('+'));
        code.and_then(char::from_u32).ok_or(SyntaxError::CodePoint)
    }

    fn expression(&mut self) -> Result<StepTemplate, SyntaxError> {
        let condition = self.binary(0)?;
        if !self.take("?") {
            return Ok(condition);
        }

        let value = self.nested(Self::expression)?;
        self.expect(":")?;
        Ok(StepTemplate::Conditional(Box::new([condition, value, self.nested(Self::expression)?])))
    }

    /// Parses operators of this precedence or a higher one.
    fn binary(&mut self, level: usize) -> Result<StepTemplate, SyntaxError> {
        let Some(operators) = OPERATORS.get(level) else { return self.nested(Self::value) };

        let mut left = self.binary(level + 1)?;
        while let Some((_, operator)) = operators.iter().find(|(sign, _)| self.take(sign)) {
            let right = self.binary(level + 1)?;
            left = StepTemplate::Binary(*operator, Box::new([left, right]));
            // A chain of operators is parsed in a loop, but evaluated recursively.
            if depth(&left) > MAX_DEPTH {
                return Err(SyntaxError::TooDeep);
            }
        }

        Ok(left)
    }

    fn nested(
        &mut self,
        parse: fn(&mut Self) -> Result<StepTemplate, SyntaxError>,
    ) -> Result<StepTemplate, SyntaxError> {
        if self.depth == MAX_DEPTH {
            return Err(SyntaxError::TooDeep);
        }

        self.depth += 1;
        let parsed = parse(self);
        self.depth -= 1;
        parsed
    }

    fn value(&mut self) -> Result<StepTemplate, SyntaxError> {
        if self.take("!") {
            return Ok(StepTemplate::Not(Box::new(self.nested(Self::value)?)));
        }

        if self.take("-") {
            let StepTemplate::Literal(Value::Number(number)) = self.nested(Self::value)? else {
                return Err(SyntaxError::Operator('-'));
            };
            let digits = number.as_str();
            return literal_number(
                &digits.strip_prefix('-').map_or_else(|| format!("-{digits}"), str::to_owned),
            );
        }

        if self.take("(") {
            let inner = self.expression()?;
            self.expect(")")?;
            return Ok(inner);
        }

        if self.take("[") {
            return self.items("]").map(StepTemplate::List);
        }
        if self.take("{") {
            return self.object();
        }
        if self.take("\"") {
            return self.text(TextEnd::Quote).map(join);
        }
        if self.take("<<") {
            return self.heredoc();
        }

        if self.peek_digit() { literal_number(self.number()) } else { self.named() }
    }

    /// Takes a number, and letters that are attached to it by mistake.
    fn number(&mut self) -> &'t str {
        let all = self.rest;
        loop {
            let word = self.take_while(|next| next.is_ascii_alphanumeric());
            let has_sign = word.ends_with(['e', 'E']) && (self.take_adjacent("-") || self.take_adjacent("+"));
            // Go on after an exponent's sign or a decimal point. `...` belongs to the call around the number.
            if !has_sign && (self.rest.starts_with("...") || !self.take_adjacent(".")) {
                return all.strip_suffix(self.rest).unwrap_or(all);
            }
        }
    }

    /// Parses an object after its `{`.
    fn object(&mut self) -> Result<StepTemplate, SyntaxError> {
        let (mut members, mut computed) = (BTreeMap::new(), Vec::new());

        while !self.take("}") {
            let name = self.member_name()?;
            if !self.take(":") {
                self.expect("=")?;
            }

            let value = self.expression()?;
            if let StepTemplate::Literal(Value::String(name)) = &name {
                if members.insert(name.to_string(), value).is_some() {
                    return Err(SyntaxError::RepeatedName);
                }
            } else {
                computed.push([name, value]);
            }

            // A line break separates members like a comma.
            if !self.take(",") && self.line_start != Some(self.rest.len()) {
                self.expect("}")?;
                break;
            }
        }

        if computed.is_empty() {
            return Ok(StepTemplate::Object(members));
        }

        computed.extend(members.into_iter().map(|(name, value)| [StepTemplate::Literal(name.into()), value]));
        Ok(StepTemplate::ComputedObject(computed))
    }

    /// Parses the name of an object's member: a single word stands for itself, everything else is an
    /// expression.
    fn member_name(&mut self) -> Result<StepTemplate, SyntaxError> {
        let start = self.rest;
        if let Ok(name) = self.name() {
            self.skip_space();
            if self.rest.starts_with([':', '=']) && !self.rest.starts_with("==") {
                return Ok(StepTemplate::Literal(name.into()));
            }
        }

        self.rest = start;
        self.expression()
    }

    /// Parses a constant, a reference or a call.
    fn named(&mut self) -> Result<StepTemplate, SyntaxError> {
        let name = self.name()?;
        match name {
            "null" => return Ok(StepTemplate::Literal(Value::Null)),
            "true" | "false" => return Ok(StepTemplate::Literal((name == "true").into())),
            _ => {}
        }

        // In an object, a `(` after a reference can begin the name of the next member.
        if !self.roots.contains(&name) && self.take("(") {
            return self.call(name);
        }
        if !self.roots.contains(&name) {
            let name = escape_bounded(name, MAX_NAME_SHOWN);
            return Err(SyntaxError::UnknownRoot { name, known: self.roots.join(", ") });
        }

        let mut path = vec![Segment::Key(name.to_owned())];
        loop {
            self.skip_space();
            if !self.rest.starts_with("...") && self.take(".") {
                path.push(self.member()?);
            } else if self.take("[") {
                path.push(self.index()?);
                self.expect("]")?;
            } else {
                return Ok(StepTemplate::Reference(StepReference { path }));
            }
        }
    }

    /// Parses a call after its `(`, and an index that follows it.
    fn call(&mut self, name: &str) -> Result<StepTemplate, SyntaxError> {
        if name == "try" {
            return self.items(")").map(StepTemplate::Try);
        }
        let Some(function) = StepFunction::named(name) else {
            return Err(SyntaxError::Function(escape_bounded(name, MAX_NAME_SHOWN)));
        };

        let call = function.call(self.items(")")?)?;
        if !self.take("[") {
            return Ok(call);
        }

        let Segment::Index(index) = self.index()? else {
            return Err(SyntaxError::IndexAfterCall);
        };
        self.expect("]")?;
        Ok(StepTemplate::Call(StepFunction::Item(index), vec![call]))
    }

    /// Parses what follows a `.`: a name, or an index as in `list.0`.
    fn member(&mut self) -> Result<Segment, SyntaxError> {
        if !self.peek_digit() {
            return Ok(Segment::Key(self.name()?.to_owned()));
        }
        Ok(Segment::Index(self.take_while(|next| next.is_ascii_digit()).parse().unwrap_or(usize::MAX)))
    }

    fn index(&mut self) -> Result<Segment, SyntaxError> {
        let index = if self.take("\"") {
            match join(self.text(TextEnd::Quote)?) {
                StepTemplate::Literal(Value::String(name)) => Some(Segment::Key(name.to_string())),
                _ => None,
            }
        } else {
            let digits = self.number();
            // A whole number may also be written as `1.0` or `1e2`.
            let index = digits.parse().ok().or_else(|| digits.parse::<Number>().ok()?.normal().parse().ok());
            index.map(Segment::Index)
        };

        index.ok_or(SyntaxError::Index)
    }

    /// Parses expressions with commas between them, up to this end.
    fn items(&mut self, end: &str) -> Result<Vec<StepTemplate>, SyntaxError> {
        let mut items = Vec::new();
        while !self.take(end) {
            items.push(self.expression()?);
            if !self.take(",") {
                // `...` after the last argument is allowed and has no effect.
                if end == ")" {
                    self.take("...");
                }
                self.expect(end)?;
                break;
            }
        }
        Ok(items)
    }

    /// Skips white space and comments.
    fn skip_space(&mut self) {
        let all = self.rest;
        loop {
            self.rest = self.rest.trim_start();
            if self.take_adjacent("#") || self.take_adjacent("//") {
                self.take_while(|next| next != '\n');
            } else if let Some((_, rest)) =
                self.rest.strip_prefix("/*").and_then(|rest| rest.split_once("*/"))
            {
                self.rest = rest;
            } else {
                break;
            }
        }

        if all.strip_suffix(self.rest).is_some_and(|space| space.contains('\n')) {
            self.line_start = Some(self.rest.len());
        }
    }

    /// Skips white space and returns whether a digit comes next.
    fn peek_digit(&mut self) -> bool {
        self.skip_space();
        self.rest.starts_with(|next: char| next.is_ascii_digit())
    }

    /// Skips white space and then this text, if it comes next.
    fn take(&mut self, text: &str) -> bool {
        self.skip_space();
        self.take_adjacent(text)
    }

    /// Skips this text, if it comes next.
    fn take_adjacent(&mut self, text: &str) -> bool {
        let rest = self.rest.strip_prefix(text);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn expect(&mut self, text: &str) -> Result<(), SyntaxError> {
        if self.take(text) { Ok(()) } else { Err(self.unexpected(&format!("`{text}`"))) }
    }

    /// Takes all characters up to the first one that is not accepted.
    fn take_while(&mut self, accept: impl Fn(char) -> bool) -> &'t str {
        let end = self.rest.find(|next| !accept(next)).unwrap_or(self.rest.len());
        let (word, rest) = self.rest.split_at_checked(end).unwrap_or((self.rest, ""));
        self.rest = rest;
        word
    }

    fn name(&mut self) -> Result<&'t str, SyntaxError> {
        self.skip_space();
        if !self.rest.starts_with(|first: char| first.is_alphabetic() || first == '_') {
            return Err(self.unexpected("a value or a name"));
        }

        Ok(self.take_while(continues_name))
    }

    fn unexpected(&self, expected: &str) -> SyntaxError {
        match self.rest.chars().next() {
            Some('/') if self.rest.starts_with("/*") => SyntaxError::UnclosedComment,
            None => SyntaxError::End { expected: expected.to_owned() },
            Some(sign @ ('+' | '-' | '*' | '/' | '%')) => SyntaxError::Operator(sign),
            Some(found) => SyntaxError::Unexpected { expected: expected.to_owned(), found },
        }
    }
}

/// Accepts all visible characters beyond ASCII, because names in many scripts contain marks that aren't
/// letters.
fn continues_name(next: char) -> bool {
    next.is_alphanumeric() || matches!(next, '_' | '-') || !(next.is_ascii() || next.is_whitespace())
}

fn literal_number(text: &str) -> Result<StepTemplate, SyntaxError> {
    /// Enough for every floating-point number.
    // limit: an expression of steps or rules: an exponent may add {} digits
    const MAX_ADDED_DIGITS: usize = 400;

    let number = text.parse::<Number>()?;
    if number.as_str().len() > text.len() + MAX_ADDED_DIGITS {
        return Err(SyntaxError::Exponent { limit: MAX_ADDED_DIGITS });
    }

    Ok(StepTemplate::Literal(number.into()))
}

fn depth(template: &StepTemplate) -> usize {
    1 + template.parts().into_iter().map(depth).max().unwrap_or_default()
}
