//! Tracks the parts of an inventory that were skipped or may have been misread, such as a row without a name or a
//! range of hosts with a typing mistake.
//!
//! The reader of each format adds them, and `Table` searches them when a key has no row. A server that may be meant
//! there gets an error instead of counting as unknown, because the rules may shut unknown servers down.

use super::TableError;
use super::index::{Span, normalize_key};

#[derive(Default)]
pub(super) struct UnreadParts {
    spans: Vec<Span>,
    /// Names or ranges of hosts, each with the place to report. For `spans`, the text at the place itself is
    /// searched.
    patterns: Vec<(String, Span)>,
}

impl UnreadParts {
    pub fn add(&mut self, part: Span) {
        self.spans.push(part);
    }

    pub fn add_pattern(&mut self, pattern: &str, place: Span) {
        self.patterns.push((pattern.to_owned(), place));
    }

    /// Fails if one of the parts of `text` may be about one of these keys.
    pub fn confirm_absent(&self, keys: &[&str], text: &str) -> Result<(), TableError> {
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
fn may_name(text: &str, keys: &[String]) -> bool {
    let is_in_word = |letter: char| letter.is_alphanumeric() || matches!(letter, '.' | '-' | '_' | '[');

    text.split(|letter| !is_in_word(letter)).map(normalize_key).any(|word| match word.split_once('[') {
        Some(("", rest)) => keys.iter().any(|key| key == rest),
        Some((start, _)) => keys.iter().any(|key| key.starts_with(start)),
        None => keys.contains(&word),
    })
}
