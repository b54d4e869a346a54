//! Parses strings with `${…}`.

use quartermaster_proto::provider::{Number, Segment, Value};
use quartermaster_proto::text::escape_bounded;

use super::{BinaryOperator, StepReference, StepTemplate};

/// Allowed first names of a reference.
const ROOTS: [&str; 3] = ["server", "helper", "steps"];
/// Maximum number of values in one string. Limits the nesting, so that no string can overflow the stack.
const MAX_VALUES: usize = 100;
/// Maximum length of a name in error messages, in characters.
const SHOWN: usize = 40;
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

/// Parses a string. If it consists of a single `${…}`, the result keeps the type of that expression.
///
/// # Errors
/// Describes invalid or unsupported syntax. Contains no literals, which may be secret.
pub fn parse(text: &str) -> Result<StepTemplate, String> {
    Parser { rest: text, values: 0 }.text(false)
}

struct Parser<'t> {
    rest: &'t str,
    /// The number of values so far.
    values: usize,
}

impl<'t> Parser<'t> {
    /// Parses text with `${…}`: a whole string of the file, or one in quotes inside an expression, after its opening quote.
    fn text(&mut self, quoted: bool) -> Result<StepTemplate, String> {
        let (mut parts, mut literal) = (Vec::new(), String::new());
        loop {
            if let Some(rest) = self.rest.strip_prefix("$${") {
                literal.push_str("${");
                self.rest = rest;
                continue;
            }
            if let Some(rest) = self.rest.strip_prefix("${") {
                self.rest = rest;
                let part = self.expression()?;
                self.expect("}")?;
                if !literal.is_empty() {
                    parts.push(StepTemplate::Literal(std::mem::take(&mut literal).into()));
                }
                parts.push(part);
                continue;
            }
            match self.next_char() {
                None if quoted => return Err("a quote is missing".to_owned()),
                None => break,
                Some('"') if quoted => break,
                Some('\\') if quoted => literal.push(self.escaped()?),
                Some(character) => literal.push(character),
            }
        }
        if literal.is_empty() && parts.len() == 1 {
            return Ok(parts.remove(0));
        }
        if parts.is_empty() {
            return Ok(StepTemplate::Literal(literal.into()));
        }
        if !literal.is_empty() {
            parts.push(StepTemplate::Literal(literal.into()));
        }
        Ok(StepTemplate::Text(parts))
    }

    fn next_char(&mut self) -> Option<char> {
        let mut characters = self.rest.chars();
        let next = characters.next();
        self.rest = characters.as_str();
        next
    }

    fn escaped(&mut self) -> Result<char, String> {
        match self.next_char() {
            Some('n') => Ok('\n'),
            Some('t') => Ok('\t'),
            Some(character @ ('"' | '\\')) => Ok(character),
            _ => Err("use only \\n, \\t, \\\" and \\\\ after a backslash".to_owned()),
        }
    }

    fn expression(&mut self) -> Result<StepTemplate, String> {
        let condition = self.binary(0)?;
        if !self.take("?") {
            return Ok(condition);
        }
        let value = self.expression()?;
        self.expect(":")?;
        Ok(StepTemplate::Conditional(Box::new([condition, value, self.expression()?])))
    }

    /// Parses operators of this precedence or a higher one.
    fn binary(&mut self, level: usize) -> Result<StepTemplate, String> {
        let Some(operators) = OPERATORS.get(level) else { return self.value() };
        let mut left = self.binary(level + 1)?;
        while let Some((_, operator)) = operators.iter().find(|(sign, _)| self.take(sign)) {
            let right = self.binary(level + 1)?;
            left = StepTemplate::Binary(*operator, Box::new([left, right]));
        }
        Ok(left)
    }

    fn value(&mut self) -> Result<StepTemplate, String> {
        self.values += 1;
        if self.values > MAX_VALUES {
            return Err(format!("it has more than {MAX_VALUES} values"));
        }
        if self.take("!") {
            return Ok(StepTemplate::Not(Box::new(self.value()?)));
        }
        if self.take("(") {
            let inner = self.expression()?;
            self.expect(")")?;
            return Ok(inner);
        }
        if self.take("[") {
            return self.items("]").map(StepTemplate::List);
        }
        if self.take("\"") {
            return self.text(true);
        }
        let sign = if self.take("-") { "-" } else { "" };
        if self.rest.starts_with(|next: char| next.is_ascii_digit()) {
            let digits = self.word(|next| next.is_ascii_alphanumeric() || next == '.');
            let number = format!("{sign}{digits}").parse::<Number>().map_err(|error| error.to_string())?;
            return Ok(StepTemplate::Literal(number.into()));
        }
        if sign.is_empty() { self.named() } else { Err("the operator `-` is not supported".to_owned()) }
    }

    /// Parses a constant, a reference or a call of `try`.
    fn named(&mut self) -> Result<StepTemplate, String> {
        let name = self.name()?;
        match name {
            "null" => return Ok(StepTemplate::Literal(Value::Null)),
            "true" | "false" => return Ok(StepTemplate::Literal((name == "true").into())),
            _ => {}
        }
        if self.take("(") {
            return match name {
                "try" => self.items(")").map(StepTemplate::Try),
                _ => Err(format!("the function `{}` is not supported", escape_bounded(name, SHOWN))),
            };
        }
        if !ROOTS.contains(&name) {
            let name = escape_bounded(name, SHOWN);
            return Err(format!("there is no `{name}`; known: {}", ROOTS.join(", ")));
        }
        let mut path = vec![Segment::Key(name.to_owned())];
        loop {
            if self.take(".") {
                path.push(Segment::Key(self.name()?.to_owned()));
            } else if self.take("[") {
                path.push(self.index()?);
                self.expect("]")?;
            } else {
                return Ok(StepTemplate::Reference(StepReference { path }));
            }
        }
    }

    fn index(&mut self) -> Result<Segment, String> {
        let index = if self.take("\"") {
            match self.text(true)? {
                StepTemplate::Literal(Value::String(name)) => Some(Segment::Key(name.to_string())),
                _ => None,
            }
        } else {
            self.word(|next| next.is_ascii_digit()).parse().ok().map(Segment::Index)
        };
        index.ok_or_else(|| "an index must be a number or a name in quotes".to_owned())
    }

    /// Parses expressions with commas between them, up to this end.
    fn items(&mut self, end: &str) -> Result<Vec<StepTemplate>, String> {
        let mut items = Vec::new();
        while !self.take(end) {
            items.push(self.expression()?);
            if !self.take(",") {
                self.expect(end)?;
                break;
            }
        }
        Ok(items)
    }

    /// Skips white space and then this text, if it comes next.
    fn take(&mut self, text: &str) -> bool {
        self.rest = self.rest.trim_start();
        let rest = self.rest.strip_prefix(text);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn expect(&mut self, text: &str) -> Result<(), String> {
        if self.take(text) { Ok(()) } else { Err(self.unexpected(&format!("`{text}`"))) }
    }

    /// Takes all characters up to the first one that is not accepted.
    fn word(&mut self, accept: impl Fn(char) -> bool) -> &'t str {
        let end = self.rest.find(|next| !accept(next)).unwrap_or(self.rest.len());
        let (word, rest) = self.rest.split_at_checked(end).unwrap_or((self.rest, ""));
        self.rest = rest;
        word
    }

    fn name(&mut self) -> Result<&'t str, String> {
        self.rest = self.rest.trim_start();
        if !self.rest.starts_with(|first: char| first.is_alphabetic() || first == '_') {
            return Err(self.unexpected("a value or a name"));
        }
        Ok(self.word(|next| next.is_alphanumeric() || matches!(next, '_' | '-')))
    }

    fn unexpected(&self, expected: &str) -> String {
        match self.rest.trim_start().chars().next() {
            None => format!("invalid expression: expected {expected} before the end"),
            Some(sign @ ('+' | '-' | '*' | '/' | '%')) => format!("the operator `{sign}` is not supported"),
            Some(found) => {
                format!("invalid expression: expected {expected}, found `{}`", found.escape_default())
            }
        }
    }
}
