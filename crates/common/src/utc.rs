//! Formats Unix times as dates in UTC, for messages, web pages and file names. The times may come from certificates
//! and tokens, so every number is accepted, and those outside of the years -9999 to 9999 give `None`.

use jiff::SignedDuration;
use jiff::civil::{DateTime, datetime};

const UNIX_EPOCH: DateTime = datetime(1970, 1, 1, 0, 0, 0, 0);

/// Formats Unix seconds with a `strftime` format that begins with `%Y`. The year always has four digits, after a
/// minus sign if it is negative.
pub fn format_utc(seconds: i64, format: &str) -> Option<String> {
    // A `Timestamp` ends on 9999-12-30, but a certificate that never expires ends on 9999-12-31 (RFC 5280).
    let at = UNIX_EPOCH.checked_add(SignedDuration::from_secs(seconds)).ok()?;

    // The sign is added here, so that it doesn't count towards the width of the year.
    let sign = if at.year() < 0 { "-" } else { "" };
    let unsigned = at.with().year(at.year().abs()).build().ok()?;
    let text = jiff::fmt::strtime::format(format, unsigned).ok()?;
    Some(format!("{sign}{text}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::rfc3339;

    #[test]
    fn dates_cover_all_four_digit_years() {
        let cases = [
            (0, Some("1970-01-01 00:00:00")),
            (-1, Some("1969-12-31 23:59:59")),
            (253_402_300_799, Some("9999-12-31 23:59:59")),
            (253_402_300_800, None),
            (-62_167_219_200, Some("0000-01-01 00:00:00")),
            (-62_167_219_201, Some("-0001-12-31 23:59:59")),
            (-377_705_116_800, Some("-9999-01-01 00:00:00")),
            (-377_705_116_801, None),
            (i64::MAX, None),
            (i64::MIN, None),
        ];
        for (seconds, expected) in cases {
            assert_eq!(format_utc(seconds, "%Y-%m-%d %H:%M:%S").as_deref(), expected, "{seconds}");
        }
    }

    #[test]
    fn rfc3339_has_only_the_years_0_to_9999() {
        let cases = [
            (951_782_400, "2000-02-29T00:00:00Z"),
            (253_402_300_799, "9999-12-31T23:59:59Z"),
            (253_402_300_800, "Unix time 253402300800"),
            (-62_167_219_200, "0000-01-01T00:00:00Z"),
            (-62_167_219_201, "Unix time -62167219201"),
        ];
        for (seconds, expected) in cases {
            assert_eq!(rfc3339(seconds), expected);
        }
    }
}
