//! Type expressions such as `list(string)`, with which a provider program declares the inputs (attributes)
//! and outputs of its actions, and their parser.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use crate::text::escape_bounded;

/// The type of an attribute, of outputs, or of a part of either.
///
/// The printed form is canonical: without white space, and with fields sorted by name.
///
/// ```
/// use quartermaster_kit::provider::Type;
/// let ty: Type = "object({ status = number, body: string,\n headers = optional(map(string)) })".parse().unwrap();
/// assert_eq!(ty.to_string(), "object({body=string,headers=optional(map(string)),status=number})");
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub enum Type {
    /// `string`: text. Numbers and bools are converted to it.
    String,
    /// `number`: integers and decimals of any size.
    Number,
    /// `bool`: the strings `true`, `false`, `1` and `0` are converted to it.
    Bool,
    /// `any`: any JSON value.
    #[default]
    Any,
    /// `list(T)`: keeps its order.
    List(Box<Type>),
    /// `set(T)`: sorted, without duplicates.
    Set(Box<Type>),
    /// `map(T)`: any keys, with values of the same type.
    Map(Box<Type>),
    /// `tuple([T, …])`: a fixed number of values, each with its own type.
    Tuple(Vec<Type>),
    /// `object({name=T, …})`: exactly these fields.
    Object(BTreeMap<String, Field>),
}

/// The declaration of one member of a [`Type::Object`].
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Field {
    /// The member's type, without the `optional(…)` around it.
    pub ty: Type,
    /// `optional(T)`: the field can be omitted and is `null` then.
    pub optional: bool,
}

impl Type {
    /// The outermost part of a type, for messages.
    pub const fn noun(&self) -> &'static str {
        match self {
            Self::String => "string",
            Self::Number => "number",
            Self::Bool => "bool",
            Self::Any => "value",
            Self::List(_) => "list",
            Self::Set(_) => "set",
            Self::Map(_) => "map",
            Self::Tuple(_) => "tuple",
            Self::Object(_) => "object",
        }
    }
}

impl FromStr for Type {
    type Err = TypeError;

    /// Parses a type expression. Errors contain the column.
    fn from_str(text: &str) -> Result<Self, TypeError> {
        let mut parser = TypeParser { text, at: 0 };
        let ty = parser.ty(1)?;
        parser.skip_space();
        if parser.rest().is_empty() { Ok(ty) } else { parser.fail("unexpected text after the type") }
    }
}

impl fmt::Display for Type {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => out.write_str("any"),
            Self::String | Self::Number | Self::Bool => out.write_str(self.noun()),
            Self::List(item) | Self::Set(item) | Self::Map(item) => write!(out, "{}({item})", self.noun()),
            Self::Tuple(items) => {
                let items: Vec<_> = items.iter().map(Self::to_string).collect();
                write!(out, "tuple([{}])", items.join(","))
            }
            Self::Object(fields) => {
                let fields = fields.iter().map(|(name, Field { ty, optional })| {
                    if *optional { format!("{name}=optional({ty})") } else { format!("{name}={ty}") }
                });
                write!(out, "object({{{}}})", fields.collect::<Vec<_>>().join(","))
            }
        }
    }
}

/// Maximum length of the name of an action or attribute, in bytes.
pub const MAX_NAME: usize = 255;
/// Maximum nesting of a type.
// limit: a provider's schema: {} levels in a type
pub const MAX_TYPE_DEPTH: usize = 64;
/// Maximum length of a name in errors, in characters.
const MAX_SHOWN: usize = 40;

/// Why a type expression is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message} at column {column}")]
pub struct TypeError {
    /// In characters, from 1. A line break counts as one character.
    pub column: usize,
    /// What is wrong there, such as `a type is missing`.
    pub message: String,
}

/// Whether `text` is a valid name of an action, attribute or field: a letter or `_`, followed by letters,
/// digits, `_` and `-`.
pub fn is_name(text: &str) -> bool {
    text.len() <= MAX_NAME && text.starts_with(is_name_start) && text.chars().all(is_name_part)
}

/// Whether a character is allowed inside a name. [`is_name_start`] is for the first character.
fn is_name_part(character: char) -> bool {
    character.is_alphanumeric() || matches!(character, '_' | '-')
}

fn is_name_start(character: char) -> bool {
    character.is_alphabetic() || character == '_'
}

struct TypeParser<'a> {
    text: &'a str,
    at: usize,
}

impl<'a> TypeParser<'a> {
    fn rest(&self) -> &'a str {
        self.text.get(self.at..).unwrap_or_default()
    }

    fn fail<T>(&self, message: impl Into<String>) -> Result<T, TypeError> {
        self.fail_at(self.at, message)
    }

    fn fail_at<T>(&self, at: usize, message: impl Into<String>) -> Result<T, TypeError> {
        let column = self.text.get(..at).unwrap_or_default().chars().count() + 1;
        Err(TypeError { column, message: message.into() })
    }

    /// Returns whether the white space contained a line break.
    fn skip_space(&mut self) -> bool {
        let rest = self.rest();
        let length =
            rest.find(|character| !matches!(character, ' ' | '\t' | '\r' | '\n')).unwrap_or(rest.len());
        self.at += length;
        rest.get(..length).is_some_and(|blanks| blanks.contains('\n'))
    }

    fn accept(&mut self, token: char) -> bool {
        self.skip_space();
        let found = self.rest().starts_with(token);
        if found {
            self.at += token.len_utf8();
        }
        found
    }

    fn require(&mut self, token: char) -> Result<(), TypeError> {
        if self.accept(token) { Ok(()) } else { self.fail(format!("`{token}` is missing")) }
    }

    fn name(&mut self) -> Option<&'a str> {
        self.skip_space();
        let rest = self.rest();
        let end = rest.find(|character| !is_name_part(character)).unwrap_or(rest.len());
        let name = rest.get(..end).filter(|name| name.starts_with(is_name_start))?;
        self.at += end;
        Some(name)
    }

    fn ty(&mut self, depth: usize) -> Result<Type, TypeError> {
        if depth > MAX_TYPE_DEPTH {
            return self.fail(format!("the type is nested deeper than {MAX_TYPE_DEPTH} levels"));
        }

        self.skip_space();
        let start = self.at;
        let Some(word) = self.name() else { return self.fail("a type is missing") };
        match word {
            "string" => Ok(Type::String),
            "number" => Ok(Type::Number),
            "bool" => Ok(Type::Bool),
            "any" => Ok(Type::Any),
            "list" => self.element_type(depth).map(Type::List),
            "set" => self.element_type(depth).map(Type::Set),
            "map" => self.element_type(depth).map(Type::Map),
            "tuple" => self.tuple(depth),
            "object" => self.object(depth),
            "optional" => self.fail_at(start, "`optional` is only allowed for fields of an object"),
            word => self.fail_at(start, format!("unknown type `{}`", escape_bounded(word, MAX_SHOWN))),
        }
    }

    /// Parses `(T)`.
    fn element_type(&mut self, depth: usize) -> Result<Box<Type>, TypeError> {
        self.require('(')?;
        let ty = self.ty(depth + 1)?;
        self.require(')')?;
        Ok(Box::new(ty))
    }

    fn tuple(&mut self, depth: usize) -> Result<Type, TypeError> {
        let mut items = Vec::new();
        self.require('(')?;
        self.require('[')?;

        while !self.accept(']') {
            items.push(self.ty(depth + 1)?);
            if !self.accept(',') {
                self.require(']')?;
                break;
            }
        }

        self.require(')')?;
        Ok(Type::Tuple(items))
    }

    fn object(&mut self, depth: usize) -> Result<Type, TypeError> {
        let mut fields = BTreeMap::new();
        self.require('(')?;
        self.require('{')?;

        while !self.accept('}') {
            let start = self.at;
            let Some(name) = self.name() else { return self.fail("a field name is missing") };
            if !self.accept('=') && !self.accept(':') {
                return self.fail("`=` is missing");
            }

            let field = self.field(depth)?;
            if fields.insert(name.to_owned(), field).is_some() {
                let message = format!("field `{}` is declared twice", escape_bounded(name, MAX_SHOWN));
                return self.fail_at(start, message);
            }

            // Fields are separated by a comma, a line break, or both.
            let line_ended = self.skip_space();
            if !self.accept(',') && !line_ended {
                if self.accept('}') {
                    break;
                }
                return self.fail("`,` or `}` is missing");
            }
        }

        self.require(')')?;
        Ok(Type::Object(fields))
    }

    fn field(&mut self, depth: usize) -> Result<Field, TypeError> {
        let start = self.at;
        if self.name() == Some("optional") {
            let ty = *self.element_type(depth)?;
            return Ok(Field { ty, optional: true });
        }
        self.at = start;
        Ok(Field { ty: self.ty(depth + 1)?, optional: false })
    }
}
