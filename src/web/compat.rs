//! The route `/events` of the first release. It sends the same parts of the overview page as `/events/`, and the part `numbers`,
//! which today's page doesn't have.

use maud::html;
use quartermaster_actors::model::Counts;
use quartermaster_runtime::page::{count, grouped, span};

use crate::web::pages::{PageData, Part, host_link, slowest_step};

pub(crate) const PATH: &str = "/events";

pub(crate) fn numbers(data: &PageData) -> Part {
    let Counts { waiting, provisioning, retrying, deferred, failed, .. } = data.status.fleet.counts;
    let oldest = html! {
        @if let Some(oldest) = &data.overview.oldest_waiting {
            "oldest " (span(oldest.waited_ms / 1000)) " · " (host_link(oldest.identity.as_str()))
        } @else { "no server waits" }
    };
    let slowest = html! {
        @if let Some(slowest) = &data.overview.slowest_step {
            (slowest_step(slowest)) " · " (host_link(slowest.identity.as_str()))
        } @else { "no step under way" }
    };
    let (again, failing) = (retrying + deferred, retrying + deferred + failed);
    let rate = html! { (grouped(data.rate.failed)) " failing a minute" };
    let failures = html! { (count(again)) " to be tried again · " (count(failed)) " given up" };
    let uptime = html! { "up for " (span(data.status.uptime_seconds)) };
    let tiles = [
        (" rate", "Rate", grouped(data.rate.provisioned), "a minute", rate),
        ("", "Queue", count(waiting), "waiting", oldest),
        ("", "In flight", count(provisioning), "in a cycle", slowest),
        (if failing > 0 { " bad" } else { "" }, "Failing", count(failing), "hosts", failures),
        ("", "Provisioned", grouped(data.status.fleet.provisioned_total), "in all", uptime),
    ];
    let tiles = html! {
        @for (class, title, number, unit, more) in tiles {
            div class={ "number" (class) } { dt { (title) } dd { b { (number) } " " (unit) } dd.more { (more) } } "\n"
        }
    };
    ("numbers", tiles)
}
