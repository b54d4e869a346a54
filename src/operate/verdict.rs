//! The answer to "is it all right?", for the terminal and the page.

use quartermaster_actors::fleet::FleetOverview;
use quartermaster_actors::model::{Counts, HostState};
use quartermaster_runtime::clock::rfc3339;

use super::StatusReport;

/// What can be wrong with an instance or with renewal. Those that explain the others come first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TroubleKind {
    NotConnected,
    NotReady,
    Paused,
    NoLeader,
    Silent,
    Stranded,
    Renewal,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trouble {
    pub kind: TroubleKind,
    pub text: String,
    pub remedy: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FleetVerdict {
    pub is_good: bool,
    pub headline: String,
    /// The root cause comes first.
    pub troubles: Vec<Trouble>,
    /// The warnings of the instances, without those that `troubles` repeats. Mere advice comes last.
    pub warnings: Vec<String>,
}

/// `1 server`, or `3 servers`.
pub fn servers(count: usize) -> String {
    if count == 1 { "1 server".to_owned() } else { format!("{count} servers") }
}

impl FleetVerdict {
    /// `overview` is that of all these instances. `silent` are those whose servers it lacks, because they did not answer.
    pub fn new(instances: &[&StatusReport], overview: &FleetOverview, silent: &[String]) -> Self {
        let (mut troubles, mut warnings) = (Vec::new(), Vec::new());
        let is_all_paused = instances.iter().all(|status| status.run_state.paused.is_some());
        for status in instances {
            for trouble in troubles_of(status, is_all_paused) {
                troubles.extend((!troubles.contains(&trouble)).then_some(trouble));
            }
        }
        troubles.extend(silent.iter().map(|name| Trouble {
            kind: TroubleKind::Silent,
            text: format!("The figures of {name} are missing, because it did not answer in time"),
            remedy: "on its machine: systemctl status quartermaster",
        }));
        let lacks_leader = |status: &&StatusReport| {
            status.election.is_some() && !status.run_state.leading && status.ready.leader.is_none()
        };
        if !instances.is_empty() && instances.iter().all(lacks_leader) {
            troubles.push(Trouble {
                kind: TroubleKind::NoLeader,
                text: "No instance leads, so no server is provisioned. A takeover can take a minute"
                    .to_owned(),
                remedy: "if it lasts: quartermaster check --connect",
            });
        }
        troubles.sort_by_key(|trouble| trouble.kind);
        for warning in instances.iter().flat_map(|status| &status.warnings) {
            let is_known =
                warnings.contains(warning) || troubles.iter().any(|trouble| trouble.text.ends_with(warning));
            warnings.extend((!is_known).then(|| warning.clone()));
        }
        let all: usize = HostState::ALL.into_iter().map(|state| overview.counts.of(state)).sum();
        // Instances that are busy, or of an earlier release, only report counts.
        let Counts { retrying, failed, pending, absent, unconfirmed: unseen, .. } = overview.counts;
        let failing = retrying + failed + pending;
        let is_advice = |warning: &String| instances.iter().any(|status| status.advice.contains(warning));
        warnings.sort_by_key(is_advice);
        let has_fault = warnings.first().is_some_and(|warning| !is_advice(warning));
        let bad = overview.problems.iter().map(|problem| problem.hosts).sum::<usize>().max(failing);
        let of_servers = (bad > 0).then(|| {
            format!(
                "{bad} of {} {} attention",
                servers(all.max(bad)),
                if bad == 1 { "needs" } else { "need" }
            )
        });
        let root = troubles.first().map(|trouble| match trouble.kind {
            TroubleKind::NotConnected => "the broker is not connected",
            TroubleKind::NotReady => "an instance is not ready",
            TroubleKind::Paused => "provisioning is paused",
            TroubleKind::NoLeader => "no instance leads",
            TroubleKind::Silent => "an instance does not answer",
            TroubleKind::Stranded => "servers are stranded",
            TroubleKind::Renewal => "renewal is late or held",
        });
        // A standby doesn't know which servers fail.
        let is_led = instances.iter().any(|status| status.run_state.leading);
        let other_leader =
            instances.iter().find_map(|status| status.ready.leader.as_ref()).filter(|_| !is_led);
        let headline = match (root, &of_servers) {
            (Some(root), Some(servers)) => format!("{root}, and {servers}"),
            (Some(root), None) => root.to_owned(),
            (None, Some(servers)) => servers.clone(),
            (None, None) if has_fault => "a warning needs attention".to_owned(),
            (None, None) if let Some(leader) = other_leader => {
                format!("on standby; only the leader {} knows whether servers fail", leader.name)
            }
            (None, None) if absent > 0 => {
                format!("no server fails, but {absent} of {} went silent", servers(all))
            }
            (None, None) if all == 0 => "no server has been seen yet".to_owned(),
            (None, None) if unseen > 0 => {
                format!("no server fails, but the restart of {} is not confirmed", servers(unseen))
            }
            (None, None) => format!("{}, and none needs attention", servers(all)),
        };
        Self {
            is_good: root.is_none() && bad == 0 && !has_fault && absent <= all / 2,
            headline,
            troubles,
            warnings,
        }
    }
}

fn troubles_of(status: &StatusReport, is_all_paused: bool) -> Vec<Trouble> {
    let StatusReport { instance, rollout, .. } = status;
    let kind = if status.link.connected { TroubleKind::NotReady } else { TroubleKind::NotConnected };
    let not_ready = |reason: &String| {
        let remedy = if reason.starts_with("draining") {
            "wait until it has stopped"
        } else {
            "quartermaster check --connect"
        };
        Trouble { kind, text: format!("{instance} is not ready: {reason}"), remedy }
    };
    let mut troubles: Vec<_> = status.ready.reasons.iter().map(not_ready).collect();
    let mut add = |kind, text, remedy| troubles.push(Trouble { kind, text, remedy });
    if let Some(pause) = &status.run_state.paused {
        let what = if is_all_paused { "Paused".to_owned() } else { format!("{instance} is paused") };
        let text = format!("{what} by {} since {}: {}", pause.who, rfc3339(pause.since), pause.why);
        add(TroubleKind::Paused, text, "when the cause is gone: quartermaster resume --why REASON");
    }
    let (stranded, overdue) = (rollout.credentials.stranded, rollout.credentials.overdue);
    if stranded > 0 {
        let text = format!("Stranded, with expired credentials or not serving: {}", servers(stranded));
        add(TroubleKind::Stranded, text, "quartermaster hosts --expires-within 0");
    }
    if let Some(why) = &rollout.renewal_held {
        add(
            TroubleKind::Renewal,
            format!("Renewal is held: {why}"),
            "correct the cause; renewal then continues",
        );
    }
    if overdue > 0 {
        add(
            TroubleKind::Renewal,
            format!("Renewal is overdue for {}", servers(overdue)),
            "quartermaster hosts --expires-within 90d",
        );
    }
    troubles
}

#[cfg(test)]
mod tests {
    use quartermaster_actors::link::LinkState;
    use quartermaster_runtime::supervise::{Overseer, OverseerSettings};

    use super::*;
    use crate::operate::report::{ElectionView, LeaderView, PauseView};
    use crate::operate::{Operator, tests};

    /// The status of an instance with which all is right.
    fn working() -> StatusReport {
        let overseer = Overseer::launch(OverseerSettings::default(), Vec::new(), std::sync::Arc::new(|_| {}));
        let state = LinkState::Connected { server: "b:4222".into(), server_name: "b".into(), max_payload: 1 };
        let link = std::sync::Arc::new(move || tests::link(state.clone()));
        Operator { link, ..tests::parts(overseer) }.status()
    }

    fn judge(instances: &[&StatusReport]) -> FleetVerdict {
        FleetVerdict::new(instances, &FleetOverview::default(), &[])
    }

    #[test]
    fn counts_alone_make_the_verdict_bad() {
        let is_good = |counts| {
            FleetVerdict::new(&[], &FleetOverview { counts, ..FleetOverview::default() }, &[]).is_good
        };
        assert!(is_good(Counts { serving: 9, absent: 1, ..Counts::default() }));
        assert!(!is_good(Counts { serving: 9, retrying: 1, ..Counts::default() }));
        assert!(!is_good(Counts { absent: 9, ..Counts::default() }));
        assert!(!is_good(Counts { serving: 4, absent: 5, ..Counts::default() }));
    }

    #[actix::test]
    async fn only_advice_leaves_the_verdict_good() {
        let warnings = vec!["the rules say: the lease expires in May".to_owned()];
        let faulty = StatusReport { warnings: warnings.clone(), ..working() };
        assert!(!judge(&[&faulty]).is_good);
        assert!(judge(&[&StatusReport { advice: warnings, ..faulty }]).is_good);
    }

    #[actix::test]
    async fn standbys_need_a_leader() {
        let election =
            Some(ElectionView { state: "candidate".to_owned(), campaigns: 1, leader: None, trouble: None });
        let leader = StatusReport { election, ..working() };
        let mut standby = leader.clone();
        standby.run_state.leading = false;
        assert_eq!(judge(&[&standby]).headline, "no instance leads");
        assert!(!judge(&[&standby, &standby]).is_good && judge(&[&standby, &leader]).is_good);

        standby.ready.leader =
            Some(LeaderView { name: "prov1".to_owned(), own: false, for_seconds: 9, silent_seconds: 1 });
        assert_eq!(
            judge(&[&standby]).headline,
            "on standby; only the leader prov1 knows whether servers fail"
        );
        assert_eq!(judge(&[&standby, &leader]).headline, "no server has been seen yet");
    }

    #[actix::test]
    async fn a_single_paused_instance_is_named() {
        let mut paused = StatusReport { instance: "prov2".to_owned(), ..working() };
        paused.run_state.paused =
            Some(PauseView { who: "ann".to_owned(), why: "the move".to_owned(), since: 0 });
        let since = "by ann since 1970-01-01T00:00:00Z: the move";
        assert_eq!(judge(&[&working(), &paused]).troubles[0].text, format!("prov2 is paused {since}"));
        assert_eq!(judge(&[&paused]).troubles[0].text, format!("Paused {since}"));
    }
}
