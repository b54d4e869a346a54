//! Compares what commands print with the output that the manual shows in a `text` block after them.
//!
//! In that block, `…` stands for any text in its line, and a line that has nothing else for any lines. A word that begins
//! with a digit stands for any such words, because times and dates differ between runs. Spaces and empty lines are ignored.

use std::time::Instant;

use regex::Regex;

use super::folder::{Folder, code};
use super::{PATIENCE, eventually_blocking_within};

/// The width of the terminal, which lets the output fit into a page.
const COLUMNS: usize = 106;

/// A block of commands and its output.
struct Example {
    commands: String,
    shown: String,
}

impl Example {
    /// The first block of `docs/<page>.md` that contains `words` and is followed by its output.
    fn find(page: &str, words: &str) -> Self {
        let blocks = code(&format!("docs/{page}.md"));
        let is_wanted = |pair: &&[(String, String)]| {
            pair[0].0 != "text" && pair[0].1.contains(words) && pair[1].0 == "text"
        };

        let found = blocks.windows(2).find(is_wanted);
        let pair = found.unwrap_or_else(|| panic!("{page} shows no output of a block with {words}"));
        Self { commands: pair[0].1.clone(), shown: pair[1].1.clone() }
    }

    #[track_caller]
    fn assert_shows(&self, printed: &str) {
        let Self { commands, shown } = self;
        assert!(is_shown(shown, printed), "{commands}\nprints:\n{printed}\nbut the manual shows:\n{shown}");
    }
}

/// The lines that are not empty, with single spaces between their words. A unit of time is joined to its number.
fn lines(text: &str) -> Vec<String> {
    let text = Regex::new(r"(\d) (ms|s|min|h|d)\b").unwrap().replace_all(text, "$1$2");
    let lines = text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
    lines.filter(|line| !line.is_empty()).collect()
}

fn line_pattern(line: &str) -> String {
    if line == "…" {
        return r"(?:.*\n)*".to_owned();
    }

    let is_number = |word: &str| word.starts_with(|first: char| first.is_ascii_digit());
    let mut words: Vec<&str> = line.split(' ').collect();
    words.dedup_by(|word, previous| is_number(word) && is_number(previous));

    let word_pattern = |word: &str| {
        if is_number(word) {
            r"\d\S*(?: \d\S*)*".to_owned()
        } else {
            regex::escape(word).replace('…', ".*")
        }
    };
    words.into_iter().map(word_pattern).collect::<Vec<_>>().join(" ") + r"\n"
}

fn is_shown(shown: &str, printed: &str) -> bool {
    let pattern: String = lines(shown).iter().map(|line| line_pattern(line)).collect();
    let printed = lines(printed).join("\n") + "\n";

    Regex::new(&format!("^{pattern}$")).unwrap().is_match(&printed)
}

/// Fails unless the page shows this output after its block with `words`.
#[track_caller]
pub fn assert_shown(page: &str, words: &str, printed: &str) {
    Example::find(page, words).assert_shows(printed);
}

impl Folder {
    /// Whether the commands succeed, and what they leave on a terminal, with the manual's names in place of ours.
    pub fn paste(&self, commands: &str) -> (bool, String) {
        let output = self.attempt(&format!(
            "cat > .pasted <<'PASTED'\n{commands}PASTED\n\
             NO_COLOR=1 TERM=xterm SHELL=/bin/sh script -qec 'stty cols {COLUMNS} rows 80; sh -e .pasted' /dev/null"
        ));

        // A carriage return inside of a line lets the rest replace what was there.
        let hidden = Regex::new(r"\x1b\[[0-9;?]*[A-Za-z]|[^\n]*\r").unwrap();
        let text = String::from_utf8_lossy(&output.stdout).replace("\r\n", "\n");
        let mut text = hidden.replace_all(&text, "").into_owned();
        for (in_manual, here) in &self.replacements {
            text = text.replace(here.as_str(), in_manual);
        }

        // With certificates, an instance has the name of its own.
        (output.status.success(), text.replace("quartermaster.mcollective: ", "quartermaster: "))
    }

    /// Runs a page's block with `words` once. It must succeed, and print what the page shows.
    #[track_caller]
    pub fn prints(&self, page: &str, words: &str) {
        let example = Example::find(page, words);
        let (has_succeeded, printed) = self.paste(&example.commands);

        assert!(has_succeeded, "{}\n{printed}", example.commands);
        example.assert_shows(&printed);
    }

    /// Like [`Self::prints`], for commands that only look at a state which is yet to come.
    #[track_caller]
    pub fn comes_to_print(&self, page: &str, words: &str) {
        let example = Example::find(page, words);
        let began = Instant::now();

        // The last look is kept, so that a failure shows the difference.
        let (has_succeeded, printed) = eventually_blocking_within(2 * PATIENCE, words, || {
            let (has_succeeded, printed) = self.paste(&example.commands);
            let is_expected = has_succeeded && is_shown(&example.shown, &printed);
            (is_expected || began.elapsed() > PATIENCE).then_some((has_succeeded, printed))
        });

        assert!(has_succeeded, "{}\n{printed}", example.commands);
        example.assert_shows(&printed);
    }
}

#[test]
fn only_numbers_and_omissions_may_differ() {
    let shown = "web1  serving  2s\n\nkey SHA256:… (new)\n…\ndone\n";

    assert!(is_shown(shown, "web1 serving 1m 3s\nkey SHA256:abc (new)\ndone\n"));
    assert!(is_shown(shown, "web1 serving 2s\nkey SHA256:abc (new)\none\ntwo\ndone\n"));
    assert!(is_shown("for 628 ms, in 89 d 23 h\n", "for 2 s, in 90 d\n"));
    for printed in [
        "web2 serving 2s\nkey SHA256:abc (new)\ndone\n",
        "web1 serving never\nkey SHA256:abc (new)\ndone\n",
        "web1 serving 2s\nkey SHA256:abc\n(new)\ndone\n",
        "web1 serving 2s\nkey SHA256:abc (new)\ndone\nmore\n",
        "",
    ] {
        assert!(!is_shown(shown, printed), "{printed}");
    }
}
