//! The pieces of a string with `${…}`, and the rules for the white space between them.
//!
//! The parser of expressions collects the pieces of a string or of a heredoc (`<<NAME`), and joins them into
//! a template that is evaluated later.

use super::StepTemplate;

pub(super) enum Piece {
    /// Never empty when it is parsed, and never next to another one.
    Literal(String),
    /// `${…}`. A `~` at one of its ends removes the white space on that side.
    Expression { value: StepTemplate, trims_before: bool, trims_after: bool },
}

pub(super) fn push_literal(pieces: &mut Vec<Piece>, text: &str) {
    match pieces.last_mut() {
        Some(Piece::Literal(last)) => last.push_str(text),
        _ => pieces.push(Piece::Literal(text.to_owned())),
    }
}

/// Joins the pieces. A single `${…}` keeps the type of its expression; with trimmed white space around it, it
/// is a string.
pub(super) fn join(pieces: Vec<Piece>) -> StepTemplate {
    let mut parts = Vec::new();
    let mut trims_start = false;
    let mut pieces = pieces.into_iter().peekable();

    while let Some(piece) = pieces.next() {
        match piece {
            Piece::Literal(text) => {
                let text = if trims_start { text.trim_start() } else { &text };
                let trims_end = matches!(pieces.peek(), Some(Piece::Expression { trims_before: true, .. }));
                parts.push(StepTemplate::Literal(if trims_end { text.trim_end() } else { text }.into()));
            }
            Piece::Expression { value, trims_after, .. } => {
                parts.push(value);
                trims_start = trims_after;
            }
        }
    }

    if parts.len() > 1 {
        return StepTemplate::Text(parts);
    }
    parts.pop().unwrap_or_else(|| StepTemplate::Literal("".into()))
}

/// Removes the indentation that all lines of a heredoc have in common. Empty lines don't count.
pub(super) fn dedent(pieces: &mut [Piece]) {
    let Some(indent) = indentation(pieces).filter(|indent| *indent > 0) else { return };

    for (position, piece) in pieces.iter_mut().enumerate() {
        let Piece::Literal(text) = piece else { continue };
        let plain = text.replace("\r\n", "\n");
        let lines = plain.split('\n').enumerate().map(|(number, line)| {
            // Any literal but the first follows a `${…}`, so it begins in the middle of a line.
            let continues_line = position > 0 && number == 0;
            line.chars().skip(if continues_line { 0 } else { indent }).collect::<String>()
        });
        *text = lines.collect::<Vec<_>>().join("\n");
    }
}

/// The smallest indentation, in characters.
fn indentation(pieces: &[Piece]) -> Option<usize> {
    let mut indents = Vec::new();
    let mut starts_line = true;

    for piece in pieces {
        match piece {
            Piece::Literal(text) => {
                let lines = text.lines().skip(usize::from(!starts_line)).filter(|line| !line.is_empty());
                indents
                    .extend(lines.map(|line| line.chars().take_while(|next| next.is_whitespace()).count()));
                starts_line = text.ends_with('\n');
            }
            // A line that begins with `${…}` has no indentation.
            Piece::Expression { .. } if starts_line => return Some(0),
            Piece::Expression { .. } => {}
        }
    }

    indents.into_iter().min()
}
