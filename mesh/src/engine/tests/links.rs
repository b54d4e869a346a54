//! Symbolic links.

use std::path::Path;

use quartermaster_mesh_proto::transition::ChangeCause;

use super::rollbacks::{Crash, PACKAGED, because};
use super::*;
use crate::engine::database::{EarlierFile, FileEntry, Original};

const CRASHES: [Crash; 4] = [Crash::Never, Crash::BeforePlacing, Crash::AfterPlacing, Crash::AfterRecording];

fn link(target: &str) -> WriteMode {
    WriteMode::Link(target.to_owned())
}

impl Machine {
    fn target_of(&self, name: &str) -> Option<String> {
        Some(fs::read_link(self.path(name)).ok()?.to_str().unwrap().to_owned())
    }

    /// Every entry of the root, also hidden ones, with its content or target, its mode and its owner.
    fn entries(&self) -> BTreeMap<String, (String, u32, u32)> {
        let describe = |name: String| {
            let metadata = fs::symlink_metadata(self.path(&name)).unwrap();
            let content = self.target_of(&name).unwrap_or_else(|| self.read(&name));
            (name, (content, metadata.mode(), metadata.uid()))
        };
        self.names().into_iter().map(describe).collect()
    }

    /// Declares these files and writes them, each with the same content if it has any.
    fn revise(mut self, files: &[DeclaredFile], content: &str, crash: Crash) -> Self {
        let with_content = files.iter().filter(|file| file.write.has_content());
        let rendered: Vec<_> = with_content.map(|file| self.rendered(file.path.as_str(), content)).collect();
        self.declare("forge", files.to_vec());
        self.write_until(&rendered, crash)
    }
}

#[test]
fn link_is_created_kept_and_corrected() {
    let mut machine = Machine::new();
    machine.install("real");
    machine.declare("forge", vec![machine.file("enabled/site", link("../real"))]);

    assert_eq!(machine.results(), [Ok(Action::Written)]);
    assert_eq!((machine.read("enabled/site").as_str(), machine.pending().len()), (PACKAGED, 1));
    assert_eq!((machine.results(), machine.pending()), (vec![Ok(Action::Unchanged)], Vec::new()));

    // A file that contains the target is not the link.
    let site = machine.path("enabled/site");
    let drifts: [&dyn Fn(); 3] =
        [&|| (), &|| symlink("elsewhere", &site).unwrap(), &|| fs::write(&site, "../real").unwrap()];
    for drift in drifts {
        fs::remove_file(&site).unwrap();
        drift();
        assert_eq!(machine.results(), [Ok(Action::Restored)]);
        assert_eq!(machine.target_of("enabled/site").unwrap(), "../real");
        assert_eq!(machine.pending(), [restart("forge.service")]);
    }
    assert_eq!(machine.saved_edit("enabled/site").unwrap(), "../real");

    machine.declared.clear();
    assert_eq!(machine.remove_undeclared(), [Ok(RemovalOutcome::Removed)]);
    assert_eq!((machine.names(), machine.read("real")), (vec!["real".to_owned()], PACKAGED.to_owned()));
    assert_eq!(machine.pending(), [restart("forge.service")]);
}

#[test]
fn drift_is_corrected_while_another_file_fails() {
    let mut machine = Machine::new();
    let old = machine.file("old", link("a"));
    machine.declare("forge", vec![old.clone()]);
    machine.results();
    fs::remove_file(machine.path("old")).unwrap();

    fs::create_dir(machine.path("directory")).unwrap();
    machine.declare("forge", vec![old, machine.file("new", link("a")), machine.file("directory", link("a"))]);
    assert_eq!(machine.results(), [Ok(Action::Restored), Err(FileCode::Io), Err(FileCode::PathRefused)]);
    assert_eq!(machine.names(), ["directory", "old"]);
}

#[test]
fn existing_link_is_adopted_and_waits_for_a_choice() {
    for (choice, expected) in [(ChangeCause::Restore, "theirs"), (ChangeCause::Keep, "ours")] {
        let mut machine = Machine::new();
        symlink("theirs", machine.path("l")).unwrap();
        machine.declare("forge", vec![machine.file("l", link("theirs"))]);
        assert_eq!((machine.results(), machine.pending()), (vec![Ok(Action::Unchanged)], Vec::new()));
        machine.declare("forge", vec![machine.file("l", link("ours"))]);
        assert_eq!(machine.results(), [Ok(Action::Written)]);

        machine.declared.clear();
        assert_eq!(machine.remove_undeclared(), [Err(FileCode::Other)]);
        let reason = &machine.writer.failed_removals.values().next().unwrap().reason;
        assert!(reason.ends_with("/l (existed before)"), "{reason}");

        machine.arrive("forge", 2, because(choice));
        machine.remove_undeclared();
        assert_eq!(machine.target_of("l").unwrap(), expected);
        assert_eq!(machine.writer.database().files().count(), 0);
    }
}

#[test]
fn nothing_is_written_through_a_declared_link() {
    let mut machine = Machine::new();
    fs::create_dir(machine.path("real")).unwrap();
    machine.install("real/f");
    let links = vec![machine.file("d", link("real")), machine.file("l", link("real/f"))];
    machine.declare("forge", links.clone());
    machine.results();

    for (name, write) in [("d/f", WriteMode::Owned), ("d/f", WriteMode::Absent), ("d/new", link("f"))] {
        let rendered = Vec::from_iter(write.has_content().then(|| machine.rendered(name, "x")));
        machine.declare("other", vec![machine.file(name, write)]);
        assert_eq!(machine.request("other", &rendered)[0].1, Err(FileCode::PathRefused), "{name}");
    }
    machine.declared.remove("other");

    // A file takes the place of the link, and gets neither the content nor the mode of its target.
    for write in [WriteMode::Owned, WriteMode::Seed, block()] {
        let file = machine.file("l", write);
        machine = machine.revise(&links, "", Crash::Never).revise(&[file], "ours\n", Crash::Never);
        assert_eq!((machine.target_of("l"), machine.mode("l")), (None, 0o644));
        assert!(machine.read("l").contains("ours") && !machine.read("l").contains("packaged"));
    }
    assert_eq!((machine.read("real/f").as_str(), machine.mode("real/f")), (PACKAGED, 0o664));
    assert_eq!(fs::read_dir(machine.path("real")).unwrap().count(), 1);
}

/// Two revisions with a path for each change from and to a link, or to the absence of one. Before them, the path
/// has nothing, a file, or a link of another user.
fn changes_of_links(machine: &Machine) -> [Vec<DeclaredFile>; 2] {
    machine.install("precious");
    let modes = [
        ("none", None),
        ("link", Some(link("precious"))),
        ("dangling", Some(link("/nowhere"))),
        ("absent", Some(WriteMode::Absent)),
        ("owned", Some(WriteMode::Owned)),
        ("seed", Some(WriteMode::Seed)),
        ("block", Some(block())),
    ];

    let mut revisions = [Vec::new(), Vec::new()];
    for ((from, old), (to, new)) in modes.iter().flat_map(|old| modes.iter().map(move |new| (old, new))) {
        let writes = || old.iter().chain(new);
        for found in ["empty", "file", "link"] {
            // A file doesn't replace a link that no module has declared.
            let is_refused = found == "link" && writes().next().is_some_and(WriteMode::has_content);
            if is_refused || (found != "link" && !writes().any(WriteMode::is_link)) {
                continue;
            }

            let name = format!("{found}-{from}-{to}");
            if found == "file" {
                machine.install(&name);
            } else if found == "link" {
                symlink("./precious", machine.path(&name)).unwrap();
                let owner = rustix::process::geteuid().is_root().then_some(7);
                std::os::unix::fs::lchown(machine.path(&name), owner, None).unwrap();
            }
            for (revision, write) in revisions.iter_mut().zip([old, new]) {
                revision.extend(write.clone().map(|write| machine.file(&name, write)));
            }
        }
    }
    revisions
}

#[track_caller]
fn assert_entries(machine: &Machine, expected: &BTreeMap<String, (String, u32, u32)>, step: &str) {
    let found = machine.entries();
    let names = found.keys().chain(expected.keys()).filter(|name| found.get(*name) != expected.get(*name));
    let wrong: BTreeMap<_, _> = names.map(|name| (name, (expected.get(name), found.get(name)))).collect();
    assert!(wrong.is_empty(), "{step}: expected and found {wrong:#?}");
}

#[test]
fn change_of_a_link_is_undone_after_a_crash_and_rolled_back() {
    for crash in CRASHES {
        let mut machine = Machine::new();
        let [good, bad] = changes_of_links(&machine);
        let at_first = machine.entries();
        machine = machine.revise(&good, "one\n", Crash::Never);
        let before = machine.entries();

        machine.arrive("forge", 2, because(ChangeCause::Restore));
        machine = machine.revise(&bad, "two\n", crash);
        if matches!(crash, Crash::BeforePlacing | Crash::AfterPlacing) {
            assert_entries(&machine, &before, &format!("crash {crash:?}"));
            machine = machine.revise(&bad, "two\n", Crash::Never);
        }
        for file in &bad {
            assert_eq!(
                machine.target_of(file.path.as_str()).as_deref(),
                file.write.link_target(),
                "{}",
                file.path
            );
        }

        machine.arrive("forge", 3, because(ChangeCause::Rollback));
        machine = machine.revise(&good, "one\n", crash).revise(&good, "one\n", Crash::Never);
        assert_entries(&machine, &before, &format!("rollback {crash:?}"));

        machine = machine.revise(&[], "", crash).revise(&[], "", Crash::Never);
        assert_entries(&machine, &at_first, &format!("removal {crash:?}"));
    }
}

#[test]
fn checkpoint_restores_links() {
    let mut machine = Machine::new();
    let [good, bad] = changes_of_links(&machine);
    machine = machine.revise(&good, "one\n", Crash::Never);
    let before = machine.entries();

    machine.wait_and_go_on();
    machine.arrive("forge", 2, because(ChangeCause::Restore));
    machine = machine.revise(&bad, "two\n", Crash::Never);
    machine.declare("forge", good);
    assert_eq!(machine.return_to_waiting(), [""; 0]);
    assert_entries(&machine, &before, "checkpoint");
}

#[test]
fn link_and_directory_of_files_replace_each_other() {
    for crash in CRASHES {
        let mut machine = Machine::new();
        fs::create_dir(machine.path("real")).unwrap();
        let [as_link, as_directory] =
            [machine.file("d", link("real")), machine.file("d/f", WriteMode::Owned)];

        for file in [as_link.clone(), as_directory, as_link] {
            let files = [file];
            machine = machine.revise(&files, "x", crash).revise(&files, "x", Crash::Never);
            assert_eq!(machine.target_of("d").as_deref(), files[0].write.link_target());
            assert_eq!(Path::new(&machine.path("d/f")).exists(), !files[0].write.is_link());
            assert_eq!(machine.names(), ["d", "real"]);
            assert_eq!(fs::read_dir(machine.path("real")).unwrap().count(), 0);
        }
    }
}

#[test]
fn candidate_of_a_link_leads_to_the_new_content() {
    let mut machine = Machine::new();
    for directory in ["available", "enabled"] {
        fs::create_dir(machine.path(directory)).unwrap();
    }
    machine.install("available/changed");
    machine.install("available/same");

    let cases = [
        ("../available/changed".to_owned(), "new"),
        (machine.path("available/new/deep"), "new"),
        ("../available/same".to_owned(), PACKAGED),
    ];
    let mut files = Vec::from(
        ["available/changed", "available/new/deep"].map(|name| machine.file(name, WriteMode::Owned)),
    );
    let rendered: Vec<_> = files.iter().map(|file| machine.rendered(file.path.as_str(), "new")).collect();
    for (index, (target, _)) in cases.iter().enumerate() {
        let file = machine.file(&format!("enabled/{index}"), link(target));
        files.push(DeclaredFile { validate: vec!["check".to_owned()], ..file });
    }
    machine.declare("forge", files);

    let mut request = machine.module_request("forge", &rendered);
    let candidates = machine.writer.candidates(&mut request).unwrap();
    assert_eq!(candidates.validations.len(), cases.len());
    for ((target, content), (validation, listed)) in
        cases.iter().zip(candidates.validations.iter().zip(&candidates.files[2..]))
    {
        assert_eq!(fs::read_to_string(&validation.command()[1]).unwrap(), *content, "{target}");
        assert_eq!(fs::read_link(&listed.path).unwrap(), Path::new(target));
    }
    drop(candidates);

    // Without a verdict, no link appears.
    assert!(machine.writer.write(&request).unwrap().iter().all(|reply| reply.err.is_some()));
    assert_eq!(fs::read_dir(machine.path("enabled")).unwrap().count(), 0);
}

#[test]
fn staged_link_of_a_killed_engine_is_swept() {
    let mut machine = Machine::new();
    machine.install("precious");
    machine.declare("forge", vec![machine.file("l", link("precious"))]);
    machine.results();
    symlink("precious", machine.path(".staged-link.qm-0123abcd")).unwrap();

    assert_eq!(machine.writer.sweep(), 1);
    assert_eq!(machine.names(), ["l", "precious"]);
}

#[test]
fn sample_of_format_8_is_read() {
    #[derive(serde::Deserialize)]
    struct Sample {
        key: String,
        link: FileEntry,
        checkpoint: EarlierFile,
    }

    let file = quartermaster_test_support::repository().join("tests/upgrades/stored/next/links.json");
    let sample: Sample = serde_json::from_slice(&fs::read(file).unwrap()).unwrap();
    let machine = Machine::new();
    fs::write(machine.state.path().join("ledger.key"), hex::decode(sample.key).unwrap()).unwrap();

    assert_eq!((&sample.link.record.write, sample.link.record.last_attributes()), (&link("ours"), None));
    let Original::Saved(saved) = &sample.link.history.original else { panic!("no original") };
    let original = machine.writer.store.load(saved).unwrap();
    assert_eq!((original.is_link, &original.content[..]), (true, &b"theirs"[..]));
    assert!(matches!(sample.checkpoint, EarlierFile::Empty(entry) if entry.record.write == link("ours")));
}
