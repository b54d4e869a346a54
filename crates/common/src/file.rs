//! Reads files up to a size limit, and decodes text as editors save it. All packages read their configuration, keys
//! and tokens this way, so that a huge file can't exhaust memory. Buffers are wiped, because files may contain
//! secrets.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use encoding_rs::UTF_8;
use zeroize::Zeroizing;

/// The limit for configuration files, keys, tokens and certificates, in bytes.
// limit: the YAML configuration: {bytes}
// limit: choria.cfg and each file that it includes: {bytes}
// limit: certificates, keys, tokens, credentials: {bytes}
pub const SMALL_FILE: u64 = 1 << 20;
/// The limit for files with data for providers, in bytes.
// limit: `--server`, `--helper`, `--config @FILE`: {bytes}
// limit: a lock file: {bytes}
pub const DATA_FILE: u64 = 16 << 20;

/// Reads a file. Fails with [`ErrorKind::FileTooLarge`] if it has more than `limit` bytes.
pub fn read_bytes(path: impl AsRef<Path>, limit: u64) -> io::Result<Zeroizing<Vec<u8>>> {
    read_open_file(&File::open(path)?, limit)
}

/// Like [`read_bytes`], for an open file.
pub fn read_open_file(file: &File, limit: u64) -> io::Result<Zeroizing<Vec<u8>>> {
    let length = file.metadata()?.len();
    if length > limit {
        return Err(too_large(limit));
    }

    // A buffer that grows would leave copies of a secret in memory.
    let room = usize::try_from(length).unwrap_or_default().saturating_add(1);
    fill(Vec::with_capacity(room), file, limit)
}

/// Like [`read_bytes`], for a stream of unknown length.
pub fn read_stream(stream: impl Read, limit: u64) -> io::Result<Zeroizing<Vec<u8>>> {
    fill(Vec::new(), stream, limit)
}

fn fill(buffer: Vec<u8>, from: impl Read, limit: u64) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut bytes = Zeroizing::new(buffer);
    from.take(limit.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit { Err(too_large(limit)) } else { Ok(bytes) }
}

fn too_large(limit: u64) -> io::Error {
    let size = if limit >= 1 << 20 { format!("{} MiB", limit >> 20) } else { format!("{} KiB", limit >> 10) };
    io::Error::new(ErrorKind::FileTooLarge, format!("the file is larger than {size}"))
}

/// Reads a file with [`read_bytes`] and [`decode`].
pub fn read_text(path: impl AsRef<Path>, limit: u64) -> io::Result<Zeroizing<String>> {
    decode(&read_bytes(path, limit)?).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
}

/// Reads a file with [`read_bytes`] and [`decode_any`].
pub fn read_any_text(path: impl AsRef<Path>, limit: u64) -> io::Result<Zeroizing<String>> {
    Ok(decode_any(&read_bytes(path, limit)?))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not UTF-8; save the file as UTF-8")]
pub struct NotUnicode {
    pub line: usize,
}

/// Decodes UTF-8, or UTF-16 with a byte order mark. The mark is removed. For files that users write.
pub fn decode(bytes: &[u8]) -> Result<Zeroizing<String>, NotUnicode> {
    let (text, _, has_errors) = UTF_8.decode(bytes);
    let text = Zeroizing::new(text.into_owned());
    if !has_errors {
        return Ok(text);
    }

    let line = text.lines().take_while(|line| !line.contains(char::REPLACEMENT_CHARACTER)).count() + 1;
    Err(NotUnicode { line })
}

/// Like [`decode`], but UTF-8 stays in its buffer. For files that are too large to copy.
pub fn into_text(mut bytes: Zeroizing<Vec<u8>>) -> Result<Zeroizing<String>, NotUnicode> {
    match String::from_utf8(std::mem::take(&mut *bytes)) {
        Ok(mut text) => {
            let mark = text.len() - text.strip_prefix('\u{feff}').unwrap_or(&text).len();
            text.drain(..mark);
            Ok(Zeroizing::new(text))
        }
        Err(error) => decode(&Zeroizing::new(error.into_bytes())),
    }
}

/// Like [`decode`], but invalid bytes become U+FFFD. For files of other programs, such as PEM files, which may have
/// such bytes in a comment. The caller must not use a value with that character, or write the text back.
pub fn decode_any(bytes: &[u8]) -> Zeroizing<String> {
    Zeroizing::new(UTF_8.decode(bytes).0.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_of_editors_are_decoded() {
        let forms: [&[u8]; 4] =
            [b"a\n\xc3\xbc", b"\xef\xbb\xbfa\n\xc3\xbc", b"\xff\xfea\0\n\0\xfc\0", b"\xfe\xff\0a\0\n\0\xfc"];
        for form in forms {
            assert_eq!(*decode(form).unwrap(), "a\nü", "{form:?}");
            assert_eq!(*into_text(form.to_vec().into()).unwrap(), "a\nü", "{form:?}");
        }

        assert_eq!(decode(b"a\n\xfc"), Err(NotUnicode { line: 2 }));
        assert_eq!(into_text(b"a\n\xfc".to_vec().into()), Err(NotUnicode { line: 2 }));
        assert_eq!(decode(b"\xff\xfe\n\0a"), Err(NotUnicode { line: 2 }));
        assert_eq!(*decode_any(b"a\n\xfc"), "a\n\u{fffd}");
    }

    #[test]
    fn limit_holds_for_files_and_devices() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), [b'a'; 2048]).unwrap();

        assert_eq!(read_bytes(file.path(), 2048).unwrap().len(), 2048);
        for path in [file.path(), Path::new("/dev/zero")] {
            assert_eq!(read_bytes(path, 1024).unwrap_err().to_string(), "the file is larger than 1 KiB");
        }
    }
}
