//! Tests admission on one instance: floods, what helpers and rules learn, restarts, the API and the audit log.

use std::time::Duration;

use quartermaster_emulator::emulate::{EmulatorSettings, Fleet};
use quartermaster_test_support::files::{write_private, write_program};
use serde_json::{Value, json};

use crate::control::site::{Ran, operation};
use crate::fleet::canary::{FLEET_LOGIN, FLEET_PATIENCE};
use crate::support::site::{Process, Site};
use crate::support::{eventually, eventually_within};

pub const TOKEN: &str = "a-token-that-only-the-test-knows";

pub fn secret_of(file: &str) -> String {
    serde_json::from_str::<Value>(file).unwrap()["quartermaster_invitation"].as_str().unwrap().to_owned()
}

/// Machines with evidence, and with this invitation. Another seed means other host keys.
pub fn showing(seed: u64, invitation: Option<&str>) -> impl FnOnce(&mut EmulatorSettings) {
    move |settings| {
        (settings.seed, settings.attestation) = (seed, Some(Duration::from_millis(150)));
        settings.invitation = invitation.map(str::to_owned);
    }
}

pub fn host(process: &Process, name: &str) -> Value {
    serde_json::from_str::<Value>(&process.get(&format!("/api/v1/hosts/{name}.example.net")).unwrap().1)
        .unwrap()["now"]
        .take()
}

pub async fn is_pending(process: &Process, name: &str, reason: &str) -> Value {
    let mut seen = Value::Null;
    eventually(&format!("{name} is pending: {reason}"), || {
        seen = host(process, name);
        seen["state"] == "pending" && seen["note"].as_str().unwrap().contains(reason)
    })
    .await;
    seen
}

pub async fn command(site: &Site, line: &str) -> Ran {
    let words = shell_words::split(line).unwrap();
    operation(&[words.iter().map(String::as_str).collect(), vec!["--server", &site.broker.url()]].concat())
        .await
}

pub async fn start(site: &Site, yaml: &str) -> Process {
    let token = site.path("admin.token");
    write_private(&token, TOKEN);
    site.yaml(&format!(
        "state_dir: {}\nweb: {{anonymous_read: true, admin_token_file: {}}}\n{yaml}",
        site.path("state").display(),
        token.display()
    ));
    let mut process = site.run();
    process.ready().await;
    crate::control::site::heard(&crate::control::site::client(site).await).await;
    process
}

pub async fn serve(fleet: &Fleet) {
    fleet.wait_until_all_provisioned(FLEET_PATIENCE).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "long: 1,000 machines"]
async fn a_thousand_impostors_neither_get_names_nor_pause() {
    let site = Site::new();
    site.helper_also("echo \"$identity\" >> \"$0.runs\"");
    let process =
        start(&site, &format!("{FLEET_LOGIN}\nadmission: {{new: invited, machine_keys: required}}")).await;
    let secret = secret_of(&command(&site, "invite 'web*.example.net' --uses 100").await.out);
    // Any of them would stay away after its restart.
    let never_back = |settings: &mut EmulatorSettings| {
        settings.faults = quartermaster_emulator::emulate::FaultPlan::parse("no_return=all").unwrap();
    };
    let bare = site.servers("web1000", 400, never_back).await;
    let guessing = site
        .servers("web2000", 300, |settings| (showing(2, Some("a guess"))(settings), never_back(settings)).1)
        .await;
    let elsewhere = site
        .servers("db", 300, |settings| (showing(2, Some(&secret))(settings), never_back(settings)).1)
        .await;
    let invited = site.servers("web", 100, showing(1, Some(&secret))).await;
    serve(&invited).await;
    eventually_within(FLEET_PATIENCE, "all are judged", || {
        (process.fleet("pending"), process.fleet("serving")) == (1000, 100)
    })
    .await;
    assert_eq!([&bare, &guessing, &elsewhere].map(|fleet| fleet.stats().configures), [0; 3]);
    assert!(!process.log().contains("Pausing"));
    let runs = std::fs::read_to_string(format!("{}.runs", site.files.helper.display())).unwrap();
    let report = invited.report().servers;
    assert!(runs.lines().count() >= 100 && runs.lines().all(|name| report.contains_key(name)), "{runs}");
    assert_eq!(
        command(&site, "hosts --state pending --limit 0").await.out.lines().count(),
        usize::try_from(process.fleet("pending")).unwrap()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn pending_machines_are_bounded_but_bound_names_are_listed() {
    let site = Site::new();
    let process = start(&site, "admission: {new: invited, max_pending: 5}").await;
    let _many = site.servers("db", 20, showing(1, None)).await;
    eventually("the others are dropped", || process.metric("quartermaster_pending_dropped_total") >= 15)
        .await;
    assert_eq!(process.fleet("pending"), 5);
    let key = format!("SHA256:{}", "A".repeat(43));
    assert!(
        command(&site, &format!("accept web1.example.net --key {key} --reason test"))
            .await
            .out
            .contains("when it appears")
    );
    let _impostor = site.servers("web", 1, showing(1, None)).await;
    is_pending(&process, "web1", &format!("is bound to the host key {key}")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn helpers_learn_the_machine_only_with_admission_and_never_the_secret() {
    for yaml in ["admission: {new: invited}", ""] {
        let site = Site::new();
        let helper = site.path("recording.sh");
        let script = format!("#!/bin/sh\ntee \"$0.input\" | {}\n", site.files.helper.display());
        write_program(&helper, script);
        let process = start(&site, &format!("helper: {}\nloglevel: debug\n{yaml}", helper.display())).await;
        let invited =
            command(&site, "invite web1.example.net --label role=web --label 'site=new york'").await;
        assert_eq!(invited.code, Some(i32::from(yaml.is_empty())), "{invited:?}");
        let secret = if yaml.is_empty() { "0123456789abcdef".to_owned() } else { secret_of(&invited.out) };
        serve(&site.servers("web", 1, showing(1, Some(&secret))).await).await;
        let text = std::fs::read_to_string(site.path("recording.sh.input")).unwrap();
        let machine = serde_json::from_str::<Value>(&text).unwrap().get("machine").cloned();
        let key = &host(&process, "web1")["machine"]["key"];
        let expected = json!({"key": key, "evidence": "ssh", "labels": {"role": "web", "site": "new york"}});
        assert_eq!(machine, key.is_string().then_some(expected));
        assert_eq!(key.is_null(), yaml.is_empty());
        let state = std::fs::read_dir(site.path("state"))
            .unwrap()
            .flat_map(|file| std::fs::read(file.unwrap().path()));
        let kept: Vec<_> = state.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).collect();
        assert!(text.contains("cores") && ![text, process.log(), kept.concat()].concat().contains(&secret));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn rules_and_steps_learn_the_key_without_admission() {
    let site = Site::new();
    let rules =
        "rules:\n  - when: '${machine.key == null}'\n    defer: no key\n  - defer: 'key ${machine.key}'\n";
    std::fs::write(site.path("rules.yaml"), rules).unwrap();
    let process = start(&site, &format!("helper: null\nrules: {}", site.path("rules.yaml").display())).await;
    let _machines = (site.servers("web", 1, showing(1, None)).await, site.servers("db", 1, |_| ()).await);
    let note = |name| host(&process, name)["note"].as_str().unwrap_or_default().to_owned();
    eventually("both are deferred", || {
        note("db1").ends_with("no key") && note("web1").contains("key SHA256:")
    })
    .await;

    let (other, file) = (Site::new(), site.path("key"));
    let step = json!({"name": "key", "provider": "files", "action": "line_add", "attrs": {"path": "key", "line": "${machine.key}"}});
    let providers = json!({"files": {"source": "builtin/file", "config": {"root": site.path("")}}});
    let _process = start(&other, &format!("providers: {providers}\nsteps: {{before: [{step}]}}")).await;
    serve(&other.servers("web", 1, showing(1, None)).await).await;
    assert!(note("web1").ends_with(&format!("key {}", std::fs::read_to_string(file).unwrap().trim())));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_api_has_all_operations_and_they_survive_a_kill() {
    let site = Site::new();
    let mut process = start(&site, "admission: {new: invited}").await;
    let post = |process: &Process, path: &str, mut body: Value| {
        (body["who"], body["why"]) = (json!("ann"), json!("test"));
        let (code, text) = process.post(&format!("/api/v1{path}"), TOKEN, &body.to_string()).unwrap();
        (code, serde_json::from_str::<Value>(&text).unwrap())
    };
    for wrong in [
        json!({"name": "a b"}),
        json!({"name": "a", "uses": 0}),
        json!({"name": "a", "valid_for": "2"}),
        json!({"name": "a", "labels": ["a"]}),
    ] {
        assert_eq!(post(&process, "/invite", wrong.clone()).0, 400, "{wrong}");
    }
    let invited = post(&process, "/invite", json!({"name": "web*", "uses": 2})).1["invited"].take();
    let secret = secret_of(invited["file"].as_str().unwrap());
    serve(&site.servers("web", 1, showing(1, Some(&secret))).await).await;
    let uninvited = site.servers("db", 1, showing(1, None)).await;
    let key = is_pending(&process, "db1", "presented no invitation").await["machine"]["pending_key"].take();

    // A change is on disk with its reply, and so is everything before it.
    assert_eq!(post(&process, "/invite", json!({"name": "other"})).0, 200);
    drop(process);
    process = start(&site, "").await;
    assert_eq!(host(&process, "db1")["state"], "pending");
    assert!(command(&site, "invitations").await.out.contains("\tweb*\t1 of 2\t"));
    assert_eq!(post(&process, "/hosts/db1.example.net/accept", json!({})).0, 400);
    assert_eq!(post(&process, "/hosts/db1.example.net/accept", json!({"key": key})).0, 200);
    serve(&uninvited).await;
    assert_eq!(post(&process, "/hosts/web1.example.net/forget", json!({})).0, 200);
    assert_eq!(
        post(&process, &format!("/invitations/{}/uninvite", invited["id"].as_str().unwrap()), json!({})).0,
        200
    );
    let _others = site.servers("web", 2, showing(2, Some(&secret))).await;
    is_pending(&process, "web1", "has a different host key").await;
    is_pending(&process, "web2", "canceled").await;
    assert_eq!([(); 2].map(|()| post(&process, "/hosts/db1.example.net/remove", json!({})).0), [200, 404]);

    let audit = std::fs::read_to_string(site.path("state/audit.log")).unwrap();
    let records: Vec<Value> = audit.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let operations: Vec<_> = records.iter().map(|record| record["verb"].as_str().unwrap()).collect();
    assert_eq!(operations, ["invite", "invite", "accept", "forget", "uninvite", "remove", "remove"]);
    assert!(
        audit.contains(key.as_str().unwrap()) && audit.contains("2 uses") && !audit.contains(&secret),
        "{audit}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_impostor_is_not_recommended_and_takes_no_record_with_it() {
    let site = Site::new();
    let process =
        start(&site, &format!("{FLEET_LOGIN}\nadmission: {{new: anyone, evidence_within: 500ms}}")).await;
    let real = site.servers("web", 1, showing(1, None)).await;
    serve(&real).await;
    eventually("it serves", || host(&process, "web1")["state"] == "serving").await;
    let credential = host(&process, "web1")["credential"].clone();
    assert!(credential["issued"].as_i64().unwrap() > 0);

    let impostor = site.servers("web", 1, |_| {}).await;
    is_pending(&process, "web1", "is bound to the host key").await;
    let listed = command(&site, "hosts --state pending").await;
    assert!(listed.out.contains("web1") && !listed.err.contains("accept"), "{listed:?}");
    impostor.stop().await;
    assert!(
        command(&site, "forget --cause pending --reason impostor").await.out.contains("1 server forgotten")
    );
    let after = host(&process, "web1");
    assert_eq!((&after["state"], &after["credential"]), (&json!("serving"), &credential));
}
