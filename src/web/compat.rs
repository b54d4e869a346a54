//! The route `/events` of the first release. It sends the same parts of the overview page as `/events/`, and
//! the parts `numbers` and `controls`, which the current page doesn't have.

use maud::{Markup, html};
use quartermaster_actors::model::Counts;
use quartermaster_runtime::page::{count, grouped, span};

use crate::web::pages::{PageData, Part, controls, host_link, slowest_step};

pub(crate) const PATH: &str = "/events";

/// Renders the part `controls`: all buttons of the overview page, for an admin.
pub(crate) fn all_controls(data: &PageData, admin: bool) -> Part {
    ("controls", html! { @if admin { @for (_, button) in controls(&data.status) { (button) " " } } })
}

/// Renders the part `numbers`: five tiles with the main figures of the fleet.
pub(crate) fn numbers(data: &PageData) -> Part {
    let Counts { waiting, provisioning, retrying, deferred, failed, .. } = data.status.fleet.counts;
    // The first release had one state for servers that wait after a failure and those that were told to wait.
    let to_retry = retrying + deferred;
    let failing = to_retry + failed;

    let oldest = html! {
        @if let Some(oldest) = &data.overview.oldest_waiting {
            "oldest " (span(oldest.waited_ms / 1000)) " · " (host_link(oldest.identity.as_str()))
        } @else { "no server waits" }
    };
    let slowest = html! {
        @if let Some(slowest) = &data.overview.slowest_step {
            (slowest_step(slowest, data.overview.has_rules)) " · " (host_link(slowest.identity.as_str()))
        } @else { "no step under way" }
    };
    let rate = html! { (grouped(data.rate.failed)) " failing a minute" };
    let failures = html! { (count(to_retry)) " to be tried again · " (count(failed)) " given up" };
    let uptime = html! { "up for " (span(data.status.uptime_seconds)) };

    let failing_class = if failing > 0 { "number bad" } else { "number" };
    let tiles = html! {
        (tile("number rate", "Rate", &grouped(data.rate.provisioned), "a minute", &rate))
        (tile("number", "Queue", &count(waiting), "waiting", &oldest))
        (tile("number", "In flight", &count(provisioning), "in a cycle", &slowest))
        (tile(failing_class, "Failing", &count(failing), "hosts", &failures))
        (tile("number", "Provisioned", &grouped(data.status.fleet.provisioned_total), "in all", &uptime))
    };
    ("numbers", tiles)
}

fn tile(class: &str, title: &str, number: &str, unit: &str, detail: &Markup) -> Markup {
    html! {
        div class=(class) {
            dt { (title) }
            dd { b { (number) } " " (unit) }
            dd.more { (detail) }
        }
        "\n"
    }
}
