//! Finds out whether a secret may remain in a shared file, because a program or a person has copied it. The
//! file must then stay private when the engine takes out its fragment.
//!
//! The engine isn't told which values are secret. So it notes every value, and every long word of one, that
//! is new to the file. A *trace* is the hash of such a value or word.

use std::collections::BTreeSet;

use quartermaster_mesh_proto::plan::Format;
use sha2::{Digest as _, Sha256};

use super::{FileClaims, settings};
use crate::encoding::Encoding;

/// Shorter words occur in a file by chance.
const MIN_WORD_LENGTH: usize = 6;
const MAX_TRACES: usize = 10_000;

/// The hashes of these texts and of their words.
fn hashes<'t>(texts: impl IntoIterator<Item = &'t str>) -> BTreeSet<u64> {
    let words = texts.into_iter().flat_map(|text| {
        text.split(|c: char| !c.is_alphanumeric()).chain(text.split_whitespace()).chain([text])
    });
    let hash = |word: &str| Sha256::digest(word).as_slice().first_chunk().copied().map(u64::from_be_bytes);
    words.filter(|word| word.len() >= MIN_WORD_LENGTH).filter_map(hash).collect()
}

/// The traces of the values in a text.
fn traces_in_values(format: Format, text: &[u8]) -> BTreeSet<u64> {
    let settings = settings(format, text).unwrap_or_default();
    let values = settings.iter().map(|setting| match format {
        // Each setting of a block is a whole line, whose first word is probably a name.
        Format::Block => setting
            .value
            .trim_start()
            .split_once(['=', ' ', '\t'])
            .map_or(setting.value.as_str(), |(_, rest)| rest),
        _ => &setting.value,
    });
    hashes(values)
}

/// The traces of a text's values and of all its lines.
fn traces_in_values_and_lines(format: Format, text: &[u8]) -> BTreeSet<u64> {
    &traces_in_values(format, text) | &hashes(Encoding::decode(text).1.lines())
}

impl FileClaims {
    /// Records the traces of a fragment that contains a secret. Must be called with the `target` from before
    /// the merge.
    pub fn trace(&mut self, format: Format, fragment: &[u8], target: &[u8]) {
        let in_fragment = traces_in_values(format, fragment);
        let in_target = traces_in_values_and_lines(format, target);
        let capacity = MAX_TRACES.saturating_sub(self.taken.traces.len());
        self.taken.traces.extend(in_fragment.difference(&in_target).take(capacity));
    }

    /// True if `text` has a trace that doesn't come from `fragment`, which has no secret.
    pub fn may_contain_secret(&self, format: Format, text: &[u8], fragment: &[u8]) -> bool {
        let in_text = traces_in_values_and_lines(format, text);
        let harmless = traces_in_values_and_lines(format, fragment);
        in_text.difference(&harmless).any(|hash| self.taken.traces.contains(hash))
    }
}
