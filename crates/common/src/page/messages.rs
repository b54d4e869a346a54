//! Shows the commands and names in messages as code.

use maud::{Html, html};

use super::{MAX_TEXT, Text};

/// A time with the punctuation around it. A longer word must be able to break on a narrow screen.
const MAX_TIME_LENGTH: usize = "(2000-01-01T00:00:00Z),".len();

/// A browser breaks lines after hyphens, so the words that `must_not_break` selects are marked.
fn words(text: &str, must_not_break: fn(&str) -> bool) -> Html {
    html! {
        @for (at, word) in text.split(' ').enumerate() {
            @if at > 0 { " " }
            @if must_not_break(word) { span.whole { (Text(word)) } } @else { (Text(word)) }
        }
    }
}

fn is_date(word: &str) -> bool {
    let year = word.trim_start_matches('(').split_once('-').map_or("", |(year, _)| year);
    year.len() == 4 && year.bytes().all(|byte| byte.is_ascii_digit()) && word.len() <= MAX_TIME_LENGTH
}

fn code(text: &str) -> Html {
    html! { code { (words(text, |word| word.starts_with("--"))) } }
}

/// Advice on how to fix a problem. The text from the first name of a known program onward is shown as a command,
/// unless backticks already mark the code there, or the text must be truncated as a whole.
pub fn fix(text: &str) -> Html {
    let programs = ["systemctl ", "quartermaster ", "quartermaster-mesh "];
    let start = programs.into_iter().filter_map(|program| text.find(program)).min();
    match start.and_then(|at| text.split_at_checked(at)) {
        Some((before, command)) if text.len() <= MAX_TEXT && !command.contains('`') => {
            html! { (with_code(before)) (code(command)) }
        }
        _ => with_code(text),
    }
}

/// A message, with the parts between backticks as code. It stays plain text if a backtick has no partner, or
/// if it must be truncated.
pub fn with_code(text: &str) -> Html {
    if text.len() > MAX_TEXT || text.matches('`').count() % 2 == 1 {
        return html! { (Text(text)) };
    }

    html! {
        @for (at, part) in text.split('`').enumerate() {
            @if at % 2 == 1 { (code(part)) } @else { (words(part, is_date)) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_and_names_become_code() {
        for (text, expected) in [
            ("or: quartermaster-mesh remove a", "or: <code>quartermaster-mesh remove a</code>"),
            ("systemctl start quartermaster a", "<code>systemctl start quartermaster a</code>"),
            ("quartermaster a --b c", "<code>quartermaster a <span class=\"whole\">--b</span> c</code>"),
            ("run `quartermaster a` first", "run <code>quartermaster a</code> first"),
            ("<a> `<b>`", "&lt;a&gt; <code>&lt;b&gt;</code>"),
            ("one ` alone", "one ` alone"),
            ("ended 2026-12-30T00:53:28Z, x", "ended <span class=\"whole\">2026-12-30T00:53:28Z,</span> x"),
            ("2026-a-very-long-name.example.net", "2026-a-very-long-name.example.net"),
        ] {
            assert_eq!(fix(text).into_string(), expected);
        }
    }

    #[test]
    fn long_messages_are_truncated() {
        for part in ["`a` ", "quartermaster a "] {
            assert!(fix(&part.repeat(MAX_TEXT)).into_string().len() < MAX_TEXT + 30);
        }
    }
}
