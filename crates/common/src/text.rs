//! Formats parts of logs and messages for all packages: an error with its causes, a count with its noun, and
//! escapes in JSON. Use [`chain`] for an error that may contain untrusted text.

use std::error::Error;
use std::fmt::{Display, Write as _};

use quartermaster_kit::text::escape_bounded;

/// Maximum length of the line that [`chain`] returns, in characters.
const MAX_ERROR: usize = 500;

/// The error and its causes, joined by `: `, neither escaped nor truncated. Skips a cause whose text already
/// ends its wrapper's message, as in errors of the NATS library.
pub fn causes(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let message = cause.to_string();
        if !text.ends_with(&message) {
            // Writing to a String cannot fail.
            let _ = write!(text, ": {message}");
        }
        source = cause.source();
    }
    text
}

/// Like [`causes`], but with control characters escaped and truncated to 500 characters.
pub fn chain(error: &dyn Error) -> String {
    escape_bounded(&causes(error), MAX_ERROR)
}

/// A count with the words that agree with it, such as "1 server is" or "2 servers are".
pub fn counted<N: Copy + Display + PartialEq + From<u8>>(count: N, singular: &str, plural: &str) -> String {
    let words = if count == N::from(1) { singular } else { plural };
    format!("{count} {words}")
}

/// `\uXXXX`, or a surrogate pair of them.
pub(crate) fn json_escape(character: char) -> String {
    let mut escape = String::new();
    for unit in character.encode_utf16(&mut [0; 2]) {
        let _ = write!(escape, "\\u{unit:04x}");
    }
    escape
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    enum Wrapper {
        #[error("it failed: {0}")]
        Tells(#[source] Box<Self>),
        #[error("it failed")]
        Keeps(#[source] Box<Self>),
        #[error("no route")]
        Root,
    }

    #[test]
    fn only_one_is_singular() {
        assert_eq!(
            [0, 1, 2].map(|count| counted(count, "crash", "crashes")),
            ["0 crashes", "1 crash", "2 crashes"]
        );
    }

    #[test]
    fn json_escapes_cover_all_planes() {
        assert_eq!(['\u{ad}', '\u{e0041}'].map(json_escape), [r"\u00ad", r"\udb40\udc41"]);
    }

    #[test]
    fn each_cause_is_included_once() {
        let root = || Box::new(Wrapper::Root);
        for error in [Wrapper::Tells(root()), Wrapper::Keeps(root())] {
            assert_eq!(causes(&error), "it failed: no route");
        }

        let deep = Wrapper::Keeps(Box::new(Wrapper::Tells(root())));
        assert_eq!(causes(&deep), "it failed: it failed: no route");
    }
}
