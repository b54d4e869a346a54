//! Reads rules files and inventory files as text, and reports why one can't be read.
//!
//! The texts may contain secrets, so they are wiped when dropped.

use std::io::ErrorKind;
use std::path::Path;

use quartermaster_common::config::{Faults, Severity, TextPosition};
use quartermaster_common::file::{NotUnicode, into_text, read_bytes};
use zeroize::Zeroizing;

/// Workbooks, archives and UTF-16 without a byte order mark have a zero among this many bytes at their start.
const BINARY_CHECK_BYTES: usize = 16;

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

    let (position, what) = match into_text(bytes) {
        Ok(text) if !text.bytes().take(BINARY_CHECK_BYTES).any(|byte| byte == 0) => return Some(text),
        Ok(_) => (None, "the file is not text in UTF-8, or in UTF-16 with a byte order mark".to_owned()),
        Err(NotUnicode { line }) => (Some(line_start(line)), format!("line {line} is not UTF-8")),
    };
    faults.about_file(
        Severity::Error,
        file,
        position,
        what,
        "save the file as UTF-8; in Excel, choose \"CSV UTF-8\"",
    );
    None
}

/// The position of a fault of which only the line is known.
///
/// The line number also serves as the byte offset. Messages never quote the text of an inventory, so the offset only
/// has to sort the faults.
pub(super) const fn line_start(line: usize) -> TextPosition {
    TextPosition { line, column: 1, offset: line, length: 0 }
}
