//! Splits an inventory in CSV into records, each with its slice of the text. `spreadsheet.rs` turns them into rows.
//!
//! The crate `csv` lets a quote that is not closed swallow the rows after it. [`Records`] notices that, marks
//! the one line, and starts again at the next, so that a typing mistake only affects one server.

use csv::{Reader, ReaderBuilder, StringRecord};

const LINE_ENDS: [char; 2] = ['\r', '\n'];

pub(super) struct Record<'t> {
    /// The text of the record, without its line ending.
    pub text: &'t str,
    /// All text after the record.
    pub rest: &'t str,
    /// Whether a quote is not closed. If so, `text` is one line, and only the cells before the quote are right.
    pub has_open_quote: bool,
    cells: StringRecord,
}

impl Record<'_> {
    pub(super) fn width(&self) -> usize {
        self.cells.len()
    }

    /// The trimmed cell at this position. Empty beyond the end of the record.
    pub(super) fn cell(&self, position: usize) -> &str {
        trimmed(self.cells.get(position).unwrap_or_default())
    }

    pub(super) fn cells(&self) -> impl Iterator<Item = &str> {
        self.cells.iter().map(trimmed)
    }

    /// Whether the record begins with `#`, as a comment does.
    pub(crate) fn starts_with_hash(&self) -> bool {
        self.text.trim_start_matches(' ').starts_with('#')
    }
}

pub(super) struct Records<'t> {
    text: &'t str,
    delimiter: u8,
    reader: Reader<&'t [u8]>,
    buffer: StringRecord,
}

impl<'t> Records<'t> {
    pub(super) fn new(text: &'t str, delimiter: u8) -> Self {
        let reader = ReaderBuilder::new()
            .has_headers(false)
            .flexible(true)
            .delimiter(delimiter)
            .from_reader(text.as_bytes());
        Self { text, delimiter, reader, buffer: StringRecord::new() }
    }

    fn offset(&self) -> usize {
        usize::try_from(self.reader.position().byte()).unwrap_or(usize::MAX)
    }
}

impl<'t> Iterator for Records<'t> {
    type Item = Record<'t>;

    fn next(&mut self) -> Option<Record<'t>> {
        let start = self.offset();
        // Text in memory can't fail to be read.
        if !self.reader.read_record(&mut self.buffer).ok()? {
            return None;
        }

        let cells = self.buffer.clone();
        let (read, rest) = self.text.split_at_checked(self.offset())?;
        let text = read.get(start..)?.trim_matches(LINE_ENDS);
        if !text.contains('"') || closes_quotes(text, self.delimiter) {
            return Some(Record { text, rest, has_open_quote: false, cells });
        }

        // Keep only the first line of this record, and continue after it with a new reader.
        let remaining = self.text.get(start..)?.trim_start_matches(LINE_ENDS);
        let (text, rest) = remaining.split_once(LINE_ENDS).unwrap_or((remaining, ""));
        *self = Self::new(rest, self.delimiter);
        Some(Record { text, rest, has_open_quote: true, cells })
    }
}

/// Whether all quotes of a record are closed. The library ends an open quote at the next one, which may be
/// rows later. That shows as a cell of several lines with more text after its closing quote.
fn closes_quotes(record: &str, delimiter: u8) -> bool {
    let delimiter = char::from(delimiter);
    let mut rest = record;
    loop {
        if let Some(quoted) = rest.strip_prefix('"') {
            let Some((cell, after)) = split_at_closing_quote(quoted) else { return false };
            let ends_cell = after.trim_start_matches(' ').chars().next().is_none_or(|next| next == delimiter);
            if !ends_cell && cell.contains(LINE_ENDS) {
                return false;
            }
            rest = after;
        }

        let Some((_, next)) = rest.split_once(delimiter) else { return true };
        rest = next;
    }
}

/// Splits after the first quote that is not doubled.
fn split_at_closing_quote(quoted: &str) -> Option<(&str, &str)> {
    let mut after = quoted.split_once('"')?.1;
    while let Some(more) = after.strip_prefix('"') {
        after = more.split_once('"')?.1;
    }
    quoted.split_at_checked(quoted.len() - after.len())
}

/// People type a space after the delimiter, and the library then takes quotes as part of the text.
fn trimmed(cell: &str) -> &str {
    match cell.trim().strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        Some(unquoted) if cell.starts_with(' ') => unquoted.trim(),
        _ => cell.trim(),
    }
}
