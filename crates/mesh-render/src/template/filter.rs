//! Filters, which convert a value for the format of a file.
//!
//! A placeholder names them after its value, as in `${secret:password|json}`. Most filters quote and escape
//! the value, so that the program which reads the file gets exactly the original.
//!
//! Most formats are dialects of INI: `Python` is that of configparser, `Php` that of php.ini, `Properties`
//! that of Java, and `Env` has the assignments of a shell.

use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quartermaster_mesh_proto::plan::Format;

use crate::encoding::{Encoding, lossless};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValueFilter {
    /// A string of this format, with its quotes if it has any. In JSON and YAML, a stored value that is not a
    /// string stays JSON.
    Quote(Format),
    Base64,
    /// Percent-encodes all but letters, digits and `-._~`.
    Urlencode,
    /// A value of one line without the line breaks at its end. Other values are unchanged.
    Chomp,
    /// The unchanged value, which must be a single line.
    Line,
    /// The unchanged value, which is meant as syntax of the file. This turns off the check that a secret in
    /// the rendered file is parsed as exactly its own text.
    Raw,
}

/// Why a filter rejects a value. It never contains the value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FilterError {
    #[error("the value is not UTF-8")]
    NotText,
    /// `line` allows no CR, LF or NUL, the dialects of INI no NUL.
    #[error("the value contains a character that is not allowed here (CR, LF or NUL)")]
    Forbidden,
}

impl ValueFilter {
    /// Each filter with its name in templates.
    pub fn all() -> impl Iterator<Item = (&'static str, Self)> {
        // Arbitrary lines (`Block`) and INI of an unnamed dialect have no known way to quote.
        let formats = Format::ALL.into_iter().filter(|format| !matches!(format, Format::Block | Format::Ini));
        let others = [
            ("shell", Self::Quote(Format::Env)),
            ("base64", Self::Base64),
            ("urlencode", Self::Urlencode),
            ("chomp", Self::Chomp),
            ("line", Self::Line),
            ("raw", Self::Raw),
        ];
        formats.map(|format| (format.name(), Self::Quote(format))).chain(others)
    }

    pub fn parse(word: &str) -> Option<Self> {
        Self::all().find(|(name, _)| *name == word).map(|(_, filter)| filter)
    }

    pub(super) const fn quotes(self) -> [&'static str; 2] {
        match self {
            Self::Quote(Format::Env) => ["'"; 2],
            Self::Quote(Format::Python | Format::Properties) => [""; 2],
            Self::Quote(_) => ["\""; 2],
            _ => [""; 2],
        }
    }

    /// Applies the filter. `is_json` says that the value is JSON text of something other than a string.
    pub(super) fn apply(self, value: &[u8], is_json: bool) -> Result<Vec<u8>, FilterError> {
        Ok(match self {
            Self::Quote(Format::Json | Format::Yaml) if is_json => value.to_vec(),
            Self::Quote(format) if format.is_ini() && value.contains(&0) => {
                return Err(FilterError::Forbidden);
            }
            Self::Quote(format) => {
                let allows_any_bytes =
                    matches!(format, Format::Env | Format::Mysql | Format::Php | Format::Git);
                if !allows_any_bytes {
                    std::str::from_utf8(value).map_err(|_| FilterError::NotText)?;
                }

                let [open, close] = self.quotes();
                // `lossless` represents bytes that aren't UTF-8 as characters, and `encode` turns them back.
                Encoding::Bytes.encode(&[open, &escaped(format, &lossless(value)), close].concat())
            }
            Self::Base64 => STANDARD.encode(value).into_bytes(),
            Self::Urlencode => {
                let encoded = |byte: &u8| match byte {
                    b'-' | b'.' | b'_' | b'~' | b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' => vec![*byte],
                    _ => format!("%{byte:02X}").into_bytes(),
                };
                value.iter().flat_map(encoded).collect()
            }
            Self::Line if value.iter().any(|byte| matches!(byte, b'\r' | b'\n' | 0)) => {
                return Err(FilterError::Forbidden);
            }
            Self::Chomp => chomped(value).unwrap_or(value).to_vec(),
            Self::Line | Self::Raw => value.to_vec(),
        })
    }
}

/// Returns the text of a single line that ends with LF or CRLF, as `echo` and editors write it. In a value of
/// several lines, such as PEM, the last line break is meant.
pub fn chomped(value: &[u8]) -> Option<&[u8]> {
    let mut line = value;
    while let Some(rest) = line.strip_suffix(b"\n") {
        line = rest.strip_suffix(b"\r").unwrap_or(rest);
    }

    let is_one_line = !line.contains(&b'\n') && !line.contains(&b'\r');
    (is_one_line && line.len() < value.len()).then_some(line)
}

/// A string that is valid in JSON and YAML.
pub(crate) fn json_string(text: &str) -> String {
    ["\"", &escaped(Format::Json, text), "\""].concat()
}

/// Escapes a text for a string of this format, without adding the quotes.
fn escaped(format: Format, text: &str) -> String {
    let mut out = String::with_capacity(text.len() * 2);
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        let needs_unicode_escape = match format {
            Format::Toml => c.is_ascii_control(),
            // YAML treats some of these as line breaks, and allows the others only as escapes.
            Format::Json | Format::Yaml => {
                c.is_control() || "\u{2028}\u{2029}\u{feff}\u{fffe}\u{ffff}".contains(c)
            }
            Format::Properties => c.is_control() || !c.is_ascii(),
            _ => false,
        };

        match (format, c) {
            (Format::Env, '\'') => out.push_str(r"'\''"),
            // A line only continues the value if it is indented more deeply than the key.
            (Format::Python, '\n') => out.push_str("\n\t\t\t\t\t\t\t\t"),
            (Format::Env | Format::Python, _)
            | (Format::Properties, '"')
            | (Format::Git, '\r')
            | (Format::Php, '\n' | '\r' | '\t') => out.push(c),
            // At the end of a line, PHP would take the quote for the closing one.
            (Format::Php, '"') if matches!(chars.peek(), Some('\n' | '\r')) => out.push_str(r#"\""""#),
            (Format::Systemd, '%') => out.push_str("%%"),
            // At the start of a value, these could be read as part of the separator after the key.
            (Format::Properties, ' ' | '=' | ':') if out.is_empty() => out.extend(['\\', c]),
            (Format::Php, '$') | (_, '"' | '\\') => out.extend(['\\', c]),
            (_, '\n') => out.push_str("\\n"),
            (_, '\r') => out.push_str("\\r"),
            (_, '\t') => out.push_str("\\t"),
            _ if needs_unicode_escape => {
                for unit in c.encode_utf16(&mut [0; 2]) {
                    let _ = write!(out, "\\u{unit:04x}");
                }
            }
            _ => out.push(c),
        }
    }
    out
}
