//! Watches the running network until it has reached the goal of one phase in the replacement of a key.
//!
//! The watch reprovisions each server that is behind at most once. Brokers and instances are updated by the operator.
//! No server is reprovisioned while one of those is behind, because it could be given the keys of another phase, or be
//! refused with those of this one.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, Instant};

use quartermaster_common::cli::out::say;
use quartermaster_kit::time::rounded;

use super::behind::{self, Behind, MemberKind};
use super::broker::Handshake;
use super::reported::ReportedKeys;
use crate::api::servers;
use crate::cli::control::AccessArgs;
use crate::site::Description;
use crate::site::rotation::{PhaseGoal, Rotation};

/// The shortest and the longest pause between two observations.
const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// What is needed to observe one phase. It is copied from the site, whose directory stays unlocked meanwhile.
pub(super) struct PhaseWatch {
    pub rotation: Rotation,
    pub goal: PhaseGoal,
    pub description: Description,
    pub access: AccessArgs,
    /// The phase may end although some are behind.
    pub is_forced: bool,
    /// Replaces `renewal.max_failures` for the servers that the watch reprovisions.
    pub max_failures: Option<u32>,
}

pub(super) struct Observation {
    pub behind: Vec<Behind>,
    /// Servers that `--force` passed over in an earlier phase. They are still reprovisioned, but not waited for.
    pub left_behind: Vec<Behind>,
    reported: ReportedKeys,
}

impl Observation {
    /// Whether some servers should have the keys of the phase, and none of them answers.
    pub(crate) fn may_have_locked_out_all(&self, goal: &PhaseGoal) -> bool {
        let mut caught_up =
            self.reported.servers.iter().filter(|host| behind::server(goal, host).is_none()).peekable();
        self.reported.is_after_scan && caught_up.peek().is_some() && caught_up.all(|host| host.is_silent)
    }
}

impl PhaseWatch {
    /// Observes brokers, instances and servers once, and changes nothing.
    pub(super) fn observe(&self) -> Observation {
        let observation = self.compare_with_goal(ReportedKeys::collect(&self.access));

        // A fleet scan is costly, so it waits until nothing else is in the way.
        let may_end = observation.behind.is_empty() || self.is_forced;
        let would_drop_a_key = self.goal.servers_must_answer && self.goal.applies_to_servers && may_end;
        if would_drop_a_key {
            self.compare_with_goal(ReportedKeys::collect_after_scan(&self.access))
        } else {
            observation
        }
    }

    fn compare_with_goal(&self, reported: ReportedKeys) -> Observation {
        let Self { rotation, goal, description, .. } = self;
        let mut all = Vec::new();

        // Brokers only matter if the phase is about the CA that they trust, or that their certificate is
        // from.
        if goal.brokers_must_accept_root || goal.brokers_must_present_root {
            all.extend(self.brokers_behind(&reported));
        }

        // All instances of a cluster must answer. In Kubernetes they are pods, which the site's description doesn't
        // list.
        let site_lists_instances = description.cluster && !description.kubernetes;
        let listed_in_site = if site_lists_instances { description.instances.as_slice() } else { &[] };
        all.extend(behind::instances(goal, &reported, listed_in_site));
        all.extend(behind::servers(goal, &reported));

        let is_left_behind = |member: &Behind| {
            member.kind == MemberKind::Server && rotation.left_behind.contains(&member.name)
        };
        let (left_behind, behind) = all.into_iter().partition(is_left_behind);
        Observation { behind, left_behind, reported }
    }

    /// Checks the brokers of the site directory, and all others that an instance monitors.
    fn brokers_behind(&self, reported: &ReportedKeys) -> Vec<Behind> {
        let timeout = self.access.timeout;
        let own = self.description.all_brokers().filter_map(|broker| {
            let handshake = Handshake::perform(broker.host(), broker.port(), timeout);
            behind::broker(&self.goal, &format!("{}:{}", broker.host(), broker.port()), None, handshake)
        });

        let mut reported: BTreeMap<_, _> =
            reported.instances.iter().flat_map(|report| &report.network_brokers).collect();
        for broker in self.description.all_brokers() {
            reported.remove(&format!("{}:{}", broker.host(), broker.port()));
        }
        let further_networks = reported.into_iter().filter_map(|(address, network)| {
            let handshake =
                split_host_and_port(address).and_then(|(host, port)| Handshake::perform(host, port, timeout));
            behind::broker(&self.goal, address, Some(network), handshake)
        });
        own.chain(further_networks).collect()
    }

    /// Returns when none is behind, or when the time is over. Each server is reprovisioned at most once.
    pub(crate) fn catch_up(&self, timeout: Duration) -> Observation {
        let began = Instant::now();
        let mut reprovisioned = BTreeSet::new();
        let mut last_progress = String::new();

        loop {
            let observation = self.observe();
            self.reprovision(&observation, &mut reprovisioned);

            let remaining = timeout.saturating_sub(began.elapsed());
            let Some(first) = observation.behind.first() else { return observation };
            if remaining.is_zero() {
                return observation;
            }

            let progress = format!(
                "{} not updated yet, such as {}: {}\n",
                observation.behind.len(),
                first.name,
                first.why
            );
            if progress != last_progress {
                say(&progress);
                last_progress = progress;
            }

            // The longer the phase takes, the less often it is worth looking.
            let pause = (began.elapsed() / 10).clamp(MIN_PAUSE, MAX_PAUSE);
            std::thread::sleep(pause.min(remaining));
        }
    }

    fn reprovision(&self, observation: &Observation, reprovisioned: &mut BTreeSet<String>) {
        // While a broker or an instance is behind, a server could be given the keys of another phase, or be
        // refused with those of this one.
        if observation.behind.iter().any(|member| member.kind != MemberKind::Server) {
            return;
        }

        let members = observation.behind.iter().chain(&observation.left_behind);
        let wanted =
            members.filter(|member| member.needs_reprovision && !reprovisioned.contains(&member.name));
        let names: Vec<_> = wanted.map(|member| member.name.clone()).collect();
        if names.is_empty() {
            return;
        }

        let why = format!("rotation of the {}", self.rotation.kind);
        match observation.reported.reprovision(&self.access, &names, &why, self.max_failures) {
            Ok(time) => {
                say(&format!(
                    "Reprovisioning {}, which takes about {}.\n",
                    servers(names.len()),
                    rounded(time)
                ));
                reprovisioned.extend(names);
            }
            Err(error) => say(&format!("warning: could not request reprovisioning: {error}\n")),
        }
    }
}

/// Splits `host:port`, and removes the brackets of an IPv6 address.
fn split_host_and_port(address: &str) -> io::Result<(&str, u16)> {
    let (host, port) = address.rsplit_once(':').ok_or(io::ErrorKind::InvalidInput)?;
    Ok((host.trim_matches(['[', ']']), port.parse().map_err(io::Error::other)?))
}
