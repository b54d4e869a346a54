//! Tests the vault on a real broker: announcements and replies, an audit log that can't be written, and
//! values in a key-value store. Also tests the exit codes and messages of `quartermaster-mesh vault …` when a
//! request can't be sent.

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::net::UnixListener,
    path::Path,
    process::{Command, Stdio},
    sync::Arc,
    time::Duration,
};

use quartermaster_common::clock::now;
use quartermaster_mesh::vault::{
    kv::KvSettings,
    service::{AdminReply, AdminRequest, run},
};
use quartermaster_mesh_proto::key;
use quartermaster_mesh_proto::vault::GetReply;
use quartermaster_test_support::wait::eventually;
use serde_json::json;

use crate::support::{
    kv::FakeKv,
    vault_site::{CANARY, NAME, VaultSite},
};

/// A change that couldn't be published is published after a restart.
#[actix::test]
async fn unannounced_change_is_announced_after_restart() {
    let site = VaultSite::start().await;
    let vault = site.vault().await;
    let revision = site.assign("pw").await;
    site.answer(revision).await;
    let version = site.set(CANARY).await;
    vault.stop().await;
    site.make_stream().await;
    let vault = site.vault().await;
    while site.said().await.is_none_or(|said| said.version != version) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(site.open(&site.answer(revision).await), (CANARY.to_owned(), version));
    vault.stop().await;
}

/// Replies are only sent to inboxes. Other reply subjects are recorded in the audit log.
#[actix::test]
async fn reply_goes_only_to_an_inbox() {
    let site = VaultSite::start().await;
    let vault = site.vault().await;
    let revision = site.assign("pw").await;
    site.answer(revision).await;
    let (subject, body) = site.request(NAME, revision);
    let elsewhere = key::kv_subject(key::ASSIGNMENTS, "web1.forge");
    site.client.client().publish_with_reply(subject, elsewhere, body.into()).await.unwrap();
    while !fs::read_to_string(site.at("audit")).unwrap().contains("\"outcome\":\"dropped\"") {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    vault.stop().await;
}

#[actix::test]
async fn unwritable_audit_log_stops_replies() {
    let mut site = VaultSite::start().await;
    let vault = site.vault().await;
    let revision = site.assign("pw").await;
    let version = site.set(CANARY).await;
    site.answer(revision).await;
    vault.stop().await;
    site.audit = Some("/dev/full".into());
    let vault = site.vault().await;
    for _ in 0..3 {
        assert!(site.is_silent(revision).await);
    }
    let set = AdminRequest::Rotate { name: NAME.to_owned(), random: 8, at_once: true };
    let AdminReply::Error(why) = site.admin(set).await else { panic!() };
    assert!(why.contains("could not write the audit log"), "{why}");
    vault.stop().await;
    site.audit = None;
    let vault = site.vault().await;
    let (_, now) = site.open(&site.answer(revision).await);
    assert!(now > version, "what was stored before its line could not be written is there");
    vault.stop().await;
}

/// A site whose secrets are kept in a simulated key-value store.
async fn kept() -> (VaultSite, FakeKv) {
    let mut site = VaultSite::start().await;
    site.make_stream().await;
    let fake = FakeKv::start(true);
    let poll = Duration::from_millis(50);
    site.kv = Some(KvSettings { poll, ..fake.tls_settings(site.folder.path()) });
    (site, fake)
}

#[actix::test]
async fn idle_vault_renews_its_token() {
    let (mut site, fake) = kept().await;
    site.kv.as_mut().unwrap().poll = Duration::from_hours(1);
    fake.with(|state| state.token_life = 1);

    let vault = site.vault().await;
    eventually("three renewals", || fake.with(|state| state.renewals >= 3).then_some(())).await;
    vault.stop().await;
}

#[actix::test]
async fn sealed_store_never_reports_secret_as_absent() {
    let (site, fake) = kept().await;
    let vault = site.vault().await;
    let revision = site.assign("pw").await;
    assert!(matches!(site.answer(revision).await, GetReply::Absent { .. }));
    site.set(CANARY).await;
    assert_eq!(fake.with(|state| state.text(NAME)).as_deref(), Some(CANARY));
    let (text, version) = site.open(&site.answer(revision).await);
    assert_eq!(text, CANARY);
    fake.with(|state| state.is_sealed = true);
    assert!(site.is_silent(revision).await);
    for status in [500, 502, 503, 429, 473, 400] {
        fake.with(|state| state.status = Some(status));
        assert!(site.is_silent(revision).await, "{status}");
    }
    assert!(matches!(site.admin(AdminRequest::List).await, AdminReply::Error(_)));
    fake.with(|state| (state.status, state.is_sealed) = (None, false));
    assert_eq!(site.open(&site.answer(revision).await), (CANARY.to_owned(), version));
    fake.with(|state| state.is_forbidden.push(NAME.to_owned()));
    assert!(matches!(site.get(revision).await, Some(GetReply::Refused { .. })));
    vault.stop().await;
    for file in ["audit", "store"] {
        let held = fs::read(site.at(file)).unwrap();
        assert!(!held.windows(CANARY.len()).any(|part| part == CANARY.as_bytes()), "{file}");
    }
}

#[actix::test]
async fn a_change_that_somebody_else_makes_in_the_key_value_store_is_numbered_and_said() {
    let (site, fake) = kept().await;
    let vault = site.vault().await;
    let revision = site.assign("pw").await;
    site.answer(revision).await;
    let said = async |above: u64| loop {
        match site.said().await {
            Some(said) if said.version > above => break said.version,
            _ => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    };
    fake.with(|state| state.write(NAME, json!({ "value": "one" })));
    let first = said(0).await;
    assert_eq!(site.open(&site.answer(revision).await), ("one".to_owned(), first));
    // A value for this machine overrides the general one. Deleting it is a change as well.
    let own = format!("{NAME}/web1");
    fake.with(|state| state.write(&own, json!({ "value": "b3du", "encoding": "base64" })));
    let second = said(first).await;
    assert_eq!(site.open(&site.answer(revision).await), ("own".to_owned(), second));
    fake.with(|state| state.delete(&own));
    let third = said(second).await;
    assert_eq!(site.open(&site.answer(revision).await), ("one".to_owned(), third));
    // An outdated read doesn't count as a change.
    fake.with(|state| {
        state.write(NAME, json!({ "value": "two" }));
    });
    let fourth = said(third).await;
    fake.with(|state| state.is_late = true);
    assert_eq!(site.open(&site.answer(revision).await), ("two".to_owned(), fourth));
    vault.stop().await;
    fake.with(|state| state.write(NAME, json!({ "value": "three" })));
    let vault = site.vault().await;
    let fifth = said(fourth).await;
    assert_eq!(site.open(&site.answer(revision).await), ("three".to_owned(), fifth));
    let listed = site.admin(AdminRequest::List).await;
    assert_eq!(listed, AdminReply::Values(vec![(NAME.to_owned(), fifth)]));
    let rotated = site.admin(AdminRequest::Rotate { name: NAME.to_owned(), random: 9, at_once: true }).await;
    assert!(matches!(rotated, AdminReply::Version(version) if version > fifth));
    let deleted = site.admin(AdminRequest::Delete { name: NAME.to_owned() }).await;
    assert_eq!(deleted, AdminReply::Deleted(NAME.to_owned()));
    assert!(matches!(site.answer(revision).await, GetReply::Absent { .. }));
    assert!(matches!(site.admin(AdminRequest::Delete { name: NAME.to_owned() }).await, AdminReply::Error(_)));
    vault.stop().await;
}

#[actix::test]
async fn a_pair_is_made_once_in_the_key_value_store() {
    let (site, fake) = kept().await;
    let vault = site.vault().await;
    let entry = r#""provisions":[{"provision":"db","provider":"postgres","credential":"pair","name":"pw"}]"#;
    let revision = site.assign_plan(entry).await;
    let name = "provision/postgres/db/web1/forge";
    let ask = || async {
        loop {
            if let Some(reply) = site.get_name(name, revision).await {
                break site.open(&reply);
            }
        }
    };
    let ((first, _), (second, _), (third, _)) = futures::join!(ask(), ask(), ask());
    assert!(first.len() == 43 && first == second && second == third);
    assert_eq!(fake.with(|state| state.text("pair/postgres/db/web1/forge")), Some(first));
    vault.stop().await;
}

#[actix::test]
async fn a_store_keeps_its_values_in_one_place_for_good() {
    let (mut site, _fake) = kept().await;
    let kv = site.kv.take();
    let vault = site.vault().await;
    site.set("x").await;
    vault.stop().await;
    let tried = async |site: &VaultSite| {
        run(site.settings(), Arc::new(now), |_| (), std::future::pending()).await.unwrap_err()
    };
    site.kv = kv;
    let error = tried(&site).await;
    assert!(error.is_configuration() && error.to_string().contains("already contains secrets"), "{error}");
    fs::remove_file(site.at("store")).unwrap();
    site.vault().await.stop().await;
    site.kv = None;
    let error = tried(&site).await;
    assert!(error.is_configuration() && error.to_string().contains("--kv"), "{error}");
}

/// Runs `vault set` with this input and returns the exit code and the error.
fn set(socket: &Path, input: Stdio) -> (Option<i32>, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_quartermaster-mesh"))
        .args(["vault", "set", "own/forge/pw", "--socket"])
        .arg(socket)
        .stdin(input)
        .output()
        .unwrap();
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

/// A file with a value of this length.
fn value(folder: &Path, length: usize) -> Stdio {
    let path = folder.join("value");
    File::create(&path).unwrap().write_all(&vec![b'x'; length]).unwrap();
    File::open(path).unwrap().into()
}

#[test]
fn a_value_that_cannot_be_read_is_a_failure_and_not_a_wrong_command_line() {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("vault.sock");
    let (code, error) = set(&socket, File::open(folder.path()).unwrap().into());
    assert!(code == Some(1) && error.contains("could not read the value"), "{code:?} {error}");
    let (code, error) = set(&socket, value(folder.path(), 512 * 1024 + 1));
    assert!(code == Some(1) && error.contains("at most 524288 bytes"), "{code:?} {error}");
}

#[test]
fn an_error_says_whether_the_vault_could_not_be_reached_or_did_not_reply() {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("vault.sock");
    let (code, error) = set(&socket, value(folder.path(), 1));
    assert!(code == Some(1) && error.contains("could not connect to the vault on"), "{code:?} {error}");
    let listener = UnixListener::bind(&socket).unwrap();
    let closing = std::thread::spawn(move || drop(listener.accept().unwrap()));
    let (code, error) = set(&socket, value(folder.path(), 1));
    assert!(code == Some(1) && error.contains("did not reply"), "{code:?} {error}");
    closing.join().unwrap();
}
