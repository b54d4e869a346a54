//! Edits a file whose dialect isn't named. An edit is made if all dialects that the file may have agree on
//! it.
//!
//! The fragment is merged into the target once in each dialect that can read both. If the results differ, a
//! second attempt replaces comments along with their values, and a third leaves out the dialects that `hints`
//! finds unlikely.

use quartermaster_mesh_proto::plan::Format;

use super::dialect::{COMMON, DIALECTS, Dialect};
use super::{IniSyntax, hints};
use crate::managed::edit::{self, Syntax as _};
use crate::managed::text::Spans as _;
use crate::managed::{FileClaims, ManagedError, MergeInput};

type MergeResult = Result<(String, FileClaims), ManagedError>;

pub(super) struct PlainMerge<'a> {
    pub target: &'a str,
    pub fragment: &'a str,
    pub previous_claims: &'a FileClaims,
    /// The fragment is new, or differs from that of the last merge.
    pub is_fragment_changed: bool,
}

/// The assumptions of one attempt.
struct Attempt {
    formats: Vec<Format>,
    fallback_dialect: Dialect,
    /// A comment after a value is replaced with it. That is right whether or not the program takes it for a
    /// comment, so more dialects agree.
    drops_comments: bool,
}

impl Attempt {
    /// Takes an indented line with `=` for a key, and not for a part of the value above, as Python would.
    fn ignore_indentation(&mut self) {
        self.formats.retain(|format| *format != Format::Python);
        self.fallback_dialect.doubts_indented_keys = false;
        self.drops_comments = true;
    }
}

impl PlainMerge<'_> {
    pub(super) fn run(&self) -> MergeResult {
        let mut attempt =
            Attempt { formats: self.possible_formats(), fallback_dialect: COMMON, drops_comments: false };
        // Samba ignores indentation, but often only Python's dialect can read its keys, and would then decide
        // alone.
        if hints::is_samba_with_indented_key(self.target) {
            attempt.ignore_indentation();
        }

        // An empty fragment removes our keys. That must not fail because the dialects disagree, so it takes
        // the result that keeps most of the file.
        if self.fragment.is_empty()
            && let Some(longest) = self.results(&attempt).flatten().max_by_key(|(text, _)| text.len())
        {
            return Ok(longest);
        }

        let refusal = match self.unanimous_result(&attempt) {
            Ok(merged) => return Ok(merged),
            Err(refusal) => refusal,
        };

        attempt.drops_comments = true;
        if let Ok(merged) = self.unanimous_result(&attempt) {
            return Ok(merged);
        }

        // Replacing all lines of a repeated key requires a named dialect.
        if self.results(&attempt).any(|result| matches!(result, Err(ManagedError::Doubled { .. }))) {
            return Err(refusal);
        }
        self.follow_hints(&mut attempt);
        self.unanimous_result(&attempt).map_err(|_| refusal)
    }

    fn possible_formats(&self) -> Vec<Format> {
        let can_read = |format: &Format| {
            let syntax = IniSyntax::for_guessed_dialect(*format);
            syntax.check_fragment(self.fragment).is_ok()
                && syntax.read(MergeInput::Target, self.target).is_ok()
        };
        let mut formats: Vec<Format> =
            DIALECTS.iter().map(|dialect| dialect.format).filter(can_read).collect();

        // The key that ruled out a dialect may be removed by this merge, so the previous choice is kept. In
        // that list, `Format::Ini` means that no known dialect fitted.
        let earlier = &self.previous_claims.taken.dialects;
        if *earlier == [Format::Ini] || formats.iter().any(|format| earlier.contains(format)) {
            formats.retain(|format| earlier.contains(format));
        }
        formats
    }

    /// Rules out the dialects that can read the texts, but in which nobody would write them.
    fn follow_hints(&self, attempt: &mut Attempt) {
        let texts = [self.target, self.fragment];
        let program = texts.into_iter().find_map(hints::dialect_of_names);
        if let Some(format) = program.filter(|format| attempt.formats.contains(format)) {
            attempt.formats = vec![format];
            return;
        }

        if hints::is_indentation_only_layout(self.target, self.fragment) {
            attempt.ignore_indentation();
        }
        // In `C:\data\`, the last backslash isn't meant to continue the line, as it would in other dialects.
        if texts.into_iter().any(hints::has_windows_directory) {
            attempt.formats.retain(|format| matches!(format, Format::Mysql | Format::Php | Format::Python));
        }
        // In a shell's file of variables, a semicolon would begin a command.
        if hints::has_semicolon_comments(&texts.join("\n")) {
            attempt.formats.retain(|format| *format != Format::Env);
        }
    }

    fn merge_as(&self, syntax: IniSyntax, attempt: &Attempt) -> MergeResult {
        let syntax = IniSyntax {
            is_fragment_changed: self.is_fragment_changed,
            drops_comments: attempt.drops_comments,
            ..syntax
        };
        edit::merge(&syntax, self.target, self.fragment, self.previous_claims)
    }

    fn results(&self, attempt: &Attempt) -> impl Iterator<Item = MergeResult> {
        attempt.formats.iter().map(|format| self.merge_as(IniSyntax::for_guessed_dialect(*format), attempt))
    }

    fn unanimous_result(&self, attempt: &Attempt) -> MergeResult {
        let mut results = self.results(attempt);
        let Some(first) = results.next() else {
            let syntax =
                IniSyntax { dialect: attempt.fallback_dialect, ..IniSyntax::for_format(Format::Ini) };
            syntax.check_fragment(self.fragment)?;
            let (text, mut claims) = self.merge_as(syntax, attempt)?;
            claims.taken.dialects = vec![Format::Ini];
            return Ok((text, claims));
        };

        if let Some(line) = results.find_map(|other| disputed_line(&first, &other)) {
            return Err(ManagedError::Dialects { line, dialects: attempt.formats.clone() });
        }
        let (text, mut claims) = first?;
        claims.taken.dialects.clone_from(&attempt.formats);
        Ok((text, claims))
    }
}

/// The line on which the results of two dialects disagree, if they do.
fn disputed_line(one: &MergeResult, other: &MergeResult) -> Option<usize> {
    match (one, other) {
        (Ok(a), Ok(b)) if a == b => None,
        (Err(_), Err(_)) => None,
        // With the same text, they disagree on which keys it has. The likely cause is the first line that a
        // backslash or an indentation may continue.
        (Ok((a, _)), Ok((b, _))) if a == b => {
            let continued = a.find("\\\n").or_else(|| a.find("\n "));
            Some(a.line_number(continued.unwrap_or_default()))
        }
        (Ok((a, _)), Ok((b, _))) => {
            let same = a.bytes().zip(b.bytes()).take_while(|(a, b)| a == b).count();
            Some(a.line_number(same))
        }
        (Err(error), _) | (_, Err(error)) => Some(error.line()),
    }
}
