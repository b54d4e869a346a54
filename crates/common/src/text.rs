//! Formats an error with all its causes as one line, for logs and messages in all packages. [`chain`] also escapes
//! and truncates the line, which is needed if an error may contain untrusted text.

use std::error::Error;
use std::fmt::Write as _;

use quartermaster_kit::text::escape_bounded;

/// Maximum length of the line that [`chain`] returns, in characters.
const MAX_ERROR: usize = 500;

/// The error and its causes, joined by `: `, neither escaped nor truncated. Skips a cause whose text already
/// ends its wrapper's message, as in errors of the NATS library.
pub fn causes(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let told = cause.to_string();
        if !text.ends_with(&told) {
            // Writing to a String cannot fail.
            let _ = write!(text, ": {told}");
        }
        source = cause.source();
    }
    text
}

/// Like [`causes`], but with control characters escaped and truncated to 500 characters.
pub fn chain(error: &dyn Error) -> String {
    escape_bounded(&causes(error), MAX_ERROR)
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
    fn each_cause_is_included_once() {
        let root = || Box::new(Wrapper::Root);
        for error in [Wrapper::Tells(root()), Wrapper::Keeps(root())] {
            assert_eq!(causes(&error), "it failed: no route");
        }

        let deep = Wrapper::Keeps(Box::new(Wrapper::Tells(root())));
        assert_eq!(causes(&deep), "it failed: it failed: no route");
    }
}
