//! Compares what commands print with the output that the manual shows in a `text` block after them.
//!
//! In that block, `…` stands for any text in its line, and `…` alone on a line stands for any lines. A word that
//! begins with a digit matches any such words, because times and dates differ between runs. Spaces and empty lines
//! are ignored.

use std::fs;

use regex::Regex;

use crate::repository;

/// The language and text of each code block of a page, whose path is relative to the repository.
pub fn code_blocks(page: &str) -> Vec<(String, String)> {
    let text = fs::read_to_string(repository().join(page)).unwrap();
    let parts = text.split("```").skip(1).step_by(2).map(|block| block.split_once('\n').unwrap());
    parts.map(|(language, text)| (language.to_owned(), text.to_owned())).collect()
}

/// A block of commands and its output.
#[derive(Debug)]
pub struct ManualExample {
    pub commands: String,
    shown: String,
}

impl ManualExample {
    /// The first block of `docs/<page>.md` that contains `words` and is followed by its output.
    #[track_caller]
    pub fn find(page: &str, words: &str) -> Self {
        let blocks = code_blocks(&format!("docs/{page}.md"));
        let is_wanted = |pair: &&[(String, String)]| {
            pair[0].0 != "text" && pair[0].1.contains(words) && pair[1].0 == "text"
        };

        let found = blocks.windows(2).find(is_wanted);
        let pair = found.unwrap_or_else(|| panic!("{page} shows no output of a block with {words}"));
        Self { commands: pair[0].1.clone(), shown: pair[1].1.clone() }
    }

    pub fn shows(&self, printed: &str) -> bool {
        is_shown(&self.shown, printed)
    }

    #[track_caller]
    pub fn assert_shows(&self, printed: &str) {
        let Self { commands, shown } = self;
        assert!(is_shown(shown, printed), "{commands}\nprints:\n{printed}\nbut the manual shows:\n{shown}");
    }
}

/// The lines that are not empty, with single spaces between their words. A unit of time is joined to its number.
fn normalized_lines(text: &str) -> Vec<String> {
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
    let pattern: String = normalized_lines(shown).iter().map(|line| line_pattern(line)).collect();
    let printed = normalized_lines(printed).join("\n") + "\n";

    Regex::new(&format!("^{pattern}$")).unwrap().is_match(&printed)
}

/// Fails unless the page shows this output after its block with `words`.
#[track_caller]
pub fn assert_shown(page: &str, words: &str, printed: &str) {
    ManualExample::find(page, words).assert_shows(printed);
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
