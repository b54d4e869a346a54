//! Tests providers and consumers: the list of consumers that a provider gets, and the values that it gives
//! them.

use std::fs;
use std::process::Command;

use quartermaster_mesh_proto::key;
use serde_json::{Value, json};

use crate::support::{Machine, Module, Options, Site, eventually, eventually_equals};

/// What a consumer requires.
fn entry(local: Option<&str>) -> Value {
    let mut entry = json!({"provision": "postgres", "provider": "db", "credential": "pair"});
    if let Some(local) = local {
        entry["local"] = json!(local);
    }
    entry
}

fn provider(machine: &Machine) -> Module {
    machine
        .module("db")
        .file_with("consumers", "${consumers:postgres}", json!({"mode": "0600"}))
        .provides("postgres")
}

fn list(machine: &Machine) -> Option<Vec<Value>> {
    serde_json::from_str(&machine.read("consumers")?).ok()
}

/// The credentials in the file, in order.
fn credentials(machine: &Machine) -> Option<Vec<String>> {
    Some(list(machine)?.iter().map(|one| one["credential"].as_str().unwrap().to_owned()).collect())
}

/// Lists all consumers on all machines, ordered by assignment key and then as in the plan.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumers_of_all_machines_are_listed_in_order() {
    let mut site = Site::running(&["web1", "web2"], 1).await;
    for (name, value) in [
        ("pair/db/postgres/web1/forge/second", "t34-forge-second"),
        ("pair/db/postgres/web1/forge/first", "t34-forge-first"),
        ("pair/db/postgres/web2/app", "t34-web2-app"),
        ("pair/db/postgres/web1/a.b", "t34-web1-ab"),
    ] {
        site.store(name, value.as_bytes());
    }
    site.assign(&site.web2().module("app").requires(entry(None))).await;
    let forge = site.web1().module("forge").requires(entry(Some("second"))).requires(entry(Some("first")));
    let other = json!({"provision": "dns", "provider": "other", "credential": "none"});
    site.assign(&forge.requires(other)).await;
    site.assign(&site.web1().module("a.b").requires(entry(None))).await;
    site.assign(&provider(site.web2())).await;
    let one = |consumer: &str, module: &str, local: &str, value: &str| {
        let tail = if local.is_empty() { String::new() } else { format!("/{local}") };
        let credential = format!("pair/db/postgres/{consumer}/{module}{tail}");
        json!({"consumer": consumer, "module": module, "local": local, "credential": credential, "value": value})
    };
    let expected = vec![
        one("web1", "a.b", "", "t34-web1-ab"),
        one("web1", "forge", "second", "t34-forge-second"),
        one("web1", "forge", "first", "t34-forge-first"),
        one("web2", "app", "", "t34-web2-app"),
    ];
    eventually("all are listed", || (list(site.web2())? == expected).then_some(())).await;
    assert!(!site.web2().read("consumers").unwrap().contains([' ', '\n']), "compact, without a line feed");
    site.check_secrets();
}

/// Consumers whose credential is rejected or missing are left out and reported; all others are listed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_without_credential_is_left_out() {
    let rules = Some("deny provisioner.web1 pair/db/postgres/web1/refused\n");
    let mut site = Site::start(Options { rules, ..Options::default() }).await;
    site.start_machines().await;
    site.store("pair/db/postgres/web1/good", b"t35-good-one");
    for module in ["good", "refused"] {
        site.assign(&site.web1().module(module).requires(entry(None))).await;
    }
    // A credential issued by the provider's software doesn't exist before that software creates it.
    let issued = json!({"provision": "postgres", "provider": "db", "credential": "issued"});
    site.assign(&site.web1().module("absent").requires(issued)).await;
    site.assign(&provider(site.web1())).await;
    site.says("web1", "db", "applied consumers=written").await;
    let good = ["pair/db/postgres/web1/good".to_owned()];
    let found = credentials(site.web1()).unwrap();
    assert!(
        found.contains(&good[0]) && !found.contains(&"pair/db/postgres/web1/refused".to_owned()),
        "{found:?}"
    );
    let log = site.web1().log();
    assert!(log.contains("pair/db/postgres/web1/refused"), "it is said who is left out");
    site.check_secrets();
}

/// If the vault doesn't answer, the previous list stays.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn vault_outage_keeps_consumer_list() {
    let mut site = Site::running(&["web1"], 1).await;
    site.store("pair/db/postgres/web1/forge", b"t36-secret");
    site.assign(&site.web1().module("forge").requires(entry(None))).await;
    site.assign(&provider(site.web1())).await;
    eventually("it is listed", || (list(site.web1())?.len() == 1).then_some(())).await;
    let before = site.web1().read("consumers").unwrap();
    site.kill_vault();
    site.web1_mut().restart_client();
    site.says("web1", "db", "waiting consumers postgres no-answer").await;
    assert_eq!(site.web1().read("consumers").unwrap(), before);
    site.check_secrets();
}

/// New, removed and rotated consumers on another machine update the list, but no other files.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_list_follows_bindings_and_rotations() {
    let mut site = Site::running(&["web1", "web2"], 1).await;
    site.assign(&provider(site.web1())).await;
    site.assign(&site.web1().module("other").file("other", "x")).await;
    site.web1().holds("consumers", "[]").await;
    site.says("web1", "other", "applied other=written").await;
    let before = fs::metadata(site.web1().path("other")).unwrap().modified().unwrap();
    let name = "pair/db/postgres/web2/forge";
    site.store(name, b"t37-first-value");
    let bound = site.web2().module("forge").requires(entry(None));
    site.assign(&bound).await;
    let value = || list(site.web1())?.first()?["value"].as_str().map(str::to_owned);
    eventually("it is bound", || value().filter(|value| value == "t37-first-value")).await;
    site.rotate(name);
    let rotated = eventually("it is rotated", || value().filter(|value| value != "t37-first-value")).await;
    site.canary.watch("rotated", rotated.as_bytes());
    site.assign(&site.web2().module("forge")).await;
    site.web1().holds("consumers", "[]").await;
    assert_eq!(fs::metadata(site.web1().path("other")).unwrap().modified().unwrap(), before);
    site.check_secrets();
}

/// A list of consumers that other users can read, that isn't declared as a file of the module, or that
/// belongs to something the module doesn't provide is rejected by the catalogue check, and also by the
/// client.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_list_needs_private_owned_file_of_provider() {
    let site = Site::running(&["web1"], 1).await;
    let module = |name: &str, more: Value| {
        site.web1().module(name).file_with(name, "${consumers:postgres}", more).requires(entry(None))
    };
    for (name, module, says) in [
        ("open", module("open", json!({"mode": "0640"})).provides("postgres"), "must have the mode 0600"),
        (
            "seed",
            module("seed", json!({"owner-at-runtime": "seed", "mode": "0600"})).provides("postgres"),
            "must be `owned`",
        ),
        (
            "stranger",
            module("stranger", json!({"mode": "0600"})),
            "the module's plan does not list this service in `provides`",
        ),
    ] {
        site.assign(&module).await;
        let said = site.is("web1", name, "failed").await;
        assert!(said.contains(says), "{name}: {said}");
        let (file, templates) = (site.at(&format!("{name}.json")), site.at(&format!("{name}.tar")));
        fs::write(&file, module.assignment().to_string()).unwrap();
        fs::write(&templates, module.bytes()).unwrap();
        let run = Command::new(quartermaster_emulator::program("quartermaster-mesh").unwrap())
            .args(["check", "--templates"])
            .args([&templates, &file])
            .output()
            .unwrap();
        let printed = String::from_utf8_lossy(&run.stdout);
        assert!(run.status.code() == Some(1) && printed.contains(says), "{name}: {printed}");
        // Assigning it is rejected too, so nothing reaches the bucket.
        let (folder, file) = module_folder(&site, &format!("{name}-2"), &module);
        let verb = ["assign", "web1", &format!("{name}-2"), "--module", &file, "--templates", &folder];
        let (code, said) = mesh(&site, &verb);
        assert!(code == Some(1) && said.contains("refused: ") && said.contains(says), "{name}: {said}");
        assert!(site.connection.get(key::ASSIGNMENTS, &format!("web1.{name}-2")).await.is_none());
    }
    assert!(site.web1().files().is_empty());
}

/// Writes a module's file and templates like an operator would. Returns the template directory and the file.
fn module_folder(site: &Site, name: &str, module: &Module) -> (String, String) {
    let (folder, file) = (site.at(name), site.at(&format!("{name}.module")));
    fs::create_dir_all(&folder).unwrap();
    for (name, text) in module.templates() {
        fs::write(folder.join(name), text).unwrap();
    }
    let mut declared = module.assignment()["provisioning"].take();
    declared.as_object_mut().unwrap().remove("templates");
    fs::write(&file, declared.to_string()).unwrap();
    (folder.to_str().unwrap().to_owned(), file.to_str().unwrap().to_owned())
}

/// Runs a `quartermaster-mesh` command. Returns its exit code and stderr.
fn mesh(site: &Site, verb: &[&str]) -> (Option<i32>, String) {
    let run = site.mesh(verb);
    (run.status.code(), String::from_utf8_lossy(&run.stderr).into_owned())
}

/// Requiring something that an assigned provider doesn't offer is rejected. A provider that isn't assigned
/// yet is only reported.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_provider_is_reported_and_wrong_one_refused() {
    let site = Site::start(Options::default()).await;
    let assign = |name: &str, module: &Module| {
        let (folder, file) = module_folder(&site, name, module);
        mesh(&site, &["assign", "web1", name, "--module", &file, "--templates", &folder])
    };
    let web = |provider: &str, provision: &str| {
        let entry = json!({"provision": provision, "provider": provider, "credential": "none"});
        // Two modules can't have the same file.
        site.web1().module("web").file(&format!("{provider}-{provision}"), "x").requires(entry)
    };
    let (code, said) = assign("web", &web("db", "postgres"));
    assert_eq!(
        (code, said.as_str()),
        (Some(0), "warning: provisions[0].provider: no machine has the module `db`\n")
    );
    assert_eq!(assign("db", &provider(site.web1())).0, Some(0));
    assert_eq!(assign("web", &web("db", "postgres")), (Some(0), String::new()));
    let (code, said) = assign("web2", &web("DB", "postgres"));
    assert!(code == Some(0) && said.contains("the module `DB`; did you mean `db`?"), "{said}");
    for provision in ["Postgres", "postgers"] {
        let (code, said) = assign("web3", &web("db", provision));
        let wanted = format!(
            "/web3.module:1: provisions[0].provision: `db` does not provide `{provision}`; did you mean `postgres`?\n"
        );
        assert!(code == Some(1) && said.starts_with("refused: ") && said.ends_with(&wanted), "{said}");
    }
    assert!(site.connection.get(key::ASSIGNMENTS, "web1.web3").await.is_none());
}

/// A module waits for a provider's values while the bucket, the entry or the key is missing, and is then
/// filled.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn provided_value_is_awaited_and_rendered() {
    let site = Site::running(&["web1"], 1).await;
    let module = site
        .web1()
        .module("forge")
        .file("a", "${bound:postgres.main:as} ${bound:postgres.main:user} ${bound:postgres.main:port}")
        .requires(entry(Some("main")))
        .requires(entry(Some("log")));
    site.assign(&module).await;
    site.is("web1", "forge", "waiting").await;
    eventually_equals(true, || async { site.said("web1", "forge").await.contains("no-bucket") }).await;
    site.connection.make_bucket("db_bound").await;
    eventually_equals(true, || async { site.said("web1", "forge").await.contains("no-entry") }).await;
    let parts = ["web1", "forge", "postgres", "main"];
    let incomplete = r#"{"state":"bound","as":"forge_web1","user":"u","values":{"host":"db1"}}"#;
    site.bind("db", &["web1", "forge", "postgres", "log"], incomplete).await;
    site.bind("db", &parts, incomplete).await;
    site.says("web1", "forge", "waiting bound postgres.main:port absent").await;
    let whole = r#"{"state":"bound","as":"forge_web1","user":"u","values":{"host":"db1","port":5432}}"#;
    site.bind("db", &parts, whole).await;
    site.says("web1", "forge", "applied a=written").await;
    assert_eq!(site.web1().read("a").unwrap(), "forge_web1 u 5432");
    // The client only watches its own machine's keys.
    let filters: Vec<String> = site
        .tap
        .since(0, "$JS.API.CONSUMER.CREATE.KV_db_bound.")
        .into_iter()
        .map(|heard| heard.subject.splitn(6, '.').nth(5).unwrap().to_owned())
        .collect();
    assert!(
        !filters.is_empty() && filters.iter().all(|filter| filter.contains(".$KV.db_bound.web1.")),
        "{filters:?}"
    );
}

/// A provider's rejection fails the module with the provider's message until the entry changes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refusing_provider_fails_module_until_it_binds() {
    let site = Site::running(&["web1"], 1).await;
    site.connection.make_bucket("db_bound").await;
    let parts = ["web1", "forge", "postgres"];
    site.bind("db", &parts, r#"{"state":"refused","reason":"no room for another database"}"#).await;
    site.assign(&site.web1().module("forge").file("a", "${bound:postgres:host}").requires(entry(None))).await;
    let said = site.is("web1", "forge", "failed").await;
    assert!(said.contains("no room for another database"), "{said}");
    site.bind("db", &parts, r#"{"state":"bound","values":{"host":"db1"}}"#).await;
    site.says("web1", "forge", "applied a=written").await;
    assert_eq!(site.web1().read("a").unwrap(), "db1");
    assert!(site.connection.get(&key::bound_bucket("db"), "web1.forge.postgres").await.is_some());
}

/// A provider can't inject settings through a host name into files that declare their format.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_provider_cannot_change_other_settings_of_its_consumers_files() {
    let site = Site::running(&["web1"], 1).await;
    site.connection.make_bucket("db_bound").await;
    let hostile = r#"{"state":"bound","values":{"host":"db1\n[security]\ncheck = off"}}"#;
    for module in ["managed", "whole", "free"] {
        site.bind("db", &["web1", module, "postgres"], hostile).await;
    }
    let theirs = "[security]\ncheck = on\n";
    fs::write(site.web1().path("managed.ini"), theirs).unwrap();
    let template = "[db]\nhost = ${bound:postgres:host}\n";
    let module = |name: &str, more: Value| {
        let file = format!("{name}.ini");
        site.web1().module(name).file_with(&file, template, more).requires(entry(None))
    };
    let managed = json!({"owner-at-runtime": "managed", "managed": {"format": "ini"}});
    for module in
        [module("managed", managed), module("whole", json!({"format": "ini"})), module("free", json!({}))]
    {
        site.assign(&module).await;
    }
    for module in ["managed", "whole"] {
        let said = site.is("web1", module, "failed").await;
        assert!(
            said.contains("line 2: bound postgres:host: the value would change other settings"),
            "{said}"
        );
    }
    assert_eq!(site.web1().read("managed.ini").unwrap(), theirs);
    assert_eq!(site.web1().read("whole.ini"), None);
    // Without a declared format, settings can't be distinguished from text.
    site.says("web1", "free", "applied free.ini=written").await;
    assert!(site.web1().read("free.ini").unwrap().contains("check = off"));

    site.bind("db", &["web1", "managed", "postgres"], r#"{"state":"bound","values":{"host":"db1"}}"#).await;
    site.says("web1", "managed", "applied managed.ini=written").await;
    assert_eq!(site.web1().read("managed.ini").unwrap(), format!("{theirs}\n[db]\nhost = db1\n"));
}
