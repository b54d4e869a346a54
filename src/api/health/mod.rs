//! Computes the health summary ([`HealthSummary`]) from the status reports of all instances. `quartermaster status`,
//! the web UI and the JSON API all show it.
//!
//! The summary is only good if `instances` and `servers` find no problem, and `readiness` confirms that servers are
//! in service. `connections` and `networks` have the problems that each instance reports about its own broker
//! connections.
//!
//! Each part returns entries of the type `HealthProblem`. They sort by level: problems (`Bad`), then what could not be
//! checked (`Unproven`), then harmless notes. Within a level, causes come before their consequences. So the first
//! entry decides the health summary, and is its root cause.

mod clock_skew;
mod connections;
mod headline;
mod instances;
mod networks;
mod problem;
mod readiness;
mod releases;
mod sentences;
pub(crate) mod servers;
#[cfg(test)]
mod tests;

use quartermaster_actors::scheduler::FleetOverview;
use quartermaster_common::cli::screen::Mark;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub(crate) use self::connections::BrokerConnections;
pub(crate) use self::problem::{HealthProblem, ProblemKind, ProblemLevel};
use self::servers::ServerFigures;
use super::StatusReport;

/// What the instances of one deployment have reported. This is the only input of the health summary.
#[derive(Debug, Clone)]
pub(crate) struct InstanceReports<'a> {
    pub instances: Vec<&'a StatusReport>,
    /// The servers of all these instances.
    pub overview: &'a FleetOverview,
    /// The instances whose servers `overview` lacks, because they did not answer in time.
    pub silent: Vec<String>,
    /// Whether every instance of the cluster was asked. Only then is a missing response a problem.
    pub asked_all: bool,
}

/// The health summary of a deployment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = FleetVerdict)]
pub(crate) struct HealthSummary {
    /// True if servers are known to be in service, and nothing is wrong.
    pub is_good: bool,
    /// True if something is wrong. If neither is true, something could not be checked.
    pub is_bad: bool,
    /// The health summary in one line, with its cause.
    pub headline: String,
    /// All problems and notes. The root cause comes first.
    #[serde(rename = "findings")]
    pub problems: Vec<HealthProblem>,
    /// The advice of the instances that `findings` does not repeat, and advice about the whole fleet.
    pub advice: Vec<String>,
}

/// `1 server`, or `3 servers`.
pub(crate) fn servers(count: usize) -> String {
    format!("{count} {}", by_number(count, "server", "servers"))
}

const fn by_number(count: usize, one: &'static str, many: &'static str) -> &'static str {
    if count == 1 { one } else { many }
}

impl HealthSummary {
    pub(crate) fn new(mut reports: InstanceReports<'_>) -> Self {
        // The health summary must not depend on which instance computes it.
        reports.instances.sort_by_key(|status| &status.instance);
        let figures = ServerFigures::new(&reports);

        let clock_skew = clock_skew::problem(&reports);
        let gaps = readiness::gaps(&figures, clock_skew.as_ref());

        let mut problems = [instances::problems(&reports), figures.problems(), gaps].concat();
        problems.extend(clock_skew);
        problems.sort_by_key(|problem| (problem.level, problem.kind));
        let problems = distinct(problems);

        let advice = reports.instances.iter().flat_map(|status| &status.advice);
        let advice = advice.filter(|advice| problems.iter().all(|problem| problem.text != **advice));

        let doubt = if reports.overview.is_approximate { " (counts are approximate)" } else { "" };
        let level = problems.first().map_or(ProblemLevel::Note, |first| first.level);
        Self {
            is_good: level == ProblemLevel::Note,
            is_bad: level == ProblemLevel::Bad,
            headline: headline::headline(&problems, &figures) + doubt,
            advice: distinct(advice.cloned().chain(figures.limited_rollback())),
            problems,
        }
    }

    /// The health summary when no instance has responded.
    pub(crate) fn unanswered(why: &str) -> Self {
        let problem = HealthProblem::bad(ProblemKind::Missing, why).fix("quartermaster check --connect");
        Self {
            is_good: false,
            is_bad: true,
            headline: why.to_owned(),
            problems: vec![problem],
            advice: Vec::new(),
        }
    }

    pub(crate) const fn mark(&self) -> Mark {
        match (self.is_good, self.is_bad) {
            (true, _) => Mark::Good,
            (false, true) => Mark::Bad,
            (false, false) => Mark::Unproven,
        }
    }
}

/// Drops repeated items, and keeps the order.
fn distinct<T: PartialEq>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut kept = Vec::new();
    for item in items {
        if !kept.contains(&item) {
            kept.push(item);
        }
    }
    kept
}
