//! Decodes rules files, inventory files and the responses of HTTP inventories as editors and spreadsheets save them:
//! in UTF-8, in UTF-16 with a byte order mark, or else in Windows-1252.
//!
//! Files are read up to a size limit, and get a warning if their encoding was guessed. The texts may contain secrets,
//! so they are wiped when dropped.

use std::io::ErrorKind;
use std::path::Path;

use encoding_rs::WINDOWS_1252;
use quartermaster_runtime::config::{Faults, Severity, TextPosition};
use quartermaster_runtime::file::{decode, read_bytes};
use zeroize::Zeroizing;

const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
/// Workbooks, archives and UTF-16 without a byte order mark have a zero among this many bytes at their start.
const SNIFFED: usize = 16;

/// Reads a file of at most `limit` bytes. If it returns `None`, it has added the reason to `faults`.
pub(super) fn read_text(file: &Path, limit: u64, faults: &mut Faults) -> Option<Zeroizing<String>> {
    let bytes = match read_bytes(file, limit) {
        Ok(bytes) => bytes,
        Err(error) => {
            let (what, help) = match error.kind() {
                ErrorKind::FileTooLarge => (error.to_string(), "use `lookup.url`"),
                _ => (format!("it cannot be read: {error}"), "correct the path or the permissions"),
            };
            faults.about_file(Severity::Error, file, None, what, help);
            return None;
        }
    };

    let (text, guessed_line) = decode_text(bytes);
    if text.bytes().take(SNIFFED).any(|byte| byte == 0) {
        let what = "the file is not text in UTF-8, Windows-1252, or UTF-16 with a byte order mark";
        faults.about_file(
            Severity::Error,
            file,
            None,
            what,
            "save it as UTF-8; export an Excel workbook as CSV",
        );
        return None;
    }
    if let Some(line) = guessed_line {
        let what = "the file is not UTF-8, and is read as Windows-1252";
        faults.about_file(Severity::Warning, file, Some(line_start(line)), what, "save it as UTF-8");
    }
    Some(text)
}

/// Returns the text, and the number of the first line that was read as Windows-1252. UTF-8 is not copied.
pub(super) fn decode_text(mut bytes: Zeroizing<Vec<u8>>) -> (Zeroizing<String>, Option<usize>) {
    if bytes.starts_with(BYTE_ORDER_MARK) {
        bytes.drain(..BYTE_ORDER_MARK.len());
    }

    let bytes = match String::from_utf8(std::mem::take(&mut *bytes)) {
        Ok(text) => return (Zeroizing::new(text), None),
        Err(error) => Zeroizing::new(error.into_bytes()),
    };

    // This succeeds for UTF-16.
    let first_line = match decode(&bytes) {
        Ok(text) => return (text, None),
        Err(error) => error.line,
    };

    // A byte of Windows-1252 takes up to three in UTF-8. A buffer that grows would leave an unwiped copy.
    let capacity = bytes.len() + 2 * bytes.iter().filter(|byte| !byte.is_ascii()).count();
    let mut text = Zeroizing::new(String::with_capacity(capacity));

    // Decode line by line, so that one row from another editor doesn't change the letters in all others.
    for line in bytes.split_inclusive(|byte| matches!(byte, b'\n' | b'\r')) {
        match std::str::from_utf8(line) {
            Ok(line) => text.push_str(line),
            Err(_) => text.push_str(&WINDOWS_1252.decode_without_bom_handling(line).0),
        }
    }
    (text, Some(first_line))
}

/// The position of a fault of which only the line is known.
///
/// The line number also serves as the byte offset. Messages never quote the text of an inventory, so the offset only
/// has to sort the faults.
pub(super) const fn line_start(line: usize) -> TextPosition {
    TextPosition { line, column: 1, offset: line, length: 0 }
}
