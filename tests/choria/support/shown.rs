//! Runs the manual's commands on a terminal, and compares what they print with the output that it shows.

use std::time::Instant;

use quartermaster_test_support::manual::ManualExample;
use regex::Regex;

use super::folder::Folder;
use super::{PATIENCE, eventually_blocking_within};

/// The width of the terminal, which lets the output fit into a page.
const COLUMNS: usize = 106;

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
        let example = ManualExample::find(page, words);
        let (has_succeeded, printed) = self.paste(&example.commands);

        assert!(has_succeeded, "{}\n{printed}", example.commands);
        example.assert_shows(&printed);
    }

    /// Like [`Self::prints`], for commands that only look at a state which is yet to come.
    #[track_caller]
    pub fn comes_to_print(&self, page: &str, words: &str) {
        let example = ManualExample::find(page, words);
        let began = Instant::now();

        // The last look is kept, so that a failure shows the difference.
        let (has_succeeded, printed) = eventually_blocking_within(2 * PATIENCE, words, || {
            let (has_succeeded, printed) = self.paste(&example.commands);
            let is_expected = has_succeeded && example.shows(&printed);
            (is_expected || began.elapsed() > PATIENCE).then_some((has_succeeded, printed))
        });

        assert!(has_succeeded, "{}\n{printed}", example.commands);
        example.assert_shows(&printed);
    }
}
