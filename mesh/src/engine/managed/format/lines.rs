//! Helpers for text as lines with endings, and a buffer that leaves no copies in memory.

use zeroize::Zeroizing;

/// A byte buffer that is wiped from memory when it grows or is dropped.
#[derive(Debug, Default)]
pub(super) struct Buffer(Zeroizing<Vec<u8>>);

impl Buffer {
    pub(super) fn with_room(room: usize) -> Self {
        Self(Zeroizing::new(Vec::with_capacity(room)))
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        let needed = self.0.len() + bytes.len();
        if needed > self.0.capacity() {
            let mut larger = Zeroizing::new(Vec::with_capacity(needed * 2));
            larger.extend_from_slice(&self.0);
            self.0 = larger;
        }
        self.0.extend_from_slice(bytes);
    }

    pub(super) fn push_all<'a>(&mut self, parts: impl IntoIterator<Item = &'a [u8]>) {
        parts.into_iter().for_each(|part| self.push(part));
    }

    pub(super) fn as_slice(&self) -> &[u8] {
        &self.0
    }

    /// Returns the content. The caller must wipe it.
    pub(super) fn take(mut self) -> Vec<u8> {
        std::mem::take(&mut *self.0)
    }
}

/// Splits `text` into lines, including their endings. The last line may have none.
pub(super) fn lines(text: &[u8]) -> Vec<&[u8]> {
    text.split_inclusive(|byte| *byte == b'\n').collect()
}

/// Removes the line ending.
pub(super) fn bare(line: &[u8]) -> &[u8] {
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    line.strip_suffix(b"\r").unwrap_or(line)
}

/// The line ending of the first line; LF if it has none.
pub(super) fn ending(text: &[u8]) -> &'static [u8] {
    match lines(text).first() {
        Some(line) if line.ends_with(b"\r\n") || line.ends_with(b"\r") => b"\r\n",
        _ => b"\n",
    }
}

/// Appends the lines of `text` to `out`, each with this line ending.
pub(super) fn push_lines(out: &mut Buffer, text: &[u8], ending: &[u8]) {
    for line in lines(text) {
        out.push(bare(line));
        out.push(ending);
    }
}

/// Adds a line ending if the last line has none.
pub(super) fn close_last_line(out: &mut Buffer, ending: &[u8]) {
    if !out.as_slice().is_empty() && !out.as_slice().ends_with(b"\n") {
        out.push(ending);
    }
}

pub(super) fn is_blank_line(line: &[u8]) -> bool {
    bare(line).iter().all(u8::is_ascii_whitespace)
}
