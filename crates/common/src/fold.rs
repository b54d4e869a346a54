//! Wraps the lines of command output and logs that are too long for the terminal, which would otherwise break them
//! in the middle of a word.
//!
//! Lines only break between words, and nothing is left out. A command stays on one line if that is possible.
//! Otherwise it continues after a backslash, so that it can still be pasted into a shell.

use std::fmt::Write as _;
use std::os::fd::AsFd;

/// The width of a terminal that reports none, such as a serial console or that of `ssh -tt` in a CI job.
const DEFAULT_WIDTH: u16 = 80;
/// The end of a line on which a command does not end.
const CONTINUATION: &str = " \\";
/// Continuation lines are indented by this much more than the first.
const HANGING: usize = 2;
/// The programs in the commands that our messages recommend outside of code spans.
const PROGRAMS: &[&str] = &[
    "quartermaster ",
    "quartermaster-mesh ",
    "quartermaster-lab ",
    "cd ",
    "choria broker run ",
    "helm install ",
    "kubectl ",
    "scp ",
    "ssh ",
    "sudo ",
    "systemctl ",
    "tar ",
    "vault patch ",
];

/// Folds a text for standard output. It is unchanged unless that is a terminal.
pub fn fold_for_stdout(text: &str) -> String {
    fold_for(std::io::stdout(), text)
}

pub(crate) fn fold_for(stream: impl AsFd, text: &str) -> String {
    terminal_width(stream).map_or_else(|| text.to_owned(), |width| fold(text, width.into()))
}

/// The number of columns, if the stream is a terminal.
pub(crate) fn terminal_width(stream: impl AsFd) -> Option<u16> {
    let columns = rustix::termios::tcgetwinsize(stream).ok()?.ws_col;
    Some(if columns == 0 { DEFAULT_WIDTH } else { columns })
}

/// Folds each line that is wider than `width`.
pub(crate) fn fold(text: &str, width: usize) -> String {
    let fold_line = |line: &str| {
        let content = line.trim_start_matches(' ');
        let indent = line.len() - content.len();
        let first_word = content.split(' ').next().map_or(0, visible_width);
        let start = indent.min(width.saturating_sub(first_word));
        format!("{:start$}{}", "", fold_at(content, start, indent + HANGING, width))
    };
    text.split('\n').map(fold_line).collect::<Vec<_>>().join("\n")
}

/// Folds one line that begins in column `start`, and continues in column `indent`.
pub(crate) fn fold_at(line: &str, start: usize, indent: usize, width: usize) -> String {
    if start + visible_width(line) <= width {
        return line.to_owned();
    }

    let mut lines = FoldedLines { text: String::new(), column: start, indent, width };
    let mut rest = line.trim_end_matches(' ');
    while !rest.is_empty() {
        let content = rest.trim_start_matches(' ');
        let gap = rest.len() - content.len();
        let (phrase, after) = content.split_at(phrase_length(content));
        lines.add_phrase(gap, phrase);
        rest = after;
    }
    lines.text
}

/// The columns that a text takes, without its escape sequences for styles.
pub(crate) fn visible_width(text: &str) -> usize {
    let mut parts = text.split('\x1b');
    let first = parts.next().unwrap_or_default();
    let styled = parts.filter_map(|part| part.split_once('m')).map(|(_, text)| text);
    styled.chain([first]).map(|text| text.chars().count()).sum()
}

/// Splits a command line at the spaces outside of quotes.
pub(crate) fn shell_words(line: &str) -> impl Iterator<Item = &str> {
    let mut quote = None;
    let words = line.split(move |c| {
        match quote {
            Some(open) if c == open => quote = None,
            None if c == '"' || c == '\'' => quote = Some(c),
            _ => {}
        }
        c == ' ' && quote.is_none()
    });
    words.filter(|word| !word.is_empty())
}

fn is_command(text: &str) -> bool {
    match text.strip_prefix('`') {
        // A code span with several words is a command, unless it is a setting such as `key: value`.
        Some(code) => code
            .split(' ')
            .next()
            .is_some_and(|word| word.starts_with(char::is_lowercase) && !word.ends_with(':')),
        None => PROGRAMS.iter().any(|program| text.starts_with(program)),
    }
}

/// The length in bytes of what should stay on one line at the start of `text`: a code span, a command up to the
/// end of its clause, or else a word.
fn phrase_length(text: &str) -> usize {
    let last_word = match text.strip_prefix('`') {
        Some(code) => code.find('`').map_or(0, |length| length + "`".len()),
        None if is_command(text) => {
            let last = shell_words(text).find(|word| word.ends_with([';', ',', '.']) && *word != ".");
            // The words are slices of `text`.
            last.map_or(text.len(), |word| word.as_ptr().addr() - text.as_ptr().addr() + word.len())
        }
        None => 0,
    };
    let (_, rest) = text.split_at(last_word);
    last_word + rest.find(' ').unwrap_or(rest.len())
}

struct FoldedLines {
    text: String,
    column: usize,
    indent: usize,
    width: usize,
}

impl FoldedLines {
    fn add_phrase(&mut self, gap: usize, phrase: &str) {
        let length = visible_width(phrase);
        let fits_here = self.column + gap + length <= self.width;
        let fits_next_line = !self.text.is_empty() && self.indent + length <= self.width;
        if fits_here || fits_next_line {
            self.add_word(gap, phrase, "", 0);
            return;
        }

        // An apostrophe in a sentence looks like a quote that never ends.
        let has_open_quote = shell_words(phrase)
            .last()
            .is_some_and(|word| word.contains(' ') && word.matches(['"', '\'']).count() % 2 == 1);
        let (words, line_end): (Vec<_>, _) = if is_command(phrase) && !has_open_quote {
            (shell_words(phrase).collect(), CONTINUATION)
        } else {
            (phrase.split_whitespace().collect(), if is_command(phrase) { CONTINUATION } else { "" })
        };

        for (at, word) in words.iter().enumerate() {
            let reserved = if at + 1 < words.len() { line_end.len() } else { 0 };
            if at == 0 {
                self.add_word(gap, word, "", reserved);
            } else {
                self.add_word(1, word, line_end, reserved);
            }
        }
    }

    /// Adds a word that needs `reserved` more columns after it. `line_end` precedes a line break before it.
    fn add_word(&mut self, gap: usize, word: &str, line_end: &str, reserved: usize) {
        let length = visible_width(word);
        let mut spaces = gap;

        if !self.text.is_empty() && self.column + gap + length + reserved > self.width {
            let _ = writeln!(self.text, "{line_end}");
            self.column = 0;
            // A long word, such as a server's name, gives up its indentation to stay whole.
            spaces = self.indent.min(self.width.saturating_sub(length + reserved));
        }

        let _ = write!(self.text, "{:spaces$}{word}", "");
        self.column += spaces + length;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_break_between_words() {
        assert_eq!(fold("  one two three four\nshort\n", 14), "  one two\n    three four\nshort\n");
        assert_eq!(fold("\x1b[1mbold\x1b[0m text", 9), "\x1b[1mbold\x1b[0m text");
        assert_eq!(fold("    on web1.example.net", 18), "    on\n  web1.example.net");
    }

    #[test]
    fn command_moves_to_the_next_line_whole() {
        assert_eq!(
            fold("to continue, run `quartermaster resume --reason x`. Then wait", 40),
            "to continue, run\n  `quartermaster resume --reason x`.\n  Then wait"
        );
    }

    #[test]
    fn long_command_can_be_pasted() {
        assert_eq!(
            fold("then: quartermaster reprovision web1.example.net --reason \"a new CA\"", 34),
            "then: quartermaster reprovision \\\n  web1.example.net --reason \\\n  \"a new CA\""
        );
    }

    #[test]
    fn quoted_argument_stays_whole() {
        assert_eq!(
            fold("  ssh SERVER 'systemctl enable a; systemctl restart a' &&", 50),
            "  ssh SERVER \\\n    'systemctl enable a; systemctl restart a' &&"
        );
    }

    #[test]
    fn every_width_keeps_all_words() {
        let text = "  fix it, then: quartermaster accept web1.example.net --reason größer; it's `a b` or `c";
        for width in 0..100 {
            let folded = fold(text, width);
            let words = folded.split_whitespace().filter(|word| *word != "\\");
            assert!(words.eq(text.split_whitespace()), "{width}: {folded}");
            assert!(width < 18 || folded.lines().all(|line| line.chars().count() <= width), "{folded}");
        }
    }
}
