//! Finds the known name that is closest to a misspelled one, for the "did you mean" hints in errors about
//! configuration keys, options and request fields.

/// Only this many characters of a name are compared.
const LONGEST: usize = 256;

/// Names that are further apart than a few edits must be this alike (Jaro-Winkler), as an abbreviation is.
const ALIKE: f64 = 0.88;

/// Returns the known name closest to `name`: one that it [`misspells`], or else one that is much alike.
pub fn near<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    closest(name, known, ALIKE)
}

/// Returns the known name that is at most two edits away (one if `name` has at most four characters). Case is
/// ignored. For names that may be valid although they are not known.
pub fn misspells<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    closest(name, known, 1.0)
}

fn closest<'a>(name: &str, known: impl IntoIterator<Item = &'a str>, alike: f64) -> Option<&'a str> {
    let lower = |name: &str| name.to_lowercase().chars().take(LONGEST).collect::<String>();
    let wanted = lower(name);
    let most = if wanted.chars().count() <= 4 { 1 } else { 2 };

    let score = |known: &'a str| {
        // No likeness exceeds 1, so only edits count then, and the lengths alone can rule a name out.
        if alike >= 1.0 && known.chars().count().abs_diff(name.chars().count()) > most {
            return None;
        }

        let other = lower(known);
        let (edits, likeness) =
            (strsim::osa_distance(&wanted, &other), strsim::jaro_winkler(&wanted, &other));

        // Very short names resemble too many others to go by likeness.
        let is_near = edits <= most || (likeness > alike && wanted.len() > 3);

        // The edits are capped, so that likeness alone ranks the names beyond the limit.
        is_near.then_some((edits.min(most + 1), likeness, known))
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
