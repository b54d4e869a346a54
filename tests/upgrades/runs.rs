//! The run records of each release are undone by `undo` and by `steps undo`.

use std::fs;
use std::path::{Path, PathBuf};

use quartermaster_testkit::process::Ran;
use quartermaster_testkit::{require, samples};

use crate::steps_folder::StepsFolder;

const RELEASES: [&str; 6] = ["929d29f", "313d80b9", "0152f7e9", "4bc09311", "626db1af", "83087a68"];
const COMMANDS: [&[&str]; 2] = [&["undo"], &["steps", "undo"]];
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

    fn undo(&self, command: &[&str], run: &str, more: &[&str]) -> Ran {
        let mut command = self.0.command(command);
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

/// Each sample with each command.
fn each() -> impl Iterator<Item = (Runs, &'static [&'static str])> {
    RELEASES.into_iter().flat_map(|release| COMMANDS.map(|command| (Runs::of(release), command)))
}

#[test]
fn finished_and_failed_runs_are_undone_once() {
    for (runs, command) in each() {
        for (run, made) in [("done", &["done-1", "done-1-2"][..]), ("halfway", &["halfway-1"])] {
            assert_eq!(runs.things(run), made);
            let before = fs::read_to_string(runs.record(run)).unwrap();
            // The provider removes the first thing only if it gets the sealed secret.
            runs.undo(command, run, &[]).ended(0).omits("test-secret");
            assert_eq!(runs.things(run), [""; 0]);
            let after = fs::read_to_string(runs.record(run)).unwrap();
            assert!(after.starts_with(&before) && !after.contains("test-secret"), "{after}");
            runs.undo(command, run, &[]).ended(0).says(&["nothing left to undo"]);
        }
    }
}

#[test]
fn killed_run_needs_a_decision_about_its_last_step() {
    for (runs, command) in each() {
        runs.undo(command, "killed", &[])
            .ended(1)
            .says(&["second: the outcome of the call to things make is unknown", "--decided"]);
        assert_eq!(runs.things("killed"), ["killed-1-2"]);
        runs.undo(command, "killed", &["--decided"]).ended(0).says(&["nothing left to undo"]);
    }
}

#[test]
fn damaged_record_undoes_nothing() {
    for (runs, command) in each() {
        edit(&runs.record("halfway"), r#"{"t":"failed""#, r#"{"t":"faild""#);
        let before = fs::read(runs.record("halfway")).unwrap();
        for more in [&[][..], &["--decided"], &["--decided", "--json"]] {
            let refused = runs.undo(command, "halfway", more).ended(1);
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
    for command in COMMANDS {
        runs.undo(command, "done", &["--decided"])
            .ended(1)
            .says(&["has format 3", "the Quartermaster version that wrote the record"]);
    }
    assert_eq!(runs.things("done").len(), 2);
}

#[test]
fn sealed_undo_waits_for_its_key() {
    for (runs, command) in each() {
        let moved = runs.path("moved.key");
        fs::rename(runs.path("state/quartermaster/record.key"), &moved).unwrap();
        let undone = runs.undo(command, "halfway", &["--decided"]).ended(1);
        undone.says(&["first: the stored undo action for things cannot be read", "restore the record.key"]);
        undone.omits("nothing left");
        runs.undo(&["undo"], "halfway", &["--record-key", moved.to_str().unwrap()]).ended(0);
        assert_eq!(runs.things("halfway"), [""; 0]);
    }
}

/// `steps undo --decided` of 313d80b9 added this line to records that it couldn't read, and undid nothing.
#[test]
fn earlier_decision_does_not_hide_finished_steps() {
    let runs = Runs::of("929d29f");
    let text = fs::read_to_string(runs.record("done")).unwrap();
    fs::write(runs.record("done"), text + "{\"t\":\"decided\",\"at\":\"2026-12-25T19:00:00Z\"}\n").unwrap();
    runs.undo(&["undo"], "done", &[]).ended(0);
    assert_eq!(runs.things("done"), [""; 0]);
}

#[test]
fn scenario_can_be_replaced_by_yaml() {
    let runs = Runs::of("929d29f");
    fs::remove_file(runs.path("done.hcl")).unwrap();
    runs.undo(&["steps", "undo"], "done", &[]).ended(1).says(&["cannot read", "done.hcl"]);
    runs.undo(&["steps", "undo"], "done", &["--file", "runs/done.yaml"]).ended(0);
    assert_eq!(runs.things("done"), [""; 0]);
}

#[test]
fn scenario_sends_what_929d29f_recorded() {
    let runs = Runs::of("929d29f");
    runs.0.run(&["apply", "runs/done.hcl"]).ended(0).says(&["last = \"done-1-2\""]);
    let facts = |record: &Path| -> Vec<String> {
        let lines = crate::steps_folder::lines(record);
        let of_steps = lines.iter().filter(|line| line["t"] == "sent" || line["t"] == "ok");
        let header = ["scenario", "file", "vars", "masked"].map(|name| lines[0][name].to_string());
        let steps = of_steps.map(|line| {
            let is_sealed = line["attrs"]["secret"]["x_sealed"].is_string();
            format!(
                "{} {} {} {is_sealed} {}",
                line["step"], line["action"], line["attrs"]["name"], line["outputs"]
            )
        });
        header.into_iter().chain(steps).collect()
    };
    assert_eq!(facts(&runs.0.record()), facts(&runs.record("done")));
}
