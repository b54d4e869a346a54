//! Tests how files are rendered with values, and how modules wait for missing values.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::process::Command;

use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_proto::{Kind, esc, key, registry, unesc};
use quartermaster_test_support::wait::eventually_equals;
use serde_json::json;

use crate::support::Site;

const APPLIED_ONE: &str = "applied a=written";

/// The file has the expected bytes, mode and owner. The report on the subject and in the bucket are the same
/// and have the right digests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn complete_module_is_rendered_and_reported() {
    let mut site = Site::running(&["web1"], 1).await;
    site.store("own/forge/pw", b"s3cret of t1");
    site.config("web1", "forge", "http.port", "3000").await;
    let module = site
        .web1()
        .module("forge")
        .file_with("etc/app.ini", "port=${config:http.port}\npw=${secret:pw}\n", json!({"mode": "0640"}))
        .file_with("etc/plain", "data=${dir:data}\n", json!({"mode": "0644"}))
        .secret("pw")
        .with("placement", json!({"dir": {"data": "/var/lib/forge"}}));
    site.assign(&module).await;
    site.says("web1", "forge", "applied etc/app.ini=written, etc/plain=written").await;
    assert_eq!(site.web1().read("etc/app.ini").unwrap(), "port=3000\npw=s3cret of t1\n");
    assert_eq!(site.web1().read("etc/plain").unwrap(), "data=/var/lib/forge\n");
    for (file, mode) in [("etc/app.ini", 0o640), ("etc/plain", 0o644)] {
        let found = std::fs::metadata(site.web1().path(file)).unwrap();
        assert_eq!(found.permissions().mode() & 0o7777, mode, "{file}");
        assert_eq!(found.uid(), rustix::process::geteuid().as_raw(), "{file}");
    }
    let kept = site.connection.get(key::APPLIED, "web1.forge").await.unwrap();
    let published = site.tap.since(0, "prov.applied.web1.forge");
    assert_eq!(published.last().unwrap().body, kept);
    let report = site.report("web1", "forge").await.unwrap();
    let plain = Digest::of(b"data=/var/lib/forge\n").to_string();
    assert_eq!(report["files"][1]["digest"], json!(plain));
    let secret = report["files"][0]["digest"].as_str().unwrap().to_owned();
    assert!(secret.starts_with("hmac-sha256:"), "{secret}");
    let file = site.web1().path("etc/app.ini");
    let printed = Command::new(quartermaster_emulator::program("quartermaster-mesh").unwrap())
        .args(["node", "digest"])
        .arg(file)
        .arg("--state-dir")
        .arg(site.web1().state())
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&printed.stdout).into_owned();
    assert!(printed.contains(&secret), "{printed} {secret}");
    site.check_secrets();
}

/// All missing values are reported at once, and the report gets shorter as they are set.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_values_are_all_reported_until_they_arrive() {
    let mut site = Site::running(&["web1"], 1).await;
    let module = site.web1().module("forge").file("a", "${config:a}${config:b}${secret:pw}").secret("pw");
    std::fs::write(site.web1().path("a"), "as before").unwrap();
    site.assign(&module).await;
    let (a, b, pw) = ("config a no-entry", "config b no-entry", "secret pw absent");
    site.says("web1", "forge", &format!("waiting {a}, {b}, {pw}")).await;
    assert_eq!(site.web1().read("a").unwrap(), "as before");
    let log = site.web1().log();
    assert!(log.contains("waiting"), "the log says so at an ordinary level");
    site.config("web1", "forge", "b", "\"2\"").await;
    site.says("web1", "forge", &format!("waiting {a}, {pw}")).await;
    site.store("own/forge/pw", b"t2-secret");
    site.says("web1", "forge", &format!("waiting {a}")).await;
    site.config("web1", "forge", "a", "\"1\"").await;
    site.says("web1", "forge", APPLIED_ONE).await;
    assert_eq!(site.web1().read("a").unwrap(), "12t2-secret");
    site.check_secrets();
}

/// A module waits for a placement value that its plan lacks, and for a kind of value without an owner.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn placement_value_and_registry_owner_are_awaited() {
    let site = Site::running(&["web1"], 1).await;
    let module = site.web1().module("forge").file("a", "${port:http}");
    site.assign(&module).await;
    site.says("web1", "forge", "waiting port http absent").await;
    site.assign(&module.with("placement", json!({"port": {"http": 3000}}))).await;
    site.says("web1", "forge", APPLIED_ONE).await;
    assert_eq!(site.web1().read("a").unwrap(), "3000");

    site.unregister("config").await;
    site.assign(&site.web1().module("hub").file("b", "${config:a}")).await;
    site.says("web1", "hub", "waiting registry config no-entry").await;
    site.config("web1", "hub", "a", "1").await;
    site.says("web1", "hub", "waiting registry config no-entry").await;
    let entries = registry::RegistryEntry::defaults(None);
    site.register(entries.iter().find(|entry| entry.kind == Kind::Config).unwrap()).await;
    site.says("web1", "hub", "applied b=written").await;
}

/// Errors that can't resolve themselves fail their module with the position; other modules continue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permanent_error_fails_only_its_module() {
    let site = Site::running(&["web1"], 1).await;
    let module = |name: &str, text: &str| site.web1().module(name).file(name, text);
    site.assign(&module("kind", "\n${foo:bar}")).await;
    site.assign(&module("secret", "${secret:x}")).await;
    site.assign_text("web1.noplan", r#"{"node":"web1","module":"noplan","serial":1000,"provisioning":7}"#)
        .await;
    site.assign_text("web1.broken", "{").await;
    site.assign(&module("good", "fine")).await;
    site.says("web1", "good", "applied good=written").await;
    site.says("web1", "kind", "failed template `kind.tpl`, line 2: foo bar: unknown kind of placeholder")
        .await;
    site.says(
        "web1",
        "secret",
        "failed template `secret.tpl`, line 1: secret x: the module's plan does not list this secret",
    )
    .await;
    let said = site.is("web1", "noplan", "failed").await;
    assert!(said.contains("the module's plan cannot be read: provisioning"), "{said}");
    // This isn't an assignment, so no module is reported.
    assert_eq!(site.said("web1", "broken").await, "");
    assert_eq!(site.web1().files().into_keys().collect::<Vec<_>>(), ["good"]);
}

/// An empty string is a value, `null` is not. Values are inserted byte for byte and never parsed as
/// templates.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_are_rendered_as_stored() {
    let mut site = Site::running(&["web1"], 1).await;
    site.store("own/t6/pw", b"${config:a} $1 \\1 $$ t6");
    for (module, name, stored) in [
        ("t5", "empty", "\"\""),
        ("t5null", "none", "null"),
        ("t6", "a", r#""${secret:pw}""#),
        ("t6", "b", r#""$1 \\1 $$""#),
        ("t8", "big", "9007199254740993"),
        ("t8", "huge", "1e400"),
        ("t8", "yes", "true"),
        ("t8", "list", "[1, 2]"),
        ("t8", "object", r#"{"b": 1, "a":[]}"#),
        ("t8", "text", "no JSON at all"),
    ] {
        site.config("web1", module, name, stored).await;
    }
    let module = |name: &str, text: &str| site.web1().module(name).file(name, text);
    site.assign(&module("t5", "<${config:empty}>")).await;
    site.assign(&module("t5null", "<${config:none}>")).await;
    site.assign(&module("t6", "${config:a}|${secret:pw}|${config:b}").secret("pw")).await;
    let all = "${config:big} ${config:huge} ${config:yes} ${config:list} ${config:object} ${config:text}";
    site.assign(&module("t8", all)).await;
    for (module, text) in [
        ("t5", "<>"),
        ("t6", "${secret:pw}|${config:a} $1 \\1 $$ t6|$1 \\1 $$"),
        ("t8", r#"9007199254740993 1e400 true [1, 2] {"b": 1, "a":[]} no JSON at all"#),
    ] {
        site.says("web1", module, &format!("applied {module}=written")).await;
        assert_eq!(site.web1().read(module).unwrap(), text);
    }
    let said = site.is("web1", "t5null", "failed").await;
    assert!(said.starts_with("failed config none: "), "{said}");
    assert_eq!(site.web1().read("t5null"), None);
    site.check_secrets();
}

/// Only the exact syntax is a placeholder, dollar signs escape it, and other braces stay.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn placeholder_needs_exact_syntax() {
    let site = Site::running(&["web1"], 1).await;
    site.config("web1", "forge", "a", "3000").await;
    let rest = "${HOME} $${HOME} ${v:-x} ${v:=x} {{ .Values.x }} {% if a %} rate(x{job=\"$job\"}[5m]) $$";
    let module = site
        .web1()
        .module("forge")
        .file("a", &format!("$${{config:a}} $$${{config:a}} ${{config:a}} {rest} $${{v:1:2}}"));
    site.assign(&module).await;
    site.says("web1", "forge", APPLIED_ONE).await;
    assert_eq!(site.web1().read("a").unwrap(), format!("${{config:a}} $3000 3000 {rest} ${{v:1:2}}"));
}

/// Filters work in files that enable them. In others, `|` is part of the name.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn filters_quote_values_for_their_format() {
    let mut site = Site::running(&["web1"], 1).await;
    let value = "it's \"q\"\nx=1 \\ t9";
    site.store("own/forge/pw", value.as_bytes());
    site.store("own/line/pw", value.as_bytes());
    let with = json!({"filters": true});
    let module = site
        .web1()
        .module("forge")
        .file_with("json", "{\"v\":${secret:pw|json}}", with.clone())
        .file_with("toml", "v = ${secret:pw|toml}\n", with.clone())
        .file_with("sh", "v=${secret:pw|shell}\n", with.clone())
        .file_with("base64", "${secret:pw|base64}", with.clone())
        .secret("pw");
    site.assign(&module).await;
    site.assign(&site.web1().module("line").file_with("line", "${secret:pw|line}", with).secret("pw")).await;
    site.config("web1", "plain", "a|json", "\"part of the name\"").await;
    site.assign(&site.web1().module("plain").file("plain", "${config:a|json}")).await;
    site.is("web1", "forge", "applied").await;
    let machine = site.web1();
    let parsed: serde_json::Value = serde_json::from_str(&machine.read("json").unwrap()).unwrap();
    assert_eq!(parsed["v"], json!(value));
    assert_eq!(machine.read("toml").unwrap(), "v = \"it's \\\"q\\\"\\nx=1 \\\\ t9\"\n");
    let script = format!(". {}; printf %s \"$v\"", machine.path("sh").display());
    let printed = Command::new("sh").args(["-c", &script]).output().unwrap();
    assert_eq!(String::from_utf8(printed.stdout).unwrap(), value);
    let decoded =
        base64::Engine::decode(&base64::engine::general_purpose::STANDARD, machine.read("base64").unwrap());
    assert_eq!(decoded.unwrap(), value.as_bytes());
    site.says("web1", "plain", "applied plain=written").await;
    assert_eq!(machine.read("plain").unwrap(), "part of the name");
    let said = site.is("web1", "line", "failed").await;
    assert!(said.starts_with("failed secret pw: "), "{said}");
    site.check_secrets();
}

/// Every text has exactly one token, for all byte values.
#[test]
fn names_and_subject_tokens_map_one_to_one() {
    for byte in 1..=255_u8 {
        let text = char::from(byte).to_string();
        let token = esc(&text);
        assert_eq!(unesc(&token).as_ref(), Some(&text), "{token}");
        assert!(!token.bytes().any(|byte| byte == b'.' || byte <= b' '), "{token}");
        // The lower-case form of an escape is invalid.
        let lower: String =
            token.chars().map(|c| if token.contains('=') { c.to_ascii_lowercase() } else { c }).collect();
        assert!(lower == token || unesc(&lower).is_none(), "{lower}");
    }
    for (text, token) in
        [("web1.example.com", "web1=2Eexample=2Ecom"), ("shell:zsh:normal", "shell=3Azsh=3Anormal")]
    {
        assert_eq!(esc(text), token);
    }
    for token in ["", "=", "=4", "=41", "=2e", "a.b", "=GG", "=FF"] {
        assert_eq!(unesc(token), None, "{token}");
    }
}

/// The same with real programs: a machine name with dots, and a collection with colons.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_with_dots_and_colons_work_in_every_key() {
    let node = "web1.example.com";
    let site = Site::running(&[node], 1).await;
    site.config(node, "forge", "http.port", "1").await;
    // Keys with plain dots are accepted, but the escaped form wins if both exist.
    site.connection.put(key::CONFIG, "web1=2Eexample=2Ecom.forge.http.host", "\"dotted\"").await;
    site.connection.put(key::CONFIG, "web1=2Eexample=2Ecom.forge.http.port", "2").await;
    site.connection.put(key::CONFIG, "web1=2Eexample=2Ecom.forge.=61", "3").await;
    let module = site
        .web1()
        .module("forge")
        .file("a", "${config:http.port} ${config:http.host}")
        .item("shell:zsh:normal", "text\n");
    site.assign(&module).await;
    site.says(node, "forge", APPLIED_ONE).await;
    assert_eq!(site.web1().read("a").unwrap(), "1 dotted");
    let items = || async {
        site.connection.entries(key::COLLECT, "").await.into_keys().collect::<Vec<_>>().join(" ")
    };
    eventually_equals("web1=2Eexample=2Ecom.shell=3Azsh=3Anormal.forge".to_owned(), items).await;
    let needs = || async { site.needs(node, "forge").await.join(" ") };
    eventually_equals("config.http=2Ehost config.http=2Eport".to_owned(), needs).await;
}

/// Needs are recorded once per kind and name while values are missing. Needs that a new plan no longer has
/// are removed, and known values are not requested again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn needs_are_recorded_and_dropped_with_their_placeholders() {
    let mut site = Site::running(&["web1"], 1).await;
    site.store("own/forge/pw", b"t11-secret");
    let module = site
        .web1()
        .module("forge")
        .file("a", "${config:a}${config:b}${secret:pw}")
        .file("b", "${config:a}")
        .item("c", "${config:a}")
        .secret("pw");
    site.assign(&module).await;
    site.says("web1", "forge", "waiting config a no-entry, config b no-entry").await;
    let needs = || async { site.needs("web1", "forge").await.join(" ") };
    eventually_equals("config.a config.b secret.pw".to_owned(), needs).await;
    let need: serde_json::Value =
        serde_json::from_slice(&site.connection.get(key::NEEDS, "web1.forge.config.a").await.unwrap())
            .unwrap();
    let path = |name: &str| site.web1().path(name).to_str().unwrap().to_owned();
    let expected = json!({
        "node": "web1", "module": "forge", "kind": "config", "name": "a", "owner": "mesh-config",
        "by": [path("a"), path("b"), "item:c"],
    });
    assert_eq!(need, expected);
    let fewer = site.web1().module("forge").file("a", "${config:a}${secret:pw}").secret("pw");
    site.assign(&fewer).await;
    site.says("web1", "forge", "waiting config a no-entry").await;
    crate::support::eventually_equals(vec!["config.a".to_owned(), "secret.pw".to_owned()], || {
        site.needs("web1", "forge")
    })
    .await;
    site.config("web1", "forge", "a", "1").await;
    site.says("web1", "forge", APPLIED_ONE).await;
    let asked = site.audit().iter().filter(|line| line.starts_with("get ")).count();
    assert_eq!(asked, 1, "{:?}", site.audit());
    site.check_secrets();
}
