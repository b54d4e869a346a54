//! Compares patterns of names, in which `*` stands for any text. This tells whether a CA that is limited to
//! some names can sign for all servers that match a pattern.

use crate::choria::identity::matches_pattern;

/// How many of the names that match a pattern are allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NameCoverage {
    None,
    Part,
    All,
}

impl NameCoverage {
    pub fn of(pattern: &str, allowed: &[String]) -> Self {
        // Read as a name, the stars of `pattern` are only matched by other stars.
        if allowed.iter().any(|allowed| matches_pattern(pattern, allowed)) {
            Self::All
        } else if allowed.iter().any(|allowed| overlap(pattern, allowed)) {
            Self::Part
        } else {
            Self::None
        }
    }
}

fn overlap(pattern: &str, allowed: &str) -> bool {
    // Without a star it is a single name, which the caller has already found not to match.
    let Some((start, end)) = fixed_ends(pattern) else { return false };
    let Some((other_start, other_end)) = fixed_ends(allowed) else {
        return matches_pattern(allowed, pattern);
    };

    // Whatever one requires in the middle fits into a star of the other.
    let starts_agree = start.starts_with(&other_start) || other_start.starts_with(&start);
    let ends_agree = end.ends_with(&other_end) || other_end.ends_with(&end);
    starts_agree && ends_agree
}

/// The text before the first star and after the last.
fn fixed_ends(pattern: &str) -> Option<(String, String)> {
    let (start, _) = pattern.split_once('*')?;
    let (_, end) = pattern.rsplit_once('*')?;
    Some((start.to_ascii_lowercase(), end.to_ascii_lowercase()))
}
