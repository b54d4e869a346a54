//! Absent files and directories.

use quartermaster_mesh_proto::transition::ChangeCause;

use super::rollbacks::{Crash, PACKAGED, because};
use super::*;
use crate::engine::database::{EarlierFile, FileEntry, FileHistory, UndoStep};

impl Machine {
    fn directory(&self, name: &str, text: &str) -> DeclaredFile {
        DeclaredFile { attributes: mode(text), ..self.file(name, WriteMode::Directory) }
    }

    pub(super) fn results(&mut self) -> Vec<Result<Action, FileCode>> {
        self.request("forge", &[]).into_iter().map(|(_, result)| result).collect()
    }
}

#[test]
fn absent_file_is_deleted_whenever_it_exists() {
    let mut machine = Machine::new();
    machine.install("f");
    machine.declare(
        "forge",
        vec![machine.file("f", WriteMode::Absent), machine.file("no/f", WriteMode::Absent)],
    );

    assert_eq!(machine.results(), [Ok(Action::Removed), Ok(Action::Unchanged)]);
    assert_eq!((machine.names().len(), machine.pending()), (0, vec![restart("forge.service")]));
    assert_eq!((machine.results(), machine.pending()), (vec![Ok(Action::Unchanged); 2], Vec::new()));

    fs::write(machine.path("f"), "again").unwrap();
    assert_eq!(machine.results()[0], Ok(Action::Removed));
    assert_eq!(machine.saved_edit("f").unwrap(), "again");

    // Neither the end of the declaration nor a later `--restore` revives it.
    machine.declared.clear();
    machine.remove_undeclared();
    machine.arrive("forge", 2, because(ChangeCause::Restore));
    machine.remove_undeclared();
    assert_eq!(machine.names(), [""; 0]);
}

#[test]
fn deletion_is_rolled_back_to_every_write_mode() {
    for write in [None, Some(WriteMode::Owned), Some(WriteMode::Seed), Some(block())] {
        for by_checkpoint in [false, true] {
            let machine = Machine::new();
            machine.install("f");
            let good = write.clone().map(|write| (machine.file("f", write), machine.rendered("f", "ours\n")));
            let mut machine = machine.apply(good.as_slice(), Crash::Never);
            let before = machine.state_of("f");

            machine.wait_and_go_on();
            machine.declare("forge", vec![machine.file("f", WriteMode::Absent)]);
            assert_eq!(machine.results(), [Ok(Action::Removed)]);

            if by_checkpoint {
                machine.declare("forge", good.into_iter().map(|(file, _)| file).collect());
                assert_eq!(machine.return_to_waiting(), [""; 0]);
            } else {
                machine.arrive("forge", 2, because(ChangeCause::Rollback));
                machine = machine.apply(good.as_slice(), Crash::Never);
            }
            assert_eq!(machine.state_of("f"), before, "{write:?} {by_checkpoint}");
        }
    }
}

#[test]
fn checkpoint_brings_back_absence_and_directories() {
    let mut machine = Machine::new();
    machine.install("f");
    machine.declare("forge", vec![machine.file("f", WriteMode::Absent), machine.directory("d", "0750")]);
    machine.results();

    machine.wait_and_go_on();
    machine.declare("forge", vec![machine.file("f", WriteMode::Owned), machine.directory("d", "0777")]);
    machine.write("f", "back").unwrap();

    assert_eq!(machine.return_to_waiting(), [""; 0]);
    assert_eq!((machine.names(), machine.mode("d")), (vec!["d".to_owned()], 0o750));
}

#[test]
fn directory_is_set_without_recursion_and_rolled_back() {
    let mut machine = Machine::new();
    fs::create_dir(machine.path("old")).unwrap();
    machine.chmod("old", 0o751);
    machine.install("old/f");
    let declared = ["a/b/c", "a/b", "old"].map(|name| machine.directory(name, "0700"));
    machine.declare("forge", declared.to_vec());

    assert_eq!(machine.results(), [Ok(Action::Written); 3]);
    assert_eq!(
        ["a", "a/b", "a/b/c", "old", "old/f"].map(|name| machine.mode(name)),
        [0o755, 0o700, 0o700, 0o700, 0o664]
    );
    machine.writer.remove_directories().unwrap();
    machine.chmod("old", 0o777);
    assert_eq!(machine.results(), [Ok(Action::Unchanged), Ok(Action::Unchanged), Ok(Action::Restored)]);

    machine.declare("forge", Vec::new());
    machine.arrive("forge", 2, because(ChangeCause::Rollback));
    machine.remove_undeclared();
    assert_eq!((machine.names(), machine.mode("old")), (vec!["old".to_owned()], 0o751));
}

#[test]
fn links_are_not_followed() {
    let mut machine = Machine::new();
    fs::create_dir_all(machine.path("real/inner")).unwrap();
    machine.install("real/f");
    symlink("real", machine.path("link")).unwrap();
    let before = ["real", "real/inner"].map(|name| machine.mode(name));

    let absent = machine.file("link/f", WriteMode::Absent);
    for file in [machine.directory("link", "0707"), machine.directory("link/inner", "0707"), absent] {
        machine.declare("forge", vec![file]);
        assert_eq!(machine.results(), [Err(FileCode::PathRefused)]);
    }
    assert_eq!(["real", "real/inner"].map(|name| machine.mode(name)), before);
    assert_eq!(machine.read("real/f"), PACKAGED);
}

#[test]
fn crash_undoes_directories_and_deletions() {
    let mut machine = Machine::new();
    fs::create_dir(machine.path("old")).unwrap();
    machine.chmod("old", 0o751);
    machine.install("old/f");
    let mut files = vec![machine.file("a/b/new", WriteMode::Owned), machine.file("old/f", WriteMode::Absent)];
    files.extend(["a/b", "old"].map(|name| machine.directory(name, "0700")));
    machine.declare("forge", files);

    let mut change =
        machine.writer.plan_change(&machine.module_request("forge", &[machine.rendered("a/b/new", "x")]));
    machine.writer.begin(&mut change).unwrap();
    machine.writer.place(&mut change).unwrap();
    assert_eq!((machine.mode("a/b"), machine.state_of("old/f")), (0o700, None));

    let machine = machine.restart();
    assert_eq!((machine.names(), machine.mode("old")), (vec!["old".to_owned()], 0o751));
    assert_eq!(machine.read("old/f"), PACKAGED);
}

#[test]
fn sample_of_format_7_is_read() {
    #[derive(serde::Deserialize)]
    struct Sample {
        absent: FileEntry,
        directory: EarlierFile,
        history: FileHistory,
        step: UndoStep,
        arrival: Arrival,
    }

    let file = quartermaster_test_support::repository().join("tests/upgrades/stored/next/paths.json");
    let sample: Sample = serde_json::from_slice(&fs::read(file).unwrap()).unwrap();
    assert_eq!(sample.absent.record.last_attributes().unwrap().mode, 0o640);
    assert!(
        matches!(sample.directory, EarlierFile::Empty(entry) if entry.record.write == WriteMode::Directory)
    );
    assert_eq!(
        (sample.history.declared.unwrap().group, &sample.history.secrets[0][..]),
        (Some(33), "own/web/key")
    );
    assert!(sample.step.is_directory);

    let transition = sample.arrival.transition;
    assert_eq!((transition.cause, transition.has_dropped_files), (ChangeCause::Keep, true));
}
