//! Tests that missing and mistyped values are reported by name, with where they were looked for and similar
//! names, within a given time. Nothing is written meanwhile, and an empty value counts as set.

use std::fs;

use quartermaster_mesh_proto::Kind;
use quartermaster_mesh_proto::registry::{RegistryEntry, ValueSource, VaultSource};
use serde_json::{Value, json};

use crate::support::{Module, Options, Site, eventually, eventually_equals};

/// Runs `node status` for the first machine. Returns its exit code, stdout and stderr.
fn status(site: &Site, more: &[&str]) -> (Option<i32>, String, String) {
    let state = site.web1().state();
    let run = site.verb(&["node", "status", "--state-dir", state.to_str().unwrap()], more);
    let [out, err] = [run.stdout, run.stderr].map(|text| String::from_utf8(text).unwrap());
    (run.status.code(), out, err)
}

/// Everything that a module waits for, according to the status.
fn missing(site: &Site, module: &str) -> Vec<Value> {
    let (_, out, _) = status(site, &["--json"]);
    let status: Value = serde_json::from_str(&out).unwrap_or_default();
    status["modules"][module]["waiting"].as_array().cloned().unwrap_or_default()
}

/// Three of five values are missing: the log, the status and the waiting command name all three, and existing
/// files stay. When all values are set, the same command succeeds immediately.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_missing_values_are_reported_in_time() {
    let mut site = Site::running(&["web1"], 1).await;
    for name in ["a", "b"] {
        site.config("web1", "forge", name, "1").await;
    }
    site.store("own/forge/pw", b"canary of c43");
    let text = "${config:a}${config:b}${config:c}${port:http}${secret:gone}${secret:pw}";
    let module = site.web1().module("forge").file("a", text).secret("gone").secret("pw");
    fs::write(site.web1().path("a"), "as before").unwrap();
    site.assign(&module).await;
    site.says("web1", "forge", "waiting config c no-entry, port http absent, secret gone absent").await;
    let (code, out, _) = status(&site, &["--applied-within", "1"]);
    assert_eq!(code, Some(1), "{out}");
    for line in
        ["waits for config c: no-entry", "waits for port http: absent", "waits for secret gone: absent"]
    {
        assert!(out.contains(line), "{line}: {out}");
    }
    let (code, out, _) = status(&site, &["forge", "--json", "--applied-within", "0"]);
    let shown: Value = serde_json::from_str(&out).unwrap();
    assert_eq!((code, shown["modules"]["forge"]["waiting"].as_array().unwrap().len()), (Some(1), 3));
    let log = site.web1().log();
    let line = log
        .lines()
        .find(|line| line.contains("config c (no-entry), port http (absent), secret gone (absent)"));
    assert!(
        line.is_some_and(|line| line.contains(r#""level":"info""#)),
        "at an ordinary level, all in one line"
    );
    assert_eq!(site.web1().read("a").unwrap(), "as before");

    site.config("web1", "forge", "c", "3").await;
    site.store("own/forge/gone", b"canary of c43 too");
    site.assign(&module.with("placement", json!({"port": {"http": 80}}))).await;
    let (code, out, _) = status(&site, &["forge", "--applied-within", "45"]);
    assert_eq!((code, out.contains("forge: applied")), (Some(0), true), "{out}");
    site.check_secrets();
}

/// A failed module ends the wait immediately, a missing client has its own exit code, and a module that
/// doesn't exist is an error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permanent_error_ends_waiting() {
    let mut site = Site::running(&["web1"], 1).await;
    site.assign(&site.web1().module("forge").file("a", "${confg:a}")).await;
    // The command must not wait ten hours after the module has failed.
    let (code, out, _) = status(&site, &["--applied-within", "36000"]);
    assert!(
        code == Some(1)
            && out.contains("line 1: confg a: unknown kind of placeholder; did you mean `config`?"),
        "{out}"
    );
    let (code, out, err) = status(&site, &["Forge", "--applied-within", "1"]);
    assert_eq!(
        (code, out.as_str(), err.as_str()),
        (Some(1), "", "error: web1 has no module `Forge`; did you mean `forge`?\n")
    );
    site.web1_mut().client = None;
    let (code, _, err) = status(&site, &["--applied-within", "1"]);
    assert!(code == Some(1) && err.contains("no mesh client (the command `node`) responds"), "{err}");
}

/// A missing bucket, subject, permission or entry is reported by name.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_bucket_subject_permission_and_entry_are_named() {
    let mut site =
        Site::start(Options { rules: Some("deny provisioner.web1 own/denied/*\n"), ..Options::default() })
            .await;
    site.start_machines().await;
    let looked = |module: &str| -> Vec<(String, String)> {
        let text = |one: &Value, name: &str| one[name].as_str().unwrap_or_default().to_owned();
        missing(&site, module).iter().map(|one| (text(one, "why"), text(one, "looked"))).collect()
    };
    let wait = async |module: &Module, why: &str, place: &str| {
        site.assign(module).await;
        let wanted = [(why.to_owned(), place.to_owned())];
        eventually(place, || (looked(&module.name) == wanted).then_some(())).await;
    };
    let module = |name: &str, text: &str| site.web1().module(name).file(name, text);
    // A missing entry, and a missing bucket.
    wait(
        &module("entry", "${config:a.b}"),
        "no-entry",
        "web1.entry.a=2Eb in the bucket mesh-config_resolved",
    )
    .await;
    let entry = json!({"provision": "sql", "provider": "db", "credential": "none"});
    let bound = module("bucket", "${bound:sql:host}").requires(entry);
    wait(&bound, "no-bucket", "web1.bucket.sql in the bucket db_bound").await;
    // A subject without a responder, because the registry has a wrong name.
    let elsewhere = |entry: RegistryEntry| match entry.source {
        ValueSource::Vault(vault) => RegistryEntry {
            source: ValueSource::Vault(VaultSource { request: "mesh-vualt.get".to_owned(), ..vault }),
            ..entry
        },
        _ => entry,
    };
    let entries = RegistryEntry::defaults(None);
    let secret = entries.iter().find(|entry| entry.kind == Kind::Secret).unwrap().clone();
    site.register(&elsewhere(secret.clone())).await;
    wait(&module("subject", "${secret:pw}").secret("pw"), "no-answer", "own/subject/pw at mesh-vualt.get")
        .await;
    site.register(&secret).await;
    wait(&module("absent", "${secret:pw}").secret("pw"), "absent", "own/absent/pw at mesh-vault.get").await;
    // A rejection by the vault's own rules fails the module with the reason.
    site.assign(&module("denied", "${secret:pw}").secret("pw")).await;
    let said = site.is("web1", "denied", "failed").await;
    assert!(said.starts_with("failed secret pw: the vault refused: "), "{said}");
    // A kind of value whose owner isn't registered.
    site.unregister("bound").await;
    wait(&bound, "no-entry", "bound in the bucket mesh-provisioner_registry").await;
}

/// Names with wrong case or a typo are reported with similar names. An empty value is a value.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mistyped_name_gets_suggestion_and_empty_value_counts() {
    let site = Site::running(&["web1"], 1).await;
    site.config("web1", "forge", "title", "\"ours\"").await;
    site.config("web1", "forge", "empty", "\"\"").await;
    let plan = json!({"port": {"http": 80}});
    let module =
        site.web1().module("forge").file("a", "${config:Title}${config:titel}${port:htpp}${config:empty}");
    site.assign(&module.with("placement", plan)).await;
    site.says("web1", "forge", "waiting config Title no-entry, config titel no-entry, port htpp absent")
        .await;
    let near: Vec<Value> = missing(&site, "forge").iter().map(|one| one["near"].clone()).collect();
    assert_eq!(near, [json!("title"), json!("title"), json!("http")]);
    let (_, out, _) = status(&site, &["forge"]);
    assert!(
        out.contains("expected web1.forge.Title in the bucket mesh-config_resolved; did you mean `title`?"),
        "{out}"
    );
    assert!(site.web1().files().is_empty(), "nothing is written");
    // Errors that can't resolve themselves also suggest similar names.
    let check = async |name: &str, module: Module, says: &str| {
        site.assign(&module).await;
        let said = site.is("web1", name, "failed").await;
        assert!(said.ends_with(says), "{name}: {said}");
    };
    let module = |name: &str, text: &str| site.web1().module(name).file(name, text);
    check(
        "secret",
        module("secret", "${secret:Pw}").secret("pw"),
        "the module's plan does not list this secret; did you mean `pw`?",
    )
    .await;
    let entry = json!({"provision": "postgres", "provider": "db", "credential": "none"});
    let bound = module("bound", "${bound:postgers:host}").requires(entry);
    check("bound", bound, "the module's plan does not list this provision; did you mean `postgres`?").await;
    let collected = module("collected", "${shell:zsh}").collects("shell:Zsh", "#");
    check(
        "collected",
        collected,
        "the module's plan does not list this collection; did you mean `shell:Zsh`?",
    )
    .await;
    // Setting a value that nobody needs prints a warning if a similar one is needed.
    eventually_equals(4, || async { site.needs("web1", "forge").await.len() }).await;
    let set = site.mesh(&["config", "set", "web1", "forge", "titell", "x"]);
    let said = String::from_utf8_lossy(&set.stderr).into_owned();
    let missing = ["config Title", "config titel", "port htpp"]
        .map(|value| format!("warning: {value} is not set, so the module forge is not applied on web1\n"));
    assert_eq!(
        said,
        format!(
            "warning: forge on web1 uses the config key `titel`, but not `titell`; check the spelling\n{}",
            missing.concat()
        )
    );
    let shown = site.mesh(&["show", "web1", "Forge"]);
    let said = String::from_utf8_lossy(&shown.stderr).into_owned();
    assert_eq!(
        (shown.status.code(), said.as_str()),
        (Some(1), "error: Forge is not assigned to web1; did you mean `forge`?\n")
    );
    // An empty value fills its file.
    site.assign(&site.web1().module("forge").file("a", "<${config:empty}>")).await;
    site.web1().holds("a", "<>").await;
}

/// Rejected logins and missing permissions are reported with the broker's message, including the subject.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broker_refusal_is_reported_with_its_subject() {
    let mut site = Site::start(Options::default()).await;
    let account = site.web1().account();
    let credentials = site.broker.credentials(&account);
    let good = fs::read(&credentials).unwrap();
    site.broker.renew(&account);
    site.start_machines().await;
    eventually("it is told", || {
        status(&site, &[]).1.contains("  broker: authorization violation").then_some(())
    })
    .await;
    let (code, out, _) = status(&site, &["--applied-within", "1"]);
    assert!(code == Some(1) && out.starts_with("web1: not connected to a broker, 0 modules\n"), "{out}");
    let log = site.web1().log();
    let line = log
        .lines()
        .find(|line| line.contains("the broker") && line.contains("authorization violation"))
        .unwrap();
    assert!(line.contains("provisioner.web1") && line.contains(r#""level":"warning""#), "{line}");

    // The client may connect, but not read its machine's entries.
    site.broker.replace("CREATE.*.provisioner:web1.$KV.*.web1.>", "CREATE.*.provisioner:web1.$KV.*.nobody.>");
    site.broker.reload();
    fs::write(&credentials, good).unwrap();
    site.assign(&site.web1().module("forge").file("a", "${config:a}")).await;
    // It can't read its previous reports either, so use its own status.
    eventually("it waits", || {
        missing(&site, "forge").first().filter(|one| one["why"] == "not-loaded").map(drop)
    })
    .await;
    // Two watches are refused, in any order. The log names both, and the status the last one.
    let subjects = ["$KV.mesh-config_resolved.web1.>", "$KV.mesh-provisioner_collect.web1.>"];
    let names = |line: &str, subject: &str| {
        line.contains("Permissions Violation for Publish to") && line.contains(subject)
    };
    eventually("both subjects are logged", || {
        let log = site.web1().log();
        let warnings = || log.lines().filter(|line| line.contains(r#""level":"warning""#));
        subjects.iter().all(|subject| warnings().any(|line| names(line, subject))).then_some(())
    })
    .await;
    eventually("the subject is named", || {
        let (_, out, _) = status(&site, &["forge"]);
        let said = out.lines().find(|line| line.starts_with("  broker: "))?;
        subjects.iter().any(|subject| names(said, subject)).then_some(())
    })
    .await;
    site.config("web1", "forge", "a", "1").await;
    site.broker.configure(site.accounts());
    site.broker.reload();
    site.web1().holds("a", "1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jinja_waits_only_for_values_without_a_default() {
    let mut site = Site::running(&["web1"], 1).await;
    let text = "{% for host in config.hosts %}{{ host }}:{{ config.port | default(80) }}/{{ dir.a | d('') }} {% endfor %}{{ secret.pw | json }}";
    site.assign(&site.web1().module("forge").file_with("a", text, json!({"engine": "jinja"})).secret("pw"))
        .await;
    site.says("web1", "forge", "waiting config hosts no-entry, secret pw absent").await;
    site.config("web1", "forge", "hosts", r#"["a","b"]"#).await;
    site.store("own/forge/pw", b"canary of jinja");
    site.web1().holds("a", r#"a:80/ b:80/ "canary of jinja""#).await;
    site.config("web1", "forge", "port", "81").await;
    site.web1().holds("a", r#"a:81/ b:81/ "canary of jinja""#).await;
}
