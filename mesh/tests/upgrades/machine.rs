//! The stores of the engine, the client and the vault.

use std::fs;

use quartermaster_mesh::broker::seen::SeenVersions;
use quartermaster_mesh_proto::key;
use quartermaster_test_support::repository;
use redb::TableDefinition;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use serde_json::{Value, json};

use super::sample::{FILES, FIRST, META, OWED, RELEASES, SECOND, Sample};
use crate::support::engine::eventually_blocking;

/// The line of an engine for which nothing is declared.
fn undeclared(sample: &Sample) -> String {
    fs::create_dir(sample.at("declarations")).unwrap();
    format!("{} --declarations declarations", sample.local_engine())
}

#[test]
fn removed_modules_leave_nothing() {
    // What was on the machine before the mesh wrote to it.
    let before = [
        ("etc/hosts", "127.0.0.1 localhost\n"),
        ("etc/web/app.ini", "[local]\nkeep = 1\n"),
        ("etc/web/app.json", "{\n  \"keep\": 1\n}\n"),
        ("etc/web/app.yaml", "keep: 1\n"),
    ];
    for release in RELEASES {
        let sample = Sample::unpack(release);
        let engine = sample.start_engine(&undeclared(&sample));
        eventually_blocking("the removals are listed", || {
            sample.engine_status()["removed"].as_array().unwrap().len() == 11
        });
        let left = sample.files("web1/root");
        let left: Vec<_> = left.iter().map(|(path, text)| (path.as_str(), text.trim_end())).collect();
        assert_eq!(left, before.map(|(path, text)| (path, text.trim_end())), "{release}");
        assert!(!sample.at("web1/root/var").exists(), "{release}");
        drop(engine);
        assert_eq!(sample.format_of("web1/engine/ledger"), Some(8));
    }
}

#[test]
fn engine_keeps_declarations_and_pending_action() {
    for release in RELEASES {
        let mut sample = Sample::unpack(release);
        sample.keep_planned_commands();
        sample.start_broker();
        let stored: Value =
            serde_json::from_str(&sample.moved(&sample.read("seen/engine-status.json"))).unwrap();
        assert_eq!(stored["modules"]["owed"]["owed"], 1);
        let engine = sample.start_engine(&sample.engine());
        eventually_blocking("the copy of the declarations is saved", || {
            sample.json("web1/engine/mirror.json")["/format"] == 4
        });
        eventually_blocking("the status is the stored one", || {
            sample.engine_status()["modules"] == stored["modules"]
        });
        drop(engine);
        assert_eq!(sample.files("web1/root"), sample.files("seen/root-web1"), "{release}");

        fs::write(sample.at("mended"), "").unwrap();
        let _engine = sample.start_engine(&sample.engine());
        eventually_blocking("the action is done", || sample.engine_status()["modules"]["owed"]["owed"] == 0);
        assert!(sample.read("told-late").starts_with("told\n"), "{release}");
        let shown = sample.json("seen/show.json");
        let web = shown["modules"].as_array().unwrap().iter().find(|one| one["module"] == "web").unwrap();
        assert_eq!(sample.json("web1/engine/seen.json")["serials"]["web1.web"], web["serial"], "{release}");
    }
}

#[test]
fn unreadable_rows_are_neither_removed_nor_done() {
    let sample = Sample::unpack(FIRST);
    let page = sample.at("web1/root/var/web/index.html").display().to_string();
    sample.edit("web1/engine/ledger", |transaction| {
        let row = r#"{"module":"web","kept":"mirrored"}"#;
        transaction.open_table(FILES).unwrap().insert(page.as_str(), row).unwrap().unwrap();
        transaction.open_table(OWED).unwrap().insert(("web", r#"{"signal":"HUP"}"#), 7).unwrap();
    });
    let _engine = sample.start_engine(&undeclared(&sample));
    eventually_blocking("the other files are removed", || {
        sample.engine_status()["removed"].as_array().unwrap().len() == 10
    });
    let status = sample.engine_status();
    assert_eq!(sample.read("web1/root/var/web/index.html"), sample.read("seen/root-web1/var/web/index.html"));
    assert_eq!(status["modules"]["web"]["files"], json!([page]));
    assert_eq!(status["modules"]["web"]["owed"], 1);
    assert_eq!(status["unreadable"].as_array().unwrap().len(), 2);
}

#[test]
fn unfinished_change_is_undone_at_the_start() {
    let mut sample = Sample::unpack(SECOND);
    sample.start_broker();
    let row = fs::read_to_string(repository().join("tests/upgrades/stored/next/change.json")).unwrap();
    sample.edit("web1/engine/ledger", |transaction| {
        let mut table = transaction.open_table(TableDefinition::<&str, &str>::new("changes")).unwrap();
        table.insert("motd", sample.moved(&row).as_str()).unwrap();
    });

    let etc = sample.at("web1/root/etc");
    fs::rename(etc.join("motd.d/motd"), etc.join("motd.d/.motd.qm-5f0c19ab.old")).unwrap();
    fs::create_dir(etc.join("added")).unwrap();
    for file in ["motd.d/motd", "added/f", "added/.g.qm-0123abcd"] {
        fs::write(etc.join(file), "new\n").unwrap();
    }

    let _engine = sample.start_engine(&sample.engine());
    eventually_blocking("the new folder is gone", || !etc.join("added").exists());
    eventually_blocking("the files are back", || sample.files("web1/root") == sample.files("seen/root-web1"));
}

#[test]
fn seen_inputs_survive() {
    let folder = tempfile::tempdir().unwrap();
    let read = |file: &std::path::Path| serde_json::from_slice::<Value>(&fs::read(file).unwrap()).unwrap();

    for name in ["seen-items.json", "seen-secret.json"] {
        let sample = repository().join("tests/upgrades/stored/next").join(name);
        let file = folder.path().join(name);
        fs::copy(&sample, &file).unwrap();

        // A new entry makes it write the file again.
        let seen = SeenVersions::open(file.clone());
        assert!(!seen.detect_outdated_or_record("new", "key", 1, 1));
        seen.save();

        let saved = read(&file);
        assert!(saved["buckets"]["new"].is_object() && saved["inputs"].is_object(), "{saved}");
        assert_eq!(saved["inputs"], read(&sample)["inputs"], "{name}");
    }
}

#[test]
fn seen_revisions_survive() {
    for release in RELEASES {
        let sample = Sample::unpack(release);
        let stored = sample.json("web1/client/seen.json");
        for file in ["web1/client/seen.json", "web1/engine/seen.json", "vault/store.seen.json"] {
            // The second time, the file has today's format.
            for _ in 0..2 {
                assert_eq!(
                    SeenVersions::open(sample.at(file)).highest_revision(key::ASSIGNMENTS),
                    7,
                    "{release} {file}"
                );
            }
            assert_eq!(sample.json(file)["format"], 2);
            for extension in ["", "unreadable"] {
                assert!(!sample.at(file).with_extension(extension).exists(), "{release} {file}");
            }
        }
        let client = SeenVersions::open(sample.at("web1/client/seen.json"));
        assert_eq!(
            [key::CONFIG, key::REGISTRY, "db_bound"].map(|bucket| client.highest_revision(bucket)),
            [3, 13, 1]
        );
        assert_eq!(sample.json("web1/client/seen.json")["serials"], stored["serials"]);
    }
}

#[test]
fn stored_secrets_give_same_files() {
    for release in RELEASES {
        let sample = Sample::upgraded(release);
        let audit = sample.read("vault/audit.jsonl");
        let vault = sample.start(&sample.vault());
        let list = "vault list --json --socket vault.sock";
        eventually_blocking("the vault responds", || sample.run(list).status.success());
        assert_eq!(
            serde_json::from_str::<Value>(&sample.output(list)).unwrap(),
            sample.json("seen/vault-list.json")
        );

        for file in ["session.key", "site.toml"] {
            fs::remove_file(sample.at("web1/root/etc/web").join(file)).unwrap();
        }
        let stored_run = sample.report("web")["run"].clone();
        let _engine = sample.start(&sample.engine());
        let mut client = sample.start(&sample.client());
        if release == FIRST {
            let advice = "quartermaster-mesh vault register provisioner.web1";
            eventually_blocking("the report says what to do", || {
                sample.report("web").to_string().contains(advice)
            });
            let key = sample.output("node key --state-dir web1/client");
            sample.output(&format!("vault register provisioner.web1 {key} --socket vault.sock"));
            // A new client doesn't wait for its next retry.
            drop(client);
            client = sample.start(&sample.client());
        }
        eventually_blocking("the module is applied", || {
            let report = sample.report("web");
            report["run"] != stored_run && report["state"] == "applied"
        });
        assert_eq!(sample.files("web1/root"), sample.files("seen/root-web1"), "{release}");
        assert!(sample.read("vault/audit.jsonl").strip_prefix(&audit).is_some_and(|new| !new.is_empty()));
        drop((client, vault));
        assert_eq!(sample.format_of("vault/store"), Some(4));
        assert!(!sample.at("vault/store.before-upgrade").exists());
    }
}

#[test]
fn wrong_key_converts_nothing() {
    let sample = Sample::unpack(FIRST);
    fs::write(sample.at("vault/key"), "1".repeat(64)).unwrap();
    let output = sample.run("vault init --store vault/store --key-file vault/key");
    assert!(String::from_utf8_lossy(&output.stderr).contains("a different key"), "{output:?}");
    assert_eq!(sample.format_of("vault/store"), Some(1));
}

#[test]
fn newer_stores_are_refused_unchanged() {
    let mut sample = Sample::unpack(SECOND);
    sample.start_broker();
    let next_format = |file: &str| if file.ends_with("mirror.json") { 5 } else { 3 };
    let is_refused = |line: &str, file: &str, code| {
        let output = sample.run(line);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(
            said.contains(&format!(
                "{file} has format {}",
                if file.contains(".json") { next_format(file) } else { 9 }
            )),
            "{line}: {said}"
        );
        assert_eq!(output.status.code(), Some(code), "{line}");
    };
    for (file, member, line, code) in [
        ("web1/client/seen.json", "format", sample.client(), 78),
        ("web1/engine/seen.json", "format", sample.engine(), 78),
        ("web1/engine/mirror.json", "/format", sample.engine(), 78),
        ("vault/store.seen.json", "format", sample.vault(), 78),
        ("site/site.json", "format", sample.operator("init"), 1),
        ("site/site.json", "format", sample.operator("machine add web2"), 1),
    ] {
        let (stored, newer) = (sample.read(file), json!({member: next_format(file)}).to_string());
        fs::write(sample.at(file), &newer).unwrap();
        is_refused(&line, file, code);
        assert_eq!(sample.read(file), newer);
        fs::write(sample.at(file), stored).unwrap();
    }
    for (database, line) in [("web1/engine/ledger", sample.engine()), ("vault/store", sample.vault())] {
        sample.edit(database, |transaction| {
            transaction.open_table(META).unwrap().insert("format", 9).unwrap();
        });
        is_refused(&line, database, 78);
        assert_eq!(sample.format_of(database), Some(9));
    }
    assert_eq!(sample.files("web1/root"), sample.files("seen/root-web1"));
}

#[test]
fn ledger_error_reaches_report() {
    let sample = Sample::upgraded(SECOND);
    let (engine, _client) = (sample.start_engine(&sample.engine()), sample.start(&sample.client()));
    // Like a full disk under the ledger: small files can still be written.
    let limit_files = |bytes| {
        let limit = Rlimit { current: bytes, ..getrlimit(Resource::Fsize) };
        prlimit(Some(Pid::from_child(&engine.0)), Resource::Fsize, limit).unwrap();
    };
    limit_files(Some(1024));
    sample.operate("config set web1 motd greeting lost");
    eventually_blocking("the module fails", || sample.report("motd")["state"] == "failed");
    let report = sample.report("motd").to_string();
    assert!(report.contains("the engine's database") && report.contains("File too large"), "{report}");
    assert_eq!(sample.read("web1/root/etc/motd.d/motd"), "hello\n");

    limit_files(getrlimit(Resource::Fsize).current);
    sample.operate("config set web1 motd greeting again");
    eventually_blocking("the engine recovers", || sample.read("web1/root/etc/motd.d/motd") == "again\n");
}

#[test]
fn vault_recovers_from_a_full_disk() {
    let sample = Sample::upgraded(SECOND);
    let vault = sample.start(&sample.vault());
    let set = || {
        // A value that is the same as before would not be written.
        fs::write(sample.at("value"), rand::random::<u64>().to_string()).unwrap();
        sample.run("vault set --file own/new/value=value --socket vault.sock")
    };
    eventually_blocking("the vault listens", || set().status.success());
    let limit_files = |bytes| {
        let limit = Rlimit { current: bytes, ..getrlimit(Resource::Fsize) };
        prlimit(Some(Pid::from_child(&vault.0)), Resource::Fsize, limit).unwrap();
    };
    // The audit log is shorter, and can still be written.
    limit_files(Some(fs::metadata(sample.at("vault/audit.jsonl")).unwrap().len() + 3_000));
    for _ in 0..3 {
        let said = String::from_utf8(set().stderr).unwrap();
        assert!(said.contains("store") && said.contains("File too large"), "{said}");
    }
    limit_files(getrlimit(Resource::Fsize).current);
    eventually_blocking("the vault recovers", || set().status.success());
    assert!(sample.output("vault list --socket vault.sock").contains("own/new/value"));
}

#[test]
fn upgraded_machine_restores_what_it_replaces() {
    let sample = Sample::upgraded(SECOND);
    let _engine = sample.start_engine(&sample.engine());
    let _client = sample.start(&sample.client());

    let target = "web1/root/etc/packaged";
    let file = json!({"path": format!("/tmp/qm-sample/mesh/{target}"), "template": "t", "owner-at-runtime": "owned"});
    fs::create_dir(sample.at("added")).unwrap();
    fs::write(sample.at("added/t"), "ours").unwrap();
    fs::write(sample.at("added.json"), json!({"files": [file]}).to_string()).unwrap();
    fs::write(sample.at(target), "theirs").unwrap();

    sample.operate("assign web1 added --module added.json --templates added");
    eventually_blocking("the file is replaced", || sample.read(target) == "ours");

    sample.operate("unassign web1 added --restore");
    eventually_blocking("the file is back", || sample.read(target) == "theirs");
}
