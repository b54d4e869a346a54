//! Converts the manual's Markdown to HTML, for `/docs/…` and `/runbook`.
//!
//! Headings get the anchors that GitHub gives them. A relative link either leads to a page that the listener serves,
//! or becomes text that names its target. HTML in the source stays text.

use std::collections::BTreeMap;

use maud::Html;
use pulldown_cmark::{Alignment, Event, LinkType, Options, Parser, Tag, TagEnd};

use super::files::ManualPage;

/// Renders Markdown from the file at this path in the repository.
pub(in crate::web) fn render(markdown: &str, source: &str) -> Html {
    let mut anchors = anchors(markdown).into_iter();
    // The events that end the links and images that are open.
    let mut endings = Vec::new();

    let events = parse(markdown).map(|event| match event {
        Event::Start(Tag::Heading { level, classes, attrs, .. }) => {
            Event::Start(Tag::Heading { level, id: anchors.next().map(Into::into), classes, attrs })
        }
        Event::Start(Tag::Link { link_type, dest_url, title, id }) => {
            let target =
                if link_type == LinkType::Email { Ok(dest_url.to_string()) } else { url(&dest_url, source) };
            match target {
                Ok(url) => {
                    endings.push(Event::End(TagEnd::Link));
                    Event::Start(Tag::Link { link_type, dest_url: url.into(), title, id })
                }
                Err(path) => {
                    endings.push(Event::Text(format!(" ({path} in the source code)").into()));
                    Event::Text("".into())
                }
            }
        }
        Event::Start(Tag::Image { link_type, dest_url, title, id }) => {
            endings.push(Event::End(TagEnd::Image));
            let dest_url = format!("/{}", resolve(&dest_url, source)).into();
            Event::Start(Tag::Image { link_type, dest_url, title, id })
        }
        Event::End(TagEnd::Link | TagEnd::Image) => endings.pop().unwrap_or(event),
        // Alignment would become an inline style, which the content security policy forbids.
        Event::Start(Tag::Table(columns)) => Event::Start(Tag::Table(vec![Alignment::None; columns.len()])),
        Event::Html(text) | Event::InlineHtml(text) => Event::Text(text),
        other => other,
    });

    let mut html = String::new();
    pulldown_cmark::html::push_html(&mut html, events);
    Html::from_already_escaped(html)
}

fn parse(markdown: &str) -> Parser<'_> {
    Parser::new_ext(markdown, Options::ENABLE_TABLES)
}

/// The anchor of each heading, in order. A repeated one gets a number.
fn anchors(markdown: &str) -> Vec<String> {
    let mut anchors = Vec::new();
    let mut uses = BTreeMap::<String, usize>::new();
    let mut heading = String::new();

    for event in parse(markdown) {
        match event {
            Event::Start(Tag::Heading { .. }) => heading.clear(),
            Event::Text(text) | Event::Code(text) => heading.push_str(&text),
            Event::End(TagEnd::Heading(_)) => {
                let mut anchor = heading.to_lowercase().replace(' ', "-");
                anchor.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');

                let earlier = uses.entry(anchor.clone()).or_default();
                anchors.push(if *earlier == 0 { anchor } else { format!("{anchor}-{earlier}") });
                *earlier += 1;
            }
            _ => {}
        }
    }
    anchors
}

/// The URL for a link in the file `source`, or else the repository path of a target that is not served.
fn url(target: &str, source: &str) -> Result<String, String> {
    if target.starts_with('#') || target.contains("://") {
        return Ok(target.to_owned());
    }

    let (file, fragment) = target.split_at(target.find('#').unwrap_or(target.len()));
    let path = resolve(file, source);
    ManualPage::at(&path).map(|page| page.url() + fragment).ok_or(path)
}

/// The repository path of a file that is named relative to the file `source`.
fn resolve(relative: &str, source: &str) -> String {
    let mut segments: Vec<_> = source.split('/').collect();
    segments.pop();

    for segment in relative.split('/') {
        match segment {
            ".." => drop(segments.pop()),
            "." => {}
            name => segments.push(name),
        }
    }
    segments.join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_lead_to_served_pages_or_name_their_target() {
        for (markdown, expected) in [
            ("[`a`](../site.md#your-edits)", "<a href=\"/docs/site.md#your-edits\"><code>a</code></a>"),
            ("[a\nb](log.md)", "<a href=\"/docs/reference/log.md\">a\nb</a>"),
            ("[a](../../SECURITY.md#b)", "<a href=\"/docs/SECURITY.md#b\">a</a>"),
            ("[a](#busy)", "<a href=\"#busy\">a</a>"),
            ("[a](../../examples/helpers)", "a (examples/helpers in the source code)"),
            ("![a](../pictures/host.png)", "<img src=\"/docs/pictures/host.png\" alt=\"a\" />"),
            ("![a](../pictures/concepts.svg)", "<img src=\"/docs/pictures/concepts.svg\" alt=\"a\" />"),
            ("a <b>", "a &lt;b&gt;"),
        ] {
            assert_eq!(
                render(markdown, "docs/reference/state.md").into_string(),
                format!("<p>{expected}</p>\n")
            );
        }
    }

    #[test]
    fn anchors_are_those_of_github() {
        let markdown = "# 4. Where is Choria's `a_b`?\n\n```\n# comment\n```\n## Keys\n## Keys";
        assert_eq!(anchors(markdown), ["4-where-is-chorias-a_b", "keys", "keys-1"]);
    }
}
