//! Templates that give another result than in Ansible, without an error.

use serde_json::{Value, json};

use super::{assert_says, declare, module, warned};
use crate::support::Team;

#[tokio::test]
async fn forgotten_kind_is_named() {
    let team = Team::empty(1);
    let lines = [
        "{{ workers | default(4) }} {{ other | default(1) }}",
        "{% if tls.key is defined %}x{% endif %}",
        "{% set pw = pw | d('') %}",
        "{% for user in [1] %}{{ user | default(2) }}{% endfor %}",
    ];
    module(&team, "web", json!({"secrets": [{"name": "pw"}]}), &[("a", &lines.join("\n"))]);
    declare(
        &team,
        &["assignments: {web1: [web]}", "values: {web1: {web: {workers: 8, tls: {key: k}, user: u}}}"],
    );

    let ran = team.run("check site").await;
    assert_eq!(ran.code, Some(1));
    let said = ran.out + &ran.err;
    assert_says(&said, &["`a`, line 1: `workers`", "`config.workers`", "line 2: `tls`", "`secret.pw`"]);
    assert_eq!(said.matches("always undefined").count(), 3, "{said}");
}

#[tokio::test]
async fn sets_keep_the_order_of_their_lists() {
    let team = Team::empty(1);
    let filters = ["union", "intersect", "difference", "symmetric_difference"];
    let template = filters.map(|name| format!("{{{{ [4, 3, 2, 1, 3] | {name}([1, 0, 3]) | join }}}}"));
    module(&team, "web", Value::Null, &[("a", &template.join(" "))]);
    declare(&team, &["assignments: {web1: [web]}"]);

    assert_eq!(team.ok("render site web1 /etc/a").await, "43210 31 42 420");
}

#[tokio::test]
async fn no_as_text_is_named() {
    let team = Team::running("").await;
    let templates = [("a", "{% if config.user.sudo %}ALL{% endif %}")];
    let write = |value: &str| {
        let values = format!("values: {{web1: {{web: {{user: {{sudo: {value}}}}}}}}}");
        declare(&team, &["assignments: {web1: [web]}", &values]);
    };

    // This is how version 0.2.0 has stored a plan and a `no`.
    let earlier = json!({"path": "/etc/a", "jinja": "a", "owner-at-runtime": "owned"});
    module(&team, "web", json!({"files": [earlier]}), &templates);
    write("'no'");
    warned(&team, "apply site", &["`no` in config user counts as true"]).await;

    let switched = json!({"path": "/etc/a", "jinja2": "a", "owner-at-runtime": "owned"});
    module(&team, "web", json!({"files": [switched]}), &templates);
    write("no");
    let typed = team.run("diff site").await;
    assert!(typed.out.contains("-ALL") && !typed.err.contains("`no`"), "{typed:?}");

    let assign =
        "assign web1 web --module site/modules/web/module.json --templates site/modules/web/templates";
    warned(&team, assign, &["`no` in config user is stored as a string"]).await;
}
