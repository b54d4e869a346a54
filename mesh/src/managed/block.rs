//! Manages a block of lines between two marker lines.

use super::{Buffer, ManagedError, bare, close_last_line, ending, lines, push_lines};
use crate::wire::plan::Managed;

/// The marker lines of a module, without line endings. Indentation in the file is ignored.
#[derive(Debug)]
pub(super) struct Markers {
    begin: Vec<u8>,
    end: Vec<u8>,
    any_begin: Vec<u8>,
    any_end: Vec<u8>,
}

impl Markers {
    pub(super) fn new(managed: &Managed, module: &str) -> Self {
        let comment = managed.comment.as_deref().unwrap_or_default();
        let tail = managed.comment_end.as_ref().map(|end| format!(" {end}")).unwrap_or_default();
        Self {
            begin: format!("{comment} quartermaster begin {module}{tail}").into_bytes(),
            end: format!("{comment} quartermaster end {module}{tail}").into_bytes(),
            any_begin: format!("{comment} quartermaster begin ").into_bytes(),
            any_end: format!("{comment} quartermaster end ").into_bytes(),
        }
    }

    fn is_any(&self, line: &[u8]) -> bool {
        let line = line.trim_ascii();
        line.starts_with(self.any_begin.trim_ascii_start())
            || line.starts_with(self.any_end.trim_ascii_start())
    }
}

/// The text before and after a block.
type AroundBlock<'a> = (&'a [u8], &'a [u8]);

/// Finds the engine's block, if there is one.
fn find<'a>(markers: &Markers, target: &'a [u8]) -> Result<Option<AroundBlock<'a>>, ManagedError> {
    let damaged = |detail, at: usize| ManagedError::Markers { detail, line: at + 1 };
    let all = lines(target);
    let places = |marker: &[u8]| -> Vec<usize> {
        all.iter()
            .enumerate()
            .filter(|(_, line)| line.trim_ascii() == marker.trim_ascii())
            .map(|(at, _)| at)
            .collect()
    };
    match (places(&markers.begin).as_slice(), places(&markers.end).as_slice()) {
        ([], []) => Ok(None),
        ([begin], [end]) if begin < end => {
            if let Some(at) = all.iter().take(*end).skip(begin + 1).position(|line| markers.is_any(line)) {
                return Err(damaged("it contains the marker of another module", begin + 1 + at));
            }
            let split_at_line = |at| target.split_at(all.iter().take(at).map(|line| line.len()).sum());
            Ok(Some((split_at_line(*begin).0, split_at_line(end + 1).1)))
        }
        ([begin], [_]) => Err(damaged("the end marker is before the begin marker", *begin)),
        ([_, second, ..], _) => Err(damaged("there are two begin markers", *second)),
        (_, [_, second, ..]) => Err(damaged("there are two end markers", *second)),
        ([begin], []) => Err(damaged("the end marker is missing", *begin)),
        ([], [end]) => Err(damaged("the begin marker is missing", *end)),
    }
}

/// Number of bytes that must stay at the start of the file: a `#!` line, or an XML or PHP declaration.
fn head(target: &[u8]) -> usize {
    let first_line = lines(target).first().copied().unwrap_or_default();
    if target.starts_with(b"<?xml") {
        let declaration = target.windows(2).position(|pair| pair == b"?>").map_or(0, |at| at + 2);
        // An XML declaration may span several lines or be followed by content on the same line.
        if declaration != bare(first_line).len() {
            return declaration;
        }
    }
    if target.starts_with(b"#!") || target.starts_with(b"<?") { first_line.len() } else { 0 }
}

pub(super) fn merge(
    markers: &Markers,
    target: &[u8],
    fragment: &[u8],
    at_start: bool,
) -> Result<Vec<u8>, ManagedError> {
    if let Some(at) = lines(fragment).iter().position(|line| markers.is_any(line)) {
        return Err(ManagedError::Markers { detail: "the new content contains a marker line", line: at + 1 });
    }
    let ending = ending(target);
    let place = if at_start { head(target) } else { target.len() };
    let (before, after) = find(markers, target)?.unwrap_or(target.split_at(place));
    let mut out = Buffer::with_capacity(target.len() + fragment.len() * 2 + markers.begin.len() * 2);
    out.push(before);
    close_last_line(&mut out, ending);
    push_lines(&mut out, &markers.begin, ending);
    push_lines(&mut out, fragment, ending);
    push_lines(&mut out, &markers.end, ending);
    out.push(after);
    Ok(out.take())
}

pub(super) fn withdraw(markers: &Markers, target: &[u8]) -> Result<Vec<u8>, ManagedError> {
    let (before, after) = find(markers, target)?.unwrap_or((target, b""));
    Ok([before, after].concat())
}
