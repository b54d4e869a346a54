//! Times in messages of the mesh: RFC 3339 in UTC.
//!
//! Fields use this module with `#[serde(with = "stamp")]`, or with `stamp::optional` for an `Option`.

use jiff::Timestamp;
use quartermaster_kit::time::WallClock;
use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

const NANOS_PER_MILLI: i64 = 1_000_000;

/// Formats a time, rounded down to milliseconds. The fraction has no trailing zeros.
pub fn text(moment: WallClock) -> String {
    let millis = moment.nanos().div_euclid(NANOS_PER_MILLI);
    Timestamp::from_millisecond(millis).unwrap_or(Timestamp::UNIX_EPOCH).to_string()
}

/// Parses an RFC 3339 time. It must fit into 64 bits of nanoseconds since 1970.
pub fn read(text: &str) -> Option<WallClock> {
    i64::try_from(unix_nanos(text)?).ok().map(WallClock::from_nanos)
}

/// Parses an RFC 3339 time of any year into nanoseconds since 1970.
///
/// This uses `time`, because all versions of the mesh must agree on which messages are valid. The parser of `jiff`
/// accepts other forms of ISO 8601 too, and rejects the last day of 9999 and fractions with more than nine digits.
pub fn unix_nanos(text: &str) -> Option<i128> {
    OffsetDateTime::parse(text, &Rfc3339).ok().map(OffsetDateTime::unix_timestamp_nanos)
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "the form that serde's `with` asks for")]
pub(super) fn serialize<S: Serializer>(moment: &WallClock, out: S) -> Result<S::Ok, S::Error> {
    out.serialize_str(&text(*moment))
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<WallClock, D::Error> {
    let text = std::borrow::Cow::<'_, str>::deserialize(input)?;
    read(&text).ok_or_else(|| D::Error::custom("not an RFC 3339 time"))
}

/// For optional times.
pub(super) mod optional {
    use serde::{Deserialize as _, Deserializer, Serializer};

    use quartermaster_kit::time::WallClock;

    #[expect(clippy::ref_option, reason = "the form that serde's `with` asks for")]
    pub(crate) fn serialize<S: Serializer>(moment: &Option<WallClock>, out: S) -> Result<S::Ok, S::Error> {
        match moment {
            Some(moment) => super::serialize(moment, out),
            None => out.serialize_none(),
        }
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Option<WallClock>, D::Error> {
        let Some(text) = Option::<std::borrow::Cow<'_, str>>::deserialize(input)? else { return Ok(None) };

        super::read(&text).map(Some).ok_or_else(|| serde::de::Error::custom("not an RFC 3339 time"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_are_written_to_the_millisecond_and_come_back() {
        let moment = WallClock::from_nanos(1_795_975_200_123_456_789);
        assert_eq!(text(moment), "2026-11-29T18:00:00.123Z");
        assert_eq!(read("2026-11-29T18:00:00.123Z"), Some(WallClock::from_nanos(1_795_975_200_123_000_000)));
        assert_eq!(text(WallClock::from_seconds(1_795_975_200)), "2026-11-29T18:00:00Z");
        assert_eq!(read("2026-11-29T19:00:00+01:00"), Some(WallClock::from_seconds(1_795_975_200)));
    }

    #[test]
    fn fractions_are_rounded_down_and_have_no_trailing_zeros() {
        let cases = [
            (999_999, "1970-01-01T00:00:00Z"),
            (1_000_000, "1970-01-01T00:00:00.001Z"),
            (120_000_000, "1970-01-01T00:00:00.12Z"),
            (-1, "1969-12-31T23:59:59.999Z"),
            (i64::MAX, "2262-04-11T23:47:16.854Z"),
            (i64::MIN, "1677-09-21T00:12:43.145Z"),
        ];
        for (nanos, expected) in cases {
            assert_eq!(text(WallClock::from_nanos(nanos)), expected);
        }
    }

    #[test]
    fn all_of_rfc3339_is_accepted() {
        let cases: [(&str, i128, i128); 15] = [
            // The examples of section 5.8.
            ("1985-04-12T23:20:50.52Z", 482_196_050, 520_000_000),
            ("1996-12-19T16:39:57-08:00", 851_042_397, 0),
            ("1990-12-31T23:59:60Z", 662_687_999, 999_999_999),
            ("1990-12-31T15:59:60-08:00", 662_687_999, 999_999_999),
            ("1937-01-01T12:00:27.87+00:20", -1_041_337_173, 870_000_000),
            ("1991-01-01T00:59:60.5+01:00", 662_687_999, 999_999_999),
            ("1970-01-01t00:00:00z", 0, 0),
            ("1970-01-01 00:00:00-00:00", 0, 0),
            ("1970-01-01_00:00:00-00:30", 1800, 0),
            ("1970-01-01T23:59:00+23:59", 0, 0),
            ("1970-01-01T00:00:00.1234567899999Z", 0, 123_456_789),
            ("0000-01-01T00:00:00Z", -62_167_219_200, 0),
            ("9999-12-31T23:59:59Z", 253_402_300_799, 0),
            ("9999-12-31T23:59:60Z", 253_402_300_799, 999_999_999),
            ("9999-12-31T23:59:59-01:00", 253_402_304_399, 0),
        ];
        for (text, seconds, nanos) in cases {
            assert_eq!(unix_nanos(text), Some(seconds * 1_000_000_000 + nanos), "{text}");
        }
    }

    #[test]
    fn other_forms_and_impossible_times_are_refused() {
        let cases = [
            "2026-11-29T18:00:00",
            "2026-11-29T18:00Z",
            "20261129T180000Z",
            "+002026-11-29T18:00:00Z",
            "2026-11-29T18:00:00,5Z",
            "2026-11-29T18:00:00.Z",
            "2026-11-29T18:00:00+01",
            "2026-11-29T18:00:00+0100",
            "2026-11-29T18:00:00+01:00:00",
            "2026-11-29T18:00:00+24:00",
            "2026-11-29T18:00:00+01:60",
            "2026-11-29T18:00:00Z[UTC]",
            "2026-11-29T18:00:00Z ",
            "2026-11-29é18:00:00Z",
            "2026-02-29T18:00:00Z",
            "2026-00-01T18:00:00Z",
            "2026-11-29T24:00:00Z",
            "2026-11-30T23:59:61Z",
            // Leap seconds that don't end a month in UTC.
            "2026-11-29T23:59:60Z",
            "2026-11-30T18:00:60Z",
            "2026-11-30T23:59:60+01:00",
        ];
        for text in cases {
            assert_eq!(unix_nanos(text), None, "{text}");
        }
    }

    #[test]
    fn what_is_no_time_is_none() {
        for text in ["", "now", "2026-11-29", "9999-12-31T00:00:00Z"] {
            assert_eq!(read(text), None, "{text}");
        }
    }
}
