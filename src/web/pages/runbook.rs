//! Renders `/runbook`: what to do about each reason for which a server needs attention.
//!
//! The text is a page of the manual, built into the program so that a browser on any machine can show it.
//! Only the Markdown that this page uses is understood: paragraphs, code and links.

use maud::{Markup, html};
use quartermaster_actors::internal::FailureReason;
use quartermaster_actors::model::RehearsalReason;
use quartermaster_runtime::page::{Text, with_code};

const MANUAL: &str = include_str!("../../../docs/reasons.md");

pub(in crate::web) fn runbooks() -> Markup {
    html! {
        h1 { "Runbook" }
        @for reason in reasons() {
            section id=(reason) {
                h2 { (reason) }
                @for text in section_text(reason).unwrap_or_default().split("\n\n") { (paragraph(text)) }
            }
        }
    }
}

/// Why provisioning has failed, and then why provisioning a running server again would fail or can't be
/// predicted. Each is a heading in the manual.
fn reasons() -> impl Iterator<Item = &'static str> {
    let failures = FailureReason::ALL.map(FailureReason::name);
    let rehearsals = RehearsalReason::EVERY.iter().map(|reason| reason.name());
    failures.into_iter().chain(rehearsals)
}

/// The text between the heading of a reason and the next heading.
fn section_text(reason: &str) -> Option<&'static str> {
    let (_, rest) = MANUAL.split_once(&format!("\n## {reason}\n"))?;
    rest.split("\n#").next().map(str::trim)
}

fn paragraph(markdown: &str) -> Markup {
    let line = markdown.replace('\n', " ");

    let mut pieces = Vec::new();
    let mut rest = line.as_str();
    while let Some((head, tail)) = rest.split_once("](")
        && let Some((before, label)) = head.rsplit_once('[')
        && let Some((target, after)) = tail.split_once(')')
    {
        pieces.push(with_code(before));
        pieces.push(link(label, target));
        rest = after;
    }
    pieces.push(with_code(rest));

    html! { p { @for piece in pieces { (piece) } } }
}

/// The other pages of the manual are not served, so a link to one of them names the page instead.
fn link(label: &str, target: &str) -> Markup {
    if target.starts_with('#') {
        html! { a href=(Text(target)) { (with_code(label)) } }
    } else if let Some(beside_code) = target.strip_prefix("../") {
        html! { (with_code(label)) " (see " (Text(beside_code)) ")" }
    } else {
        html! { (with_code(label)) " (see docs/" (Text(target)) ")" }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_rendered() {
        for (markdown, expected) in [
            (
                "use [`rotate`](site.md#add-brokers).",
                "use <code>rotate</code> (see docs/site.md#add-brokers).",
            ),
            (
                "[one\ntwo](site.md) or [busy](#busy)",
                "one two (see docs/site.md) or <a href=\"#busy\">busy</a>",
            ),
            ("[1] (a) [<b>](site.md)", "[1] (a) &lt;b&gt; (see docs/site.md)"),
            ("[open](end", "[open](end"),
        ] {
            assert_eq!(paragraph(markdown).0, format!("<p>{expected}</p>"));
        }
    }

    #[test]
    fn every_reason_has_text() {
        for reason in reasons() {
            assert!(section_text(reason).is_some_and(|text| !text.is_empty()), "{reason}");
        }
    }

    #[test]
    fn page_has_no_raw_markdown() {
        let page = runbooks().0;

        assert!(page.contains("(see docs/rescue.md)"), "{page}");
        for syntax in ["](", "`", "<p>- ", "<p>|"] {
            assert!(!page.contains(syntax), "{syntax} in {page}");
        }
    }
}
