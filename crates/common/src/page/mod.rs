//! What the web UIs of the provisioner and the mesh share: the page layout, and the formats of numbers and times.
//! Untrusted text goes through [`Text`], which escapes and truncates it.

mod messages;

use std::fmt::Write as _;
use std::time::Duration;

use maud::{DOCTYPE, Html, Output, ToHtml, html};
use quartermaster_kit::text::is_unsafe;
use quartermaster_kit::time::rounded;

pub use self::messages::{fix, with_code};

/// What a page expects at `/app.css` and `/icon.svg`.
pub const STYLE: &str = include_str!("app.css");
pub const ICON: &str = include_str!("icon.svg");
/// Maximum length of a value in a page, in bytes. Longer values are truncated.
const MAX_TEXT: usize = 4 * 1024;

/// Text from outside, in a page. Besides escaping it, this spells out characters that could hide or reorder
/// text, and truncates it.
#[derive(Debug, Clone, Copy)]
pub struct Text<T>(pub T);

impl<T: AsRef<str>> ToHtml for Text<T> {
    fn append_html_to(&self, output: &mut Output) {
        let mut escaped = String::new();
        escape(self.0.as_ref(), &mut escaped);
        output.push_already_escaped(&escaped);
    }
}

/// A whole page with the head that all pages share. `kind` tells the page's script what to do.
pub fn document(title: &Html, kind: &str, body: &Html) -> Html {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (title) }
                link rel="icon" href="/icon.svg" type="image/svg+xml";
                link rel="stylesheet" href="/app.css";
                script src="/app.js" defer {}
            }
            body data-page=(kind) {
                a.skip href="#main" { "Skip to the content" }
                (body)
            }
        }
    }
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
            c if c != '\n' && is_unsafe(c) => {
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

/// Rounds seconds down to whole minutes after the first, so that pages don't change all the time.
pub fn span(seconds: u64) -> String {
    rounded(Duration::from_secs(if seconds < 60 { seconds } else { seconds - seconds % 60 }))
}

/// Like [`span`], for milliseconds.
pub fn short_span(milliseconds: u64) -> String {
    if milliseconds < 60_000 {
        rounded(Duration::from_millis(milliseconds))
    } else {
        span(milliseconds / 1000)
    }
}

/// Adds thousands separators: `12,345`.
pub fn grouped(number: u64) -> String {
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
pub fn count(number: usize) -> String {
    grouped(u64::try_from(number).unwrap_or(u64::MAX))
}

/// Formats Unix seconds like `2026-03-01 23:59:05 UTC`.
pub fn clock(unix: i64) -> String {
    crate::utc::format_utc(unix, "%Y-%m-%d %H:%M:%S UTC").unwrap_or_else(|| unix.to_string())
}

/// Formats Unix seconds as UTC time of day, like `23:59`.
pub fn time_of_day(unix: i64) -> String {
    let minutes = unix.rem_euclid(86_400) / 60;
    format!("{:02}:{:02}", minutes / 60, minutes % 60)
}

/// Encodes `text` for a query value, or for a path segment if it has no spaces.
pub fn in_url(text: &str) -> String {
    url::form_urlencoded::byte_serialize(text.as_bytes()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shows(text: &str, expected: &str) {
        assert_eq!(html! { b title=(Text(text)) {} }.into_string(), format!("<b title=\"{expected}\"></b>"));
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
        assert_eq!(
            Text(long).to_html().into_string(),
            format!("{}… ({MAX_TEXT} bytes more)", "é".repeat(MAX_TEXT / 2))
        );
    }

    #[test]
    fn spans_are_coarse() {
        let shown = [0, 59, 60, 119, 3599, 3600, 7500, 86_399, 86_400, 273_600].map(span);
        let expected =
            ["0 s", "59 s", "1 min", "1 min", "59 min", "1 h", "2 h 5 min", "23 h 59 min", "24 h", "3 d 4 h"];
        assert_eq!(shown, expected);
        assert_eq!(
            [0, 999, 1000, 2450, 59_999, 61_000].map(short_span),
            ["0 s", "999 ms", "1 s", "2.4 s", "1 min", "1 min"]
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
