//! Commands refuse the failures that they would cause, and no others.

use std::fs;

use serde_json::{Value, json};

use super::{declare, file, module, refused, warned};
use crate::support::Team;

fn assign(target: &str, name: &str) -> String {
    format!(
        "assign {target} {name} --module site/modules/{name}/module.json --templates site/modules/{name}/templates"
    )
}

#[tokio::test]
async fn every_command_refuses() {
    let team = Team::running("").await;
    module(&team, "web", json!({"secrets": [{"name": "key"}]}), &[("a", "{{ config.db.port }}")]);
    module(&team, "base", Value::Null, &[("a", "base")]);
    declare(
        &team,
        &[
            "groups: {web: [web1], db: [db1], good: [web1]}",
            "assignments: {'@web': [web], '@db': [base]}",
            "values: {'@all': {web: {db: {}}}, '@good': {web: {db: {port: 1}}}}",
        ],
    );
    warned(&team, "apply site", &["the vault has no secret own/web/key for web1"]).await;

    for line in [
        "config set web1 web db {}",
        "config unset @good web db",
        "group remove good web1",
        "group add web web2",
        &assign("web2", "web"),
    ] {
        refused(&team, line, &["web: template `a`, line 1"]).await;
    }
    for line in ["group add db web1", &assign("@web", "base")] {
        refused(&team, line, &["/etc/a also belongs to base on web1"]).await;
    }
    team.write("key", "x");
    refused(&team, "apply site --secret own/web/key/@god=key", &["did you mean `@good`"]).await;
    assert_eq!(team.ok("diff site --prune").await, "no changes");

    declare(&team, &["assignments: {web1: [base]}"]);
    for line in ["diff site", "apply site --secret own/web/key=key"] {
        refused(&team, line, &["modules/base/module.json:2", "stays assigned without --prune"]).await;
    }
    assert_eq!(team.json("vault list").await, json!([]));
    team.ok("apply site --prune").await;

    warned(
        &team,
        &assign("web2", "web"),
        &["config db is not set, so the module web is not applied on web2"],
    )
    .await;
    refused(&team, "apply site", &["not in the directory (web2 web)"]).await;
}

#[tokio::test]
async fn live_fault_blocks_nothing_else() {
    let team = Team::running("").await;
    let templates = [("a", "{{ config.a.x }}\n{{ config.b.x }}"), ("c", "{{ config.c.x }}")];
    let files = [file("a", &Value::Null), file("c", &Value::Null)];
    let reference = format!("file:{}", team.at("web.tar").display());
    module(&team, "web", json!({"files": files, "templates": {"reference": reference}}), &templates);
    team.sh("tar -C site/modules/web/templates -cf web.tar a c; rm -r site/modules/web/templates");
    module(&team, "other", Value::Null, &[("other", "")]);
    declare(&team, &["assignments: {web1: [web]}", "values: {web1: {web: {c: {x: 1}}}}"]);
    team.ok("apply site").await;

    // Faults get in while the templates are out of reach.
    fs::rename(team.at("web.tar"), team.at("away.tar")).unwrap();
    for key in ["a", "b"] {
        warned(&team, &format!("config set web1 web {key} {{}}"), &["were not checked"]).await;
    }
    fs::rename(team.at("away.tar"), team.at("web.tar")).unwrap();

    declare(&team, &["assignments: {web1: [web, other]}"]);
    warned(&team, "apply site --no-prune", &["already failing before this change"]).await;
    refused(&team, "config set web1 web c {}", &["template `c`"]).await;
    warned(&team, r#"config set web1 web a {"x":1}"#, &["already failing before this change", "line 2"])
        .await;
    let repaired = team.run(r#"config set web1 web b {"x":1}"#).await;
    assert_eq!((repaired.code, repaired.err.as_str()), (Some(0), ""));
}

#[tokio::test]
async fn fixed_list_of_users_is_checked() {
    let mut team = Team::empty(1);
    team.ok("init").await;
    let configuration =
        format!("listen: {}\njetstream {{ store_dir: store }}\ninclude broker.conf\n", team.servers());
    team.write("mesh/nats.conf", configuration);
    team.start_brokers();
    team.logged("broker1", "Server is ready").await;
    team.ok(&format!("init --server {}", team.servers())).await;
    module(&team, "web", Value::Null, &[("a", "{{ config.db.port }}")]);
    module(&team, "base", Value::Null, &[("a", "base")]);

    warned(&team, &assign("web1", "web"), &["config db is not set"]).await;
    team.ok(r#"config set web1 web db {"port":1}"#).await;
    refused(&team, "config set web1 web db {}", &["template `a`, line 1"]).await;
    assert_eq!(team.ok("config get web1 web db").await, r#"{"port":1}"#);
    refused(&team, &assign("web1", "base"), &["/etc/a also belongs to base"]).await;

    // A template and the structure of its value change in three steps.
    module(&team, "web", Value::Null, &[("a", "{{ config.db.primary.port }}")]);
    refused(&team, &assign("web1", "web"), &["template `a`, line 1"]).await;
    warned(&team, "config unset web1 web db", &["config db is not set"]).await;
    team.ok(&assign("web1", "web")).await;
    team.ok(r#"config set web1 web db {"primary":{"port":1}}"#).await;

    // A file moves to another module in two.
    team.ok("unassign web1 web --keep-files").await;
    team.ok(&assign("web1", "base")).await;
}

#[tokio::test]
async fn value_that_breaks_a_format_names_a_fix() {
    let team = Team::running("").await;
    let write = |format: &str| {
        let managed = json!({"owner-at-runtime": "managed", "managed": {"format": format}});
        module(&team, "web", json!({"files": [file("a", &managed)]}), &[("a", "url={{ config.url }}\n")]);
    };
    team.ok("config set web1 web url jdbc:mysql://h/d?a=1&b=2").await;

    write("ini");
    refused(&team, &assign("web1", "web"), &["is treated as shell syntax", "`properties`"]).await;

    write("properties");
    team.ok(&assign("web1", "web")).await;
}
