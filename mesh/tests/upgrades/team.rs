//! The stored meshes with their own broker. They open without `init`.

use std::fs::{self, File};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quartermaster_mesh::operator::Site;
use quartermaster_mesh_proto::join::Invitation;
use quartermaster_test_support::broker::free_port;
use quartermaster_test_support::process::KillOnDrop;
use quartermaster_test_support::wait::eventually_blocking;
use quartermaster_test_support::{require, samples};
use redb::Database;
use rustix::process::geteuid;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::sample::{FIFTH, FOURTH, PROGRAM, SEVENTH, SIXTH, THIRD, move_ledger};

const MEMBERS: [&str; 3] = ["web1", "web2", "web3"];

struct Team {
    programs: Vec<KillOnDrop>,
    server: String,
    root: PathBuf,
    _folder: TempDir,
}

impl Team {
    /// Moves the sample to a new folder and a free port, and starts its broker.
    fn open(release: &str, name: &str) -> Self {
        let folder = samples::unpack(release, name);
        let root = fs::canonicalize(&folder).unwrap().join(name);
        let server = format!("127.0.0.1:{}", free_port());
        let mut team = Self { programs: Vec::new(), server, root, _folder: folder };

        for file in ["keys/nats.conf", "keys/site.json", "keys/service.json", "serve/service.json"] {
            fs::write(team.root.join(file), team.moved(&team.read(file))).unwrap();
        }
        for machine in fs::read_dir(team.root.join("machines")).unwrap() {
            let ledger = Database::open(machine.unwrap().path().join("engine/ledger")).unwrap();
            let transaction = ledger.begin_write().unwrap();
            move_ledger(&transaction, |text| team.moved(text));
            transaction.commit().unwrap();
        }

        let mut broker = Command::new(require::nats_server());
        broker.arg("-c").arg(team.root.join("keys/nats.conf")).stderr(Stdio::null());
        team.programs.push(KillOnDrop(broker.spawn().unwrap()));
        eventually_blocking("the broker listens", || TcpStream::connect(&team.server).is_ok());
        team
    }

    fn moved(&self, text: &str) -> String {
        text.replace("/tmp/qm-sample", self.root.parent().unwrap().to_str().unwrap())
            .replace("127.0.0.1:4222", &self.server)
    }

    /// Gives the stored invitation this broker's address, which its signature doesn't cover, and no end.
    fn move_invitation(&self, file: &str) {
        let stored = URL_SAFE_NO_PAD.decode(self.read(file).trim()).unwrap();
        let mut token: Value =
            serde_json::from_str(&self.moved(&String::from_utf8(stored).unwrap())).unwrap();
        let controller = Site::open(&self.root.join("keys")).unwrap().signer().unwrap();

        // Signatures are deterministic, so this shows that only the date can make the stored one invalid.
        let mut invitation: Invitation = serde_json::from_value(token["invitation"].take()).unwrap();
        assert_eq!(
            controller.sign(0, "invite", &serde_json::to_vec(&invitation).unwrap()),
            token["signature"]
        );

        invitation.expires = 9_000_000_000;
        token["signature"] = controller.sign(0, "invite", &serde_json::to_vec(&invitation).unwrap()).into();
        token["invitation"] = json!(invitation);
        fs::write(self.root.join(file), URL_SAFE_NO_PAD.encode(token.to_string())).unwrap();
    }

    /// Joins a new machine with its stored invitation, and starts it.
    fn join(&mut self, machine: &str) {
        let invitation = format!("invitation-{machine}");
        self.move_invitation(&invitation);

        let mut join = self.command(&format!("join --dir machines/{machine} --timeout 1m"));
        let joined = join.stdin(File::open(self.root.join(invitation)).unwrap()).output().unwrap();
        assert!(joined.status.success(), "{joined:?}");
        self.boot(machine);
    }

    /// The content of a file; empty if it doesn't exist.
    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.root.join(path)).unwrap_or_default()
    }

    fn file(&self, machine: &str, name: &str) -> String {
        self.read(&format!("machines/{machine}/root/etc/{name}"))
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(PROGRAM);
        command.args(line.split(' ')).current_dir(&self.root).stdin(Stdio::null());
        command.env_clear().env("QM_MESH_SITE", "keys");
        command
    }

    fn output(&self, line: &str) -> Vec<u8> {
        let output = self.command(line).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        output.stdout
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_slice(&self.output(&format!("{line} --json"))).unwrap()
    }

    fn start(&mut self, line: &str) {
        self.programs.push(KillOnDrop(self.command(line).spawn().unwrap()));
    }

    /// In another folder it counts as another vault, so it stands by until the stored lease has expired. It
    /// may answer before it has seen that lease.
    fn start_vault(&mut self) {
        let log = File::create(self.root.join("vault.log")).unwrap();
        self.programs.push(KillOnDrop(self.command("vault").stderr(log).spawn().unwrap()));

        eventually_blocking("the vault takes over", || {
            self.read("vault.log").contains("has become the active vault")
        });
        eventually_blocking("the vault responds", || {
            self.command("vault list").output().unwrap().status.success()
        });
    }

    fn boot(&mut self, machine: &str) {
        self.start_engine(machine);
        self.start_client(machine);
    }

    /// The options that a machine's engine and client have in common.
    fn machine_options(&self, machine: &str) -> String {
        let settings = self.read(&format!("machines/{machine}/mesh.env"));
        let pin = settings.lines().find_map(|line| line.strip_prefix("PIN=")).unwrap();
        format!("--node {machine} --socket {machine}.sock --server {} --pin {pin}", self.server)
    }

    fn start_engine(&mut self, machine: &str) {
        let (folder, common) = (format!("machines/{machine}"), self.machine_options(machine));

        let files = self.root.join(&folder).join("root");
        fs::create_dir_all(&files).unwrap();
        let mut engine = self
            .command(&format!("engine {common} --state-dir {folder}/engine --creds {folder}/engine.creds"));
        engine.arg("--root").arg(&files).arg("--prefix").arg(&files);
        engine.arg("--client").arg(geteuid().as_raw().to_string());
        if self.root.join("commands").exists() {
            engine.arg("--commands").arg(self.root.join("commands"));
        }
        if self.root.join(&folder).join("bin/systemctl").exists() {
            engine = self.with_stored_systemctl(&folder, &engine);
        }
        self.programs.push(KillOnDrop(engine.spawn().unwrap()));
    }

    /// Runs a command in a mount namespace that seems to have systemd, with the sample's script as `systemctl`.
    fn with_stored_systemctl(&self, folder: &str, inner: &Command) -> Command {
        let script = format!("{folder}/bin/systemctl");
        fs::write(self.root.join(&script), self.moved(&self.read(&script))).unwrap();

        let setup = r#"mount -t tmpfs none /run && mkdir -p /run/systemd/system && PATH=$0:$PATH exec "$@""#;
        let mut command = Command::new("unshare");
        command.args(["-m", "sh", "-c", setup]).arg(self.root.join(folder).join("bin"));
        command.arg(inner.get_program()).args(inner.get_args()).current_dir(&self.root);
        command
    }

    fn start_client(&mut self, machine: &str) {
        let (folder, common) = (format!("machines/{machine}"), self.machine_options(machine));
        self.start(&format!(
            "node {common} --allow-root --state-dir {folder}/client --creds {folder}/provisioner-broker"
        ));
    }

    /// Compares these members of each row with what the release printed.
    fn assert_as_seen(&self, command: &str, members: &[&str]) {
        let rows = |output: Value| -> Vec<Vec<Value>> {
            let rows = output.as_array().cloned().unwrap_or_else(|| vec![output]);
            rows.iter()
                .map(|row| members.iter().map(|name| row.get(name).unwrap().clone()).collect())
                .collect()
        };

        let seen = self.read(&format!("seen/{}.json", command.replace(' ', "-")));
        assert_eq!(rows(self.json(command)), rows(serde_json::from_str(&seen).unwrap()), "{command}");
    }

    fn wait_for_title(&self, machine: &str, title: &str) {
        let expected = format!("{title} test-key welcome\nserver a.example.net\nserver b.example.net\n");
        eventually_blocking(&format!("{machine} has the title {title}"), || {
            self.file(machine, "app.conf") == expected
        });
    }
}

#[test]
fn mesh_of_0_2_is_kept_and_continues() {
    let mut team = Team::open(THIRD, "team");
    check_declaration_members_and_secrets(&mut team);
    check_earlier_engine(&team);
    check_machines_rollout_and_invitation(&mut team);
}

#[test]
fn mesh_of_0_3_is_kept_and_continues() {
    check_mesh(FOURTH);
}

#[test]
fn mesh_of_0_4_is_kept_and_continues_slow() {
    check_mesh(FIFTH);
}

#[test]
fn mesh_of_0_5_is_kept_and_continues_slow() {
    check_mesh(SIXTH);
}

#[test]
fn mesh_of_0_6_is_kept_and_continues_slow() {
    check_mesh(SEVENTH);
}

fn check_mesh(release: &str) {
    let mut team = Team::open(release, "team");
    check_declaration_members_and_secrets(&mut team);

    let shown = team.json("diff site --prune --exit-code");
    assert_eq!([&shown["changes"], &shown["files"]], [&json!([]); 2]);

    check_machines_rollout_and_invitation(&mut team);
}

#[test]
fn originals_types_and_emptied_secret_are_kept() {
    check_originals(FOURTH);
}

#[test]
fn originals_of_0_4_are_kept_slow() {
    check_originals(FIFTH);
}

#[test]
fn originals_of_0_5_are_kept_slow() {
    check_originals(SIXTH);
}

#[test]
fn originals_of_0_6_are_kept_slow() {
    check_originals(SEVENTH);
}

fn check_originals(release: &str) {
    // One of the originals belongs to another user.
    require::root();
    let mut team = Team::open(release, "originals");
    let etc = team.root.join("machines/web1/root/etc");
    std::os::unix::fs::chown(etc.join("small.conf"), Some(1), Some(2)).unwrap();
    fs::remove_file(etc.join("typed.conf")).unwrap();

    team.start("serve --site serve --state-dir serve/state");
    team.start_vault();
    team.boot("web1");
    eventually_blocking("the files are the same", || listing(&etc) == team.read("seen/after.txt"));

    team.output("vault undo own/typed/emptied");
    eventually_blocking("the secret returns", || {
        team.file("web1", "typed.conf").contains("key=test-prod emptied=test-kept.")
    });

    team.output("unassign @prod web --restore");
    team.output("unassign @prod typed --restore");
    eventually_blocking("the originals return", || listing(&etc) == team.read("seen/before.txt"));
}

#[test]
fn kept_original_and_staged_deletion_continue() {
    let mut team = Team::open("next", "records");
    team.start("serve --site serve --state-dir serve/state");
    team.start_vault();
    team.boot("web1");

    team.output("unassign web1 web --restore");
    eventually_blocking("the original returns", || team.file("web1", "main") == "packaged\n");

    assert!(String::from_utf8(team.output("vault list")).unwrap().contains("own/app/key/@prod"));
    team.output("rollout resume app");
    eventually_blocking("the deletion arrives", || team.file("web1", "key") == "test-shared");
}

#[test]
fn default_rollout_edit_and_previous_secret_are_kept() {
    let mut team = Team::open("next", "defaults");
    let fields = ["id", "state", "default_policy", "max_parallel", "machines", "unchecked"];
    team.assert_as_seen("rollout status app", &fields);

    // An edit is saved under the path that the file had when the sample was made.
    let path = "/tmp/qm-sample/defaults/machines/web1/root/etc/motd";
    let edit = team.output(&format!("engine overwritten {path} --state-dir machines/web1/engine"));
    assert_eq!(edit, b"edited\n");

    team.start("serve --site serve --state-dir serve/state");
    team.start_vault();
    team.boot("web1");
    team.assert_as_seen("vault list", &["name", "version"]);
    eventually_blocking("status reports the rollback", || {
        let status = team.command("status --json").output().unwrap().stdout;
        serde_json::from_slice::<Value>(&status)
            .is_ok_and(|status| status["rolled_back_secrets"] == json!(["own/key/key"]))
    });

    // The first undo accepts the rollback.
    team.output("vault undo own/key/key --now");
    assert_eq!(team.file("web1", "key"), "test-second");
    team.output("vault undo own/key/key --now");
    eventually_blocking("the previous value returns", || team.file("web1", "key") == "test-first");

    team.output("unassign web1 motd");
    eventually_blocking("the declared file is deleted", || team.file("web1", "motd").is_empty());
    assert_eq!(team.file("web1", "left"), "second");
}

#[test]
fn staged_secrets_of_0_4_continue_slow() {
    check_staged_secrets(FIFTH);
}

#[test]
fn staged_secrets_of_0_5_continue_slow() {
    check_staged_secrets(SIXTH);
}

#[test]
fn staged_secrets_of_0_6_continue_slow() {
    check_staged_secrets(SEVENTH);
}

fn check_staged_secrets(release: &str) {
    // The original belongs to another user.
    require::root();
    let mut team = Team::open(release, "staged");
    team.start("serve --site serve --state-dir serve/state");
    team.start_vault();
    team.boot("web1");
    team.boot("web2");
    let both_have = |name, text| team.file("web1", name) == text && team.file("web2", name) == text;

    team.output("rollout resume deleted");
    team.output("rollout undo changed");
    team.output("unassign web1 gone --restore");

    eventually_blocking("the deletion arrives", || both_have("deleted.key", "test-shared"));
    eventually_blocking("the staged value is taken back", || both_have("changed.key", "test-old"));
    eventually_blocking("the original returns", || {
        listing(&team.root.join("machines/web1/root/etc")).contains(&team.read("seen/before.txt"))
    });
}

#[test]
fn unfinished_change_of_0_5_is_undone_and_repeated_slow() {
    check_unfinished_change(SIXTH, ".third.qm-03ec430a.old");
}

#[test]
fn unfinished_change_of_0_6_is_undone_and_repeated_slow() {
    check_unfinished_change(SEVENTH, ".third.qm-9f68d3fc.old");
}

fn check_unfinished_change(release: &str, backup: &str) {
    // The original belongs to another user.
    require::root();
    let mut team = Team::open(release, "unfinished");
    let etc = team.root.join("machines/web1/root/etc");
    for file in ["third", backup] {
        std::os::unix::fs::chown(etc.join(file), Some(1), Some(2)).unwrap();
    }
    assert_eq!(listing(&etc), team.read("seen/killed.txt"));

    // Without its client, the engine can only undo the change.
    team.start("serve --site serve --state-dir serve/state");
    team.start_engine("web1");
    eventually_blocking("the change is undone", || listing(&etc) == team.read("seen/old.txt"));

    team.start_vault();
    team.start_client("web1");
    eventually_blocking("the change is made, and leaves no backup", || {
        let is_new = |name: &&str| team.file("web1", name).trim_end().ends_with("new");
        ["first", "folder/second", "third", "last", "key"].iter().all(is_new)
            && listing(&etc).lines().count() == 6
    });

    fs::write(team.root.join("secret"), "bad").unwrap();
    let mut set = team.command("vault set own/checked/key --wait");
    let set = set.stdin(File::open(team.root.join("secret")).unwrap()).output().unwrap();
    assert!(!set.status.success() && format!("{set:?}").contains("check-key"), "{set:?}");
    assert_eq!(team.file("web1", "checked"), "test-old");

    team.output("unassign web1 tls --restore");
    team.output("unassign web1 checked --restore");
    eventually_blocking("the original returns", || listing(&etc) == team.read("seen/before.txt"));
}

#[test]
fn restore_of_0_5_is_remembered() {
    check_restore(SIXTH);
}

#[test]
fn restore_of_0_6_is_remembered_slow() {
    check_restore(SEVENTH);
}

fn check_restore(release: &str) {
    const NEW: [&str; 2] = ["new test-new\n", "new\n"];
    let mut team = Team::open(release, "restored");
    team.start("serve --site serve --state-dir serve/state");
    team.start_vault();
    team.join("web2");

    // The new machine never had anything newer, so it gets the backup's module that has no secret.
    eventually_blocking("the new machine gets a file", || team.file("web2", "motd") == "old\n");
    let status = |team: &Team| String::from_utf8(team.command("status").output().unwrap().stdout).unwrap();
    eventually_blocking("the status has both problems", || {
        let status = status(&team);
        status.contains("the vault withholds secrets")
            && status.contains("a restored backup lacks newer secrets")
    });

    // Setting only the secret would give the new machine the newer secret with the value from the backup.
    fs::write(team.root.join("secret"), "test-new").unwrap();
    let refusal = |team: &Team| {
        let mut set = team.command("vault set own/app/password");
        let set = set.stdin(File::open(team.root.join("secret")).unwrap()).output().unwrap();
        let text = format!("{set:?}");
        assert!(
            !set.status.success() && text.contains("a restore from a backup has lost the newer values"),
            "{text}"
        );
        text
    };

    // The only machine with the newer values is still offline.
    refusal(&team);

    team.boot("web1");
    eventually_blocking("web1 reports both modules", || {
        let findings = team.json("status")["findings"].as_array().unwrap().clone();
        let is_kept = |found: &&Value| {
            found["machines"].as_array().unwrap().contains(&json!("web1"))
                && found["remedy"].as_str().unwrap().contains("apply DIR --now")
        };
        findings.iter().filter(is_kept).count() == 2
    });
    assert!(refusal(&team).contains("reported by web[1-2]"));

    let files = |machine| ["app", "motd"].map(|name| team.file(machine, name));
    assert_eq!(files("web1"), NEW);
    assert_eq!(files("web2"), ["", "old\n"]);

    team.output("apply site --now --wait --secret own/app/password=secret");
    assert_eq!([files("web1"), files("web2")], [NEW; 2]);
}

#[test]
fn linked_rollouts_are_undone_together_slow() {
    require::root();
    let mut team = Team::open(SEVENTH, "linked");
    team.assert_as_seen("rollout status first", &["id", "state", "linked"]);
    team.assert_as_seen("rollout status second", &["id", "state", "linked"]);

    let starts = |team: &Team| {
        ["web1", "web2"].map(|name| team.read(&format!("machines/{name}/starts")).lines().count())
    };
    let files =
        |team: &Team, machine| ["first", "second"].map(|name| team.file(machine, name).trim().to_owned());
    let stored_runs = team.read("seen/report.json");
    team.start("serve --site serve --state-dir serve/state");
    team.boot("web1");
    team.boot("web2");

    // A new report shows that the engine has processed the module.
    eventually_blocking("all modules are applied again", || {
        let reports = team.json("report");
        reports.as_array().unwrap().iter().all(|report| {
            report["state"] == "applied" && !stored_runs.contains(report["run"].as_str().unwrap())
        })
    });
    assert_eq!([files(&team, "web1"), files(&team, "web2")], [["new"; 2], ["old"; 2]]);
    assert_eq!(starts(&team), [5, 3]);

    team.output("rollout undo first");
    eventually_blocking("both modules are rolled back", || files(&team, "web1") == ["old"; 2]);
}

/// Path, mode, owner, group and digest of each file.
fn listing(etc: &Path) -> String {
    let script = r#"for f in $(find . -type f -printf '%P\n' | LC_ALL=C sort); do
        echo "./etc/$(stat -c '%n %a %u %g' $f) $(sha256sum $f | cut -c1-16)"
    done"#;
    let output = Command::new("sh").args(["-c", script]).current_dir(etc).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

fn check_declaration_members_and_secrets(team: &mut Team) {
    team.assert_as_seen("group list", &["group", "priority", "machines", "modules"]);
    team.assert_as_seen("machine list", &["node", "state", "groups", "key", "ephemeral"]);
    team.assert_as_seen("config list", &["target", "module", "key", "value"]);
    team.assert_as_seen("rollout status", &["id", "module", "state", "max_parallel", "failures"]);

    team.start_vault();
    team.assert_as_seen("vault list", &["name", "version"]);
    team.assert_as_seen("vault keys", &["account", "key"]);
    assert_eq!(team.json("diff seen/export --prune")["changes"], json!([]));
}

fn check_earlier_engine(team: &Team) {
    // The original folder doesn't name its Jinja rules, so the stored ones stay.
    let shown = team.json("diff site --prune --exit-code");
    assert_eq!(shown["changes"], json!([]));
    assert!(shown["warnings"].to_string().contains("the earlier Jinja engine"), "{shown}");
    assert_eq!(shown["files"], json!([]));
}

fn check_machines_rollout_and_invitation(team: &mut Team) {
    team.start("serve --site serve --state-dir serve/state");

    for machine in MEMBERS {
        fs::remove_file(team.root.join(format!("machines/{machine}/root/etc/app.conf"))).unwrap();
        team.boot(machine);
    }
    for (machine, title) in MEMBERS.into_iter().zip(["own", "second", "first"]) {
        team.wait_for_title(machine, title);
    }

    team.output("rollout resume app");
    team.wait_for_title("web3", "second");

    team.join("web5");
    team.wait_for_title("web5", "second");
    assert_eq!(team.json("machine list")[3]["state"], "removed");

    assert!(team.file("web1", "my.cnf").contains("test#password"));
    team.output("unassign web1 db");
    for name in ["my.cnf", "db.yaml"] {
        let before = team.read(&format!("seen/etc-before/{name}"));
        eventually_blocking("the old values return", || team.file("web1", name) == before);
    }
}
