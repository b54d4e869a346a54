//! Owned files that leave their module.

use quartermaster_mesh_proto::rollout::ShortDigest;
use quartermaster_mesh_proto::transition::{ChangeCause, Transition};

use super::rollbacks::{PACKAGED, because, owning};
use super::*;

/// `f` has replaced a packaged file, and the engine has created the others.
fn with_replaced_and_created() -> Machine {
    let mut machine = owning(WriteMode::Owned);
    let mut files = ["f", "key"].map(|name| machine.file(name, WriteMode::Owned)).to_vec();
    files.push(machine.file("seed", WriteMode::Seed));
    machine.declare("forge", files);

    let key = RenderedFile {
        sensitive: true,
        secrets: vec!["own/forge/pw".to_owned()],
        ..machine.rendered("key", "pw")
    };
    machine.request("forge", &[key, machine.rendered("seed", "first")]);
    machine.pending();
    machine
}

#[test]
fn all_owned_files_stay_until_the_operator_chooses() {
    for (choice, names, content) in
        [(ChangeCause::Restore, &["f"][..], PACKAGED), (ChangeCause::Keep, &["f", "key"], "old\n")]
    {
        for loses_module in [false, true] {
            let mut machine = with_replaced_and_created();
            machine.declare("forge", Vec::new());
            machine.declared.retain(|_, _| !loses_module);

            assert!(machine.remove_undeclared().contains(&Err(FileCode::Other)));
            assert_eq!((machine.read("f").as_str(), machine.read("key").as_str()), ("old\n", "pw"));
            let reason = &machine.writer.failed_removals.values().next().unwrap().reason;
            assert!(
                reason.contains("/f (existed before), ") && reason.ends_with("/key (contains own/forge/pw)"),
                "{reason}"
            );

            let mut machine = machine.restart();
            machine.arrive("forge", 2, because(choice));
            assert!(machine.remove_undeclared().iter().all(Result::is_ok));
            assert_eq!(machine.names(), names);
            assert_eq!(machine.read("f"), content);
            assert_eq!(machine.writer.database().files().count(), 0);
        }
    }
}

#[test]
fn created_file_goes_while_a_replaced_one_stays_declared() {
    let mut machine = with_replaced_and_created();
    machine.declare("forge", vec![machine.file("f", WriteMode::Owned)]);

    assert_eq!(machine.remove_undeclared(), [Ok(RemovalOutcome::Removed); 2]);
    assert_eq!(machine.names(), ["f"]);
    assert_eq!(machine.pending(), [restart("forge.service")]);
}

#[test]
fn rollback_restores_only_what_it_takes_back() {
    for (name, content) in [("f", PACKAGED), ("other", "old\n")] {
        let mut machine = owning(WriteMode::Owned);
        machine.declare("forge", Vec::new());

        let undone = Some([ShortDigest::of(machine.path(name))].into());
        machine.arrive("forge", 2, Transition { undone, ..because(ChangeCause::Rollback) });
        machine.remove_undeclared();
        assert_eq!(machine.read("f"), content);
    }
}

#[test]
fn rollback_of_keep_files_regains_the_original() {
    let mut machine = owning(WriteMode::Owned);
    machine.declare("forge", Vec::new());
    machine.arrive("forge", 2, because(ChangeCause::Keep));
    assert_eq!(machine.remove_undeclared(), [Ok(RemovalOutcome::Kept)]);
    assert_eq!(machine.pending(), []);

    machine.declare("forge", vec![machine.file("f", WriteMode::Owned)]);
    machine.arrive("forge", 3, because(ChangeCause::Rollback));
    assert_eq!(machine.write("f", "old\n"), Ok(Action::Unchanged));

    machine.declare("forge", Vec::new());
    machine.arrive("forge", 4, because(ChangeCause::Restore));
    machine.remove_undeclared();
    assert_eq!(machine.read("f"), PACKAGED);
}
