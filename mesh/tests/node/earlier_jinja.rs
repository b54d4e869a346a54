//! A stored plan keeps its Jinja rules until its file names others.

use serde_json::{Value, json};

use crate::support::{Fleet, Team};

/// The ways to name a template. Version 0.2.0 stored the first as the second.
const UNNAMED: &str = r#""template":"t","engine":"jinja""#;
const EARLIER: &str = r#""jinja":"t""#;
const ANSIBLE: &str = r#""jinja2":"t""#;

const MODULE: &str = "app --module site/modules/app/module.json --templates site/modules/app/templates";
/// Only the earlier engine has the filter `pprint`.
const ONLY_EARLIER: &str = "{{ 1 | pprint }}";

/// `more` are further members of the module, each after a comma.
fn write_module(team: &Team, naming: &str, more: &str, template: &str) {
    let plan =
        format!(r#"{{"files":[{{"path":"/etc/app.conf","owner-at-runtime":"owned",{naming}}}]{more}}}"#);
    team.write("site/modules/app/module.json", plan);
    team.write("site/modules/app/templates/t", template);
}

fn write_values(team: &Team, values: &str) {
    team.write(
        "site/mesh.yaml",
        format!("assignments: {{web1: [app]}}\nvalues: {{web1: {{app: {values}}}}}\n"),
    );
}

async fn assert_unchanged(team: &Team, folder: &str) {
    assert_eq!(team.ok(&format!("diff {folder} --prune --exit-code")).await, "no changes");
    assert_eq!(team.ok(&format!("apply {folder} --prune")).await, "no changes");
}

async fn earlier_files(team: &Team) -> Value {
    team.json("diff site").await["earlier_jinja"].take()
}

#[tokio::test]
async fn file_changes_only_on_request() {
    let team = Team::running("").await;
    let more = r#","secrets":[{"name":"pw"}],"rollout":{"min_healthy_time":"0s"}"#;
    let template = "{{ secret.pw | urlencode }} {{ config.login }} {{ config.mode }} {{ config.map | join }}";
    write_module(&team, EARLIER, more, template);
    write_values(&team, "{login: 'no', mode: '0640', map: {z: 1, a: 2}}");
    team.write("pw", "k3/Zp");
    team.ok("apply site --secret own/app/pw=pw").await;
    let machines = team.machines("web1", "k3%2FZp no 0640 az").await;

    // Version 0.2.0 would have stored the same from this folder.
    write_module(&team, UNNAMED, more, template);
    write_values(&team, "{login: no, mode: 0640, map: {z: 1, a: 2}}");
    assert_unchanged(&team, "site").await;
    let warnings = team.run("diff site").await.err;
    assert!(
        warnings.contains("app for web1 renders /etc/app.conf with the earlier Jinja engine"),
        "{warnings}"
    );
    assert!(!warnings.contains("416"), "{warnings}");
    team.ok("export copy").await;
    assert_unchanged(&team, "copy").await;

    // Other changes leave the rules alone.
    write_module(&team, &format!(r#"{UNNAMED},"mode":"0600""#), more, &format!("new {template}"));
    write_values(&team, "{login: off, mode: 0640, map: {z: 1, a: 2}}");
    let diff = team.ok("diff site").await;
    assert!(diff.contains("+new ") && !diff.contains("False"), "{diff}");
    team.ok("apply site --wait").await;
    assert_eq!(machines.files(), ["new k3%2FZp off 0640 az"]);

    write_module(&team, UNNAMED, more, template);
    team.ok(&format!("assign web1 {MODULE} --wait")).await;
    assert_eq!(machines.files(), ["k3%2FZp off 0640 az"]);

    // A switch brings the types of values, and its rollback takes both back.
    write_module(&team, ANSIBLE, more, template);
    team.fails("diff site --exit-code", "switches to the Jinja rules of Ansible").await;
    team.ok("apply site --wait").await;
    assert_eq!(machines.files(), ["k3/Zp False 416 za"]);

    write_module(&team, UNNAMED, more, template);
    assert_unchanged(&team, "site").await;
    assert_eq!(earlier_files(&team).await, json!([]));

    team.ok("rollout undo app").await;
    team.fails("rollout status app --watch", "rolled-back").await;
    Fleet::all_have(&machines, "k3%2FZp off 0640 az").await;
    assert_unchanged(&team, "site").await;
}

#[tokio::test]
async fn rules_follow_machines_and_templates() {
    let team = Team::running("").await;
    write_module(&team, EARLIER, "", ONLY_EARLIER);
    write_values(&team, "{}");
    team.ok("apply site").await;

    // The assignment moves to a group, the file moves, and a machine and a file are new.
    let file =
        |path, name| json!({"path": path, "template": name, "engine": "jinja", "owner-at-runtime": "owned"});
    let module = json!({"files": [file("/etc/moved", "t"), file("/etc/new", "new")]});
    team.write("site/modules/app/module.json", module.to_string());
    team.write("site/modules/app/templates/new", "{{ true }}");
    team.write("site/mesh.yaml", "groups: {web: [web1]}\nassignments: {'@web': [app], web2: [app]}\n");
    team.ok("apply site --prune").await;
    team.ok(&format!("assign web3 {MODULE}")).await;
    let expected = json!([{"module": "app", "path": "/etc/moved", "targets": ["@web", "web2", "web3"]}]);
    assert_eq!(earlier_files(&team).await, expected);

    // Each target keeps its own rules.
    write_module(&team, ANSIBLE, "", "{{ true }}");
    team.ok(&format!("assign web2 {MODULE}")).await;
    write_module(&team, UNNAMED, "", "{{ true }}");
    team.ok("apply site --prune").await;
    assert_eq!(
        earlier_files(&team).await,
        json!([{"module": "app", "path": "/etc/app.conf", "targets": ["@web"]}])
    );

    team.write("site/mesh.yaml", "groups: {both: [web1, web2]}\nassignments: {'@both': [app]}\n");
    team.fails("apply site --prune", "on only some machines of @both").await;
}

#[tokio::test]
async fn values_keep_their_stored_text() {
    let team = Team::running("").await;
    let write_site = |seat: &str, values: &str| {
        let assignments = format!("{{web1: {{app: {{placement: {{seat: {{main: {seat}}}}}}}}}}}");
        team.write(
            "site/mesh.yaml",
            format!("assignments: {assignments}\nvalues: {{web1: {{app: {values}}}}}\n"),
        );
    };
    let template = "{{ seat.main }} {{ config.map }} {{ config.tiny }} {{ config.text }}";
    write_module(&team, EARLIER, "", template);
    write_site("'no'", "{map: {z: 1, a: 2}, text: !unsafe '{{ x }}'}");
    team.ok("apply site").await;
    team.ok("config set web1 app tiny 1e-7").await;

    write_module(&team, UNNAMED, "", template);
    write_site("no", "{map: {z: 1, <<: {a: 2}}, text: '{{ x }}', tiny: 0.0000001}");
    assert_unchanged(&team, "site").await;

    for edited in ["{map: {a: 2, z: 1}}", "{map: {z: 1, a: 3, <<: {a: 2}}}"] {
        write_site("no", edited);
        team.fails("diff site --exit-code", "~ web1 app map").await;
    }

    write_module(&team, ANSIBLE, "", template);
    team.fails("diff site", "mesh.yaml:1: the placement value `main` would lose its YAML type").await;
}

#[tokio::test]
async fn fixed_mesh_keeps_rules() {
    let mut team = Team::empty(1);
    let address = team.servers();
    team.ok("init").await;
    let broker = format!("listen: \"{address}\"\njetstream {{ store_dir: js }}\ninclude \"broker.conf\"\n");
    team.write("mesh/nats.conf", broker);
    team.start_brokers();
    team.logged("broker1", "Server is ready").await;
    team.ok(&format!("init --server {address}")).await;

    write_module(&team, UNNAMED, "", ONLY_EARLIER);
    team.fails(&format!("assign web1 {MODULE}"), "`pprint`").await;
    write_module(&team, EARLIER, "", ONLY_EARLIER);
    team.ok(&format!("assign web1 {MODULE}")).await;

    write_module(&team, UNNAMED, "", ONLY_EARLIER);
    for node in ["web1", "web2"] {
        team.ok(&format!("assign {node} {MODULE}")).await;
    }

    write_module(&team, ANSIBLE, "", "text");
    team.ok(&format!("assign web1 {MODULE}")).await;
    write_module(&team, UNNAMED, "", ONLY_EARLIER);
    team.fails(&format!("assign web1 {MODULE}"), "`pprint`").await;
    team.ok(&format!("assign web2 {MODULE}")).await;
}

#[tokio::test]
async fn render_and_check_use_either() {
    let team = Team::empty(1);
    write_values(&team, "{login: no}");

    for (naming, usual, with_flag) in
        [(UNNAMED, "False", "no"), (EARLIER, "no", "no"), (ANSIBLE, "False", "False")]
    {
        write_module(&team, naming, "", "{{ config.login }}");
        assert_eq!(team.ok("render site web1 /etc/app.conf").await, usual);
        assert_eq!(team.ok("render site web1 /etc/app.conf --earlier-jinja").await, with_flag);
    }

    write_values(&team, "{login: admin}");
    write_module(&team, EARLIER, "", "{{ config.login }}");
    team.ok("check site --strict").await;
    team.ok("check site/modules/app --strict").await;
    write_module(&team, UNNAMED, "", "{{ config.login }}");
    team.ok("check site --earlier-jinja --strict").await;

    write_module(&team, UNNAMED, "", ONLY_EARLIER);
    team.fails("check site", "`pprint`").await;
    team.ok("check site --earlier-jinja").await;
    team.fails("check site/modules/app --earlier-jinja", "needs a directory with mesh.yaml").await;
}
