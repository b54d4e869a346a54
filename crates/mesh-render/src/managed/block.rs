//! Manages a block of lines between two marker lines.
//!
//! This is for files whose syntax the mesh doesn't know. The fragment belongs between
//! `# quartermaster begin MODULE` and `# quartermaster end MODULE`.

use std::ops::Range;

use quartermaster_mesh_proto::plan::{Managed, MarkerPlace};

use super::ManagedError;
use super::text::{SpanEdit, SpanEdits, Spans as _};

/// The marker lines of a module, without line endings. Indentation in the file is ignored.
struct Markers {
    begin: String,
    end: String,
    /// How the marker lines of every module begin.
    prefixes: [String; 2],
}

impl Markers {
    fn new(managed: &Managed, module: &str) -> Self {
        let comment = managed.comment.as_deref().unwrap_or_default();
        let tail = managed.comment_end.as_ref().map_or_default(|end| format!(" {end}"));
        let prefixes = ["begin", "end"].map(|word| format!("{comment} quartermaster {word} "));
        let [begin, end] = prefixes.clone().map(|start| format!("{start}{module}{tail}"));
        Self { begin, end, prefixes }
    }

    /// Whether the line is a marker of this or any other module.
    fn is_any_marker(&self, line: &str) -> bool {
        self.prefixes.iter().any(|start| line.trim_ascii().starts_with(start.trim_ascii_start()))
    }

    /// Finds the lines of the module's block, if there is one.
    fn find(&self, target: &str) -> Result<Option<Range<usize>>, ManagedError> {
        let damaged = |detail, at: usize| ManagedError::Markers { detail, line: at + 1 };
        let all: Vec<&str> = target.split_inclusive('\n').collect();
        let line_indexes = |marker: &str| -> Vec<usize> {
            let found = all.iter().enumerate().filter(|(_, line)| line.trim_ascii() == marker.trim_ascii());
            found.map(|(at, _)| at).collect()
        };

        match (line_indexes(&self.begin).as_slice(), line_indexes(&self.end).as_slice()) {
            ([], []) => Ok(None),
            ([begin], [end]) if begin < end => {
                if let Some(at) =
                    all.iter().take(*end).skip(begin + 1).position(|line| self.is_any_marker(line))
                {
                    return Err(damaged("the block contains the marker of another module", begin + 1 + at));
                }
                let offset = |at| all.iter().take(at).map(|line| line.len()).sum();
                Ok(Some(offset(*begin)..offset(end + 1)))
            }
            ([begin], [_]) => Err(damaged("the end marker is before the begin marker", *begin)),
            ([_, second, ..], _) => Err(damaged("there are two begin markers", *second)),
            (_, [_, second, ..]) => Err(damaged("there are two end markers", *second)),
            ([begin], []) => Err(damaged("the end marker is missing", *begin)),
            ([], [end]) => Err(damaged("the begin marker is missing", *end)),
        }
    }
}

/// Number of bytes that must stay at the start of the file: a `#!` line, or an XML or PHP declaration.
fn preamble_length(target: &str) -> usize {
    if target.starts_with("<?xml") {
        let declaration = target.find("?>").map_or(0, |at| at + 2);
        // An XML declaration may span several lines or be followed by content on the same line.
        if declaration != target.line_end(0) {
            return declaration;
        }
    }

    if target.starts_with("#!") || target.starts_with("<?") { target.next_line(0) } else { 0 }
}

/// Writes the module's block, or removes it if there is no fragment.
pub(super) fn merge(
    managed: &Managed,
    module: &str,
    target: &str,
    fragment: Option<&str>,
) -> Result<String, ManagedError> {
    let markers = Markers::new(managed, module);
    let lines = fragment.unwrap_or_default().lines();
    if let Some(at) = lines.clone().position(|line| markers.is_any_marker(line)) {
        return Err(ManagedError::Markers { detail: "the new content contains a marker line", line: at + 1 });
    }

    // An existing block is replaced where it is. `place` only says where a new one goes.
    let place = if managed.place == MarkerPlace::Start { preamble_length(target) } else { target.len() };
    let range = markers.find(target)?.unwrap_or(place..place);

    let mut replacement = Vec::new();
    if fragment.is_some() {
        let mut block = vec![markers.begin.as_str()];
        block.extend(lines);
        block.push(&markers.end);
        replacement.push(SpanEdit::lines(range.start, 0, block.join("\n")));
    }
    replacement.push(SpanEdit::remove(range));

    let mut edits = SpanEdits::default();
    edits.add(replacement);
    Ok(edits.apply(target))
}
