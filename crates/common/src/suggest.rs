//! Finds the known name that is closest to a misspelled one, for the "did you mean" hints in errors about
//! configuration keys, options and request fields.

const MAX_COMPARED_CHARS: usize = 256;

/// Names that are further apart than a few edits need this Jaro-Winkler similarity, which an abbreviation reaches.
const MIN_SIMILARITY: f64 = 0.88;

/// Returns the known name closest to `name`: one that it [`find_misspelled`], or else one that is very similar.
pub fn near<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    closest(name, known, MIN_SIMILARITY)
}

/// Returns the known name that is at most two edits away (one if `name` has at most four characters). Case is
/// ignored. For names that may be valid although they are not known.
pub fn find_misspelled<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    closest(name, known, 1.0)
}

fn closest<'a>(name: &str, known: impl IntoIterator<Item = &'a str>, min_similarity: f64) -> Option<&'a str> {
    let lower = |name: &str| name.to_lowercase().chars().take(MAX_COMPARED_CHARS).collect::<String>();
    let wanted = lower(name);
    let max_edits = if wanted.chars().count() <= 4 { 1 } else { 2 };

    let score = |known: &'a str| {
        // No similarity exceeds 1, so only edits count then, and the lengths alone can rule a name out.
        if min_similarity >= 1.0 && known.chars().count().abs_diff(name.chars().count()) > max_edits {
            return None;
        }

        let other = lower(known);
        let (edits, similarity) =
            (strsim::osa_distance(&wanted, &other), strsim::jaro_winkler(&wanted, &other));

        // Very short names resemble too many others to go by similarity.
        let is_near = edits <= max_edits || (similarity > min_similarity && wanted.len() > 3);

        // The edits are capped, so that similarity alone ranks the names beyond the limit.
        is_near.then_some((edits.min(max_edits + 1), similarity, known))
    };

    let scored = known.into_iter().filter(|known| *known != name).filter_map(score);
    scored.min_by(|a, b| a.0.cmp(&b.0).then(b.1.total_cmp(&a.1))).map(|(.., known)| known)
}

/// Returns a suffix for error messages that suggests the name, or an empty string.
pub fn hint(near: Option<impl std::fmt::Display>) -> String {
    near.map_or_else(String::new, |near| format!("; did you mean `{near}`?"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearest_name_is_suggested() {
        let known = ["pw", "password", "passwords", "Port"];
        for (name, found) in [
            ("PW", Some("pw")),
            ("Prot", Some("Port")),
            ("pasword", Some("password")),
            ("port", Some("Port")),
            ("passwd", Some("password")),
            ("passwords_file", Some("passwords")),
            ("x", None),
            ("user", None),
            ("pw", None),
        ] {
            assert_eq!(near(name, known), found, "{name}");
        }
    }
}
