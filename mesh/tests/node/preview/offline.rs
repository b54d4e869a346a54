//! `check` and `render`, in a folder without keys and with no broker.

use serde_json::{Value, json};

use super::{assert_says, declare, file, module, refused};
use crate::support::Team;

const SITE: [&str; 3] = [
    "groups: {web: ['web[1-3]'], db: [db1]}",
    "assignments: {'@web': [web]}",
    "values: {'@web': {web: {db: {port: 1}, text: \"a\\nb = c\"}}}",
];

/// The module has a secret, a provision, and one file with these members.
fn site(template: &str, members: &Value) -> Team {
    let team = Team::empty(0);
    let provision = json!({"provision": "sql", "provider": "db", "credential": "none"});
    let plan =
        json!({"files": [file("a", members)], "secrets": [{"name": "key"}], "provisions": [provision]});
    module(&team, "web", plan, &[("a", template)]);
    declare(&team, &SITE);
    team
}

fn placeholders(format: &str) -> Value {
    json!({"engine": "placeholders", "filters": true, "format": format})
}

#[tokio::test]
async fn certain_failures_have_file_line_and_name() {
    for (template, members, name) in [
        ("\n{{ config.db.prot }}", Value::Null, "prot"),
        ("\n{{ config.db.itmes() }}", Value::Null, "itmes"),
        ("{{ secret.key | quote }} {{ config.unset }}\n{{ config.db.prot }}", Value::Null, "prot"),
        ("{{ 'a:' ~ secret.key }}\n{{ config.db.prot }}", Value::Null, "prot"),
        ("\n{{ secret.kye }}", Value::Null, "kye"),
        ("\n${config:text|line}", placeholders("lines"), "text"),
        ("port = ${bound:sql:port}\nname = \"${config:text}\"", placeholders("toml"), "text"),
    ] {
        let team = site(template, &members);
        for line in ["check site", "render site web1"] {
            refused(&team, line, &["modules/web: template `a`, line 2", name]).await;
        }
    }
}

#[tokio::test]
async fn stand_ins_fit_every_format() {
    for (template, members, expected) in [
        ("key: ${secret:key}", placeholders("yaml"), "key: <secret:key>"),
        ("KEY=${secret:key}", placeholders("env"), "KEY=<secret:key>"),
        (
            "a = ${bound:sql:port}\nb = ${secret:key|toml}",
            placeholders("toml"),
            "a = <bound:sql:port>\nb = \"<secret:key>\"",
        ),
        ("{{ secret.key | b64encode }}", Value::Null, "<secret:key|base64>"),
        (
            "{{ config.unset }} {{ port.http }} {{ config.other | default(1) }}",
            Value::Null,
            "<config:unset> <port:http> 1",
        ),
    ] {
        assert_eq!(site(template, &members).ok("render site web1 /etc/a").await, expected);
    }
}

#[tokio::test]
async fn stand_ins_cause_no_refusal() {
    for (template, says) in [
        ("{{ secret.key | b64decode }}", "may fail on web[1-3]"),
        ("{% set parts = secret.key | split(':') %}\n{{ parts[1] }}", "may fail"),
        ("{% if secret.key != 'real' %}{{ config.db.prot }}{% endif %}", "may fail"),
        ("#jinja2: trim_blocks: False\n\n{{ secret.key.split(':')[1] }}", "may fail"),
        (
            "#jinja2: variable_start_string:'[%', variable_end_string:'%]'\n[% secret.key | from_json | first %]",
            "may fail",
        ),
        ("{{ config.unset.port }}", "config unset is not set, so the module web is not applied on web[1-3]"),
    ] {
        assert_says(&site(template, &Value::Null).ok("check site").await, &[says]);
    }
    let rendered = site("{{ secret.key | length }}", &Value::Null).json("render site web1").await;
    assert_eq!(rendered["files"][0]["exact"], false);
}

#[tokio::test]
async fn managed_part_must_merge() {
    let members = json!({"owner-at-runtime": "managed", "managed": {"format": "json"}});
    site("{\"a\": {{ config.db.port }} }", &members).ok("check site").await;
    refused(&site("[{{ config.db.port }}]", &members), "check site", &["template `a`"]).await;
}

#[tokio::test]
async fn paths_conflict_only_on_one_machine() {
    for name in ["a", "a/b"] {
        let team = site("", &Value::Null);
        module(&team, "base", Value::Null, &[(name, "")]);
        declare(&team, &[SITE[0], "assignments: {'@web': [web], db1: [base]}"]);
        team.ok("check site").await;

        declare(&team, &[SITE[0], "assignments: {'@web': [web], web2: [base]}"]);
        refused(
            &team,
            "check site",
            &["modules/base/module.json:2", "modules/web/module.json:2", "/etc/a", "on web2"],
        )
        .await;
    }
}

#[tokio::test]
async fn secrets_need_a_reader() {
    let team = site("", &Value::Null);
    for (name, says) in [
        ("own/web/kye", "did you mean `own/web/key`"),
        ("own/web/key/wbe1", "did you mean `web1`"),
        ("own/web/key/@wbe", "did you mean `@web`"),
        ("own/web/key/@db", "no machine of @db"),
        ("pair/db/sql/web1/web", "no assigned module"),
    ] {
        declare(&team, &[SITE[0], SITE[1], &format!("secrets: [{name}]")]);
        refused(&team, "check site", &["mesh.yaml:3", name, says]).await;
    }
    declare(&team, &[SITE[0], SITE[1], "secrets: [own/web/key, own/web/key/web1, own/web/key/@web]"]);
    team.ok("check site").await;
}

#[tokio::test]
async fn misspelled_machines_are_named() {
    let team = site("", &Value::Null);
    declare(
        &team,
        &[
            SITE[0],
            "assignments: {'@web': [web], web02: [web], web4: [web]}",
            "values: {wbe1: {web: {a: 1}}}",
        ],
    );

    let shown = team.ok("check site").await;
    assert_says(
        &shown,
        &["web02 is not in any group; did you mean `web2`", "wbe1 has values for web", "`web1`"],
    );
    assert!(!shown.contains("web4"), "{shown}");
    refused(&team, "render site wbe3", &["did you mean `web3`"]).await;
}

#[tokio::test]
async fn render_spares_terminal_and_existing_files() {
    let team = site("\u{1b}[2J\tü", &Value::Null);
    assert_eq!(team.ok("render site web1").await, "==> /etc/a (web, owned) <==\n\\u{1b}[2J\tü");
    refused(&team, "render site web1 --out site", &["is not empty"]).await;
}
