//! Holds meanings: modules, rules and configurations must give the results that a release gave for them.
//!
//! Each folder here belongs to one release. `KIND.txt` has the cases, and `KIND.json` what the programs of that
//! release made of them. Results have no messages. Objects may gain members, so what must not grow is a list.
//!
//! `UPDATE_INTERFACE=1` writes the results of the programs' own version, and `QM_INTERFACE_PROGRAMS=DIR` selects
//! the programs.

mod cases;
mod rules;

#[path = "."]
mod slow {
    pub mod configurations;
    pub mod modules;

    use super::{Case, Corpus, PROVISIONER, differences, portable};
}

use std::fs;
use std::path::PathBuf;

use quartermaster_test_support::repository;
use serde_json::{Value, json};

use self::cases::Case;
use crate::interface::{CommandFolder, members, read, version};

/// Without the variable, the name of an instance in a plain network depends on the user who runs the tests.
const PROVISIONER: &str = "MCOLLECTIVE_CERTNAME=provisioner.example.net quartermaster";

/// The cases of one kind and one release.
struct Corpus {
    cases: Vec<Case>,
    results: PathBuf,
    is_recording: bool,
}

impl Corpus {
    fn of_each_release(kind: &str) -> Vec<Self> {
        let recorded_version = std::env::var_os("UPDATE_INTERFACE").map(|_| version());

        let mut all = Vec::new();
        for entry in fs::read_dir(repository().join("tests/upgrades/corpus")).unwrap() {
            let folder = entry.unwrap().path();
            let file = folder.join(format!("{kind}.txt"));
            if file.exists() {
                all.push(Self {
                    cases: cases::parse(&read(&file)),
                    results: file.with_extension("json"),
                    is_recording: recorded_version.as_ref().is_some_and(|version| folder.ends_with(version)),
                });
            }
        }

        assert!(!all.is_empty(), "no release has {kind}");
        all
    }

    /// An object with a member for each case.
    fn each(&self, result: impl Fn(&Case) -> Value) -> Value {
        self.cases.iter().map(|case| (case.name.clone(), result(case))).collect()
    }

    fn recorded(&self) -> Value {
        serde_json::from_str(&read(&self.results)).unwrap()
    }

    fn compare(&self, found: &Value) {
        if self.is_recording {
            fs::write(&self.results, format!("{found:#}\n")).unwrap();
        }

        let recorded = self.recorded();
        assert_eq!(members(&recorded).count(), self.cases.len(), "each case needs one recorded result");

        let changes = differences("", &recorded, found);
        assert!(
            changes.is_empty(),
            "results differ from {}:\n{}",
            self.results.display(),
            changes.join("\n")
        );
    }
}

/// One line for each value that has changed or is gone. Members that only `found` has don't count.
pub fn differences(place: &str, recorded: &Value, found: &Value) -> Vec<String> {
    match (recorded, found) {
        (Value::Object(old), Value::Object(new)) => {
            let of_member = |(name, old): (&String, &Value)| match new.get(name) {
                Some(new) => differences(&format!("{place}/{name}"), old, new),
                None => vec![format!("{place}/{name} is gone")],
            };
            old.iter().flat_map(of_member).collect()
        }
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
            old.iter().zip(new).flat_map(|(old, new)| differences(place, old, new)).collect()
        }
        _ if recorded == found => Vec::new(),
        _ => vec![format!("{place} was {recorded}, and is {found}")],
    }
}

/// Replaces what differs between runs on a prepared site: its folder, its broker and its issuer's key.
fn portable(site: &CommandFolder, value: &Value) -> Value {
    let folder = fs::canonicalize(site.path("")).unwrap();
    let text = value
        .to_string()
        .replace(folder.to_str().unwrap(), "$T")
        .replace(site.path("").to_str().unwrap(), "$T/")
        .replace(&site.broker.to_string(), "$BROKER")
        .replace(&site.broker.to_string().replace("127.0.0.1", "localhost"), "$BROKER")
        .replace(site.read("net/issuer/issuer.public").trim(), "$ISSUER");
    serde_json::from_str(&text).unwrap()
}

#[test]
fn only_added_members_are_ignored() {
    let recorded = json!({"a": [{"b": 1}], "c": null});
    assert_eq!(differences("", &recorded, &json!({"a": [{"b": 1, "x": 2}], "c": null, "y": 3})), [""; 0]);

    for changed in [
        json!({"a": [{"b": 1}]}),
        json!({"a": [{"b": "1"}], "c": null}),
        json!({"a": [{"b": 1}, 2], "c": null}),
        json!({"a": [{"b": 1}], "c": {}}),
    ] {
        assert_eq!(differences("", &recorded, &changed).len(), 1, "{changed}");
    }
}
