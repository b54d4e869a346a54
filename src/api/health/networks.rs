//! Turns what an instance has found wrong with its broker networks into entries of the health summary, each with a
//! message and a fix.
//!
//! A deployment can provision servers into several broker networks. The package `actors` detects their problems
//! (`NetworkProblem`), and each instance includes its own in its status report. An unmonitored network is only a
//! note.

use quartermaster_actors::model::{NetworkProblem, RESET_SERVER, how_to_declare};

use super::{HealthProblem, ProblemKind, by_number, servers};

const CHECK_CONNECT: &str = "quartermaster check --connect";

impl HealthProblem {
    pub(crate) fn of_network(found: NetworkProblem) -> Self {
        match found {
            NetworkProblem::Unreachable { network, error } => {
                let summary = format!("the network `{network}` is unreachable");
                let text = format!(
                    "{summary}, so no server is provisioned into it, and its servers cannot be confirmed or \
                     renewed: {error}"
                );
                Self::bad(ProblemKind::NotConnected, summary).text(text).fix(CHECK_CONNECT)
            }
            NetworkProblem::ScanFailed { network, error } => Self::bad(
                ProblemKind::Warning,
                format!("the servers in the network `{network}` cannot be scanned"),
            )
            .because(&error)
            .fix(format!(
                "check that the servers are running and that `{}.collectives` is correct; see: {CHECK_CONNECT}",
                network.section()
            )),
            NetworkProblem::Removed { network, servers: count } => {
                let are = by_number(count, "is", "are");
                let summary = format!(
                    "{} {are} in the network `{network}`, which is no longer in the configuration",
                    servers(count)
                );
                let fix = format!(
                    "restore `{}`, with `monitored: false` if you no longer manage that network",
                    network.section()
                );
                Self::bad(ProblemKind::Warning, summary).fix(fix)
            }
            NetworkProblem::Joined { first, second } => {
                let summary = format!("the networks `{first}` and `{second}` are one broker network");
                let text = format!("{summary}: their brokers are connected, so the same servers answer in both");
                let fix = format!(
                    "remove `{}` and add its brokers to `{}.server`, or disconnect the brokers from each other",
                    second.section(),
                    first.section()
                );
                Self::bad(ProblemKind::Warning, summary).text(text).fix(fix)
            }
            NetworkProblem::ForeignName { host, found_in, recorded_in } => {
                let summary =
                    format!("{host} responds in the network `{found_in}`, but belongs to `{recorded_in}`");
                let fix = format!(
                    "shut that machine down or rename it; if the server has moved: quartermaster forget {host} \
                     --reason moved"
                );
                Self::bad(ProblemKind::Warning, summary).fix(fix)
            }
            NetworkProblem::Undeclared { brokers, servers: count, example } => {
                let summary = format!("servers were configured with an unknown broker, {brokers}");
                let text = format!(
                    "{} did not come back after being configured with an unknown broker, {brokers} (such as {example})",
                    servers(count)
                );
                let fix = format!(
                    "if that address is wrong, correct the rules or the helper; then log in to each server, \
                     {RESET_SERVER}. If it is right, {}",
                    how_to_declare(&brokers)
                );
                Self::bad(ProblemKind::Warning, summary).text(text).fix(fix)
            }
            NetworkProblem::Unmonitored { network, servers: count } => {
                let are = by_number(count, "is", "are");
                let text =
                    format!("{} {are} in the network `{network}`, which is not monitored", servers(count));
                Self::note(ProblemKind::Absent, format!("{count} not monitored in `{network}`"))
                    .text(text)
                    .fix(
                        "Quartermaster neither confirms nor renews servers in an unmonitored network; see \
                        docs/networks.md",
                    )
            }
        }
    }
}
