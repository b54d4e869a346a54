//! Suggests known names for a misspelled name.

/// Only this many characters of a name are compared.
const LONGEST: usize = 256;

/// Returns the known name closest to `name`, if it is close enough: case is ignored, and two edits are allowed (one if the name
/// has at most four characters).
pub fn near<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let lower = |name: &str| name.to_lowercase().chars().take(LONGEST).collect::<String>();
    let name_lower = lower(name);
    let most = if name_lower.chars().count() <= 4 { 1 } else { 2 };
    known
        .into_iter()
        .filter(|known| *known != name)
        .map(|known| (strsim::osa_distance(&name_lower, &lower(known)), known))
        .filter(|(edits, _)| *edits <= most)
        .min()
        .map(|(_, known)| known)
}

/// Returns the known name that is most like `name`, if it is alike at all. Unlike [`near`] it also finds abbreviations, so use it
/// only among a few names that differ clearly.
pub fn alike<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let name: String = name.chars().take(LONGEST).collect();
    let scored = known.into_iter().map(|known| (strsim::jaro_winkler(known, &name), known));
    scored.filter(|(likeness, _)| *likeness > 0.8).max_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, known)| known)
}

/// Returns a suffix for error messages that suggests the name, or an empty string.
pub fn hint(near: Option<impl std::fmt::Display>) -> String {
    near.map_or_else(String::new, |near| format!("; did you mean `{near}`?"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_is_taken_and_nothing_that_is_far() {
        let known = ["pw", "password", "passwords", "Port"];
        for (name, found) in [
            ("PW", Some("pw")),
            ("Prot", Some("Port")),
            ("pasword", Some("password")),
            ("port", Some("Port")),
            ("x", None),
            ("user", None),
            ("pw", None),
        ] {
            assert_eq!(near(name, known), found, "{name}");
        }
    }
}
