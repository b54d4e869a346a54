//! The sites that releases stored in the middle of `rotate ca`.

use std::fs;
use std::sync::Arc;

use quartermaster_actors::admission::AdmissionSettings;
use quartermaster_actors::journal::{HistoryLimits, JournalHandle};
use quartermaster_actors::metrics::Recorder;
use quartermaster_actors::snapshot::SnapshotKeys;
use quartermaster_kit::time::WallClock;
use quartermaster_proto::choria::Identity;
use quartermaster_test_support::date::clock_of_samples;
use quartermaster_test_support::process::Ran;
use quartermaster_test_support::samples;
use serde_json::{Value, json};

use crate::corpus::differences;
use crate::interface::CommandFolder;

/// Each release, and about when its instance was killed, in seconds since 1970.
const RELEASES: [(&str, i64); 4] = [
    ("4bc09311", 1_798_759_257),
    ("626db1af", 1_798_914_258),
    ("83087a68", 1_799_065_689),
    ("b3269a25", 1_799_163_154),
];

fn sample(release: &str) -> CommandFolder {
    CommandFolder::in_folder(samples::unpack(release, "rotation"))
}

fn seen(site: &CommandFolder, name: &str) -> Value {
    let mut output: Value = serde_json::from_str(&site.read(&format!("rotation/seen/{name}.json"))).unwrap();
    output["answers"][0].take()
}

#[test]
fn folder_keeps_phase_keys_edits_and_operators() {
    check_folder(&sample("4bc09311"), "{enabled: true}");
    check_folder(&sample("626db1af"), "{enabled: true, put_back: true}");
    check_folder(&sample("83087a68"), "{enabled: true, put_back: true, put_back_within: 90s}");
    check_folder(&sample("b3269a25"), "{enabled: true, put_back: true, put_back_within: 90s}");
}

/// `renewal` is the section that the release wrote. An upgrade must not enable anything in it.
fn check_folder(site: &CommandFolder, renewal: &str) {
    let clock = clock_of_samples(&site.path(""));
    let run = |arguments: &str| {
        let mut command = site.command(&format!("quartermaster {arguments}"));
        Ran::of(command.current_dir(site.path("rotation")).env("LD_PRELOAD", &clock))
    };
    let kept = ["ca.pem", "signer.key", "signer.pem", "provisioner.key", "rules.yaml"];
    let contents = || kept.map(|name| fs::read(site.path("rotation/provisioner").join(name)).unwrap());
    let before = contents();
    // The samples come from test builds that kept JSON fields in insertion order. Packaged builds sort them.
    let operators =
        || serde_json::from_str::<Value>(&site.read("rotation/provisioner/operators.json")).unwrap();
    let operators_before = operators();

    // The folder has moved, so this writes its files again.
    run("site apply").ended(0);

    assert_eq!(contents(), before);
    assert_eq!(operators(), operators_before);
    let configuration = site.read("rotation/provisioner/provisioner.yaml");
    assert!(configuration.contains("validity: 8y"), "{configuration}");
    assert!(configuration.contains(&format!("\nrenewal: {renewal}\n")), "{configuration}");
    run("check").ended(0);
    run("site show").says(&["phase `reissue`", "admins: [admin, oncall]", "readers: [monitoring]"]);
    run("site add admin left --dry-run").says(&["was removed"]);
}

#[test]
fn journal_keeps_removals_dates_and_facts() {
    for (release, killed_at) in RELEASES {
        check_journal(&sample(release), killed_at);
    }
}

fn check_journal(site: &CommandFolder, killed_at: i64) {
    let state = site.path("rotation/provisioner/state");
    let (journal, _) = JournalHandle::open(&state, HistoryLimits::STANDARD, killed_at * 1000).unwrap();

    for name in ["web1", "web2"] {
        let (_, record) = journal.values::<Value>(&format!("credential.{name}")).remove(0);
        assert_eq!(record["expires"], seen(site, &format!("host-{name}"))["now"]["credential"]["expires"]);

        let host = Identity::parse(&format!("{name}.example.net")).unwrap();
        let (_, sealed) = journal.values(&format!("snapshot.{name}")).remove(0);
        let snapshot = SnapshotKeys::new(Vec::new(), Some(&state), false).open(&host, &sealed).unwrap();
        assert!(snapshot.helper_input().is_none(), "the conversion takes the facts out of the snapshot");
        assert_eq!(journal.details(&host).unwrap().facts["role"], "web");
    }

    let clock = Arc::new(move || WallClock::from_seconds(killed_at));
    let recorder = Recorder::new("test").unwrap();
    let admissions = AdmissionSettings::default().open(None, journal, recorder, clock);
    assert_eq!(differences("", &seen(site, "removed")["machines"], &json!(admissions.removed())), [""; 0]);
}
