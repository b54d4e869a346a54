//! The fuzz target for site.yaml. It reports a finding by panicking.

use super::Description;

/// Reads the bytes as site.yaml.
///
/// # Panics
/// A valid description changes when it is written and read again.
pub fn fuzz_site(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let Ok(description) = Description::parse(text) else { return };
    if description.check().is_err() {
        return;
    }

    let written = description.text();
    assert_eq!(Description::parse(&written), Ok(description), "{written}");
}
