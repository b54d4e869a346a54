//! HTML templates, and the formats of numbers and times. Templates are string literals, and all values are escaped.

use std::fmt::Write as _;

/// Maximum length of a value in a page, in bytes. Longer values are truncated.
const MAX_TEXT: usize = 4 * 1024;

#[derive(Debug, Default, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Html(String);

/// A value that can be inserted into a template.
pub(crate) trait Show {
    /// Appends the value. Everything except [`Html`] is escaped.
    fn show(&self, out: &mut String);
}

impl Show for Html {
    fn show(&self, out: &mut String) {
        out.push_str(&self.0);
    }
}

impl Show for String {
    fn show(&self, out: &mut String) {
        escape(self, out);
    }
}

impl Show for &str {
    fn show(&self, out: &mut String) {
        escape(self, out);
    }
}

/// For types that implement `Display`. Their output is escaped as well.
macro_rules! shown_as_text {
    ($($kind:ty),*) => {$(
        impl Show for $kind {
            fn show(&self, out: &mut String) {
                escape(&self.to_string(), out);
            }
        }
    )*};
}
shown_as_text!(u32, u64, usize);

impl<T: Show> Show for Option<T> {
    fn show(&self, out: &mut String) {
        if let Some(value) = self {
            value.show(out);
        }
    }
}

impl FromIterator<Self> for Html {
    fn from_iter<T: IntoIterator<Item = Self>>(parts: T) -> Self {
        Self(parts.into_iter().map(Self::into_string).collect())
    }
}

impl Html {
    /// This text without escaping, or nothing.
    pub fn when(condition: bool, html: &'static str) -> Self {
        Self(if condition { html.to_owned() } else { String::new() })
    }

    /// Creates HTML from a template, see [`Html::put`].
    pub fn of(template: &'static str, values: &[&dyn Show]) -> Self {
        let mut html = Self::default();
        html.put(template, values);
        html
    }

    /// Appends a template and replaces each `{}` by the next value, which is escaped. Templates must put attribute values in
    /// double quotes.
    pub fn put(&mut self, template: &'static str, values: &[&dyn Show]) {
        debug_assert_eq!(template.matches("{}").count(), values.len(), "{template}");
        let mut values = values.iter();
        let mut pieces = template.split("{}");
        self.0.push_str(pieces.next().unwrap_or_default());
        for piece in pieces {
            if let Some(value) = values.next() {
                value.show(&mut self.0);
            }
            self.0.push_str(piece);
        }
    }

    /// Returns the HTML as a string.
    pub fn into_string(self) -> String {
        self.0
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// True for characters that could hide or reorder text: control characters, separators and bidirectional marks.
fn is_harmful(c: char) -> bool {
    (c.is_control() && c != '\n')
        || matches!(c, '\u{ad}' | '\u{61c}' | '\u{180e}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}' | '\u{e0000}'..='\u{e007f}')
}

/// Escapes `text` for HTML text and for attribute values in double quotes.
fn escape(text: &str, out: &mut String) {
    let end = text.floor_char_boundary(MAX_TEXT);
    let (shown, hidden) = text.split_at_checked(end).unwrap_or((text, ""));
    for c in shown.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\'' => out.push_str("&#39;"),
            '\t' => out.push(' '),
            c if is_harmful(c) => {
                // Writing to a string can't fail.
                let _ = write!(out, "\\u{{{:x}}}", c as u32);
            }
            c => out.push(c),
        }
    }
    if !hidden.is_empty() {
        let _ = write!(out, "… ({} bytes more)", hidden.len());
    }
}

/// Formats seconds like `12 s`, `4 min`, `2 h 5 min` or `3 d 4 h`. The precision is low, so that pages don't change all the time.
pub(crate) fn span(seconds: u64) -> String {
    let (minutes, hours, days) = (seconds / 60, seconds / 3600, seconds / 86_400);
    let two = |big: u64, big_unit: &str, small: u64, small_unit: &str| match small {
        0 => format!("{big} {big_unit}"),
        small => format!("{big} {big_unit} {small} {small_unit}"),
    };
    match seconds {
        0..60 => format!("{seconds} s"),
        60..3600 => format!("{minutes} min"),
        3600..86_400 => two(hours, "h", minutes % 60, "min"),
        _ => two(days, "d", hours % 24, "h"),
    }
}

/// Formats milliseconds like `340 ms` or `2.4 s`; longer times like [`span`].
pub(crate) fn short_span(milliseconds: u64) -> String {
    match milliseconds {
        0..1000 => format!("{milliseconds} ms"),
        1000..60_000 => format!("{}.{} s", milliseconds / 1000, milliseconds % 1000 / 100),
        _ => span(milliseconds / 1000),
    }
}

/// Adds thousands separators: `12,345`.
pub(crate) fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut out = String::with_capacity(digits.len() + digits.len() / 3);
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// Like [`grouped`], for `usize`.
pub(crate) fn count(number: usize) -> String {
    grouped(u64::try_from(number).unwrap_or(u64::MAX))
}

/// Formats Unix seconds like `2026-03-01 23:59:05 UTC`.
pub(super) fn clock(unix: i64) -> String {
    let format = time::macros::format_description!("[year]-[month]-[day] [hour]:[minute]:[second] UTC");
    time::OffsetDateTime::from_unix_timestamp(unix)
        .ok()
        .and_then(|time| time.format(format).ok())
        .unwrap_or_else(|| unix.to_string())
}

/// Formats Unix seconds as UTC time of day, like `23:59`.
pub(super) fn time_of_day(unix: i64) -> String {
    let minutes = unix.rem_euclid(86_400) / 60;
    format!("{:02}:{:02}", minutes / 60, minutes % 60)
}

/// Encodes `text` for a query value, or for a path segment if it has no spaces.
pub(super) fn in_url(text: &str) -> String {
    url::form_urlencoded::byte_serialize(text.as_bytes()).collect()
}

#[cfg(test)]
mod tests {

    use super::*;

    fn shows(text: &str, expected: &str) {
        assert_eq!(Html::of("<b title=\"{}\">", &[&text]).as_str(), format!("<b title=\"{expected}\">"));
    }

    #[test]
    fn markup_in_a_value_stays_text() {
        shows("<script>alert('1')</script>", "&lt;script&gt;alert(&#39;1&#39;)&lt;/script&gt;");
        shows("\" onmouseover=\"x", "&quot; onmouseover=&quot;x");
        shows("a&lt;b", "a&amp;lt;b");
        shows("{}", "{}");
    }

    #[test]
    fn what_moves_cursors_or_reorders_text_is_spelled_out() {
        shows("a\u{1b}[2Jb\r\u{0}", "a\\u{1b}[2Jb\\u{d}\\u{0}");
        shows("user\u{202e}gpj.exe\u{2066}", "user\\u{202e}gpj.exe\\u{2066}");
        shows("\u{200b}\u{feff}\u{e0041}", "\\u{200b}\\u{feff}\\u{e0041}");
        shows("Zürich 東京", "Zürich 東京");
    }

    #[test]
    fn a_long_value_is_cut_between_characters() {
        let long = "é".repeat(MAX_TEXT);
        let html = Html::of("{}", &[&long]);
        assert_eq!(html.as_str(), format!("{}… ({MAX_TEXT} bytes more)", "é".repeat(MAX_TEXT / 2)));
    }

    #[test]
    fn markup_within_markup_is_kept() {
        let inner = Html::of("<i>{}</i>", &[&"<"]);
        assert_eq!(Html::of("<p>{}{}</p>", &[&inner, &7_u64]).as_str(), "<p><i>&lt;</i>7</p>");
    }

    #[test]
    fn spans_are_coarse() {
        let shown = [0, 59, 60, 119, 3599, 3600, 7500, 86_399, 86_400, 273_600].map(span);
        let expected =
            ["0 s", "59 s", "1 min", "1 min", "59 min", "1 h", "2 h 5 min", "23 h 59 min", "1 d", "3 d 4 h"];
        assert_eq!(shown, expected);
        assert_eq!(
            [0, 999, 1000, 2450, 59_999, 61_000].map(short_span),
            ["0 ms", "999 ms", "1.0 s", "2.4 s", "59.9 s", "1 min"]
        );
    }

    #[test]
    fn large_numbers_are_grouped() {
        let shown = [0, 999, 1000, 12_345, 1_000_000].map(grouped);
        assert_eq!(shown, ["0", "999", "1,000", "12,345", "1,000,000"]);
    }

    #[test]
    fn times_are_told_in_utc() {
        assert_eq!(clock(1_700_000_000), "2023-11-14 22:13:20 UTC");
        assert_eq!(clock(i64::MAX), i64::MAX.to_string());
        assert_eq!((time_of_day(1_700_000_000), time_of_day(-60)), ("22:13".to_owned(), "23:59".to_owned()));
    }

    #[test]
    fn a_name_cannot_leave_its_place_in_a_url() {
        assert_eq!(in_url("web1.example.net"), "web1.example.net");
        assert_eq!(in_url("a/b?c#d&e%f\"g<h"), "a%2Fb%3Fc%23d%26e%25f%22g%3Ch");
    }
}
