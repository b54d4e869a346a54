//! Compares what was observed in the network with the goal of a rotation's phase.
//!
//! A broker, instance or server is *behind* if it doesn't have the keys of the phase yet. What could not be observed
//! is behind too, because ending the phase might lock it out. A server catches up when it is reprovisioned, and its
//! new keys only count once it has been in service with them. Nothing here does I/O.

use std::collections::BTreeSet;
use std::io;

use quartermaster_actors::model::{HostKeys, HostState, InstanceKeys, KeySet};
use quartermaster_actors::snapshot::root_fingerprints;
use quartermaster_common::telemetry::plain_text;
use serde::Serialize;

use super::broker::Handshake;
use super::reported::ReportedKeys;
use crate::site::rotation::PhaseGoal;

/// Stands for the name where no list could be made.
const UNLISTED: &str = "(unknown)";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum MemberKind {
    Broker,
    Instance,
    Server,
}

/// A member of the network that has not reached the goal.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Behind {
    pub kind: MemberKind,
    pub name: String,
    pub why: String,
    /// Reprovisioning may help, and has not been requested yet.
    #[serde(skip)]
    pub needs_reprovision: bool,
}

impl Behind {
    pub(crate) fn is_named_server(&self) -> bool {
        self.kind == MemberKind::Server && self.name != UNLISTED
    }

    fn new(kind: MemberKind, name: &str, why: &str) -> Self {
        Self { kind, name: plain_text(name, false), why: plain_text(why, false), needs_reprovision: false }
    }
}

/// Judges a broker by its TLS handshake. `None` if it has reached the goal.
///
/// `network` is set for a broker of `fleet.networks` that has no files in the site directory. Its certificate may come
/// from an unrelated CA, so only one from the replaced CA counts against it.
pub(super) fn broker(
    goal: &PhaseGoal,
    name: &str,
    network: Option<&str>,
    handshake: io::Result<Handshake>,
) -> Option<Behind> {
    let behind = |why: String| Some(Behind::new(MemberKind::Broker, name, &why));
    // Only the rotation of a root CA concerns brokers.
    let root = goal.root.as_ref()?;
    let handshake = match handshake {
        Ok(handshake) => handshake,
        Err(error) => return behind(format!("the TLS handshake failed: {error}")),
    };

    let accepts_retired = goal.retired_root.as_ref().is_some_and(|retired| handshake.accepts(retired));
    let has_wrong_certificate = match network {
        None => !handshake.presents(root),
        Some(_) => goal.replaced_root.as_ref().is_some_and(|replaced| handshake.presents(replaced)),
    };
    let shortfall = if goal.brokers_must_accept_root && !handshake.accepts(root) {
        format!("does not accept the {} CA", goal.key_side)
    } else if goal.brokers_must_present_root && has_wrong_certificate {
        format!("has no certificate from the {} CA", goal.key_side)
    } else if accepts_retired {
        format!("still accepts the {} CA", goal.key_side.other())
    } else {
        return None;
    };
    behind(match network {
        None => format!("{shortfall}; copy its files from the site directory and restart it"),
        Some(network) => format!(
            "{shortfall}; update this broker of the network `{network}` as in docs/rotation.md#further-broker-networks, \
             and restart it"
        ),
    })
}

/// The instances that are behind. Every instance that site.yaml lists, or that another instance reports as missing,
/// must answer.
pub(super) fn instances(goal: &PhaseGoal, reported: &ReportedKeys, listed_in_site: &[String]) -> Vec<Behind> {
    let mut behind = Vec::new();
    let mut add = |name: &str, why: &str| behind.push(Behind::new(MemberKind::Instance, name, why));

    // site.yaml may have another name for a machine than its instance has, so its names only count as not responding if
    // fewer instances were found than it lists.
    let mut not_responding = BTreeSet::new();
    if reported.instances.len() + reported.failed.len() < listed_in_site.len() {
        not_responding.extend(listed_in_site);
    }
    let missed = reported.instances.iter().flat_map(|report| &report.missing);
    not_responding.extend(missed.filter(|name| !goal.removed_instances.contains(*name)));

    for report in &reported.instances {
        not_responding.remove(&report.instance);
        if let Some(why) = instance_shortfall(goal, &report.own) {
            add(&report.instance, &why);
        }
    }
    for (name, why) in &reported.failed {
        not_responding.remove(name);
        add(name, why);
    }
    for name in not_responding {
        add(name, "is not responding");
    }

    if reported.instances.is_empty() && reported.failed.is_empty() {
        add(UNLISTED, reported.why_incomplete.as_deref().unwrap_or("is not responding"));
    }
    behind
}

/// Why an instance with these keys has not reached the goal, and what to do about it.
fn instance_shortfall(goal: &PhaseGoal, own: &InstanceKeys) -> Option<String> {
    if let Some(problem) = own.problems.first() {
        return Some(problem.clone());
    }

    let has_tokens = own.keys.token == goal.token && own.previous_token == goal.previous_token;
    if goal.token.is_some() && !has_tokens {
        return Some(
            "uses the provisioning tokens of another phase; install the current provisioner/ files and \
             restart it"
                .to_owned(),
        );
    }
    // `login_signer` has signed the instance's own certificate, while `signer` signs for the servers.
    if goal.login_signer.is_some() && own.login_signer != goal.login_signer {
        return Some(format!(
            "has no certificate from the {} CA; install the current provisioner/ files",
            goal.key_side
        ));
    }
    key_shortfall(goal, &own.keys)
        .map(|shortfall| format!("{shortfall}; install the current provisioner/ files"))
}

/// The first way in which the keys of an instance or a server miss the goal.
fn key_shortfall(goal: &PhaseGoal, keys: &KeySet) -> Option<String> {
    let roots = keys.roots.as_deref().unwrap_or_default();
    let trusts = |pem: &String| root_fingerprints(pem).iter().any(|root| roots.contains(root));

    if goal.root.as_ref().is_some_and(|root| !trusts(root)) {
        Some(format!("does not trust the {} CA", goal.key_side))
    } else if goal.signer.is_some() && keys.signer != goal.signer {
        Some(format!("does not use the {} signing key", goal.key_side))
    } else if goal.retired_root.as_ref().is_some_and(trusts) {
        Some(format!("still trusts the {} CA", goal.key_side.other()))
    } else if goal.token.is_some() && keys.token != goal.token {
        Some(format!("has not been provisioned with the {} provisioning.jwt", goal.key_side))
    } else {
        None
    }
}

/// The servers that are behind. If their list is incomplete, one more entry stands for those it has missed.
pub(super) fn servers(goal: &PhaseGoal, reported: &ReportedKeys) -> Vec<Behind> {
    if !goal.applies_to_servers {
        return Vec::new();
    }
    let mut behind: Vec<_> = reported
        .servers
        .iter()
        .filter_map(|host| server(goal, host).or_else(|| behind_if_silent(reported, host)))
        .collect();

    // Servers that wait in provisioning mode get the present signing key and roots when their turn comes, but
    // they need the right token for that.
    if goal.token.is_some() {
        let mut waiting: BTreeSet<_> = reported.instances.iter().flat_map(|report| &report.waiting).collect();
        for known in &behind {
            waiting.remove(&known.name);
        }

        let why = format!(
            "is waiting in provisioning mode; copy the {} provisioning.jwt to it and restart Choria",
            goal.key_side
        );
        behind.extend(waiting.into_iter().map(|name| Behind::new(MemberKind::Server, name, &why)));
    }

    if let Some(why) = &reported.why_incomplete {
        behind.push(Behind::new(MemberKind::Server, UNLISTED, why));
    }
    behind
}

/// A record only says what a server was sent. Only an answer shows that the broker still accepts it.
fn behind_if_silent(reported: &ReportedKeys, host: &HostKeys) -> Option<Behind> {
    let why = "is not responding, so it may be locked out; start it, or run `forget` for it if it was \
         decommissioned";
    (reported.is_after_scan && host.is_silent).then(|| Behind::new(MemberKind::Server, &host.name, why))
}

pub(super) fn server(goal: &PhaseGoal, host: &HostKeys) -> Option<Behind> {
    let behind = |why: &str| Behind::new(MemberKind::Server, &host.name, why);
    if host.state == HostState::Restarting {
        return Some(behind("is being provisioned"));
    }
    // Reprovisioning would replace the configuration of a server that somebody else manages.
    if host.is_foreign {
        return Some(behind(
            "was not provisioned by this deployment; to take it over, use `reprovision \
             --expiry-unknown`",
        ));
    }

    let shortfall = match host.provisioned {
        None => Some("uses keys that Quartermaster has no record of".to_owned()),
        // In a rollback, the server may have been given the other provisioning.jwt since it last showed one.
        Some(at) if goal.provisioned_after.is_some_and(|after| at <= after) => {
            Some("has not been provisioned since the rollback, so its provisioning.jwt is unknown".to_owned())
        }
        Some(_) => key_shortfall(goal, &host.keys),
    };
    let Some(shortfall) = shortfall else {
        // The right keys only count once the server has been in service with them. An `Absent` server did so before
        // it went silent.
        if matches!(host.state, HostState::Serving | HostState::Absent) {
            return None;
        }
        return Some(behind("has not been confirmed in service since it was last provisioned"));
    };

    let why = match &host.obstacle {
        Some(obstacle) => format!("{shortfall}; {obstacle}"),
        None if host.is_requested => format!("{shortfall}; it is queued for reprovisioning"),
        None => shortfall,
    };
    Some(Behind { needs_reprovision: !host.is_requested, ..behind(&why) })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::api::KeysReport;

    fn goal() -> PhaseGoal {
        PhaseGoal { signer: Some("new".to_owned()), applies_to_servers: true, ..PhaseGoal::default() }
    }

    #[test]
    fn only_confirmed_keys_count() {
        // `None`: it is not behind. Otherwise, whether it is reprovisioned.
        for (state, signer, is_foreign, expected) in [
            ("serving", Some("new"), false, None),
            ("absent", Some("new"), false, None),
            ("restarting", Some("new"), false, Some(false)),
            ("unconfirmed", Some("new"), false, Some(false)),
            ("serving", Some("old"), false, Some(true)),
            ("absent", Some("old"), false, Some(true)),
            ("serving", None, false, Some(true)),
            ("serving", None, true, Some(false)),
        ] {
            let host = json!({
                "name": "web1", "state": state, "keys": {"signer": signer}, "provisioned": signer.and(Some(1)),
                "is_foreign": is_foreign, "is_requested": false,
            });
            let found = server(&goal(), &serde_json::from_value(host).unwrap());
            assert_eq!(
                found.map(|behind| behind.needs_reprovision),
                expected,
                "{state} {signer:?} {is_foreign}"
            );
        }
    }

    #[test]
    fn right_keys_need_a_fresh_answer() {
        let host = json!({
            "name": "web1", "state": "serving", "keys": {"signer": "new"}, "provisioned": 1,
            "is_foreign": false, "is_requested": false, "is_silent": true,
        });
        let mut reported =
            ReportedKeys { servers: vec![serde_json::from_value(host).unwrap()], ..ReportedKeys::default() };
        assert!(servers(&goal(), &reported).is_empty());

        reported.is_after_scan = true;
        let [found] = &servers(&goal(), &reported)[..] else { panic!("it is not behind") };
        assert_eq!((found.name.as_str(), found.needs_reprovision), ("web1", false));
    }

    #[test]
    fn silence_is_behind() {
        let mut reported =
            ReportedKeys { why_incomplete: Some("no census".to_owned()), ..ReportedKeys::default() };
        assert_eq!(instances(&goal(), &reported, &[])[0].name, UNLISTED);
        assert_eq!(servers(&goal(), &reported)[0].name, UNLISTED);

        let mut report =
            KeysReport { instance: "a".into(), missing: vec!["b".into()], ..KeysReport::default() };
        report.own.keys.signer = goal().signer;
        reported.instances.push(report);
        assert_eq!(instances(&goal(), &reported, &[])[0].name, "b");
        assert_eq!(instances(&goal(), &reported, &["a".into()])[0].name, "b");

        let without_b = PhaseGoal { removed_instances: ["b".to_owned()].into(), ..goal() };
        assert_eq!(instances(&without_b, &reported, &["a".into(), "c".into()])[0].name, "c");
        assert!(instances(&without_b, &reported, &["a".into()]).is_empty());
    }
}
