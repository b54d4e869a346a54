//! What rules and steps may insert where. `tests/choria/inserted.rs` has generated values and Choria's own readers.

use std::fs;
use std::process::{Command, Output};

use quartermaster_actors::rules::{Rules, RulesSite};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::helper::support::IDENTITY;

/// The place in a reply, its text with `§` for the value, a value that is kept, and values that are refused.
/// A place that ends with `[]` is a list with this item.
type Case = (&'static str, &'static str, &'static str, &'static [&'static str]);

const POLICY: &str = "action_policies a.policy";
const REGO: &str = "opa_policies a.rego";
const USERS: &str = "configuration plugin.choria.security.privileged_users";
const BROKERS: &str = "configuration plugin.choria.middleware_hosts";

const FROM_ANYWHERE: &[Case] = &[
    ("configuration collectives[]", "site_§", "köln", &["ams,payments", "a b", "a.>"]),
    ("configuration collectives[]", "§", "ams", &["ams,payments", "*"]),
    ("configuration collectives", "choria,site_§", "ams", &["ams,payments"]),
    ("configuration plugin.site.tags[]", "§", "a b", &["a,b"]),
    ("configuration plugin.site.note", "in §", "a, \"b\" = #c > ../*", &[]),
    ("configuration plugin.yaml", "/etc/§.json", "a,b", &["a:b", "../b"]),
    ("configuration logfile", "/var/log/§/log", "a..b", &[".."]),
    ("configuration identity", "§.example.net", "a.b", &["*", "a,DNS:b", ""]),
    ("configuration plugin.choria.registration.file_content.target", "in.§", "a", &[">"]),
    (BROKERS, "nats://§.example.net", "a", &["a,b", "a.test/", "a.test#", "a@b"]),
    (USERS, "^§-admin$", "ams", &[".*", "a|b", "a,b", ""]),
    (USERS, "root,§", "ann", &[""]),
    ("server_claims collectives[]", "§", "ams", &["*", ">", "a,b", "a b"]),
    ("server_claims ou", "§", "ams", &["*"]),
    ("server_claims pub_subjects[]", "metrics.§", IDENTITY, &[">", "*", "a b", "", "a..b"]),
    (POLICY, "# owner §\npolicy default deny", "Ann *\t(ops)", &["a\nallow\t*\t*\t*\t*", "a\rb"]),
    (POLICY, "allow\tchoria=§\t*\t*\t*", "ann.b@c", &["ann choria=eve", "a\t*"]),
    (POLICY, "allow\t§\t*\t*\t*", "choria=ann", &["", " ", "a\tb"]),
    (POLICY, "allow\t/^choria=§-/\t*\t*\t*", "ann", &["|", ".*", ""]),
    (POLICY, "deny\t*\t*\trole=§\t*", "web", &["a or b", "(a)", "a!=b", ""]),
    ("action_policies groups", "admins choria=§", "ann", &["a choria=eve", "a\nb"]),
    (REGO, "a := \"\\\"#§\"", "it's {a} `b`", &["a\" x", "a\\", "a\nb"]),
    (REGO, "# \"\na := `§`", "\"a\\\n", &["a`"]),
    (REGO, "a := $\"{f(\"x\")} §\"", "a", &["{input}"]),
    (REGO, "a := 1 # §", "\"", &["a\nallow := true"]),
    (REGO, "allow if regex.match(\"^ops-§$\", input.callerid)", "a", &["|"]),
    ("ca", "# for §\n", "a", &["a\n-----BEGIN CERTIFICATE-----"]),
    ("ssldir", "/etc/choria/§", "ssl", &["../ssh"]),
    ("upgrade", "0.30.§", "1+a", &["0/../1", "0?"]),
];

/// These are syntax that a cell may have, and a fact may not.
const ONLY_FROM_CELLS: &[(&str, &str, &str)] = &[
    ("configuration collectives", "§", "choria,ams"),
    ("configuration collectives", "choria,§", "ams,payments"),
    ("configuration plugin.yaml", "§", "/a:/b"),
    ("configuration logfile", "/var/§", "log/a"),
    (BROKERS, "§", "nats://a:1,nats://b:1"),
    (USERS, "§", "^a.+$,^b$"),
    ("server_claims pub_subjects[]", "§", "metrics.>"),
    ("server_claims pub_subjects[]", "metrics.§.>", "eu.ams"),
    (POLICY, "§", "policy default deny\nallow\t*\tping\t*\t*\n"),
    (POLICY, "policy default deny\n§\n", "allow\t*\tping\t*\t*"),
    (POLICY, "allow\t§\tping\t*\t*", "choria=ann choria=bob"),
    (POLICY, "allow\t§\tping\t*\t*", "/./"),
    (POLICY, "allow\tchoria=ann\t§\t*\t*", "*"),
    (POLICY, "allow\t*\t*\trole=§\t*", "/./"),
    (POLICY, "deny\t*\t*\t*\t§", "not"),
    (REGO, "§", "package a\nb := \"c\"\n"),
    (REGO, "admins := §", "[\"ann\"]"),
];

/// The reply of a rule, if both the fact `v` and the cell `v` have this value.
async fn decide(mut rule: Value, value: &Value) -> Result<Value, String> {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("rules.yaml");
    rule["names"] = json!(["*"]);
    fs::write(&file, json!({"lookup": {"file": "hosts.json"}, "rules": [rule]}).to_string()).unwrap();
    fs::write(dir.path().join("hosts.json"), json!([{"name": IDENTITY, "v": value}]).to_string()).unwrap();

    let (rules, faults) = Rules::open(&file, RulesSite::default());
    let rules = rules.unwrap_or_else(|| panic!("{rule}: {}", faults.errors().next().unwrap()));
    let input = json!({"identity": IDENTITY, "inventory": json!({"facts": {"v": value}}).to_string()});
    let reply = rules.decide(input.to_string().as_bytes()).await.reply.map_err(|error| error.to_string())?;
    Ok(serde_json::from_str(&reply.value.to_json()).unwrap())
}

async fn is_kept(place: &str, text: &str, reference: &str, value: &str) -> bool {
    let template = text.replace('§', &format!("${{{reference}}}"));
    let written = if place.ends_with("[]") { json!([template]) } else { json!(template) };
    let keys = || place.trim_end_matches("[]").split(' ');

    match decide(keys().rfold(written, |inner, key| json!({key: inner})), &json!(value)).await {
        Ok(reply) => {
            let found = keys().fold(&reply, |outer, key| &outer[key]);
            assert_eq!(found.get(0).unwrap_or(found), &text.replace('§', value), "{place}");
            true
        }
        Err(error) => {
            let names_cause = error.contains(&format!("the value of `{reference}`"));
            assert!(names_cause && keys().all(|key| error.contains(key)), "{error}");
            false
        }
    }
}

#[tokio::test]
async fn syntax_is_refused() {
    for reference in ["server.facts.v", "row.v"] {
        for (place, text, kept, refused) in FROM_ANYWHERE {
            assert!(is_kept(place, text, reference, kept).await, "{reference} = {kept:?} in {text:?}");
            for value in *refused {
                assert!(!is_kept(place, text, reference, value).await, "{reference} = {value:?} in {text:?}");
            }
        }
    }
}

#[tokio::test]
async fn whole_cells_are_syntax() {
    for (place, text, value) in ONLY_FROM_CELLS {
        assert!(is_kept(place, text, "row.v", value).await, "{value:?} in {text:?}");
        assert!(!is_kept(place, text, "server.facts.v", value).await, "{value:?} in {text:?}");
    }
}

#[tokio::test]
async fn long_lines_are_refused() {
    for place in ["configuration plugin.site.note", POLICY] {
        assert!(is_kept(place, "# §", "server.facts.v", &"a".repeat(65_000)).await);
        assert!(!is_kept(place, "# §", "server.facts.v", &"a".repeat(65_534)).await);
    }
}

#[tokio::test]
async fn expressions_hide_nothing() {
    for (expression, is_allowed) in [
        ("try(server.facts.none, server.facts.v)", false),
        ("try(row.v, server.facts.v)", true),
        (r#"row == null ? "a" : "b,${server.facts.v}""#, false),
        (r#"server.facts.v == "" ? "a" : "b,c""#, true),
        ("[server.inventory.facts.v]", false),
    ] {
        let rule = json!({"configuration": format!("${{{{collectives = {expression}}}}}")});
        let reply = decide(rule, &json!("hunter2,b")).await;
        assert_eq!(reply.is_ok(), is_allowed, "{expression}: {reply:?}");
        assert!(!reply.is_err_and(|error| error.contains("hunter2")));
    }

    for (key, expression, good, bad) in [
        ("server_claims", "${server.facts.v}", json!({"collectives": ["a"]}), json!({"collectives": ["*"]})),
        ("action_policies", r#"${{("${server.facts.v}.policy") = ""}}"#, json!("a"), json!("../a")),
        ("configuration", r#"${{("plugin.${server.facts.v}") = "1"}}"#, json!("a"), json!("choria.a")),
    ] {
        decide(json!({key: expression}), &good).await.unwrap();
        assert!(decide(json!({key: expression}), &bad).await.unwrap_err().contains("the value of"));
    }
}

/// Runs one step of a builtin provider in a new folder.
fn apply(attrs: &Value, value: &str) -> (Output, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let (provider, action) = match attrs.get("command") {
        Some(_) => (json!({"source": "builtin/exec", "cwd": dir.path()}), "run"),
        None => (json!({"source": "builtin/file", "config": {"root": dir.path()}}), "write"),
    };
    let step = json!({"name": "a", "provider": "p", "action": action, "attrs": attrs});
    let steps = json!({"providers": {"p": provider}, "steps": {"before": [step]}});
    let server = json!({"identity": IDENTITY, "facts": {"v": value}});
    fs::write(dir.path().join("steps.yaml"), steps.to_string().replace('§', "${server.facts.v}")).unwrap();
    fs::write(dir.path().join("server.json"), server.to_string()).unwrap();

    let mut command = Command::new(env!("CARGO_BIN_EXE_quartermaster"));
    command.args(["steps", "apply", "steps.yaml", "--server", "server.json", "--record-dir", "."]);
    (command.current_dir(dir.path()).output().unwrap(), dir)
}

#[test]
fn steps_keep_text() {
    quartermaster_test_support::require::programs(&["bash", "flock"]);
    let shell = |script: &str| json!({"command": ["env", "sh", "-ec", script]});
    for (attrs, kept, refused) in [
        (shell("echo § >out"), "a.b", &["a;true", "a b", "*", "-n", ""][..]),
        (shell("echo '§' >out"), "$(a) \"b\"", &["a'b"]),
        (shell("echo \"§\" >out"), "it's (a)", &["$HOME", "`true`", "a\""]),
        (shell("cat >out <<E\n'§'\nE"), "a", &["$HOME"]),
        (shell("echo 'echo § >out' | sh"), "a", &["a;true"]),
        (json!({"command": ["sh", "-c", "printf %s \"$1\" >out", "-", "§"]}), "-a;'\"\n$b", &[]),
        (json!({"command": ["bash", "-ceo", "pipefail", "echo § >out"]}), "a", &["a;true"]),
        (json!({"command": ["flock", "mysql", "-c", "echo § >out"]}), "a", &["a;true"]),
        (json!({"command": ["flock", "lock", "--command", "echo § >out"]}), "a", &["a;true"]),
        (json!({"command": ["sh"], "stdin": "echo § >out"}), "a", &["a;true"]),
        (json!({"command": ["tee", "§"], "stdin": "§"}), "out", &["--help"]),
        (json!({"command": ["tee", "out"], "stdin": "add §\nsend"}), "a; b", &["a\ndelete b"]),
        (json!({"path": "§t", "content": "§"}), "ou", &["a/b"]),
        (json!({"path": "out", "content": "{\"a\": \"§\"}"}), "it's", &["a\",\"b", "a\nb"]),
    ] {
        let (output, dir) = apply(&attrs, kept);
        assert!(output.status.success(), "{attrs}: {output:?}");
        assert!(fs::read_to_string(dir.path().join("out")).unwrap().contains(kept), "{attrs}");

        for value in refused {
            let (output, dir) = apply(&attrs, value);
            assert!(format!("{output:?}").contains("the value of `server.facts.v`"), "{attrs}: {output:?}");
            assert!(!output.status.success() && !dir.path().join("out").exists(), "{attrs}: {value}");
        }
    }
}
