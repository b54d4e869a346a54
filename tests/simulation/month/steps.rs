//! The provider steps of a site. Each writes a file for the server, so the disk shows what is in effect.

use std::fs;

use serde_json::{Value, json};

use super::deck::Kind;
use super::files::Files;
use super::tally::{Check, Tally};
use super::world::World;

/// Creates the folders of the steps, and returns their settings.
pub fn prepare(files: &Files) -> Value {
    fs::create_dir_all(files.path("steps/entries")).unwrap();

    let step = |folder: &str, once: bool| {
        let attrs = json!({"path": format!("{folder}/${{server.identity}}"), "line": "made"});
        json!([{"name": folder, "provider": "files", "action": "line_add", "attrs": attrs, "once": once}])
    };
    json!({
        "providers": {"files": {"source": "builtin/file", "config": {"root": files.path("steps")}}},
        "steps": {"before": step("records", false), "after": step("entries", true)},
    })
}

/// Puts a file in the place of the folder of the step after `configure`, or takes it away.
pub fn set_broken(files: &Files, is_broken: bool) {
    let [folder, away] = ["steps/entries", "steps/away"].map(|name| files.path(name));
    if is_broken && !away.exists() {
        fs::rename(&folder, away).unwrap();
        fs::write(folder, "").unwrap();
    } else if !is_broken && away.exists() {
        fs::remove_file(&folder).unwrap();
        fs::rename(away, folder).unwrap();
    }
}

/// Whether the step `records` or `entries` is in effect for this server.
pub fn is_done(files: &Files, step: &str, name: &str) -> bool {
    fs::read_to_string(files.path(&format!("steps/{step}/{name}"))).is_ok_and(|text| text == "made\n")
}

/// `is_steady`: brokers and instances work.
pub fn judge(world: &World, is_steady: bool, tally: &mut Tally) {
    let can_finish = is_steady && !world.history.has(Kind::StepFails);
    // Only the journal of one instance has what an owed step needs before the next renewal.
    let may_be_forgotten = world.history.has_had(&[Kind::LoseDisk, Kind::PolicyFailover, Kind::Restore]);

    for (name, machine) in world.machines.all.iter().filter(|_| world.layout.has_steps) {
        if !machine.serves() || may_be_forgotten {
            tally.dismiss(Check::StepsDone, name);
        } else if can_finish {
            let is_entered = is_done(&world.files, "entries", name);
            tally.demand(Check::StepsDone, name, is_entered, || "it serves without its entry".to_owned());
        }

        if machine.serves() {
            let has_record = is_done(&world.files, "records", name);
            tally.demand(Check::StepsKept, name, has_record, || "it serves without its record".to_owned());
        }
    }
}
