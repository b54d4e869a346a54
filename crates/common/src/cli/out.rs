//! Writes to standard output and standard error, and formats tables for terminals and other programs.

use std::io;
use std::io::Write;
use std::os::fd::{AsFd, BorrowedFd};

use comfy_table::{Attribute, Cell, ColumnConstraint, ContentArrangement, Row, Table, presets};
use rustix::fs::fstat;

use super::columns::fit_to_terminal;
use quartermaster_kit::text::is_unsafe;

pub use crate::telemetry::say;
use crate::text::json_escape;

/// Writes to standard output until its reader closes it. Later output is discarded; the command continues and
/// its exit code is unaffected.
pub struct Out {
    inner: Box<dyn Write>,
    closed: bool,
}

impl Out {
    pub fn stdout() -> Self {
        Self::new(Box::new(io::stdout()))
    }

    pub fn new(inner: Box<dyn Write>) -> Self {
        Self { inner, closed: false }
    }

    pub fn text(&mut self, text: &str) {
        self.bytes(text.as_bytes());
    }

    /// Writes JSON, or a report with untrusted text. Characters that JSON allows but a terminal would interpret,
    /// such as U+009B and U+202E, are written as JSON's escapes.
    pub fn escaped(&mut self, text: &str) {
        if text.bytes().all(|byte| byte <= b'~') {
            return self.text(text);
        }

        let mut safe = String::with_capacity(text.len());
        for c in text.chars() {
            // ASCII is left alone: JSON has escaped it in strings, and line feeds between them must stay.
            if c > '~' && is_unsafe(c) {
                safe.push_str(&json_escape(c));
            } else {
                safe.push(c);
            }
        }

        self.text(&safe);
    }

    pub fn bytes(&mut self, bytes: &[u8]) {
        if !self.closed && self.inner.write_all(bytes).and_then(|()| self.inner.flush()).is_err() {
            self.closed = true;
        }
    }

    /// True once the reader has closed the output, so that endless output can stop.
    pub const fn is_closed(&self) -> bool {
        self.closed
    }
}

/// True if both refer to the same file.
pub fn same_file(one: impl AsFd, other: impl AsFd) -> bool {
    let file_id = |file: BorrowedFd<'_>| fstat(file).map(|stat| (stat.st_dev, stat.st_ino));
    file_id(one.as_fd()).is_ok_and(|one| file_id(other.as_fd()) == Ok(one))
}

/// Whether the environment, given as the values of its variables, allows colour on a terminal.
pub fn allows_color(variable: impl Fn(&str) -> Option<String>) -> bool {
    variable("NO_COLOR").is_none_or(|value| value.is_empty())
        && variable("TERM").is_none_or(|term| term != "dumb")
}

/// Creates an empty table with these columns. On a terminal it is limited to the terminal's width.
pub fn table(columns: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Dynamic);

    let header = columns.iter().map(|name| Cell::new(name.to_uppercase()).add_attribute(Attribute::Bold));
    let mut header = Row::from(header);
    header.max_height(1);
    table.set_header(header);
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }

    if let Some(width) = crate::fold::terminal_width(std::io::stdout()) {
        table.set_width(width);
    }
    if !allows_color(|name| std::env::var(name).ok()) {
        table.force_no_tty();
    }
    table
}

/// Formats a list for standard output, one line per row. Terminals get aligned columns; long texts are
/// truncated and empty columns hidden. Otherwise, rows contain the whole texts separated by tabs, without a
/// header.
pub fn list(table: Table) -> String {
    list_with_lines(table, 1)
}

/// Like [`list`], but a row may have this many lines on a terminal.
pub(crate) fn list_with_lines(mut table: Table, lines: usize) -> String {
    if table.is_empty() {
        return String::new();
    }

    // Only a terminal has a width.
    if table.width().is_none() {
        let line = |row: &Row| row.cell_iter().map(Cell::content).collect::<Vec<_>>().join("\t");
        return table.row_iter().map(|row| line(row) + "\n").collect();
    }

    for at in 0..table.column_count() {
        let is_empty = table.column_cells_iter(at).flatten().all(|cell| cell.content().is_empty());
        if is_empty && let Some(column) = table.column_mut(at) {
            column.set_constraint(ColumnConstraint::Hidden);
        }
    }

    fit_to_terminal(table, lines) + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Closed;

    impl Write for Closed {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(io::ErrorKind::BrokenPipe.into())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_reader_that_left_is_no_error() {
        let mut out = Out::new(Box::new(Closed));
        out.text("x");
        out.text("y");
        assert!(out.is_closed());
    }

    fn servers(width: Option<u16>) -> String {
        let mut table = table(&["server", "state", "step", "last failure"]);
        table.add_row(["web1.example.net", "serving", "", ""]);
        table.add_row([
            "web2.example.net",
            "retrying",
            "",
            "the helper exited with status 3: no address left",
        ]);
        table.force_no_tty();
        if let Some(width) = width {
            table.set_width(width);
        }
        list(table)
    }

    #[test]
    fn a_terminal_gets_columns_that_fit() {
        assert_eq!(
            servers(Some(48)),
            "SERVER            STATE     LAST FAILURE\n\
             web1.example.net  serving\n\
             web2.example.net  retrying  the helper exited …\n"
        );
    }

    #[test]
    fn programs_get_whole_texts_between_tabs() {
        assert_eq!(
            servers(None),
            "web1.example.net\tserving\t\t\n\
             web2.example.net\tretrying\t\tthe helper exited with status 3: no address left\n"
        );
    }
}
