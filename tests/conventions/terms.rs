//! Keeps retired words out of messages and the manual, which use the standard terms of the field.
//!
//! Interfaces keep their names, so text in code font, link targets, keys and file names are not checked.

use std::sync::LazyLock;

use regex::Regex;

use crate::conventions::messages::messages;
use crate::conventions::tree::{Offence, Tree};

/// A pattern for each retired word, and what to write instead.
const RETIRED: [(&str, &str); 16] = [
    (r"call(s|ed|ing)? (\w+ ){0,2}back", "write `reprovision`"),
    (
        r"put(s|ting)? (it|them|(a|the) server|servers) back|(is|are|be|was|were) put back",
        "write `roll back`",
    ),
    (r"rehears\w+", "write `preflight check`"),
    (r"census(es)?", "write `fleet scan`"),
    (r"obey\w*", "write `accept`"),
    (r"last call", "write `emergency renewal`"),
    (r"staging", "write `canary rollout`, or the key in code font"),
    (r"verdicts?", "write `health summary`"),
    (r"remed(y|ies)", "write `fix`"),
    (r"unfit", "write `unusable` or `invalid`"),
    (r"stranded", "write `out of service`"),
    (r"strangers?", "write `unauthorized machine`"),
    (r"folders?", "write `directory`"),
    (r"processor time", "write `CPU time`"),
    (r"stand-ins?", "write `dummy value`"),
    (r"catalogues?", "write `module catalog`"),
];

/// Texts that programs compare, so they can't change: a file, and words by which to recognize the text.
const STABLE_TEXTS: [(&str, &str); 9] = [
    // Prefixes of piped output.
    ("src/cli/control/hosts.rs", "last rehearsal: "),
    ("src/cli/control/status.rs", "verdict: "),
    ("src/cli/control/status.rs", "staging: "),
    // Values in JSON output.
    ("crates/lab/src/mesh/bench/machines/phases.rs", ": processor time of "),
    ("crates/lab/src/mesh/demo/steps.rs", "the catalogue is valid"),
    // Stored in shared records.
    ("actors/src/servers/private.rs", "it could not be called back"),
    // Lock files have the digest of this schema.
    ("crates/providers/src/builtin/file.rs", "\"description\":"),
    // Scripts, with a variable of that name.
    ("crates/emulator/src/bench/initialised.rs", "\"directory\""),
    ("src/site/texts.rs", "cd \"$folder\""),
];

/// These reproduce or recognize the texts of earlier releases.
const EARLIER_TEXTS: [&str; 3] = ["/compat", "model/migrate.rs", "src/site/comments.rs"];
const LOG_LINES: &str = "docs/reference/log.md";
/// These explain the retired words that interfaces still have.
const EXPLANATIONS: [&str; 2] = [LOG_LINES, "docs/concepts.md"];

static PATTERNS: LazyLock<Vec<(Regex, &str)>> = LazyLock::new(|| {
    let whole_word = |pattern| Regex::new(&format!(r"(?i)\b({pattern})\b")).unwrap();
    RETIRED.iter().map(|(pattern, better)| (whole_word(pattern), *better)).collect()
});

/// Code spans, link targets, placeholders, options, and names with a dot or a slash in them.
static NAMES: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"`[^`]*`|\]\([^)]*\)|\{[^{} ]*\}|--[\w-]+|[\w-]+([./#][\w-]+)+").unwrap());
static PLACEHOLDER: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"\{[^{} ]*\}").unwrap());

pub fn are_standard(tree: &Tree) -> Vec<Offence> {
    let log_lines = tree.get(LOG_LINES).unwrap_or_default();
    let mut offences = Vec::new();

    for message in messages(tree) {
        let (file, text) = (message.file, message.text.as_str());
        let is_log_line = file.starts_with("actors/src/metrics/")
            && PLACEHOLDER.split(text).all(|part| log_lines.contains(part));
        let is_stable = STABLE_TEXTS.iter().any(|(path, words)| *path == file && text.contains(words));
        if !is_log_line && !is_stable && !EARLIER_TEXTS.iter().any(|path| file.contains(path)) {
            offences.extend(retired_words(file, message.line, text));
        }
    }

    for (file, text) in tree.files().filter(|(file, _)| is_manual(file)) {
        let mut is_code = false;
        for (line, number) in text.lines().zip(1..) {
            is_code ^= line.trim_start().starts_with("```");
            if !is_code {
                offences.extend(retired_words(file, number, line));
            }
        }
    }
    offences
}

fn is_manual(file: &str) -> bool {
    let is_page = file.starts_with("docs/") && file.rsplit('.').next() == Some("md");
    (is_page || ["README.md", "SECURITY.md"].contains(&file)) && !EXPLANATIONS.contains(&file)
}

fn retired_words(file: &str, line: usize, text: &str) -> Vec<Offence> {
    let prose = NAMES.replace_all(text, "_");
    let found = PATTERNS.iter().filter_map(|(pattern, rule)| Some((pattern.find(&prose)?, *rule)));
    found
        .map(|(word, rule)| Offence { file: file.to_owned(), line, found: word.as_str().to_owned(), rule })
        .collect()
}
