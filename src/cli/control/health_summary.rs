//! The health summary of `status` for each site that has answered, as JSON and as an exit code.
//!
//! Instances of several sites can share a broker, so the replies are grouped by the label `site` from their
//! configurations, and `HealthSummary` judges each group. A summary only changes the exit code if `--fail-on` asks
//! for that. docs/reference/api.md explains each value of `--fail-on`.

use std::collections::BTreeMap;

use clap::{Arg, ArgAction, ValueEnum, value_parser};
use quartermaster_actors::scheduler::FleetOverview;
use quartermaster_common::exit::Exit;
use serde_json::json;

use super::show::{json_members, readable};
use crate::api::client::InstanceReplies;
use crate::api::{HealthSummary, InstanceReports, ProblemKind, ProblemLevel, StatusReply, joined_overview};

pub(super) struct SiteHealth {
    pub name: String,
    pub replies: Vec<StatusReply>,
    pub overview: FleetOverview,
    pub health_summary: HealthSummary,
}

/// Groups the replies by site. The site with the worst health comes first.
pub(super) fn sites(replies: &InstanceReplies) -> Vec<SiteHealth> {
    let mut by_site = BTreeMap::<_, Vec<_>>::new();
    for reply in readable::<StatusReply>(replies) {
        by_site.entry(reply.status.site.clone()).or_default().push(reply);
    }

    // The site of an instance without a status is unknown, so it counts against every site.
    let failed = replies.replies.iter().filter(|reply| reply.body.is_err()).map(|reply| &reply.instance);
    let unanswered: Vec<_> = failed.chain(&replies.silent).collect();
    // With `asked_all`, a member of the cluster that is not among the replies counts as silent. That would be
    // wrong with several sites, because it may have answered for another one.
    let asked_all = replies.asked_all && by_site.len() == 1;

    let mut sites = Vec::new();
    for (name, replies) in by_site {
        let Some((first, others)) = replies.split_first() else { continue };
        let overview = joined_overview(first, others);

        // An instance that was too busy to send an overview of its servers counts as silent.
        let busy =
            replies.iter().filter(|reply| reply.overview.is_none()).map(|reply| &reply.status.instance);
        let health_summary = HealthSummary::new(InstanceReports {
            instances: replies.iter().map(|reply| &reply.status).collect(),
            overview: &overview,
            silent: busy.chain(unanswered.iter().copied()).cloned().collect(),
            asked_all,
        });
        sites.push(SiteHealth { name, replies, overview, health_summary });
    }

    sites.sort_by_key(|site| site.health_summary.mark());
    sites
}

/// The output of `status --json`: the replies, the worst health summary, and that of each site if there are several.
pub(super) fn json(replies: &InstanceReplies) -> String {
    let sites = sites(replies);
    let unanswered = HealthSummary::unanswered("no instance returned a readable status");
    let worst = sites.first().map_or(&unanswered, |site| &site.health_summary);

    let mut output = json_members(replies);
    if let Some(members) = output.as_object_mut() {
        members.insert("verdict".to_owned(), json!(worst));
        if sites.len() > 1 {
            members.insert(
                "sites".to_owned(),
                sites.iter().map(|site| (&site.name, json!(site.health_summary))).collect(),
            );
        }
    }
    output.to_string()
}

pub(super) fn exit(replies: &InstanceReplies, fail_on: &[FailOn]) -> Exit {
    let fails = |site: &SiteHealth| fail_on.iter().any(|state| state.is_met(&site.health_summary));
    if sites(replies).iter().any(fails) { Exit::Failure } else { replies.exit() }
}

/// The values of `status --fail-on`.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum FailOn {
    #[value(alias = "failed")]
    Failing,
    // Credentials of servers are not being renewed in time, or could not be.
    Renewal,
    // Servers were told to wait.
    Deferred,
    // Servers would get something else if they were provisioned now.
    Outdated,
    // Names are not tied to a machine's key.
    Unbound,
    // Servers went silent without being retired.
    Absent,
    // An instance doesn't answer or has left the cluster, or there is no leader.
    Missing,
    Broker,
    Paused,
    Unknown,
    Bad,
    Any,
}

impl FailOn {
    pub(super) fn argument() -> Arg {
        Arg::new("fail_on")
            .long("fail-on")
            .value_name("STATE,...")
            .value_delimiter(',')
            .action(ArgAction::Append)
            .value_parser(value_parser!(Self))
            .help(
                "Exit with 1 if the health summary reports one of these problems; `bad` matches any failure, \
                and `any` also matches an unknown state",
            )
    }

    fn is_met(self, health_summary: &HealthSummary) -> bool {
        use ProblemKind as Kind;

        let has_problem_of =
            |kinds: &[Kind]| health_summary.problems.iter().any(|problem| kinds.contains(&problem.kind));
        let has_unproven_problem =
            health_summary.problems.iter().any(|problem| problem.level == ProblemLevel::Unproven);

        match self {
            Self::Failing => has_problem_of(&[Kind::Failing]),
            Self::Renewal => {
                has_problem_of(&[Kind::WouldFail, Kind::LockedOut, Kind::Stranded, Kind::Renewal])
            }
            Self::Deferred => has_problem_of(&[Kind::Deferred]),
            Self::Outdated => has_problem_of(&[Kind::Outdated]),
            Self::Unbound => has_problem_of(&[Kind::Unbound]),
            Self::Absent => has_problem_of(&[Kind::Absent]),
            Self::Missing => has_problem_of(&[Kind::Missing, Kind::NoLeader]),
            Self::Broker => has_problem_of(&[
                Kind::NotConnected,
                Kind::Subscription,
                Kind::BrokerSilent,
                Kind::BrokerCertificate,
            ]),
            Self::Paused => has_problem_of(&[Kind::Paused]),
            Self::Unknown => has_unproven_problem || has_problem_of(&[Kind::Unknown]),
            Self::Bad => health_summary.is_bad,
            Self::Any => !health_summary.is_good,
        }
    }
}
