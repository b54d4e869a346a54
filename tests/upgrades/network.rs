//! The folders that `init` made, each with the journal of an instance that provisioned real Choria servers.

use std::sync::Arc;

use quartermaster_actors::admission::AdmissionSettings;
use quartermaster_actors::journal::{HistoryLimits, JournalHandle};
use quartermaster_actors::metrics::Recorder;
use quartermaster_actors::model::HostState;
use quartermaster_actors::servers::ServerTracker;
use quartermaster_kit::time::WallClock;
use quartermaster_proto::choria::Identity;
use quartermaster_test_support::date::clock_of_samples;
use quartermaster_test_support::samples;
use serde_json::{Value, json};

use crate::corpus::differences;
use crate::interface::CommandFolder;

/// Each release, and about when its output in `seen` ends, in seconds since 1970.
const RELEASES: [(&str, i64); 5] = [
    ("0152f7e9", 1_798_493_350),
    ("4bc09311", 1_798_759_425),
    ("626db1af", 1_798_914_190),
    ("83087a68", 1_799_065_601),
    ("b3269a25", 1_799_162_632),
];

fn sample(release: &str) -> CommandFolder {
    CommandFolder::in_folder(samples::unpack(release, "network"))
}

fn seen(site: &CommandFolder, name: &str) -> Value {
    let mut output: Value = serde_json::from_str(&site.read(&format!("network/seen/{name}.json"))).unwrap();
    output["answers"][0].take()
}

#[track_caller]
fn assert_kept(what: &str, seen: &Value, found: &Value) {
    assert_eq!(differences(what, seen, found), [""; 0]);
}

#[test]
fn journal_opens_whole() {
    for (release, seen_at) in RELEASES {
        check_journal(&sample(release), seen_at);
    }
}

fn check_journal(site: &CommandFolder, seen_at: i64) {
    let state = site.path("network/provisioner/state");
    let (journal, _) = JournalHandle::open(&state, HistoryLimits::STANDARD, seen_at * 1000).unwrap();

    let recorder = Recorder::new("test").unwrap();
    let tracker = ServerTracker::for_tests(&journal, &recorder);
    let clock = Arc::new(move || WallClock::from_seconds(seen_at));
    let admissions = AdmissionSettings::default().open(None, journal.clone(), recorder, clock);

    assert_kept(
        "invitations",
        &seen(site, "invitations")["invitations"],
        &json!(admissions.listed_invitations()),
    );
    for member in ["known", "next_expiry"] {
        let expected = &seen(site, "status")["rollout"]["credentials"][member];
        assert!(expected.is_number(), "{member}");
        assert_kept(member, expected, &json!(tracker.view())["credentials"][member]);
    }

    for name in ["web1", "web2", "db1", "db2"] {
        let host = Identity::parse(&format!("{name}.example.net")).unwrap();
        let shown = seen(site, &format!("host-{name}"));
        let is_serving = tracker.store.state(&host) == Some(HostState::Serving);
        assert_eq!(is_serving, shown["now"]["state"] == "serving", "{name}");

        let binding = admissions.binding(&host);
        assert_eq!(json!(binding.key), shown["now"]["machine"]["key"], "{name}");
        assert_eq!(json!(binding.labels), shown["now"]["machine"]["labels"], "{name}");
        assert_kept(name, &shown["details"], &json!(journal.details(&host)));

        // The instances of 0.3.0 and 0.6.0 began another attempt for db2 before they were killed.
        let mut history = journal.history(&host);
        history.retain(|attempt| attempt.began_ms < seen_at * 1000);
        assert_kept(name, &shown["history"], &json!(history));
    }
}

#[test]
fn folder_gives_servers_the_same_files() {
    for (release, _) in RELEASES {
        check_files(&sample(release));
    }
}

fn check_files(site: &CommandFolder) {
    for file in ["network/provisioner/provisioner.yaml", "network/provisioner/choria.cfg"] {
        site.write(file, &site.read(file).replace("/tmp/qm-sample", "$T"));
    }
    let program = format!("LD_PRELOAD={} quartermaster", clock_of_samples(&site.path("")).display());
    let config = "--config network/provisioner/provisioner.yaml";
    site.stdout(&format!("{program} check {config}"));

    let report =
        site.json(&format!("{program} helper test {config} --identity web1.example.net --show-secrets"));
    let reply = &report["stdout"];
    let server = "network/servers/web1.example.net";
    for policy in ["default.policy", "choria_provision.policy"] {
        assert_eq!(reply["action_policies"][policy], site.read(&format!("{server}/policies/{policy}")));
    }

    let written = site
        .read(&format!("{server}/server.cfg"))
        .replace(&format!("/tmp/qm-sample/{server}"), "/etc/choria");
    let settings =
        written.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once('='));
    let settings: Value = settings.map(|(key, value)| (key.trim(), value.trim())).collect();
    assert_eq!(reply["configuration"], settings);
}
