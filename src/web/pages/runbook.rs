//! Renders `/runbook`: what to do about each reason for which a server needs attention.
//!
//! The text is a page of the manual, without its introduction.

use maud::{Html, html};
use quartermaster_actors::model::{FailureReason, PreflightReason};

use super::manual::{ManualPage, render};

const SOURCE: &str = "docs/reasons.md";

pub(in crate::web) fn runbooks() -> Html {
    html! {
        h1 { "Runbook" }
        @for reason in reasons() {
            section.manual id=(reason) {
                h2 { (reason) }
                (render(section_text(reason).unwrap_or_default(), SOURCE))
            }
        }
    }
}

/// The reasons of failed attempts, followed by those of preflight checks. Each is a heading in the manual.
fn reasons() -> impl Iterator<Item = &'static str> {
    let failures = FailureReason::ALL.map(FailureReason::name);
    let preflight_results = PreflightReason::ALL.iter().map(|reason| reason.name());
    failures.into_iter().chain(preflight_results)
}

/// The text between the heading of a reason and the next heading.
fn section_text(reason: &str) -> Option<&'static str> {
    let (_, rest) = ManualPage::at(SOURCE)?.markdown.split_once(&format!("\n## {reason}\n"))?;
    rest.split("\n#").next().map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_has_text() {
        for reason in reasons() {
            assert!(section_text(reason).is_some_and(|text| !text.is_empty()), "{reason}");
        }
    }

    #[test]
    fn page_has_no_raw_markdown() {
        let page = runbooks().into_string();

        assert!(page.contains("<a href=\"/docs/rescue.md\">"), "{page}");
        for syntax in ["](", "`", "<p>- ", "<p>|"] {
            assert!(!page.contains(syntax), "{syntax} in {page}");
        }
    }
}
