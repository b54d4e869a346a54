//! Opens the records of servers in the journal of each release, and compares them with what that release showed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_actors::admission::AdmissionSettings;
use quartermaster_actors::control::{ControlHandle, RunState};
use quartermaster_actors::journal::{HistoryLimits, JournalHandle};
use quartermaster_actors::metrics::Recorder;
use quartermaster_actors::model::{FailureReason, NetworkProblem};
use quartermaster_actors::servers::{ServerTracker, TrackerSettings};
use quartermaster_actors::snapshot::{ServerSnapshot, SnapshotKeys};
use quartermaster_kit::time::WallClock;
use quartermaster_proto::choria::Identity;
use quartermaster_test_support::samples;
use serde_json::{Value, json};
use tokio::sync::watch;

#[test]
fn dates_losses_and_pause_are_kept() {
    for release in ["313d80b9", "0.2.0"] {
        let sample = samples::unpack(release, "records");
        let seen = std::fs::read(sample.path().join("records/seen/status.json")).unwrap();
        let seen = &serde_json::from_slice::<Value>(&seen).unwrap()["answers"][0];
        // The second start reads the converted file.
        for _ in 0..2 {
            let (journal, _) =
                JournalHandle::open(&sample.path().join("records/state"), HistoryLimits::STANDARD, 0)
                    .unwrap();
            let (state, recorder) =
                (Arc::new(watch::Sender::new(RunState::working())), Recorder::new("test").unwrap());
            let control = ControlHandle::new(state, recorder.clone(), journal.clone());
            let revision = seen["rollout"]["revision"].as_str().unwrap();
            let tracker = TrackerSettings::for_tests(control, journal, recorder).with_digest(revision).open();
            let (view, seen) = (json!(tracker.view()), &seen["rollout"]);
            for member in ["/credentials/known", "/credentials/stranded", "/credentials/next_expiry"] {
                assert_eq!(view.pointer(member), seen.pointer(member), "{release}: {member}");
            }
            let stranded: BTreeSet<_> =
                tracker.expiring(Duration::ZERO).iter().map(ToString::to_string).collect();
            assert_eq!(json!(stranded), json!(["node2.example.net", "node4.example.net"]), "{release}");
            assert!(tracker.canary.needs_resume(), "{release}");
        }
    }
}

#[test]
fn bindings_invitations_and_facts_are_kept() {
    let sample = samples::unpack("next", "admission");
    let seen = |name: &str| {
        let output = std::fs::read(sample.path().join(format!("admission/seen/{name}.json"))).unwrap();
        serde_json::from_slice::<Value>(&output).unwrap()["answers"][0].clone()
    };
    let invitations = seen("invitations")["invitations"].clone();
    let now = WallClock::from_seconds(invitations[0]["expires"].as_i64().unwrap() - 60);
    let folder = sample.path().join("admission/state");
    let (journal, _) = JournalHandle::open(&folder, HistoryLimits::STANDARD, 0).unwrap();
    let (settings, recorder) = (AdmissionSettings::default(), Recorder::new("test").unwrap());
    let admissions = settings.open(None, journal.clone(), recorder, Arc::new(move || now));
    assert_eq!(json!(admissions.invitations()), invitations);
    for name in ["node1", "node2"] {
        let (host, seen) = (Identity::parse(&format!("{name}.example.net")).unwrap(), seen(name));
        let (binding, machine) = (admissions.binding(&host), &seen["now"]["machine"]);
        assert!(binding.key.is_some() && seen["details"].is_object(), "{name}");
        assert_eq!(json!([binding.key, binding.labels]), json!([machine["key"], machine["labels"]]));
        assert_eq!(json!(journal.details(&host)), seen["details"]);
    }
}

/// The expected values are those in the description of the sample.
#[test]
fn reasons_snapshots_and_requests_are_kept() {
    let sample = samples::unpack("next", "rehearsal");
    let folder = sample.path().join("rehearsal/state");
    let (journal, found) = JournalHandle::open(&folder, HistoryLimits::STANDARD, 0).unwrap();

    let failures = found.hosts.iter().filter_map(|host| host.server.history.failure.as_ref());
    let reasons: Vec<_> = failures.filter_map(|failure| failure.reason).collect();
    assert_eq!(reasons, [FailureReason::WrongToken, FailureReason::ExpiredJwt]);

    let node1 = Identity::parse("node1.example.net").unwrap();
    let (_, record) = journal.values::<Value>("credential.node1").remove(0);
    let sealed = serde_json::from_value(record["snapshot"].clone()).unwrap();
    let snapshot = SnapshotKeys::new(Vec::new(), Some(&folder), false).open(&node1, &sealed).unwrap();
    let inventory: Value = serde_json::from_str(&snapshot.helper_input().unwrap().inventory).unwrap();
    assert_eq!(inventory["facts"], json!({"cores": 2, "role": "web"}));

    let tracker = ServerTracker::for_tests(&journal, &Recorder::new("test").unwrap());
    let progress = tracker.renewal.progress(record["request"]["at"].as_i64().unwrap());
    assert_eq!(progress.retired, 1);
    assert_eq!(progress.waiting + progress.stuck.len(), 1);
}

#[test]
fn texts_of_policies_are_kept() {
    let sample = quartermaster_test_support::repository().join("tests/upgrades/stored/next/sent.json");
    let sent: Value = serde_json::from_str(&std::fs::read_to_string(sample).unwrap()).unwrap();
    let mut stored = json!(ServerSnapshot::default());
    stored["sent"] = sent.clone();

    let snapshot: ServerSnapshot = serde_json::from_str(&stored.to_string()).unwrap();
    assert_eq!(json!(snapshot)["sent"], sent);
}

/// The expected values are those in the description of the sample. This instance declares no networks.
#[test]
fn networks_of_servers_are_kept() {
    let sample = samples::unpack("next", "networks");
    let folder = sample.path().join("networks/state");
    let (journal, _) = JournalHandle::open(&folder, HistoryLimits::STANDARD, 0).unwrap();
    let tracker = ServerTracker::for_tests(&journal, &Recorder::new("test").unwrap());

    let removed = |name: &str, servers| NetworkProblem::Removed {
        network: name.to_owned().try_into().unwrap(),
        servers,
    };
    assert_eq!(tracker.store.network_health_problems(), [removed("customer", 1), removed("east", 2)]);

    let record = |name| journal.values::<Value>(&format!("credential.{name}")).remove(0).1;
    assert_eq!(record("east2")["change"]["is_suspended"], true);
    assert_eq!(record("typo1")["undeclared_brokers"], "typo.invalid:4222");
}

#[test]
fn removals_and_ephemeral_names_are_kept() {
    let sample = samples::unpack("next", "removal");
    let seen = |name: &str| {
        let output = std::fs::read(sample.path().join(format!("removal/seen/{name}.json"))).unwrap();
        serde_json::from_slice::<Value>(&output).unwrap()["answers"][0].clone()
    };
    let removed = seen("removed")["machines"].take();
    let now = WallClock::from_seconds(removed[0]["at"].as_i64().unwrap());

    let folder = sample.path().join("removal/state");
    let (journal, _) = JournalHandle::open(&folder, HistoryLimits::STANDARD, 0).unwrap();
    let recorder = Recorder::new("test").unwrap();
    let admissions = AdmissionSettings::default().open(None, journal, recorder, Arc::new(move || now));
    assert_eq!(json!(admissions.removed()), removed);
    assert_eq!(json!(admissions.listed_invitations()), seen("invitations")["invitations"]);

    let names = [1, 2, 3].map(|number| Identity::parse(&format!("web{number}.example.net")).unwrap());
    assert_eq!(names.each_ref().map(|name| admissions.is_removed(name)), [true, false, false]);
    assert_eq!(names.each_ref().map(|name| admissions.is_ephemeral(name)), [false, false, true]);
    assert_eq!(json!(admissions.binding(&names[1]).key), seen("web2")["now"]["machine"]["key"]);
}

/// The expected values are those in the description of the sample.
#[test]
fn facts_of_a_cluster_open_without_its_configuration() {
    for release in ["83087a68", "b3269a25", "next"] {
        let sample = samples::unpack(release, "cluster");
        let folder = sample.path().join("cluster/state-a");
        let (journal, _) = JournalHandle::open(&folder, HistoryLimits::STANDARD, 0).unwrap();

        for number in 1..=3 {
            let details = journal.details(&Identity::parse(&format!("web{number}.example.net")).unwrap());
            assert_eq!(json!(details.unwrap().facts), json!({"role": "web"}), "{release}");
        }
    }
}
