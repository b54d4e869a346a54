//! Checks that keep a value from changing the NATS subject, pattern or line into which a rule inserts it. The other
//! files of `inserted` share them.
//!
//! Where dots are syntax, only trusted values and the server's host name may have them, unless the value is a whole
//! subject.

use quartermaster_providers::steps::{Insertion, InsertionProblem, InsertionResult};

/// Choria stops reading a file at a line of this many bytes.
const LINE_LIMIT: usize = 64 << 10;

pub(super) const fn check_line_length(bytes: usize) -> InsertionResult {
    if bytes >= LINE_LIMIT {
        return Err(InsertionProblem::Effect(
            "produce a line of 64 KiB or more, at which Choria stops reading the file",
        ));
    }
    Ok(())
}

/// Whether the value is trusted, and consists of whole lines: it is alone on its lines, or it begins a line and is
/// empty or ends with a line break.
pub(super) fn is_trusted_lines(text: Insertion<'_>) -> bool {
    let line = text.between(&['\n']);
    let is_complete = line.value.is_empty() || line.value.ends_with('\n');
    line.is_meant_as_syntax() || (line.is_from_site() && line.before.is_empty() && is_complete)
}

/// Checks a value in a NATS subject, which has *tokens* between dots. The tokens `*` and `>` are wildcards.
pub(super) fn check_subject(subject: Insertion<'_>) -> InsertionResult {
    if subject.is_meant_as_syntax() {
        return Ok(());
    }
    check_tokens(subject, subject.may_have_dots() || subject.is_whole())
}

/// The names of a server's collectives (Choria's groups of servers) and of its organization become a part of the
/// subjects that the broker permits to it, so a wildcard in them would permit more.
pub(super) fn check_collective(name: Insertion<'_>) -> InsertionResult {
    // If a name is needed, the later validation of the whole response reports that it is missing.
    if name.text().trim().is_empty() {
        return Ok(());
    }

    name.refuse("a list", |c| c == ',')?;
    check_tokens(name, name.may_have_dots())
}

/// Refuses a value that adds a wildcard, or a token unless `allows_dots`. Also refuses one that leaves its token
/// empty, or leaves only a wildcard from the text around it.
fn check_tokens(subject: Insertion<'_>, allows_dots: bool) -> InsertionResult {
    subject.check_word("a NATS subject", if allows_dots { "*>" } else { "*>." })?;

    let tokens = subject.between(&['.']).text();
    if tokens.split('.').any(|token| matches!(token, "" | "*" | ">")) {
        return Err(InsertionProblem::Effect("leave a part of a NATS subject empty"));
    }
    Ok(())
}

/// For a regular expression or a glob, with or without slashes around it.
pub(super) fn check_pattern(pattern: Insertion<'_>) -> InsertionResult {
    if pattern.value.trim().is_empty() {
        return Err(InsertionProblem::Effect("leave a part of a pattern empty, so that it matches more"));
    }

    // A trusted value may be a whole pattern, or a whole alternative of one. `~` is from the operator `=~`.
    let starts_at_boundary =
        pattern.before.trim().is_empty() || pattern.before.ends_with(['/', '^', '(', '|', '~']);
    let ends_at_boundary = pattern.after.trim().is_empty() || pattern.after.starts_with(['/', '$', ')', '|']);
    if pattern.is_from_site() && starts_at_boundary && ends_at_boundary {
        return Ok(());
    }

    // Any other value may have no metacharacters, except for the dots of a trusted value or of the server's name.
    pattern.refuse("a pattern", |c| "\\+*?()|[]{}^$/".contains(c) || (c == '.' && !pattern.may_have_dots()))
}
