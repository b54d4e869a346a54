//! Values that end with a line break, as `echo` and editors write them.
//!
//! A rendered text is checked in its file's format: no value may change other settings, and the program must read
//! each secret unchanged. A text that passes is written as it is. Where the line break of a secret without a
//! filter, such as `|json`, makes the checks fail, the program gets the secret without it.

use quartermaster_mesh_proto::Kind;
use quartermaster_mesh_proto::plan::Format;

use super::format::{RejectedValue, RenderContext};
use crate::managed::{ManagedError, guessed_settings, settings};
use crate::template::{InsertedValue, Value, chomped};

/// Each shortened value costs a check of the whole text, so after this many, all remaining values are
/// shortened at once.
const MAX_SHORTENED_ONE_BY_ONE: usize = 32;

impl RenderContext<'_> {
    /// Returns the text to write, or the value that prevents it.
    pub(crate) fn checked_text(&self, path: &str) -> Result<Result<Vec<u8>, RejectedValue>, ManagedError> {
        let Some(first) = self.first_rejected_value(path)? else { return Ok(Ok(self.text())) };

        let mut shortened = self.clone();
        let mut refusal = Some(first);
        let mut rounds = 0;
        while let Some((at, why)) = refusal {
            rounds += 1;
            // Of several values in one setting, the first is blamed. If that has no line break to remove,
            // another may be the cause.
            let mut has_changed = false;
            if rounds <= MAX_SHORTENED_ONE_BY_ONE {
                has_changed = shortened.chomp(at);
            }
            if !has_changed {
                has_changed = shortened.chomp_all();
            }
            if !has_changed {
                return Ok(Err((at, why)));
            }
            refusal = shortened.first_rejected_value(path)?;
        }

        // If the line breaks only add empty lines that mean nothing, the original is kept. Machines may
        // already have that file, and other bytes would restart their programs.
        let original = self.text();
        let shortened = shortened.text();
        Ok(Ok(if reads_the_same(self.format, &original, &shortened) { original } else { shortened }))
    }

    /// Removes the line break of a value without a filter. Returns false if there is none.
    fn chomp(&mut self, at: usize) -> bool {
        let Some((value, kind)) = self.values.get_mut(at) else { return false };

        // Config values are only shortened in `ini` without a named dialect. Its check counts lines, so it
        // refuses any value that adds an empty line. `Collected` values are whole lines from other modules,
        // and keep their line breaks.
        let is_candidate = match kind {
            Kind::Secret => true,
            Kind::Collected => false,
            _ => self.format == Format::Ini,
        };
        if !is_candidate || value.filter.is_some() {
            return false;
        }
        let Some(line) = chomped(value.written.as_bytes()) else { return false };

        // This is what `echo "$UNSET"` writes, and nobody wants an empty password by accident.
        if line.is_empty() && *kind == Kind::Secret {
            return false;
        }

        let line = Value::bytes(line.to_vec());
        *value = InsertedValue { intended: line.clone(), written: line, ..InsertedValue::default() };
        true
    }

    fn chomp_all(&mut self) -> bool {
        let mut has_changed = false;
        for at in 0..self.values.len() {
            has_changed |= self.chomp(at);
        }
        has_changed
    }
}

/// Whether the texts differ only in empty lines that mean nothing.
fn reads_the_same(format: Format, original: &[u8], shortened: &[u8]) -> bool {
    // A shell takes a carriage return for a part of the value, so it counts as a difference.
    fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
        text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty())
    }

    lines(original).eq(lines(shortened))
        && match format {
            // The dialect is unknown, so the texts are compared in every one that can read them.
            Format::Ini => guessed_settings(original) == guessed_settings(shortened),
            _ => settings(format, original).ok() == settings(format, shortened).ok(),
        }
}
