//! The route `/events` of the first release. It sends the same parts of the overview page as `/events/`, and the part `numbers`,
//! which today's page doesn't have.

use quartermaster_actors::model::Counts;

use crate::web::html::{Html, count, grouped, short_span, span};
use crate::web::pages::{PageData, Part, host_link};

pub(crate) const PATH: &str = "/events";

pub(crate) fn numbers(data: &PageData) -> Part {
    let Counts { waiting, provisioning, retrying, deferred, failed, .. } = data.status.fleet.counts;
    let oldest = data.overview.oldest_waiting.as_ref().map_or_else(
        || Html::of("no server waits", &[]),
        |oldest| {
            Html::of(
                "oldest {} · {}",
                &[&span(oldest.waited_ms / 1000), &host_link(oldest.identity.as_str())],
            )
        },
    );
    let slowest = data.overview.slowest_step.as_ref().map_or_else(
        || Html::of("no step under way", &[]),
        |slowest| {
            let tries = if slowest.tries > 1 { format!(" (try {})", slowest.tries) } else { String::new() };
            let (took, host) = (short_span(slowest.took_ms), host_link(slowest.identity.as_str()));
            Html::of("slowest <code>{}</code> {}{} · {}", &[&slowest.step, &took, &tries, &host])
        },
    );
    let (again, failing) = (retrying + deferred, retrying + deferred + failed);
    let rate = Html::of("{} failing a minute", &[&grouped(data.rate.failed)]);
    let failures = Html::of("{} to be tried again · {} given up", &[&count(again), &count(failed)]);
    let uptime = Html::of("up for {}", &[&span(data.status.uptime_seconds)]);
    let tiles = [
        (" rate", "Rate", grouped(data.rate.provisioned), "a minute", rate),
        ("", "Queue", count(waiting), "waiting", oldest),
        ("", "In flight", count(provisioning), "in a cycle", slowest),
        (if failing > 0 { " bad" } else { "" }, "Failing", count(failing), "hosts", failures),
        ("", "Provisioned", grouped(data.status.fleet.provisioned_total), "in all", uptime),
    ];
    let tiles = tiles.iter().map(|(class, title, number, unit, more)| {
        Html::of(
            "<div class=\"number{}\"><dt>{}</dt><dd><b>{}</b> {}</dd><dd class=\"more\">{}</dd></div>\n",
            &[class, title, number, unit, more],
        )
    });
    ("numbers", tiles.collect())
}
