//! Fits tables and texts into the width of a terminal.
//!
//! Lines only break between words. A word that is wider than its column never continues on the next line.
//! If the number of lines is limited, it is cut and ends with `…`. Otherwise it sticks out, and nothing is
//! lost.

use comfy_table::{Cell, ContentArrangement, Row, Table};

/// The space between two columns.
const GAP: usize = 2;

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
pub fn fitted(mut table: Table, max_lines: usize) -> String {
    let Some(width) = table.width() else { return table.trim_fmt() };
    let widths = column_widths(&table, width.into());

    for row in table.row_iter_mut() {
        let cells = row.cell_iter().zip(&widths).map(|(cell, width)| {
            let content = cell.content();
            let fits =
                content.lines().count() <= max_lines && content.lines().all(|line| width_of(line) <= *width);
            // A new cell has no colour, which only short cells have.
            if fits { cell.clone() } else { Cell::new(wrap(&content, *width, max_lines).join("\n")) }
        });
        *row = Row::from(cells.collect::<Vec<_>>());
    }

    table.set_content_arrangement(ContentArrangement::Disabled);
    table.trim_fmt()
}

/// Narrows the widest columns until all fit. None gets narrower than its heading, and the first, which
/// identifies the row, keeps up to half of the terminal.
fn column_widths(table: &Table, terminal: usize) -> Vec<usize> {
    let mut widths: Vec<usize> = table.column_max_content_widths().into_iter().map(usize::from).collect();
    let headings = table.header().into_iter().flat_map(Row::cell_iter);
    let mut floors: Vec<usize> = headings.map(|cell| width_of(&cell.content())).collect();
    if let Some(first) = floors.first_mut() {
        *first = terminal / 2;
    }

    let mut total = 0;
    for (width, column) in widths.iter_mut().zip(table.column_iter()) {
        if column.is_hidden() {
            *width = 0;
        } else {
            total += *width + GAP;
        }
    }

    for _ in terminal + GAP..total {
        let narrowable = widths.iter_mut().zip(&floors).filter(|(width, floor)| **width > **floor);
        let Some((widest, _)) = narrowable.max_by_key(|(width, _)| **width) else { break };
        *widest -= 1;
    }
    widths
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
}
