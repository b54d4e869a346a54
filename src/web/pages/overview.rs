//! `/`: the overview of the fleet.

use quartermaster_actors::fleet::RetriedHosts;

use super::chart::ranges;
use super::parts::Part;
use super::shell::{csrf, part};
use crate::operate::retry_summary;
use crate::web::guard::Visitor;
use crate::web::html::{Html, Show};
use crate::web::rate::Range;

pub(in crate::web) fn overview(
    parts: &[Part],
    visitor: &Visitor,
    range: Range,
    retried: Option<RetriedHosts>,
) -> Html {
    let notice = retried.map(|retried| {
        let summary = upper_first(&retry_summary(retried));
        Html::of("<p class=\"notice good\" role=\"status\">{}.</p>\n", &[&summary])
    });
    let (failures, controls) = (part(parts, "failures"), part(parts, "controls"));
    let (failures, controls) = match visitor.admin() {
        None => (Html::of("<div id=\"failures\">{}</div>", &[&failures]), Html::default()),
        Some(session) => (
            Html::of(
                "<form action=\"/change\" method=\"post\">{}<div id=\"failures\">{}</div></form>",
                &[&csrf(session), &failures],
            ),
            Html::of(
                "<form class=\"controls\" action=\"/change\" method=\"post\" aria-label=\"Control\">{}<div id=\"controls\">{}</div></form>\n",
                &[&csrf(session), &controls],
            ),
        ),
    };
    let values: [&dyn Show; 9] = [
        &notice,
        &part(parts, "states"),
        &failures,
        &controls,
        &ranges(range),
        &part(parts, "rate"),
        &part(parts, "chart"),
        &part(parts, "rollout"),
        &part(parts, "process"),
    ];
    Html::of(
        "<h1 class=\"unseen\">Fleet</h1>\n{}\
         <section aria-labelledby=\"by-state\"><h2 id=\"by-state\">Servers by state</h2>\n<div id=\"states\">{}</div></section>\n\
         <section aria-labelledby=\"failing\"><h2 id=\"failing\">Failures by cause</h2>\n{}</section>\n{}\
         <section aria-labelledby=\"rate-title\"><div class=\"head\"><h2 id=\"rate-title\">Rate</h2>{}</div>\n\
         <p id=\"rate\" class=\"keys\">{}</p>\n<div id=\"chart\">{}</div></section>\n\
         <section aria-labelledby=\"staging\"><h2 id=\"staging\">Staging and renewal</h2>\n<div id=\"rollout\">{}</div></section>\n\
         <section class=\"quiet\" id=\"process\">{}</section>\n",
        &values,
    )
}

fn upper_first(text: &str) -> String {
    let mut chars = text.chars();
    chars.next().map(|first| first.to_ascii_uppercase()).into_iter().chain(chars).collect()
}
