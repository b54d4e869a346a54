//! What the engine keeps of a file that isn't its own, and what it gives back.

use quartermaster_mesh_proto::plan::MergeMode;
use rustix::fs::{XattrFlags, getxattr, setxattr};

use super::*;

const UNIT: &str = "[Service]\nUser=old-secret-value\nGroup=common\n";

fn sharing(managed: impl Into<Managed>, content: &str, mode: u32) -> Machine {
    let mut machine = Machine::new();
    fs::write(machine.path("f"), content).unwrap();
    fs::set_permissions(machine.path("f"), fs::Permissions::from_mode(mode)).unwrap();
    machine.declare("forge", vec![machine.file("f", WriteMode::Managed(managed.into()))]);
    machine
}

impl Machine {
    /// Returns the note.
    fn write_secret(&mut self, content: &str) -> Option<String> {
        let rendered = RenderedFile { sensitive: true, ..self.rendered("f", content) };
        let reply = self.writer.write(&self.module_request("forge", &[rendered])).unwrap().remove(0);
        assert_eq!(reply.err, None);
        reply.note
    }

    fn unassign(&mut self) -> RemovalOutcome {
        self.declared.clear();
        self.remove_undeclared().remove(0).unwrap()
    }
}

#[test]
fn old_values_are_encrypted_and_return_after_a_restart() {
    let mut machine = sharing(Format::Ini, UNIT, 0o644);
    for user in ["one", "two"] {
        assert_eq!(machine.write("f", &format!("[Service]\nUser={user}\n")), Ok(Action::Written));
    }
    let database = fs::read(machine.state.path().join("ledger")).unwrap();
    assert!(!database.windows(10).any(|part| part == b"old-secret"));
    assert_eq!(fs::metadata(machine.state.path().join("ledger.key")).unwrap().mode() & 0o777, 0o600);
    let mut machine = machine.restart();
    assert_eq!((machine.unassign(), machine.read("f").as_str()), (RemovalOutcome::Withdrawn, UNIT));
}

#[test]
fn without_the_key_nothing_is_deleted() {
    let mut machine = sharing(Format::Ini, UNIT, 0o644);
    machine.write("f", "[Service]\nUser=new\n").unwrap();
    fs::remove_file(machine.state.path().join("ledger.key")).unwrap();
    let mut machine = machine.restart();
    machine.declared.clear();
    assert_eq!(machine.remove_undeclared(), []);
    assert!(
        machine.read("f").contains("User=new")
            && machine.writer.database().unreadable[0].why.contains("ledger.key")
    );
}

#[test]
fn a_secret_tightens_the_mode_until_it_goes() {
    let (secret, plain) = ("[Service]\nGroup=common\nKey=canary-1\n", "[Service]\nGroup=common\n");
    let mut machine = sharing(Format::Ini, UNIT, 0o644);
    for _ in 0..2 {
        assert!(machine.write_secret(secret).unwrap().starts_with("the file's mode is 0600 instead of 0644"));
    }
    assert_eq!((machine.write("f", plain), machine.mode("f")), (Ok(Action::Written), 0o644));
    machine.write_secret(secret);
    assert_eq!(
        (machine.mode("f"), machine.unassign(), machine.mode("f")),
        (0o600, RemovalOutcome::Withdrawn, 0o644)
    );

    let mut machine = sharing(Format::Ini, UNIT, 0o644);
    machine.write_secret(secret);
    fs::write(machine.path("f"), machine.read("f") + "Copy=u:canary-1\n").unwrap();
    assert_eq!((machine.unassign(), machine.mode("f")), (RemovalOutcome::StillPrivate, 0o600));

    let mut machine = sharing(Format::Ini, UNIT, 0o640);
    assert_eq!((machine.write_secret(secret), machine.mode("f")), (None, 0o640));
}

/// The kernel's form of an ACL with this user, in which the group has no access.
fn acl(user: u32) -> Vec<u8> {
    let entries =
        [(1_u16, 6_u16, u32::MAX), (2, 6, user), (4, 0, u32::MAX), (16, 6, u32::MAX), (32, 0, u32::MAX)];
    let entries = entries.iter().flat_map(|(tag, rights, id)| {
        [&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat()
    });
    2_u32.to_le_bytes().into_iter().chain(entries).collect()
}

#[test]
fn extended_attributes_stay_as_they_are() {
    const ACL: &str = "system.posix_acl_access";
    for (write, has_acl) in [(WriteMode::Owned, true), (block(), true), (block(), false)] {
        let mut machine = sharing(Format::Ini, UNIT, 0o660);
        let path = machine.path("f");
        machine.declare("forge", vec![machine.file("f", write)]);
        let set = |path: &str, name, value: &[u8]| setxattr(path, name, value, XattrFlags::empty());
        if set(&machine.path(""), "system.posix_acl_default", &acl(7))
            .and_then(|()| set(&path, "user.origin", b"pkg"))
            .is_err()
        {
            quartermaster_test_support::require::skip("needs ACLs and extended attributes");
        }
        if has_acl {
            set(&path, ACL, &acl(65_534)).unwrap();
        }
        let read = || {
            [ACL, "user.origin"].map(|name| {
                let mut value = [0; 99];
                getxattr(&path, name, &mut value).map(|length| value[..length].to_vec())
            })
        };
        let before = read();
        assert_eq!(
            (machine.write("f", "x\n"), read(), machine.mode("f")),
            (Ok(Action::Written), before.clone(), 0o660)
        );
        machine.arrive(
            "forge",
            2,
            super::rollbacks::because(quartermaster_mesh_proto::transition::ChangeCause::Restore),
        );
        if machine.unassign() == RemovalOutcome::Withdrawn {
            assert_eq!(read(), before);
        }
    }
}

#[test]
fn another_way_to_merge_starts_from_the_old_file() {
    let (theirs, ours) = ("net:\n  version: 2\n", "net:\n  mode: x\n");
    let mut machine = sharing(Format::Yaml, theirs, 0o644);
    machine.write("f", ours).unwrap();
    assert_eq!(machine.read("f"), ours);
    let by_path = Managed { merge: Some(MergeMode::Path), ..Format::Yaml.into() };
    machine.declare("forge", vec![machine.file("f", WriteMode::Managed(by_path))]);
    machine.write("f", ours).unwrap();
    assert_eq!(machine.read("f"), "net:\n  version: 2\n  mode: x\n");
    machine.unassign();
    assert_eq!(machine.read("f"), theirs);
}

#[test]
fn a_changed_unit_reloads_systemd_first() {
    let mut machine = Machine::new();
    let name = "etc/systemd/system/forge.service.d/a.conf";
    machine.declare("forge", vec![machine.file(name, WriteMode::Owned)]);
    machine.write(name, "[Service]\n").unwrap();
    let reload = OnChange::Command(vec!["systemctl".to_owned(), "daemon-reload".to_owned()]);
    assert_eq!(
        crate::engine::program::merge_and_order_actions(&machine.restart().pending()),
        [reload, restart("forge.service")]
    );
}

#[test]
fn only_copies_of_new_values_keep_a_file_private() {
    for (write, fragment, added, mode) in [
        (block(), "token canary77\n", "token canary77\n", 0o600),
        (block(), "token canary77\n", "token other\n", 0o644),
        (
            WriteMode::Managed(Format::Ini.into()),
            "[Service]\nUrl=pg://u:canary77@h\n",
            "Password=canary77\n",
            0o600,
        ),
        (
            WriteMode::Managed(Format::Ini.into()),
            "[Service]\nKey=canary77\nLevel=common\n",
            "Other=1\n",
            0o644,
        ),
    ] {
        let mut machine = sharing(Format::Ini, UNIT, 0o644);
        machine.declare("forge", vec![machine.file("f", write)]);
        machine.write_secret(&fragment.replace("common", "first"));
        machine.write_secret(fragment);
        fs::write(machine.path("f"), machine.read("f") + added).unwrap();
        machine.unassign();
        assert_eq!(machine.mode("f"), mode, "{fragment}{added}");
    }
}

#[test]
fn a_new_spelling_in_the_template_is_written() {
    let mut machine = sharing(Format::Yaml, "version: 1.10\n", 0o644);
    assert_eq!(machine.write("f", "version: 1.1\n"), Ok(Action::Unchanged));
    assert_eq!(machine.write("f", "version: 1.100\n"), Ok(Action::Written));
    fs::write(machine.path("f"), "version: 1.1\n").unwrap();
    assert_eq!(machine.write("f", "version: 1.100\n"), Ok(Action::Unchanged));
}
