//! Shows the commands and names in messages as code.

use maud::{Markup, html};

use super::{MAX_TEXT, Text};

/// A browser would break a line between the hyphens and the name of an option, so options are kept whole.
fn code(text: &str) -> Markup {
    html! {
        code {
            @for (at, word) in text.split(' ').enumerate() {
                @if at > 0 { " " }
                @if word.starts_with("--") { span.whole { (Text(word)) } } @else { (Text(word)) }
            }
        }
    }
}

/// Advice on how to fix a problem. All from the first name of a known program on is shown as a command,
/// unless backticks already mark the code there, or the text must be truncated as a whole.
pub fn remedy(text: &str) -> Markup {
    let programs = ["systemctl ", "quartermaster ", "quartermaster-mesh "];
    let start = programs.into_iter().filter_map(|program| text.find(program)).min();
    match start.and_then(|at| text.split_at_checked(at)) {
        Some((words, command)) if text.len() <= MAX_TEXT && !command.contains('`') => {
            html! { (with_code(words)) (code(command)) }
        }
        _ => with_code(text),
    }
}

/// A message, with the parts between backticks as code. It stays plain text if a backtick has no partner, or
/// if it must be truncated.
pub fn with_code(text: &str) -> Markup {
    if text.len() > MAX_TEXT || text.matches('`').count() % 2 == 1 {
        return html! { (Text(text)) };
    }
    html! { @for (at, piece) in text.split('`').enumerate() { @if at % 2 == 1 { (code(piece)) } @else { (Text(piece)) } } }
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
        ] {
            assert_eq!(remedy(text).0, expected);
        }
    }

    #[test]
    fn long_messages_are_truncated() {
        for piece in ["`a` ", "quartermaster a "] {
            assert!(remedy(&piece.repeat(MAX_TEXT)).0.len() < MAX_TEXT + 30);
        }
    }
}
