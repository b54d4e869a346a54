//! Formats the dates in this package's events and error messages, such as the expiry of a token. Formatting
//! never panics, whatever number a server has sent.
//!
//! `utc` in `quartermaster-common` converts seconds in the same way. The two packages only share the kit, which
//! must not bring `jiff` into every provider.

use jiff::SignedDuration;
use jiff::civil::{DateTime, datetime};

const UNIX_EPOCH: DateTime = datetime(1970, 1, 1, 0, 0, 0, 0);

/// Formats Unix seconds as RFC 3339 in UTC. A time that is out of range is shown as a number of seconds.
pub(crate) fn rfc3339(seconds: i64) -> String {
    try_rfc3339(seconds).unwrap_or_else(|| format!("second {seconds}"))
}

/// Like [`rfc3339`], but `None` outside of the years 0 to 9999, which are all that RFC 3339 can express.
pub(crate) fn try_rfc3339(seconds: i64) -> Option<String> {
    // A `Timestamp` ends on 9999-12-30, but a certificate that never expires ends on 9999-12-31 (RFC 5280).
    let at = UNIX_EPOCH.checked_add(SignedDuration::from_secs(seconds)).ok()?;
    (at.year() >= 0).then(|| format!("{at}Z"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_cover_all_four_digit_years() {
        let cases = [
            (0, "1970-01-01T00:00:00Z"),
            (-1, "1969-12-31T23:59:59Z"),
            (951_782_400, "2000-02-29T00:00:00Z"),
            (253_402_300_799, "9999-12-31T23:59:59Z"),
            (253_402_300_800, "second 253402300800"),
            (-62_167_219_200, "0000-01-01T00:00:00Z"),
            (-62_167_219_201, "second -62167219201"),
            (i64::MAX, "second 9223372036854775807"),
            (i64::MIN, "second -9223372036854775808"),
        ];
        for (seconds, expected) in cases {
            assert_eq!(rfc3339(seconds), expected);
        }
    }
}
