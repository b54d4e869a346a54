//! Mistakes with which machines would write wrong files without an error are refused, in both kinds of mesh.

use serde_json::json;

use super::{declare, module, refused, warned};
use crate::support::Team;

const FILE: &str = "site/modules/web/module.json";
const ASSIGN: &str =
    "assign web1 web --module site/modules/web/module.json --templates site/modules/web/templates";

/// Writes a module with one file, whose further fields are on line 4.
fn write(team: &Team, name: &str, template: &str, more: &str) {
    let entry = format!(
        "{{\"path\": \"/etc/a\",\n\"template\": \"{name}\",\n{more}\"owner-at-runtime\": \"owned\"}}"
    );
    team.write(FILE, format!("{{\"secrets\": [{{\"name\": \"pw\"}}], \"files\": [\n{entry}]}}"));
    team.write(&format!("site/modules/web/templates/{name}"), template);
}

async fn fixed_users() -> Team {
    let mut team = Team::empty(1);
    let address = team.servers();
    team.ok("init").await;
    team.write(
        "mesh/nats.conf",
        format!("listen: \"{address}\"\njetstream {{ store_dir: js }}\ninclude \"broker.conf\"\n"),
    );
    team.start_brokers();
    team.logged("broker1", "Server is ready").await;
    team.ok(&format!("init --server {address}")).await;
    team
}

/// Expects these commands, and `check` of the module alone, to refuse each mistake in its file.
async fn refuses_mistakes(team: &Team, commands: &[&str]) {
    declare(team, &["assignments: {web1: [web]}"]);
    for (name, template, more, line, says) in [
        (
            "a",
            "a",
            r#""on_change": {"reload": "a.service"},"#,
            4,
            "on_change: unknown field; did you mean `on-change`?",
        ),
        ("a", "a", r#""on-change": {"reload": "a.service", "x": 1},"#, 4, "on-change.x: unknown field"),
        ("a.j2", "a", "", 3, "its name ends in .j2"),
        ("a", "a\n{{ config.port }}", "", 3, "its line 2 has `{{ config.`"),
        ("a", "{{-secret['pw']}}", "", 3, "its line 1 has `{{ secret.`"),
        ("a", "a\n${ config:port}", "", 3, "line 2: this placeholder would be written unrendered"),
        ("a", "a", r#""mode": "rw","#, 4, "files[0].mode: must be three octal digits"),
        ("a", "${secret:pw}", r#""mode": "0644","#, 2, "allows other users to read it"),
        ("a", "a", r#""mode": "0644" "#, 4, "expected `,`"),
    ] {
        write(team, name, template, more);
        for command in commands {
            refused(team, command, &[&format!("modules/web/module.json:{line}: "), says]).await;
        }
        refused(team, "check site/modules/web", &[&format!("module.json: fault: line {line}: "), says]).await;
    }

    write(team, "a", "", "");
    let utf16: Vec<_> = "\u{feff}${config:port}".encode_utf16().flat_map(u16::to_le_bytes).collect();
    team.write("site/modules/web/templates/a", utf16);
    for command in commands.iter().chain(&["check site/modules/web"]) {
        refused(team, command, &["line 1: placeholders in a UTF-16 template"]).await;
    }

    write(team, "a", "{{ pw | default('none') }}", r#""engine": "jinja","#);
    for command in commands.iter().chain(&["check site/modules/web"]) {
        refused(team, command, &["line 1: `pw` is always undefined", "`secret.pw`"]).await;
    }
    assert_eq!(team.json("show").await["modules"], json!([]));

    // A default may only hide a value that isn't set.
    write(team, "a", "{{ workers | default(22) }}", r#""engine": "jinja","#);
    team.ok("config set web1 web workers 2222").await;
    refused(team, ASSIGN, &["`config.workers`"]).await;
    team.ok("config unset web1 web workers").await;
    team.ok(ASSIGN).await;
    refused(team, "config set web1 web workers 2222", &["`config.workers`"]).await;

    write(team, "a.j2", "{{ config.port }}", r#""engine": "placeholders","#);
    team.ok("check site/modules/web --strict").await;
    team.ok(ASSIGN).await;
}

#[tokio::test]
async fn own_broker_refuses_mistakes() {
    let team = Team::running("").await;
    refuses_mistakes(&team, &["check site", "apply site", ASSIGN]).await;

    // The stored plan doesn't say that its template isn't Jinja, but its export must.
    team.ok("export exported").await;
    team.ok("check exported").await;
    assert_eq!(team.ok("apply exported").await, "no changes");
}

#[tokio::test]
async fn fixed_users_refuse_mistakes() {
    refuses_mistakes(&fixed_users().await, &[ASSIGN]).await;
}

#[tokio::test]
async fn item_can_say_that_it_is_not_jinja() {
    let team = Team::empty(1);
    let write = |engine: Option<&str>| {
        let item = json!({"collection": "c", "template": "a", "engine": engine});
        module(&team, "web", json!({"files": [], "items": [item]}), &[("a", "{{ config.x }}")]);
    };

    write(None);
    refused(&team, "check site/modules/web", &["an item cannot use Jinja"]).await;
    write(Some("jinja"));
    refused(&team, "check site/modules/web", &["items[0].engine: unknown field"]).await;
    write(Some("placeholders"));
    team.ok("check site/modules/web").await;
}

#[tokio::test]
async fn only_new_mistakes_block_a_change() {
    let team = Team::running("").await;
    let declare_title = |title: &str| {
        declare(
            &team,
            &["assignments: {web1: [web]}", &format!("values: {{web1: {{web: {{title: {title}}}}}}}")],
        );
    };

    // This stores the plan that an earlier release has made of the module with its mistakes.
    write(&team, "a.j2", "${config:title}", r#""engine": "placeholders","#);
    team.ok(ASSIGN).await;
    write(&team, "a.j2", "${config:title}", r#""description": "old","#);
    for title in ["first", "second"] {
        declare_title(title);
        let old = "already wrong before this change: modules/web/module.json";
        warned(&team, "apply site", &[&format!("{old}:3: "), &format!("{old}:4: ")]).await;
    }
    refused(&team, "check site", &["description: unknown field"]).await;

    // A further unknown field is new, although it leaves the plan the same.
    write(&team, "a.j2", "${config:title}", r#""description": "old", "validation": ["valid"],"#);
    refused(&team, "apply site", &["refused: modules/web/module.json:4: files[0].validation"]).await;

    write(&team, "a.j2", "edited ${config:title}", r#""description": "old","#);
    refused(&team, "apply site", &["refused: modules/web/module.json:3: "]).await;
}
