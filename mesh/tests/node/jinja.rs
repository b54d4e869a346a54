//! Jinja templates from `mesh.yaml` to the file of a machine.

use serde_json::json;

use crate::support::{Fleet, Team};

const JINJA: &str = r#""template":"t","engine":"jinja""#;
const ANSIBLE: &str = r#""jinja2":"t""#;

fn write_module(team: &Team, members: &str, template: &str) {
    let plan = format!(r#"{{"files":[{{"path":"/etc/app.conf","owner-at-runtime":"owned",{members}}}]}}"#);
    team.write("site/modules/app/module.json", plan);
    team.write("site/modules/app/templates/t", template);
}

fn write_site(team: &Team, groups: &str, values: &str) {
    let text =
        format!("groups: {groups}\nassignments: {{web1: [app]}}\nvalues: {{web1: {{app: {values}}}}}\n");
    team.write("site/mesh.yaml", text);
}

#[tokio::test]
async fn corrected_results_arrive_with_apply() {
    let team = Team::running("").await;
    let template = "{{ 'on' if config.flag else 'off' }} {{ 2 * config.share }} {{ config.map | join }}";
    write_module(&team, r#""jinja":"t""#, template);
    write_site(&team, "{}", "{flag: no, share: 0.50, map: {z: 1, a: 2}}");
    team.ok("apply site").await;
    let machines = team.machines("web1", "on 0.500.50 az").await;

    write_module(&team, ANSIBLE, template);
    let diff = team.run("diff site").await;
    assert!(diff.out.contains("-on 0.500.50 az") && diff.out.contains("+off 1.0 za"), "{diff:?}");
    assert!(diff.err.contains("0.50 is the number 0.5"), "{diff:?}");
    team.ok("apply site --wait").await;
    assert_eq!(machines.count("off 1.0 za"), 1);

    team.ok("export copy").await;
    assert_eq!(team.ok("apply copy --prune").await, "no changes");
    assert_eq!(team.run("config get web1 app flag").await.out, "\"no\"\n");
    team.fails("config set web1 app flag no", "would count as true").await;

    write_site(&team, "{}", "{flag: 'no', share: 0.50, map: {z: 1, a: 2}}");
    assert!(team.ok("diff site").await.contains(r#"flag: no → "no""#));
    team.ok("apply site --wait").await;
    assert_eq!(machines.count("on 1.0 za"), 1);
}

#[tokio::test]
async fn switch_of_rules_is_always_a_change() {
    let team = Team::running("").await;
    let template = "{{ 'on' if config.flag else 'off' }} {{ config.title }}";
    write_module(&team, r#""jinja":"t""#, template);
    write_site(&team, "{}", "{flag: 'yes', title: first}");
    team.ok("apply site").await;
    let machines = team.machines("web1", "on first").await;

    // An edit counts, even if it changes no file.
    write_module(&team, JINJA, template);
    write_site(&team, "{}", "{flag: on, title: first}");
    team.fails("diff site --exit-code", "~ web1 app flag").await;

    write_site(&team, "{}", "{flag: yes, title: first}");
    assert_eq!(team.ok("diff site --exit-code").await, "no changes");

    // The file stays the same, but a later value gets Ansible's result.
    write_module(&team, ANSIBLE, template);
    team.fails("diff site --exit-code", "new plan").await;
    assert!(team.ok("apply site").await.contains("new plan"));
    team.ok("config set web1 app title true").await;
    Fleet::until(1, async || machines.count("on True")).await;

    // The way back is an edit too.
    write_site(&team, "{}", "{flag: yes, title: first}");
    team.ok("apply site").await;
    write_module(&team, r#""jinja":"t""#, template);
    team.fails("diff site --exit-code", "new plan").await;

    // So is a switch whose files are unknown, or differ.
    write_site(&team, "{}", "{flag: true}");
    for template in ["{{ config.missing }}", "{{ config.flag }}"] {
        write_module(&team, r#""jinja":"t""#, template);
        team.ok("apply site --no-prune").await;

        write_module(&team, ANSIBLE, template);
        team.fails("diff site --exit-code", "new plan").await;
    }
}

#[tokio::test]
async fn templates_follow_the_groups() {
    let team = Team::running("").await;
    let template = "{{ inventory_hostname }} {{ group_names | join(',') }}{{ config.nothing }}\
                    {% if 'db' in machine.groups %} {{ config.port }}{% endif %}";
    write_module(&team, JINJA, template);
    write_site(&team, "{web: [web1]}", "{nothing: ~}");
    team.ok("apply site").await;
    let machines = team.machines("web1", "web1 web").await;

    // Only now does the template need the port.
    write_site(&team, "{web: [web1], db: [web1]}", "{nothing: ~}");
    let diff = team.ok("diff site").await;
    assert!(diff.contains("+web1 db,web <config:port>"), "{diff}");
    team.ok("apply site").await;
    Fleet::until(json!("waiting"), async || team.json("report").await[0]["state"].clone()).await;
    assert_eq!(machines.count("web1 web"), 1);

    team.ok("config set web1 app port 5432").await;
    Fleet::until(1, async || machines.count("web1 db,web 5432")).await;
}
