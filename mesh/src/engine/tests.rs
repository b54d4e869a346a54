mod attributes;
mod links;
mod paths;
mod pending;
mod removals;
mod rollbacks;
mod shared;
mod whole;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::sync::Arc;

use quartermaster_mesh_proto::engine_socket::{FileCode, RenderedFile, RequestCode, Write};
use quartermaster_mesh_proto::plan::{Attributes, Digest, Format, Managed, Mode, OnChange, WriteMode};
use quartermaster_mesh_proto::report::Action;
use quartermaster_mesh_proto::transition::Arrival;

use super::database::DatabaseStore;
use super::disk::{Accounts, FileAttributes, FilePath, Roots};
use super::module_plan::{DeclaredAttributes, DeclaredFile, EnginePlan, EnginePlans};
use super::removal::RemovalOutcome;
use super::writer::{FileWriter, ModuleRequest, digest};

/// A writer with temporary directories for files and database, and plans.
struct Machine {
    root: tempfile::TempDir,
    state: tempfile::TempDir,
    writer: FileWriter,
    declared: BTreeMap<String, Arc<EnginePlan>>,
    arrivals: BTreeMap<String, Arrival>,
}

fn open(root: &tempfile::TempDir, state: &tempfile::TempDir) -> FileWriter {
    let store = DatabaseStore::open(&state.path().join("ledger")).unwrap();
    let mut roots = Roots::default();
    roots.add(fs::canonicalize(root.path()).unwrap().to_str().unwrap()).unwrap();
    FileWriter::new(store, roots, Accounts::default())
}

impl Machine {
    fn new() -> Self {
        let (root, state) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let writer = open(&root, &state);
        Self { root, state, writer, declared: BTreeMap::new(), arrivals: BTreeMap::new() }
    }

    fn restart(self) -> Self {
        let Self { root, state, writer, declared, arrivals } = self;
        drop(writer);
        let mut writer = open(&root, &state);
        assert!(writer.undo_all_unfinished());
        Self { root, state, writer, declared, arrivals }
    }

    fn path(&self, rest: &str) -> String {
        fs::canonicalize(self.root.path()).unwrap().join(rest).to_str().unwrap().to_owned()
    }

    fn file(&self, rest: &str, write: WriteMode) -> DeclaredFile {
        DeclaredFile {
            path: FilePath::parse(&self.path(rest)).unwrap(),
            write,
            attributes: Attributes::default(),
            on_change: Some(restart("forge.service")),
            is_secret: false,
            validate: Vec::new(),
        }
    }

    fn declare(&mut self, module: &str, files: Vec<DeclaredFile>) {
        let plan = EnginePlan { files: Some(files), ..plan_of(module, "p", 1) };
        self.declared.insert(module.to_owned(), Arc::new(plan));
    }

    fn plans(&self) -> EnginePlans {
        let mut plans = EnginePlans::new(self.declared.clone());
        plans.arrivals.clone_from(&self.arrivals);
        plans
    }

    fn module_request(&self, module: &str, rendered: &[RenderedFile]) -> ModuleRequest {
        ModuleRequest::new(Arc::new(self.plans()), self.declared[module].clone(), rendered.to_vec())
    }

    fn request(
        &mut self,
        module: &str,
        rendered: &[RenderedFile],
    ) -> Vec<(String, Result<Action, FileCode>)> {
        let replies = self.writer.write(&self.module_request(module, rendered)).unwrap();
        let short = |path: &str| path.rsplit('/').next().unwrap().to_owned();
        replies
            .into_iter()
            .map(|reply| (short(&reply.path), reply.action.ok_or_else(|| reply.err.unwrap().code)))
            .collect()
    }

    fn write(&mut self, rest: &str, content: &str) -> Result<Action, FileCode> {
        let rendered = self.rendered(rest, content);
        self.request("forge", &[rendered]).remove(0).1
    }

    fn rendered(&self, rest: &str, content: &str) -> RenderedFile {
        RenderedFile {
            path: self.path(rest),
            content: content.as_bytes().to_vec(),
            sha256: digest(content.as_bytes()),
            sensitive: false,
            secrets: Vec::new(),
        }
    }

    fn read(&self, rest: &str) -> String {
        fs::read_to_string(self.path(rest)).unwrap()
    }

    fn mode(&self, rest: &str) -> u32 {
        fs::metadata(self.path(rest)).unwrap().permissions().mode() & 0o7777
    }

    fn pending(&mut self) -> Vec<OnChange> {
        let pending = self.writer.database().pending_of("forge");
        self.writer.complete(pending.clone()).unwrap();
        pending.into_iter().map(|pending| pending.action).collect()
    }

    fn names(&self) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(self.root.path())
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    fn remove_undeclared(&mut self) -> Vec<Result<RemovalOutcome, FileCode>> {
        let plans = self.plans();
        self.writer.drop_notifications(&plans).unwrap();
        for module in self.writer.files_to_remove_without_request(&plans).keys() {
            self.writer.write(&ModuleRequest::removal(Arc::new(plans.clone()), module)).unwrap();
        }
        for module in self.declared.clone().keys() {
            self.request(module, &[]);
        }

        let removed = std::mem::take(&mut self.writer.removed);
        removed.into_iter().map(|removed| removed.result.map_err(|error| error.code)).collect()
    }
}

fn restart(unit: &str) -> OnChange {
    OnChange::Restart { unit: unit.to_owned(), start: false }
}

fn block() -> WriteMode {
    WriteMode::Managed(Managed { comment: Some("#".to_owned()), ..Format::Block.into() })
}

fn mode(text: &str) -> Attributes {
    Attributes { mode: Mode::parse(text), ..Attributes::default() }
}

fn owner(user: u32) -> Attributes {
    Attributes { owner: Some(user.to_string()), ..Attributes::default() }
}

fn plan_of(module: &str, text: &str, revision: u64) -> EnginePlan {
    EnginePlan {
        module: module.to_owned(),
        digest: Digest::of(text.as_bytes()),
        revision,
        files: None,
        check: vec![],
        exists: true,
    }
}

#[test]
fn an_owned_file_is_written_kept_and_put_back() {
    let mut machine = Machine::new();
    machine.declare("forge", vec![machine.file("etc/app.ini", WriteMode::Owned)]);
    assert_eq!(machine.write("etc/app.ini", "one"), Ok(Action::Written));
    assert_eq!((machine.read("etc/app.ini").as_str(), machine.mode("etc/app.ini")), ("one", 0o644));
    assert_eq!(machine.mode("etc"), 0o755, "whoever may read the file gets there");
    assert_eq!(machine.pending(), [restart("forge.service")]);

    let before = fs::metadata(machine.path("etc/app.ini")).unwrap();
    let database = fs::metadata(machine.state.path().join("ledger")).unwrap();
    for _ in 0..20 {
        assert_eq!(machine.write("etc/app.ini", "one"), Ok(Action::Unchanged));
    }
    let after = fs::metadata(machine.path("etc/app.ini")).unwrap();
    assert_eq!((before.ino(), before.mtime_nsec()), (after.ino(), after.mtime_nsec()));
    let database_after = fs::metadata(machine.state.path().join("ledger")).unwrap();
    assert_eq!(
        database.modified().unwrap(),
        database_after.modified().unwrap(),
        "nothing is written down either"
    );
    assert_eq!(machine.pending(), []);

    fs::write(machine.path("etc/app.ini"), "edited").unwrap();
    assert_eq!(machine.write("etc/app.ini", "one"), Ok(Action::Restored));
    assert_eq!(machine.pending(), [restart("forge.service")]);
    fs::remove_file(machine.path("etc/app.ini")).unwrap();
    assert_eq!(machine.write("etc/app.ini", "one"), Ok(Action::Restored));
    assert_eq!(machine.write("etc/app.ini", "two"), Ok(Action::Written));
    assert_eq!(machine.read("etc/app.ini"), "two");
}

#[test]
fn a_mode_is_kept_or_as_declared_and_never_wider() {
    for mode in [0o440, 0o600, 0o2755] {
        let mut machine = Machine::new();
        machine.declare("forge", vec![machine.file("x", WriteMode::Owned)]);
        fs::write(machine.path("x"), "theirs").unwrap();
        fs::set_permissions(machine.path("x"), fs::Permissions::from_mode(mode)).unwrap();
        machine.write("x", &format!("{mode}")).unwrap();
        assert_eq!(machine.mode("x"), mode, "an existing file keeps its own");
        fs::remove_file(machine.path("x")).unwrap();
        assert_eq!(machine.write("x", &format!("{mode}")), Ok(Action::Restored));
        assert_eq!(machine.mode("x"), mode, "also when it comes back");
    }

    let mut machine = Machine::new();
    let declared = DeclaredFile { attributes: mode("0640"), ..machine.file("x", WriteMode::Owned) };
    machine.declare("forge", vec![declared]);
    assert_eq!(machine.write("x", "a"), Ok(Action::Written));
    assert_eq!(machine.mode("x"), 0o640);
    fs::set_permissions(machine.path("x"), fs::Permissions::from_mode(0o644)).unwrap();
    assert_eq!(machine.write("x", "a"), Ok(Action::Restored));
    assert_eq!(machine.mode("x"), 0o640);
}

#[test]
fn set_id_bits_stay_with_the_owner_they_were_given_to() {
    let had = Some(FileAttributes { user: 1, group: 2, mode: 0o6755 });
    let asked = |user, group| DeclaredAttributes { user, group, mode: None };
    assert_eq!(asked(Some(1), None).resolve(had, None, (0, 0)).mode, 0o6755);
    for other in [asked(Some(3), None), asked(None, Some(3)), asked(Some(3), Some(3))] {
        assert_eq!(other.resolve(had, None, (0, 0)).mode, 0o755);
        assert_eq!(other.resolve(None, had, (0, 0)).mode, 0o755, "also when it comes back");
    }
}

#[test]
fn a_managed_file_of_another_account_is_refused() {
    let mut machine = Machine::new();
    let me = rustix::process::geteuid().as_raw();
    let theirs = DeclaredFile { attributes: owner(me + 1), ..machine.file("conf", block()) };
    machine.declare("forge", vec![theirs]);
    fs::write(machine.path("conf"), "a secret that was moved here\n").unwrap();
    assert_eq!(machine.write("conf", "x\n"), Err(FileCode::PathRefused));
    assert_eq!(machine.read("conf"), "a secret that was moved here\n");
    let ours = DeclaredFile { attributes: owner(me), ..machine.file("conf", block()) };
    machine.declare("forge", vec![ours]);
    assert_eq!(machine.write("conf", "x\n"), Ok(Action::Written));
}

#[test]
fn a_sensitive_file_is_private_and_never_declared_open() {
    let mut machine = Machine::new();
    let open = DeclaredFile { attributes: mode("0644"), ..machine.file("open", WriteMode::Owned) };
    let secret = DeclaredFile { is_secret: true, ..machine.file("deep/secret", WriteMode::Owned) };
    machine.declare("forge", vec![open, secret, machine.file("ordinary", WriteMode::Owned)]);
    let sensitive =
        |rest: &str, machine: &Machine| RenderedFile { sensitive: true, ..machine.rendered(rest, "pw") };
    let rendered = sensitive("open", &machine);
    assert_eq!(machine.request("forge", &[rendered])[0].1, Err(FileCode::NotDeclared));
    let rendered = sensitive("ordinary", &machine);
    assert_eq!(machine.request("forge", &[rendered])[0].1, Ok(Action::Written));
    assert_eq!(machine.mode("ordinary"), 0o600);
    assert_eq!(machine.write("deep/secret", "pw"), Ok(Action::Written));
    assert_eq!((machine.mode("deep/secret"), machine.mode("deep")), (0o600, 0o755));
}

#[test]
fn a_managed_file_keeps_the_rest() {
    let mut machine = Machine::new();
    machine.declare("forge", vec![machine.file("site.toml", WriteMode::Managed(Format::Toml.into()))]);
    fs::write(machine.path("site.toml"), "# mine\na = 1\n").unwrap();
    assert_eq!(machine.write("site.toml", "b = 1\nc = 1\n"), Ok(Action::Written));
    assert_eq!(machine.read("site.toml"), "# mine\na = 1\nb = 1\nc = 1\n");
    assert_eq!(machine.write("site.toml", "b = 1\nc = 1\n"), Ok(Action::Unchanged));
    fs::write(machine.path("site.toml"), "# mine\na = 2\nb = 5\nc = 1\n").unwrap();
    assert_eq!(machine.write("site.toml", "b = 1\nc = 1\n"), Ok(Action::Restored));
    let mut machine = machine.restart();
    assert_eq!(machine.write("site.toml", "b = 1\n"), Ok(Action::Written));
    assert_eq!(
        machine.read("site.toml"),
        "# mine\na = 2\nb = 1\n",
        "a key that left the part leaves the file"
    );
    fs::write(machine.path("site.toml"), "a = = 2\n").unwrap();
    assert_eq!(machine.write("site.toml", "b = 1\n"), Err(FileCode::ManagedDamaged));
    assert_eq!(machine.read("site.toml"), "a = = 2\n");
    fs::hard_link(machine.path("site.toml"), machine.path("other")).unwrap();
    assert_eq!(machine.write("site.toml", "b = 1\n"), Err(FileCode::PathRefused));
}

#[test]
fn only_what_is_declared_is_written() {
    let mut machine = Machine::new();
    machine.declare("forge", vec![machine.file("x", WriteMode::Owned)]);
    machine.declare("alpha", vec![machine.file("x", WriteMode::Owned), machine.file("y", WriteMode::Owned)]);
    assert_eq!(machine.write("z", ""), Err(FileCode::NotDeclared));
    assert_eq!(machine.write("y", ""), Err(FileCode::NotDeclared));
    assert_eq!(machine.write("x", ""), Err(FileCode::PathTaken));
    assert_eq!(machine.write("../x", ""), Err(FileCode::PathRefused));
    let rendered = RenderedFile { sha256: digest(b"other"), ..machine.rendered("x", "content") };
    assert_eq!(machine.request("forge", &[rendered])[0].1, Err(FileCode::HashMismatch));
    let nobody = DeclaredFile {
        attributes: Attributes { owner: Some("nobody-here".to_owned()), ..Attributes::default() },
        ..machine.file("n", WriteMode::Owned)
    };
    machine.declare("forge", vec![nobody]);
    assert_eq!(machine.write("n", ""), Err(FileCode::NoSuchUser));
    let outside = DeclaredFile {
        path: FilePath::parse("/etc/outside").unwrap(),
        ..machine.file("o", WriteMode::Owned)
    };
    machine.declare("forge", vec![outside]);
    let rendered = RenderedFile { path: "/etc/outside".to_owned(), ..machine.rendered("o", "") };
    assert_eq!(machine.request("forge", &[rendered])[0].1, Err(FileCode::PathRefused));
    assert_eq!(machine.names(), [""; 0]);
}

#[test]
fn new_content_is_placed_together_and_old_content_is_put_back_alone() {
    let mut machine = Machine::new();
    let files = ["old", "new", "bad"].map(|rest| machine.file(rest, WriteMode::Owned));
    machine.declare("forge", files.to_vec());
    machine.write("old", "old").unwrap();
    let _ = machine.pending();
    fs::write(machine.path("old"), "edited").unwrap();
    symlink("/etc/passwd", machine.path("bad")).unwrap();
    let request = ["old", "new", "bad"].map(|rest| machine.rendered(rest, rest));
    let expected = [
        ("old".to_owned(), Ok(Action::Restored)),
        ("new".to_owned(), Err(FileCode::Io)),
        ("bad".to_owned(), Err(FileCode::PathRefused)),
    ];
    assert_eq!(machine.request("forge", &request), expected);
    assert_eq!(machine.read("old"), "old");
    assert_eq!(machine.names(), ["bad", "old"], "nothing is left beside them");
}

#[test]
fn what_is_no_longer_declared_goes() {
    let mut machine = Machine::new();
    let files = vec![
        machine.file("made/deep/owned", WriteMode::Owned),
        machine.file("seed", WriteMode::Seed),
        machine.file("edited", WriteMode::Seed),
        machine.file("block", block()),
        machine.file("made/block", block()),
    ];
    fs::write(machine.path("block"), "theirs\n").unwrap();
    machine.declare("forge", files);
    for rest in ["made/deep/owned", "seed", "edited", "block", "made/block"] {
        machine.write(rest, "content\n").unwrap();
    }
    fs::write(machine.path("edited"), "mine now").unwrap();
    assert!(machine.remove_undeclared().is_empty(), "what is declared stays");
    machine.declare("forge", Vec::new());
    let taken = machine.remove_undeclared();
    assert_eq!(taken.iter().filter(|done| **done == Ok(RemovalOutcome::Removed)).count(), 3);
    assert!(taken.contains(&Ok(RemovalOutcome::Withdrawn)) && taken.contains(&Ok(RemovalOutcome::Left)));
    assert_eq!(machine.names(), ["block", "edited"]);
    assert_eq!((machine.read("block").as_str(), machine.read("edited").as_str()), ("theirs\n", "mine now"));
    assert_eq!(machine.writer.database().files().count(), 0);
    assert_eq!(machine.writer.database().directories().count(), 0);
}

#[test]
fn a_directory_of_ours_with_something_of_others_stays() {
    let mut machine = Machine::new();
    machine.declare("forge", vec![machine.file("made/x", WriteMode::Owned)]);
    machine.write("made/x", "x").unwrap();
    fs::write(machine.path("made/theirs"), "").unwrap();
    machine.pending();
    machine.declared.clear();
    assert_eq!(machine.remove_undeclared(), [Ok(RemovalOutcome::Removed)]);
    assert_eq!(machine.pending(), [restart("forge.service")]);
    assert!(fs::exists(machine.path("made/theirs")).unwrap());
}

#[test]
fn a_plan_that_cannot_be_read_takes_nothing_away() {
    let mut machine = Machine::new();
    machine.declare("forge", vec![machine.file("x", WriteMode::Owned)]);
    machine.write("x", "x").unwrap();
    Arc::make_mut(machine.declared.get_mut("forge").unwrap()).files = None;
    assert_eq!(machine.remove_undeclared(), []);
    assert_eq!(machine.read("x"), "x");
}

#[test]
fn a_removal_does_not_follow_what_stands_there_now() {
    let mut machine = Machine::new();
    machine.declare("forge", vec![machine.file("x", WriteMode::Owned)]);
    machine.write("x", "x").unwrap();
    fs::write(machine.path("precious"), "p").unwrap();
    fs::remove_file(machine.path("x")).unwrap();
    symlink("precious", machine.path("x")).unwrap();
    machine.declared.clear();
    assert_eq!(machine.remove_undeclared(), [Err(FileCode::PathRefused)]);
    assert_eq!(machine.read("precious"), "p");
}

#[test]
fn leftovers_of_a_killed_life_are_swept() {
    let mut machine = Machine::new();
    machine.declare("forge", vec![machine.file("x", WriteMode::Owned)]);
    machine.write("x", "x").unwrap();
    fs::write(machine.path(".x.qm-0123abcd"), "half").unwrap();
    let machine = machine.restart();
    assert_eq!(machine.writer.sweep(), 1);
    assert_eq!(machine.names(), ["x"]);
}

#[test]
fn the_first_module_that_declares_a_path_holds_it() {
    let mut machine = Machine::new();
    let (x, y) = (machine.file("x", WriteMode::Owned), machine.file("y", WriteMode::Owned));
    machine.declare("b", vec![y.clone(), x.clone()]);
    machine.declare("a", vec![x.clone()]);
    let held = |machine: &Machine, file: &DeclaredFile| {
        let plans = machine.plans();
        plans.owner(&file.path, None).map(|(owner, file)| (owner.module.clone(), file.path.clone()))
    };
    assert_eq!(held(&machine, &x), Some(("a".to_owned(), x.path.clone())));
    assert_eq!(held(&machine, &y), Some(("b".to_owned(), y.path.clone())));
    machine.declared.remove("a");
    assert_eq!(held(&machine, &x), Some(("b".to_owned(), x.path.clone())));
    machine.declared.remove("b");
    assert_eq!(held(&machine, &x), None);
}

#[test]
fn a_request_stands_where_its_plan_and_revision_say() {
    let plans = |revision| {
        let plan = Arc::new(plan_of("m", "p", revision));
        EnginePlans::new(BTreeMap::from([("m".to_owned(), plan)]))
    };
    let find = |plans: &EnginePlans, module: &str, text: &str, revision| {
        let plan = Digest::of(text.as_bytes());
        let request = Write { module: module.to_owned(), plan, revision, files: Vec::new() };
        plans.find(&request).map(|found| found.revision).map_err(|failure| failure.code)
    };
    let mirror = plans(5);
    assert_eq!(find(&mirror, "m", "p", 5), Ok(5));
    assert_eq!(find(&mirror, "m", "q", 6), Err(RequestCode::Behind));
    assert_eq!(find(&mirror, "m", "p", 6), Err(RequestCode::Behind));
    assert_eq!(find(&mirror, "m", "o", 4), Err(RequestCode::Stale));
    assert_eq!(find(&mirror, "m", "o", 5), Err(RequestCode::Stale));
    assert_eq!(find(&mirror, "n", "p", 5), Err(RequestCode::UnknownModule));
    let directory = plans(0);
    assert_eq!(find(&directory, "m", "p", 99), Ok(0));
    assert_eq!(find(&directory, "m", "q", 1), Err(RequestCode::Behind));
}
