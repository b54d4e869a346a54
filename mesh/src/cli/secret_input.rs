//! Reads the values of secrets from standard input and from files, for `vault set` and `apply --secret`.
//!
//! A value is stored byte for byte, except for what `echo` and editors add to text: the newline after a single
//! line, and a byte order mark. An empty value is what a failed command in a pipe leaves, and is refused. So is
//! text in UTF-16, which would put zero bytes into the files.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::PathBuf;

use quartermaster_common::file::decode;
use quartermaster_mesh_proto::vault::{MAX_VALUE, SecretName};
use quartermaster_mesh_render::template::chomped;
use zeroize::Zeroizing;

use crate::error::MeshError;
use crate::vault::{SecretError, SecretValue};

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// What to remove from the values that a command reads.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub struct TrimArgs {
    /// Remove spaces and line breaks from the start and end of each secret
    #[arg(long)]
    trim: bool,
    /// Keep the final newline of a secret that is one line of text
    #[arg(long, conflicts_with = "trim")]
    keep_newline: bool,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum InputError {
    #[error("could not read the value: {0}")]
    Read(#[source] std::io::Error),
    #[error("a value can have at most {MAX_VALUE} bytes")]
    TooLong,
    #[error(
        "the value is text in UTF-16, which programs would not recognize in their files: save it as UTF-8"
    )]
    Utf16,
    #[error(transparent)]
    Invalid(SecretError),
}

/// The name of a secret, and the file with its value.
pub(super) type SecretFile = (String, PathBuf);

pub(super) fn secret_file(text: &str) -> Result<SecretFile, String> {
    let (name, file) = text.split_once('=').ok_or("expected NAME=FILE")?;
    name.parse::<SecretName>().map_err(|fault| fault.to_string())?;
    Ok((name.to_owned(), file.into()))
}

impl TrimArgs {
    pub(super) fn read_files(self, files: &[SecretFile]) -> Result<Vec<(String, SecretValue)>, MeshError> {
        let mut names = BTreeSet::new();
        let mut values = Vec::new();
        for (name, path) in files {
            if !names.insert(name) {
                return Err(MeshError::refused(format!("{name} is given twice")));
            }

            let file = File::open(path).map_err(MeshError::read(path))?;
            let value = self
                .read(name, file)
                .map_err(|error| MeshError::refused(format!("{}: {error}", path.display())))?;
            values.push((name.clone(), value));
        }
        Ok(values)
    }

    /// Reads the value of the secret `name`.
    pub(super) fn read(self, name: &str, input: impl Read) -> Result<SecretValue, InputError> {
        let bytes = read_bounded(input)?;
        let is_utf16 = is_utf16_text(&bytes);
        let value = SecretValue::new(self.trimmed(&bytes).to_vec());
        if SecretValue::new(bytes).is_blank() {
            return Err(InputError::Invalid(SecretError::Blank(name.to_owned())));
        }
        if is_utf16 {
            return Err(InputError::Utf16);
        }
        Ok(value)
    }

    fn trimmed(self, value: &[u8]) -> &[u8] {
        // Binary keys can begin with the same bytes, but hardly ever continue as text.
        let text = value.strip_prefix(BYTE_ORDER_MARK).filter(|text| std::str::from_utf8(text).is_ok());
        let value = text.unwrap_or(value);
        if self.trim {
            return value.trim_ascii();
        }
        chomped(value).filter(|line| !self.keep_newline && is_printable(line)).unwrap_or(value)
    }
}

/// Whether this is text. The last byte of a binary key can be that of a newline.
fn is_printable(line: &[u8]) -> bool {
    std::str::from_utf8(line).is_ok_and(|text| text.chars().all(|char| char == '\t' || !char.is_control()))
}

/// A binary key can begin with the byte order mark of UTF-16 and be valid in it. Its characters are then spread
/// over the whole range, whereas text has mostly those of alphabets, or ends with a newline.
fn is_utf16_text(value: &[u8]) -> bool {
    let has_mark = matches!(value, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]);
    has_mark
        && decode(value).is_ok_and(|text| {
            let alphabetic = text.chars().filter(|char| char.len_utf8() <= 2).count();
            text.ends_with('\n') || 2 * alphabetic >= text.chars().count()
        })
}

/// Reads up to one byte more than allowed, to detect values that are too long.
fn read_bounded(input: impl Read) -> Result<Zeroizing<Vec<u8>>, InputError> {
    let mut bytes = Zeroizing::new(Vec::with_capacity(MAX_VALUE + 1));
    let read = input.take(MAX_VALUE as u64 + 1).read_to_end(&mut bytes);
    read.map_err(InputError::Read)?;
    if bytes.len() > MAX_VALUE {
        return Err(InputError::TooLong);
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_line_of_text_loses_its_newline() {
        let read = |input: &[u8]| TrimArgs::default().read("own/a/b", input).unwrap().expose().to_vec();

        for input in ["pä\tss ", "pä\tss \n", "pä\tss \r\n", "pä\tss \n\n"] {
            assert_eq!(read(input.as_bytes()), "pä\tss ".as_bytes(), "{input:?}");
        }
        for input in [b"a\nb\n".as_slice(), b"\xfe\x01\n", b"a\x00\n", b"\x1b\n", b"a\r"] {
            assert_eq!(read(input), input);
        }
    }

    #[test]
    fn text_is_never_stored_with_a_byte_order_mark() {
        let read =
            |input: &[u8]| TrimArgs::default().read("own/a/b", input).map(|value| value.expose().to_vec());

        assert_eq!(read(b"\xef\xbb\xbfpass\r\n").unwrap(), b"pass");
        assert_eq!(read(b"\xef\xbb\xbfa\nb\n").unwrap(), b"a\nb\n");
        for text in ["\u{feff}pass", "\u{feff}пароль", "\u{feff}合言葉です\r\n"] {
            for bytes in [u16::to_le_bytes, u16::to_be_bytes] {
                let input: Vec<_> = text.encode_utf16().flat_map(bytes).collect();
                assert!(matches!(read(&input), Err(InputError::Utf16)), "{text}");
            }
        }
        for key in [b"\xef\xbb\xbf\x80\x01".as_slice(), b"\xff\xfe\x91\x7c\x13\xa5\x5e\x33"] {
            assert_eq!(read(key).unwrap(), key);
        }
    }

    #[test]
    fn blank_value_is_refused_with_every_option() {
        let blank = ["", "\n", " \t\r\n", "\u{feff}\r\n", "\u{a0}"].map(str::as_bytes);
        for input in blank.into_iter().chain([b"\xff\xfe\r\0\n\0".as_slice()]) {
            for (trim, keep_newline) in [(false, false), (true, false), (false, true)] {
                assert!(TrimArgs { trim, keep_newline }.read("own/a/b", input).is_err(), "{input:?}");
            }
        }
    }
}
