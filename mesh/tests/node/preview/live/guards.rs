//! What a live preview must not reveal, and whom it must not answer.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;

use quartermaster_common::clock::now;
use quartermaster_mesh::operator::members;
use quartermaster_mesh::sealed::{BoxKey, box_key_of, seal};
use quartermaster_mesh::signer::SigningNkey;
use quartermaster_mesh_proto::engine_socket::{Op, Request, SealedReply};
use quartermaster_mesh_proto::key::{MEMBERS, kv_subject};
use quartermaster_mesh_proto::live_preview::{
    Blob, PreviewEnvelope, PreviewInputs, PreviewReply, PreviewRequest, PreviewResult, RenderedPreview,
};
use quartermaster_mesh_proto::message::{decode, encode};
use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_proto::rollout::{HealthRequest, SignedText};
use quartermaster_test_support::files::write_program;
use rustix::fs::{XattrFlags, setxattr};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;

use super::{chmod, join, live, plant, rows, tree};
use crate::preview::{assert_says, declare, file, module};
use crate::support::{Fleet, Program, Team};

const PRIVATE: &str = "for-the-owner-only";

/// Records its calls, and gives each unit the state that it is named after.
const SYSTEMCTL: &str = r#"#!/bin/sh
echo "$*" >> "$0.calls"
case "$*" in
  *running*) printf 'LoadState=loaded\nActiveState=active\nSubState=running\n' ;;
  *stopped*) printf 'LoadState=loaded\nActiveState=inactive\n' ;;
  *unreachable*) exit 1 ;;
  *) printf 'LoadState=not-found\nActiveState=inactive\n' ;;
esac
"#;

/// An ACL in the kernel's format that leaves the mode 0644, but denies the user 1234 everything.
fn excluding_acl() -> Vec<u8> {
    let entries: [(u16, u16, u32); 5] =
        [(0x01, 6, u32::MAX), (0x02, 0, 1234), (0x04, 4, u32::MAX), (0x10, 4, u32::MAX), (0x20, 4, u32::MAX)];
    let entry = |(tag, rights, id): (u16, u16, u32)| {
        [&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat()
    };
    2_u32.to_le_bytes().into_iter().chain(entries.into_iter().flat_map(entry)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn content_is_only_shown_if_every_user_can_read_it() {
    let team = Team::running("").await;
    let _machines = join(&team, "web1", 1).await;
    let etc = team.at("machines/web1/root/etc");

    for (path, mode) in [
        ("acl", 0o644),
        ("closed/file", 0o644),
        ("closing", 0o644),
        ("deleted", 0o600),
        ("group", 0o604),
        ("merged", 0o640),
        ("opening", 0o600),
        ("source", 0o644),
    ] {
        plant(&team, "web1", &format!("/etc/{path}"), format!("{PRIVATE}\n"), mode);
    }
    plant(&team, "web1", "/etc/binary", format!("\0{PRIVATE}"), 0o644);
    plant(&team, "web1", "/etc/huge", PRIVATE.repeat(500_000), 0o644);
    plant(&team, "web1", "/etc/equal", "new\n", 0o600);
    plant(&team, "web1", "/etc/public", "old\n", 0o644);
    chmod(&etc.join("closed"), 0o750);
    fs::hard_link(etc.join("source"), etc.join("hard")).unwrap();
    symlink("source", etc.join("link")).unwrap();
    symlink(".", etc.join("through")).unwrap();
    setxattr(etc.join("acl"), "system.posix_acl_access", &excluding_acl(), XattrFlags::empty()).unwrap();

    let at = |path: &str, mut more: Value| {
        more["path"] = format!("/etc/{path}").into();
        file("new", &more)
    };
    let mut files: Vec<_> = ["acl", "binary", "closed/file", "equal", "group", "hard", "huge", "public"]
        .map(|path| at(path, json!({})))
        .into();
    files.extend([
        at("closing", json!({"mode": "0600"})),
        at("opening", json!({"mode": "0644"})),
        at("merged", json!({"owner-at-runtime": "managed", "managed": {"format": "block", "comment": "#"}})),
        json!({"path": "/etc/deleted", "owner-at-runtime": "absent"}),
    ]);
    module(&team, "app", json!({"files": files}), &[("new", "new\n")]);
    let links = [at("link", json!({})), at("through/source", json!({}))];
    module(&team, "links", json!({"files": links}), &[("new", "new\n")]);
    declare(&team, &["assignments: {web1: [app, links]}"]);

    let shown = live(&team, "").await;
    assert_eq!(
        rows(&shown["files"], &["path", "content", "before/mode", "after/mode"]),
        [
            "/etc/acl private 0644 0644",
            "/etc/binary binary 0644 0644",
            "/etc/closed/file private 0644 0644",
            "/etc/closing private 0644 0600",
            "/etc/deleted private 0600 null",
            "/etc/group private 0604 0604",
            "/etc/hard private 0644 0644",
            "/etc/huge too-large 0644 0644",
            "/etc/merged private 0640 0640",
            "/etc/opening private 0600 0644",
            "/etc/public shown 0644 0644",
        ]
    );
    assert!(rows(&shown["problems"], &["path"]).contains(&"/etc/through/source".to_owned()), "{shown}");

    let text = team.ok("diff site --live").await;
    assert_says(
        &text,
        &["(app; content differs, but is not shown, because the file is not readable by all users)"],
    );
    let digest = Digest::of(format!("{PRIVATE}\n").as_bytes()).hex();
    assert!(![PRIVATE, &digest].iter().any(|hidden| format!("{text}{shown}").contains(hidden)));
    // A real takeover copies a large file.
    assert!(!team.at("machines/web1/engine/ledger.large").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn secrets_are_neither_released_nor_shown() {
    let team = Team::running("").await;
    let _machines = join(&team, "web[1-2]", 2).await;
    let plan = json!({"secrets": [{"name": "key"}]});
    module(&team, "app", plan.clone(), &[("login", "key {{ secret.key }}\n"), ("plain", "plain\n")]);
    declare(&team, &["groups: {web: ['web[1-2]']}", "assignments: {'@web': [app]}"]);

    team.ok("vault set own/app/key < stored-word").await;
    team.ok("vault set own/app/key/web2 < other-word").await;
    team.write("stored", "stored-word\n");
    team.write("wrong", "wrong-word\n");
    for node in ["web1", "web2"] {
        plant(&team, node, "/etc/login", "key stored-word\n", 0o600);
        plant(&team, node, "/etc/plain", "plain\n", 0o644);
    }
    let requests = || {
        let logs = tree(&team.at("mesh/vault")).into_iter().filter(|(path, _)| path.contains("audit"));
        let text: String = logs.map(|(_, log)| String::from_utf8(log.content.unwrap()).unwrap()).collect();
        text.lines().filter(|line| line.contains("provisioner.web") && line.contains("own/app/key")).count()
    };
    let summary = async |more: &str| {
        let shown = live(&team, more).await;
        assert!(!shown.to_string().contains("-word"), "{shown}");
        let files = rows(&shown["files"], &["machines", "path", "content", "after/mode"]);
        [files, rows(&shown["not_compared"], &["machines", "path"]), rows(&shown["problems"], &["reason"])]
            .concat()
    };

    assert_eq!(summary("").await, ["[web1,web2] /etc/login"]);
    team.fails("diff site --live --exit-code", "pass it with --secret").await;
    // web2 has a value of its own, so it must not get this one.
    assert_eq!(summary("--secret own/app/key=stored").await, ["[web2] /etc/login"]);
    assert_eq!(
        summary("--secret own/app/key=stored --secret own/app/key/web2=wrong").await,
        ["[web2] /etc/login secret 0600"]
    );

    // The mode is compared even if the content can't be.
    chmod(&team.at("machines/web1/root/etc/login"), 0o644);
    assert_eq!(summary("--machine web1").await, ["[web1] /etc/login not-compared 0600", "[web1] /etc/login"]);
    assert_eq!(requests(), 0);

    // Machines that have the secret use it.
    team.ok("apply site --wait").await;
    assert!(requests() > 0);
    assert_eq!(summary("").await, [""; 0]);
    assert_eq!(summary("--secret own/app/key").await, ["[web1] /etc/login"]);
    assert_eq!(summary("--without-secret own/app/key/web2").await, ["[web2] /etc/login"]);

    // A file that loses its secret, or that is deleted, still had one.
    let public = file("login", &json!({"mode": "0644"}));
    module(&team, "app", json!({"files": [public, file("plain", &Value::Null)]}), &[("login", "none\n")]);
    assert_eq!(summary("").await, ["[web1,web2] /etc/login secret 0644"]);

    module(&team, "app", plan, &[("login", "{{ {'a': 1}[secret.key] }}\n"), ("plain", "plain\n")]);
    assert_eq!(
        summary("").await,
        ["/etc/login cannot be rendered with the real secrets: check their format"]
    );

    team.ok("vault unregister provisioner.web1").await;
    team.fails("diff site --live --exit-code --secret own/app/key=stored", "web1: it gets no secret").await;
}

/// Sends a request to the engine as its client does.
async fn ask_engine(team: &Team, request: &SignedText) -> PreviewReply {
    let preview = RenderedPreview { request: request.clone(), modules: BTreeMap::new() };
    let mut socket = UnixStream::connect(team.at("machines/web1/fill.sock")).await.unwrap();
    socket.write_all(&Request { id: 1, op: Op::Preview { preview } }.encode()).await.unwrap();

    let line = BufReader::new(socket).lines().next_line().await.unwrap().unwrap();
    SealedReply::read(line.as_bytes()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn client_and_engine_each_check_the_request() {
    let team = Team::running("").await;
    let _machines = join(&team, "web1", 1).await;
    let controller = team.broker().controller;
    let machine_key = team.json("vault keys").await[0]["key"].as_str().unwrap().parse().unwrap();

    let inputs =
        || Blob(seal(&box_key_of(machine_key).unwrap(), &encode(&PreviewInputs::default())).unwrap());
    let (signed_inputs, reply_key) = (inputs(), BoxKey::generate());
    let request = |node: &str, age: i64| PreviewRequest {
        node: node.to_owned(),
        issued: now().seconds() - age,
        reply_key: reply_key.public(),
        inputs_sha256: Digest::of(&signed_inputs.0).hex(),
        modules: BTreeMap::new(),
    };
    let ask_client = async |request: &SignedText, inputs: Blob| {
        let preview = Some(Box::new(PreviewEnvelope { request: request.clone(), inputs }));
        let reply = team.ask_machine("web1", &HealthRequest { preview, ..HealthRequest::default() }).await;
        decode::<PreviewReply>(decode::<SignedText>(&reply.unwrap()).unwrap().text.as_bytes()).unwrap()
    };
    let assert_refused = |reply: PreviewReply, says: &str| {
        assert!(matches!(&reply, PreviewReply::Refused(why) if why.contains(says)), "{says}: {reply:?}");
    };

    let purpose = "preview request";
    for (signed, says) in [
        (SigningNkey::generate().sign_record(purpose, &request("web1", 0)), "not trusted"),
        (
            controller.sign_record("$KV.mesh-controller_assignments.web1.app", &request("web1", 0)),
            "not valid",
        ),
        (controller.sign_record(purpose, &request("web2", 0)), "another machine"),
        (controller.sign_record(purpose, &request("web1", 600)), "expired"),
    ] {
        assert_refused(ask_engine(&team, &signed).await, says);
        // With other inputs, a client that didn't check the request would give another reason.
        assert_refused(ask_client(&signed, inputs()).await, says);
    }

    let good = controller.sign_record(purpose, &request("web1", 0));
    assert_refused(ask_client(&good, inputs()).await, "do not belong to the request");

    // This is all that the client gets to see.
    let PreviewReply::Sealed(Blob(sealed)) = ask_engine(&team, &good).await else { panic!("refused") };
    assert!(!String::from_utf8_lossy(&sealed).contains("paths"));
    let result: SignedText = decode(&reply_key.open(&sealed).unwrap()).unwrap();
    assert_eq!(decode(result.text.as_bytes()), Ok(PreviewResult::default()));
    assert_refused(ask_client(&good, signed_inputs.clone()).await, "replayed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn engine_stays_in_its_roots_and_only_asks_systemd() {
    let mut team = Team::running("").await;
    team.ok(&format!("join --dir web1 < {}", team.ok("invite web1").await)).await;
    team.write("web1/root/inside", "old\n");
    team.write("outside/exists", "new\n");

    let root = fs::canonicalize(team.dir.path()).unwrap();
    let (root, user) = (root.display(), rustix::process::geteuid().as_raw());
    let common = format!(
        "--node web1 --socket web1.sock --server {} --pin {}",
        team.servers(),
        team.broker().controller.public()
    );
    let engine =
        format!("--state-dir web1/engine --creds web1/engine.creds --root {root}/web1/root --client {user}");
    team.start(
        "node",
        &format!("node {common} --allow-root --state-dir web1/client --creds web1/provisioner-broker"),
    );

    let at = |path: &str| file("new", &json!({"path": format!("{root}/{path}")}));
    let files = ["web1/root/inside", "outside/exists", "outside/missing"].map(at);
    module(&team, "app", json!({"files": files}), &[("new", "new\n")]);
    let restarting = |unit: &str| {
        file(
            "new",
            &json!({"path": format!("{root}/web1/root/{unit}"), "on-change": {"restart": format!("{unit}.service")}}),
        )
    };
    let mut files = Vec::from(["running", "stopped", "unknown", "unreachable", "new@1"].map(restarting));
    files.push(at("web1/root/systemd/system/new@.service"));
    module(&team, "units", json!({"files": files}), &[("new", "new\n")]);
    declare(&team, &["assignments: {web1: [app]}"]);

    let is_said = async |team: &Team, text: &str| team.ok("diff site --live").await.contains(text);
    Fleet::until(true, async || is_said(&team, "no reply from the machine's engine").await).await;
    team.sh("mkdir bin");
    write_program(team.at("bin/systemctl"), SYSTEMCTL);
    let mut command = team.command(&format!("engine {common} {engine} --user-units"));
    command.env("PATH", format!("{root}/bin:/usr/bin:/bin"));
    team.programs.insert("engine".to_owned(), Program::start(command, team.dir.path(), "engine"));
    Fleet::until(true, async || is_said(&team, "problem").await).await;

    let shown = live(&team, "").await;
    let refusal = |name| {
        format!("{root}/outside/{name} is outside the directories that the engine may write to (--root)")
    };
    assert_eq!(rows(&shown["problems"], &["reason"]), ["exists", "missing"].map(refusal));
    assert_eq!(rows(&shown["files"], &["path"]), [format!("{root}/web1/root/inside")]);

    declare(&team, &["assignments: {web1: [units]}"]);
    let shown = live(&team, "").await;
    assert_eq!(
        rows(&shown["problems"], &["reason"]),
        ["the unit unknown.service does not exist on this machine"]
    );
    assert_says(
        &rows(&shown["not_compared"], &["reason"]).concat(),
        &["unreachable.service was not checked"],
    );
    let actions = rows(&shown["actions"], &["action", "skipped"]).join("\n");
    assert_says(
        &actions,
        &[
            "restart running.service null",
            "restart new@1.service the unit is not running",
            "restart stopped.service the unit is not running",
            "daemon-reload",
        ],
    );
    let calls = fs::read_to_string(team.at("bin/systemctl.calls")).unwrap();
    assert!(calls.lines().all(|call| call.split(' ').any(|word| word == "show")), "{calls}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn keys_without_a_proof_get_no_request() {
    let mut team = Team::running("").await;
    let _machines = join(&team, "web1", 1).await;
    team.kill("serve");

    let state = team.broker().service().connect(false).await.unwrap().state;
    let mut member = members(&state).await.unwrap().0.remove(0);
    member.request.keys.vault = SigningNkey::generate().public();
    state.client().request(kv_subject(MEMBERS, "member.web1"), encode(&member).into()).await.unwrap();
    team.fails("diff probe --live --exit-code", "web1: its keys on the broker have no valid proof").await;
}
