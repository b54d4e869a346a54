//! Lists the texts that users read in `target/messages.txt`: errors, log lines, printed texts and help. Checks them for common
//! language errors.

use std::fmt::Write as _;
use std::ops::Range;
use std::path::Path;

use crate::conventions::code::shipped_texts;
use crate::conventions::tree::{Offence, Tree, is_test_file};

/// Phrases to avoid, each with a suggestion.
const PHRASES: [(&str, &str); 20] = [
    ("anew", "write `again`"),
    ("called off", "write `cancelled`"),
    ("could not be had", "write `could not get`"),
    ("in so many words", "write what it is"),
    ("last words", "write `last line on standard error`"),
    ("nobody", "write who does not: `no client`, `no user`"),
    ("of its own accord", "write `by itself`"),
    ("overseer", "write what has failed, such as `internal supervisor`"),
    ("put off", "write `deferred`"),
    ("sign of life", "write `response`"),
    ("stands twice", "write `is set twice`"),
    ("take back", "write `undo`"),
    ("taken back", "write `undone`"),
    ("taking back", "write `undoing`"),
    ("that is none", "write `not a valid …`"),
    ("there twice", "write `is listed twice`"),
    (" tries:", "write `attempts`, and `1 attempt`"),
    (" ward ", "write what it is, such as `process`"),
    (" wards ", "write what they are, such as `processes`"),
    ("whoever", "write who: `the user who`, `another server`"),
];

/// Names of durations. With `{:?}`, they are shown with up to nine decimals.
const DURATIONS: [&str; 8] = ["after", "delay", "every", "limit", "patience", "timeout", "took", "waited"];

/// A text and its position.
pub struct Message<'a> {
    pub file: &'a str,
    pub line: usize,
    pub text: String,
    /// The text of an error, which may be printed after other text.
    is_error: bool,
}

/// All texts with at least two words in non-test code, including the help of the command lines.
pub fn messages(tree: &Tree) -> Vec<Message<'_>> {
    let is_shipped = |file: &str| {
        file.contains("src/")
            && !file.starts_with("crates/test-support/")
            && !file.contains("/testing/")
            && !is_test_file(file)
    };
    let files = tree.rust("").filter(|(file, _)| is_shipped(file));
    files.flat_map(|(file, text)| in_file(file, text)).collect()
}

fn in_file<'a>(file: &'a str, text: &str) -> Vec<Message<'a>> {
    let mut messages: Vec<Message<'a>> = Vec::new();
    let mut line = 1;
    let mut end = 0;
    let mut help_line = 0;
    for range in shipped_texts(text) {
        line += text[end..range.start].matches('\n').count();
        end = range.start;
        let before = text[..range.start].trim_end();
        let found = &text[range.clone()];
        if let Some(help) = found.strip_prefix("///") {
            if is_help(text, &range) {
                let is_same = help_line + 1 == line;
                help_line = line;
                match messages.last_mut().filter(|_| is_same) {
                    Some(last) => last.text.push_str(help),
                    None => {
                        messages.push(Message { file, line, text: help.trim().to_owned(), is_error: false });
                    }
                }
            }
        } else if let Some(content) = content(found)
            && !before.ends_with("reason =")
        {
            messages.push(Message { file, line, text: content, is_error: before.ends_with("#[error(") });
        }
    }
    messages.retain(|message| words(&message.text).count() > 1);
    messages
}

/// Whether the comment at this place is the help of an option, an argument or a subcommand.
fn is_help(text: &str, comment: &Range<usize>) -> bool {
    let mut next = text[comment.end..].lines().map(str::trim);
    let is_option = next
        .find(|line| !line.is_empty() && !line.starts_with("///"))
        .is_some_and(|line| line.starts_with("#[arg("));
    let item = text[..comment.start].rfind("\n}").unwrap_or_default();
    let mut item = text[item..comment.start].lines();
    is_option || item.any(|line| line.starts_with("#[derive(") && line.contains("Subcommand"))
}

/// The content of a string literal, with continued lines joined. `None` for comments and character literals.
fn content(literal: &str) -> Option<String> {
    let start = literal.find('"')?;
    let is_string = literal[..start].chars().all(|c| matches!(c, 'b' | 'r' | '#'));
    let inner = literal[start..].trim_end_matches('#').strip_prefix('"')?.strip_suffix('"')?;
    let mut parts = inner.split("\\\n");
    let first = parts.next()?.to_owned();
    is_string.then(|| parts.fold(first, |text, part| text + part.trim_start()).replace("\\\"", "\""))
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split_whitespace().filter(|word| word.chars().any(char::is_alphabetic))
}

/// Lists all messages with their positions.
pub fn list(messages: &[Message<'_>]) -> String {
    messages.iter().fold(String::new(), |mut list, Message { file, line, text, .. }| {
        // Writing to a string cannot fail.
        let _ = writeln!(list, "{file}:{line}: {text}");
        list
    })
}

/// Writes the list to the `target` folder.
pub fn write_list(tree: &Tree) {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("messages.txt");
    std::fs::write(&path, list(&messages(tree))).unwrap();
    println!("every message: {}", path.display());
}

pub fn are_plain_english(tree: &Tree) -> Vec<Offence> {
    let offence = |message: &Message<'_>, rule| Offence {
        file: message.file.to_owned(),
        line: message.line,
        found: message.text.clone(),
        rule,
    };
    messages(tree)
        .iter()
        .flat_map(|message| faults(message).into_iter().map(|rule| offence(message, rule)))
        .collect()
}

fn faults(message: &Message<'_>) -> Vec<&'static str> {
    let text = message.text.as_str();
    let mut faults = Vec::new();
    let mut check = |is_wrong: bool, rule| faults.extend(is_wrong.then_some(rule));
    for (phrase, better) in PHRASES {
        check(text.contains(phrase), better);
    }
    check(is_no(text), "write \"is not a …\" instead of \"is no …\"");
    check(repeats(text), "a word is repeated");
    check(
        DURATIONS.iter().any(|name| text.contains(&format!("{{{name}:?}}"))),
        "a duration is shown with `time::rounded`",
    );
    if message.is_error {
        let mut first = text.chars();
        let capital =
            first.next().is_some_and(char::is_uppercase) && first.next().is_some_and(char::is_lowercase);
        check(capital, "an error begins with a lower-case letter, since others are put before it");
        check(text.ends_with('.'), "an error has no full stop, since its cause may follow");
        check(text.contains("  "), "two spaces");
    }
    faults
}

/// `is no name`, but not `there is no name` or `is no longer`.
fn is_no(text: &str) -> bool {
    text.match_indices(" is no ").any(|(at, phrase)| {
        !text[..at].ends_with("there") && !text[at + phrase.len()..].starts_with("longer")
    })
}

fn repeats(text: &str) -> bool {
    let words: Vec<&str> = text.split(' ').collect();
    let is_word = |word: &str| !word.is_empty() && word.chars().all(char::is_alphabetic);
    words.windows(2).any(|pair| matches!(pair, [first, second] if first == second && is_word(first)))
}
