//! Removes secrets from the standard error of a command.
//!
//! The engine isn't told which parts of a file are secret, and templates may have encoded them. So it hides
//! every word that may come from a file with a secret.

use std::collections::HashMap;

use quartermaster_kit::text::escape_bounded;

/// A word that has this many consecutive bytes in common with a file may be a part of a secret.
const MIN_COMMON_BYTES: usize = 6;
/// A run of letters and digits between punctuation is only masked if it has at least this length.
const SHORTEST_RUN: usize = 3;
/// Longest output in a report, in characters. Its middle is left out.
const MAX_SHOWN: usize = 480;
const MASK: &str = "***";
/// Besides white space, these characters usually surround a value in a file or a message.
const DELIMITERS: &[u8] = b"\"'`=:;,<>()[]{}@/.";

/// The content of a file with a secret.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct PrivateText {
    pub content: Vec<u8>,
    /// Short words of other modules than the command's would mostly match by chance.
    pub is_of_same_module: bool,
}

/// The parts by which a text is recognized: every window of [`MIN_COMMON_BYTES`] bytes, and optionally its words
/// and its runs of letters and digits, which also catch shorter secrets.
fn search_tokens(text: &[u8], with_short_words: bool) -> impl Iterator<Item = &[u8]> {
    let short = if with_short_words { text } else { &[] };
    let words = short.split(|byte| byte.is_ascii_whitespace() || DELIMITERS.contains(byte));
    let runs = short.split(|byte| !byte.is_ascii_alphanumeric()).filter(|run| run.len() >= SHORTEST_RUN);

    text.windows(MIN_COMMON_BYTES).chain(runs).chain(words).filter(|token| !token.is_empty())
}

/// Whether a word is only one of these paths, perhaps with quotes, line and column.
fn is_path_with_position(word: &[u8], paths: &[String]) -> bool {
    let word = std::str::from_utf8(word).unwrap_or_default().trim_matches(['"', '\'', ':', ',']);
    let is_position = |rest: &str| {
        let mut numbers = rest.split(':');
        let is_number =
            |text: &str| text.len() < MIN_COMMON_BYTES && text.bytes().all(|byte| byte.is_ascii_digit());
        numbers.next() == Some("") && numbers.all(is_number)
    };

    paths.iter().filter_map(|path| word.strip_prefix(path.as_str())).any(is_position)
}

/// For each token of the output, whether one of the private texts has it too.
fn find_private_tokens<'a>(output: &'a [u8], private: &[PrivateText]) -> HashMap<&'a [u8], bool> {
    // The output is short and the files may be long, so the output is indexed.
    let mut is_private: HashMap<&[u8], bool> =
        search_tokens(output, true).map(|token| (token, false)).collect();
    for text in private {
        // A file of one word is probably the secret itself, so it counts even if it is short.
        let is_single_word = !text.content.trim_ascii().iter().any(u8::is_ascii_whitespace);
        for token in search_tokens(&text.content, text.is_of_same_module || is_single_word) {
            if let Some(found) = is_private.get_mut(token) {
                *found = true;
            }
        }
    }
    is_private
}

/// Returns the output on one line, with possible secrets masked. `paths` are known to be public.
pub(super) fn masked(output: &[u8], private: &[PrivateText], paths: &[String]) -> String {
    let is_private = find_private_tokens(output, private);
    let shown = |word: &[u8]| {
        let may_be_secret = search_tokens(word, true).any(|token| is_private.get(token) == Some(&true));
        if may_be_secret && !is_path_with_position(word, paths) {
            return MASK.to_owned();
        }
        escape_bounded(&String::from_utf8_lossy(word), MAX_SHOWN)
    };

    let words = output.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    let mut words: Vec<String> = words.map(shown).collect();
    words.dedup_by(|next, word| next == MASK && word == MASK);
    shortened(words.join(" "))
}

fn shortened(text: String) -> String {
    let length = text.chars().count();
    if length <= MAX_SHOWN {
        return text;
    }

    let start = text.chars().take(MAX_SHOWN / 2);
    let end = text.chars().skip(length - MAX_SHOWN / 2);
    start.chain(" … ".chars()).chain(end).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_of_private_files_are_hidden() {
        for (file, is_of_same_module, output, expected) in [
            ("pw = s3cr3t!x", true, "bad value \"s3cr3t!x\"\nnear it", "bad value *** near it"),
            ("pw = hunter2hunter3", true, "cut at nter2hu...", "cut at ***"),
            ("pin=42;", true, "/etc/a:42:7: wrong '42'.", "/etc/a:42:7: wrong ***"),
            ("pw \"a b c\"", true, "got a b c there", "got *** there"),
            (r#"{"pw":"ab\"cde"}"#, true, "got ab\"cde", "got ***"),
            ("url=pg://u:k9@h", true, "password k9 refused", "password *** refused"),
            ("pw=/etc/a/hidden", true, "no /etc/a/hidden", "no ***"),
            ("the token is abcdef12", false, "the key abcdef12 is bad", "the key *** is bad"),
            ("k9\n", false, "got k9", "got ***"),
            ("", true, "red \u{1b}[31m", "red \\u{1b}[31m"),
        ] {
            let private = PrivateText { content: file.as_bytes().to_vec(), is_of_same_module };
            assert_eq!(masked(output.as_bytes(), &[private], &["/etc/a".to_owned()]), expected);
        }
    }

    #[test]
    fn long_output_keeps_both_ends() {
        let shown = masked(format!("first {}last", "noise ".repeat(500)).as_bytes(), &[], &[]);
        assert!(shown.starts_with("first") && shown.ends_with("last") && shown.len() < 500, "{shown}");
    }
}
