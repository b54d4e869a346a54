//! Owners and modes that a module doesn't declare, and manual edits.

use std::os::unix::fs::chown;

use quartermaster_mesh_proto::transition::ChangeCause;
use quartermaster_test_support::require;

use super::rollbacks::{because, owning};
use super::*;
use crate::engine::database::{DatabaseBatch, read_edit};

impl Machine {
    pub(super) fn chmod(&self, name: &str, mode: u32) {
        fs::set_permissions(self.path(name), fs::Permissions::from_mode(mode)).unwrap();
    }

    pub(super) fn saved_edit(&self, name: &str) -> Option<String> {
        let mut edit = Vec::new();
        let found =
            read_edit(&self.state.path().join("ledger"), &self.path(name), |chunk| edit.extend(&*chunk));
        found.unwrap().then(|| String::from_utf8(edit).unwrap())
    }
}

#[test]
fn secret_keeps_a_mode_that_excludes_others() {
    for write in [WriteMode::Owned, block()] {
        for (existing, has_group, expected) in [
            (Some(0o640), false, 0o640),
            (Some(0o400), true, 0o400),
            (Some(0o644), true, 0o640),
            (Some(0o644), false, 0o600),
            (None, true, 0o640),
            (None, false, 0o600),
        ] {
            let mut machine = Machine::new();
            if let Some(mode) = existing {
                machine.install("f");
                machine.chmod("f", mode);
            }

            let mut file = machine.file("f", write.clone());
            file.attributes.group = has_group.then(|| rustix::process::getegid().as_raw().to_string());
            machine.declare("forge", vec![file]);
            for action in [Action::Written, Action::Unchanged] {
                let secret = RenderedFile { sensitive: true, ..machine.rendered("f", "pw\n") };
                assert_eq!(machine.request("forge", &[secret])[0].1, Ok(action));
                assert_eq!(machine.mode("f"), expected, "{write:?} {existing:?} {has_group}");
            }
        }
    }
}

#[test]
fn undeclared_mode_is_corrected_but_never_widened() {
    let mut machine = owning(WriteMode::Owned);
    for (drifted, action, expected) in [
        (0o666, Action::Restored, 0o664),
        (0o640, Action::Unchanged, 0o640),
        (0o604, Action::Restored, 0o600),
    ] {
        machine.chmod("f", drifted);
        assert_eq!(machine.write("f", "old\n"), Ok(action));
        assert_eq!(machine.mode("f"), expected);
    }
    assert_eq!(machine.saved_edit("f"), None);
}

#[test]
fn undeclared_owner_is_corrected() {
    require::root();
    let mut machine = owning(WriteMode::Owned);
    let before = machine.state_of("f");
    chown(machine.path("f"), Some(4001), Some(4002)).unwrap();

    assert_eq!(machine.write("f", "old\n"), Ok(Action::Restored));
    assert_eq!((machine.state_of("f"), fs::metadata(machine.path("f")).unwrap().uid()), (before, 0));
}

#[test]
fn upgrade_starts_from_the_present_attributes() {
    for (sensitive, present, cause) in
        [(false, 0o666, ChangeCause::Ordinary), (true, 0o600, ChangeCause::Rollback)]
    {
        let mut machine = Machine::new();
        machine.install("f");
        machine.chmod("f", 0o640);
        let file = machine.file("f", WriteMode::Owned);
        machine.declare("forge", vec![file.clone()]);
        let rendered = [RenderedFile { sensitive, ..machine.rendered("f", "x") }];
        machine.request("forge", &rendered);
        machine.pending();

        // This is the history that 0.6.0 leaves.
        let mut history = machine.writer.database().history(&file.path).cloned().unwrap();
        history.declared = None;
        let batch = DatabaseBatch { histories: vec![(file.path, Some(history))], ..DatabaseBatch::default() };
        machine.writer.store.write_batch(batch).unwrap();
        machine.chmod("f", present);
        machine.arrive("forge", 2, because(cause));

        for _ in 0..2 {
            assert_eq!(machine.request("forge", &rendered)[0].1, Ok(Action::Unchanged));
        }
        assert_eq!((machine.mode("f"), machine.pending()), (present, Vec::new()));

        machine.chmod("f", present | 0o110);
        machine.request("forge", &rendered);
        assert_eq!(machine.mode("f"), present);
    }
}

#[test]
fn last_overwritten_edit_is_kept() {
    let mut machine = owning(WriteMode::Owned);
    machine.write("f", "new\n").unwrap();
    assert_eq!(machine.saved_edit("f"), None);

    for edit in ["first".to_owned(), "large ".repeat(2 << 20), "last".to_owned()] {
        fs::write(machine.path("f"), &edit).unwrap();
        machine.write("f", "new\n").unwrap();
        machine.write("f", "newer\n").unwrap();
        assert_eq!(machine.saved_edit("f"), Some(edit));
    }

    fs::write(machine.path("f"), "before the removal").unwrap();
    machine.declare("forge", Vec::new());
    machine.arrive("forge", 2, because(ChangeCause::Restore));
    machine.remove_undeclared();
    assert_eq!(machine.saved_edit("f").unwrap(), "before the removal");
}
