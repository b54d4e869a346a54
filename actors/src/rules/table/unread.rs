//! Tracks the parts of an inventory that were skipped or may have been misread, such as a row without a name or a
//! range of hosts with a typing mistake.
//!
//! The reader of each format adds them, and `Table` searches them when a lookup key, usually a server's name, has no
//! row. A server that may be meant there gets an error instead of counting as unknown, because the rules may shut
//! unknown servers down.

use super::TableError;
use super::index::{Span, normalize_key};

#[derive(Default)]
pub(super) struct UnparsedParts {
    /// The positions of skipped parts in the inventory's text. The text at each position is searched, and its line is
    /// reported.
    spans: Vec<Span>,
    /// Names or ranges of hosts that are searched instead of the text, each with the position whose line is reported.
    patterns: Vec<(String, Span)>,
}

impl UnparsedParts {
    pub(super) fn add(&mut self, part: Span) {
        self.spans.push(part);
    }

    pub(crate) fn add_pattern(&mut self, pattern: &str, place: Span) {
        self.patterns.push((pattern.to_owned(), place));
    }

    /// Fails if one of the unparsed parts may be about one of these keys. `text` is the whole inventory.
    pub(crate) fn confirm_absent(&self, keys: &[&str], text: &str) -> Result<(), TableError> {
        let keys: Vec<_> = keys.iter().map(|key| normalize_key(key)).collect();

        let spans = self.spans.iter().map(|span| (span.within(text), span));
        let mut parts = spans.chain(self.patterns.iter().map(|(pattern, place)| (pattern.as_str(), place)));
        match parts.find(|(part, _)| may_name(part, &keys)) {
            Some((_, place)) => {
                let what = "this line may refer to the server, but cannot be parsed as an inventory row";
                Err(TableError::new(place.line(text), what, "run `quartermaster check` for details"))
            }
            None => Ok(()),
        }
    }
}

/// Whether a word of the text is one of the keys, or a range that begins like one.
///
/// Keys and words are compared in lower case, without a final dot. `[` counts as part of a word, so the broken range
/// `web[01:2O]` yields the word `web[01`, which may mean any key that begins with `web`. A word that begins with the
/// bracket, as in `[web1]`, has no such prefix, and only means the key `web1`.
fn may_name(text: &str, keys: &[String]) -> bool {
    let is_in_word = |letter: char| letter.is_alphanumeric() || matches!(letter, '.' | '-' | '_' | '[');

    text.split(|letter| !is_in_word(letter)).map(normalize_key).any(|word| match word.split_once('[') {
        Some(("", rest)) => keys.iter().any(|key| key == rest),
        Some((start, _)) => keys.iter().any(|key| key.starts_with(start)),
        None => keys.contains(&word),
    })
}
