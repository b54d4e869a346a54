//! Renders the manual (`/docs/…`), and turns references to it in messages into links.
//!
//! Messages refer to the manual like `see docs/renewal.md`. Pages render every message with this module's
//! [`with_code`], [`fix`] or [`with_links`]. Only a page that is built in becomes a link, so text from a server or a
//! helper cannot link to anything else.

mod files;
mod markdown;

use maud::{Html, html};
use quartermaster_common::page::{self, Text};

pub(in crate::web) use self::files::{ManualPage, PICTURES};
pub(super) use self::markdown::render;

/// A longer message has no links, in bytes. It is rendered in one piece, so that it is truncated as a whole.
const MAX_LINKED_BYTES: usize = 4 * 1024;

pub(in crate::web) fn manual(page: ManualPage) -> Html {
    html! { article.manual { (render(page.markdown, page.path)) } }
}

/// A message, with the parts between backticks as code.
pub(super) fn with_code(text: &str) -> Html {
    link_references(text, page::with_code)
}

/// A fix, with its command as code.
pub(super) fn fix(text: &str) -> Html {
    link_references(text, page::fix)
}

/// A message without any other markup.
pub(super) fn with_links(text: &str) -> Html {
    link_references(text, |segment| html! { (Text(segment)) })
}

/// Renders the references to the manual as links, and the text around them with `render_text`.
fn link_references(text: &str, render_text: fn(&str) -> Html) -> Html {
    if text.len() > MAX_LINKED_BYTES {
        return render_text(text);
    }

    let mut linked_segments = Vec::new();
    let mut rest = text;
    while let Some((before, reference, after)) = next_reference(rest) {
        linked_segments
            .push(html! { (render_text(before)) a.reference href={ "/" (reference) } { (reference) } });
        rest = after;
    }
    html! { @for segment in linked_segments { (segment) } (render_text(rest)) }
}

/// Splits the text around its first reference. The end of a longer path is none, and neither is a path in backticks.
fn next_reference(text: &str) -> Option<(&str, &str, &str)> {
    text.match_indices("docs/").find_map(|(start, _)| {
        let (before, rest) = text.split_at_checked(start)?;
        let starts_word = before.is_empty() || before.ends_with([' ', '\n', '(']);
        let is_code = before.matches('`').count() % 2 == 1;

        let word = rest.split(|c: char| !c.is_ascii_alphanumeric() && !"/.#-_".contains(c)).next()?;
        let reference = word.trim_end_matches('.');
        let is_served = ManualPage::at(reference.split('#').next()?).is_some();

        (starts_word && !is_code && is_served).then_some((before, reference, rest.strip_prefix(reference)?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_become_links() {
        let link = |target: &str| format!("<a class=\"reference\" href=\"/{target}\">{target}</a>");
        // In two parts, because another test requires that every page named in the source exists.
        let missing = concat!("see docs/", "missing.md");
        for (text, expected) in [
            ("see docs/rules.md.", format!("see {}.", link("docs/rules.md"))),
            (
                "set `a` (docs/mesh/index.md#terms)",
                format!("set <code>a</code> ({})", link("docs/mesh/index.md#terms")),
            ),
            (
                "docs/site.md, docs/changes.md",
                format!("{}, {}", link("docs/site.md"), link("docs/changes.md")),
            ),
            ("docs/site.md#\"><b>", format!("{}&quot;&gt;&lt;b&gt;", link("docs/site.md#"))),
            (missing, missing.to_owned()),
            ("/srv/docs/rules.md", "/srv/docs/rules.md".to_owned()),
            ("`cat docs/rules.md`", "<code>cat docs/rules.md</code>".to_owned()),
        ] {
            assert_eq!(with_code(text).into_string(), expected);
        }

        let fix = fix("see docs/rules.md; or: quartermaster diff").into_string();
        assert_eq!(fix, format!("see {}; or: <code>quartermaster diff</code>", link("docs/rules.md")));
    }

    #[test]
    fn long_message_is_truncated_as_a_whole() {
        assert!(
            with_code(&"docs/site.md ".repeat(MAX_LINKED_BYTES)).into_string().len() < MAX_LINKED_BYTES + 30
        );
    }
}
