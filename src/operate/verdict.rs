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

/// Whether a warning only gives advice or notice. Any other one means that something is wrong now.
fn is_advice(warning: &str) -> bool {
    ["everybody who can reach the broker", "only knows its own part", "cannot ask the others", " expires in "]
        .iter()
        .any(|words| warning.contains(words))
}

/// `1 server`, or `3 servers`.
pub fn servers(count: usize) -> String {
    if count == 1 { "1 server".to_owned() } else { format!("{count} servers") }
}

impl FleetVerdict {
    /// `overview` is that of all these instances. `silent` are those whose servers it lacks, because they did not answer.
    pub fn new(instances: &[&StatusReport], overview: &FleetOverview, silent: &[String]) -> Self {
        let (mut troubles, mut warnings) = (Vec::new(), Vec::new());
        for status in instances {
            for trouble in troubles_of(status) {
                troubles.extend((!troubles.contains(&trouble)).then_some(trouble));
            }
        }
        troubles.extend(silent.iter().map(|name| Trouble {
            kind: TroubleKind::Silent,
            text: format!("The figures of {name} are missing, because it did not answer in time"),
            remedy: "on its machine: systemctl status quartermaster",
        }));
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
        warnings.sort_by_key(|warning| is_advice(warning));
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
            TroubleKind::Silent => "an instance does not answer",
            TroubleKind::Stranded => "servers are stranded",
            TroubleKind::Renewal => "renewal is late or held",
        });
        let headline = match (root, &of_servers) {
            (Some(root), Some(servers)) => format!("{root}, and {servers}"),
            (Some(root), None) => root.to_owned(),
            (None, Some(servers)) => servers.clone(),
            (None, None) if has_fault => "a warning needs attention".to_owned(),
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
            is_good: root.is_none() && bad == 0 && !has_fault && (absent < all || all == 0),
            headline,
            troubles,
            warnings,
        }
    }
}

fn troubles_of(status: &StatusReport) -> Vec<Trouble> {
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
        let text = format!("Paused by {} since {}: {}", pause.who, rfc3339(pause.since), pause.why);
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
    use super::*;

    #[test]
    fn counts_alone_make_the_verdict_bad() {
        let is_good = |counts| {
            FleetVerdict::new(&[], &FleetOverview { counts, ..FleetOverview::default() }, &[]).is_good
        };
        assert!(is_good(Counts { serving: 9, absent: 1, ..Counts::default() }));
        assert!(!is_good(Counts { serving: 9, retrying: 1, ..Counts::default() }));
        assert!(!is_good(Counts { absent: 9, ..Counts::default() }));
    }
}
