//! Fits tables and texts into the width of a terminal.
//!
//! Lines only break between words. A word that is wider than its column never continues on the next line.
//! If the number of lines is limited, it is cut and ends with `…`. Otherwise it sticks out, and nothing is
//! lost.
//!
//! A table only narrows its columns of free text. Names, states and other short values are never cut: if they
//! don't fit side by side, the widest columns move to an indented line below each row.

use comfy_table::{Cell, ColumnConstraint, ContentArrangement, Row, Table};

/// The space between two columns.
const GAP: usize = 2;
/// A column is free text if a cell with several words is wider than this. It is not narrowed below this width.
const MIN_TEXT_WIDTH: usize = 20;
/// A column with a wider cell is free text, even if that is one word. It has room for a key's fingerprint.
const MAX_VALUE_WIDTH: usize = 64;
/// The heading of the column that stays beside the first one for as long as possible.
const STATE_HEADING: &str = "STATE";

pub(super) fn width_of(text: &str) -> usize {
    text.chars().count()
}

/// Breaks a text into at most `max_lines` lines. The last one ends with `…` if something is left out.
pub fn wrap(text: &str, width: usize, max_lines: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if width_of(line) + width_of(word) < width => *line = format!("{line} {word}"),
            _ => lines.push(word.to_owned()),
        }
    }

    let is_cut = lines.len() > max_lines;
    lines.truncate(max_lines);
    if is_cut && let Some(last) = lines.last_mut() {
        while width_of(last) + width_of(" …") > width
            && let Some((rest, _)) = last.rsplit_once(' ')
        {
            *last = rest.to_owned();
        }
        last.push_str(" …");
    }

    let may_cut = max_lines != usize::MAX;
    for line in lines.iter_mut().filter(|line| may_cut && width_of(line) > width) {
        *line = line.chars().take(width.saturating_sub(1)).chain(['…']).collect();
    }
    lines
}

/// Formats a table whose rows may have `max_lines` lines. Without a terminal, nothing is wrapped.
pub fn fit_to_terminal(mut table: Table, max_lines: usize) -> String {
    let Some(width) = table.width() else { return table.trim_fmt() };
    let width = usize::from(width);
    let columns = layout(&table, width, max_lines);

    // The height of each row, and the lines that follow it.
    let mut rows = Vec::new();
    for row in table.row_iter_mut() {
        let moved = moved_cells(row, &columns, width, max_lines);
        let cells = row.cell_iter().zip(&columns).map(|(cell, column)| column.fit(cell, max_lines));
        let cells: Vec<_> = cells.collect();

        let height = cells.iter().map(|cell| cell.content().split('\n').count()).max().unwrap_or(1);
        rows.push((height, moved));
        *row = Row::from(cells);
    }

    for (column, _) in table.column_iter_mut().zip(&columns).filter(|(_, own)| own.place == Place::Below) {
        column.set_constraint(ColumnConstraint::Hidden);
    }
    table.set_content_arrangement(ContentArrangement::Disabled);

    let text = table.trim_fmt();
    let mut rendered = text.lines().map(str::to_owned);
    let mut lines: Vec<_> = rendered.by_ref().take(usize::from(table.header().is_some())).collect();
    for (height, moved) in rows {
        lines.extend(rendered.by_ref().take(height));
        lines.extend(moved);
    }
    lines.join("\n")
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    InRow,
    /// On a line below the row, after its heading.
    Below,
    Hidden,
}

struct ColumnLayout {
    heading: String,
    width: usize,
    min_width: usize,
    is_text: bool,
    place: Place,
}

impl ColumnLayout {
    fn fit(&self, cell: &Cell, max_lines: usize) -> Cell {
        if self.place != Place::InRow {
            return Cell::new("");
        }

        let content = cell.content();
        let fits =
            content.lines().count() <= max_lines && content.lines().all(|line| width_of(line) <= self.width);
        // A new cell has no colour, which only short cells have.
        if fits { cell.clone() } else { Cell::new(wrap(&content, self.width, max_lines).join("\n")) }
    }
}

/// Moves columns below the rows until the remaining ones can fit, and then narrows the widest of those.
fn layout(table: &Table, terminal: usize, max_lines: usize) -> Vec<ColumnLayout> {
    let mut columns = measure(table, terminal, max_lines);
    let total = |columns: &[ColumnLayout], width: fn(&ColumnLayout) -> usize| {
        let in_row = columns.iter().filter(|column| column.place == Place::InRow);
        in_row.map(|column| width(column) + GAP).sum::<usize>().saturating_sub(GAP)
    };

    while total(&columns, |column| column.min_width) > terminal {
        // The first column identifies the row.
        let movable = columns.iter_mut().filter(|column| column.place == Place::InRow).skip(1);
        let Some(widest) = movable.max_by_key(|column| (column.heading != STATE_HEADING, column.min_width))
        else {
            break;
        };
        widest.place = Place::Below;
    }

    for _ in terminal..total(&columns, |column| column.width) {
        let narrowable = columns
            .iter_mut()
            .filter(|column| column.place == Place::InRow && column.width > column.min_width);
        let Some(widest) = narrowable.max_by_key(|column| column.width) else { break };
        widest.width -= 1;
    }
    columns
}

/// The columns at their full width, each with the width that it needs at least.
fn measure(table: &Table, terminal: usize, max_lines: usize) -> Vec<ColumnLayout> {
    let mut headings = table.header().into_iter().flat_map(Row::cell_iter).map(Cell::content);
    let mut columns = Vec::new();

    for (at, (width, column)) in
        table.column_max_content_widths().into_iter().zip(table.column_iter()).enumerate()
    {
        let width = usize::from(width);
        let heading = headings.next().unwrap_or_default();
        let cells: Vec<_> = table.column_cells_iter(at).flatten().map(Cell::content).collect();

        let has_sentence = cells.iter().any(|cell| cell.contains(' ') && width_of(cell) > MIN_TEXT_WIDTH);
        let is_text = heading != STATE_HEADING && (has_sentence || (at > 0 && width > MAX_VALUE_WIDTH));

        let mut min_width = width;
        if is_text {
            // Without a limit on lines, no word is cut.
            let words = cells.iter().flat_map(|cell| cell.split_whitespace());
            let longest_word =
                if max_lines == usize::MAX { words.map(width_of).max().unwrap_or(0) } else { 0 };
            let usual = if at == 0 { terminal / 2 } else { MIN_TEXT_WIDTH };
            min_width = usual.max(longest_word).max(width_of(&heading)).min(width);
        }

        let place = if column.is_hidden() { Place::Hidden } else { Place::InRow };
        columns.push(ColumnLayout { heading, width, min_width, is_text, place });
    }
    columns
}

/// The indented lines with those cells of a row whose columns are below it.
fn moved_cells(row: &Row, columns: &[ColumnLayout], terminal: usize, max_lines: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();

    for (cell, column) in row.cell_iter().zip(columns).filter(|(_, column)| column.place == Place::Below) {
        let content = cell.content();
        if content.is_empty() {
            continue;
        }

        let item = format!("{}: {content}", column.heading.to_lowercase());
        let max_lines = if column.is_text { max_lines.max(2) } else { usize::MAX };
        let parts = wrap(&item, terminal.saturating_sub(GAP), max_lines);
        match (lines.last_mut(), parts.as_slice()) {
            (Some(line), [part]) if width_of(line) + GAP + width_of(part) <= terminal => {
                *line = format!("{line}  {part}");
            }
            _ => lines.extend(parts.iter().map(|part| format!("  {part}"))),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_word_continues_on_the_next_line() {
        let text = "rule 1: `server.facts.missing` does not exist";

        assert_eq!(wrap(text, 16, 4), ["rule 1:", "`server.facts.m…", "does not exist"]);
        assert_eq!(wrap(text, 16, usize::MAX)[1], "`server.facts.missing`");
        assert_eq!(wrap(text, 30, 1), ["rule 1: …"]);
        assert_eq!(wrap(text, 45, 1), [text]);
    }

    fn servers(width: u16) -> String {
        let mut table = crate::cli::table(&["server", "state", "instance", "renewal"]);
        table.add_row([
            "payments-db-replica-01.eu-central.example.net",
            "unconfirmed",
            "prov1.example.net",
            "blocked",
        ]);
        table.add_row(["web1.example.net", "serving", "", "in 19 d 4 h"]);
        table.force_no_tty().set_width(width);
        fit_to_terminal(table, 1)
    }

    #[test]
    fn widest_column_moves_below_its_row() {
        let expected = [
            "SERVER                                         STATE        RENEWAL",
            "payments-db-replica-01.eu-central.example.net  unconfirmed  blocked",
            "  instance: prov1.example.net",
            "web1.example.net                               serving      in 19 d 4 h",
        ];
        assert_eq!(servers(80), expected.join("\n"));
    }

    #[test]
    fn names_and_states_are_never_cut() {
        for width in 45..100 {
            let shown = servers(width);
            assert!(shown.lines().all(|line| width_of(line) <= usize::from(width)), "{width}:\n{shown}");
            for whole in
                ["payments-db-replica-01.eu-central.example.net", "unconfirmed", "blocked", "in 19 d 4 h"]
            {
                assert!(shown.contains(whole), "{width}:\n{shown}");
            }
        }
    }
}
