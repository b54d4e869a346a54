//! Gives values the types that they have in Ansible: those of Python's literals for `ini.rs`, and those of YAML 1.1
//! for `tree.rs`. Text that is no valid literal stays text, so nothing here fails.
//!
//! Rules that look a server up in an Ansible inventory should see the same values as a playbook: in YAML,
//! `yes` is true and `010` is 8, and in INI, `[1, 2]` is a list.
//!
//! Every number passes through `json::number`, which keeps it as text if a `Value` would spell it differently.

use quartermaster_common::config::yaml::ansible::Scalar;
use quartermaster_kit::provider::{Members, Value};

use crate::rules::reply::scalar_text;
use crate::rules::table::json;
use crate::rules::table::yaml::as_written;

/// A value with deeper nesting stays text, so that the recursive parser can't overflow the stack.
const MAX_DEPTH: usize = 32;

/// Parses an unquoted YAML scalar.
pub(super) fn parse_yaml_scalar(text: &str) -> Value {
    // The sign is applied here, so that `-.5` is a number too.
    let numeric = split_sign(text);
    let (sign, unsigned) = numeric.as_ref().map_or((1, text), |(sign, digits)| (*sign, digits));

    let value = match Scalar::of(unsigned) {
        Scalar::Bool(flag) => Some(flag.into()),
        Scalar::Integer(number) => Some(json::number(&(number * i128::from(sign)).to_string())),
        Scalar::Float(_) => float(sign, unsigned),
        Scalar::Null | Scalar::Date | Scalar::Unsupported | Scalar::Text => None,
    };
    value.unwrap_or_else(|| as_written(text))
}

fn python_number(text: &str) -> Option<Value> {
    let (sign, digits) = split_sign(text)?;
    if text.ends_with('_') || text.contains("__") {
        return None;
    }

    match digits.to_ascii_lowercase().split_at_checked(2) {
        Some(("0x", digits)) => integer(sign, digits, 16),
        Some(("0o", digits)) => integer(sign, digits, 8),
        Some(("0b", digits)) => integer(sign, digits, 2),
        _ if digits.contains(['.', 'e', 'E']) => float(sign, &digits),
        // Python allows no leading zeros, except in zero itself.
        _ if digits.starts_with('0') && digits.contains(|digit| digit != '0') => None,
        _ => integer(sign, &digits, 10),
    }
}

/// The sign, and the rest without underscores, if the text begins like a number.
fn split_sign(text: &str) -> Option<(i8, String)> {
    let sign = if text.starts_with('-') { -1 } else { 1 };
    let rest = text.strip_prefix(['+', '-']).unwrap_or(text);

    let is_numeric = rest.starts_with(|first: char| first.is_ascii_digit() || first == '.');
    is_numeric.then(|| (sign, rest.replace('_', "")))
}

fn integer(sign: i8, digits: &str, base: u32) -> Option<Value> {
    // `from_str_radix` accepts a sign, but `0x-1` is text for Ansible.
    if digits.starts_with(['+', '-']) {
        return None;
    }

    let number = i128::from_str_radix(digits, base).ok()?.checked_mul(sign.into())?;
    Some(json::number(&number.to_string()))
}

/// Like Python, `Debug` writes `.0` after a whole number.
fn float(sign: i8, digits: &str) -> Option<Value> {
    let number = digits.parse::<f64>().ok()? * f64::from(sign);
    number.is_finite().then(|| json::number(&format!("{number:?}")))
}

/// Parses an INI value. Anything that is not a Python literal stays text.
pub(super) fn parse_python(text: &str) -> Value {
    PythonParser { rest: text }.tuple(None, 0).unwrap_or_else(|| text.into())
}

/// A recursive descent parser. Its methods return `None` if the text is not a literal.
struct PythonParser<'t> {
    rest: &'t str,
}

impl PythonParser<'_> {
    /// Skips this character if it is next. `None` stands for the end of the text, or a comment.
    fn skip_if_next(&mut self, expected: Option<char>) -> bool {
        self.rest = self.rest.trim_start();
        let Some(expected) = expected else { return self.rest.is_empty() || self.rest.starts_with('#') };

        let Some(rest) = self.rest.strip_prefix(expected) else { return false };
        self.rest = rest;
        true
    }

    /// Parses one value up to `end`, or a list if a comma follows it. As in Python, `(1)` is 1, while `(1,)` and `1, 2`
    /// are tuples, which become lists.
    fn tuple(&mut self, end: Option<char>, depth: usize) -> Option<Value> {
        let first = self.value(depth)?;
        if !self.skip_if_next(Some(',')) {
            return self.skip_if_next(end).then_some(first);
        }

        let others = self.separated(end, |parser| parser.value(depth))?;
        Some([first].into_iter().chain(others).collect())
    }

    /// Parses items with commas between them, up to and including `end`.
    fn separated<T>(&mut self, end: Option<char>, item: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let mut items = Vec::new();
        while !self.skip_if_next(end) {
            items.push(item(self)?);
            if !self.skip_if_next(Some(',')) {
                return self.skip_if_next(end).then_some(items);
            }
        }
        Some(items)
    }

    fn value(&mut self, depth: usize) -> Option<Value> {
        if depth > MAX_DEPTH {
            return None;
        }

        if self.skip_if_next(Some('[')) {
            return self.separated(Some(']'), |parser| parser.value(depth + 1)).map(Value::List);
        }
        if self.skip_if_next(Some('(')) {
            return if self.skip_if_next(Some(')')) {
                Some(Value::List(Vec::new()))
            } else {
                self.tuple(Some(')'), depth + 1)
            };
        }
        if self.skip_if_next(Some('{')) {
            let members = self.separated(Some('}'), |parser| parser.member(depth + 1))?;
            return Some(Members::from_iter(members).into());
        }

        let is_word = |next: char| next.is_ascii_alphanumeric() || matches!(next, '.' | '_' | '+' | '-');
        let rest = self.rest.trim_start_matches(is_word);
        let word = self.rest.strip_suffix(rest)?;
        self.rest = rest;

        match word {
            // A string begins with its quote, or with one of these prefixes.
            "" | "u" | "b" | "r" => self.string(word == "r").map(Value::from),
            "True" => Some(true.into()),
            "False" => Some(false.into()),
            "None" => Some(Value::Null),
            _ => python_number(word),
        }
    }

    fn member(&mut self, depth: usize) -> Option<(String, Value)> {
        let name = scalar_text(&self.value(depth)?)?;
        if self.skip_if_next(Some(':')) { Some((name, self.value(depth)?)) } else { None }
    }

    fn next(&mut self) -> Option<char> {
        let mut characters = self.rest.chars();
        let next = characters.next();
        self.rest = characters.as_str();
        next
    }

    /// Strings next to each other are joined.
    fn string(&mut self, is_raw: bool) -> Option<String> {
        let mut text = String::new();
        loop {
            let quote = self.next().filter(|quote| matches!(quote, '"' | '\''))?;
            loop {
                match self.next()? {
                    character if character == quote => break,
                    '\\' if is_raw => text.extend(['\\', self.next()?]),
                    '\\' => text.push(self.escaped()?),
                    character => text.push(character),
                }
            }

            self.rest = self.rest.trim_start();
            if !self.rest.starts_with(['"', '\'']) {
                return Some(text);
            }
        }
    }

    /// Parses what follows a backslash.
    fn escaped(&mut self) -> Option<char> {
        let octal_digits = self.rest.chars().take(3).take_while(|digit| digit.is_digit(8)).count();
        if octal_digits > 0 {
            return self.code_point(octal_digits, 8);
        }

        let before = self.rest;
        match self.next()? {
            'n' => Some('\n'),
            'r' => Some('\r'),
            't' => Some('\t'),
            'a' => Some('\u{7}'),
            'b' => Some('\u{8}'),
            'v' => Some('\u{b}'),
            'f' => Some('\u{c}'),
            'x' => self.code_point(2, 16),
            'u' => self.code_point(4, 16),
            'U' => self.code_point(8, 16),
            character @ ('\\' | '"' | '\'') => Some(character),
            _ => {
                // Python keeps an unknown escape as it is written.
                self.rest = before;
                Some('\\')
            }
        }
    }

    fn code_point(&mut self, length: usize, base: u32) -> Option<char> {
        let (digits, rest) = self.rest.split_at_checked(length)?;
        self.rest = rest;
        char::from_u32(u32::from_str_radix(digits, base).ok()?)
    }
}
