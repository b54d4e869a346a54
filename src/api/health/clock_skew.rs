//! The health summary's note about servers with clock skew, which ignore our requests.
//!
//! The skew is measured from startup events, which can be forged. So the note never changes whether the summary is
//! good or bad, and no value of `--fail-on` selects it.

use quartermaster_actors::model::ClockSkew;

use super::{HealthProblem, InstanceReports, ProblemKind, servers};

pub(super) fn problem(reports: &InstanceReports<'_>) -> Option<HealthProblem> {
    // All instances receive the same events, so their lists are not added up.
    let skews = reports.instances.iter().map(|status| &status.clock_skews).max_by_key(|skews| skews.hosts)?;
    let first = skews.latest.first()?;

    let at_least = if skews.is_truncated { "at least " } else { "" };
    let summary = format!("clock skew on {at_least}{}", servers(skews.hosts));

    let text = if skews.hosts == 1 {
        first.to_string()
    } else {
        let named: Vec<_> =
            skews.latest.iter().map(|skew| format!("{} ({})", skew.host, skew.amount())).collect();
        format!(
            "startup events show {summary}, such as {}, so Choria ignores our requests there",
            named.join(", ")
        )
    };
    Some(HealthProblem::note(ProblemKind::ClockSkew, summary).text(text).fix(ClockSkew::FIX))
}
