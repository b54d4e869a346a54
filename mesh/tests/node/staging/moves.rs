//! After the rollback of a move between groups, a machine has the values and the secrets of one group.

use quartermaster_lab::mesh::fleet::EmulatedMachines;
use serde_json::{Value, json};

use crate::support::{Fleet, Ready, Team};

fn policy() -> Value {
    json!({"min_healthy_time": "0s"})
}

/// Moves web1 from `@staging` to `@prod`, whose title fails its check. `secrets` are options of the first `apply`.
async fn rolled_back(secrets: &str, file: &str) -> (Team, EmulatedMachines) {
    let team = Team::running("").await;
    let members = |groups: &str| {
        let values =
            "{'@prod': {app: {title: bad, host: prod}}, '@staging': {app: {title: good, host: staging}}}";
        team.write(
            "site/mesh.yaml",
            format!("groups: {groups}\nassignments: {{'@all': [app]}}\nvalues: {values}\n"),
        );
    };
    team.write_app("site", "${config:title} ${config:host} ${secret:key}", policy());
    for word in ["shared", "prod", "staging"] {
        team.write(word, format!("{word}-key"));
    }

    members("{prod: [other], staging: [web1, spare]}");
    team.ok(&format!("apply site {secrets}")).await;
    let machines = team.machines("web1", file).await;

    members("{prod: [other, web1], staging: [spare]}");
    team.fails("apply site --wait", "rolled-back").await;
    Fleet::all_have(&machines, file).await;
    (team, machines)
}

#[tokio::test]
async fn next_change_brings_the_whole_move() {
    let secrets = "--secret own/app/key/@prod=prod --secret own/app/key/@staging=staging";
    let (team, machines) = rolled_back(secrets, "good staging staging-key").await;

    let assign =
        "assign @all app --module site/modules/app/module.json --templates site/modules/app/templates";
    team.write_app("site", "${config:title} ${config:host} ${secret:key}!", policy());
    for command in ["config set @prod app host prod2", assign] {
        team.fails(&format!("{command} --wait"), "rolled-back").await;
        assert_eq!(machines.files(), ["good staging staging-key"], "{command}");
    }

    team.ok("config set @prod app title fixed --wait").await;
    assert_eq!(machines.files(), ["fixed prod prod-key"]);
}

#[tokio::test]
async fn later_secret_of_the_new_group_waits_for_the_move() {
    let (team, machines) = rolled_back("--secret own/app/key=shared", "good staging shared-key").await;

    team.ok("vault set own/app/key/@prod --wait < prod-key").await;
    team.wait_for(Ready::Everything).await;
    assert_eq!(machines.files(), ["good staging shared-key"]);

    team.ok("config set @prod app title fixed --wait").await;
    assert_eq!(machines.files(), ["fixed prod prod-key"]);
}
