//! The actions that files wait for, when their plan changes.

use quartermaster_mesh_proto::transition::{ChangeCause, Transition};

use super::*;
use crate::engine::database::{ChangeRecord, UnitRecord};

fn command(name: &str) -> OnChange {
    OnChange::Command(vec![format!("/commands/{name}")])
}

impl Machine {
    /// Declares files with these actions, writes them, and returns the actions that are pending then.
    fn notify_with(&mut self, files: &[(&str, &str, Option<OnChange>)]) -> Vec<OnChange> {
        let declared = files.iter().map(|(name, _, on_change)| DeclaredFile {
            on_change: on_change.clone(),
            ..self.file(name, WriteMode::Owned)
        });
        self.declare("forge", declared.collect());

        let rendered: Vec<_> = files.iter().map(|(name, content, _)| self.rendered(name, content)).collect();
        self.request("forge", &rendered);
        self.writer.follow_plan(&self.declared["forge"]).unwrap();
        self.writer.database().pending_of("forge").into_iter().map(|pending| pending.action).collect()
    }
}

#[test]
fn only_changed_files_get_their_corrected_action() {
    let mut machine = Machine::new();
    let typo = || Some(restart("ngnix"));
    machine.notify_with(&[("a", "1", typo()), ("b", "1", typo())]);
    machine.pending();
    machine.notify_with(&[("a", "2", typo()), ("b", "1", typo())]);

    let mut machine = machine.restart();
    let corrected = [("a", "2", Some(restart("nginx"))), ("b", "1", Some(restart("php")))];
    assert_eq!(machine.notify_with(&corrected), [restart("nginx")]);
    assert_eq!(machine.notify_with(&[("a", "2", None), ("b", "1", None)]), []);
    assert_eq!(machine.writer.database().change_of("forge"), ChangeRecord::default());
}

#[test]
fn file_that_left_the_plan_keeps_its_action() {
    let mut machine = Machine::new();
    machine.notify_with(&[("a", "1", Some(command("old"))), ("b", "1", Some(command("old")))]);
    assert_eq!(machine.notify_with(&[("b", "1", Some(command("new")))]), [command("new"), command("old")]);
}

#[test]
fn action_of_an_earlier_release_is_corrected() {
    let mut machine = Machine::new();
    machine.notify_with(&[("a", "1", Some(restart("ngnix")))]);
    machine.writer.store.edit_change("forge", |record| record.unnotified.clear()).unwrap();
    assert_eq!(machine.notify_with(&[("a", "1", Some(restart("nginx")))]), [restart("nginx")]);
}

#[test]
fn rollback_drops_a_command_that_never_succeeded() {
    for (new, expected) in
        [(command("fails"), vec![command("old")]), (restart("app"), vec![restart("app"), command("old")])]
    {
        let mut machine = Machine::new();
        machine.notify_with(&[("a", "2", Some(new))]);

        let transition = Transition { cause: ChangeCause::Rollback, ..Transition::default() };
        machine.arrivals.insert("forge".to_owned(), Arrival { serial: 1, transition });
        assert_eq!(machine.notify_with(&[("a", "1", Some(command("old")))]), expected);
    }
}

#[test]
fn stored_samples_are_read_whole() {
    fn assert_round_trip<T: serde::Serialize + serde::de::DeserializeOwned>(name: &str) {
        let sample = quartermaster_test_support::repository().join("tests/upgrades/stored/next").join(name);
        let text = fs::read_to_string(sample).unwrap();
        let row: T = serde_json::from_str(&text).unwrap();
        assert_eq!(serde_json::to_string(&row).unwrap(), text.trim());
    }

    assert_round_trip::<ChangeRecord>("unnotified.json");
    assert_round_trip::<UnitRecord>("unit.json");
    assert_round_trip::<ChangeRecord>("started-command.json");
    assert_round_trip::<UnitRecord>("watched-unit.json");
}
