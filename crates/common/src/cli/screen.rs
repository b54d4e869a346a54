//! The screen of `status` and `watch` on a terminal: is it all right, what is wrong, and what to do.

use std::fmt::Write as _;

use super::columns::{width_of, wrap};
use super::out::allows_color;
use crate::fold::{fold, fold_at, terminal_width, visible_width};
use crate::telemetry::plain_text;

/// Moves the cursor to the upper left corner and clears everything below it.
pub const REDRAW: &str = "\x1b[H\x1b[J";
const BOLD: &str = "1";
const DIM: &str = "2";
const RED: &str = "1;31";
const GREEN: &str = "1;32";
const YELLOW: &str = "1;33";
const CYAN: &str = "36";
/// Below this width, the fixes get lines of their own.
const MIN_EXAMPLE_BESIDE_FIX: usize = 45;
/// Below this width, the examples get lines of their own too.
const MIN_EXAMPLE_BESIDE_LABELS: usize = 30;

/// Standard output, if it is a terminal.
#[derive(Debug, Clone, Copy)]
pub struct Terminal {
    pub width: usize,
    pub has_color: bool,
}

impl Terminal {
    pub fn of_stdout() -> Option<Self> {
        let width = terminal_width(std::io::stdout())?.into();
        Some(Self { width, has_color: allows_color(|name| std::env::var(name).ok()) })
    }

    /// The height of the terminal on standard output, if it has one.
    pub fn rows_of_stdout() -> Option<usize> {
        let size = rustix::termios::tcgetwinsize(std::io::stdout()).ok()?;
        (size.ws_row > 0).then_some(size.ws_row.into())
    }

    /// The first lines of a text that fit into these rows, and at least one.
    pub fn clip(self, text: &str, rows: usize) -> String {
        let mut kept = String::new();
        let mut used = 0;

        for line in text.split_inclusive('\n') {
            used += self.height(line);
            if used > rows && !kept.is_empty() {
                break;
            }
            kept.push_str(line);
        }

        kept
    }

    /// The rows that a text takes when the terminal has broken its long lines.
    pub fn height(self, text: &str) -> usize {
        text.lines().map(|line| visible_width(line).div_ceil(self.width.max(1)).max(1)).sum()
    }

    fn paint(self, style: &str, text: &str) -> String {
        if self.has_color { format!("\x1b[{style}m{text}\x1b[0m") } else { text.to_owned() }
    }
}

/// The sign before a headline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mark {
    Bad,
    /// Nothing is known to be wrong, but not everything could be checked.
    Unproven,
    Good,
}

impl Mark {
    pub const fn sign(self) -> &'static str {
        match self {
            Self::Bad => "✗",
            Self::Unproven => "?",
            Self::Good => "✓",
        }
    }

    const fn style(self) -> &'static str {
        match self {
            Self::Bad => RED,
            Self::Unproven => YELLOW,
            Self::Good => GREEN,
        }
    }
}

/// One kind of problem.
#[derive(Debug, Clone)]
pub struct ProblemRow {
    /// How many have this problem.
    pub count: usize,
    /// The two cells that describe the kind, under the screen's `columns`.
    pub labels: [String; 2],
    pub example: String,
    pub fix: String,
}

/// All texts are escaped when they are rendered.
#[derive(Debug, Clone, Default)]
pub struct Screen {
    pub is_good: bool,
    /// Says whether all is well.
    pub headline: String,
    /// Names the instance or deployment that this status is about.
    pub context: String,
    /// Problems of the whole deployment, each with its fix. The text is empty if the headline has said it.
    pub troubles: Vec<(String, String)>,
    /// Lines with totals, shown above the table of problems.
    pub counts: Vec<String>,
    /// The headings of a row's count and labels.
    pub columns: [&'static str; 3],
    pub problems: Vec<ProblemRow>,
    /// Further lines, each with its label.
    pub notes: Vec<(&'static str, String)>,
}

fn truncate(text: &str, max_width: usize) -> String {
    if width_of(text) <= max_width { text.to_owned() } else { wrap(text, max_width, 1).concat() }
}

/// Breaks lines between words. `indent` is the column at which the text starts.
fn wrapped(text: &str, indent: usize, terminal: Terminal) -> String {
    fold_at(text, indent, indent, terminal.width)
}

impl Screen {
    /// Fixes are never cut, and their commands can be pasted as they are shown.
    pub fn render(&self, terminal: Terminal) -> String {
        self.render_with(if self.is_good { Mark::Good } else { Mark::Bad }, terminal)
    }

    /// Leaves out the least important entries until the screen fits into `rows`.
    pub fn render_within(
        mut self,
        mark: Mark,
        terminal: Terminal,
        rows: usize,
        show_all_command: &str,
    ) -> String {
        let mut text = self.render_with(mark, terminal);

        // If the screen must be rendered again, no single problem may take up much of it.
        for (trouble, _) in &mut self.troubles {
            *trouble = truncate(trouble, 3 * terminal.width);
        }

        let mut left_out = 0;
        while terminal.height(&text) > rows && self.drop_least_important() {
            left_out += 1;
            let more = fold(&format!("  … and {left_out} more: {show_all_command}\n"), terminal.width);
            text = self.render_with(mark, terminal) + more.as_str();
        }

        terminal.clip(&text, rows)
    }

    /// Drops a note, or else the end of the longer list. Returns false if there is nothing to drop.
    fn drop_least_important(&mut self) -> bool {
        if self.notes.pop().is_some() {
            true
        } else if self.troubles.len() > self.problems.len() {
            self.troubles.pop().is_some()
        } else {
            self.problems.pop().is_some()
        }
    }

    fn render_with(&self, mark: Mark, terminal: Terminal) -> String {
        let safe = |text: &str| plain_text(text, false);
        let style = mark.style();
        let headline = format!("{} {}", mark.sign(), wrapped(&safe(&self.headline), 2, terminal));
        let context = wrapped(&safe(&self.context), 2, terminal);

        // The context is aligned to the right of the headline, or goes below it if they would come too close.
        let gap = terminal
            .width
            .min(110)
            .checked_sub(width_of(&headline) + width_of(&context))
            .filter(|gap| *gap >= 3);
        let gap = gap.map_or_else(|| "\n  ".to_owned(), |gap| " ".repeat(gap));
        let mut parts =
            vec![format!("{}{gap}{}\n", terminal.paint(style, &headline), terminal.paint(DIM, &context))];

        let trouble = |(text, fix): &(String, String)| {
            let fix = format!("  → {}\n", terminal.paint(CYAN, &wrapped(&safe(fix), 4, terminal)));
            if text.is_empty() { fix } else { format!("  {}\n{fix}", wrapped(&safe(text), 2, terminal)) }
        };
        parts.push(self.troubles.iter().map(trouble).collect());

        parts.push(
            self.counts
                .iter()
                .map(|line| format!("  {}\n", wrapped(&safe(line), 2, terminal)))
                .collect::<Vec<_>>()
                .concat(),
        );
        parts.push(self.table(terminal));

        let note = |(label, text): &(&str, String)| {
            format!(
                "  {} {}\n",
                terminal.paint(BOLD, &format!("{label:<8}")),
                wrapped(&safe(text), 11, terminal)
            )
        };
        parts.push(self.notes.iter().map(note).collect());

        parts.retain(|part| !part.is_empty());
        parts.join("\n")
    }

    fn table(&self, terminal: Terminal) -> String {
        if self.problems.is_empty() {
            return String::new();
        }

        let [count, first, second] = self.columns;
        let head = [count, first, second, "example", "what to do"].map(str::to_uppercase);
        let cells = |ProblemRow { count, labels: [first, second], example, fix }: &ProblemRow| {
            [&count.to_string(), first, second, example, fix].map(|text| plain_text(text, false))
        };
        let rows: Vec<_> = [head].into_iter().chain(self.problems.iter().map(cells)).collect();

        // The first three columns and their gaps have fixed widths, and examples get the rest.
        let [counts, first_width, second_width, examples, fix_width] = [0, 1, 2, 3, 4].map(|at| {
            rows.iter().filter_map(|row| row.get(at)).map(|cell| width_of(cell)).max().unwrap_or(0)
        });
        let room = terminal.width.saturating_sub(counts + first_width + second_width + 8);
        let room_beside_fixes =
            room.checked_sub(fix_width + 2).filter(|left| *left >= examples.min(MIN_EXAMPLE_BESIDE_FIX));
        let is_stacked = room < examples.min(MIN_EXAMPLE_BESIDE_LABELS);
        let examples = room_beside_fixes.unwrap_or(room).min(examples);

        let mut out = String::new();
        for (at, [count, first, second, example, fix]) in rows.iter().enumerate() {
            let labels = format!("  {count:>counts$}  {first:<first_width$}  {second:<second_width$}");
            if is_stacked {
                let labels = fold(labels.trim_end(), terminal.width);
                let _ = if at == 0 {
                    writeln!(out, "{}", terminal.paint(BOLD, &labels))
                } else {
                    let example = truncate(example, terminal.width.saturating_sub(4));
                    let fix = terminal.paint(CYAN, &wrapped(fix, 6, terminal));
                    writeln!(out, "{labels}\n    {example}\n    → {fix}")
                };
                continue;
            }

            let example = truncate(example, examples);
            let start = format!("{labels}  {example}");
            let pad = " ".repeat(examples.saturating_sub(width_of(&example)) + 2);
            let line = match (at, room_beside_fixes) {
                (0, Some(_)) => terminal.paint(BOLD, &format!("{start}{pad}{fix}")),
                (0, None) => terminal.paint(BOLD, &start),
                (_, Some(_)) => format!("{start}{pad}{}", terminal.paint(CYAN, fix)),
                (_, None) => {
                    let fix = terminal.paint(CYAN, &wrapped(fix, counts + 6, terminal));
                    format!("{start}\n  {:counts$}  → {fix}", "")
                }
            };
            let _ = writeln!(out, "{line}");
        }

        out
    }
}
