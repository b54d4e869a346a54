//! Keeps a screen from printing one long message several times.
//!
//! One fault often has several consequences, whose texts all end with its message.

/// A shorter message is repeated, because `as above` would save nothing.
const MIN_LENGTH: usize = 30;

/// The texts that a screen has so far.
#[derive(Default)]
pub(super) struct ShownTexts(Vec<String>);

impl ShownTexts {
    /// Replaces the end of `text`, from a colon on, if an earlier text has ended in the same way.
    pub(super) fn shortened(&self, text: &str) -> String {
        let starts = text.match_indices(": ").map(|(at, colon)| at + colon.len());
        let mut parts = std::iter::once(0).chain(starts).map(|at| text.split_at(at));
        let is_shown = |end: &str| end.len() >= MIN_LENGTH && self.0.iter().any(|shown| shown.ends_with(end));

        parts
            .find(|(_, end)| is_shown(end))
            .map_or_else(|| text.to_owned(), |(start, _)| format!("{start}as above"))
    }

    /// Like [`Self::shortened`], for a text that is shown whole, so that later ones can refer to it.
    pub(super) fn add(&mut self, text: &str) -> String {
        let shown = self.shortened(text);
        self.0.push(shown.clone());
        shown
    }
}
