//! Changes that are taken back, and paths that move between modules.

use quartermaster_mesh_proto::engine_socket::RevisionId;
use quartermaster_mesh_proto::rollout::ShortDigest;
use quartermaster_mesh_proto::transition::{ChangeCause, Handover, Transition};

use super::*;
use crate::engine::database::{DatabaseChange, FileRecord};
use crate::engine::program::merge_and_order_actions;

pub(super) const PACKAGED: &str = "[main]\nport=packaged-value\n";

/// Where the engine dies during a request.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Crash {
    Never,
    BeforePlacing,
    AfterPlacing,
    AfterRecording,
}

impl Machine {
    pub(super) fn install(&self, name: &str) {
        fs::write(self.path(name), PACKAGED).unwrap();
        fs::set_permissions(self.path(name), fs::Permissions::from_mode(0o664)).unwrap();
    }

    pub(super) fn state_of(&self, name: &str) -> Option<(String, u32, u32)> {
        let found = fs::metadata(self.path(name)).ok()?;
        Some((self.read(name), found.mode(), found.gid()))
    }

    pub(super) fn arrive(&mut self, module: &str, serial: u64, transition: Transition) {
        self.arrivals.insert(module.to_owned(), Arrival { serial, transition });
    }

    fn write_as(&mut self, module: &str, content: &str) -> Result<Action, FileCode> {
        self.request(module, &[self.rendered("f", content)]).remove(0).1
    }

    pub(super) fn apply(mut self, revision: &[(DeclaredFile, RenderedFile)], crash: Crash) -> Self {
        let (files, rendered): (Vec<_>, Vec<_>) = revision.iter().cloned().unzip();
        self.declare("forge", files);
        self.write_until(&rendered, crash)
    }

    /// Writes the declared files, and restarts the engine at this point.
    pub(super) fn write_until(mut self, rendered: &[RenderedFile], crash: Crash) -> Self {
        let request = self.module_request("forge", rendered);
        if crash == Crash::Never {
            let replies = self.writer.write(&request).unwrap();
            assert_eq!(replies.iter().find(|reply| reply.err.is_some()), None);
            return self.restart();
        }

        let mut change = self.writer.plan_change(&request);
        self.writer.begin(&mut change).unwrap();
        if crash != Crash::BeforePlacing {
            self.writer.place(&mut change).unwrap();
        }
        if crash == Crash::AfterRecording {
            self.writer.record(&change).unwrap();
        }
        self.restart()
    }
}

pub(super) fn because(cause: ChangeCause) -> Transition {
    Transition { cause, ..Transition::default() }
}

fn handover(module: &str) -> Vec<Handover> {
    vec![Handover { module: module.to_owned(), serial: 10, paths: None }]
}

/// Two revisions with a file for each pair of write modes, with and without a file before them.
fn all_changes(machine: &Machine) -> (Vec<String>, [Vec<(DeclaredFile, RenderedFile)>; 2]) {
    let modes = [
        ("none", None),
        ("owned", Some(WriteMode::Owned)),
        ("seed", Some(WriteMode::Seed)),
        ("block", Some(block())),
        ("ini", Some(WriteMode::Managed(Format::Ini.into()))),
    ];
    let pairs = modes.iter().flat_map(|old| modes.iter().map(move |new| (old, new)));
    let group = rustix::process::geteuid().is_root().then(|| "7".to_owned());

    let mut names = Vec::new();
    let mut revisions = [Vec::new(), Vec::new()];
    for ((from, old), (to, new)) in pairs {
        for kind in ["new-mode", "new-secret", "packaged-mode", "packaged-secret"] {
            let name = format!("{kind}-{from}-{to}");
            if kind.starts_with("packaged") {
                machine.install(&name);
            }
            if let Some(write) = old.clone() {
                revisions[0].push((machine.file(&name, write), machine.rendered(&name, "[main]\nport=1\n")));
            }
            if let Some(write) = new.clone() {
                let mut file = machine.file(&name, write);
                let mut rendered = machine.rendered(&name, "[main]\nport=2\nkey=canary-2\n");
                rendered.sensitive = kind.ends_with("secret");
                if !rendered.sensitive {
                    file.attributes = Attributes { group: group.clone(), ..mode("0640") };
                }
                revisions[1].push((file, rendered));
            }
            names.push(name);
        }
    }
    (names, revisions)
}

#[test]
fn rollback_restores_every_write_mode() {
    let mut wrong = Vec::new();
    for crash in [Crash::Never, Crash::BeforePlacing, Crash::AfterPlacing, Crash::AfterRecording] {
        let mut machine = Machine::new();
        let (names, [good, bad]) = all_changes(&machine);
        let states = |machine: &Machine| names.iter().map(|name| machine.state_of(name)).collect::<Vec<_>>();
        let mut compare = |step, expected: Vec<_>, machine: &Machine| {
            let all = names.iter().zip(expected).zip(states(machine));
            let differing = all.filter(|((_, expected), found)| expected != found);
            wrong.extend(differing.map(|case| format!("{step} {crash:?} {case:?}")));
        };

        let at_first = states(&machine);
        machine = machine.apply(&good, Crash::Never);
        let before = states(&machine);

        machine.arrive("forge", 2, because(ChangeCause::Restore));
        machine.pending();
        machine = machine.apply(&bad, crash);
        let is_input_rollback = matches!(crash, Crash::BeforePlacing | Crash::AfterPlacing);
        assert_eq!(machine.pending().is_empty(), is_input_rollback, "{crash:?}");
        if is_input_rollback {
            compare("crash", before.clone(), &machine);
            machine = machine.apply(&bad, Crash::Never);
            machine.pending();
        }
        machine.arrive("forge", 3, because(ChangeCause::Rollback));
        machine = machine.apply(&good, crash).apply(&good, Crash::Never);
        compare("rollback", before, &machine);
        assert_eq!(machine.pending(), [restart("forge.service")]);

        machine = machine.apply(&[], crash).apply(&[], Crash::Never);
        compare("removal", at_first, &machine);
        assert_eq!(machine.pending(), [restart("forge.service")]);
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

pub(super) fn owning(write: WriteMode) -> Machine {
    let mut machine = Machine::new();
    machine.install("f");
    machine.declare("forge", vec![machine.file("f", write)]);
    machine.write("f", "old\n").unwrap();
    machine.pending();
    machine
}

#[test]
fn original_needs_the_key() {
    let mut machine = owning(WriteMode::Owned);
    let key = machine.state.path().join("ledger.key");
    let backup = key.with_extension("backup");
    fs::rename(&key, &backup).unwrap();

    machine.arrive("forge", 2, because(ChangeCause::Restore));
    machine.declare("forge", Vec::new());
    assert_eq!(machine.request("forge", &[]), [("f".to_owned(), Err(FileCode::Io))]);
    assert_eq!(machine.read("f"), "old\n");

    fs::rename(&backup, &key).unwrap();
    assert_eq!(machine.request("forge", &[]), []);
    assert_eq!(machine.read("f"), PACKAGED);
}

#[test]
fn unknown_original_is_not_deleted() {
    for (created, outcome) in [(false, RemovalOutcome::OriginalUnknown), (true, RemovalOutcome::Removed)] {
        let mut machine = Machine::new();
        machine.install("f");
        let file = machine.file("f", WriteMode::Owned);
        let record = FileRecord { module: "forge".to_owned(), created, ..FileRecord::default() };
        let row = DatabaseChange::File { path: file.path.clone(), record: Some(Box::new(record)) };
        machine.writer.store.write(vec![row]).unwrap();

        machine.declare("forge", vec![file]);
        machine.write("f", "new").unwrap();
        machine.arrive("forge", 2, because(ChangeCause::Restore));
        machine.declare("forge", Vec::new());
        assert_eq!(machine.remove_undeclared(), [Ok(outcome)]);
        assert_eq!(machine.names().is_empty(), created);
    }
}

#[test]
fn path_moves_in_either_order() {
    for write in [WriteMode::Owned, block()] {
        for is_removal_first in [true, false] {
            let mut machine = owning(write.clone());
            let before = machine.read("f");
            let remove = |machine: &mut Machine| {
                machine.declared.remove("forge");
                machine.arrive("forge", 10, Transition { gives: handover("hub"), ..Transition::default() });
                assert_eq!(machine.remove_undeclared(), []);
            };

            if is_removal_first {
                remove(&mut machine);
            }
            machine.declare("hub", vec![machine.file("f", write.clone())]);
            machine.arrive("hub", 10, Transition { takes: handover("forge"), ..Transition::default() });
            assert_eq!(machine.remove_undeclared(), []);
            assert_eq!(machine.write_as("hub", "new\n"), Ok(Action::Written));
            if !is_removal_first {
                assert_eq!(machine.write("f", "old\n"), Ok(Action::Kept));
                remove(&mut machine);
            }
            assert_eq!(machine.read("f"), before.replace("old", "new").replace("forge", "hub"));

            machine.declare("hub", Vec::new());
            machine.arrive("hub", 11, because(ChangeCause::Restore));
            machine.remove_undeclared();
            assert_eq!(machine.read("f"), PACKAGED);
        }
    }
}

/// Two changes follow each other so quickly that `hub` never writes the file.
#[test]
fn path_that_moves_again_stays() {
    for last in ["forge", "third"] {
        let mut machine = owning(WriteMode::Owned);
        machine.declared.remove("forge");
        machine.arrive("forge", 10, Transition { gives: handover("hub"), ..Transition::default() });

        let gives = vec![Handover { module: last.to_owned(), serial: 11, paths: None }];
        machine.arrive("hub", 11, Transition { gives, ..Transition::default() });
        assert_eq!(machine.remove_undeclared(), [], "{last}");
        assert_eq!(machine.read("f"), "old\n");

        // The last receiver doesn't want the file either, and its handover leads back to `hub`.
        machine.arrive(last, 11, Transition { gives: handover("hub"), ..Transition::default() });
        assert_eq!(machine.remove_undeclared().len(), 1, "{last}");
    }
}

#[test]
fn holder_keeps_its_path() {
    let mut machine = owning(WriteMode::Owned);
    machine.declare("alpha", vec![machine.file("f", WriteMode::Owned)]);

    assert_eq!(machine.write_as("alpha", "new\n"), Err(FileCode::PathTaken));
    assert_eq!(machine.write("f", "old\n"), Ok(Action::Unchanged));
}

#[test]
fn file_becomes_directory_and_back() {
    let mut machine = Machine::new();
    for name in ["a", "a/b", "a"] {
        machine.declare("forge", vec![machine.file(name, WriteMode::Owned)]);
        assert_eq!(machine.write(name, "x"), Ok(Action::Written));
    }
}

#[test]
fn candidate_is_swept_after_a_crash() {
    let mut machine = Machine::new();
    let file =
        DeclaredFile { validate: vec!["check".to_owned()], ..machine.file("made/f", WriteMode::Owned) };
    machine.declare("forge", vec![file]);
    let mut request = machine.module_request("forge", &[machine.rendered("made/f", "x")]);
    std::mem::forget(machine.writer.candidates(&mut request).unwrap());

    let mut machine = machine.restart();
    assert_eq!(machine.writer.sweep(), 1);
    machine.writer.forget_candidates().unwrap();
    assert_eq!(machine.names(), [""; 0]);
}

#[test]
fn edit_during_validation_is_kept() {
    let mut machine = owning(block());
    machine.declare(
        "forge",
        vec![DeclaredFile { validate: vec!["check".to_owned()], ..machine.file("f", block()) }],
    );
    let mut request = machine.module_request("forge", &[machine.rendered("f", "new\n")]);
    let mut candidates = machine.writer.candidates(&mut request).unwrap();
    let candidate = candidates.files.remove(0);
    assert_eq!(fs::read_to_string(&candidate.path).unwrap(), machine.read("f").replace("old", "new"));

    fs::write(machine.path("f"), "edited\n").unwrap();
    request.verdicts.insert(candidate.target, Ok(candidate.sha256));
    assert!(machine.writer.write(&request).unwrap()[0].err.is_some());
    assert_eq!(machine.read("f"), "edited\n");
}

impl Machine {
    const WAITING: RevisionId = RevisionId { plan: ShortDigest(1), values: Some(ShortDigest(1)) };

    /// The module waits, and then gets another revision.
    pub(super) fn wait_and_go_on(&mut self) {
        self.writer.begin_checkpoint("forge", Self::WAITING).unwrap();
        self.writer
            .note_current_revision(
                "forge",
                RevisionId { values: Some(ShortDigest(2)), ..Self::WAITING },
                None,
            )
            .unwrap();
    }

    /// Returns the paths that have failed.
    pub(super) fn return_to_waiting(&mut self) -> Vec<String> {
        self.writer.note_current_revision("forge", Self::WAITING, None).unwrap();
        let request = ModuleRequest::checkpoint(Arc::new(self.plans()), self.declared["forge"].clone());
        let replies = self.writer.write(&request).unwrap();
        replies.into_iter().filter(|reply| reply.err.is_some()).map(|reply| reply.path).collect()
    }
}

#[test]
fn checkpoint_restores_every_write_mode() {
    let machine = Machine::new();
    let (names, [good, bad]) = all_changes(&machine);
    let mut machine = machine.apply(&good, Crash::Never);
    let before: Vec<_> = names.iter().map(|name| machine.state_of(name)).collect();

    machine.wait_and_go_on();
    machine.arrive("forge", 2, because(ChangeCause::Restore));
    let mut machine = machine.apply(&bad, Crash::Never);
    machine.pending();

    assert_eq!(machine.return_to_waiting(), [""; 0]);
    for (name, expected) in names.iter().zip(before) {
        assert_eq!(machine.state_of(name), expected, "{name}");
    }
    assert_eq!(machine.pending(), [restart("forge.service")]);
}

#[test]
fn checkpoint_keeps_edits_of_others() {
    let mut machine = Machine::new();
    machine.declare("forge", vec![machine.file("f", block())]);
    machine.write("f", "one\n").unwrap();
    machine.wait_and_go_on();
    machine.write("f", "two\n").unwrap();
    fs::write(machine.path("f"), machine.read("f") + "theirs\n").unwrap();
    machine.write("f", "three\n").unwrap();

    assert_eq!(machine.return_to_waiting(), [machine.path("f")]);
    assert!(machine.read("f").ends_with("theirs\n"));
}

#[test]
fn checkpoint_keeps_a_new_file_at_a_dropped_path() {
    let mut machine = Machine::new();
    machine.declare("forge", vec![machine.file("f", WriteMode::Owned)]);
    machine.write("f", "one\n").unwrap();
    machine.wait_and_go_on();
    machine.declare("forge", vec![machine.file("g", WriteMode::Owned)]);
    machine.write("g", "two\n").unwrap();
    fs::write(machine.path("f"), "theirs\n").unwrap();

    assert_eq!(machine.return_to_waiting(), [machine.path("f")]);
    assert_eq!(machine.read("f"), "theirs\n");
}

#[test]
fn checkpoint_stops_the_started_unit() {
    let mut machine = Machine::new();
    let on_change = Some(OnChange::Restart { unit: "forge.service".to_owned(), start: true });
    machine.declare("forge", vec![DeclaredFile { on_change, ..machine.file("f", WriteMode::Owned) }]);
    machine.wait_and_go_on();
    let mut request = machine.module_request("forge", &[machine.rendered("f", "one")]);
    request.stopped_units.insert("forge.service".to_owned());
    machine.writer.write(&request).unwrap();

    machine.return_to_waiting();
    assert_eq!(merge_and_order_actions(&machine.pending()), [OnChange::stop("forge.service")]);
}

#[test]
fn large_file_stays_unless_it_is_saved() {
    let mut machine = Machine::new();
    machine.declare("forge", vec![machine.file("f", WriteMode::Owned)]);
    fs::File::create(machine.path("f")).unwrap().set_len(9 << 20).unwrap();
    fs::write(machine.state.path().join("ledger.large"), "not a folder").unwrap();

    assert_eq!(machine.write("f", "ours"), Err(FileCode::Io));
    assert_eq!(fs::metadata(machine.path("f")).unwrap().len(), 9 << 20);
}

#[test]
fn checkpoint_turns_a_directory_back_into_a_file() {
    for names in [["a", "a/b/c"], ["a/b/c", "a"]] {
        let mut machine = Machine::new();
        for name in names {
            machine.declare("forge", vec![machine.file(name, WriteMode::Owned)]);
            machine.write(name, name).unwrap();
            if name == names[0] {
                machine.wait_and_go_on();
            }
        }

        assert_eq!(machine.return_to_waiting(), [""; 0]);
        assert_eq!(machine.read(names[0]), names[0]);
    }
}

#[test]
fn rollback_is_forced_once() {
    let is_due = |machine: &Machine| machine.writer.database().change_of("forge").is_rollback_due;
    let mut machine = owning(WriteMode::Owned);

    machine.writer.update_rollback_mark("forge", Some(Machine::WAITING), false).unwrap();
    let mut machine = machine.restart();
    assert!(is_due(&machine));

    machine.write("f", "older\n").unwrap();
    // A client that has restarted announces the same revision again.
    machine.writer.update_rollback_mark("forge", Some(Machine::WAITING), false).unwrap();
    assert!(!is_due(&machine));
}

#[test]
fn rollback_does_not_force_what_was_never_valid() {
    let mut machine = owning(WriteMode::Owned);
    machine.wait_and_go_on();

    machine.writer.note_current_revision("forge", Machine::WAITING, None).unwrap();
    machine.writer.update_rollback_mark("forge", Some(Machine::WAITING), false).unwrap();
    assert!(!machine.writer.database().change_of("forge").is_rollback_due);
}
