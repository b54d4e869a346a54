//! Formats the dates in this package's error messages, such as the expiry of a token. Formatting never fails: a
//! time that is out of range is shown as a number of seconds.

/// Formats Unix seconds as RFC 3339 in UTC.
pub(crate) fn rfc3339(seconds: i64) -> String {
    let known = time::OffsetDateTime::from_unix_timestamp(seconds).ok();
    let shown = known.and_then(|at| at.format(&time::format_description::well_known::Rfc3339).ok());
    shown.unwrap_or_else(|| format!("second {seconds}"))
}
