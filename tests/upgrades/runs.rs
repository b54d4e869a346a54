//! The run records of each release are undone by `steps undo`.

use std::fs;
use std::path::{Path, PathBuf};

use quartermaster_test_support::process::Ran;
use quartermaster_test_support::{require, samples};

use crate::steps_folder::StepsFolder;

const RELEASES: [&str; 7] =
    ["929d29f", "313d80b9", "0152f7e9", "4bc09311", "626db1af", "83087a68", "b3269a25"];
const RUNS: [&str; 3] = ["done", "halfway", "killed"];

/// The sample of a release, with its paths changed to the folder in which it is unpacked.
struct Runs(StepsFolder);

impl Runs {
    fn of(release: &str) -> Self {
        require::programs(&["python3"]);
        let runs = Self(StepsFolder { dir: samples::unpack(release, "runs") });
        for run in RUNS {
            let files =
                [runs.path(&format!("{run}.hcl")), runs.path(&format!("{run}.yaml")), runs.record(run)];
            for file in files.iter().filter(|file| file.exists()) {
                edit(file, "/tmp/qm-sample", runs.0.dir.path().to_str().unwrap());
            }
        }
        runs
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path("runs").join(name)
    }

    fn record(&self, run: &str) -> PathBuf {
        fs::read_dir(self.path(run)).unwrap().next().unwrap().unwrap().path()
    }

    /// Names the providers with `--file` if a scenario made the run.
    fn undo(&self, run: &str, more: &[&str]) -> Ran {
        let file = format!("runs/{run}.yaml");
        let is_scenario = self.path(&format!("{run}.hcl")).exists();
        let file: &[&str] = if is_scenario { &["--file", &file] } else { &[] };
        self.undo_with(run, &[file, more].concat())
    }

    fn undo_with(&self, run: &str, more: &[&str]) -> Ran {
        let mut command = self.0.command(&["steps", "undo"]);
        Ran::of(command.arg(self.record(run)).args(more).env("XDG_STATE_HOME", self.path("state")))
    }

    /// What the provider has made for a run and not removed.
    fn things(&self, run: &str) -> Vec<String> {
        let names = fs::read_dir(self.path("things")).unwrap().map(|file| file.unwrap().file_name());
        let mut names: Vec<_> =
            names.map(|name| name.into_string().unwrap()).filter(|name| name.starts_with(run)).collect();
        names.sort();
        names
    }
}

fn edit(file: &Path, from: &str, to: &str) {
    let text = fs::read_to_string(file).unwrap();
    assert!(text.contains(from), "{from}: {text}");
    fs::write(file, text.replace(from, to)).unwrap();
}

fn each() -> impl Iterator<Item = Runs> {
    RELEASES.into_iter().map(Runs::of)
}

#[test]
fn finished_and_failed_runs_are_undone_once() {
    for runs in each() {
        for (run, made) in [("done", &["done-1", "done-1-2"][..]), ("halfway", &["halfway-1"])] {
            assert_eq!(runs.things(run), made);
            let before = fs::read_to_string(runs.record(run)).unwrap();
            // The provider removes the first thing only if it gets the sealed secret.
            runs.undo(run, &[]).ended(0).omits("test-secret");
            assert_eq!(runs.things(run), [""; 0]);
            let after = fs::read_to_string(runs.record(run)).unwrap();
            assert!(after.starts_with(&before) && !after.contains("test-secret"), "{after}");
            runs.undo(run, &[]).ended(0).says(&["nothing left to undo"]);
        }
    }
}

#[test]
fn killed_run_needs_a_decision_about_its_last_step() {
    for runs in each() {
        runs.undo("killed", &[])
            .ended(1)
            .says(&["second: the outcome of the call to things make is unknown", "--decided"]);
        assert_eq!(runs.things("killed"), ["killed-1-2"]);
        runs.undo("killed", &["--decided"]).ended(0).says(&["nothing left to undo"]);
    }
}

#[test]
fn damaged_record_undoes_nothing() {
    for runs in each() {
        edit(&runs.record("halfway"), r#"{"t":"failed""#, r#"{"t":"faild""#);
        let before = fs::read(runs.record("halfway")).unwrap();
        for more in [&[][..], &["--decided"], &["--decided", "--json"]] {
            let refused = runs.undo("halfway", more).ended(1);
            refused.says(&["is damaged in line 5"]);
            assert_eq!(refused.out, "");
        }
        assert_eq!(runs.things("halfway"), ["halfway-1"]);
        assert_eq!(fs::read(runs.record("halfway")).unwrap(), before);
    }
}

#[test]
fn newer_record_is_refused() {
    let runs = Runs::of("313d80b9");
    edit(&runs.record("done"), r#""t":"began","#, r#""t":"began","format":3,"#);
    runs.undo("done", &["--decided"])
        .ended(1)
        .says(&["has format 3", "the Quartermaster version that wrote the record"]);
    assert_eq!(runs.things("done").len(), 2);
}

#[test]
fn sealed_undo_waits_for_its_key() {
    for runs in each() {
        let (key, moved) = (runs.path("state/quartermaster/record.key"), runs.path("moved.key"));
        fs::rename(&key, &moved).unwrap();
        let undone = runs.undo("halfway", &["--decided"]).ended(1);
        undone.says(&["first: the stored undo action for things cannot be read", "restore the record.key"]);
        undone.omits("nothing left");
        fs::rename(&moved, &key).unwrap();
        runs.undo("halfway", &[]).ended(0);
        assert_eq!(runs.things("halfway"), [""; 0]);
    }
}

/// `steps undo --decided` of 313d80b9 added this line to records that it couldn't read, and undid nothing.
#[test]
fn earlier_decision_does_not_hide_finished_steps() {
    let runs = Runs::of("929d29f");
    let text = fs::read_to_string(runs.record("done")).unwrap();
    fs::write(runs.record("done"), text + "{\"t\":\"decided\",\"at\":\"2026-12-25T19:00:00Z\"}\n").unwrap();
    runs.undo("done", &[]).ended(0);
    assert_eq!(runs.things("done"), [""; 0]);
}

#[test]
fn scenarios_are_refused_with_upgrade_step() {
    const REFUSAL: &str = "HCL scenarios are no longer supported";
    let runs = Runs::of("929d29f");
    let record = runs.record("done");

    runs.undo_with("done", &[]).ended(1).says(&[REFUSAL, "done.hcl", "--file providers.yaml"]);
    runs.undo_with("done", &["--file", "runs/done.hcl"]).ended(1).says(&[REFUSAL]);
    runs.0.run(&["undo", record.to_str().unwrap()]).ended(2).says(&[REFUSAL, "steps undo RECORD --file"]);
    for operation in ["plan", "apply"] {
        runs.0.run(&[operation, "--var", "a=b", "runs/done.hcl"]).ended(2).says(&[REFUSAL, "as YAML steps"]);
        runs.0.run(&["steps", operation, "runs/done.hcl"]).ended(1).says(&[REFUSAL, "as YAML steps"]);
    }
    assert_eq!(runs.things("done"), ["done-1", "done-1-2"]);
}

#[test]
fn incomplete_teardown_is_never_sent() {
    let runs = Runs::of("929d29f");
    let text = fs::read_to_string(runs.record("halfway")).unwrap();
    let marked =
        regex::Regex::new(r#"("undo":\{"action":"\w+)"#).unwrap().replace_all(&text, "$1 (incomplete)");
    fs::write(runs.record("halfway"), &*marked).unwrap();

    runs.undo("halfway", &[]).ended(1).says(&["undo the step manually"]);
    assert_eq!(runs.things("halfway"), ["halfway-1"]);
}
